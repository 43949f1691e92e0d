//! Folders among the tools that are made once for their inputs, such as kernels and disks. Several checkouts may use them at the same time.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::layout::Layout;
use crate::{file, kernel, oci};

/// A complete folder. No successor removes it while this value exists.
pub(crate) struct Derived {
    dir: PathBuf,
    _in_use: fs::File,
}

impl Derived {
    /// The folder `NAME/DIGEST` for these inputs. If it is missing, `make` fills an empty folder, which is then renamed. Folders of this name
    /// for other inputs are removed, unless they are in use.
    pub(crate) fn ensure(
        layout: &Layout,
        name: &str,
        inputs: &[&str],
        make: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<Self> {
        Self::ensure_in(&layout.tools().join(name), inputs, make)
    }

    fn ensure_in(parent: &Path, inputs: &[&str], make: impl FnOnce(&Path) -> Result<()>) -> Result<Self> {
        fs::create_dir_all(parent).with_context(|| format!("cannot create {}", parent.display()))?;
        let _lock = file::lock(parent)?;
        let dir = parent.join(&oci::hex(inputs.join("\0").as_bytes())[..16]);
        for other in kernel::subdirectories(parent).into_iter().filter(|other| *other != dir) {
            if fs::File::open(&other).is_ok_and(|other| other.try_lock().is_ok()) {
                remove(&other)?;
            }
        }
        if !dir.is_dir() {
            let unfinished = dir.with_file_name(UNFINISHED);
            fs::create_dir(&unfinished).with_context(|| format!("cannot create {}", unfinished.display()))?;
            make(&unfinished).inspect_err(|_| drop(fs::remove_dir_all(&unfinished)))?;
            fs::rename(unfinished, &dir)?;
        }
        let in_use = fs::File::open(&dir)?;
        in_use.lock_shared()?;
        Ok(Self { dir, _in_use: in_use })
    }

    /// The path of the folder.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Removes the folder, so that it is made again.
    pub(crate) fn discard(self) -> Result<()> {
        let _lock = file::lock(self.dir.parent().unwrap_or(&self.dir))?;
        remove(&self.dir)
    }
}

/// The name of a folder while it is made.
const UNFINISHED: &str = "unfinished";

/// Renames the folder first, so that an interrupted removal leaves none that looks complete.
fn remove(dir: &Path) -> Result<()> {
    let outdated = dir.with_extension("outdated");
    let removed = fs::rename(dir, &outdated).and_then(|()| fs::remove_dir_all(&outdated));
    removed.with_context(|| format!("cannot remove {}: remove it by hand", dir.display()))
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    fn made(parent: &Path, input: &str) -> Derived {
        Derived::ensure_in(parent, &[input], |dir| Ok(fs::write(dir.join("file"), input)?)).unwrap()
    }

    #[test]
    fn a_folder_is_made_once_for_its_inputs() {
        let parent = tempfile::tempdir().unwrap();
        drop(made(parent.path(), "a"));
        let again = Derived::ensure_in(parent.path(), &["a"], |_| bail!("made twice")).unwrap();
        assert_eq!(fs::read_to_string(again.dir().join("file")).unwrap(), "a");
    }

    #[test]
    fn a_predecessor_is_removed_once_nobody_uses_it() {
        let parent = tempfile::tempdir().unwrap();
        let old = made(parent.path(), "a");
        let new = made(parent.path(), "b");
        assert!(old.dir().join("file").is_file());
        drop(old);
        drop(made(parent.path(), "b"));
        assert_eq!(kernel::subdirectories(parent.path()), [new.dir()]);
    }

    #[test]
    fn failed_and_interrupted_attempts_leave_nothing_in_the_folder() {
        let parent = tempfile::tempdir().unwrap();
        assert!(Derived::ensure_in(parent.path(), &["a"], |_| bail!("no mirror")).is_err());
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 0);
        fs::create_dir_all(parent.path().join(UNFINISHED).join("half")).unwrap();
        assert_eq!(fs::read_dir(made(parent.path(), "a").dir()).unwrap().count(), 1);
    }
}
