//! Providers of the configuration: what encrypts the data keys.

use super::EncryptionError;
use super::kms::Plugin;
use super::seal;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// A provider.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Provider {
    /// Values are stored as they are.
    Identity,
    /// The key file itself, which holds the data key readable by root alone. Used without a configuration.
    KeyFile,
    /// A secret of the configuration.
    Secret {
        /// `aesgcm`, `aescbc` or `secretbox`.
        kind: &'static str,
        name: String,
        secret: Vec<u8>,
    },
    /// A key management service.
    Kms(Plugin),
}

/// Names a provider in the key file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProviderId {
    kind: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    name: String,
    /// Tells secrets of the same name apart.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    digest: String,
}

const IDENTITY: &str = "identity";
const KEY_FILE: &str = "file";

impl ProviderId {
    pub(super) fn is_key_file(&self) -> bool {
        self.kind == KEY_FILE
    }
}

impl fmt::Display for ProviderId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name.as_str() {
            "" => f.write_str(&self.kind),
            name => write!(f, "{} {name:?}", self.kind),
        }
    }
}

impl fmt::Debug for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.id())
    }
}

/// An encrypted data key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct EncryptedKey {
    pub(super) content: Vec<u8>,
    /// Id of the KMS's key.
    pub(super) key_id: String,
    /// What the KMS wants to get back.
    pub(super) annotations: BTreeMap<String, Vec<u8>>,
}

impl Provider {
    pub(super) fn id(&self) -> ProviderId {
        let (kind, name, secret): (&str, &str, &[u8]) = match self {
            Provider::Identity => (IDENTITY, "", b""),
            Provider::KeyFile => (KEY_FILE, "", b""),
            Provider::Secret { kind, name, secret } => (*kind, name.as_str(), secret.as_slice()),
            Provider::Kms(plugin) => ("kms", plugin.name.as_str(), b""),
        };
        let digest = match secret {
            b"" => String::new(),
            secret => super::hex(&digest(&SHA256, secret).as_ref()[..4]),
        };
        ProviderId { kind: kind.to_owned(), name: name.to_owned(), digest }
    }

    /// Encrypts a data key.
    pub(super) async fn seal(&self, data_key: &[u8; 32]) -> Result<EncryptedKey, EncryptionError> {
        match self {
            Provider::Identity | Provider::KeyFile => {
                Ok(EncryptedKey { content: data_key.to_vec(), ..EncryptedKey::default() })
            }
            Provider::Secret { secret, .. } => {
                let content = seal::seal_data_key(secret, data_key).map_err(|_| EncryptionError::Random)?;
                Ok(EncryptedKey { content, ..EncryptedKey::default() })
            }
            Provider::Kms(plugin) => plugin.encrypt(data_key).await,
        }
    }

    /// Decrypts a data key.
    pub(super) async fn open(&self, sealed: &EncryptedKey) -> Result<[u8; 32], EncryptionError> {
        let content = match self {
            Provider::Identity | Provider::KeyFile => sealed.content.clone(),
            Provider::Secret { secret, .. } => {
                seal::open_data_key(secret, &sealed.content).map_err(|_| self.foreign())?
            }
            Provider::Kms(plugin) => plugin.decrypt(sealed).await?,
        };
        content.try_into().map_err(|_| self.foreign())
    }

    fn foreign(&self) -> EncryptionError {
        EncryptionError::Refused(format!(
            "the provider {} cannot decrypt its data key: restore the key file and the configuration from the same backup",
            self.id()
        ))
    }
}
