//! The content of a volume as numbered pieces, of which each is one request: [`Packer`] reads them, and [`Unpacker`] writes them.
//!
//! A copy has the same owners, modes, times, extended attributes, hard links, holes and special files; the crate `tar` keeps only some of
//! these. Containers choose the names and the depth, so both sides hold one directory open, and never follow a link.

use crate::removal::open_directory;
use prost::Message;
use rustix::fs::{
    self as calls, AtFlags, CWD, FileType, Mode, OFlags, SeekFrom, Timespec, Timestamps, XattrFlags,
};
use rustix::io::Errno;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Error, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

/// Version of the format of [`Piece`].
const FORMAT: u32 = 1;
/// The kernel's limit for the value of an extended attribute, and for the list of their names.
const MAX_ATTRIBUTE: usize = 1 << 16;
/// Extended attributes that only one kind of file system has: btrfs' compression, and XFS' second view of ACLs.
const NOT_COPIED: [&[u8]; 2] = [b"btrfs.", b"trusted.SGI_ACL_"];

/// It is sent behind its CRC-32.
#[derive(Message)]
struct Piece {
    #[prost(uint32, tag = 1)]
    format: u32,
    /// The same in all pieces of one packer.
    #[prost(uint64, tag = 2)]
    series: u64,
    #[prost(uint64, tag = 3)]
    number: u64,
    #[prost(message, repeated, tag = 4)]
    entries: Vec<Entry>,
}

/// An operation in the current directory.
#[derive(Message)]
struct Entry {
    #[prost(enumeration = "Kind", tag = 1)]
    kind: i32,
    #[prost(bytes, tag = 2)]
    name: Vec<u8>,
    #[prost(uint64, tag = 3)]
    number: u64,
    #[prost(bytes, tag = 4)]
    bytes: Vec<u8>,
    /// They are set last, since writing changes times, and new files inherit ACLs.
    #[prost(message, optional, tag = 5)]
    attributes: Option<Attributes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
enum Kind {
    /// Creates a directory, and enters it.
    Enter = 0,
    /// Leaves the directory. The volume is complete when its top is left.
    Leave = 1,
    /// Creates a file of `number` bytes, all in a hole.
    Open = 2,
    /// Writes `bytes` to that file, at `number`.
    Write = 3,
    Close = 4,
    /// Creates a symbolic link to `bytes`.
    Symlink = 5,
    /// Creates a hard link to the path in `bytes`, which begins at the top.
    Link = 6,
    /// Creates a pipe, a socket, or the device `number`.
    Special = 7,
}

#[derive(Message)]
struct Attributes {
    #[prost(uint32, tag = 1)]
    mode: u32,
    #[prost(uint32, tag = 2)]
    user: u32,
    #[prost(uint32, tag = 3)]
    group: u32,
    /// Seconds and nanoseconds of the last access, and then of the last change.
    #[prost(int64, repeated, tag = 4)]
    times: Vec<i64>,
    #[prost(message, repeated, tag = 5)]
    extended: Vec<Extended>,
}

#[derive(Message)]
struct Extended {
    #[prost(bytes, tag = 1)]
    name: Vec<u8>,
    #[prost(bytes, tag = 2)]
    value: Vec<u8>,
}

impl Entry {
    fn new(kind: Kind, name: &[u8], attributes: Option<Attributes>) -> Self {
        Self { kind: kind.into(), name: name.to_vec(), attributes, ..Self::default() }
    }
}

impl Attributes {
    fn read(path: &Path, found: &Metadata) -> io::Result<Self> {
        let mut names = Vec::with_capacity(MAX_ATTRIBUTE);
        match calls::llistxattr(path, rustix::buffer::spare_capacity(&mut names)) {
            Ok(_) | Err(Errno::NOTSUP) => {}
            Err(error) => return Err(error.into()),
        }
        let is_copied =
            |name: &&[u8]| !name.is_empty() && !NOT_COPIED.iter().any(|own| name.starts_with(own));
        let extended = names.split(|byte| *byte == 0).filter(is_copied).map(|name| {
            let mut value = Vec::with_capacity(MAX_ATTRIBUTE);
            calls::lgetxattr(path, name, rustix::buffer::spare_capacity(&mut value))?;
            value.shrink_to_fit();
            Ok(Extended { name: name.to_vec(), value })
        });
        Ok(Self {
            mode: found.mode(),
            user: found.uid(),
            group: found.gid(),
            times: vec![found.atime(), found.atime_nsec(), found.mtime(), found.mtime_nsec()],
            extended: extended.collect::<io::Result<_>>()?,
        })
    }

