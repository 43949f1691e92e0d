//! Writes kubeconfig files and node credentials.

use super::files::{make_dir, read, write_file};
use super::issue::{Request, is_current};
use super::{Identity, Pki, PkiError, ServingNames};
use crate::certificate_user;
use base64::{Engine, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer, pem::PemObject};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use yasna::Tag;

/// User of the administrator's kubeconfig.
const ADMIN: &str = "kubernetes-admin";
/// The current context of all kubeconfigs.
const CONTEXT: &str = "skep";

/// The file of the administrator's kubeconfig, and its servers.
#[derive(Clone, Debug)]
pub struct AdminKubeconfig {
    path: PathBuf,
    /// Name and URL of each context.
    contexts: Vec<(&'static str, String)>,
}

impl AdminKubeconfig {
    /// A file whose current context has the URL `server`.
    pub fn new(path: PathBuf, server: &str) -> Self {
        AdminKubeconfig { path, contexts: vec![(CONTEXT, server.to_owned())] }
    }

    /// Adds a context with another URL.
    #[must_use]
    pub fn with_context(mut self, name: &'static str, server: &str) -> Self {
        self.contexts.push((name, server.to_owned()));
        self
    }

    /// The group of the certificate in the file; none if the file cannot be read.
    pub(crate) fn group(&self) -> Option<String> {
        administrator_group(&self.path)
    }

    /// Writes the file for `group`, unless it is current. Returns whether it was written.
    pub(crate) fn write(&self, pki: &Pki, group: String, now: Timestamp) -> Result<bool, PkiError> {
        let groups = [group];
        let request = Request::client(ADMIN, &groups)?;
        // A file that cannot be read is replaced.
        let before = read(&self.path).ok().flatten().unwrap_or_default();
        let identity = match embedded(&before).filter(|found| is_current(found, &request, &pki.ca.pem, now)) {
            Some(found) => found,
            None => pki.client(ADMIN, &groups, now)?,
        };
        let text = render(pki.ca_pem(), &self.contexts, ADMIN, &identity);
        if text != before {
            write_file(&self.path, text.as_bytes(), 0o600)?;
        }
        Ok(text != before)
    }
}

/// A kubeconfig with embedded certificates, and with a cluster and a context for each name and URL.
fn render(ca_pem: &str, servers: &[(&str, String)], user: &str, identity: &Identity) -> String {
    // JSON strings are valid YAML, so names are quoted safely.
    let quoted = |text: &str| serde_json::Value::from(text).to_string();
    let user = quoted(user);
    let key = as_sec1(&identity.key_pem).unwrap_or_else(|| identity.key_pem.clone());
    let [ca, cert, key] = [ca_pem, &identity.cert_pem, &key].map(|pem| STANDARD.encode(pem));
    let (mut clusters, mut contexts) = (String::new(), String::new());
    for (name, server) in servers {
        let server = quoted(server);
        clusters += &format!(
            "- name: {name}\n  cluster:\n    server: {server}\n    certificate-authority-data: {ca}\n"
        );
        contexts += &format!("- name: {name}\n  context:\n    cluster: {name}\n    user: {user}\n");
    }
    format!(
        "apiVersion: v1\nkind: Config\nclusters:\n{clusters}users:\n- name: {user}\n  user:\n    \
         client-certificate-data: {cert}\n    client-key-data: {key}\ncontexts:\n{contexts}current-context: {CONTEXT}\n"
    )
}

/// Converts an EC key from PKCS #8 to SEC 1, the form that Kubernetes writes. fabric8's Java client takes every other key for RSA.
fn as_sec1(pem: &str) -> Option<String> {
    let parts = |der: &[u8]| yasna::parse_der(der, |all| all.collect_sequence_of(|one| one.read_der())).ok();
    let pkcs8 = parts(PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()).ok()?.secret_pkcs8_der())?;
    let curve = parts(pkcs8.get(1)?)?.pop()?;
    // The inner key lacks only the name of its curve.
    let inner = parts(&yasna::parse_der(pkcs8.get(2)?, |key| key.read_bytes()).ok()?)?;
    let [version, private, public] = &inner[..] else { return None };
    let der = yasna::construct_der(|key| {
        key.write_sequence(|key| {
            key.next().write_der(version);
            key.next().write_der(private);
            key.next().write_tagged(Tag::context(0), |name| name.write_der(&curve));
            key.next().write_der(public);
        });
    });
    Some(skep_tls::pem_block("EC PRIVATE KEY", &der))
}

