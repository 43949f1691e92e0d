//! TLS configurations for both ends of a connection.

use crate::{Identity, PeerError};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use std::sync::Arc;
use tokio::sync::watch;

/// The TLS configuration for an identity that is renewed while the process runs.
pub(crate) struct CurrentConfig<C> {
    identity: watch::Receiver<Arc<Identity>>,
    /// The last identity that was read, also if it is invalid.
    last: Arc<Identity>,
    config: Arc<C>,
    build: fn(&Identity) -> Result<Arc<C>, PeerError>,
}

impl<C> CurrentConfig<C> {
    pub(crate) fn new(
        identity: watch::Receiver<Arc<Identity>>,
        build: fn(&Identity) -> Result<Arc<C>, PeerError>,
    ) -> Result<Self, PeerError> {
        let last = identity.borrow().clone();
        let config = build(&last)?;
        Ok(CurrentConfig { identity, last, config, build })
    }

    /// The configuration for a new connection.
    pub(crate) fn get(&mut self) -> Arc<C> {
        self.update();
        self.config.clone()
    }

    /// Reads the identity. Returns whether there is a new configuration.
    pub(crate) fn update(&mut self) -> bool {
        let (current, before) = (self.identity.borrow().clone(), self.config.clone());
        if !Arc::ptr_eq(&current, &self.last) {
            match (self.build)(&current) {
                Ok(config) => self.config = config,
                Err(error) => {
                    tracing::warn!(%error, "a renewed certificate is not used; the old one stays in use")
                }
            }
            self.last = current;
        }
        !Arc::ptr_eq(&before, &self.config)
    }
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn roots(identity: &Identity) -> Result<Arc<RootCertStore>, PeerError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(identity.ca_pem.as_bytes()) {
        roots.add(certificate?)?;
    }
    Ok(Arc::new(roots))
}

/// Certificate chain and key.
type Pair = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn pair(identity: &Identity) -> Result<Pair, PeerError> {
    let chain = CertificateDer::pem_slice_iter(identity.cert_pem.as_bytes()).collect::<Result<_, _>>()?;
    Ok((chain, PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes())?))
}

/// For connections to peers.
pub(crate) fn client(identity: &Identity) -> Result<Arc<ClientConfig>, PeerError> {
    let (chain, key) = pair(identity)?;
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_root_certificates(roots(identity)?)
        .with_client_auth_cert(chain, key)?;
    // A resumed session would keep using the old certificate.
    config.resumption = Resumption::disabled();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// Completes when the CA of a peer with these certificates is not trusted any more.
pub(crate) async fn distrusted(
    mut identity: watch::Receiver<Arc<Identity>>,
    chain: Vec<CertificateDer<'static>>,
) {
    let is_trusted = |identity: &Identity| {
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots(identity).ok()?, provider()).build().ok()?;
        let (own, others) = chain.split_first()?;
        Some(verifier.verify_client_cert(own, others, UnixTime::now()).is_ok())
    };
    // An invalid identity is not used.
    let has_ended = identity.wait_for(|identity| is_trusted(identity) == Some(false)).await.is_ok();
    if !has_ended {
        std::future::pending::<()>().await;
    }
}

/// For connections from peers.
pub(crate) fn server(identity: &Identity) -> Result<Arc<ServerConfig>, PeerError> {
    let (chain, key) = pair(identity)?;
    let verifier = WebPkiClientVerifier::builder_with_provider(roots(identity)?, provider()).build()?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    // Clients resume no session.
    config.send_tls13_tickets = 0;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}
