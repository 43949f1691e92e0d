//! Reads the files of a log in their order, while they are written and rotated. All functions block.

use super::{Options, parse};
use jiff::{SignedDuration, Timestamp};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Take};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Maximum length of a line that is processed at once.
const MAX_LINE: usize = 1 << 20;
/// Bytes of a read from a file.
const BUFFER: usize = 32 << 10;
/// Bytes of the files after which a piece of text is complete.
const PIECE: usize = 128 << 10;

/// What follows a piece of text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rest {
    /// More text.
    More,
    /// Files that have replaced the last one. The runtime may still add a few lines to a file that has a successor.
    NewFile,
    /// Nothing, for now.
    End,
    /// Nothing that was requested.
    Limit,
}

pub(super) struct Reader {
    log: PathBuf,
    options: Options,
    file: BufReader<Take<File>>,
    /// They are open, so that rotations neither reorder nor delete them.
    later: VecDeque<Take<File>>,
    /// The latest rotated file that does not come after the open ones.
    passed: Option<PathBuf>,
    /// The beginning of a line of the file.
    line: Vec<u8>,
    /// Whether the next text begins a line of the container. The runtime divides long lines into several, each with a time.
    begins: bool,
    /// Bytes that may still be sent.
    left: usize,
}

impl Reader {
    /// Without `follow`, lines that are written after this call are not read.
    pub(super) fn open(log: PathBuf, options: Options) -> io::Result<Self> {
        let (mut rotated, mut current) = listing(&log)?;
        if current.is_none() {
            // During a rotation, the runtime writes to the renamed file.
            current = rotated.pop().map(File::open).transpose()?;
        }
        let older = rotated.iter().rev().map_while(|path| open(path).transpose());
        let (mut files, mut tail) = (VecDeque::new(), options.tail);
        for file in current.map(Ok).into_iter().chain(older) {
            let mut file = file?;
            let is_too_old = options.since.map(|since| ends_before(&file, since)).transpose()?;
            if !files.is_empty() && (tail == Some(0) || is_too_old == Some(true)) {
                break;
            }
            let end = file.metadata()?.len();
            let start = tail.as_mut().map_or(Ok(0), |lines| tail_start(&file, end, lines))?;
            file.seek(SeekFrom::Start(start))?;
            files.push_front(file.take(if options.follow { u64::MAX } else { end - start }));
        }
        let file = BufReader::with_capacity(BUFFER, files.pop_front().ok_or(io::ErrorKind::NotFound)?);
        let (passed, left) = (rotated.pop(), options.limit.unwrap_or(usize::MAX));
        Ok(Reader { log, options, file, later: files, passed, line: Vec::new(), begins: true, left })
    }

    /// The next piece of text, which may be empty.
    pub(super) fn read(&mut self) -> io::Result<(Vec<u8>, Rest)> {
        let (mut text, mut read) = (Vec::new(), 0);
        let rest = loop {
            if text.len() >= self.left {
                text.truncate(self.left);
                break Rest::Limit;
            }
            if read >= PIECE {
                break Rest::More;
            }
            let room = MAX_LINE - self.line.len();
            read += (&mut self.file).take(room as u64).read_until(b'\n', &mut self.line)?;
            if self.line.ends_with(b"\n") || self.line.len() == MAX_LINE {
                self.write_line(&mut text);
            } else if let Some(file) = self.later.pop_front() {
                *self.file.get_mut() = file;
            } else {
                break if self.options.follow { self.open_successors()? } else { Rest::End };
            }
            self.line.clear();
        };
        self.left -= text.len();
        Ok((text, rest))
    }

    fn write_line(&mut self, out: &mut Vec<u8>) {
        let Some((time, stream, whole, text)) = parse(&self.line) else { return };
        let Options { stream: wanted, since, timestamps, .. } = &self.options;
        let is_recent = since.is_none_or(|since| time.parse::<Timestamp>().is_ok_and(|time| time >= since));
        if !is_recent || wanted.as_ref().is_some_and(|wanted| !wanted.eq_ignore_ascii_case(stream)) {
            return;
        }
        if *timestamps && self.begins {
            write_time(out, time);
            out.push(b' ');
        }
        out.extend_from_slice(text.strip_suffix(b"\n").unwrap_or(text));
        if whole {
            out.push(b'\n');
        }
        self.begins = whole;
    }

    /// Opens the files that have followed the last open one.
    fn open_successors(&mut self) -> io::Result<Rest> {
        let own = self.file.get_ref().get_ref().metadata()?.ino();
        if self.log.metadata().is_ok_and(|current| current.ino() == own) {
            return Ok(Rest::End);
        }
        let (mut rotated, Some(current)) = listing(&self.log)? else { return Ok(Rest::End) };
        let newer = rotated.iter().filter(|path| Some(*path) > self.passed.as_ref());
        for file in newer.filter_map(|path| open(path).transpose()).chain([Ok(current)]) {
            let file = file?;
            if file.metadata()?.ino() != own {
                self.later.push_back(file.take(u64::MAX));
            }
        }
        self.passed = rotated.pop().max(self.passed.take());
        Ok(Rest::NewFile)
    }
}

/// Opens a file if it exists.
fn open(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

/// The rotated files of a log, oldest first, and the file that follows them.
fn listing(log: &Path) -> io::Result<(Vec<PathBuf>, Option<File>)> {
    let mut before = super::rotated(log)?;
    loop {
        let (current, after) = (open(log)?, super::rotated(log)?);
        if after == before {
            return Ok((after, current));
        }
        before = after;
    }
}

/// Offset of the last `lines` lines before `end`. Leaves the number of those that the file lacks.
fn tail_start(file: &File, end: u64, lines: &mut usize) -> io::Result<u64> {
    // The last byte begins no line.
    let (mut at, mut buffer) = (end.saturating_sub(1), vec![0; BUFFER]);
    if *lines == 0 {
        return Ok(end);
    }
    while at > 0 {
        let part = &mut buffer[..at.min(BUFFER as u64) as usize];
        at -= part.len() as u64;
        file.read_exact_at(part, at)?;
        for (index, _) in part.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n') {
            *lines -= 1;
            if *lines == 0 {
                return Ok(at + index as u64 + 1);
            }
        }
    }
    *lines -= usize::from(end > 0);
    Ok(0)
}

/// Whether a file was written for the last time before a certain one.
fn ends_before(file: &File, time: Timestamp) -> io::Result<bool> {
    // The time of a line is more exact than that of its file.
    const PRECISION: SignedDuration = SignedDuration::from_secs(1);
    let written = Timestamp::try_from(file.metadata()?.modified()?);
    Ok(written.and_then(|written| written.checked_add(PRECISION)).is_ok_and(|end| end < time))
}

/// Writes a time with nine digits after the point, as the kubelet does, so that merged logs can be sorted. Runtimes omit final zeros.
pub(super) fn write_time(out: &mut Vec<u8>, time: &str) {
    let (seconds, rest) = time.split_at_checked("2006-01-02T15:04:05".len()).unwrap_or((time, ""));
    let rest = rest.trim_start_matches('.');
    let (digits, zone) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
    for part in [seconds, ".", digits, "000000000".get(digits.len()..).unwrap_or_default(), zone] {
        out.extend_from_slice(part.as_bytes());
    }
}
