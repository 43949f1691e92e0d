//! The manifests folder: the leading server applies the objects in its files, and tries again those that fail.
//!
//! [`run`] does that, and keeps a [`Record`] in a ConfigMap. From that record, [`status`] tells on each server what is wrong.

mod apply;
mod documents;
mod folder;
mod lenient;
mod prune;
mod record;

pub use apply::{Config, run};
pub use record::{FolderStatus, RECORD, Record, status};
