//! The format of snapshot files.

use super::{SnapshotError, failed};
use crate::encryption::Settings;
use crate::encryption::backup::KeyFiles;
use bytes::Bytes;
use futures::StreamExt;
use jiff::Timestamp;
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use skep_pki::{Pki, PkiBundle};
use skep_registry::cache::REGISTRY;
use skep_store::{ChunkStream, KeyValue, StoreError, inspect_snapshot, read_snapshot};
use skep_streams::pin;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Take};
use std::path::{Path, PathBuf};

const MAGIC: &[u8; 8] = b"SKEPBKUP";
const VERSION: u32 = 1;
/// Length of everything before the header.
const START: usize = 16;
/// Length of the checksum.
const DIGEST: usize = 32;
/// Maximum length of the header, so that a damaged file does not allocate too much memory.
const MAX_HEADER: u32 = 16 << 20;

/// Everything but the state.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Header {
    release: String,
    time: Timestamp,
    /// Hash of the cluster's CA.
    ca_cert_hash: String,
    /// None in the copy of a namespace.
    pub(super) pki: Option<PkiBundle>,
    /// None if the data is not encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) encryption: Option<KeyFiles>,
}

/// The hash of a cluster's CA, as `--ca-cert-hash` takes it.
pub(super) fn ca_cert_hash(pki: &Pki) -> Result<String, SnapshotError> {
    let pins: Vec<String> = pin::of_pem(pki.ca_pem().as_bytes())?.iter().map(ToString::to_string).collect();
    Ok(pins.join(","))
}

impl Header {
    /// The header for the server with this data directory. Blocks on the disk.
    pub(super) fn of(settings: &Settings) -> Result<Header, SnapshotError> {
        // CAs that are missing are created.
        static ALONE: Mutex<()> = Mutex::new(());
        let _alone = ALONE.lock();
        let pki = Pki::open(&settings.data_dir.join("pki"))?;
        let (ca_cert_hash, pki) = (ca_cert_hash(&pki)?, Some(pki.export(Timestamp::now())?));
        Ok(Header { ca_cert_hash, pki, ..Header::without_cas(settings)? })
    }

    /// The header for some objects of that server. Blocks on the disk.
    pub(super) fn without_cas(settings: &Settings) -> Result<Header, SnapshotError> {
        Ok(Header {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            time: Timestamp::now(),
            ca_cert_hash: String::new(),
            pki: None,
            encryption: KeyFiles::read(settings)?,
        })
    }
}

/// The beginning of a file, and what is still to come.
struct Parts {
    start: Option<Bytes>,
    state: ChunkStream,
    /// None after the checksum.
    digest: Option<Context>,
}

/// The content of a file.
pub(super) fn content(header: &Header, state: ChunkStream) -> Result<ChunkStream, SnapshotError> {
    let header = serde_json::to_vec(header)?;
    let mut start = MAGIC.to_vec();
    start.extend_from_slice(&VERSION.to_le_bytes());
    start.extend_from_slice(&(header.len() as u32).to_le_bytes());
    start.extend_from_slice(&header);
    let parts = Parts { start: Some(start.into()), state, digest: Some(Context::new(&SHA256)) };
    Ok(Box::pin(futures::stream::try_unfold(parts, next_piece)))
}

async fn next_piece(mut parts: Parts) -> Result<Option<(Bytes, Parts)>, String> {
    let Some(mut digest) = parts.digest.take() else { return Ok(None) };
    let mut piece = parts.start.take();
    if piece.is_none() {
        piece = parts.state.next().await.transpose()?;
    }
    let Some(piece) = piece else {
        return Ok(Some((Bytes::copy_from_slice(digest.finish().as_ref()), parts)));
    };
    digest.update(&piece);
    parts.digest = Some(digest);
    Ok(Some((piece, parts)))
}

/// The state in a file.
pub(super) struct StateReader {
    path: PathBuf,
    input: Take<File>,
    digest: Context,
}

impl Read for StateReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.input.read(buffer)?;
        self.digest.update(&buffer[..len]);
        Ok(len)
    }
}

impl StateReader {
    /// Reads the rest of the file, and fails if its checksum is wrong. That comes before the outcome of reading the state, since damage
    /// is the usual reason why a state cannot be read.
    fn verified<T>(mut self, outcome: Result<T, StoreError>) -> Result<T, SnapshotError> {
        let error = failed("read", &self.path);
        io::copy(&mut self, &mut io::sink()).map_err(&error)?;
        let StateReader { path, input, digest } = self;
        let mut expected = Vec::new();
        input.into_inner().read_to_end(&mut expected).map_err(&error)?;
        if expected != digest.finish().as_ref() {
            return Err(SnapshotError::Damaged { path, why: "its checksum is wrong".to_owned() });
        }
        outcome.map_err(|error| match error {
            StoreError::Invalid(why) => SnapshotError::Damaged { path, why },
            other => SnapshotError::Damaged { path, why: other.to_string() },
        })
    }
}

