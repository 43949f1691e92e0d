//! Files with the node's certificates and keys: replaced atomically, certificate and key together.

use super::plan::Certificate;
use anyhow::{Context as _, anyhow, bail};
use base64::{Engine, engine::general_purpose::STANDARD};
use rcgen::{KeyPair, PublicKeyData as _};
use rustls_pki_types::{PrivateKeyDer, pem::PemObject};
use serde_json::{Value, json};
use skep_base::file::{self, Durability};
use skep_client::{Config, Credentials, text};
use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// A certificate and its private key, both in PEM.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) certificate: String,
    pub(crate) key: String,
}

impl Identity {
    /// Whether the private key belongs to the certificate.
    pub(super) fn is_pair(&self) -> bool {
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes());
        let Some(key) = key.ok().and_then(|key| KeyPair::try_from(&key).ok()) else { return false };
        Certificate::from_pem(self.certificate.as_bytes()).is_ok_and(|it| it.public_key == key.der_bytes())
    }
}

/// Writes the temporary file, with the owner and mode of the file it will replace, or else with `mode`.
fn write_temporary(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let new = file::unfinished(path);
    let _ = fs::remove_file(&new);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
    file.write_all(text.as_bytes())?;
    let mode = match fs::metadata(path) {
        Ok(old) => {
            std::os::unix::fs::fchown(&file, Some(old.uid()), Some(old.gid()))?;
            old.mode() & 0o777
        }
        Err(_) => mode,
    };
    file.set_permissions(Permissions::from_mode(mode))?;
    file.sync_all()
}

fn advice(path: &Path) -> String {
    format!("cannot write {}; make its directory writable for the agent", path.display())
}

/// Replaces a file atomically, also in case of a crash.
pub(super) fn replace(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    write_temporary(path, text, mode)
        .and_then(|()| file::commit(path, Durability::New))
        .with_context(|| advice(path))
}

/// Replaces a certificate and its key. [`finish_pair`] completes a replacement that a crash interrupted.
pub(super) fn replace_pair(certificate: &Path, key: &Path, identity: &Identity) -> anyhow::Result<()> {
    if certificate == key {
        return replace(key, &format!("{}{}", identity.certificate, identity.key), 0o600);
    }
    if key.exists() && !is_pair(certificate, key)? {
        // It may be the only copy of a key that the agent did not create.
        fs::rename(key, key.with_added_extension("old")).with_context(|| advice(key))?;
    }
    write_temporary(certificate, &identity.certificate, 0o644).with_context(|| advice(certificate))?;
    replace(key, &identity.key, 0o600)?;
    file::commit(certificate, Durability::New).with_context(|| advice(certificate))
}

