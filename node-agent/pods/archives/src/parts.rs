//! Reads an archive in a blocking thread and sends it in chunks, so that memory usage does not depend on its
//! size.

use crate::Error;
use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Component, Path};
use tokio::sync::mpsc;

/// Size of a chunk in bytes.
const CHUNK: usize = 1 << 20;
/// Maximum number of chunks in the channel.
const MAX_QUEUED: usize = 2;

/// Event while reading an archive.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ArchiveEvent {
    /// Start of a file.
    File { path: String, size: u64 },
    /// Next chunk of the file.
    Chunk(Bytes),
    /// A link to another file of the archive.
    Link { path: String, to: String },
}

/// Normalizes a path relative to the archive; `None` if it leads outside.
fn normalize_path(path: &Path) -> Option<String> {
    let mut out: Vec<&str> = Vec::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::Normal(name) => out.push(name.to_str()?),
            Component::ParentDir => {
                out.pop()?;
            }
            Component::RootDir | Component::Prefix(_) => return None,
        }
    }
    (!out.is_empty()).then(|| out.join("/"))
}

/// Opens an archive, with decompression if it is compressed with gzip.
fn open(path: &Path) -> std::io::Result<Box<dyn Read + Send>> {
    let mut file = BufReader::with_capacity(CHUNK, File::open(path)?);
    let magic = std::io::BufRead::fill_buf(&mut file)?;
    if magic.starts_with(&[0x28, 0xb5, 0x2f, 0xfd])
        || magic.starts_with(b"BZh")
        || magic.starts_with(b"\xfd7zXZ")
    {
        return Err(std::io::Error::other(
            "unsupported compression; decompress the archive first, or use gzip",
        ));
    }
    let zipped = magic.starts_with(&[0x1f, 0x8b]);
    Ok(if zipped { Box::new(MultiGzDecoder::new(file)) } else { Box::new(file) })
}

fn walk(path: &Path, out: &mpsc::Sender<Result<ArchiveEvent, Error>>) -> Result<(), Error> {
    let mut archive = tar::Archive::new(open(path).map_err(Error::Archive)?);
    for entry in archive.entries().map_err(Error::Archive)? {
        let mut entry = entry.map_err(Error::Archive)?;
        let at = entry.path().map_err(Error::Archive)?.into_owned();
        let Some(path) = normalize_path(&at) else { continue };
        let kind = entry.header().entry_type();
        if kind.is_file() {
            send(out, ArchiveEvent::File { path, size: entry.size() })?;
            send_chunks(&mut entry, out)?;
        } else if kind.is_symlink() || kind.is_hard_link() {
            let to = entry.link_name().map_err(Error::Archive)?.unwrap_or_default().into_owned();
            // Symbolic links are relative to their own directory, hard links to the archive.
            let from = at.parent().filter(|_| kind.is_symlink()).unwrap_or(Path::new(""));
            if let Some(to) = normalize_path(&from.join(to)) {
                send(out, ArchiveEvent::Link { path, to })?;
            }
        }
    }
    Ok(())
}

/// Sends a file in chunks.
fn send_chunks(file: &mut impl Read, out: &mpsc::Sender<Result<ArchiveEvent, Error>>) -> Result<(), Error> {
    loop {
        let mut piece = Vec::new();
        file.take(CHUNK as u64).read_to_end(&mut piece).map_err(Error::Archive)?;
        if piece.is_empty() {
            return Ok(());
        }
        send(out, ArchiveEvent::Chunk(piece.into()))?;
    }
}

/// Sends an event; fails if the receiver is closed.
fn send(out: &mpsc::Sender<Result<ArchiveEvent, Error>>, part: ArchiveEvent) -> Result<(), Error> {
    out.blocking_send(Ok(part)).map_err(|_| Error::Archive(std::io::ErrorKind::BrokenPipe.into()))
}

/// Reads an archive.
pub(crate) fn read(path: &Path) -> mpsc::Receiver<Result<ArchiveEvent, Error>> {
    let (tx, rx) = mpsc::channel(MAX_QUEUED);
    let path = path.to_path_buf();
    tokio::task::spawn_blocking(move || {
        if let Err(error) = walk(&path, &tx) {
            let _ = tx.blocking_send(Err(error));
        }
    });
    rx
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizes_paths() {
        for (path, expected) in [
            ("./index.json", Some("index.json")),
            ("a/../b/layer.tar", Some("b/layer.tar")),
            ("../../etc/passwd", None),
            ("/etc/passwd", None),
            (".", None),
        ] {
            assert_eq!(normalize_path(Path::new(path)).as_deref(), expected, "{path}");
        }
    }
}
