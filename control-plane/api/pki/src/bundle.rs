//! The files that all servers of a cluster have in common.

use super::files::{make_dir, read, write_file};
use super::{FRONT_PROXY_CA, PEER_CA, Pki, PkiError, RotatedKeys, issue, rotated};
use jiff::Timestamp;
use rcgen::KeyPair;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;

/// The files in the order in which they are written. The cluster CA is last, so that an incomplete directory has none.
const FILES: [&str; 7] =
    ["sa.key", "front-proxy-ca.key", "front-proxy-ca.crt", "peer-ca.key", "peer-ca.crt", "ca.key", "ca.crt"];

/// What a server needs from another one to join its cluster: the CAs with their keys, and the key that signs service-account
/// tokens. Whoever has it controls the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PkiBundle(BTreeMap<String, String>);

impl std::fmt::Debug for PkiBundle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PkiBundle(..)")
    }
}

impl Pki {
    /// Reads what another server needs to join the cluster. CAs and keys that are missing are created.
    pub fn export(&self, now: Timestamp) -> Result<PkiBundle, PkiError> {
        self.service_account_key()?;
        self.own_authority(FRONT_PROXY_CA, now)?;
        self.own_authority(PEER_CA, now)?;
        let mut files = BTreeMap::new();
        for name in FILES {
            let path = self.dir.join(name);
            let Some(text) = read(&path)? else {
                let why = "the file is missing; restore it from a backup".to_owned();
                return Err(PkiError::Unusable { path, why });
            };
            files.insert(name.to_owned(), text);
        }
        // After the others, which a rotation writes last.
        let keys = RotatedKeys::read(&self.dir)?;
        if keys.version > 0 {
            let copies = keys.copies()?.into_iter().filter(|(name, ..)| FILES.contains(&name.as_str()));
            files.extend(copies.map(|(name, text, _)| (name, text)));
            files.insert(rotated::FILE.to_owned(), keys.text());
        }
        Ok(PkiBundle(files))
    }
}

impl PkiBundle {
    /// Writes the files to the PKI directory `dir` of a server that joins the cluster, with mode 0600. After a crash or an error it
    /// can be repeated.
    ///
    /// # Errors
    /// If the directory has a CA or a key of another cluster; then nothing is changed. Also if the bundle is invalid, or a file
    /// cannot be read or written.
    pub fn install(&self, dir: &Path) -> Result<(), PkiError> {
        self.check()?;
        make_dir(dir)?;
        for name in FILES {
            let path = dir.join(name);
            if read(&path)?.is_some_and(|text| Some(&text) != self.0.get(name)) {
                return Err(PkiError::OtherCluster(path));
            }
        }
        if let Some(text) = self.0.get(rotated::FILE) {
            write_file(&dir.join(rotated::FILE), text.as_bytes(), 0o600)?;
        }
        for name in FILES {
            write_file(&dir.join(name), self.text(name)?.as_bytes(), 0o600)?;
        }
        Ok(())
    }

    fn text(&self, name: &str) -> Result<&str, PkiError> {
        let text = self.0.get(name).map(String::as_str);
        text.ok_or_else(|| PkiError::InvalidBundle(format!("{name} is missing")))
    }