/// Contents of a file; `None` if it does not exist.
fn read(path: &Path) -> anyhow::Result<Option<String>> {
    match fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Whether both files exist and belong together.
fn is_pair(certificate: &Path, key: &Path) -> anyhow::Result<bool> {
    let (Some(certificate), Some(key)) = (read(certificate)?, read(key)?) else { return Ok(false) };
    Ok(Identity { certificate, key }.is_pair())
}

/// The certificate in a file and whether `key` contains its private key; `None` if the file is missing or
/// damaged.
pub(super) fn serving_certificate(
    certificate: &Path,
    key: &Path,
) -> anyhow::Result<Option<(Certificate, bool)>> {
    let Some(text) = read(certificate)? else { return Ok(None) };
    let Ok(found) = Certificate::from_pem(text.as_bytes()) else { return Ok(None) };
    Ok(Some((found, is_pair(certificate, key)?)))
}

/// Completes a replacement that was interrupted after the key was written.
pub(super) fn finish_pair(certificate: &Path, key: &Path) -> anyhow::Result<()> {
    if !is_pair(certificate, key)? && is_pair(&file::unfinished(certificate), key)? {
        file::commit(certificate, Durability::New).with_context(|| advice(certificate))?;
    }
    Ok(())
}

/// The client certificate in a kubeconfig; `None` if the file does not exist or has other credentials.
pub(super) fn client_certificate(kubeconfig: &Path) -> anyhow::Result<Option<Certificate>> {
    if !kubeconfig.exists() {
        return Ok(None);
    }
    match Config::from_file(kubeconfig)?.credentials {
        Credentials::Certificate { certificate, .. } => match Certificate::from_pem(&certificate) {
            Ok(certificate) => Ok(Some(certificate)),
            Err(why) => bail!("cannot parse the client certificate in {}: {why}", kubeconfig.display()),
        },
        _ => Ok(None),
    }
}

/// The current context of a kubeconfig, with another user and certificate.
pub(super) fn with_user(kubeconfig: &Path, user: &str, identity: &Identity) -> anyhow::Result<String> {
    let mut tree = current_context(kubeconfig, &Config::from_file(kubeconfig)?.certificate_authority)?;
    tree["contexts"][0]["context"]["user"] = user.into();
    tree["users"] = json!([{"name": user, "user": {
        "client-certificate-data": STANDARD.encode(&identity.certificate),
        "client-key-data": STANDARD.encode(&identity.key),
    }}]);
    Ok(String::from_utf8(skep_object::yaml::document(&tree))?)
}

/// The current context of a kubeconfig, with other CAs.
pub(super) fn with_authority(kubeconfig: &Path, authority: &[u8]) -> anyhow::Result<String> {
    Ok(String::from_utf8(skep_object::yaml::document(&current_context(kubeconfig, authority)?))?)
}

/// A kubeconfig without its other contexts and clusters, and with these CAs.
fn current_context(kubeconfig: &Path, authority: &[u8]) -> anyhow::Result<Value> {
    let text = text::read(kubeconfig)?;
    let tree = text::parse::<Value>(&text);
    let mut tree = tree.map_err(|why| anyhow!("{} is not a kubeconfig: {why}", kubeconfig.display()))?;
    let current = tree["current-context"].clone();
    let named = |list: &Value, name: &Value| {
        let list = list.as_array();
        list.and_then(|list| list.iter().find(|entry| entry["name"] == *name)).cloned()
    };
    let context = named(&tree["contexts"], &current).context("the kubeconfig has no current context")?;
    let mut cluster = named(&tree["clusters"], &context["context"]["cluster"])
        .context("the current context of the kubeconfig has no cluster")?;
    // A relative path would be resolved against the directory of the new file.
    cluster["cluster"]["certificate-authority-data"] = STANDARD.encode(authority).into();
    if let Some(cluster) = cluster["cluster"].as_object_mut() {
        cluster.remove("certificate-authority");
    }
    tree["contexts"] = json!([context]);
    tree["clusters"] = json!([cluster]);
    Ok(tree)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(name: &str) -> Identity {
        let key = KeyPair::generate().unwrap();
        let certificate =
            rcgen::CertificateParams::new([name.to_owned()]).unwrap().self_signed(&key).unwrap();
        Identity { certificate: certificate.pem(), key: key.serialize_pem() }
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn crash_between_key_and_certificate_loses_neither() {
        let dir = tempfile::tempdir().unwrap();
        let (certificate, key) = (dir.path().join("tls.crt"), dir.path().join("tls.key"));
        let (old, new) = (identity("old"), identity("new"));
        finish_pair(&certificate, &key).unwrap();
        replace_pair(&certificate, &key, &old).unwrap();
        assert_eq!((mode(&certificate), mode(&key)), (0o644, 0o600));
        let read = || {
            assert!(is_pair(&certificate, &key).unwrap());
            fs::read_to_string(&certificate).unwrap()
        };

        // Before the key is replaced the old pair stays valid, however much of the new certificate is written.
        fs::write(file::unfinished(&certificate), &new.certificate[..100]).unwrap();
        finish_pair(&certificate, &key).unwrap();
        assert_eq!(read(), old.certificate);

        // Afterwards the new pair is completed.
        write_temporary(&certificate, &new.certificate, 0o644).unwrap();
        replace(&key, &new.key, 0o600).unwrap();
        assert!(!is_pair(&certificate, &key).unwrap());
        finish_pair(&certificate, &key).unwrap();
        assert_eq!(read(), new.certificate);
    }

    #[test]
    fn key_without_certificate_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (certificate, key) = (dir.path().join("tls.crt"), dir.path().join("tls.key"));
        fs::write(&key, "precious").unwrap();
        replace_pair(&certificate, &key, &identity("new")).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join("tls.key.old")).unwrap(), "precious");
        assert!(is_pair(&certificate, &key).unwrap());
    }

    #[test]
    fn certificate_and_key_in_one_file() {
        let dir = tempfile::tempdir().unwrap();
        let both = dir.path().join("tls.pem");
        replace_pair(&both, &both, &identity("a")).unwrap();
        assert!(is_pair(&both, &both).unwrap());
        assert_eq!(mode(&both), 0o600);
    }

    #[test]
    fn replacing_keeps_mode_and_leaves_no_temporary_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dns.kubeconfig");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        replace(&path, "new", 0o600).unwrap();
        assert_eq!((fs::read_to_string(&path).unwrap().as_str(), mode(&path)), ("new", 0o640));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        let error = replace(&dir.path().join("none/x"), "", 0o600).unwrap_err().to_string();
        assert!(error.contains("none/x; make its directory writable"), "{error}");
    }

    #[test]
    fn new_kubeconfig_has_the_same_server() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("kubeconfig"), dir.path().join("dns.kubeconfig"));
        fs::write(dir.path().join("ca.crt"), "authority").unwrap();
        let text = "current-context: c\ncontexts: [{name: c, context: {cluster: k, user: u}}]\n\
            clusters: [{name: k, cluster: {server: 'https://10.0.0.1:6443', tls-server-name: x, certificate-authority: ca.crt}}]\n\
            users: [{name: u, user: {token: t}}]\n";
        // As an editor on Windows writes it.
        let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(&from, utf16).unwrap();
        assert!(client_certificate(&from).unwrap().is_none() && client_certificate(&to).unwrap().is_none());
        let identity = identity("a");
        let text = with_user(&from, "skep:dns:n1", &identity).unwrap();
        assert!(text.contains("tls-server-name: x"), "{text}");
        replace(&to, &text, 0o600).unwrap();
        let config = Config::from_file(&to).unwrap();
        assert_eq!(config.server, "https://10.0.0.1:6443");
        assert_eq!(config.certificate_authority, b"authority");
        let (certificate, key) = (identity.certificate.into_bytes(), identity.key.into_bytes());
        assert_eq!(config.credentials, Credentials::Certificate { certificate, key });
        assert!(client_certificate(&to).unwrap().is_some());
    }
}
