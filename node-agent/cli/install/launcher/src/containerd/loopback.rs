//! The CNI plugin `loopback`, which containerd calls for every pod unless it is told not to. `skep-cni` acts as that plugin under its name.

use anyhow::{Context, Result};
use skep_configuration::{Paths, files};
use std::path::{Path, PathBuf};

/// The target of the link, a copy of `skep-cni`. Its name tells Skep's link from those of others.
const COPY: &str = "skep-loopback";
/// The plugins of Debian and of RPM distributions. Earlier versions linked them, but no package of Skep keeps them installed.
const OF_DISTRIBUTIONS: [&str; 2] = ["/usr/lib/cni/loopback", "/usr/libexec/cni/loopback"];

/// Whether the link is one that Skep has made.
fn is_own(paths: &Paths, link: &Path) -> bool {
    let to = std::fs::read_link(link);
    to.is_ok_and(|to| to == Path::new(COPY) || OF_DISTRIBUTIONS.iter().any(|at| to == paths.at(at)))
}

/// Puts `skep_cni` into a directory of plugins as `loopback`, unless another program has put one there.
pub(crate) fn provide(paths: &Paths, skep_cni: &Path, dir: &Path) -> Result<()> {
    let link = dir.join("loopback");
    if link.exists() && !is_own(paths, &link) {
        return Ok(());
    }
    let program = std::fs::read(skep_cni).with_context(|| format!("cannot read {}", skep_cni.display()))?;
    files::replace(&dir.join(COPY), &program, 0o755)?;
    files::link(&link, Path::new(COPY))
}

/// The files that [`provide`] has created in a directory of plugins.
pub fn files(paths: &Paths, dir: &Path) -> impl Iterator<Item = PathBuf> {
    [dir.join(COPY)].into_iter().chain(Some(dir.join("loopback")).filter(|link| is_own(paths, link)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_plugin_and_links_of_skep_are_replaced() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let (own, theirs, dir) = (paths.at("/skep-cni"), paths.at(OF_DISTRIBUTIONS[0]), paths.at("/bin"));
        files::replace(&own, b"own", 0o755).unwrap();
        files::replace(&theirs, b"theirs", 0o755).unwrap();
        let link = dir.join("loopback");
        let provided = || {
            provide(&paths, &own, &dir).unwrap();
            let found =
                (std::fs::read_to_string(&link).unwrap(), files(&paths, &dir).any(|file| file == link));
            std::fs::remove_file(&link).unwrap();
            found
        };
        assert_eq!(provided(), ("own".to_owned(), true));
        std::os::unix::fs::symlink(&theirs, &link).unwrap();
        assert_eq!(provided(), ("own".to_owned(), true));
        std::fs::copy(&theirs, &link).unwrap();
        assert_eq!(provided(), ("theirs".to_owned(), false));
    }
}
