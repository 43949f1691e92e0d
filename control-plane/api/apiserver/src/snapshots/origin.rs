//! What tells the snapshots of a server from those of its copies: the line and the writer in their names.

use super::name::{FIRST_LINE, Name, sorted};
use super::{SnapshotError, failed, names};
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use skep_base::file::{self, Durability};
use skep_store::{Compare, Op, Store, Txn};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use tokio::sync::Notify;

/// Key prefix of the lines, which the number of restores follows.
const LINES: &str = "/skep/snapshot-lines/";
/// The file of the [`Ledger`] in a data directory, and the version of its format.
const LEDGER: &str = "store/snapshot-series";
const FORMAT: u32 = 1;
/// Number of names in the ledger.
const RECORDED: usize = 200;
const INTERFACES: &str = "/sys/class/net";
/// Files that identify a machine, and are not copied with its disk.
const HARDWARE: [&str; 2] = ["/sys/class/dmi/id/product_uuid", "/sys/firmware/devicetree/base/serial-number"];

fn short(bytes: &[u8]) -> String {
    format!("{:08x}", bytes.first_chunk().map_or(0, |start| u32::from_be_bytes(*start)))
}

fn random() -> String {
    short(uuid::Uuid::new_v4().as_bytes())
}

/// The line of a cluster. After a restore, the first server that asks draws a new one for all.
pub(super) async fn line(store: &Store) -> Result<String, SnapshotError> {
    let key = |restores: u64| format!("{LINES}{restores}");
    let stored = |restores: u64| match restores {
        0 => Some(FIRST_LINE.to_owned()),
        _ => {
            store.get(key(restores).as_bytes()).map(|line| String::from_utf8_lossy(&line.value).into_owned())
        }
    };
    let restores = store.restores();
    if stored(restores).is_none() {
        let put = Op::Put { key: key(restores).into(), value: random().into() };
        store.txn(Txn { compare: vec![Compare::Absent(key(restores).into())], ops: vec![put] }).await?;
        store.barrier().await?;
    }
    stored(restores).ok_or_else(|| SnapshotError::Interrupted(format!("the store lacks {}", key(restores))))
}

/// The writer in the names of a data directory's snapshots. Blocks on the disk.
///
/// # Errors
/// If the directory has no store.
pub fn writer(data_dir: &Path) -> Result<String, SnapshotError> {
    let directory = directory(data_dir)?;
    let record = Record::read(data_dir).filter(|record| record.directory == directory);
    Ok(record.map_or(directory, |record| record.writer))
}

/// Identifies a data directory by properties that a copy of its files does not have.
fn directory(data_dir: &Path) -> Result<String, SnapshotError> {
    let store = data_dir.join("store");
    let path = fs::canonicalize(&store).map_err(failed("read", &store))?;
    let metadata = fs::metadata(&path).map_err(failed("read", &store))?;
    let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let mut digest = Context::new(&SHA256);
    digest.update(path.as_os_str().as_encoded_bytes());
    digest.update(&metadata.ino().to_le_bytes());
    digest.update(&created.unwrap_or_default().as_nanos().to_le_bytes());
    HARDWARE.iter().for_each(|file| digest.update(&fs::read(file).unwrap_or_default()));
    Ok(short(digest.finish().as_ref()))
}

/// The addresses of the machine's network cards, but for those that the kernel has drawn or that were set.
fn interfaces() -> Vec<String> {
    let address = |name: String| {
        let dir = Path::new(INTERFACES).join(name);
        let read = |file| fs::read_to_string(dir.join(file)).ok().map(|text| text.trim().to_owned());
        read("address")
            .filter(|_| dir.join("device").exists() && read("addr_assign_type").as_deref() == Some("0"))
    };
    names(Path::new(INTERFACES)).into_iter().filter_map(address).collect()
}

/// The content of the ledger.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Record {
    format: u32,
    directory: String,
    interfaces: Vec<String>,
    writer: String,
    /// The last snapshots that were begun, the oldest first.
    names: Vec<String>,
    /// Where the snapshots are copied to; empty for nowhere.
    #[serde(default)]
    destination: String,
}

impl Record {
    /// None if there is no file. A record that cannot be read has no writer.
    fn read(data_dir: &Path) -> Option<Record> {
        let text = match fs::read(data_dir.join(LEDGER)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return None,
            text => text.unwrap_or_default(),
        };
        let record = serde_json::from_slice::<Record>(&text).ok();
        Some(record.filter(|record| record.format == FORMAT).unwrap_or_default())
    }

