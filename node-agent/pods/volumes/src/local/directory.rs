//! The directory with the local volumes of a node.

use super::plan::Work;
use super::{book, quota};
use skep_pods_host::machine::Level;
use skep_pods_host::record::write;

use serde::{Deserialize, Serialize};
use skep_object::local_volumes::is_volume_name;
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Error, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Name of the file with the [`Record`], in the agent's data directory.
const FILE: &str = "local-volumes.json";
/// Version of the format of [`Record`].
const FORMAT: u32 = 1;

/// Which directory has the volumes. The same path leads to another one while its disk is not mounted.
#[derive(Serialize, Deserialize)]
struct Record {
    format: u32,
    path: PathBuf,
    inode: u64,
}

/// The volume that is in a directory with this name. While it moves, it has a hidden one.
fn volume_of(name: &str) -> Option<&str> {
    let hidden = name.strip_prefix('.').and_then(|rest| rest.split_once('.'));
    Some(hidden.map_or(name, |(volume, _)| volume)).filter(|volume| is_volume_name(volume))
}

/// The directory that contains the volumes.
#[derive(Debug, Clone)]
pub(super) struct Directory {
    path: PathBuf,
    record: PathBuf,
}

impl Directory {
    pub(super) fn new(path: PathBuf, data_dir: &Path) -> Self {
        Self { path, record: data_dir.join(FILE) }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Where the data of a volume is, also while it moves.
    pub(super) fn find(&self, name: &str) -> PathBuf {
        let named = self.path.join(name);
        if named.exists() {
            return named;
        }
        let mut entries = fs::read_dir(&self.path).into_iter().flatten().flatten();
        entries
            .find(|entry| entry.file_name().to_str().and_then(volume_of) == Some(name))
            .map_or(named, |entry| entry.path())
    }

    /// Creates the directory if it is missing.
    fn prepare(&self) -> io::Result<()> {
        self.check()?;
        // Everybody may write to volumes, but only containers that mount them can reach them.
        DirBuilder::new().recursive(true).mode(0o700).create(&self.path)
    }

    /// The names of the volumes, and the space on their disk.
    pub(super) fn survey(&self) -> io::Result<(BTreeSet<String>, Level)> {
        self.prepare()?;
        let mut names = BTreeSet::new();
        for entry in fs::read_dir(&self.path)? {
            names.extend(entry?.file_name().to_str().and_then(volume_of).map(str::to_owned));
        }
        Ok((names, Level::of_disk(&self.path)?))
    }

    /// Fails if the disk with the volumes is not mounted: new volumes would disappear below it later, and the data of deleted ones
    /// would stay.
    pub(super) fn check(&self) -> io::Result<()> {
        let record = match fs::read(&self.record) {
            Ok(text) => serde_json::from_slice::<Record>(&text).ok(),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error),
        };
        let is_there = match record {
            Some(record) => {
                let is_same = || fs::metadata(&self.path).is_ok_and(|found| found.ino() == record.inode);
                record.format == FORMAT && (record.path != self.path || is_same())
            }
            // The record is damaged, but any volume shows that the disk is mounted.
            None => {
                let mut entries = fs::read_dir(&self.path).into_iter().flatten().flatten();
                entries.any(|entry| entry.file_name().to_str().is_some_and(is_volume_name))
            }
        };
        if is_there {
            return Ok(());
        }
        Err(Error::other(format!(
            "the volumes of this node are not there: mount their disk, or delete {} if they were moved or are lost",
            self.record.display()
        )))
    }

    /// Creates, changes or removes a volume. Can be repeated.
    pub(super) fn carry_out(&self, name: &str, work: &Work) -> Result<(), String> {
        if !is_volume_name(name) {
            return Err(format!("{name:?} is not the name of a local volume"));
        }
        let path = self.path.join(name);
        let done = match work {
            Work::Create(terms) => {
                self.create(name).and_then(|()| quota::limit(&path, name, book::limit(terms)))
            }
            Work::Change(terms) => quota::limit(&path, name, book::limit(terms)),
            Work::Remove => self.check().and_then(|()| quota::remove(&path, name)),
        };
        // The control plane acts on the answer, so it must survive a loss of power.
        let synced = done.and_then(|()| File::open(&self.path)?.sync_all());
        synced.map_err(|error| format!("{}: {error}", self.path.display()))
    }

    /// Records that this directory has the volumes.
    pub(super) fn adopt(&self) -> io::Result<()> {
        self.prepare()?;
        let inode = fs::metadata(&self.path)?.ino();
        write(&self.record, &Record { format: FORMAT, path: self.path.clone(), inode })
    }

