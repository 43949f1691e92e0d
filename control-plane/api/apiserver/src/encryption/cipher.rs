//! The store's cipher: which values are encrypted, and the data keys in memory.

use super::configuration::Group;
use super::keyfile::Record;
use super::plan;
use super::seal::{self, DataKey, KeyId, Sealer};
use super::{EncryptionError, hex};
use parking_lot::RwLock;
use skep_store::CipherError;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

/// The values below a prefix. The first rule that fits counts.
struct Rule {
    prefix: Vec<u8>,
    /// None if they are stored as they are.
    sealer: Option<Arc<Sealer>>,
}

/// The data keys and rules in force.
pub(super) struct Keys {
    rules: Vec<Rule>,
    opened: HashMap<KeyId, DataKey>,
}

impl Keys {
    /// The keys in `opened`; new values are encrypted with the newest one of their provider in `records`.
    pub(super) fn new(
        groups: &[Group],
        records: &[Record],
        opened: HashMap<KeyId, DataKey>,
    ) -> Result<Keys, EncryptionError> {
        let mut sealers: HashMap<KeyId, Arc<Sealer>> = HashMap::new();
        let mut rules = Vec::new();
        for group in groups {
            let key = group.writer().and_then(|writer| plan::newest(writer, records));
            let sealer = match key.and_then(|record| opened.get(&record.id)) {
                None => None,
                Some(key) => Some(match sealers.get(&key.id) {
                    Some(sealer) => sealer.clone(),
                    None => {
                        let sealer = Arc::new(Sealer::new(key).map_err(|_| EncryptionError::Random)?);
                        sealers.insert(key.id, sealer.clone());
                        sealer
                    }
                }),
            };
            let rule = |prefix: &String| Rule { prefix: prefix.clone().into_bytes(), sealer: sealer.clone() };
            rules.extend(group.prefixes.iter().map(rule));
        }
        Ok(Keys { rules, opened })
    }

    /// The data keys by their ids.
    pub(super) fn opened(&self) -> &HashMap<KeyId, DataKey> {
        &self.opened
    }

    fn sealer(&self, name: &[u8]) -> Option<&Sealer> {
        let rule = match name {
            // The store's own value, and the servers' files with keys and tokens: encrypted if any is.
            b"" | ACCESS_KEY => self.rules.iter().find(|rule| rule.sealer.is_some()),
            name => self.rules.iter().find(|rule| name.starts_with(&rule.prefix)),
        };
        rule?.sealer.as_deref()
    }
}

/// The key in the store of the files that decide on access.
pub const ACCESS_KEY: &[u8] = b"/skep/access";

/// Encrypts with the keys in force.
pub(super) struct Cipher {
    pub(super) keys: RwLock<Keys>,
    /// Named in errors.
    key_file: PathBuf,
}

impl std::fmt::Debug for Cipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cipher").field("key_file", &self.key_file).finish_non_exhaustive()
    }
}

impl Cipher {
    pub(super) fn new(keys: Keys, key_file: PathBuf) -> Cipher {
        Cipher { keys: RwLock::new(keys), key_file }
    }
}

impl skep_store::Cipher for Cipher {
    fn encrypt(&self, name: &[u8], value: &[u8], out: &mut Vec<u8>) -> Result<bool, CipherError> {
        match self.keys.read().sealer(name) {
            None => Ok(false),
            Some(sealer) => match sealer.seal(name, value, out) {
                Ok(()) => Ok(true),
                Err(_) => Err(CipherError(format!("a value of {} bytes cannot be encrypted", value.len()))),
            },
        }
    }

    fn decrypt(&self, name: &[u8], stored: &[u8]) -> Result<Vec<u8>, CipherError> {
        let keys = self.keys.read();
        let id = seal::key_of(stored).ok_or_else(|| CipherError("the value is damaged".to_owned()))?;
        let Some(key) = keys.opened.get(&id) else {
            return Err(CipherError(format!(
                "{} does not hold the key {} of this data: restore that file from a backup of the same server",
                self.key_file.display(),
                hex(&id)
            )));
        };
        key.open(name, stored).map_err(|_| {
            CipherError(format!("it does not fit its key in {}: it was changed", self.key_file.display()))
        })
    }
}
