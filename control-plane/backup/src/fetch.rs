//! Gets a snapshot from a bucket or from an encrypted file.

use crate::access::{Access, Location};
use crate::s3::Bucket;
use crate::sealed;
use anyhow::{Context, Result, bail};
use jiff::Timestamp;
use skep_apiserver::snapshots::parts_of;
use std::collections::BTreeMap;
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
    /// A file without a name, so that nothing is left of it however the process ends.
    _copy: Option<File>,
}

/// Gets the snapshot at a path or at an `s3://` URL; of a folder in a bucket, the one that has arrived last. Copies are kept in the file system
/// of the directory `scratch`. `progress` gets the number of bytes that have arrived, and that of all. Blocks on the disk.
///
/// # Errors
/// If it cannot be fetched, the key is wrong, or it was changed after its encryption.
pub async fn fetch(
    source: &Path,
    access: &Access,
    scratch: &Path,
    progress: impl Fn(u64, u64),
) -> Result<Fetched> {
    let temporary =
        || tempfile::tempfile_in(scratch).with_context(|| format!("cannot write in {}", scratch.display()));
    let mut origin = source.display().to_string();
    let (mut file, key) = if origin.contains("://") {
        let location: Location = origin.parse().map_err(anyhow::Error::msg)?;
        let (key, bucket, mut file) = (access.key()?, Bucket::open(&location, access)?, temporary()?);
        let location = choose(&bucket, location).await?;
        origin = location.to_string();
        bucket.get(&location, &mut file, progress).await.with_context(|| format!("cannot fetch {origin}"))?;
        (file, key)
    } else {
        let mut start = [0; sealed::MAGIC.len()];
        match File::open(source).and_then(|mut file| file.read_exact(&mut start).map(|()| file)) {
            Ok(file) if start == *sealed::MAGIC => (file, access.key()?),
            // Whoever reads it reports what is wrong.
            _ => return Ok(Fetched { origin, path: source.to_owned(), _copy: None }),
        }
    };
    let copy = temporary()?;
    file.rewind()?;
    sealed::open(file, &key, &copy).with_context(|| format!("cannot decrypt {origin}"))?;
    Ok(Fetched { origin, path: format!("/proc/self/fd/{}", copy.as_raw_fd()).into(), _copy: Some(copy) })
}

/// The file that a location stands for.
async fn choose(bucket: &Bucket, location: Location) -> Result<Location> {
    if location.path.ends_with(".snapshot") {
        return Ok(location);
    }
    let mut files = bucket.list(&location, "").await.with_context(|| format!("cannot list {location}"))?;
    // By the clock of the S3 server, since that of the lost machine may have been wrong.
    files.sort_by_cached_key(|file| {
        let arrived = file.last_modified.as_deref().and_then(|time| time.parse::<Timestamp>().ok());
        (arrived, parts_of(&file.key).map(|(_, time)| time))
    });
    // Names begin with `skep-` and the hash of the cluster's CA.
    let by_cluster =
        files.iter().filter_map(|file| Some((parts_of(&file.key)?.0.split('-').nth(1)?, &file.key)));
    let newest: BTreeMap<_, _> = by_cluster.collect();
    let mut newest: Vec<Location> = newest.values().map(|name| location.join(name)).collect();
    if newest.len() > 1 {
        let urls: Vec<String> = newest.iter().map(Location::to_string).collect();
        bail!(
            "{location} has snapshots of several clusters or CAs: name one. The newest of each: {}",
            urls.join(", ")
        );
    }
    newest.pop().with_context(|| format!("{location} has no snapshot: check the name of the folder"))
}
