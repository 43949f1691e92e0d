//! Authenticated encryption with AES-256-GCM. No key is used with more than one random number: each sealer, and each sealed data key,
//! derives a key of its own with HKDF from a random salt, so that nonces are a simple count.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::error::Unspecified;
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom, SystemRandom};
use std::sync::atomic::{AtomicU64, Ordering};

const SALT: usize = 16;
const COUNT: usize = 8;
/// Length of a data key's id.
const ID: usize = 8;

/// What a derived key is used for.
const VALUES: &[u8] = b"skep values";
const DATA_KEYS: &[u8] = b"skep data keys";

/// Random bytes.
pub(super) fn random<const N: usize>() -> Result<[u8; N], Unspecified> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes)?;
    Ok(bytes)
}

fn derive(secret: &[u8], salt: &[u8], purpose: &[u8]) -> Result<LessSafeKey, Unspecified> {
    let derived = Salt::new(HKDF_SHA256, salt).extract(secret);
    let info = [purpose];
    let key = derived.expand(&info, &AES_256_GCM)?;
    Ok(LessSafeKey::new(UnboundKey::from(key)))
}

fn nonce(count: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[..COUNT].copy_from_slice(&count.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Id of a data key.
pub(super) type KeyId = [u8; ID];

/// A key for many values.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct DataKey {
    pub(super) id: KeyId,
    pub(super) secret: [u8; 32],
}

impl std::fmt::Debug for DataKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DataKey").field("id", &self.id).finish_non_exhaustive()
    }
}

impl DataKey {
    /// A new key.
    pub(super) fn random() -> Result<DataKey, Unspecified> {
        Ok(DataKey { id: random()?, secret: random()? })
    }

    /// Decrypts a value that a [`Sealer`] of this key has encrypted.
    pub(super) fn open(&self, name: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Unspecified> {
        let rest = sealed.strip_prefix(&self.id).ok_or(Unspecified)?;
        let (salt, rest) = rest.split_first_chunk::<SALT>().ok_or(Unspecified)?;
        let (count, rest) = rest.split_first_chunk::<COUNT>().ok_or(Unspecified)?;
        let key = derive(&self.secret, salt, VALUES)?;
        open(&key, u64::from_le_bytes(*count), name, rest)
    }
}

fn open(key: &LessSafeKey, count: u64, name: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Unspecified> {
    let mut buffer = sealed.to_vec();
    // A copy, so that the value has no room for the tag behind it.
    Ok(key.open_in_place(nonce(count), Aad::from(name), &mut buffer)?.to_vec())
}

/// The id of the data key that encrypted a value.
pub(super) fn key_of(sealed: &[u8]) -> Option<KeyId> {
    sealed.first_chunk().copied()
}

/// Encrypts values with a data key.
pub(super) struct Sealer {
    id: KeyId,
    salt: [u8; SALT],
    key: LessSafeKey,
    count: AtomicU64,
}

impl Sealer {
    /// A sealer whose values differ from those of all others of this key.
    pub(super) fn new(key: &DataKey) -> Result<Sealer, Unspecified> {
        let salt: [u8; SALT] = random()?;
        Ok(Sealer { id: key.id, salt, key: derive(&key.secret, &salt, VALUES)?, count: AtomicU64::new(0) })
    }

    /// Appends the encrypted value to `out`: id of the data key, salt, count, ciphertext and tag. It is valid only under this name.
    pub(super) fn seal(&self, name: &[u8], value: &[u8], out: &mut Vec<u8>) -> Result<(), Unspecified> {
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        out.reserve(ID + SALT + COUNT + value.len() + AES_256_GCM.tag_len());
        out.extend_from_slice(&self.id);
        out.extend_from_slice(&self.salt);
        out.extend_from_slice(&count.to_le_bytes());
        let start = out.len();
        out.extend_from_slice(value);
        let tag = self.key.seal_in_place_separate_tag(nonce(count), Aad::from(name), &mut out[start..])?;
        out.extend_from_slice(tag.as_ref());
        Ok(())
    }
}

/// Encrypts a data key with a secret of the configuration.
pub(super) fn seal_data_key(secret: &[u8], data_key: &[u8]) -> Result<Vec<u8>, Unspecified> {
    let salt: [u8; SALT] = random()?;
    let key = derive(secret, &salt, DATA_KEYS)?;
    let mut sealed = data_key.to_vec();
    key.seal_in_place_append_tag(nonce(0), Aad::empty(), &mut sealed)?;
    Ok([&salt[..], &sealed].concat())
}

/// Decrypts what [`seal_data_key`] returned.
pub(super) fn open_data_key(secret: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Unspecified> {
    let (salt, rest) = sealed.split_first_chunk::<SALT>().ok_or(Unspecified)?;
    open(&derive(secret, salt, DATA_KEYS)?, 0, b"", rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_or_moved_values_are_rejected() {
        let key = DataKey::random().unwrap();
        let sealer = Sealer::new(&key).unwrap();
        let seal = |value: &[u8]| {
            let mut out = Vec::new();
            sealer.seal(b"name", value, &mut out).unwrap();
            out
        };
        let sealed = seal(b"value");
        assert_eq!(key.open(b"name", &sealed).unwrap(), b"value");
        assert_eq!(key.open(b"name", &seal(b"")).unwrap(), b"");
        assert_ne!(sealed, seal(b"value"), "the same value is encrypted differently each time");
        assert!(key.open(b"other", &sealed).is_err());
        assert!(DataKey::random().unwrap().open(b"name", &sealed).is_err());
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert!(key.open(b"name", &changed).is_err(), "byte {at}");
            assert!(key.open(b"name", &sealed[..at]).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn data_keys_are_opened_by_their_secret_only() {
        let sealed = seal_data_key(b"secret", &[5; 32]).unwrap();
        assert_eq!(open_data_key(b"secret", &sealed).unwrap(), [5; 32]);
        assert!(open_data_key(b"others", &sealed).is_err());
        assert!(open_data_key(b"secret", &sealed[..10]).is_err());
    }
}
