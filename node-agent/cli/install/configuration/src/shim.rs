//! The links through which containerd finds Skep's shim, and that finds containerd's.
//!
//! containerd 1.6 ignores `runtime_path`, and gives the options of an OCI runtime to no shim of another name. So Skep's shim takes the
//! name of containerd's in a folder that is first on `PATH`, and hands all pods over that their runtime handler does not mark for it.

use crate::files;
use anyhow::Result;
use skep_shim_names::ORIGINAL;
use std::path::Path;

/// The program of Skep's shim.
pub const OWN: &str = "containerd-shim-skep";
/// The program of containerd's shim.
pub const OF_CONTAINERD: &str = "containerd-shim-runc-v2";

/// Makes new pods use these shims.
///
/// # Errors
/// When a link cannot be written.
pub fn link(folder: &Path, of_containerd: &Path, own: Option<&Path>) -> Result<()> {
    files::link(&folder.join(ORIGINAL), of_containerd)?;
    files::link(&folder.join(OF_CONTAINERD), own.unwrap_or(of_containerd))
}
