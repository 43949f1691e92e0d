//! The suites of TLS 1.2 with ECDHE and AES-CBC that Go's client offers (RFC 5246, 6.2.3.2).
//!
//! The time that a record takes depends on its padding, from which an attacker on the path can learn its text. They are therefore only
//! for [`unverified`](crate::unverified()) connections, where that attacker can take the server's place anyway.

use aes::{Aes128, Aes256};
use cbc::cipher::consts::U16;
use cbc::cipher::{
    Array, BlockCipherDecrypt, BlockCipherEncrypt, BlockModeDecrypt, BlockModeEncrypt, InnerIvInit, KeyInit,
};
use ring::hmac::{self, HMAC_SHA1_FOR_LEGACY_USE_ONLY};
use ring::rand::{SecureRandom, SystemRandom};
use rustls::crypto::CipherSuiteCommon;
use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, InboundPlainMessage, KeyBlockShape, MessageDecrypter, MessageEncrypter,
    OutboundOpaqueMessage, OutboundPlainMessage, PrefixedPayload, Tls12AeadAlgorithm,
    UnsupportedOperationError, make_tls12_aad,
};
use rustls::crypto::ring::cipher_suite::{
    TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256 as ECDSA, TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256 as RSA,
};
use rustls::{CipherSuite, ConnectionTrafficSecrets, Error, SupportedCipherSuite, Tls12CipherSuite};
use std::marker::PhantomData;
use std::sync::LazyLock;

/// Bytes of a block and of an initialization vector.
const BLOCK: usize = 16;
/// Bytes of a MAC and of its key.
const MAC: usize = 20;
/// Maximum number of bytes of text in a record.
const MAX_TEXT: usize = 1 << 14;

pub(crate) static SUITES: LazyLock<Vec<Tls12CipherSuite>> = LazyLock::new(|| {
    let short: &dyn Tls12AeadAlgorithm = &Algorithm::<Aes128>(PhantomData);
    let long: &dyn Tls12AeadAlgorithm = &Algorithm::<Aes256>(PhantomData);
    // Their handshakes are those of these suites with GCM.
    let suites = [
        (CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA, short, ECDSA),
        (CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA, short, RSA),
        (CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA, long, ECDSA),
        (CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA, long, RSA),
    ];
    let with_handshake = |(suite, aead_alg, like)| {
        let SupportedCipherSuite::Tls12(like) = like else { return None };
        Some(Tls12CipherSuite { common: CipherSuiteCommon { suite, ..like.common }, aead_alg, ..*like })
    };
    suites.into_iter().filter_map(with_handshake).collect()
});

trait Aes: BlockCipherEncrypt<BlockSize = U16> + BlockCipherDecrypt + KeyInit + Send + Sync + 'static {}
impl Aes for Aes128 {}
impl Aes for Aes256 {}

struct Algorithm<C>(PhantomData<C>);

/// rustls expects two keys and then two IVs in the key block. Here, the keys of the MACs come first, and then those of the cipher.
impl<C: Aes> Tls12AeadAlgorithm for Algorithm<C> {
    fn key_block_shape(&self) -> KeyBlockShape {
        KeyBlockShape { enc_key_len: MAC, fixed_iv_len: C::key_size(), explicit_nonce_len: 0 }
    }

    fn encrypter(&self, mac: AeadKey, cipher: &[u8], _: &[u8]) -> Box<dyn MessageEncrypter> {
        Box::new(Keys::<C>::new(mac.as_ref(), cipher))
    }

    fn decrypter(&self, mac: AeadKey, cipher: &[u8]) -> Box<dyn MessageDecrypter> {
        Box::new(Keys::<C>::new(mac.as_ref(), cipher))
    }

    fn extract_keys(
        &self,
        _: AeadKey,
        _: &[u8],
        _: &[u8],
    ) -> Result<ConnectionTrafficSecrets, UnsupportedOperationError> {
        Err(UnsupportedOperationError)
    }
}

/// The keys of one direction.
struct Keys<C> {
    mac: hmac::Key,
    /// None if the key has the wrong length.
    cipher: Option<C>,
}

impl<C: Aes> Keys<C> {
    fn new(mac: &[u8], cipher: &[u8]) -> Self {
        Keys {
            mac: hmac::Key::new(HMAC_SHA1_FOR_LEGACY_USE_ONLY, mac),
            cipher: C::new_from_slice(cipher).ok(),
        }
    }

