//! The TLS configuration of a client.

use super::config::{Config, ConfigError, Login};
use super::connect::Trust;
use crate::text::tidy_pem;
use rustls::ClientConfig;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use skep_tls::{AnyServer, Authorities};

/// Trusts what the configuration says, and presents the certificate of `login`.
pub(super) fn configuration(config: &Config, login: &Login) -> Result<ClientConfig, ConfigError> {
    let tls = |e: &dyn std::fmt::Display| ConfigError::Tls(e.to_string());
    let builder = match config.connection.trust {
        Trust::Authority => {
            let text = tidy_pem(&String::from_utf8_lossy(&config.certificate_authority));
            skep_tls::client(Authorities::from_pem(text.as_bytes()).map_err(|e| tls(&e))?)
        }
        Trust::System => skep_tls::client(Authorities::system().map_err(|e| tls(&e))?),
        Trust::Anything => skep_tls::client(AnyServer),
    };
    let builder = builder.map_err(|e| tls(&e))?;
    match &login.certificate {
        Some((certificate, key)) => {
            let chain = CertificateDer::pem_slice_iter(certificate)
                .collect::<Result<Vec<_>, _>>()
                .map_err(|e| tls(&e))?;
            let key = PrivateKeyDer::from_pem_slice(key).map_err(|e| tls(&e))?;
            builder.with_client_auth_cert(chain, key).map_err(|e| tls(&e))
        }
        None => Ok(builder.with_no_client_auth()),
    }
}
