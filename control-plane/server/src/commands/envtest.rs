//! `skep-server envtest`: a folder in which this program has the names that envtest looks for.

use anyhow::{Context, Result, ensure};
use std::path::Path;

pub(crate) const ETCD: &str = "etcd";
pub(crate) const API_SERVER: &str = "kube-apiserver";

/// Makes the folder for `KUBEBUILDER_ASSETS`.
pub(super) fn install(dir: &Path) -> Result<()> {
    let own = std::env::current_exe().context("cannot determine the path of skep-server")?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let kubectl = std::env::split_paths(&path).find_map(|dir| dir.join("kubectl").canonicalize().ok());
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    for (name, program) in [(ETCD, Some(&own)), (API_SERVER, Some(&own)), ("kubectl", kubectl.as_ref())] {
        let (link, Some(program)) = (dir.join(name), program) else { continue };
        if link.is_symlink() {
            std::fs::remove_file(&link).with_context(|| format!("cannot replace {}", link.display()))?;
        }
        ensure!(!link.exists(), "{} is another program: choose a new folder", link.display());
        std::os::unix::fs::symlink(program, &link)
            .with_context(|| format!("cannot create {}", link.display()))?;
    }
    println!("{}", dir.canonicalize()?.display());
    Ok(())
}