    /// Checks that every file is there and every key is valid and belongs to its certificate.
    fn check(&self) -> Result<(), PkiError> {
        if let Some(Err(why)) = self.0.get(rotated::FILE).map(|text| RotatedKeys::parse(text.as_bytes())) {
            return Err(PkiError::InvalidBundle(format!("{}: {why}", rotated::FILE)));
        }
        for name in FILES {
            let text = self.text(name)?;
            let Some(stem) = name.strip_suffix(".key") else { continue };
            let key = KeyPair::from_pem(text)
                .map_err(|error| PkiError::InvalidBundle(format!("{name}: {error}")))?;
            if stem != "sa" && !issue::matches_key(self.text(&format!("{stem}.crt"))?, &key) {
                return Err(PkiError::InvalidBundle(format!("{stem}.crt does not match {name}")));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::ServingNames;
    use super::*;
    use rustls::client::danger::ServerCertVerifier;
    use rustls_pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject};
    use std::os::unix::fs::PermissionsExt;
    use std::sync::Arc;

    fn now() -> Timestamp {
        Timestamp::now()
    }

    /// Whether a server with this identity accepts one with the other, as client and as server.
    fn accepts(own: &skep_transport::Identity, other: &skep_transport::Identity) -> [bool; 2] {
        let parse = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let (leaf, time) = (parse(&other.cert_pem), UnixTime::now());
        let as_client =
            crate::tls::client_verifier(&own.ca_pem).unwrap().verify_client_cert(&leaf, &[], time);
        let mut roots = rustls::RootCertStore::empty();
        roots.add(parse(&own.ca_pem)).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = rustls::client::WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider);
        let name = ServerName::try_from(skep_transport::SERVER_NAME).unwrap();
        let as_server = builder.build().unwrap().verify_server_cert(&leaf, &[], &name, &[], time);
        [as_client.is_ok(), as_server.is_ok()]
    }

    #[test]
    fn a_joined_server_has_the_same_cas_and_a_certificate_that_its_peers_accept() {
        let dir = tempfile::tempdir().unwrap();
        let first = Pki::open_or_create(&dir.path().join("1"), now()).unwrap();
        let sent = serde_json::to_string(&first.export(now()).unwrap()).unwrap();
        let bundle: PkiBundle = serde_json::from_str(&sent).unwrap();
        assert!(sent.contains("PRIVATE KEY") && !format!("{bundle:?}").contains("PRIVATE KEY"));

        let joined = dir.path().join("2/pki");
        bundle.install(&joined).unwrap();
        for name in FILES {
            let mode = std::fs::metadata(joined.join(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{name}");
        }
        let second = Pki::open_or_create(&joined, now()).unwrap();
        assert_eq!(second.export(now()).unwrap(), bundle);
        assert_eq!(second.service_account_key().unwrap(), first.service_account_key().unwrap());
        let (near, far) = (first.peer(now()).unwrap(), second.peer(now()).unwrap());
        assert_ne!(near.key_pem, far.key_pem);
        assert_eq!((accepts(&near, &far), accepts(&far, &near)), ([true; 2], [true; 2]));

        // Certificates of the cluster CA are for others.
        let mut names = ServingNames::default();
        names.add(skep_transport::SERVER_NAME);
        let node = first.server("system:node:n1", &names, now()).unwrap();
        let node = skep_transport::Identity { cert_pem: node.cert_pem, ..near.clone() };
        assert_eq!(accepts(&near, &node), [false; 2]);
    }

    #[test]
    fn an_interrupted_installation_is_completed_by_the_next_one() {
        let dir = tempfile::tempdir().unwrap();
        let bundle = Pki::open_or_create(&dir.path().join("1"), now()).unwrap().export(now()).unwrap();
        for count in 0..FILES.len() {
            let joined = dir.path().join(format!("joined-{count}"));
            make_dir(&joined).unwrap();
            for name in &FILES[..count] {
                write_file(&joined.join(name), bundle.text(name).unwrap().as_bytes(), 0o600).unwrap();
            }
            assert!(
                matches!(Pki::open(&joined), Err(PkiError::NoCa(_))),
                "{count} files are no PKI directory"
            );
            bundle.install(&joined).unwrap();
            assert_eq!(Pki::open(&joined).unwrap().export(now()).unwrap(), bundle);
        }
    }

    #[test]
    fn a_server_of_another_cluster_keeps_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let bundle = Pki::open_or_create(&dir.path().join("1"), now()).unwrap().export(now()).unwrap();
        let other = dir.path().join("2");
        let before = Pki::open_or_create(&other, now()).unwrap().ca_pem().to_owned();
        let why = bundle.install(&other).unwrap_err().to_string();
        assert!(why.contains("ca.key belongs to another cluster"), "{why}");
        assert_eq!(Pki::open(&other).unwrap().ca_pem(), before);
        assert!(!other.join("sa.key").exists(), "nothing is written before all files are checked");
    }

    #[test]
    fn damaged_bundles_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let bundle = Pki::open_or_create(&dir.path().join("1"), now()).unwrap().export(now()).unwrap();
        let joined = dir.path().join("2");
        for (name, text, wanted) in [
            ("ca.crt", None, "ca.crt is missing"),
            ("sa.key", Some("x"), "sa.key: "),
            ("peer-ca.crt", Some(bundle.text("ca.crt").unwrap()), "peer-ca.crt does not match peer-ca.key"),
        ] {
            let mut damaged = bundle.clone();
            damaged.0.remove(name);
            damaged.0.extend(text.map(|text| (name.to_owned(), text.to_owned())));
            let why = damaged.install(&joined).unwrap_err().to_string();
            assert!(why.contains(wanted), "{why}");
        }
        assert!(!joined.exists());
    }
}
