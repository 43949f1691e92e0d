//! Helpers for the store's integration tests.

#![allow(dead_code, reason = "each test program uses a part of it")]

pub(crate) mod cipher;
pub(crate) mod network;

use std::{
    path::PathBuf,
    sync::atomic::{AtomicU64, Ordering},
};

/// A directory that is removed on drop.
pub(crate) struct TempDir(pub(crate) PathBuf);

impl TempDir {
    /// An empty directory with a path of its own.
    pub(crate) fn new(name: &str) -> TempDir {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("skep-store-{name}-{}-{number}", std::process::id()));
        let _ = std::fs::remove_dir_all(&path);
        TempDir(path)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
