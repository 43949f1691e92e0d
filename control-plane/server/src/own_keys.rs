//! Certificates, CAs and keys that an administrator brings, and the names in service account tokens.

use crate::identity::{read_certificates, read_pem};
use anyhow::Context;
use clap::Args;
use skep_auth::authn::jwt::{Keys, Names};
use skep_pki::Identity;
use skep_pki::tls::CurrentCertificate;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Interval at which the files of the certificate are read again.
const RELOAD: Duration = Duration::from_secs(5);

/// Their flags, with the names of kube-apiserver's.
#[derive(Args, Debug, Clone, PartialEq)]
pub(crate) struct OwnKeys {
    #[arg(long, requires = "tls_private_key_file")]
    tls_cert_file: Option<PathBuf>,
    #[arg(long, requires = "tls_cert_file")]
    tls_private_key_file: Option<PathBuf>,
    /// Client certificate for aggregated API servers, in PEM; they are told to trust --requestheader-client-ca-file. Default: the cluster's
    #[arg(long, value_name = "FILE", requires = "proxy_client_key_file")]
    proxy_client_cert_file: Option<PathBuf>,
    /// Key of --proxy-client-cert-file, in PEM
    #[arg(long, value_name = "FILE", requires = "proxy_client_cert_file")]
    proxy_client_key_file: Option<PathBuf>,
    #[arg(long)]
    client_ca_file: Option<PathBuf>,
    #[arg(long, value_parser = issuer)]
    service_account_issuer: Vec<String>,
    #[arg(long, value_delimiter = ',', value_parser = crate::lists::trimmed)]
    api_audiences: Vec<String>,
    #[arg(long, value_parser = https_url)]
    service_account_jwks_uri: Option<String>,
    #[arg(long)]
    service_account_signing_key_file: Option<PathBuf>,
    #[arg(long)]
    service_account_key_file: Vec<PathBuf>,
}

pub(crate) fn https_url(text: &str) -> Result<String, &'static str> {
    let is_valid = text.parse::<http::Uri>().is_ok_and(|url| url.scheme_str() == Some("https"));
    is_valid.then(|| text.to_owned()).ok_or("write a URL that begins with https://")
}

fn issuer(text: &str) -> Result<String, &'static str> {
    let is_valid = !text.is_empty() && text != skep_auth::authn::jwt::LEGACY_ISSUER;
    is_valid.then(|| text.to_owned()).ok_or("write a URL such as https://issuer.example.org")
}

impl OwnKeys {
    /// The further CAs of clients, in PEM; empty without them.
    pub(crate) fn client_cas(&self) -> anyhow::Result<String> {
        self.client_ca_file
            .as_deref()
            .map_or(Ok(String::new()), |file| read_certificates("--client-ca-file", file))
    }

    /// Adds names and keys to the cluster's keys of tokens.
    pub(crate) fn configure(&self, keys: &mut Keys) -> anyhow::Result<()> {
        keys.names = Names {
            issuers: self.service_account_issuer.clone(),
            audiences: self.api_audiences.clone(),
            jwks_uri: self.service_account_jwks_uri.clone(),
        };
        if let Some(file) = &self.service_account_signing_key_file {
            const FLAG: &str = "--service-account-signing-key-file";
            keys.sign_with(&read_pem(FLAG, file)?).with_context(|| format!("{FLAG} {}", file.display()))?;
        }
        for file in &self.service_account_key_file {
            const FLAG: &str = "--service-account-key-file";
            keys.accept(&read_pem(FLAG, file)?).with_context(|| format!("{FLAG} {}", file.display()))?;
        }
        Ok(())
    }

    /// The serving certificate, if there is one.
    pub(crate) fn certificate(&self) -> anyhow::Result<Option<Arc<CurrentCertificate>>> {
        let files = self.tls_cert_file.clone().zip(self.tls_private_key_file.clone());
        files.map(|files| follow(["--tls-cert-file", "--tls-private-key-file"], files)).transpose()
    }

    /// The client certificate for aggregated servers, if there is one.
    pub(crate) fn proxy_client(&self) -> anyhow::Result<Option<Arc<CurrentCertificate>>> {
        let files = self.proxy_client_cert_file.clone().zip(self.proxy_client_key_file.clone());
        files.map(|files| follow(["--proxy-client-cert-file", "--proxy-client-key-file"], files)).transpose()
    }
}

/// The certificate in the files of two flags. It follows these files for as long as the runtime exists.
fn follow(
    [of_chain, of_key]: [&'static str; 2],
    (chain, key): (PathBuf, PathBuf),
) -> anyhow::Result<Arc<CurrentCertificate>> {
    let unusable =
        move || format!("{of_chain} and {of_key} must be a certificate and its key, without a password");
    let read = move || {
        anyhow::Ok(Identity {
            cert_pem: read_certificates(of_chain, &chain)?,
            key_pem: read_pem(of_key, &key)?,
        })
    };
    let certificate = CurrentCertificate::new(&read()?).with_context(unusable)?;
    let current = certificate.clone();
    tokio::spawn(async move {
        let mut failure = None;
        loop {
            tokio::time::sleep(RELOAD).await;
            match read().and_then(|identity| current.replace(&identity).with_context(unusable)) {
                Ok(is_new) => {
                    failure = None;
                    is_new.then(|| tracing::info!("the certificate of {of_chain} was replaced"));
                }
                Err(error) => {
                    let error = format!("{error:#}");
                    if failure.replace(error.clone()).as_ref() != Some(&error) {
                        tracing::warn!(error, "the previous certificate of {of_chain} stays in use");
                    }
                }
            }
        }
    });
    Ok(certificate)
}
