//! Records what the process writes to disk, and models what a loss of power can leave of it.

pub(crate) mod images;
pub(crate) mod recorder;
