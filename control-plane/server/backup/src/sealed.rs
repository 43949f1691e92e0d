//! The format of encrypted snapshots.
//!
//! | part of the file | content |
//! |---|---|
//! | `SKEPSEAL` | |
//! | version, 4 bytes, little-endian | 1 |
//! | salt, 32 bytes | random; HKDF-SHA256 derives the key of the file from it and from the user's key |
//! | tag, 16 bytes | of an empty chunk 0; it tells a wrong key from a damaged file |
//! | chunks from 1 | 64 KiB of the snapshot each, and a tag; the last one is shorter, and may be empty |
//!
//! The cipher is ChaCha20-Poly1305. The nonce of a chunk is its number, and its length shows whether it is the last one. So a file that
//! was cut off, extended or reordered is refused.

use anyhow::{Result, anyhow, bail, ensure};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN as TAG, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom, SystemRandom};
use std::io::{self, Read, Write};

pub(crate) const MAGIC: &[u8; 8] = b"SKEPSEAL";
const VERSION: [u8; 4] = 1_u32.to_le_bytes();
const SALT: usize = 32;
const HEADER: usize = MAGIC.len() + VERSION.len() + SALT;
const CHUNK: usize = 64 << 10;
/// The key is not stretched, so it must be too long to guess.
const SHORTEST_KEY: usize = 32;

/// The user's key.
pub(crate) struct Key(String);

impl Key {
    /// The key in the text of a file. White space does not count, since copies differ in it.
    pub(crate) fn new(text: &str) -> Result<Key> {
        let key: String = text.split_whitespace().collect();
        ensure!(
            key.len() >= SHORTEST_KEY,
            "a key needs {SHORTEST_KEY} random characters: make one with `head -c 32 /dev/urandom | base64`"
        );
        Ok(Key(key))
    }

    fn cipher(&self, header: &[u8]) -> Result<Cipher> {
        let secret = Salt::new(HKDF_SHA256, header).extract(self.0.as_bytes());
        let key = secret.expand(&[], &CHACHA20_POLY1305).map_err(|_| anyhow!("cannot derive a key"))?;
        Ok(Cipher { key: LessSafeKey::new(UnboundKey::from(key)), chunks: 0 })
    }
}

/// The cipher of one file, for its chunks in order.
struct Cipher {
    key: LessSafeKey,
    chunks: u64,
}

impl Cipher {
    fn nonce(&mut self) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&self.chunks.to_le_bytes());
        self.chunks += 1;
        Nonce::assume_unique_for_key(nonce)
    }

    fn seal(&mut self, mut chunk: Vec<u8>) -> Result<Vec<u8>> {
        let nonce = self.nonce();
        self.key
            .seal_in_place_append_tag(nonce, Aad::empty(), &mut chunk)
            .map_err(|_| anyhow!("cannot encrypt"))?;
        Ok(chunk)
    }

    fn open<'a>(&mut self, chunk: &'a mut [u8]) -> Option<&'a mut [u8]> {
        let nonce = self.nonce();
        self.key.open_in_place(nonce, Aad::empty(), chunk).ok()
    }
}

/// Reads `length` bytes, or fewer at the end.
fn read(from: &mut impl Read, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length + TAG);
    from.take(length as u64).read_to_end(&mut bytes).map(|_| bytes)
}

/// The size of the encrypted form of so many bytes.
pub(crate) fn size(plain: u64) -> u64 {
    HEADER as u64 + plain + TAG as u64 * (plain / CHUNK as u64 + 2)
}

/// Encrypts what it reads.
pub(crate) struct Sealer<R> {
    /// None after the last chunk.
    plain: Option<R>,
    cipher: Cipher,
    ready: Vec<u8>,
}

impl<R: Read> Sealer<R> {
    pub(crate) fn new(plain: R, key: &Key) -> Result<Self> {
        let mut salt = [0; SALT];
        SystemRandom::new().fill(&mut salt).map_err(|_| anyhow!("the kernel gives no random numbers"))?;
        let mut ready = [&MAGIC[..], &VERSION, &salt].concat();
        let mut cipher = key.cipher(&ready)?;
        ready.extend(cipher.seal(Vec::new())?);
        Ok(Sealer { plain: Some(plain), cipher, ready })
    }

