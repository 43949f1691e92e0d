//! Helpers that have nothing to do with Kubernetes, one of each for all programs.

#[cfg(feature = "accept")]
mod accept;
mod backoff;
pub mod cidr;
pub mod file;
pub mod url_path;

#[cfg(feature = "accept")]
pub use accept::accept;
pub use backoff::{Backoff, Delays, jitter};
