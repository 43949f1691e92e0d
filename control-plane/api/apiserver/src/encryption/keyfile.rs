//! The key file: the data keys that values are encrypted with, each encrypted by its provider.

use super::provider::{EncryptedKey, ProviderId};
use super::seal::KeyId;
use super::{EncryptionError, hex};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use skep_base::file::{self, Durability};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Version of the file's format.
const VERSION: u32 = 1;
/// Its name in the `pki` directory.
const NAME: &str = "encryption-keys.json";

/// A data key in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) id: KeyId,
    pub(super) created: Timestamp,
    pub(super) provider: ProviderId,
    pub(super) sealed: EncryptedKey,
}

/// The data keys, the newest last.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyFile {
    pub(super) path: PathBuf,
    pub(super) records: Vec<Record>,
}

#[derive(Serialize, Deserialize)]
struct Document {
    version: u32,
    keys: Vec<StoredRecord>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredRecord {
    id: String,
    created: Timestamp,
    provider: ProviderId,
    /// In base64, as the annotations' values.
    key: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    kms_key_id: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    annotations: BTreeMap<String, String>,
}

impl From<&Record> for StoredRecord {
    fn from(record: &Record) -> Self {
        let EncryptedKey { content, key_id, annotations } = &record.sealed;
        StoredRecord {
            id: hex(&record.id),
            created: record.created,
            provider: record.provider.clone(),
            key: STANDARD.encode(content),
            kms_key_id: key_id.clone(),
            annotations: annotations
                .iter()
                .map(|(name, value)| (name.clone(), STANDARD.encode(value)))
                .collect(),
        }
    }
}

/// None if the record is invalid.
fn record(stored: StoredRecord) -> Option<Record> {
    let id = u64::from_str_radix(&stored.id, 16).ok().filter(|_| stored.id.len() == 16)?;
    let annotations = stored.annotations.into_iter();
    let annotations = annotations.map(|(name, value)| Some((name, STANDARD.decode(value).ok()?)));
    Some(Record {
        id: id.to_be_bytes(),
        created: stored.created,
        provider: stored.provider,
        sealed: EncryptedKey {
            content: STANDARD.decode(stored.key).ok()?,
            key_id: stored.kms_key_id,
            annotations: annotations.collect::<Option<_>>()?,
        },
    })
}

impl KeyFile {
    /// The path in a server's data directory.
    pub(super) fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("pki").join(NAME)
    }

    /// Reads the file; none if it does not exist.
    pub(super) fn read(data_dir: &Path) -> Result<Option<KeyFile>, EncryptionError> {
        let path = KeyFile::path(data_dir);
        match fs::read(&path) {
            Ok(text) => KeyFile::parse(path, &text).map(Some),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(source) => Err(EncryptionError::Io { action: "read", path, source }),
        }
    }

    /// Reads the content of a file.
    pub(super) fn parse(path: PathBuf, text: &[u8]) -> Result<KeyFile, EncryptionError> {
        let invalid = |why: &str| {
            let path = path.display();
            EncryptionError::Refused(format!("{path} cannot be used: {why}; restore it from a backup"))
        };
        // The parser's message may quote a key.
        let document: Document = serde_json::from_slice(text)
            .map_err(|why| invalid(&format!("line {} is damaged", why.line())))?;
        if document.version > VERSION {
            return Err(EncryptionError::Refused(format!(
                "{} has format version {}, but this release reads versions up to {VERSION}: use the newer release that wrote it",
                path.display(),
                document.version
            )));
        }
        let records: Option<Vec<Record>> = document.keys.into_iter().map(record).collect();
        let records = records.ok_or_else(|| invalid("a key in it is damaged"))?;
        Ok(KeyFile { path, records })
    }

    /// A file without keys, which is not written yet.
    pub(super) fn empty(data_dir: &Path) -> KeyFile {
        KeyFile { path: KeyFile::path(data_dir), records: Vec::new() }
    }

    /// Replaces the file atomically and durably. Only its owner can read it.
    pub(super) fn write(&self) -> Result<(), EncryptionError> {
        let document =
            Document { version: VERSION, keys: self.records.iter().map(StoredRecord::from).collect() };
        let dir = self.path.parent().unwrap_or(Path::new("."));
        let write = || -> std::io::Result<()> {
            let mut text = serde_json::to_vec_pretty(&document)?;
            text.push(b'\n');
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            file::replace(&self.path, &text, 0o600, Durability::New)
        };
        write().map_err(|source| EncryptionError::Io { action: "write", path: self.path.clone(), source })
    }
}

#[cfg(test)]
mod tests {
    use super::super::provider::Provider;
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn the_file_is_read_as_written_and_by_its_owner_only() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(KeyFile::read(dir.path()).unwrap(), None);
        let mut file = KeyFile::empty(dir.path());
        file.records.push(Record {
            id: [0, 1, 2, 3, 4, 5, 6, 255],
            created: Timestamp::from_second(1_700_000_000).unwrap(),
            provider: Provider::KeyFile.id(),
            sealed: EncryptedKey {
                content: vec![7; 32],
                key_id: "k".into(),
                annotations: BTreeMap::from([("a.example.org".to_owned(), vec![0, 255])]),
            },
        });
        file.write().unwrap();
        assert_eq!(KeyFile::read(dir.path()).unwrap().as_ref(), Some(&file));
        let mode = fs::metadata(&file.path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn damaged_and_newer_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = KeyFile::path(dir.path());
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let key =
            r#"{"id": "12", "created": "2025-01-01T00:00:00Z", "provider": {"kind": "file"}, "key": ""}"#;
        for (text, wanted) in [
            ("{", "restore it from a backup"),
            (r#"{"version": 1, "keys": "c2VjcmV0"}"#, "line 1 is damaged"),
            (r#"{"version": 2, "keys": []}"#, "use the newer release"),
            (format!(r#"{{"version": 1, "keys": [{key}]}}"#).as_str(), "a key in it is damaged"),
        ] {
            fs::write(&path, text).unwrap();
            let why = KeyFile::read(dir.path()).unwrap_err().to_string();
            assert!(why.contains(wanted) && why.contains("encryption-keys.json"), "{why}");
        }
    }
}