    /// The record with which a server goes on in this directory, on a machine with these interfaces.
    fn continued(former: Option<Record>, directory: String, interfaces: Vec<String>) -> Record {
        let is_here = |former: &Record| {
            former.interfaces.is_empty() || former.interfaces.iter().any(|one| interfaces.contains(one))
        };
        let destination = former.as_ref().map(|former| former.destination.clone()).unwrap_or_default();
        let (writer, names) = match former {
            Some(former) if former.writer.is_empty() || !is_here(&former) => (random(), Vec::new()),
            Some(former) if former.directory == directory => (former.writer, former.names),
            _ => (directory.clone(), Vec::new()),
        };
        Record { format: FORMAT, directory, interfaces, writer, names, destination }
    }

    /// Whether these files have a snapshot of the series that was made since the first recorded one, by another machine.
    fn has_stranger(&self, series: &str, files: &[String]) -> bool {
        let first = sorted(&self.names).into_iter().find(|name| name.series == series);
        let is_recorded = |name: &Name<'_>| self.names.iter().any(|own| own == name.text);
        first.is_some_and(|first| {
            sorted(files).iter().any(|name| name.series == series && *name > first && !is_recorded(name))
        })
    }
}

/// The record of the snapshots that a server has written. It tells the server from a clone of its disk, which may have the same
/// [`writer`]: a machine that finds other network cards, or another machine's snapshot in its series, draws a new writer. All methods block
/// on the disk.
pub struct Ledger {
    data_dir: PathBuf,
    changing: Mutex<()>,
    /// Notified when the server leaves a series, so that the next one needs its first snapshot.
    pub(super) left: Notify,
}

impl Ledger {
    /// The ledger of a data directory.
    pub fn new(data_dir: PathBuf) -> Ledger {
        Ledger { data_dir, changing: Mutex::default(), left: Notify::new() }
    }

    fn write(&self, record: &Record) -> Result<(), SnapshotError> {
        let path = self.data_dir.join(LEDGER);
        file::replace(&path, &serde_json::to_vec(record)?, 0o600, Durability::New)
            .map_err(failed("write", &path))
    }

    /// The writer of the next snapshot.
    pub(super) fn writer(&self) -> Result<String, SnapshotError> {
        let (_alone, former) = (self.changing.lock(), Record::read(&self.data_dir));
        let record = Record::continued(former.clone(), directory(&self.data_dir)?, interfaces());
        if former.as_ref() != Some(&record) {
            self.write(&record)?;
        }
        Ok(record.writer)
    }

    /// Records where the snapshots are copied to. Returns whether that is a new place.
    pub(super) fn set_destination(&self, destination: String) -> Result<bool, SnapshotError> {
        let (_alone, record) = (self.changing.lock(), Record::read(&self.data_dir).unwrap_or_default());
        if record.destination == destination {
            return Ok(false);
        }
        self.write(&Record { destination, ..record }).map(|()| true)
    }

    /// Records a snapshot, before it is written.
    pub(super) fn record(&self, name: String) -> Result<(), SnapshotError> {
        let (_alone, mut record) = (self.changing.lock(), Record::read(&self.data_dir).unwrap_or_default());
        record.names.push(name);
        record.names.drain(..record.names.len().saturating_sub(RECORDED));
        self.write(&record)
    }

    /// Whether this server alone writes the series of `name`, to judge by the files of a folder. If not, it leaves the series, and must
    /// remove nothing of it.
    ///
    /// # Errors
    /// If the ledger cannot be written.
    pub fn is_alone(&self, name: &Name<'_>, files: &[String]) -> Result<bool, SnapshotError> {
        let _alone = self.changing.lock();
        let Some(record) = Record::read(&self.data_dir) else { return Ok(true) };
        if name.writer() != Some(&record.writer) {
            return Ok(false);
        }
        let is_shared = record.has_stranger(name.series, files);
        if is_shared {
            tracing::warn!(
                series = name.series,
                "a clone of this machine writes snapshots of this series; beginning a new one"
            );
            self.write(&Record { writer: random(), names: Vec::new(), ..record })?;
            self.left.notify_one();
        }
        Ok(!is_shared)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_stays_only_with_its_directory_and_a_network_card() {
        let record = |former: Option<&Record>, directory: &str, interfaces: &[&str]| {
            let interfaces = interfaces.iter().map(ToString::to_string).collect();
            Record::continued(former.cloned(), directory.to_owned(), interfaces)
        };
        let first = record(None, "here", &["a", "b"]);
        assert_eq!(first.writer, "here", "the series of release 0.4.0 goes on");
        assert_eq!(record(Some(&first), "here", &["b", "c"]).writer, "here");
        assert_eq!(record(Some(&first), "copy", &["a", "b"]).writer, "copy");
        let clone = record(Some(&first), "here", &["c"]);
        assert!(clone.writer != "here" && record(Some(&clone), "here", &["c"]) == clone);
        assert_ne!(record(Some(&Record::default()), "here", &["a"]).writer, "here", "after damage");
    }
}
