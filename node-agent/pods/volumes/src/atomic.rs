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

/// The longest name of a file in bytes.
const NAME_MAX: usize = 255;

/// Removes `.` and needless slashes from a path. The API accepts both.
pub fn clean(path: &str) -> String {
    let parts: PathBuf = Path::new(path).components().filter(|part| *part != Component::CurDir).collect();
    parts.to_string_lossy().into_owned()
}

/// Does that for all paths.
pub fn clean_paths(payload: Payload) -> Payload {
    payload.into_iter().map(|(path, file)| (clean(&path), file)).collect()
}

/// Lets all users read a directory, whatever the umask is. It keeps the bit by which its content gets its group.
fn make_readable(directory: &Path) -> io::Result<()> {
    let inherited = std::fs::metadata(directory)?.permissions().mode() & 0o2000;
    std::fs::set_permissions(directory, std::fs::Permissions::from_mode(0o755 | inherited))
}

/// Creates the missing directories of a relative path.
fn create_directories(root: &Path, path: &Path) -> io::Result<()> {
    let mut at = root.to_owned();
    for part in path {
        at.push(part);
        match std::fs::create_dir(&at) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created.and_then(|()| make_readable(&at))?,
        }
    }
    Ok(())
}

/// Creates a directory at which a container mounts something. The runtime cannot, since the volume is read-only. Before the first [`write()`],
/// this takes the place of files with the same first name, so that the mount outlasts their updates.
pub fn create_mount_point(dir: &Path, path: &Path) -> io::Result<()> {
    if valid_path(&path.to_string_lossy()) { create_directories(dir, path) } else { Ok(()) }
}

/// Whether a path can be projected: relative, and without `..`.
pub fn valid_path(p: &str) -> bool {
    !p.is_empty()
        && !p.starts_with("..")
        && Path::new(p).components().all(|c| matches!(c, Component::Normal(_)))
}

/// Makes `dir` contain exactly `payload`; returns whether anything changed. `group` is the group of all files; directories
/// inherit that of `dir`.
pub fn write(dir: &Path, payload: &Payload, group: Option<u32>) -> io::Result<bool> {
    std::fs::create_dir_all(dir)?;
    if let Some(bad) = payload.keys().find(|p| !valid_path(p)) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("invalid path {bad:?}")));
    }
    if payload.keys().flat_map(|path| path.split('/')).any(|name| name.len() > NAME_MAX) {
        let why = format!("invalid path: filenames must be less than or equal to {NAME_MAX} characters");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    let data = dir.join("..data");
    let current = std::fs::read_link(&data).ok().map(|l| dir.join(l));
    if let Some(cur) = &current
        && is_unchanged(cur, payload)
    {
        update_links(dir, payload)?;
        return Ok(false);
    }
    // Programs that watch the volume recognize the kubelet's form of this name.
    let now = jiff::Timestamp::now();
    let name = format!("..{}.{}", now.strftime("%Y_%m_%d_%H_%M_%S"), now.subsec_nanosecond());
    let fresh = dir.join(&name);
    // Containers cannot enter it before its files have their permissions.
    std::fs::DirBuilder::new().mode(0o700).create(&fresh)?;
    for (path, f) in payload {
        let at = fresh.join(path);
        if let Some(parent) = Path::new(path).parent() {
            create_directories(&fresh, parent)?;
        }
        std::fs::write(&at, &f.data)?;
        let mode = if group.is_some() { f.mode | 0o440 } else { f.mode };
        std::os::unix::fs::chown(&at, f.owner, group)?;
        std::fs::set_permissions(&at, std::fs::Permissions::from_mode(mode))?;
    }
    make_readable(&fresh)?;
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
    fn directories_have_the_names_and_modes_of_the_kubelet() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o2777)).unwrap();
        write(dir.path(), &Payload::from([("d/e/f".into(), file("1"))]), None).unwrap();
        for path in ["..data", "d", "d/e"] {
            assert_eq!(
                dir.path().join(path).metadata().unwrap().permissions().mode() & 0o7777,
                0o2755,
                "{path}"
            );
        }
        let name = std::fs::read_link(dir.path().join("..data")).unwrap();
        let form = name.to_string_lossy().replace(|c: char| c.is_ascii_digit(), "0");
        assert!(form.starts_with("..0000_00_00_00_00_00.0"), "{name:?}");
        let error = write(dir.path(), &Payload::from([("n".repeat(256), file("1"))]), None).unwrap_err();
        assert!(error.to_string().ends_with("less than or equal to 255 characters"), "{error}");
    }

    #[test]
    fn a_mount_point_outlasts_updates_of_the_files_beside_it() {
        let dir = tempfile::tempdir().unwrap();
        for path in ["d/inner", "..data_tmp", "../out"] {
            create_mount_point(dir.path(), Path::new(path)).unwrap();
        }
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);
        for text in ["1", "2"] {
            write(dir.path(), &Payload::from([("d/a".into(), file(text))]), None).unwrap();
            assert!(dir.path().join("d/inner").is_dir());
        }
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
