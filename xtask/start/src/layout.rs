//! Paths in the checkout.

use std::path::{Path, PathBuf};

/// The checkout and its build output.
#[derive(Debug, Clone)]
pub struct Layout {
    /// Root of the repository.
    pub root: PathBuf,
    /// Cargo's target directory.
    pub target: PathBuf,
}

impl Layout {
    /// The checkout this program was built from.
    #[must_use]
    pub fn find() -> Self {
        let manifest = Path::new(env!("CARGO_MANIFEST_DIR"));
        let root = manifest.ancestors().nth(2).unwrap_or(manifest).to_path_buf();
        let target = match std::env::var_os("CARGO_TARGET_DIR") {
            Some(dir) => root.join(dir),
            None => root.join("target"),
        };
        Layout { root, target }
    }

    /// Finished binaries: `skep-server`, `skep-agent`, `skep-cni`, the shim, `skep-dns`, `skep-gateway`, `skep-pause`, `skep-demo`, `skep-ebpf.o`.
    #[must_use]
    pub fn bin(&self) -> PathBuf {
        self.target.join("skep/bin")
    }

    /// Tools that were downloaded or built for this checkout.
    #[must_use]
    pub fn tools(&self) -> PathBuf {
        self.target.join("tools")
    }

    /// Default directory of the cluster that `up` starts.
    #[must_use]
    pub fn cluster(&self) -> PathBuf {
        self.target.join("cluster")
    }
}
