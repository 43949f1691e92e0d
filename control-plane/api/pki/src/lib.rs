//! The cluster's certificates and keys, stored in one directory.
//!
//! | file | content | replaced |
//! |---|---|---|
//! | `ca.key`, `ca.crt` | the cluster CA: signs every client and serving certificate | by a rotation |
//! | `apiserver.key`, `.crt` | serving certificate | at two thirds of its lifetime, and at a start with other names or another CA |
//! | `apiserver-kubelet-client.key`, `.crt` | client certificate for node agents | at two thirds of its lifetime |
//! | `front-proxy-ca.key`, `.crt` | the front-proxy CA: signs only the next certificate | by a rotation |
//! | `front-proxy-client.key`, `.crt` | client certificate for aggregated API servers | at two thirds of its lifetime |
//! | `sa.key`, `sa.pub` | signs service-account tokens | by a rotation |
//! | `peer-ca.key`, `.crt` | the peer CA: signs only the next certificate, of each server | by a rotation |
//! | `peer.key`, `.crt` | certificate for connections between servers, for both ends | at two thirds of its lifetime |
//! | `rotation.json` | all CAs and keys that were ever rotated ([`RotatedKeys`]); their files above are then copies | at each step of a rotation |
//!
//! The files for peers exist only in clusters with several servers. All servers have the same CAs and the same `sa.key`
//! ([`PkiBundle`]); the other files are each server's own.
//!
//! A certificate that is not valid yet, because the clock was ahead when it was issued, is replaced, too. A CA is valid at least from 2026
//! to 2035, whatever the clock says when it is created.
//!
//! Keys are ECDSA P-256 with mode 0600. Files are replaced atomically, keys before their certificates, so the next start can
//! recover from a crash.

mod bundle;
pub mod files;
mod issue;
pub mod kubeconfig;
mod renewal;
mod rotated;
mod sign;
#[cfg(test)]
mod tests;
pub mod tls;
mod user;

pub use bundle::PkiBundle;
pub use issue::{Identity, ServingNames};
pub use kubeconfig::{AdminKubeconfig, administrator_group, kubeconfig, node_credentials};
pub use renewal::{Authorities, RenewalError, ServerCertificates};
pub use rotated::{RotatedKeys, Stage, Step, Subject};

use files::{read, read_pair, write_file};
use issue::{Authority, Purpose, Request, ca_params, issue_leaf};
use jiff::Timestamp;
use rcgen::{ExtendedKeyUsagePurpose, KeyPair, PKCS_ECDSA_P256_SHA256};
use std::path::{Path, PathBuf};
pub use user::certificate_user;

/// User of the API server at node agents. It has no group, and the API server itself does not accept it.
pub const KUBELET_CLIENT: &str = "kube-apiserver-kubelet-client";
/// The group whose members may do everything, whatever roles there are.
pub const MASTERS: &str = "system:masters";
/// Common name of the API server's certificate for aggregated API servers.
pub const FRONT_PROXY_CLIENT: &str = "front-proxy-client";
/// Common name of the cluster CA.
const CLUSTER_CA: &str = "kubernetes";
/// Common name of the front-proxy CA, and the stem of its files.
const FRONT_PROXY_CA: &str = "front-proxy-ca";
/// Common name of the peer CA, and the stem of its files.
const PEER_CA: &str = "peer-ca";

/// Why certificates could not be issued or read.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// Reading or writing a file failed.
    #[error("cannot {action} {path}: {source}{}", remedy(source))]
    Io {
        /// `create`, `read`, `write` or `sync`.
        action: &'static str,
        /// Which file.
        path: PathBuf,
        /// The error.
        source: std::io::Error,
    },
    /// A file has invalid content.
    #[error("{path} cannot be used: {why}")]
    Unusable {
        /// Which file.
        path: PathBuf,
        /// The reason.
        why: String,
    },
    /// The directory contains no CA.
    #[error(
        "{0} contains no cluster CA: pass the data directory of the server, or start skep-server once to create the CA"
    )]
    NoCa(PathBuf),
    /// Issuing a certificate failed.
    #[error("cannot issue a certificate: {0}")]
    Issue(#[from] rcgen::Error),
    /// The request cannot be granted.
    #[error("cannot issue a certificate: {0}")]
    Refused(&'static str),
    /// A name that certificates do not allow.
    #[error("invalid {what} {text:?}: {why}")]
    InvalidName {
        /// Which name.
        what: &'static str,
        /// The text given.
        text: String,
        /// What is allowed.
        why: &'static str,
    },
    /// What another server sent is incomplete or damaged.
    #[error(
        "the other server sent certificates and keys that cannot be used: {0}; try again, with the same release on both servers"
    )]
    InvalidBundle(String),
    /// The directory belongs to another cluster.
    #[error(
        "{0} belongs to another cluster, so this server cannot join: use an empty data directory; remove the old one only if its \
         objects are not needed any more"
    )]
    OtherCluster(PathBuf),
}

