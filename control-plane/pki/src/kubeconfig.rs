//! Writes kubeconfig files and node credentials.

use super::files::{make_dir, read, write_file};
use super::issue::{Request, is_current};
use super::{Identity, Pki, PkiError, ServingNames};
use crate::certificate_user;
use base64::{Engine, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use rustls_pki_types::{CertificateDer, pem::PemObject};
use std::net::IpAddr;
use std::path::Path;

/// User of the administrator's kubeconfig.
const ADMIN: &str = "kubernetes-admin";

/// A kubeconfig with embedded certificates.
fn render(ca_pem: &str, server: &str, user: &str, identity: &Identity) -> String {
    // JSON strings are valid YAML, so names are quoted safely.
    let quoted = |text: &str| serde_json::Value::from(text).to_string();
    let (server, user) = (quoted(server), quoted(user));
    let [ca, cert, key] = [ca_pem, &identity.cert_pem, &identity.key_pem].map(|pem| STANDARD.encode(pem));
    format!(
        "apiVersion: v1\nkind: Config\nclusters:\n- name: skep\n  cluster:\n    server: {server}\n    \
         certificate-authority-data: {ca}\nusers:\n- name: {user}\n  user:\n    client-certificate-data: {cert}\n    \
         client-key-data: {key}\ncontexts:\n- name: skep\n  context:\n    cluster: skep\n    user: {user}\n\
         current-context: skep\n"
    )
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
    Ok(render(pki.ca_pem(), server, user, &pki.client(user, groups, now)?))
}

/// The group of the certificate in the administrator's kubeconfig; none if the file cannot be read.
pub fn administrator_group(path: &Path) -> Option<String> {
    let identity = embedded(&read(path).ok()??)?;
    let der = CertificateDer::from_pem_slice(identity.cert_pem.as_bytes()).ok()?;
    certificate_user(&der)?.groups.into_iter().next()
}

/// Writes the administrator's kubeconfig for `group` to `path`, unless that has a current one. Returns whether it was written.
pub(crate) fn admin_kubeconfig(
    pki: &Pki,
    server: &str,
    path: &Path,
    group: String,
    now: Timestamp,
) -> Result<bool, PkiError> {
    let groups = [group];
    let request = Request::client(ADMIN, &groups)?;
    // A file that cannot be read is replaced.
    let before = read(path).ok().flatten().unwrap_or_default();
    let identity = match embedded(&before).filter(|found| is_current(found, &request, &pki.ca.pem, now)) {
        Some(found) => found,
        None => pki.client(ADMIN, &groups, now)?,
    };
    let text = render(pki.ca_pem(), server, ADMIN, &identity);
    if text != before {
        write_file(path, text.as_bytes(), 0o600)?;
    }
    Ok(text != before)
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