    fn apply(&self, path: &Path) -> io::Result<()> {
        // First, since a new owner clears capabilities and the set-user-ID bit.
        lchown(path, Some(self.user), Some(self.group))?;
        for Extended { name, value } in &self.extended {
            calls::lsetxattr(path, &name[..], value, XattrFlags::empty()).map_err(|error| {
                Error::other(format!("cannot set the attribute {}: {error}", name.escape_ascii()))
            })?;
        }
        let [accessed, accessed_nanos, modified, modified_nanos] = self.times[..] else {
            return Err(invalid("a file has no times"));
        };
        let times = Timestamps {
            last_access: Timespec { tv_sec: accessed, tv_nsec: accessed_nanos },
            last_modification: Timespec { tv_sec: modified, tv_nsec: modified_nanos },
        };
        calls::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?;
        if !fs::symlink_metadata(path)?.is_symlink() {
            fs::set_permissions(path, Permissions::from_mode(self.mode & 0o7777))?;
        }
        Ok(())
    }
}

fn invalid(why: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidData, why.into())
}

/// A short path for a name in an open directory.
fn path_in(dir: &OwnedFd, name: &[u8]) -> PathBuf {
    Path::new(&format!("/proc/self/fd/{}", dir.as_raw_fd())).join(OsStr::from_bytes(name))
}

/// The name, if it is that of a file in a directory, and no path.
fn plain(name: &[u8]) -> io::Result<&[u8]> {
    let is_plain = !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/');
    if is_plain { Ok(name) } else { Err(invalid("this is not the name of a file")) }
}

/// The current directory in a volume.
struct Cursor {
    dir: OwnedFd,
    /// The directories from the top to it.
    names: Vec<Vec<u8>>,
}

impl Cursor {
    fn at(top: &Path) -> io::Result<Self> {
        let dir = calls::open(top, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { dir, names: Vec::new() })
    }

    fn enter(&mut self, name: &[u8]) -> io::Result<()> {
        self.dir = open_directory(&self.dir, OsStr::from_bytes(name))?;
        self.names.push(name.to_vec());
        Ok(())
    }

    /// Returns `false` at the top.
    fn leave(&mut self) -> io::Result<bool> {
        if self.names.pop().is_none() {
            return Ok(false);
        }
        self.dir = File::open(path_in(&self.dir, b".."))?.into();
        Ok(true)
    }

    /// The path of a name, from the top.
    fn whole(&self, name: &[u8]) -> Vec<u8> {
        Vec::from_iter(self.names.iter().map(Vec::as_slice).chain([name])).join(&b'/')
    }

    fn explain(&self, name: &[u8], error: &Error) -> Error {
        Error::new(error.kind(), format!("{}: {error}", String::from_utf8_lossy(&self.whole(name))))
    }
}

/// Reads a volume that nobody changes. It is useless after an error.
pub(super) struct Packer {
    cursor: Cursor,
    /// For the current directory and those above it: the names that are left, and the entry that leaves it.
    open: Vec<(Vec<Vec<u8>>, Entry)>,
    /// The file that is being read: the offset, the size, and the entry that closes it.
    file: Option<(File, u64, u64, Entry)>,
    /// The first paths of the files that have several, by device and inode.
    linked: HashMap<(u64, u64), Vec<u8>>,
    series: u64,
    number: u64,
}

impl Packer {
    /// `series` tells its pieces from those of other packers.
    pub(super) fn new(top: &Path, series: u64) -> io::Result<Self> {
        let cursor = Cursor::at(top)?;
        let mut packer =
            Self { cursor, open: Vec::new(), file: None, linked: HashMap::new(), series, number: 0 };
        packer.list()?;
        Ok(packer)
    }