/// The certificate and key in a kubeconfig of [`render`].
fn embedded(kubeconfig: &str) -> Option<Identity> {
    let pem = |field: &str| {
        let data = kubeconfig.lines().find_map(|line| line.trim_start().strip_prefix(field))?;
        String::from_utf8(STANDARD.decode(data).ok()?).ok()
    };
    Some(Identity { cert_pem: pem("client-certificate-data: ")?, key_pem: pem("client-key-data: ")? })
}

/// A kubeconfig with a new client certificate.
pub fn kubeconfig(
    pki: &Pki,
    user: &str,
    groups: &[String],
    server: &str,
    now: Timestamp,
) -> Result<String, PkiError> {
    Ok(render(pki.ca_pem(), &[(CONTEXT, server.to_owned())], user, &pki.client(user, groups, now)?))
}

/// The group of the certificate in the administrator's kubeconfig; none if the file cannot be read.
pub fn administrator_group(path: &Path) -> Option<String> {
    let identity = embedded(&read(path).ok()??)?;
    let der = CertificateDer::from_pem_slice(identity.cert_pem.as_bytes()).ok()?;
    certificate_user(&der)?.groups.into_iter().next()
}

/// Writes the credentials of a node to `out`: for the agent `kubeconfig` (user `system:node:NAME`, group `system:nodes`), the
/// serving certificate of its own port as `tls.crt` and `tls.key`, and the cluster CA as `ca.crt`; for its DNS server
/// `dns.kubeconfig` (user `skep:dns:NAME`, group `skep:dns`).
pub fn node_credentials(
    pki: &Pki,
    node: &str,
    node_ips: &[IpAddr],
    server: &str,
    out: &Path,
    now: Timestamp,
) -> Result<(), PkiError> {
    make_dir(out)?;
    let user = format!("system:node:{node}");
    let config = kubeconfig(pki, &user, &["system:nodes".to_owned()], server, now)?;
    let mut names = ServingNames::default();
    names.add(node);
    for ip in node_ips {
        names.add_ip(*ip);
    }
    let serving = pki.server(&user, &names, now)?;
    write_file(&out.join("tls.key"), serving.key_pem.as_bytes(), 0o600)?;
    write_file(&out.join("tls.crt"), serving.cert_pem.as_bytes(), 0o644)?;
    write_file(&out.join("ca.crt"), pki.ca_pem().as_bytes(), 0o644)?;
    let dns = kubeconfig(pki, &format!("skep:dns:{node}"), &["skep:dns".to_owned()], server, now)?;
    write_file(&out.join("dns.kubeconfig"), dns.as_bytes(), 0o600)?;
    write_file(&out.join("kubeconfig"), config.as_bytes(), 0o600)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubeconfigs_have_their_key_as_sec1_and_an_older_file_keeps_its_certificate() {
        let (dir, now) = (tempfile::tempdir().unwrap(), Timestamp::now());
        let pki = Pki::open_or_create(&dir.path().join("pki"), now).unwrap();
        let new = embedded(&kubeconfig(&pki, "a", &[], "https://a", now).unwrap()).unwrap();
        assert!(new.key_pem.starts_with("-----BEGIN EC PRIVATE KEY-----"));

        let old = pki.client(ADMIN, &["admins".to_owned()], now).unwrap();
        let [file, key_file] = ["kubeconfig", "key"].map(|name| dir.path().join(name));
        let [certificate, key] = [&old.cert_pem, &old.key_pem].map(|pem| STANDARD.encode(pem));
        std::fs::write(&file, format!("client-certificate-data: {certificate}\nclient-key-data: {key}"))
            .unwrap();
        std::fs::write(&key_file, &old.key_pem).unwrap();
        let openssl =
            std::process::Command::new("openssl").args(["ec", "-in"]).arg(key_file).output().unwrap();
        let admin = AdminKubeconfig::new(file.clone(), "https://a");
        for is_written in [true, false] {
            assert_eq!(admin.write(&pki, "admins".to_owned(), now).unwrap(), is_written);
            let found = embedded(&read(&file).unwrap().unwrap()).unwrap();
            assert_eq!(found.cert_pem, old.cert_pem);
            assert_eq!(found.key_pem, String::from_utf8_lossy(&openssl.stdout));
        }
    }
}
