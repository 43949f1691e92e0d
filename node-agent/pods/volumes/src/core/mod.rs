//! Decisions about claims and CSI volumes.

pub mod csi;
pub mod persistent;
pub mod views;