    /// Creates a volume that every user can write to. An existing one is not touched.
    fn create(&self, name: &str) -> io::Result<()> {
        self.adopt()?;
        let volume = self.path.join(name);
        match fs::symlink_metadata(&volume) {
            Ok(found) if found.is_dir() => return Ok(()),
            Ok(_) => return Err(Error::new(ErrorKind::AlreadyExists, format!("{name} is not a directory"))),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            Err(_) => {}
        }
        // It gets its name last, so that a volume with that name has its permissions.
        let unfinished = self.path.join(format!(".{name}"));
        quota::remove(&unfinished, name)?;
        quota::create(&unfinished, name)?;
        fs::set_permissions(&unfinished, Permissions::from_mode(0o777))?;
        fs::rename(unfinished, volume)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    fn create() -> Work {
        Work::Create(skep_object::local_volumes::Terms::default())
    }

    #[test]
    fn volumes_are_writable_for_everybody_and_keep_their_content() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("a/volumes");
        let volumes = Directory::new(dir.clone(), root.path());
        volumes.carry_out("pvc-1", &create()).unwrap();
        assert_eq!(fs::metadata(dir.join("pvc-1")).unwrap().mode() & 0o7777, 0o777);
        assert_eq!(fs::metadata(&dir).unwrap().mode() & 0o7777, 0o700);
        fs::write(dir.join("pvc-1/file"), "kept").unwrap();
        fs::set_permissions(dir.join("pvc-1"), Permissions::from_mode(0o750)).unwrap();
        volumes.carry_out("pvc-1", &create()).unwrap();
        assert_eq!(fs::metadata(dir.join("pvc-1")).unwrap().mode() & 0o7777, 0o750);
        assert_eq!(fs::read_to_string(dir.join("pvc-1/file")).unwrap(), "kept");
        volumes.carry_out("pvc-1", &Work::Remove).unwrap();
        volumes.carry_out("pvc-1", &Work::Remove).unwrap();
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    }

    #[test]
    fn volumes_can_be_requested_at_the_same_time() {
        let root = tempfile::tempdir().unwrap();
        let volumes = Directory::new(root.path().join("volumes"), root.path());
        let together = &std::sync::Barrier::new(16);
        std::thread::scope(|threads| {
            for number in 0..16 {
                let volumes = volumes.clone();
                threads.spawn(move || {
                    together.wait();
                    volumes.carry_out(&format!("pvc-{number}"), &create()).unwrap();
                });
            }
        });
        assert_eq!(fs::read_dir(volumes.path()).unwrap().count(), 16);
    }

    #[test]
    fn nothing_outside_of_the_directory_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let (dir, outside) = (root.path().join("volumes"), root.path().join("outside"));
        fs::create_dir(&dir).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("file"), "kept").unwrap();
        symlink(&outside, dir.join("pvc-2")).unwrap();
        let volumes = Directory::new(dir, root.path());
        for name in ["../outside", "pvc-2", "", "."] {
            assert!(volumes.carry_out(name, &Work::Remove).is_err(), "{name:?}");
        }
        assert!(volumes.carry_out("pvc-2", &create()).is_err());
        assert!(outside.join("file").exists());
    }

    #[test]
    fn without_its_disk_the_directory_is_not_used() {
        let root = tempfile::tempdir().unwrap();
        let (dir, disk) = (root.path().join("volumes"), root.path().join("disk"));
        let volumes = Directory::new(dir.clone(), root.path());
        volumes.prepare().unwrap();
        // Until there are volumes, another disk can be mounted.
        fs::rename(&dir, root.path().join("unused")).unwrap();
        volumes.carry_out("pvc-1", &create()).unwrap();
        fs::rename(&dir, &disk).unwrap();
        let refuse_all = || {
            let error = volumes.prepare().unwrap_err().to_string();
            assert!(error.contains("mount their disk") && error.contains(FILE), "{error}");
            for work in [&create(), &Work::Remove] {
                assert!(volumes.carry_out("pvc-1", work).is_err(), "{work:?}");
            }
        };
        refuse_all();
        assert!(!dir.exists());
        // The empty mount point.
        fs::create_dir(&dir).unwrap();
        refuse_all();
        assert!(Directory::new(root.path().join("other"), root.path()).prepare().is_ok());
        fs::remove_dir(&dir).unwrap();
        fs::rename(&disk, &dir).unwrap();
        volumes.carry_out("pvc-1", &Work::Remove).unwrap();
    }

    #[test]
    fn a_damaged_record_is_written_again_if_the_volumes_are_there() {
        let root = tempfile::tempdir().unwrap();
        let volumes = Directory::new(root.path().join("volumes"), root.path());
        volumes.carry_out("pvc-1", &create()).unwrap();
        let record = fs::read(&volumes.record).unwrap();
        for damage in skep_testing::damage::Damage::ALL {
            damage.apply(&volumes.record).unwrap();
            volumes.carry_out("pvc-2", &create()).unwrap();
            assert_eq!(fs::read(&volumes.record).unwrap(), record, "{damage:?}");
        }
        fs::write(&volumes.record, "").unwrap();
        fs::remove_dir_all(volumes.path()).unwrap();
        let refusal = volumes.carry_out("pvc-3", &create()).unwrap_err();
        assert!(refusal.contains("mount their disk, or delete") && refusal.contains(FILE), "{refusal}");
    }
}
