//! A cipher for tests.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
};

use skep_store::{Cipher, CipherError};

/// A key whose values cannot be encrypted.
pub(crate) const UNENCRYPTABLE: &str = "secret/too large";

/// Encrypts values whose keys begin with `secret/`. Not secure, but what it writes never holds the value.
#[derive(Debug)]
pub(crate) struct TestCipher {
    /// The first one encrypts, all decrypt.
    keys: Vec<u8>,
    nonce: AtomicU8,
}

impl TestCipher {
    pub(crate) fn with_keys(keys: &[u8]) -> Arc<dyn Cipher> {
        Arc::new(TestCipher { keys: keys.to_vec(), nonce: AtomicU8::new(0) })
    }
}

fn mask(key: u8, nonce: u8) -> u8 {
    0x80 | (key ^ nonce)
}

impl Cipher for TestCipher {
    fn encrypt(&self, key: &[u8], value: &[u8], out: &mut Vec<u8>) -> Result<bool, CipherError> {
        if !key.is_empty() && !key.starts_with(b"secret/") {
            return Ok(false);
        }
        if key == UNENCRYPTABLE.as_bytes() {
            return Err(CipherError("the value is too large for the test".into()));
        }
        let (own, nonce) = (self.keys[0], self.nonce.fetch_add(1, Ordering::Relaxed));
        out.extend([own, nonce]);
        out.extend(value.iter().map(|byte| byte ^ mask(own, nonce)));
        Ok(true)
    }

    fn decrypt(&self, _key: &[u8], stored: &[u8]) -> Result<Vec<u8>, CipherError> {
        match stored {
            [own, nonce, value @ ..] if self.keys.contains(own) => {
                Ok(value.iter().map(|byte| byte ^ mask(*own, *nonce)).collect())
            }
            _ => Err(CipherError("key of the test is missing".into())),
        }
    }
}

/// The content of all files below `dir`.
pub(crate) fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for item in std::fs::read_dir(dir).unwrap() {
        let path = item.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else if let Ok(content) = std::fs::read(&path) {
            // The database's threads can remove files for a moment after it was closed.
            found.insert(path, content);
        }
    }
    found
}

/// The files below `dir` that hold `text`.
pub(crate) fn files_with(dir: &Path, text: &str) -> Vec<PathBuf> {
    let holds = |content: &[u8]| content.windows(text.len()).any(|part| part == text.as_bytes());
    files(dir).into_iter().filter(|(_, content)| holds(content)).map(|(path, _)| path).collect()
}
