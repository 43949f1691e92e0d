//! Encryption of objects on disk.
//!
//! Values are encrypted with **data keys** (`seal`), which are in memory while the server runs. The key file (`keyfile`) holds each data
//! key, encrypted by a **provider** (`provider`): a secret of the EncryptionConfiguration, a key management service (`kms`), or without a
//! configuration the file itself. So a write calls no provider, and a provider is exchanged without writing the objects again.
//!
//! `plan` decides which provider encrypts which data key, `Encryption` carries it out, `cipher` serves the store. [`open`] opens a
//! store; [`enable`], [`rotate`] and [`status`] are the offline commands.
//!
//! The key file is written before the first value that needs one of its keys, and a key is removed only after all values were written
//! again without it, while the store's directory is locked.

pub(crate) mod backup;
mod cipher;
mod commands;
mod configuration;
mod keyfile;
mod kms;
mod plan;
mod provider;
mod seal;
#[cfg(test)]
mod tests;

pub use cipher::ACCESS_KEY;
pub use commands::{enable, rotate, status};

use crate::endpoints::Check;
use cipher::{Cipher, Keys};
use configuration::Group;
use jiff::Timestamp;
use keyfile::{KeyFile, Record};
use parking_lot::Mutex;
use provider::Provider;
use seal::{DataKey, KeyId};
use skep_auth::reload::{ConfigurationFile, INTERVAL};
use skep_store::{DataDir, DataFormat, Store, StoreError};
use std::collections::HashMap;
use std::fmt::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// How long the start waits for a key management service.
const KMS_WAIT: Duration = Duration::from_secs(60);
const KMS_RETRY: Duration = Duration::from_secs(1);
/// The status of healthy key management services is asked for once in this many intervals, which is a minute.
const STATUS_TURNS: u32 = 12;

/// Where a server's data and configuration are.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Data directory of the server, with `pki` and `store`.
    pub data_dir: PathBuf,
    /// File with an EncryptionConfiguration. Without it, Secrets are encrypted with a key of the server's own.
    pub configuration: Option<PathBuf>,
    /// Read the configuration again when it changes.
    pub reload: bool,
}