    /// The next piece, which must be that with `number`, of about `size` bytes; no bytes after the last one.
    pub(super) fn read(&mut self, number: u64, size: usize) -> io::Result<Vec<u8>> {
        if number != self.number {
            return Err(invalid(format!("piece {} is next, not piece {number}", self.number)));
        }
        let (mut entries, mut left) = (Vec::new(), size);
        while left > 0
            && let Some(entry) = self.next(left)?
        {
            left = left.saturating_sub(entry.encoded_len());
            entries.push(entry);
        }
        if entries.is_empty() {
            return Ok(Vec::new());
        }
        self.number += 1;
        let piece = Piece { format: FORMAT, series: self.series, number, entries }.encode_to_vec();
        Ok([&crc32fast::hash(&piece).to_be_bytes()[..], &piece].concat())
    }

    fn list(&mut self) -> io::Result<()> {
        let path = path_in(&self.cursor.dir, b".");
        let leave = Entry::new(Kind::Leave, b"", Some(Attributes::read(&path, &fs::metadata(&path)?)?));
        let names = fs::read_dir(path)?.map(|entry| Ok(entry?.file_name().into_vec()));
        self.open.push((names.collect::<io::Result<_>>()?, leave));
        Ok(())
    }

    fn next(&mut self, room: usize) -> io::Result<Option<Entry>> {
        if let Some((file, offset, size, close)) = self.file.take() {
            let data = next_data(&file, offset, size, room);
            let Some(data) = data.map_err(|error| self.cursor.explain(&close.name, &error))? else {
                return Ok(Some(close));
            };
            self.file = Some((file, data.number + data.bytes.len() as u64, size, close));
            return Ok(Some(data));
        }
        if let Some(name) = self.open.last_mut().and_then(|(names, _)| names.pop()) {
            return self.begin(&name).map(Some).map_err(|error| self.cursor.explain(&name, &error));
        }
        self.cursor.leave()?;
        Ok(self.open.pop().map(|(_, leave)| leave))
    }

    fn begin(&mut self, name: &[u8]) -> io::Result<Entry> {
        let path = path_in(&self.cursor.dir, name);
        let found = fs::symlink_metadata(&path)?;
        if found.is_dir() {
            self.cursor.enter(name)?;
            self.list()?;
            return Ok(Entry::new(Kind::Enter, name, None));
        }
        if found.nlink() > 1 {
            if let Some(first) = self.linked.get(&(found.dev(), found.ino())) {
                return Ok(Entry { bytes: first.clone(), ..Entry::new(Kind::Link, name, None) });
            }
            self.linked.insert((found.dev(), found.ino()), self.cursor.whole(name));
        }
        let attributes = Some(Attributes::read(&path, &found)?);
        Ok(if found.is_file() {
            let flags = OFlags::NOFOLLOW | OFlags::NOATIME | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let file = calls::open(&path, flags, Mode::empty())?.into();
            self.file = Some((file, 0, found.len(), Entry::new(Kind::Close, name, attributes)));
            Entry { number: found.len(), ..Entry::new(Kind::Open, name, None) }
        } else if found.is_symlink() {
            let bytes = fs::read_link(&path)?.into_os_string().into_vec();
            Entry { bytes, ..Entry::new(Kind::Symlink, name, attributes) }
        } else {
            Entry { number: found.rdev(), ..Entry::new(Kind::Special, name, attributes) }
        })
    }
}

