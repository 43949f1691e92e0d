//! Records what the process writes to disk, and models what a loss of power can leave of it.

mod failures;
pub(crate) mod images;
pub(crate) mod recorder;
