//! The folder that containerd makes for a container. Its files are all that runs of this program have in common, also runs of
//! different releases.

use crate::error::{Context as _, Result};
use crate::spec::Spec;
use containerd_shim_protos::shim::oci::Options;
use serde::{Deserialize, Serialize};
use std::fs;
use std::path::PathBuf;

/// Exists if this shim runs the container.
const MARK: &str = "skep-shim";
/// The address of the shim's socket, from which containerd 1 connects again after a restart.
const ADDRESS: &str = "address";
/// The options of the OCI runtime, which exist while that may know the container, and its program. Both have the format of containerd's
/// shim, so that either shim can remove what the other has left.
const OPTIONS: &str = "options.json";
const PROGRAM: &str = "runtime";
const SCHEME: &str = "unix://";

/// The options that a removal needs.
#[derive(Serialize, Deserialize)]
struct Saved {
    binary_name: String,
    root: String,
    systemd_cgroup: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Bundle(pub(crate) PathBuf);

impl Bundle {
    /// The bundle of another container.
    pub(crate) fn beside(&self, id: &str) -> Self {
        Bundle(self.0.with_file_name(id))
    }

    /// The file with the OCI specification.
    pub(crate) fn config(&self) -> PathBuf {
        self.0.join("config.json")
    }

    pub(crate) fn spec(&self) -> Result<Spec> {
        let text = fs::read(self.config()).cannot("read config.json")?;
        serde_json::from_slice(&text).cannot("read config.json")
    }

    pub(crate) fn rootfs(&self) -> PathBuf {
        self.0.join("rootfs")
    }

    /// Records that the shim at this socket runs the container. Returns the address for containerd.
    pub(crate) fn claim(&self, socket: &str) -> Result<String> {
        let address = format!("{SCHEME}{socket}");
        self.write(MARK, b"").and_then(|()| self.write(ADDRESS, address.as_bytes()))?;
        Ok(address)
    }

    /// False also after containerd has removed the bundle.
    pub(crate) fn is_claimed(&self) -> bool {
        self.0.join(MARK).exists()
    }

    /// Whether either shim has begun to create the container.
    pub(crate) fn has_runtime(&self) -> bool {
        self.0.join(PROGRAM).exists()
    }

    pub(crate) fn socket(&self) -> Option<String> {
        Some(fs::read_to_string(self.0.join(ADDRESS)).ok()?.strip_prefix(SCHEME)?.to_owned())
    }

    pub(crate) fn save_options(&self, options: &Options) -> Result {
        let Options { binary_name, root, systemd_cgroup, .. } = options.clone();
        self.write(PROGRAM, binary_name.as_bytes())?;
        let saved = serde_json::to_vec(&Saved { binary_name, root, systemd_cgroup });
        self.write(OPTIONS, &saved.cannot("encode the runtime's options")?)
    }

    pub(crate) fn options(&self) -> Option<Options> {
        let Saved { binary_name, root, systemd_cgroup } =
            serde_json::from_slice(&fs::read(self.0.join(OPTIONS)).ok()?).ok()?;
        Some(Options { binary_name, root, systemd_cgroup, ..Options::default() })
    }

    pub(crate) fn remove_options(&self) {
        let _ = fs::remove_file(self.0.join(OPTIONS));
    }

    fn write(&self, name: &str, content: &[u8]) -> Result {
        let file = self.0.join(name);
        fs::write(&file, content).cannot(format_args!("write {}", file.display()))
    }
}