/// Why objects cannot be encrypted or decrypted.
#[derive(Debug, thiserror::Error)]
pub enum EncryptionError {
    /// A file cannot be read or written.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// `read` or `write`.
        action: &'static str,
        /// Which file.
        path: PathBuf,
        /// The error.
        source: std::io::Error,
    },
    /// A key management service does not answer as it should.
    #[error("the KMS provider {name} at {socket} cannot be used: {why}; check that it runs")]
    Kms {
        /// Its name in the configuration.
        name: String,
        /// Its socket.
        socket: PathBuf,
        /// The reason.
        why: String,
    },
    /// The keys, the configuration and the data do not fit together.
    #[error("{0}")]
    Refused(String),
    /// The system has no random numbers.
    #[error("the operating system returned no random numbers for a key")]
    Random,
    /// The store cannot be opened or written.
    #[error(transparent)]
    Store(#[from] StoreError),
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// Opens the store of a server, whose values are encrypted as the settings say. Returns it with the health checks of key management
/// services. A store of an earlier release stays unencrypted until [`enable`].
///
/// # Errors
/// If a key or provider that the data needs is missing; then nothing was changed.
pub async fn open(
    settings: &Settings,
    config: skep_store::Config,
) -> Result<(Store, Vec<Check>), EncryptionError> {
    let dir = DataDir::lock(&config.dir)?;
    if dir.format() == DataFormat::Plain {
        if settings.configuration.is_some() {
            return Err(EncryptionError::Refused(format!(
                "an encryption configuration is given, but {} is not encrypted yet: stop the server and run `skep-server encryption \
                 enable` with the same configuration; earlier releases cannot read the data afterwards",
                config.dir.display()
            )));
        }
        tracing::info!(
            "Secrets are not encrypted on disk, because an earlier release made the data; `skep-server encryption enable` changes that"
        );
        return Ok((Store::open_in(dir, config).await?, Vec::new()));
    }
    let encryption = Encryption::open(settings, dir.format(), false, KMS_WAIT).await?;
    let config = skep_store::Config { cipher: Some(encryption.cipher.clone()), ..config };
    let store = Store::open_in(dir, config).await?;
    if !encryption.needs_care() {
        return Ok((store, Vec::new()));
    }
    let check = encryption.check();
    tokio::spawn(encryption.run());
    Ok((store, vec![check]))
}

/// The data keys of a server and their providers.
struct Encryption {
    cipher: Arc<Cipher>,
    /// The configuration, if it is read again.
    file: Option<ConfigurationFile>,
    /// The configuration that was read last.
    groups: Mutex<Vec<Group>>,
    key_file: tokio::sync::Mutex<KeyFile>,
    /// The last error of a provider.
    failure: Arc<Mutex<Option<String>>>,
}

/// Fails if the data of a server is encrypted, and the file with its keys is gone.
///
/// # Errors
/// In that case.
pub fn check_key_file(data_dir: &std::path::Path, format: DataFormat) -> Result<(), EncryptionError> {
    let path = KeyFile::path(data_dir);
    if format == DataFormat::Encrypted && matches!(path.try_exists(), Ok(false)) {
        return Err(EncryptionError::Refused(format!(
            "{} is missing, and the encrypted data cannot be read without it: restore it from the backup of the server",
            path.display()
        )));
    }
    Ok(())
}

impl Encryption {
    /// Opens the data keys, and makes those that are missing; with `renew`, new ones for all providers that encrypt new values. Waits up
    /// to `patience` for key management services.
    async fn open(
        settings: &Settings,
        format: DataFormat,
        renew: bool,
        patience: Duration,
    ) -> Result<Encryption, EncryptionError> {
        let (file, groups) = match &settings.configuration {
            None => (None, configuration::default_groups()),
            Some(path) => {
                let read = ConfigurationFile::open(path.clone(), "encryption", configuration::read);
                let (file, groups) = read.map_err(EncryptionError::Refused)?;
                (Some(file).filter(|_| settings.reload), groups)
            }
        };
        check_key_file(&settings.data_dir, format)?;
        let key_file = match KeyFile::read(&settings.data_dir)? {
            Some(key_file) => key_file,
            None => KeyFile::empty(&settings.data_dir),
        };
        let start = tokio::time::Instant::now();
        let mut warned = false;
        let (key_file, keys) = loop {
            match settle(&key_file, &groups, &HashMap::new(), renew).await {
                Ok(settled) => break settled,
                Err(error @ EncryptionError::Kms { .. }) if start.elapsed() < patience => {
                    if !warned {
                        tracing::warn!(%error, "waiting for the key management service");
                        warned = true;
                    }
                    tokio::time::sleep(KMS_RETRY).await;
                }
                Err(error) => return Err(error),
            }
        };
        Ok(Encryption {
            cipher: Arc::new(Cipher::new(keys, key_file.path.clone())),
            file,
            groups: Mutex::new(groups),
            key_file: tokio::sync::Mutex::new(key_file),
            failure: Arc::default(),
        })
    }

    /// Removes the data keys that encrypt no new values. All values must have been written again.
    async fn remove_old_keys(&self) -> Result<(), EncryptionError> {
        let groups = self.groups.lock().clone();
        let mut key_file = self.key_file.lock().await;
        let newest = |writer: &Provider| plan::newest(writer, &key_file.records).map(|record| record.id);
        let used: Vec<KeyId> = plan::writers(&groups).into_iter().filter_map(newest).collect();
        key_file.records.retain(|record| used.contains(&record.id));
        key_file.write()
    }

    /// Whether something can change while the server runs.
    fn needs_care(&self) -> bool {
        let is_kms = |provider: &Provider| matches!(provider, Provider::Kms(_));
        self.file.is_some() || self.groups.lock().iter().any(|group| group.providers.iter().any(is_kms))
    }

    /// The health check of the key management services, under upstream's name.
    fn check(&self) -> Check {
        let failure = self.failure.clone();
        ("kms-providers", Arc::new(move || failure.lock().clone()))
    }

    /// Follows changes of the configuration and of the services' keys as long as the store has the cipher.
    async fn run(self) {
        let mut turn = 0;
        loop {
            tokio::time::sleep(INTERVAL).await;
            if Arc::strong_count(&self.cipher) == 1 {
                return;
            }
            turn = (turn + 1) % STATUS_TURNS;
            self.follow(turn == 0).await;
        }
    }

    /// Applies a changed configuration. With `ask`, or after an error, it also asks the services for their keys.
    async fn follow(&self, ask: bool) {
        let mut changed = false;
        if let Some(file) = &self.file {
            file.reload(|text| {
                *self.groups.lock() = configuration::read(text)?;
                changed = true;
                Ok(())
            });
        }
        if !changed && !ask && self.failure.lock().is_none() {
            return;
        }
        let groups = self.groups.lock().clone();
        let opened = self.cipher.keys.read().opened().clone();
        let mut key_file = self.key_file.lock().await;
        let outcome = settle(&key_file, &groups, &opened, false).await;
        let failure = match outcome {
            Ok((settled, keys)) => {
                if changed || *key_file != settled || self.failure.lock().is_some() {
                    *self.cipher.keys.write() = keys;
                    *key_file = settled;
                }
                None
            }
            Err(error) => Some(error.to_string()),
        };
        let before = std::mem::replace(&mut *self.failure.lock(), failure.clone());
        match failure {
            Some(error) if before.as_ref() != Some(&error) => {
                tracing::error!(error, "cannot update the encryption keys; the previous keys stay in use");
            }
            None if before.is_some() => tracing::info!("the encryption keys are up to date again"),
            _ => {}
        }
    }
}

/// Opens all data keys except those in `opened`, makes missing ones, and has each encrypted by the provider that the plan says. The
/// key file on disk is up to date when this returns; after an error it is unchanged.
async fn settle(
    key_file: &KeyFile,
    groups: &[Group],
    opened: &HashMap<KeyId, DataKey>,
    renew: bool,
) -> Result<(KeyFile, Keys), EncryptionError> {
    let mut new = key_file.clone();
    let mut keys = HashMap::new();
    for record in &key_file.records {
        let key = match opened.get(&record.id) {
            Some(key) => key.clone(),
            None => open_key(record, groups, &key_file.path).await?,
        };
        keys.insert(record.id, key);
    }
    // The keys that the services encrypt with at present.
    let mut current: Vec<(&Provider, String)> = Vec::new();
    for writer in plan::writers(groups) {
        if let Provider::Kms(plugin) = writer {
            current.push((writer, plugin.key_id().await?));
        }
    }
    for record in &mut new.records {
        let Some(key) = keys.get(&record.id) else { continue };
        let outdated = |(provider, key_id): &&(&Provider, String)| {
            provider.id() == record.provider && *key_id != record.sealed.key_id
        };
        let same = || current.iter().find(outdated).map(|(provider, _)| *provider);
        if let Some(provider) = plan::successor(&record.provider, groups).or_else(same) {
            record.sealed = provider.seal(&key.secret).await?;
            record.provider = provider.id();
        }
    }
    for writer in plan::writers(groups) {
        // A key that was encrypted by another provider before does not count: new values get a new one.
        if renew || plan::newest(writer, &key_file.records).is_none() {
            let key = DataKey::random().map_err(|_| EncryptionError::Random)?;
            let sealed = writer.seal(&key.secret).await?;
            new.records.push(Record { id: key.id, created: Timestamp::now(), provider: writer.id(), sealed });
            keys.insert(key.id, key);
        }
    }
    let keys = Keys::new(groups, &new.records, keys)?;
    if new != *key_file || !new.path.exists() {
        new.write()?;
    }
    Ok((new, keys))
}

/// Has a provider decrypt a data key.
async fn open_key(
    record: &Record,
    groups: &[Group],
    path: &std::path::Path,
) -> Result<DataKey, EncryptionError> {
    let Some(provider) = plan::find(&record.provider, groups) else {
        return Err(EncryptionError::Refused(format!(
            "a key in {} is encrypted by the provider {}, which the encryption configuration does not have: add it again with the \
             same secret. `skep-server encryption rotate` removes the need for old providers",
            path.display(),
            record.provider
        )));
    };
    Ok(DataKey { id: record.id, secret: provider.open(&record.sealed).await? })
}
