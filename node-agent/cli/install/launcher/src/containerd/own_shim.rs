//! Keeps a copy of Skep's shim for containerd. A running containerd goes on using it after a downgrade to a release without that shim.

use super::release::ask;
use anyhow::{Context, Result};
use skep_configuration::shim::OWN;
use skep_configuration::{Paths, files};
use skep_local_node::programs;
use std::fs;
use std::path::PathBuf;

/// Brings the copy up to date, and returns the program for containerd; none if the shim is not installed.
pub(crate) fn refresh(paths: &Paths) -> Option<PathBuf> {
    programs::find(paths, OWN).map(|installed| copy(paths, installed))
}

fn copy(paths: &Paths, installed: PathBuf) -> PathBuf {
    let kept = paths.node().containerd_root.join(OWN);
    let keep = || -> Result<_> {
        let program = fs::read(&installed).with_context(|| format!("cannot read {}", installed.display()))?;
        if fs::read(&kept).ok().as_ref() != Some(&program) {
            files::replace(&kept, &program, 0o755)?;
        }
        ask(&kept, &["--version"], "")
    };
    // The disk may be full, or forbid programs.
    if keep().is_ok() { kept } else { installed }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shim_follows_upgrades_and_outlasts_its_package() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let installed = paths.at("/shim");
        for program in ["#!/bin/sh\necho 1", "#!/bin/sh\necho 2"] {
            files::replace(&installed, program.as_bytes(), 0o755).unwrap();
            let used = copy(&paths, installed.clone());
            fs::remove_file(&installed).unwrap();
            assert_eq!(fs::read_to_string(used).unwrap(), program);
        }
        files::replace(&installed, b"#!/bin/sh\nexit 1", 0o755).unwrap();
        assert_eq!(copy(&paths, installed.clone()), installed, "a copy that does not run is not used");
    }
}
