//! The log file and its rotation. Only whole lines are left in it, also when the disk is full.

use super::config::Rotation;
use super::encoded::Encoded;
use super::names;
use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Suffix of a compressed file that is not complete yet.
const INCOMPLETE: &str = ".part";

/// Only one thread cleans up at a time.
static CLEANING: Mutex<()> = Mutex::new(());

/// An open log file.
pub(super) struct LogFile {
    path: PathBuf,
    limits: Rotation,
    file: File,
    size: u64,
    /// Whether the last rotation failed, which is reported once.
    stuck: bool,
}

/// A file, and the number of bytes that it has taken.
struct Counted<'a>(&'a File, u64);

impl Write for Counted<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).inspect(|written| self.1 += *written as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)
}

impl LogFile {
    /// Opens a file, or creates it and its directory.
    pub(super) fn open(path: &Path, limits: Rotation) -> io::Result<Self> {
        if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        }
        let file = open(path)?;
        let metadata = file.metadata()?;
        // Devices and pipes have no size and are not rotated.
        let limits = if metadata.is_file() { limits } else { Rotation::default() };
        let mut this = LogFile { path: path.to_owned(), limits, file, size: metadata.len(), stuck: false };
        if metadata.is_file() {
            this.end_last_line()?;
            this.clean_in_background();
        }
        Ok(this)
    }

    /// A server that was killed while it wrote may have left half a line. The next event must not become a part of it.
    fn end_last_line(&mut self) -> io::Result<()> {
        let mut last = [b'\n'];
        if self.size > 0 {
            self.file.read_exact_at(&mut last, self.size - 1)?;
        }
        if last == [b'\n'] { Ok(()) } else { self.append(&vec![b'\n'].into()) }
    }

    /// Appends a line, to a new file if this one would become too large. After an error nothing of the line is left.
    pub(super) fn write(&mut self, line: &Encoded) -> io::Result<()> {
        let limit = self.limits.max_bytes;
        if limit > 0 && self.size > 0 && self.size + line.len() as u64 > limit {
            match self.rotate() {
                Ok(()) => {
                    self.stuck = false;
                    self.clean_in_background();
                }
                // The event matters more than the limit.
                Err(error) if !self.stuck => {
                    self.stuck = true;
                    let path = self.path.display();
                    tracing::warn!(%path, %error, "cannot rotate the audit log, which now grows beyond its limit: check the permissions of its directory");
                }
                Err(_) => {}
            }
        }
        self.append(line)
    }

    fn append(&mut self, line: &Encoded) -> io::Result<()> {
        let mut file = Counted(&self.file, 0);
        let (outcome, written) = (line.write_to(&mut file), file.1);
        if outcome.is_ok() {
            self.size += written;
        } else if written > 0 {
            self.file.set_len(self.file.metadata()?.len().saturating_sub(written))?;
        }
        outcome
    }

    /// Renames the file and creates a new one.
    fn rotate(&mut self) -> io::Result<()> {
        let name = self.path.file_name().and_then(|name| name.to_str());
        let name = name.ok_or_else(|| io::Error::other("the file name is not valid UTF-8"))?;
        let mut at = Timestamp::now();
        let old = loop {
            let old = self.path.with_file_name(names::backup(name, at));
            if !old.try_exists()? && !with_suffix(&old, names::COMPRESSED).try_exists()? {
                break old;
            }
            // Names have milliseconds.
            at = at.checked_add(SignedDuration::from_millis(1)).map_err(io::Error::other)?;
        };
        match std::fs::rename(&self.path, &old) {
            // Somebody else has moved the file away.
            Err(why) if why.kind() != ErrorKind::NotFound => return Err(why),
            _ => {}
        }
        match open(&self.path) {
            Ok(file) => {
                (self.file, self.size) = (file, 0);
                Ok(())
            }
            Err(why) => {
                let _ = std::fs::rename(&old, &self.path);
                Err(why)
            }
        }
    }

    fn clean_in_background(&self) {
        let (path, limits) = (self.path.clone(), self.limits);
        if limits.max_files == 0 && limits.max_days == 0 && !limits.compress {
            return;
        }
        let work = move || {
            let _guard = CLEANING.lock();
            if let Err(error) = clean(&path, &limits, Timestamp::now()) {
                let path = path.display();
                tracing::warn!(%path, %error, "cannot remove or compress old audit logs: check the permissions of their directory");
            }
        };
        if let Err(error) = std::thread::Builder::new().name("audit-files".into()).spawn(work) {
            tracing::warn!(%error, "cannot start a thread to remove old audit logs; the next rotation tries again");
        }
    }
}

