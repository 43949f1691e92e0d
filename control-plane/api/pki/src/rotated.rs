//! The CAs and keys that rotations have replaced, and the steps of a rotation.
//!
//! They are one document, so that a step is taken whole or not at all. A new CA has the name of the old one, and a cross-certificate from
//! it: clients that know only the old CA go on accepting the servers.

use super::files::{read, write_file};
use super::issue::{Authority, ca_params};
use super::{CLUSTER_CA, FRONT_PROXY_CA, PEER_CA, Pki, PkiError};
use jiff::Timestamp;
use rcgen::{Issuer, KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;

/// The file in the PKI directory.
pub(crate) const FILE: &str = "rotation.json";
/// Version of the document's format.
const FORMAT: u32 = 1;
/// Stem of the files of the key that signs tokens.
const TOKEN_KEY: &str = "sa";

/// What is rotated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Subject {
    /// The CAs of the cluster, of the front proxy and of the peers.
    Ca,
    /// The key that signs service account tokens.
    TokenKey,
}

impl Subject {
    /// Its name in commands.
    pub fn name(self) -> &'static str {
        match self {
            Subject::Ca => "ca",
            Subject::TokenKey => "token-key",
        }
    }

    /// The stems of its files.
    fn stems(self) -> &'static [&'static str] {
        match self {
            Subject::Ca => &["ca", FRONT_PROXY_CA, PEER_CA],
            Subject::TokenKey => &[TOKEN_KEY],
        }
    }
}

/// How far a rotation has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// Both keys are accepted, and the old one signs.
    Announced,
    /// Both keys are accepted, and the new one signs.
    Signing,
    /// Servers refuse the old key; nodes may still trust it.
    Retired,
}

/// A rotation that has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// What it replaces.
    pub subject: Subject,
    /// How far it has come.
    pub stage: Stage,
}

/// A private key, and for a CA its certificates, in PEM.
#[derive(Clone, Serialize, Deserialize)]
struct Signer {
    key: String,
    certificate: String,
    /// The same name and key, signed by the CA before.
    cross: String,
}

/// The keys for one purpose.
#[derive(Clone, Serialize, Deserialize)]
struct Slot {
    new: Signer,
    /// Present during a rotation.
    old: Option<Signer>,
}

/// The CAs and keys that have been rotated. Whoever has them controls the cluster.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct RotatedKeys {
    format: u32,
    /// Number of the steps of all rotations so far.
    pub version: u64,
    /// The rotation that is not finished.
    pub step: Option<Step>,
    /// By the stems of their files.
    slots: BTreeMap<String, Slot>,
}

impl std::fmt::Debug for RotatedKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RotatedKeys").field("version", &self.version).finish_non_exhaustive()
    }
}

impl RotatedKeys {
    /// Parses the document. The error does not quote it.
    pub fn parse(text: &[u8]) -> Result<Self, &'static str> {
        match serde_json::from_slice::<Self>(text) {
            Ok(keys) if keys.format == FORMAT => Ok(keys),
            _ => Err("it is damaged, or of a later release; use that release, or restore a backup"),
        }
    }

    /// The document.
    pub fn text(&self) -> String {
        serde_json::json!(self).to_string()
    }

    /// Reads the file of a PKI directory; without it, nothing has been rotated.
    pub(crate) fn read(dir: &Path) -> Result<Self, PkiError> {
        let path = dir.join(FILE);
        let Some(text) = read(&path)? else { return Ok(Self::default()) };
        Self::parse(text.as_bytes()).map_err(|why| PkiError::Unusable { path, why: why.to_owned() })
    }

    /// The key that signs, and the other one that is accepted.
    fn signers<'a>(&self, slot: &'a Slot) -> (&'a Signer, Option<&'a Signer>) {
        match (&slot.old, self.step.map(|step| step.stage)) {
            (Some(old), Some(Stage::Announced)) => (old, Some(&slot.new)),
            (Some(old), Some(Stage::Signing)) => (&slot.new, Some(old)),
            _ => (&slot.new, None),
        }
    }

    /// The CA with this stem; none if it has never been rotated.
    pub(crate) fn authority(&self, stem: &str) -> Result<Option<Authority>, PkiError> {
        let Some(slot) = self.slots.get(stem) else { return Ok(None) };
        let (signer, other) = self.signers(slot);
        let old = slot.old.as_ref().filter(|_| other.is_some());
        Ok(Some(Authority {
            pem: signer.certificate.clone(),
            key: KeyPair::from_pem(&signer.key)?,
            cross: signer.cross.clone(),
            trusted: std::iter::once(&slot.new).chain(old).map(|one| one.certificate.as_str()).collect(),
        }))
    }

    /// The usual files of the keys that sign: names, contents and modes.
    pub(crate) fn copies(&self) -> Result<Vec<(String, String, u32)>, PkiError> {
        let mut files = Vec::new();
        for (stem, slot) in &self.slots {
            let signer = self.signers(slot).0;
            files.push((format!("{stem}.key"), signer.key.clone(), 0o600));
            files.push(match stem.as_str() {
                TOKEN_KEY => (format!("{stem}.pub"), KeyPair::from_pem(&signer.key)?.public_key_pem(), 0o644),
                _ => (format!("{stem}.crt"), signer.certificate.clone(), 0o644),
            });
        }
        Ok(files)
    }

    /// During a rotation of the CAs: the new cluster CA, its cross-certificate, and the old one.
    pub fn cluster_ca_change(&self) -> Option<[&str; 3]> {
        let Slot { new, old } = self.slots.get("ca")?;
        Some([&new.certificate, &new.cross, &old.as_ref()?.certificate])
    }
}