    /// Decrypts a record in place, and returns the length of its text, which follows the IV.
    fn open(&self, record: &mut InboundOpaqueMessage<'_>, number: u64) -> Option<usize> {
        let ([iv, blocks @ ..], []) = Array::slice_as_chunks_mut(&mut record.payload) else { return None };
        cbc::Decryptor::inner_iv_init(self.cipher.as_ref()?, iv).decrypt_blocks(blocks);
        let plain = &record.payload[BLOCK..];
        let (&padding, plain) = plain.split_last()?;
        let (text, rest) = plain.split_at(plain.len().checked_sub(MAC + usize::from(padding))?);
        let (mac, padded) = rest.split_at(MAC);
        let signed = [&make_tls12_aad(number, record.typ, record.version, text.len())[..], text].concat();
        let is_valid = hmac::verify(&self.mac, &signed, mac).is_ok() && padded.iter().all(|b| *b == padding);
        (is_valid && text.len() <= MAX_TEXT).then_some(text.len())
    }
}

impl<C: Aes> MessageDecrypter for Keys<C> {
    fn decrypt<'a>(
        &mut self,
        mut record: InboundOpaqueMessage<'a>,
        number: u64,
    ) -> Result<InboundPlainMessage<'a>, Error> {
        let length = self.open(&mut record, number).ok_or(Error::DecryptError)?;
        Ok(record.into_plain_message_range(BLOCK..BLOCK + length))
    }
}

impl<C: Aes> MessageEncrypter for Keys<C> {
    fn encrypt(
        &mut self,
        text: OutboundPlainMessage<'_>,
        number: u64,
    ) -> Result<OutboundOpaqueMessage, Error> {
        let (length, mut iv) = (text.payload.len(), [0; BLOCK]);
        let total = self.encrypted_payload_len(length);
        SystemRandom::new().fill(&mut iv).map_err(|_| Error::FailedToGetRandomBytes)?;
        let mut record = PrefixedPayload::with_capacity(total);
        record.extend_from_slice(&iv);
        record.extend_from_chunks(&text.payload);
        let mut mac = hmac::Context::with_key(&self.mac);
        mac.update(&make_tls12_aad(number, text.typ, text.version, length));
        mac.update(&record.as_ref()[BLOCK..]);
        record.extend_from_slice(mac.sign().as_ref());
        let padding = total - record.as_ref().len();
        record.extend_from_slice(&[padding as u8 - 1; BLOCK][..padding]);
        let (blocks, _) = Array::slice_as_chunks_mut(&mut record.as_mut()[BLOCK..]);
        let cipher = self.cipher.as_ref().ok_or(Error::EncryptError)?;
        cbc::Encryptor::inner_iv_init(cipher, &iv.into()).encrypt_blocks(blocks);
        Ok(OutboundOpaqueMessage::new(text.typ, text.version, record))
    }

    fn encrypted_payload_len(&self, length: usize) -> usize {
        BLOCK + (length + MAC + 1).next_multiple_of(BLOCK)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::{ContentType::ApplicationData, ProtocolVersion::TLSv1_2};

    #[test]
    fn changed_shortened_and_repeated_records_are_refused() {
        let keys = || Keys::<Aes128>::new(&[1; MAC], &[2; 16]);
        let open = |mut bytes: Vec<u8>, number| {
            let record = InboundOpaqueMessage::new(ApplicationData, TLSv1_2, &mut bytes);
            keys().decrypt(record, number).ok().map(|text| text.payload.to_vec())
        };
        for length in 0..=2 * BLOCK {
            let text = vec![7; length];
            let plain =
                OutboundPlainMessage { typ: ApplicationData, version: TLSv1_2, payload: text[..].into() };
            let record = keys().encrypt(plain, 5).unwrap().payload.as_ref().to_vec();
            assert_eq!((open(record.clone(), 5), open(record.clone(), 6)), (Some(text), None));
            for at in 0..record.len() {
                let mut changed = record.clone();
                changed[at] ^= 1;
                assert_eq!([open(changed, 5), open(record[..at].to_vec(), 5)], [None, None], "{length} {at}");
            }
        }
    }
}