#[cfg(test)]
impl LogFile {
    /// Makes all writes fail, as on a full disk.
    pub(super) fn fill_disk(&mut self) {
        self.file = File::open(&self.path).unwrap();
    }

    /// Lets writes succeed again.
    pub(super) fn free_disk(&mut self) {
        self.file = open(&self.path).unwrap();
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// Removes and compresses old files of a log.
pub(super) fn clean(path: &Path, limits: &Rotation, now: Timestamp) -> io::Result<()> {
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else { return Ok(()) };
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut entries = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        entries.extend(entry?.file_name().into_string().ok());
    }
    let cleanup = names::cleanup(name, &entries, limits, skep_base::clock::is_settled().then_some(now));
    for entry in &cleanup.remove {
        std::fs::remove_file(dir.join(entry))?;
    }
    for entry in &cleanup.compress {
        compress(&dir.join(entry))?;
    }
    Ok(())
}

/// Replaces a file by a compressed one. A kill at any instant leaves at least one complete file, and the next cleanup continues.
fn compress(path: &Path) -> io::Result<()> {
    let incomplete = with_suffix(path, INCOMPLETE);
    let new = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&incomplete)?;
    let mut encoder = GzEncoder::new(new, Compression::default());
    io::copy(&mut File::open(path)?, &mut encoder)?;
    encoder.finish()?.sync_all()?;
    std::fs::rename(&incomplete, with_suffix(path, names::COMPRESSED))?;
    std::fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn line(text: &str) -> Encoded {
        text.as_bytes().to_vec().into()
    }

    fn files(dir: &Path) -> Vec<PathBuf> {
        let mut files: Vec<PathBuf> =
            std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
        files.sort();
        files
    }

    #[test]
    fn rotation_loses_and_splits_no_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("logs/audit.log");
        let limits = Rotation { max_bytes: 64, ..Rotation::default() };
        let mut log = LogFile::open(&path, limits).unwrap();
        let lines: Vec<String> = (0..40).map(|n| format!("{{\"event\": {n:010}}}\n")).collect();
        for (at, text) in lines.iter().enumerate() {
            if at == 20 {
                log = LogFile::open(&path, limits).unwrap();
            }
            log.write(&line(text)).unwrap();
        }
        let files = files(&dir.path().join("logs"));
        assert_eq!(files.len(), 20, "{files:?}");
        let mut found = Vec::new();
        for file in &files {
            assert_eq!(std::fs::metadata(file).unwrap().permissions().mode() & 0o777, 0o600);
            let text = std::fs::read_to_string(file).unwrap();
            assert!(text.len() <= 64 && text.ends_with('\n'), "{text}");
            found.extend(text.lines().map(|line| format!("{line}\n")));
        }
        found.sort();
        assert_eq!(found, lines);
    }

    #[test]
    fn a_line_larger_than_the_limit_gets_its_own_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let mut log = LogFile::open(&path, Rotation { max_bytes: 10, ..Rotation::default() }).unwrap();
        log.write(&line("short\n")).unwrap();
        log.write(&line("longer than the limit\n")).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"longer than the limit\n");
        assert_eq!(files(dir.path()).len(), 2);
    }

    #[test]
    fn half_a_line_of_a_killed_server_does_not_spoil_the_next() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        std::fs::write(&path, "{\"whole\": 1}\n{\"ha").unwrap();
        LogFile::open(&path, Rotation::default()).unwrap().write(&line("{\"next\": 2}\n")).unwrap();
        LogFile::open(&path, Rotation::default()).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "{\"whole\": 1}\n{\"ha\n{\"next\": 2}\n");
    }

    #[test]
    fn old_files_are_compressed_and_surplus_ones_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let old = |day: &str| dir.path().join(format!("audit-2026-01-{day}T00-00-00.000.log"));
        for day in ["01", "02", "03"] {
            std::fs::write(old(day), format!("day {day}\n")).unwrap();
        }
        // What a server leaves that is killed while it compresses.
        std::fs::write(with_suffix(&old("03"), INCOMPLETE), "half").unwrap();
        let limits = Rotation { max_files: 2, compress: true, ..Rotation::default() };
        clean(&path, &limits, Timestamp::now()).unwrap();
        let left = [with_suffix(&old("02"), ".gz"), with_suffix(&old("03"), ".gz")];
        assert_eq!(files(dir.path()), left);
        let mut text = String::new();
        let mut decoder = flate2::read::GzDecoder::new(File::open(&left[1]).unwrap());
        io::Read::read_to_string(&mut decoder, &mut text).unwrap();
        assert_eq!(text, "day 03\n");
    }
}
