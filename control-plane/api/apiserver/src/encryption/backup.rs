//! The keys of a server as a part of its snapshots, and the cipher for the data of a stopped server.

use super::cipher::{Cipher, Keys};
use super::keyfile::KeyFile;
use super::provider::Provider;
use super::{Encryption, EncryptionError, KMS_WAIT, Settings, configuration, open_key, plan};
use serde::{Deserialize, Serialize};
use skep_pki::PkiError;
use skep_pki::files::write_file;
use skep_store::DataFormat;
use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Name of the EncryptionConfiguration in the `pki` directory of a restored server.
const CONFIGURATION: &str = "encryption-configuration.yaml";

/// The cipher for the data of a stopped server; none if the data is not encrypted.
pub(crate) async fn cipher(
    settings: &Settings,
    format: DataFormat,
) -> Result<Option<Arc<dyn skep_store::Cipher>>, EncryptionError> {
    if format == DataFormat::Plain {
        return Ok(None);
    }
    let encryption = Encryption::open(settings, format, false, KMS_WAIT).await?;
    Ok(Some(encryption.cipher))
}

/// What decrypts the data of a server, except key management services.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct KeyFiles {
    /// The key file.
    keys: String,
    /// The EncryptionConfiguration, if the server has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    configuration: Option<String>,
    /// Names of the key management services without which the keys cannot be used.
    #[serde(default)]
    pub(crate) services: BTreeSet<String>,
}

fn read(path: &Path) -> Result<String, EncryptionError> {
    skep_base::text::read(path).map_err(|source| EncryptionError::Io {
        action: "read",
        path: path.to_owned(),
        source,
    })
}

/// What an EncryptionConfiguration says, or the default without one.
fn groups(text: Option<&str>) -> Result<Vec<configuration::Group>, EncryptionError> {
    match text {
        None => Ok(configuration::default_groups()),
        Some(text) => configuration::read(text.as_bytes()).map_err(EncryptionError::Refused),
    }
}

impl KeyFiles {
    /// The cipher for the values of the snapshot `path`, which has these keys. `configuration` replaces that in the snapshot. No key is
    /// written to a disk.
    pub(crate) async fn cipher(
        &self,
        path: &Path,
        configuration: Option<&Path>,
    ) -> Result<Arc<dyn skep_store::Cipher>, EncryptionError> {
        let text = configuration.map(read).transpose()?;
        let groups = groups(text.as_deref().or(self.configuration.as_deref()))?;
        let (file, mut opened) = (KeyFile::parse(path.to_owned(), self.keys.as_bytes())?, HashMap::new());
        for record in &file.records {
            opened.insert(record.id, open_key(record, &groups, path).await?);
        }
        Ok(Arc::new(Cipher::new(Keys::new(&groups, &file.records, opened)?, file.path)))
    }

    /// Reads the files of a server, which may run; none if it has no keys.
    ///
    /// # Errors
    /// If a file cannot be read, or the configuration lacks a provider of the keys.
    pub(crate) fn read(settings: &Settings) -> Result<Option<KeyFiles>, EncryptionError> {
        let Some(file) = KeyFile::read(&settings.data_dir)? else { return Ok(None) };
        let keys = read(&file.path)?;
        let text = settings.configuration.as_deref().map(read).transpose()?;
        let groups = groups(text.as_deref())?;
        let mut services = BTreeSet::new();
        for record in &file.records {
            match plan::find(&record.provider, &groups) {
                Some(Provider::Kms(plugin)) => {
                    services.insert(plugin.name.clone());
                }
                Some(_) => {}
                None => {
                    return Err(EncryptionError::Refused(format!(
                        "a key in {} is encrypted by the provider {}, which the encryption configuration does not have: name the \
                         configuration of the server in --encryption-provider-config; if the server has not read a change of it yet, \
                         try again in a minute",
                        file.path.display(),
                        record.provider
                    )));
                }
            }
        }
        Ok(Some(KeyFiles { keys, configuration: text, services }))
    }

    /// Writes the key file of a new server.
    pub(crate) fn install_keys(&self, data_dir: &Path) -> Result<(), PkiError> {
        write_file(&KeyFile::path(data_dir), self.keys.as_bytes(), 0o600)
    }

    /// Writes the EncryptionConfiguration of a new server, if there is one, and returns its path.
    pub(crate) fn install_configuration(&self, data_dir: &Path) -> Result<Option<PathBuf>, PkiError> {
        let Some(text) = &self.configuration else { return Ok(None) };
        let path = data_dir.join("pki").join(CONFIGURATION);
        write_file(&path, text.as_bytes(), 0o600)?;
        Ok(Some(path))
    }
}
