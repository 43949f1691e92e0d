//! Finds new and changed archives in directories.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Size and modification time of a file.
type Stamp = (u64, Option<SystemTime>);

/// Directories with image archives.
#[derive(Debug, Default)]
pub struct Folders {
    folders: Vec<PathBuf>,
    /// Files at the last check, and whether they were returned in this state.
    known: Option<BTreeMap<PathBuf, (Stamp, bool)>>,
}

fn archives(folder: &Path) -> BTreeMap<PathBuf, Stamp> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let archive = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        !name.starts_with('.') && [".tar", ".tar.gz", ".tgz"].iter().any(|end| name.ends_with(end))
    };
    entries
        .map(|e| e.path())
        .filter(archive)
        // Links count as their target.
        .filter_map(|path| {
            std::fs::metadata(&path)
                .ok()
                .filter(|m| m.is_file())
                .map(|m| (path, (m.len(), m.modified().ok())))
        })
        .collect()
}

impl Folders {
    /// Watches these directories; they need not exist yet.
    pub fn new(folders: Vec<PathBuf>) -> Self {
        Self { folders, known: None }
    }

    /// Archives to import, ordered by directory and name. One that is added or changed later is returned when
    /// it has stayed the same between two calls, since it may still be copied.
    pub fn changed(&mut self) -> Vec<PathBuf> {
        let now: Vec<_> = self.folders.iter().flat_map(|folder| archives(folder)).collect();
        self.compare(now)
    }

    fn compare(&mut self, now: Vec<(PathBuf, Stamp)>) -> Vec<PathBuf> {
        let before = self.known.take();
        let mut due = Vec::new();
        let mut known = BTreeMap::new();
        for (path, stamp) in now {
            let (settled, returned) = match &before {
                None => (true, false),
                Some(before) => {
                    before.get(&path).map_or((false, false), |(old, returned)| (*old == stamp, *returned))
                }
            };
            if settled && !returned {
                due.push(path.clone());
            }
            known.insert(path, (stamp, settled));
        }
        self.known = Some(known);
        due
    }

    /// Returns an archive again at the next call.
    pub fn retry(&mut self, archive: &Path) {
        if let Some((_, returned)) = self.known.as_mut().and_then(|known| known.get_mut(archive)) {
            *returned = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archives_are_returned_once_per_change() {
        let file = |name: &str, size| (PathBuf::from(name), (size, None));
        let mut folders = Folders::new(Vec::new());
        assert_eq!(folders.compare(vec![file("b", 1), file("a", 1)]), [Path::new("b"), Path::new("a")]);
        assert_eq!(folders.compare(vec![file("a", 1), file("c", 1)]), [""; 0].map(PathBuf::from));
        assert_eq!(folders.compare(vec![file("a", 1), file("c", 2)]), [""; 0].map(PathBuf::from), "c grows");
        assert_eq!(folders.compare(vec![file("a", 1), file("c", 2)]), [Path::new("c")]);
        assert_eq!(folders.compare(vec![file("a", 2), file("c", 2)]), [""; 0].map(PathBuf::from));
        assert_eq!(folders.compare(vec![file("a", 2), file("c", 2)]), [Path::new("a")]);
        folders.retry(Path::new("c"));
        assert_eq!(folders.compare(vec![file("a", 2), file("c", 2)]), [Path::new("c")]);
        assert_eq!(folders.compare(vec![file("a", 2), file("c", 2)]), [""; 0].map(PathBuf::from));
    }

    #[test]
    fn ignores_other_files() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["a.tar", "b.tar.gz", "c.tgz", "d.txt", ".e.tar", "f.tar.part"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        std::fs::create_dir(dir.path().join("g.tar")).unwrap();
        let mut folders = Folders::new(vec![dir.path().join("missing"), dir.path().to_owned()]);
        let names: Vec<_> = folders.changed().iter().map(|p| p.file_name().unwrap().to_owned()).collect();
        assert_eq!(names, ["a.tar", "b.tar.gz", "c.tgz"]);
    }
}