impl Pki {
    /// Whether a directory has the key `STEM.key`, or one that a rotation has put in its place.
    pub fn has_key(dir: &Path, stem: &str) -> Result<bool, PkiError> {
        Ok(read(&dir.join(format!("{stem}.key")))?.is_some()
            || RotatedKeys::read(dir)?.slots.contains_key(stem))
    }

    /// The CAs and keys that have been rotated.
    pub fn rotated(&self) -> &RotatedKeys {
        &self.rotated
    }

    /// The accepted keys of tokens, with the one that signs first; empty if the key has never been rotated.
    pub(crate) fn rotated_token_keys(&self) -> Result<Vec<Vec<u8>>, PkiError> {
        let Some(slot) = self.rotated.slots.get(TOKEN_KEY) else { return Ok(Vec::new()) };
        let (signer, other) = self.rotated.signers(slot);
        let der = |one: &Signer| Ok(KeyPair::from_pem(&one.key)?.serialize_der());
        std::iter::once(signer).chain(other).map(der).collect()
    }

    /// The keys after the next step of the rotation that is not finished, or after the first step of one of `subject`.
    pub fn next_step(&self, subject: Subject, now: Timestamp) -> Result<RotatedKeys, PkiError> {
        let mut next =
            RotatedKeys { format: FORMAT, version: self.rotated.version + 1, ..self.rotated.clone() };
        next.step = match self.rotated.step {
            None => {
                for stem in subject.stems() {
                    next.slots.insert((*stem).to_owned(), self.successor(stem, now)?);
                }
                Some(Step { subject, stage: Stage::Announced })
            }
            Some(step @ Step { stage: Stage::Announced, .. }) => Some(Step { stage: Stage::Signing, ..step }),
            Some(step @ Step { stage: Stage::Signing, .. }) => Some(Step { stage: Stage::Retired, ..step }),
            Some(Step { stage: Stage::Retired, .. }) => {
                next.slots.values_mut().for_each(|slot| slot.old = None);
                None
            }
        };
        Ok(next)
    }

    /// The present key with this stem, and a new one.
    fn successor(&self, stem: &str, now: Timestamp) -> Result<Slot, PkiError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let bare = |key: &KeyPair| Signer {
            key: key.serialize_pem(),
            certificate: String::new(),
            cross: String::new(),
        };
        if stem == TOKEN_KEY {
            let old = KeyPair::try_from(self.service_account_key()?)?;
            return Ok(Slot { new: bare(&key), old: Some(bare(&old)) });
        }
        let own;
        let (old, name) = if stem == "ca" {
            (&self.ca, CLUSTER_CA)
        } else {
            own = self.own_authority(stem, now)?;
            (&own, stem)
        };
        let mut params = ca_params(name, now)?;
        let certificate = params.self_signed(&key)?.pem();
        // Both certificates have the same issuer by name, so their serial numbers and the identifier of the key tell them apart.
        let digest = ring::digest::digest(&ring::digest::SHA256, key.der_bytes());
        params.serial_number = Some(digest.as_ref().iter().take(16).copied().collect::<Vec<u8>>().into());
        params.use_authority_key_identifier_extension = true;
        let cross = params.signed_by(&key, &Issuer::from_ca_cert_pem(&old.pem, &old.key)?)?.pem();
        let old = Signer { certificate: old.pem.clone(), cross: old.cross.clone(), ..bare(&old.key) };
        Ok(Slot { new: Signer { certificate, cross, ..bare(&key) }, old: Some(old) })
    }

    /// Writes later keys to the directory, and opens it again.
    pub(crate) fn adopt(&self, keys: &RotatedKeys) -> Result<Pki, PkiError> {
        write_file(&self.dir.join(FILE), keys.text().as_bytes(), 0o600)?;
        let adopted = self.reopen()?;
        adopted.write_copies()?;
        Ok(adopted)
    }

    /// Writes the rotated keys that sign to their usual files, which other programs read. A crash may have left these
    /// outdated.
    pub fn write_copies(&self) -> Result<(), PkiError> {
        for (name, text, mode) in self.rotated.copies()? {
            let path = self.dir.join(name);
            if read(&path)?.as_ref() != Some(&text) {
                write_file(&path, text.as_bytes(), mode)?;
            }
        }
        Ok(())
    }
}
