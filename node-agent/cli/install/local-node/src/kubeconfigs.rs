//! The kubeconfigs of this machine: those of its agent and of its DNS server, and the administrator's.

use anyhow::{Context, Result, bail};
use base64::{Engine, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use rustls_pki_types::{CertificateDer, pem::PemObject};
use skep_client::{Config, Credentials};
use skep_configuration::{Paths, files};
use std::ops::RangeInclusive;
use std::path::Path;

/// A kubeconfig with one context, `default`. Certificates and key are in PEM.
pub fn text(server: &str, ca: &[u8], user: &str, certificate: &[u8], key: &[u8]) -> String {
    let [ca, certificate, key] = [ca, certificate, key].map(|pem| STANDARD.encode(pem));
    let server = serde_json::Value::from(server);
    format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: default\n\
         clusters:\n- name: default\n  cluster:\n    server: {server}\n    certificate-authority-data: {ca}\n\
         users:\n- name: \"{user}\"\n  user:\n    client-certificate-data: {certificate}\n    client-key-data: {key}\n\
         contexts:\n- name: default\n  context:\n    cluster: default\n    user: \"{user}\"\n"
    )
}

/// The administrator's kubeconfig for another machine, which reaches the server at `url`.
pub fn of_administrator(paths: &Paths, url: Option<&str>) -> Result<String> {
    let Config { server, certificate_authority, credentials, .. } = Config::from_file(&paths.server_admin())?;
    let Credentials::Certificate { certificate, key } = credentials else {
        bail!("{} has no certificate: restart skep-server", paths.server_admin().display())
    };
    let url = match (url, server.rsplit_once(':')) {
        (Some(url), _) if url.contains("://") => url.to_owned(),
        (Some(address), _) => format!("https://{address}"),
        (None, Some((_, port))) if paths.is_container() => format!("https://127.0.0.1:{port}"),
        (None, _) => server,
    };
    Ok(text(&url, &certificate_authority, "default", &certificate, &key))
}

/// Whether a kubeconfig has a certificate that is valid now, with which a new one can be requested.
pub fn is_valid(kubeconfig: &Path) -> bool {
    validity(kubeconfig).is_some_and(|times| times.contains(&Timestamp::now()))
}

/// When the certificate in a PEM file or a kubeconfig is valid.
pub fn validity(file: &Path) -> Option<RangeInclusive<Timestamp>> {
    let pem = match file.extension() {
        Some(extension) if extension == "crt" => std::fs::read(file).ok()?,
        _ => match Config::from_file(file).ok()?.credentials {
            Credentials::Certificate { certificate, .. } => certificate,
            _ => return None,
        },
    };
    let der = CertificateDer::pem_slice_iter(&pem).next()?.ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
    let [start, end] = [certificate.validity().not_before, certificate.validity().not_after]
        .map(|time| Timestamp::from_second(time.timestamp()).ok());
    Some(start?..=end?)
}

/// Replaces the URL of the server in the kubeconfigs of the node, if it is `former`. Running programs read changed files again.
pub fn set_server(paths: &Paths, former: &str, url: &str) -> Result<()> {
    if former == url {
        return Ok(());
    }
    let dir = paths.node().credentials;
    // That of the agent is the last, because it tells an interrupted `skep join` the former URL.
    for file in ["dns.kubeconfig", "kubeconfig"].map(|name| dir.join(name)) {
        // Files that do not exist yet are issued with the present URL.
        if !file.exists() || Config::from_file(&file)?.server != former {
            continue;
        }
        let text =
            std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        files::replace(&file, text.replace(former, url).as_bytes(), 0o600)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_former_url_of_the_server_is_replaced() {
        let dir = std::env::temp_dir().join(format!("skep-kubeconfigs-{}", std::process::id()));
        let paths = Paths::below(&dir);
        let file = |name: &str| paths.node().credentials.join(name);
        for (name, server) in
            [("kubeconfig", "https://192.0.2.1:6443"), ("dns.kubeconfig", "https://balancer.example:6443")]
        {
            let text = format!(
                "current-context: a\ncontexts: [{{name: a, context: {{cluster: b}}}}]\nclusters:\n- name: b\n  cluster:\n    server: {server}\n"
            );
            files::replace(&file(name), text.as_bytes(), 0o600).unwrap();
        }
        set_server(&paths, "https://192.0.2.1:6443", "https://192.0.2.9:6443").unwrap();
        let server = |name: &str| Config::from_file(&file(name)).unwrap().server;
        assert_eq!(server("kubeconfig"), "https://192.0.2.9:6443");
        assert_eq!(server("dns.kubeconfig"), "https://balancer.example:6443", "somebody has set it");
        std::fs::remove_dir_all(dir).unwrap();
    }
}