    /// The next `length` bytes, or fewer at the end.
    pub(crate) fn take(&mut self, length: usize) -> Result<Vec<u8>> {
        while let Some(plain) = self.plain.as_mut().filter(|_| self.ready.len() < length) {
            let chunk = read(plain, CHUNK)?;
            self.plain.take_if(|_| chunk.len() < CHUNK);
            self.ready.extend(self.cipher.seal(chunk)?);
        }
        let rest = self.ready.split_off(length.min(self.ready.len()));
        Ok(std::mem::replace(&mut self.ready, rest))
    }
}

/// Decrypts a file. After an error, what was written must not be used.
pub(crate) fn open(mut sealed: impl Read, key: &Key, mut plain: impl Write) -> Result<()> {
    const DAMAGED: &str = "it is damaged or incomplete: use another snapshot";
    let mut start = read(&mut sealed, HEADER + TAG)?;
    ensure!(start.len() == HEADER + TAG, DAMAGED);
    ensure!(start.starts_with(MAGIC), "it is no encrypted snapshot, so anybody may have put it there");
    ensure!(
        start[MAGIC.len()..].starts_with(&VERSION),
        "it has a later format: use the release that wrote it"
    );
    let (header, tag) = start.split_at_mut(HEADER);
    let mut cipher = key.cipher(header)?;
    ensure!(cipher.open(tag).is_some(), "it was encrypted with another key than that in snapshot-key-file");
    loop {
        let mut chunk = read(&mut sealed, CHUNK + TAG)?;
        let Some(opened) = cipher.open(&mut chunk) else { bail!(DAMAGED) };
        plain.write_all(opened)?;
        if opened.len() < CHUNK {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_testing::Random;

    const KEY: &str = "0123456789abcdefghijklmnopqrstuv";

    fn sealed(plain: &[u8]) -> Vec<u8> {
        let mut sealer = Sealer::new(plain, &Key::new(KEY).unwrap()).unwrap();
        std::iter::repeat_with(|| sealer.take(50_000).unwrap())
            .take_while(|part| !part.is_empty())
            .flatten()
            .collect()
    }

    fn opened(sealed: &[u8], key: &str) -> Result<Vec<u8>, String> {
        let mut plain = Vec::new();
        open(sealed, &Key::new(key).unwrap(), &mut plain).map(|()| plain).map_err(|error| error.to_string())
    }

    #[test]
    fn files_of_all_sizes_come_back_with_their_key_alone() {
        for length in [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK] {
            let plain = Random::new(1).bytes(length);
            let file = sealed(&plain);
            assert!(file.len() as u64 == size(length as u64) && file != sealed(&plain));
            assert!(opened(&file, &format!(" {KEY}\r\n")) == Ok(plain));
            assert!(opened(&file, &KEY.to_uppercase()).unwrap_err().contains("another key"));
        }
        assert!(Key::new("password\n").is_err());
    }

    #[test]
    fn changed_cut_extended_and_reordered_files_are_refused() {
        let mut random = Random::new(2);
        let good = sealed(&random.bytes(2 * CHUNK));
        let (first, step) = (HEADER + TAG, CHUNK + TAG);
        let anywhere = (0..40).map(|_| random.below(good.len()));
        for at in (0..=first).chain([first + step, first + 2 * step]).chain(anywhere) {
            let mut changed = good.clone();
            changed[at] ^= 1;
            assert!(opened(&changed, KEY).is_err() && opened(&good[..at], KEY).is_err(), "{at}");
        }
        let mut reordered = good.clone();
        reordered[first..first + 2 * step].rotate_left(step);
        assert!(opened(&reordered, KEY).is_err() && opened(&[&good[..], &[0]].concat(), KEY).is_err());
    }
}
