//! Encoding of values in files: unchanged, or tagged and possibly encrypted.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::Malformed;
use crate::cipher::{Cipher, CipherError};

/// Encoding of values in log, checkpoint and snapshot. Its number is in the header of each file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueCodec {
    /// Unchanged bytes.
    Identity,
    /// A byte, and then the value as it is (0) or encrypted (1).
    Tagged,
}

impl ValueCodec {
    pub(crate) fn id(self) -> u32 {
        match self {
            ValueCodec::Identity => 0,
            ValueCodec::Tagged => 1,
        }
    }

    pub(crate) fn from_id(id: u32) -> Option<ValueCodec> {
        [ValueCodec::Identity, ValueCodec::Tagged].into_iter().find(|codec| codec.id() == id)
    }
}

const PLAIN: u8 = 0;
const ENCRYPTED: u8 = 1;

/// Whether a value is encrypted, if its file has the codec [`ValueCodec::Tagged`].
pub(crate) fn is_encrypted(stored: &[u8]) -> bool {
    stored.first() == Some(&ENCRYPTED)
}

/// Encodes and decodes values for files with one codec.
#[derive(Clone, Debug)]
pub(crate) struct Values {
    codec: ValueCodec,
    cipher: Option<Arc<dyn Cipher>>,
    /// The first decryption error.
    refusal: Arc<OnceLock<CipherError>>,
}

impl Values {
    /// Unchanged bytes.
    pub(crate) fn plain() -> Values {
        Values { codec: ValueCodec::Identity, cipher: None, refusal: Arc::default() }
    }

    /// The encoding that permits encryption.
    pub(crate) fn tagged(cipher: Option<Arc<dyn Cipher>>) -> Values {
        Values { codec: ValueCodec::Tagged, cipher, refusal: Arc::default() }
    }

    pub(crate) fn codec(&self) -> ValueCodec {
        self.codec
    }

    /// The same cipher for a file whose header has `codec`.
    pub(crate) fn of_file(&self, codec: ValueCodec) -> Values {
        Values { codec, ..self.clone() }
    }

    /// Why a value could not be decrypted, if there was one, also for a file with another codec.
    pub(crate) fn refusal(&self) -> Option<&CipherError> {
        self.refusal.get()
    }

    /// Fails if the value of `key` cannot be encrypted. A value that is stored as it is, is not copied.
    pub(crate) fn check(&self, key: &[u8], value: &[u8]) -> Result<(), CipherError> {
        if self.codec == ValueCodec::Tagged
            && let Some(cipher) = &self.cipher
        {
            cipher.encrypt(key, value, &mut Vec::new())?;
        }
        Ok(())
    }

    /// Appends the encoded value of `key`.
    pub(crate) fn encode(&self, key: &[u8], value: &[u8], out: &mut Vec<u8>) -> Result<(), CipherError> {
        if self.codec == ValueCodec::Tagged {
            let start = out.len();
            out.push(ENCRYPTED);
            if let Some(cipher) = &self.cipher
                && cipher.encrypt(key, value, out)?
            {
                return Ok(());
            }
            out.truncate(start);
            out.push(PLAIN);
        }
        out.extend_from_slice(value);
        Ok(())
    }

    /// Copies the value, so that it does not keep the whole block in memory that it was read from.
    pub(crate) fn decode(&self, key: &[u8], stored: &[u8]) -> Result<Bytes, Malformed> {
        self.decode_or_reason(key, stored).map_err(|reason| {
            // Only the first error is kept.
            let _ = self.refusal.set(reason);
            Malformed("encrypted value: it was changed, or the key that encrypted it is missing")
        })
    }

    /// As [`Self::decode`], with the error of the cipher.
    pub(crate) fn decode_or_reason(&self, key: &[u8], stored: &[u8]) -> Result<Bytes, CipherError> {
        if self.codec == ValueCodec::Identity {
            return Ok(Bytes::copy_from_slice(stored));
        }
        match (stored.split_first(), &self.cipher) {
            (Some((&PLAIN, value)), _) => Ok(Bytes::copy_from_slice(value)),
            (Some((&ENCRYPTED, value)), Some(cipher)) => cipher.decrypt(key, value).map(Bytes::from),
            (Some((&ENCRYPTED, _)), None) => Err(CipherError("no encryption key was given".into())),
            _ => Err(CipherError("it is not a value of a store".into())),
        }
    }
}