/// Up to `room` bytes that are not in a hole, from `offset` on.
fn next_data(file: &File, offset: u64, size: u64, room: usize) -> io::Result<Option<Entry>> {
    let start = match calls::seek(file, SeekFrom::Data(offset)) {
        Ok(start) if start < size => start,
        Ok(_) | Err(Errno::NXIO) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let length = calls::seek(file, SeekFrom::Hole(start))?.saturating_sub(start);
    let mut bytes = vec![0; usize::try_from(length).unwrap_or(room).clamp(1, room)];
    file.read_exact_at(&mut bytes, start)?;
    Ok(Some(Entry { number: start, bytes, ..Entry::new(Kind::Write, b"", None) }))
}

/// Fills an empty directory. It is useless after an error.
pub(super) struct Unpacker {
    /// Open from the start, so that the sync at the end reports every failed write.
    top: OwnedFd,
    cursor: Cursor,
    file: Option<File>,
    /// Series and number of the last piece.
    last: Option<(u64, u64)>,
    is_complete: bool,
}

impl Unpacker {
    pub(super) fn new(top: &Path) -> io::Result<Self> {
        let cursor = Cursor::at(top)?;
        Ok(Self { top: cursor.dir.try_clone()?, cursor, file: None, last: None, is_complete: false })
    }

    /// Adds the next piece.
    pub(super) fn write(&mut self, piece: &[u8]) -> io::Result<()> {
        let piece =
            piece.split_first_chunk().filter(|(sum, rest)| crc32fast::hash(rest).to_be_bytes() == **sum);
        let piece = piece.and_then(|(_, rest)| Piece::decode(rest).ok());
        let piece = piece.ok_or_else(|| invalid("a piece was damaged on its way"))?;
        if piece.format != FORMAT {
            return Err(invalid("the two nodes pack volumes differently: upgrade both to the same version"));
        }
        let expected = self.last.map_or((piece.series, 0), |(series, number)| (series, number + 1));
        if (piece.series, piece.number) != expected {
            return Err(invalid("a piece is out of order: another command may be moving this volume"));
        }
        for entry in &piece.entries {
            self.apply(entry).map_err(|error| self.cursor.explain(&entry.name, &error))?;
        }
        self.last = Some(expected);
        Ok(())
    }

    /// Fails unless the copy is complete and on the disk.
    pub(super) fn finish(self) -> io::Result<()> {
        if !self.is_complete {
            return Err(invalid("the copy is incomplete"));
        }
        Ok(calls::syncfs(&self.top)?)
    }

    fn apply(&mut self, entry: &Entry) -> io::Result<()> {
        let kind = Kind::try_from(entry.kind).ok().filter(|_| !self.is_complete);
        let kind = kind.ok_or_else(|| invalid("an entry is unknown, or follows the end"))?;
        let name = if matches!(kind, Kind::Leave | Kind::Write) { b"." } else { plain(&entry.name)? };
        let path = path_in(&self.cursor.dir, name);
        match kind {
            Kind::Enter => {
                fs::create_dir(&path)?;
                return self.cursor.enter(name);
            }
            Kind::Leave => {}
            Kind::Open => self.file.insert(File::create_new(&path)?).set_len(entry.number)?,
            Kind::Write => {
                let file = self.file.as_ref().ok_or_else(|| invalid("data belongs to no file"))?;
                file.write_all_at(&entry.bytes, entry.number)?;
            }
            Kind::Close => self.file = None,
            Kind::Symlink => symlink(OsStr::from_bytes(&entry.bytes), &path)?,
            Kind::Link => {
                let mut names = entry.bytes.split(|byte| *byte == b'/');
                let (first, mut dir) = (plain(names.next_back().unwrap_or_default())?, self.top.try_clone()?);
                for name in names {
                    dir = open_directory(&dir, OsStr::from_bytes(plain(name)?))?;
                }
                calls::linkat(&dir, first, &self.cursor.dir, name, AtFlags::empty())?;
            }
            Kind::Special => {
                let kind = FileType::from_raw_mode(entry.attributes.as_ref().map_or(0, |all| all.mode));
                calls::mknodat(&self.cursor.dir, name, kind, Mode::empty(), entry.number)?;
            }
        }
        if let Some(attributes) = &entry.attributes {
            attributes.apply(&path)?;
        }
        self.is_complete = kind == Kind::Leave && !self.cursor.leave()?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::remove_tree;
    use std::collections::BTreeMap;

    fn pieces(top: &Path, series: u64, size: usize) -> Vec<Vec<u8>> {
        let mut packer = Packer::new(top, series).unwrap();
        (0..).map(|number| packer.read(number, size).unwrap()).take_while(|piece| !piece.is_empty()).collect()
    }

    fn unpack<'a>(top: &Path, pieces: impl IntoIterator<Item = &'a Vec<u8>>) -> io::Result<()> {
        remove_tree(top).unwrap();
        fs::create_dir(top).unwrap();
        let mut unpacker = Unpacker::new(top)?;
        pieces.into_iter().try_for_each(|piece| unpacker.write(piece))?;
        unpacker.finish()
    }

    /// All that a copy must have, by path. A file with several names is known by the first of them.
    fn describe(top: &Path) -> BTreeMap<PathBuf, String> {
        let (mut all, mut left) = (BTreeMap::new(), vec![top.to_owned()]);
        while let Some(path) = left.pop() {
            let found = fs::symlink_metadata(&path).unwrap();
            if found.is_dir() {
                left.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            }
            all.insert(path, found);
        }
        let (mut first, name) = (HashMap::new(), |path: &Path| path.strip_prefix(top).unwrap().to_owned());
        let described = all.iter().map(|(path, found)| {
            let mut value = [0; 64];
            let length = calls::lgetxattr(path, "user.note", &mut value).unwrap_or(0);
            let content = found.is_file().then(|| crc32fast::hash(&fs::read(path).unwrap()));
            let owner = (found.mode(), found.uid(), found.gid(), found.modified().unwrap());
            let links = (first.entry(found.ino()).or_insert(name(path)), fs::read_link(path).ok());
            (name(path), format!("{owner:?} {links:?} {content:?} {:?}", &value[..length]))
        });
        described.collect()
    }

    /// A tree with every kind of file. Its symbolic links lead to `outside`.
    fn generate(top: &Path, outside: &Path, seed: u64) {
        let mut state = seed;
        let mut below = |limit: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % limit
        };
        fs::create_dir(top).unwrap();
        let (mut dirs, mut others) = (vec![top.to_owned()], Vec::<PathBuf>::new());
        for number in 0..40 {
            let name = [format!("{number}").as_bytes(), [&b""[..], b"\n", b"\xff ", &[b'x'; 200]][below(4)]]
                .concat();
            let path = dirs[below(dirs.len())].join(OsStr::from_bytes(&name));
            match below(7) {
                0 | 1 => fs::create_dir(&path).unwrap(),
                2 => symlink(outside, &path).unwrap(),
                3 => calls::mknodat(CWD, &path, FileType::Fifo, Mode::RWXU, 0).unwrap(),
                4 if !others.is_empty() => fs::hard_link(&others[below(others.len())], &path).unwrap(),
                _ => {
                    let file = File::create_new(&path).unwrap();
                    for _ in 0..below(4) {
                        file.write_all_at(&vec![number + 1; below(5000)], below(40_000) as u64).unwrap();
                    }
                    file.set_len(below(50_000) as u64).unwrap();
                }
            }
            if fs::symlink_metadata(&path).unwrap().is_dir() { &mut dirs } else { &mut others }.push(path);
        }
        for path in dirs.iter().chain(&others) {
            let found = fs::symlink_metadata(path).unwrap();
            if nix::unistd::geteuid().is_root() {
                lchown(path, Some(below(1 << 30) as u32), Some(below(1 << 30) as u32)).unwrap();
            }
            if found.is_file() || found.is_dir() {
                fs::set_permissions(path, Permissions::from_mode(0o700 | below(0o10000) as u32)).unwrap();
                calls::lsetxattr(path, "user.note", &[0, b'\n', below(256) as u8], XattrFlags::empty())
                    .unwrap();
            }
            let time = Timespec { tv_sec: below(1 << 30) as i64, tv_nsec: below(1_000_000_000) as i64 };
            let times = Timestamps { last_access: time, last_modification: time };
            calls::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW).unwrap();
        }
    }

    /// Adds pieces without the sync of the whole file system.
    fn copy(from: &Path, to: &Path, size: usize) {
        fs::create_dir(to).unwrap();
        let mut unpacker = Unpacker::new(to).unwrap();
        pieces(from, 1, size).iter().for_each(|piece| unpacker.write(piece).unwrap());
        assert!(unpacker.is_complete);
    }

    #[test]
    fn a_copy_equals_its_original() {
        for seed in 0..12 {
            let root = tempfile::tempdir().unwrap();
            let [from, to, outside] = ["from", "to", "outside"].map(|name| root.path().join(name));
            fs::create_dir(&outside).unwrap();
            let untouched = describe(&outside);
            generate(&from, &outside, seed);
            copy(&from, &to, [300, 5000, 1 << 20][seed as usize % 3]);
            assert_eq!(describe(&to), describe(&from), "seed {seed}");
            assert_eq!(describe(&outside), untouched, "seed {seed}");
        }
    }

    #[test]
    fn holes_stay_holes_and_depth_has_no_limit() {
        let root = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| root.path().join(name));
        let descend = |top: &Path, creates: bool| {
            let mut cursor = Cursor::at(top).unwrap();
            // The path is longer than the kernel accepts.
            for _ in 0..300 {
                if creates {
                    fs::create_dir(path_in(&cursor.dir, &[b'd'; 20])).unwrap();
                }
                cursor.enter(&[b'd'; 20]).unwrap();
            }
            cursor.dir
        };
        fs::create_dir(&from).unwrap();
        let dir = descend(&from, true);
        File::create_new(path_in(&dir, b"sparse")).unwrap().write_all_at(b"end", 1 << 36).unwrap();
        fs::hard_link(path_in(&dir, b"sparse"), path_in(&dir, b"same")).unwrap();
        copy(&from, &to, 1 << 20);
        let found = fs::metadata(path_in(&descend(&to, false), b"same")).unwrap();
        assert_eq!((found.len(), found.nlink()), ((1 << 36) + 3, 2));
        assert!(found.blocks() < 4096, "{found:?}");
        [from, to].iter().for_each(|top| remove_tree(top).unwrap());
    }

    #[test]
    fn a_missing_repeated_foreign_or_damaged_piece_is_noticed() {
        let root = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| root.path().join(name));
        fs::create_dir(&from).unwrap();
        fs::write(from.join("file"), [7; 5000]).unwrap();
        let (all, foreign) = (pieces(&from, 1, 1000), pieces(&from, 2, 1000));
        for index in 0..all.len() {
            let (piece, mut damaged) = (&all[index], all[index].clone());
            *damaged.last_mut().unwrap() ^= 1;
            for instead in [vec![], vec![piece, piece], vec![&foreign[index]], vec![&damaged]] {
                let count = instead.len();
                let sent = all[..index].iter().chain(instead).chain(&all[index + 1..]);
                assert!(unpack(&to, sent).is_err(), "{count} for piece {index}");
            }
        }
    }

    #[test]
    fn no_entry_reaches_outside_of_the_copy() {
        let root = tempfile::tempdir().unwrap();
        let [to, outside] = ["to", "outside"].map(|name| root.path().join(name));
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("file"), "kept").unwrap();
        let untouched = describe(&outside);
        let entry = |kind, name: &str, bytes: &str| Entry {
            bytes: bytes.into(),
            ..Entry::new(kind, name.as_bytes(), None)
        };
        for wrong in [
            vec![entry(Kind::Open, "../outside/new", "")],
            vec![entry(Kind::Open, "link/new", "")],
            vec![entry(Kind::Enter, "link", "")],
            vec![entry(Kind::Enter, "..", "")],
            vec![entry(Kind::Link, "new", "link/file")],
            vec![entry(Kind::Link, "new", "../outside/file")],
            vec![entry(Kind::Symlink, "new", "../outside/file"), entry(Kind::Open, "new", "")],
            vec![entry(Kind::Leave, "", "")],
        ] {
            let (about, link) = (format!("{wrong:?}"), entry(Kind::Symlink, "link", "../outside"));
            let entries = [link].into_iter().chain(wrong).chain([entry(Kind::Leave, "", "")]).collect();
            let piece = Piece { format: FORMAT, series: 1, number: 0, entries }.encode_to_vec();
            let piece = [&crc32fast::hash(&piece).to_be_bytes()[..], &piece].concat();
            let error = unpack(&to, [&piece]).unwrap_err().to_string();
            assert!(!error.contains("incomplete"), "{about}");
            assert_eq!(describe(&outside), untouched, "{about}");
        }
    }
}
