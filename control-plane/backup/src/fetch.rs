//! Gets a snapshot from a bucket, a directory or an encrypted file.

use crate::access::{Access, Location};
use crate::s3::Bucket;
use crate::sealed;
use anyhow::{Context, Result};
use jiff::Timestamp;
use skep_apiserver::snapshots::{self, Name};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Seek};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// A snapshot that is not encrypted as a whole.
#[derive(Debug)]
pub struct Fetched {
    /// Where it came from, for people.
    pub origin: String,
    /// Where this process can read it, as long as this value exists.
    pub path: PathBuf,
    /// The newest snapshots of other clusters, or of copies, in the same folder.
    pub others: Vec<String>,
    /// A file without a name, so that nothing is left of it however the process ends.
    _copy: Option<File>,
}

/// Gets the snapshot at a path or at an `s3://` URL; of a folder in a bucket, the one that has arrived last. Copies are kept in the file system
/// of the directory `scratch`. `progress` gets the number of bytes that have arrived, and that of all. Blocks on the disk.
///
/// In a folder that several clusters use, `writer` decides: see [`snapshots::choose`].
///
/// # Errors
/// If it cannot be fetched, the key is wrong, or it was changed after its encryption.
pub async fn fetch(
    source: &Path,
    writer: Option<&str>,
    access: &Access,
    scratch: &Path,
    progress: impl Fn(u64, u64),
) -> Result<Fetched> {
    let temporary =
        || tempfile::tempfile_in(scratch).with_context(|| format!("cannot write in {}", scratch.display()));
    let (source, mut others) = if source.is_dir() {
        let choice = snapshots::newest(source, writer).map_err(anyhow::Error::msg)?;
        (source.join(choice.name), choice.others)
    } else {
        (source.to_owned(), Vec::new())
    };
    let mut origin = source.display().to_string();
    let (mut file, key) = if origin.contains("://") {
        let mut location: Location = origin.parse().map_err(anyhow::Error::msg)?;
        let (key, bucket, mut file) = (access.key()?, Bucket::open(&location, access)?, temporary()?);
        if !location.path.ends_with(".snapshot") {
            let choice = choose(&bucket, &location, writer).await?;
            (location, others) = (location.join(&choice.name), choice.others);
        }
        origin = location.to_string();
        bucket.get(&location, &mut file, progress).await.with_context(|| format!("cannot fetch {origin}"))?;
        (file, key)
    } else {
        let mut start = [0; sealed::MAGIC.len()];
        match File::open(&source).and_then(|mut file| file.read_exact(&mut start).map(|()| file)) {
            Ok(file) if start == *sealed::MAGIC => (file, access.key()?),
            // Whoever reads it reports what is wrong.
            _ => return Ok(Fetched { origin, path: source, others, _copy: None }),
        }
    };
    let copy = temporary()?;
    file.rewind()?;
    sealed::open(file, &key, &copy).with_context(|| format!("cannot decrypt {origin}"))?;
    Ok(Fetched {
        origin,
        path: format!("/proc/self/fd/{}", copy.as_raw_fd()).into(),
        others,
        _copy: Some(copy),
    })
}

/// The snapshot that stands for a folder.
async fn choose(bucket: &Bucket, folder: &Location, writer: Option<&str>) -> Result<snapshots::Choice> {
    let files = bucket.list(folder, "").await.with_context(|| format!("cannot list {folder}"))?;
    // By the clock of the S3 server, since that of the lost machine may have been wrong.
    let by_arrival = files.iter().filter_map(|file| {
        let arrived = file.last_modified.as_deref().and_then(|time| time.parse::<Timestamp>().ok());
        Some((arrived, Name::parse(&file.key)?))
    });
    let names: Vec<_> = by_arrival.collect::<BTreeSet<_>>().into_iter().map(|(_, name)| name).collect();
    snapshots::choose(&folder.to_string(), &names, writer).map_err(anyhow::Error::msg)
}