/// What to do about an I/O error, where that is known.
fn remedy(error: &std::io::Error) -> &'static str {
    match error.kind() {
        std::io::ErrorKind::PermissionDenied => {
            "; run the command as the owner of the data directory, usually root"
        }
        _ => "",
    }
}

/// The cluster CA and its directory, as they were when they were opened.
pub struct Pki {
    dir: PathBuf,
    ca: Authority,
    rotated: RotatedKeys,
}

impl std::fmt::Debug for Pki {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pki").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl Pki {
    /// Opens the CA in `dir`, creating directory and CA if missing.
    pub fn open_or_create(dir: &Path, now: Timestamp) -> Result<Pki, PkiError> {
        files::make_dir(dir)?;
        create_authority(dir, "ca", CLUSTER_CA, now)?;
        Pki::open(dir)
    }

    /// Opens the existing CA in `dir`.
    pub fn open(dir: &Path) -> Result<Pki, PkiError> {
        let rotated = RotatedKeys::read(dir)?;
        Ok(Pki { dir: dir.to_owned(), ca: open_authority(dir, &rotated, "ca")?, rotated })
    }

    /// Opens the directory again, in which a rotation may have replaced keys.
    pub fn reopen(&self) -> Result<Pki, PkiError> {
        Pki::open(&self.dir)
    }

    /// The certificate of the CA, in PEM; during a rotation, the new and the old one.
    pub fn ca_pem(&self) -> &str {
        &self.ca.trusted
    }

    /// The serving certificate for `names`: the existing one if it can still be used, otherwise a new one.
    pub fn serving(&self, names: &ServingNames, now: Timestamp) -> Result<Identity, PkiError> {
        let request = Request::serving("kube-apiserver", names)?;
        self.load_or_issue("apiserver", &request, &self.ca, now)
    }

    /// The client certificate for node agents.
    pub fn kubelet_client(&self, now: Timestamp) -> Result<Identity, PkiError> {
        let request = Request::client(KUBELET_CLIENT, &[])?;
        self.load_or_issue("apiserver-kubelet-client", &request, &self.ca, now)
    }

    /// The certificate of the front-proxy CA, in PEM; the CA is created if missing. A client with a certificate of this CA may name
    /// the user of its requests.
    pub fn front_proxy_ca_pem(&self, now: Timestamp) -> Result<String, PkiError> {
        Ok(self.own_authority(FRONT_PROXY_CA, now)?.trusted)
    }

    /// The client certificate for aggregated API servers.
    pub fn front_proxy_client(&self, now: Timestamp) -> Result<Identity, PkiError> {
        let authority = self.own_authority(FRONT_PROXY_CA, now)?;
        let request = Request::client(FRONT_PROXY_CLIENT, &[])?;
        self.load_or_issue(FRONT_PROXY_CLIENT, &request, &authority, now)
    }

    /// The certificate for connections between servers, with the peer CA, which is created if missing.
    pub fn peer(&self, now: Timestamp) -> Result<skep_transport::Identity, PkiError> {
        let authority = self.own_authority(PEER_CA, now)?;
        let request = Request::peer(skep_transport::SERVER_NAME)?;
        let Identity { cert_pem, key_pem } = self.load_or_issue("peer", &request, &authority, now)?;
        Ok(skep_transport::Identity { cert_pem, key_pem, ca_pem: authority.trusted })
    }

    /// A CA for a purpose of its own, which is created if missing. `name` is its common name and the stem of its files.
    fn own_authority(&self, name: &str, now: Timestamp) -> Result<Authority, PkiError> {
        create_authority(&self.dir, name, name, now)?;
        open_authority(&self.dir, &self.rotated, name)
    }

    /// Issues a client certificate without storing it.
    pub fn client(&self, user: &str, groups: &[String], now: Timestamp) -> Result<Identity, PkiError> {
        issue_leaf(&self.ca, &Request::client(user, groups)?, now)
    }

    /// Issues a certificate that permits everything, for skep-server's own requests. It cannot be revoked, so it is never stored.
    pub fn superuser(&self, now: Timestamp) -> Result<Identity, PkiError> {
        self.client("skep-server", &[MASTERS.to_owned()], now)
    }

    /// Issues a serving certificate without storing it.
    pub fn server(
        &self,
        common_name: &str,
        names: &ServingNames,
        now: Timestamp,
    ) -> Result<Identity, PkiError> {
        issue_leaf(&self.ca, &Request::serving(common_name, names)?, now)
    }

