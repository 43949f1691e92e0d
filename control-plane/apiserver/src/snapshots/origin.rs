//! What tells the snapshots of a server from those of its copies: the line and the writer in their names.

use super::name::FIRST_LINE;
use super::{SnapshotError, failed};
use ring::digest::{Context, SHA256};
use skep_store::{Compare, Op, Store, Txn};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

/// Key prefix of the lines, which the number of restores follows.
const LINES: &str = "/skep/snapshot-lines/";
/// The file in a data directory with the revision that was restored.
const BASE: &str = "store/restored-revision";
/// Files that identify a machine, and are not copied with its disk.
const HARDWARE: [&str; 2] = ["/sys/class/dmi/id/product_uuid", "/sys/firmware/devicetree/base/serial-number"];

fn short(bytes: &[u8]) -> String {
    format!("{:08x}", bytes.first_chunk().map_or(0, |start| u32::from_be_bytes(*start)))
}

/// Records the revision that a restored server continues. Without the record, a later restore asks which line is meant.
pub(super) fn record_base(data_dir: &Path, revision: u64) {
    if let Err(error) = fs::write(data_dir.join(BASE), revision.to_string()) {
        tracing::warn!(%error, "cannot record the restored revision: check free disk space");
    }
}

/// The line of a cluster. After a restore, the first server that asks draws a new one for all.
pub(super) async fn line(store: &Store, data_dir: &Path) -> Result<String, SnapshotError> {
    let key = |restores: u64| format!("{LINES}{restores}");
    let stored = |restores: u64| match restores {
        0 => Some(FIRST_LINE.to_owned()),
        _ => {
            store.get(key(restores).as_bytes()).map(|line| String::from_utf8_lossy(&line.value).into_owned())
        }
    };
    let restores = store.restores();
    if stored(restores).is_none() {
        let mut line = short(uuid::Uuid::new_v4().as_bytes());
        let base = tokio::fs::read_to_string(data_dir.join(BASE)).await.unwrap_or_default();
        if let (Some(parent), Ok(base)) = (stored(restores - 1), base.parse::<u64>()) {
            line = format!("{line}.{parent:.8}.{base}");
        }
        let put = Op::Put { key: key(restores).into(), value: line.into() };
        store.txn(Txn { compare: vec![Compare::Absent(key(restores).into())], ops: vec![put] }).await?;
        store.barrier().await?;
    }
    stored(restores).ok_or_else(|| SnapshotError::Interrupted(format!("the store lacks {}", key(restores))))
}

/// Identifies a data directory by properties that a copy does not have. Blocks on the disk.
///
/// # Errors
/// If the directory has no store.
pub fn writer(data_dir: &Path) -> Result<String, SnapshotError> {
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
