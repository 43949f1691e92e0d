//! What can be on disk after a loss of power: a model of a file system, made from recorded changes.
//!
//! After a sync, what it covers is certain. Of later writes to a file, each sector can have any state since then. Of later changes of a
//! directory, some of the last ones can be missing. A file that was synced can lack its name.

use std::{
    collections::{BTreeMap, HashMap},
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
};

use skep_testing::Random;

use super::recorder::Change;

/// A disk writes this many bytes completely or not at all.
const SECTOR: usize = 512;

/// A change of a file's content.
#[derive(Clone)]
enum Edit {
    Write(usize, Vec<u8>),
    SetLength(usize),
}

#[derive(Clone, Default)]
struct File {
    synced: Vec<u8>,
    later: Vec<Edit>,
}

/// What a name stands for.
#[derive(Clone, Copy)]
enum Entry {
    File(usize),
    Dir,
}

/// A change of a directory.
#[derive(Clone)]
enum Link {
    Add(OsString, Entry),
    Rename(OsString, OsString),
    Remove(OsString),
}

type Entries = BTreeMap<OsString, Entry>;

#[derive(Clone, Default)]
struct Dir {
    synced: Entries,
    later: Vec<Link>,
    now: Entries,
}

fn link(entries: &mut Entries, change: &Link) {
    match change {
        Link::Add(name, entry) => {
            entries.insert(name.clone(), *entry);
        }
        Link::Remove(name) => {
            entries.remove(name);
        }
        Link::Rename(from, to) => {
            if let Some(entry) = entries.remove(from) {
                entries.insert(to.clone(), entry);
            }
        }
    }
}

fn edit(content: &mut Vec<u8>, change: &Edit) {
    match change {
        Edit::SetLength(length) => content.resize(*length, 0),
        Edit::Write(offset, data) => {
            let end = offset + data.len();
            content.resize(content.len().max(end), 0);
            content[*offset..end].copy_from_slice(data);
        }
    }
}

/// What is certainly on disk after a sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Syncs {
    /// What it covers, as the system promises.
    Honest,
    /// Also what was only written to the disk's cache.
    WithCache,
    /// Only the content of files, but not their names.
    OfFiles,
    /// Only the names.
    OfDirectories,
}

/// A directory tree with what is certainly on disk and what may be.
pub(crate) struct FileSystem {
    root: PathBuf,
    files: Vec<File>,
    dirs: BTreeMap<PathBuf, Dir>,
    syncs: Syncs,
}

impl FileSystem {
    pub(crate) fn new(root: &Path, syncs: Syncs) -> FileSystem {
        let dirs = BTreeMap::from([(root.to_path_buf(), Dir::default())]);
        FileSystem { root: root.to_path_buf(), files: Vec::new(), dirs, syncs }
    }

    fn change_dir(&mut self, path: &Path, change: impl FnOnce(OsString) -> Link) {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return };
        if let Some(dir) = self.dirs.get_mut(parent) {
            let change = change(name.to_owned());
            link(&mut dir.now, &change);
            dir.later.push(change);
        }
    }

    fn entry(&self, path: &Path) -> Option<Entry> {
        self.dirs.get(path.parent()?)?.now.get(path.file_name()?).copied()
    }

    fn change_file(&mut self, path: &Path, change: Edit) {
        let file = match self.entry(path) {
            Some(Entry::File(file)) => file,
            _ => {
                // It was created just before.
                self.files.push(File::default());
                let file = self.files.len() - 1;
                self.change_dir(path, |name| Link::Add(name, Entry::File(file)));
                file
            }
        };
        self.files[file].later.push(change);
    }

    pub(crate) fn apply(&mut self, change: &Change) {
        match change {
            Change::MakeDir { path } => {
                self.change_dir(path, |name| Link::Add(name, Entry::Dir));
                self.dirs.insert(path.clone(), Dir::default());
            }
            Change::Write { path, offset, data } => {
                self.change_file(path, Edit::Write(*offset as usize, data.clone()));
            }
            Change::SetLength { path, length } => self.change_file(path, Edit::SetLength(*length as usize)),
            Change::Sync { path } => self.sync(path),
            Change::Flush { path } if self.syncs == Syncs::WithCache => self.sync(path),
            Change::Flush { .. } | Change::Acknowledge { .. } => {}
            Change::Rename { from, to } => {
                assert_eq!(from.parent(), to.parent(), "a file moves to another directory");
                let to = to.file_name().unwrap_or_default().to_owned();
                self.change_dir(from, |from| Link::Rename(from, to));
            }
            Change::Remove { path } => self.change_dir(path, Link::Remove),
        }
    }

    fn sync(&mut self, path: &Path) {
        if let Some(dir) = self.dirs.get_mut(path) {
            if self.syncs != Syncs::OfFiles {
                dir.synced = dir.now.clone();
                dir.later.clear();
            }
        } else if let Some(Entry::File(file)) = self.entry(path)
            && self.syncs != Syncs::OfDirectories
        {
            let File { synced, later } = &mut self.files[file];
            later.drain(..).for_each(|change| edit(synced, &change));
        }
    }

    /// Writes a state that a loss of power can leave now.
    pub(crate) fn write_image(&self, to: &Path, rng: &mut Random) {
        self.write_dir(&self.root, to, rng);
    }

    fn write_dir(&self, from: &Path, to: &Path, rng: &mut Random) {
        fs::create_dir_all(to).unwrap();
        let Some(dir) = self.dirs.get(from) else { return };
        let mut entries = dir.synced.clone();
        let kept = rng.below(dir.later.len() + 1);
        dir.later[..kept].iter().for_each(|change| link(&mut entries, change));
        for (name, entry) in entries {
            match entry {
                Entry::Dir => self.write_dir(&from.join(&name), &to.join(&name), rng),
                Entry::File(file) => fs::write(to.join(&name), content(&self.files[file], rng)).unwrap(),
            }
        }
    }
}

