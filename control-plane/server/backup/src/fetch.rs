//! Gets a snapshot from a bucket, a directory or an encrypted file.

use crate::access::{Access, Location};
use crate::s3::Bucket;
use crate::sealed;
use anyhow::{Context, Result, anyhow, bail, ensure};
use jiff::Timestamp;
use skep_apiserver::snapshots::{self, Name};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek};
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
    /// The snapshot that the same server made before, if this one was chosen from a folder.
    earlier: Option<String>,
    /// A file without a name, so that nothing is left of it however the process ends.
    copy: Option<File>,
}

impl Fetched {
    /// Whether the original is encrypted as a whole.
    pub fn was_encrypted(&self) -> bool {
        self.copy.is_some()
    }

    /// Adds the earlier snapshot, if there is one, to the reason why this one cannot be used.
    pub fn unusable(&self, why: anyhow::Error) -> anyhow::Error {
        match &self.earlier {
            Some(earlier) => anyhow!("{why:#}\nTo use the snapshot before this one, name it:\n  {earlier}"),
            None => why,
        }
    }
}

/// Gets the snapshot at a path or at an `s3://` URL; of a folder in a bucket, the one that has arrived last. Copies are kept in the file system
/// of the directory `scratch`. `progress` gets the number of bytes that have arrived, and that of all; `on_retry` gets a line about
/// each request that is repeated. Blocks on the disk.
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
    on_retry: fn(&str),
) -> Result<Fetched> {
    let temporary =
        || tempfile::tempfile_in(scratch).with_context(|| format!("cannot write in {}", scratch.display()));
    let origin = source.display().to_string();
    let mut fetched =
        Fetched { origin, path: source.to_owned(), others: Vec::new(), earlier: None, copy: None };
    let (mut file, key) = if fetched.origin.contains("://") {
        let mut location: Location = fetched.origin.parse().map_err(anyhow::Error::msg)?;
        let (key, mut bucket, mut file) = (access.key()?, Bucket::open(&location, access)?, temporary()?);
        bucket.on_retry = on_retry;
        if !location.path.ends_with(".snapshot") {
            let files =
                bucket.list(&location, "").await.with_context(|| format!("cannot list {location}"))?;
            // By the clock of the S3 server, since that of the lost machine may have been wrong.
            let files = files
                .into_iter()
                .map(|file| (file.last_modified.and_then(|time| time.parse().ok()), file.key));
            location = location.join(&choose(&mut fetched, &files.collect::<Vec<_>>(), writer)?);
        }
        fetched.origin = location.to_string();
        let got = bucket.get(&location, &mut file, progress).await;
        got.map_err(|error| {
            no_room(&error, scratch).unwrap_or_else(|| error.context(format!("cannot fetch {location}")))
        })?;
        (file, key)
    } else {
        if source.is_dir() {
            let files = source.read_dir().with_context(|| format!("cannot list {}", fetched.origin))?;
            let files = files.flatten().filter_map(|file| Some((None, file.file_name().into_string().ok()?)));
            fetched.path = source.join(choose(&mut fetched, &files.collect::<Vec<_>>(), writer)?);
            fetched.origin = fetched.path.display().to_string();
        }
        let mut start = [0; sealed::MAGIC.len()];
        match File::open(&fetched.path).and_then(|mut file| file.read_exact(&mut start).map(|()| file)) {
            Ok(file) if start == *sealed::MAGIC => (file, access.key()?),
            // Whoever reads it reports what is wrong.
            _ => return Ok(fetched),
        }
    };
    let copy = temporary()?;
    file.rewind()?;
    if let Err(error) = sealed::open(file, &key, &copy) {
        let error = error.context(format!("cannot decrypt {}", fetched.origin));
        return Err(no_room(&error, scratch).unwrap_or_else(|| fetched.unusable(error)));
    }
    Ok(Fetched { path: format!("/proc/self/fd/{}", copy.as_raw_fd()).into(), copy: Some(copy), ..fetched })
}

/// What to say instead of `error`, if its cause is a full disk.
fn no_room(error: &anyhow::Error, scratch: &Path) -> Option<anyhow::Error> {
    let cause = error.downcast_ref::<io::Error>()?;
    matches!(cause.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
        .then(|| anyhow!("cannot copy the snapshot to {}: {cause}; free disk space there", scratch.display()))
}

/// The name of the snapshot that stands for the folder `fetched.origin`, which has these files with their times of arrival. Notes the
/// alternatives in `fetched`.
fn choose(
    fetched: &mut Fetched,
    files: &[(Option<Timestamp>, String)],
    writer: Option<&str>,
) -> Result<String> {
    let path = |name: &str| format!("{}/{name}", fetched.origin.trim_end_matches('/'));
    let by_arrival = files.iter().filter_map(|(arrived, file)| Some((arrived, Name::parse(file)?)));
    let names: Vec<_> = by_arrival.collect::<BTreeSet<_>>().into_iter().map(|(_, name)| name).collect();
    if names.is_empty() {
        let saved = files.iter().filter(|(_, file)| file.ends_with(".snapshot"));
        let saved: BTreeSet<_> = saved.map(|(_, file)| format!("\n  {}", path(file))).collect();
        ensure!(
            saved.is_empty(),
            "{} has no regular snapshot: name one of these files:{}",
            fetched.origin,
            String::from_iter(saved)
        );
    }
    let choice = snapshots::choose(&fetched.origin, &names, writer).map_err(anyhow::Error::msg)?;
    let chosen = Name::parse(&choice.name);
    let kept = files.iter().filter_map(|(_, file)| Some((snapshots::time_of_kept(file)?, file))).max();
    if let Some((_, kept)) =
        kept.filter(|(time, _)| writer.is_none() && Some(*time) >= chosen.map(|name| name.time))
    {
        let [kept, regular] = [kept, &choice.name].map(|name| path(name));
        bail!(
            "{} has a snapshot that is newer than the regular ones: name one.\n  {kept}\n  {regular}",
            fetched.origin
        );
    }
    let series = chosen.map(|name| name.series);
    let earlier = names.iter().rfind(|name| Some(name.series) == series && name.text != choice.name);
    (fetched.earlier, fetched.others) = (earlier.map(|name| path(name.text)), choice.others);
    Ok(choice.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_reported_with_its_directory() {
        let said =
            |kind| no_room(&anyhow!(io::Error::from(kind)).context("cannot decrypt"), "/scratch".as_ref());
        assert!(said(ErrorKind::StorageFull).unwrap().to_string().contains("to /scratch: "));
        assert!(said(ErrorKind::UnexpectedEof).is_none());
    }
}
