//! Helpers that have nothing to do with Kubernetes, one of each for all programs.

#[cfg(feature = "accept")]
mod accept;
#[cfg(feature = "addresses")]
pub mod addresses;
pub mod admission;
mod backoff;
pub mod cidr;
pub mod clock;
pub mod file;
#[cfg(feature = "open-files")]
mod open_files;
pub mod reserve;
pub mod text;
pub mod url_path;

#[cfg(feature = "accept")]
pub use accept::accept;
pub use backoff::{Backoff, Delays, jitter};
#[cfg(feature = "open-files")]
pub use open_files::raise_open_files;