/// A content that a file can have after a loss of power.
fn content(file: &File, rng: &mut Random) -> Vec<u8> {
    let count = file.later.len();
    // Often everything or nothing is there.
    let all = match rng.below(4) {
        0 => Some(0),
        1 => Some(count),
        _ => None,
    };
    let choose = |rng: &mut Random| all.unwrap_or_else(|| rng.below(count + 1));
    // How many of the changes the length has, and each sector.
    let of_length = choose(rng);
    let mut of_sectors: HashMap<usize, usize> = HashMap::new();
    let (mut content, mut length) = (file.synced.clone(), file.synced.len());
    for (at, change) in file.later.iter().enumerate() {
        match change {
            Edit::SetLength(new) => {
                if at < of_length {
                    length = *new;
                    // What was beyond it does not come back.
                    let beyond = content.len().min(*new);
                    content[beyond..].fill(0);
                }
            }
            Edit::Write(offset, data) => {
                let end = offset + data.len();
                if at < of_length {
                    length = length.max(end);
                }
                content.resize(content.len().max(end), 0);
                let mut start = *offset;
                while start < end {
                    let next = (start + 1).next_multiple_of(SECTOR).min(end);
                    let changes = *of_sectors.entry(start / SECTOR).or_insert_with(|| choose(rng));
                    if at < changes {
                        content[start..next].copy_from_slice(&data[start - offset..next - offset]);
                    }
                    start = next;
                }
            }
        }
    }
    content.resize(length, 0);
    content
}

#[test]
fn synced_data_is_in_every_image_and_other_data_in_some() {
    let root = Path::new("/root");
    let write = |name: &str, text: &str| {
        let (path, data) = (root.join(name), text.as_bytes().to_vec());
        Change::Write { path, offset: 0, data }
    };
    let sync = |name: &str| Change::Sync { path: root.join(name) };
    let mut disk = FileSystem::new(root, Syncs::Honest);
    let changes =
        [write("old", "synced"), sync("old"), sync(""), write("old", "change"), write("new", "lost?")];
    changes.iter().for_each(|change| disk.apply(change));
    let target = std::env::temp_dir().join(format!("skep-store-images-{}", std::process::id()));
    let (mut rng, mut found) = (Random::new(5), std::collections::BTreeSet::new());
    for _ in 0..200 {
        disk.write_image(&target, &mut rng);
        let read = |name: &str| fs::read_to_string(target.join(name)).ok();
        found.insert((read("old"), read("new")));
        fs::remove_dir_all(&target).unwrap();
    }
    let text = |text: &str| Some(text.to_owned());
    let old: Vec<_> = found.iter().map(|(old, _)| old.clone()).collect();
    assert!(old.iter().all(|old| *old == text("synced") || *old == text("change")), "{found:?}");
    assert!(found.contains(&(text("synced"), None)) && found.contains(&(text("change"), text("lost?"))));
}