    /// The key that signs service account tokens, as PKCS#8 DER.
    pub fn service_account_key(&self) -> Result<Vec<u8>, PkiError> {
        if let Some(key) = self.rotated_token_keys()?.into_iter().next() {
            return Ok(key);
        }
        let (path, public) = (self.dir.join("sa.key"), self.dir.join("sa.pub"));
        let published = read(&public)?;
        if read(&path)?.is_none() {
            if published.is_some() {
                let why = "the file is missing; restore it from a backup, or remove sa.pub to get a new key, which makes \
                           all service account tokens invalid";
                return Err(PkiError::Unusable { path, why: why.to_owned() });
            }
            let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
            write_file(&path, key.serialize_pem().as_bytes(), 0o600)?;
        }
        let key = load_key(&path)?;
        if published != Some(key.public_key_pem()) {
            write_file(&public, key.public_key_pem().as_bytes(), 0o644)?;
        }
        Ok(key.serialize_der())
    }

    /// All keys whose tokens are accepted, as PKCS#8 DER. The first one signs.
    pub fn service_account_keys(&self) -> Result<Vec<Vec<u8>>, PkiError> {
        let rotated = self.rotated_token_keys()?;
        if rotated.is_empty() { Ok(vec![self.service_account_key()?]) } else { Ok(rotated) }
    }

    /// The stored certificate if it can still be used, otherwise a new one of `authority`.
    fn load_or_issue(
        &self,
        stem: &str,
        request: &Request,
        authority: &Authority,
        now: Timestamp,
    ) -> Result<Identity, PkiError> {
        let (key_path, crt_path) =
            (self.dir.join(format!("{stem}.key")), self.dir.join(format!("{stem}.crt")));
        if let Some(found) = read_pair(&crt_path, &key_path)?
            && issue::is_current(&found, request, &authority.pem, now)
        {
            return Ok(found);
        }
        let made = issue_leaf(authority, request, now)?;
        write_file(&key_path, made.key_pem.as_bytes(), 0o600)?;
        write_file(&crt_path, made.cert_pem.as_bytes(), 0o644)?;
        Ok(made)
    }
}

/// Creates the CA `STEM.key` and `STEM.crt`, or the part of it that a crash left out.
fn create_authority(dir: &Path, stem: &str, name: &str, now: Timestamp) -> Result<(), PkiError> {
    let (key_path, crt_path) = (dir.join(format!("{stem}.key")), dir.join(format!("{stem}.crt")));
    if read(&key_path)?.is_none() {
        if read(&crt_path)?.is_some() {
            let why = format!("its key {stem}.key is missing; restore it from a backup");
            return Err(PkiError::Unusable { path: crt_path, why });
        }
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        write_file(&key_path, key.serialize_pem().as_bytes(), 0o600)?;
    }
    if read(&crt_path)?.is_none() {
        let key = load_key(&key_path)?;
        let pem = ca_params(name, now)?.self_signed(&key)?.pem();
        write_file(&crt_path, pem.as_bytes(), 0o644)?;
    }
    Ok(())
}

/// Opens the CA `STEM.key` and `STEM.crt`, or the one that a rotation has put in its place.
fn open_authority(dir: &Path, rotated: &RotatedKeys, stem: &str) -> Result<Authority, PkiError> {
    let path = dir.join(format!("{stem}.crt"));
    let Some(pem) = read(&path)? else { return Err(PkiError::NoCa(dir.to_owned())) };
    if let Some(authority) = rotated.authority(stem)? {
        return Ok(authority);
    }
    let key = load_key(&dir.join(format!("{stem}.key")))?;
    if !issue::matches_key(&pem, &key) {
        let why = format!("it does not match {stem}.key; restore both from the same backup");
        return Err(PkiError::Unusable { path, why });
    }
    Ok(Authority { trusted: pem.clone(), pem, key, cross: String::new() })
}

fn load_key(path: &Path) -> Result<KeyPair, PkiError> {
    let unusable = |why: String| PkiError::Unusable { path: path.to_owned(), why };
    let pem = read(path)?.ok_or_else(|| unusable("the file is missing; restore it from a backup".into()))?;
    KeyPair::from_pem(&pem).map_err(|e| unusable(format!("{e}; restore it from a backup")))
}

impl Purpose {
    fn extended(self) -> Vec<ExtendedKeyUsagePurpose> {
        match self {
            Purpose::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
            Purpose::Server => vec![ExtendedKeyUsagePurpose::ServerAuth],
            Purpose::Peer => vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth],
        }
    }
}
