//! Atomic update of a directory with projected files: the link `..data` is replaced by one rename.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};

/// A projected file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct File {
    /// Contents.
    pub data: Vec<u8>,
    /// Permission bits.
    pub mode: u32,
    /// Owner; default root.
    pub owner: Option<u32>,
}

/// Files by relative path.
pub type Payload = BTreeMap<String, File>;

/// Removes `.` and needless slashes from all paths. The API accepts both.
pub fn clean_paths(payload: Payload) -> Payload {
    let clean = |path: &str| {
        let parts: PathBuf = Path::new(path).components().filter(|part| *part != Component::CurDir).collect();
        parts.to_string_lossy().into_owned()
    };
    payload.into_iter().map(|(path, file)| (clean(&path), file)).collect()
}

/// Whether a path can be projected: relative, and without `..`.
pub fn valid_path(p: &str) -> bool {
    !p.is_empty()
        && !p.starts_with("..")
        && Path::new(p).components().all(|c| matches!(c, Component::Normal(_)))
}

/// Makes `dir` contain exactly `payload`; returns whether anything changed. `group` is the group of all files.
pub fn write(dir: &Path, payload: &Payload, group: Option<u32>) -> io::Result<bool> {
    std::fs::create_dir_all(dir)?;
    if let Some(bad) = payload.keys().find(|p| !valid_path(p)) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("invalid path {bad:?}")));
    }
    let data = dir.join("..data");
    let current = std::fs::read_link(&data).ok().map(|l| dir.join(l));
    if let Some(cur) = &current
        && is_unchanged(cur, payload)
    {
        update_links(dir, payload)?;
        return Ok(false);
    }
    let stamp = jiff::Timestamp::now().as_nanosecond();
    let name = format!("..{stamp}");
    let fresh = dir.join(&name);
    // Containers cannot enter it before its files have their permissions.
    std::fs::DirBuilder::new().mode(0o700).create(&fresh)?;
    for (path, f) in payload {
        let at = fresh.join(path);
        if let Some(parent) = at.parent() {
            std::fs::create_dir_all(parent)?;
        }
        std::fs::write(&at, &f.data)?;
        let mode = if group.is_some() { f.mode | 0o440 } else { f.mode };
        std::os::unix::fs::chown(&at, f.owner, group)?;
        std::fs::set_permissions(&at, std::fs::Permissions::from_mode(mode))?;
    }
    if group.is_some() {
        std::os::unix::fs::chown(&fresh, None, group)?;
        std::fs::set_permissions(&fresh, std::fs::Permissions::from_mode(0o2775))?;
    } else {
        std::fs::set_permissions(&fresh, std::fs::Permissions::from_mode(0o755))?;
    }
    let tmp = dir.join("..data_tmp");
    match std::fs::remove_file(&tmp) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    symlink(&name, &tmp)?;
    std::fs::rename(&tmp, &data)?;
    update_links(dir, payload)?;
    for e in std::fs::read_dir(dir)?.flatten() {
        let n = e.file_name();
        let n = n.to_string_lossy();
        if n.starts_with("..") && n != "..data" && n != name {
            let _ = std::fs::remove_dir_all(e.path());
        }
    }
    Ok(true)
}

/// First components of all paths.
fn top_names(payload: &Payload) -> Vec<&str> {
    let mut out: Vec<&str> = payload.keys().filter_map(|p| p.split('/').next()).collect();
    out.dedup();
    out
}

/// Creates missing links to the files of `payload`, and removes links to other files.
fn update_links(dir: &Path, payload: &Payload) -> io::Result<()> {
    let wanted = top_names(payload);
    for top in &wanted {
        let at = dir.join(top);
        if at.symlink_metadata().is_err() {
            symlink(PathBuf::from("..data").join(top), &at)?;
        }
    }
    for e in std::fs::read_dir(dir)?.flatten() {
        let n = e.file_name().to_string_lossy().into_owned();
        if !n.starts_with("..") && !wanted.contains(&n.as_str()) {
            let _ = std::fs::remove_file(e.path());
        }
    }
    Ok(())
}

fn is_unchanged(current: &Path, payload: &Payload) -> bool {
    fn count(dir: &Path) -> usize {
        std::fs::read_dir(dir).map_or(0, |d| {
            d.flatten()
                .map(|e| if e.file_type().is_ok_and(|t| t.is_dir()) { count(&e.path()) } else { 1 })
                .sum()
        })
    }
    count(current) == payload.len()
        && payload.iter().all(|(p, f)| std::fs::read(current.join(p)).is_ok_and(|have| have == f.data))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(s: &str) -> File {
        File { data: s.into(), mode: 0o644, owner: None }
    }

    #[test]
    fn replaces_all_files_at_once() {
        let dir = std::env::temp_dir().join(format!("skep-atomic-{}", std::process::id()));
        let one = Payload::from([("a".into(), file("1")), ("d/b".into(), file("2"))]);
        assert!(write(&dir, &one, None).unwrap());
        assert!(!write(&dir, &one, None).unwrap());
        assert_eq!(std::fs::read_to_string(dir.join("d/b")).unwrap(), "2");
        let two = Payload::from([("a".into(), file("3"))]);
        assert!(write(&dir, &two, None).unwrap());
        assert_eq!(std::fs::read_to_string(dir.join("a")).unwrap(), "3");
        assert!(dir.join("d").symlink_metadata().is_err());
        let stamps = std::fs::read_dir(&dir).unwrap().flatten().count();
        assert_eq!(stamps, 3, "..data, its directory and one link");
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn rejects_paths_outside_the_directory() {
        for p in ["../x", "/x", "a/../x", "", "..data"] {
            assert!(!valid_path(p), "{p}");
        }
        assert!(valid_path("a/b..c"));
    }

    #[test]
    fn dots_and_needless_slashes_are_removed_from_paths() {
        let cleaned = |path: &str| clean_paths(Payload::from([(path.into(), file("1"))]));
        for path in ["./d/a", "d/./a", "d//a", "d/a/", "././d/a/."] {
            let dir = tempfile::tempdir().unwrap();
            assert!(write(dir.path(), &cleaned(path), None).unwrap(), "{path}");
            assert_eq!(std::fs::read_to_string(dir.path().join("d/a")).unwrap(), "1", "{path}");
            assert!(!write(dir.path(), &cleaned(path), None).unwrap(), "{path}");
        }
        for path in [".", "./../x", "/x", "./..data"] {
            assert!(!cleaned(path).keys().any(|path| valid_path(path)), "{path}");
        }
    }
}
