//! What the Node object says.

pub mod health;
pub mod registration;
pub mod reported;