/// Whether a new snapshot may take this name: nothing is there, an empty file, or a snapshot.
pub(super) fn is_replaceable(path: &Path) -> bool {
    let mut start = Vec::new();
    let read = |file: File| file.take(MAGIC.len() as u64).read_to_end(&mut start);
    !path.exists() || path.is_file() && File::open(path).and_then(read).is_ok() && MAGIC.starts_with(&start)
}

/// Opens a file.
pub(super) fn open(path: &Path) -> Result<(Header, StateReader), SnapshotError> {
    let error = failed("read", path);
    let damaged = |why: &str| SnapshotError::Damaged { path: path.to_owned(), why: why.to_owned() };
    let mut file = File::open(path).map_err(&error)?;
    let size = file.metadata().map_err(&error)?.len();
    let mut start = Vec::new();
    file.by_ref().take(START as u64).read_to_end(&mut start).map_err(&error)?;
    if !start.starts_with(MAGIC) {
        return Err(SnapshotError::Foreign(path.to_owned()));
    }
    let number = |at: usize| start.get(at..)?.first_chunk().map(|bytes| u32::from_le_bytes(*bytes));
    let (Some(version), Some(len)) = (number(8), number(12)) else { return Err(damaged("it is too short")) };
    if version > VERSION {
        return Err(SnapshotError::Newer { path: path.to_owned(), found: version, supported: VERSION });
    }
    let state = size.checked_sub((START + DIGEST) as u64 + u64::from(len));
    let state =
        state.filter(|_| len <= MAX_HEADER).ok_or_else(|| damaged("it is too short for its header"))?;
    let mut header = vec![0; len as usize];
    file.read_exact(&mut header).map_err(&error)?;
    let mut digest = Context::new(&SHA256);
    digest.update(&start);
    digest.update(&header);
    // The error could quote a key.
    let header = serde_json::from_slice(&header).map_err(|_| damaged("its header cannot be read"))?;
    Ok((header, StateReader { path: path.to_owned(), input: file.take(state), digest }))
}

/// What a snapshot file holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotInfo {
    /// Release of the server that made it.
    pub version: String,
    /// When it was made.
    pub time: Timestamp,
    /// Revision of the data.
    pub revision: u64,
    /// Number of objects.
    pub objects: u64,
    /// Size of the file, in bytes.
    pub size: u64,
    /// Hash of the cluster's CA.
    pub ca_cert_hash: String,
    /// Whether objects are encrypted.
    pub objects_encrypted: bool,
    /// Whether a key management service has encrypted the keys of these objects, so that the file alone does not reveal them.
    pub keys_encrypted: bool,
    /// The names of these services in the EncryptionConfiguration.
    pub key_services: BTreeSet<String>,
}

/// Reads a whole file and checks it. Blocks on the disk.
///
/// # Errors
/// If it is damaged, incomplete, of a newer version, or no snapshot.
pub fn check(path: &Path) -> Result<SnapshotInfo, SnapshotError> {
    let (Header { release, time, ca_cert_hash, encryption, .. }, mut state) = open(path)?;
    let mut objects = 0;
    let summary = inspect_snapshot(&mut state, &mut |key| {
        objects += u64::from(key.starts_with(REGISTRY.as_bytes()));
    });
    let summary = state.verified(summary)?;
    let services = encryption.map(|keys| keys.services).unwrap_or_default();
    Ok(SnapshotInfo {
        version: release,
        time,
        revision: summary.revision,
        objects,
        size: std::fs::metadata(path).map_err(failed("read", path))?.len(),
        ca_cert_hash,
        objects_encrypted: summary.is_encrypted,
        keys_encrypted: !services.is_empty(),
        key_services: services,
    })
}

/// The time of a file, and its keys that are `wanted`, with their values decrypted. `configuration` replaces the EncryptionConfiguration in
/// the file. Blocks on the disk.
///
/// # Errors
/// As [`check`], and if a key management service is missing.
pub async fn read(
    path: &Path,
    configuration: Option<&Path>,
    wanted: impl Fn(&[u8]) -> bool,
) -> Result<(Timestamp, Vec<KeyValue>), SnapshotError> {
    let (header, mut state) = open(path)?;
    let cipher = match &header.encryption {
        Some(keys) => Some(keys.cipher(path, configuration).await?),
        None => None,
    };
    let kvs = read_snapshot(&mut state, cipher, &wanted);
    Ok((header.time, state.verified(kvs)?))
}
