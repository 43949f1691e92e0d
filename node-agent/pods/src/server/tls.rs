//! TLS configuration of the agent's server. Certificate, key and client CA are reloaded when their files
//! change.

use super::ServerError;
use parking_lot::RwLock;
use rustls::server::danger::ClientCertVerifier;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// Interval between checks of the files.
const PERIOD: Duration = Duration::from_secs(10);

/// Paths of the PEM files.
#[derive(Clone, Debug)]
pub struct Paths {
    /// The server's certificate.
    pub certificate: PathBuf,
    /// Its key.
    pub key: PathBuf,
    /// CA that verifies client certificates.
    pub client_authority: PathBuf,
}

/// Contents of the files; `None` if a file does not exist.
#[derive(Clone, PartialEq, Eq)]
struct Contents {
    certificate: Option<Vec<u8>>,
    key: Option<Vec<u8>>,
    client_authority: Option<Vec<u8>>,
}

/// TLS configuration that follows its files.
pub struct Tls {
    paths: Paths,
    current: RwLock<(Contents, Acceptor)>,
}

/// What a client has shown in the handshake.
#[derive(Clone, Debug)]
pub(super) enum ClientCertificate {
    Absent,
    Invalid(rustls::Error),
    Verified(Arc<[u8]>),
}

impl ClientCertificate {
    /// The certificate in DER, if it identifies the client.
    pub(super) fn verified(&self) -> Option<&[u8]> {
        match self {
            Self::Verified(der) => Some(&der[..]),
            Self::Absent | Self::Invalid(_) => None,
        }
    }
}

/// Accepts connections with one version of the files.
#[derive(Clone)]
pub(super) struct Acceptor {
    handshake: TlsAcceptor,
    verifier: Arc<dyn ClientCertVerifier>,
}

impl Acceptor {
    /// As with the kubelet, an invalid certificate does not fail the handshake: the client may also have a token.
    pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> std::io::Result<(TlsStream<S>, ClientCertificate)> {
        let stream = self.handshake.accept(stream).await?;
        let certificate = match stream.get_ref().1.peer_certificates().unwrap_or_default() {
            [] => ClientCertificate::Absent,
            [own, issuers @ ..] => match self.verifier.verify_client_cert(own, issuers, UnixTime::now()) {
                Ok(_) => ClientCertificate::Verified(own.to_vec().into()),
                Err(why) => ClientCertificate::Invalid(why),
            },
        };
        Ok((stream, certificate))
    }
}

fn fault(path: &Path, why: impl std::fmt::Display) -> ServerError {
    ServerError::File { file: path.display().to_string(), why: why.to_string() }
}

impl Paths {
    fn read(&self) -> Result<Contents, ServerError> {
        let read = |path: &Path| match std::fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            other => other.map(Some).map_err(|error| fault(path, error)),
        };
        Ok(Contents {
            certificate: read(&self.certificate)?,
            key: read(&self.key)?,
            client_authority: read(&self.client_authority)?,
        })
    }

    /// Client certificates are optional; clients may use a token instead.
    fn acceptor<'a>(&self, contents: &'a Contents) -> Result<Acceptor, ServerError> {
        let chain = |path: &Path, pem: &[u8]| -> Result<Vec<CertificateDer<'static>>, ServerError> {
            CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(|error| fault(path, error))
        };
        let required = |path: &Path, text: &'a Option<Vec<u8>>| -> Result<&'a [u8], ServerError> {
            text.as_deref().ok_or_else(|| fault(path, "no such file"))
        };
        let authority = required(&self.client_authority, &contents.client_authority)?;
        let certificate = required(&self.certificate, &contents.certificate)?;
        let key = required(&self.key, &contents.key)?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| fault(&self.key, error))?;
        let verifier = skep_tls::Authorities::from_pem(authority).and_then(skep_tls::Authorities::of_clients);
        let verifier = verifier.map_err(|error| fault(&self.client_authority, error))?;
        let bad = |why: &dyn std::fmt::Display| ServerError::Tls(why.to_string());
        let mut config = rustls::ServerConfig::builder_with_provider(skep_tls::provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| bad(&error))?
            .with_client_cert_verifier(Arc::new(skep_tls::AnyClientCertificate(verifier.clone())))
            .with_single_cert(chain(&self.certificate, certificate)?, key)
            .map_err(|error| match error {
                rustls::Error::InconsistentKeys(_) => ServerError::Pair {
                    certificate: self.certificate.display().to_string(),
                    key: self.key.display().to_string(),
                },
                other => bad(&other),
            })?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Acceptor { handshake: TlsAcceptor::from(Arc::new(config)), verifier })
    }
}

impl Tls {
    /// Reads the files. While certificate or key are missing, damaged or do not match, the server uses the given
    /// self-signed certificate (PEM).
    pub fn open(paths: Paths, spare_certificate: &str, spare_key: &str) -> Result<Self, ServerError> {
        let contents = paths.read()?;
        let acceptor = match paths.acceptor(&contents) {
            Ok(acceptor) => acceptor,
            Err(error) => {
                let spare = Contents {
                    certificate: Some(spare_certificate.into()),
                    key: Some(spare_key.into()),
                    client_authority: contents.client_authority.clone(),
                };
                let acceptor = paths.acceptor(&spare)?;
                tracing::warn!(%error, "using a self-signed serving certificate until a signed one is available");
                acceptor
            }
        };
        Ok(Self { paths, current: RwLock::new((contents, acceptor)) })
    }

    /// Acceptor for the next connection.
    pub(super) fn acceptor(&self) -> Acceptor {
        self.current.read().1.clone()
    }

    /// Reloads changed files. Invalid ones are ignored.
    pub fn reload(&self) {
        let contents = match self.paths.read() {
            Ok(contents) => contents,
            Err(error) => {
                tracing::warn!(%error, "cannot reload certificate files; keeping the current certificates");
                return;
            }
        };
        if self.current.read().0 == contents {
            return;
        }
        let result = self.paths.acceptor(&contents);
        let mut current = self.current.write();
        current.0 = contents;
        match result {
            Ok(acceptor) => {
                current.1 = acceptor;
                tracing::info!("certificate files reloaded");
            }
            Err(error) => {
                tracing::warn!(%error, "cannot use the changed certificate files; keeping the current certificates")
            }
        }
    }

    /// Reloads changed files forever.
    pub async fn follow(self: Arc<Self>) {
        loop {
            tokio::time::sleep(PERIOD).await;
            self.reload();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair};
    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use std::fs;

    /// A certificate for a name, and its key.
    fn identity(name: &str) -> [String; 2] {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new([name.to_owned()]).unwrap().self_signed(&key).unwrap();
        [certificate.pem(), key.serialize_pem()]
    }

    /// The certificate that a client receives.
    async fn served_certificate(tls: &Tls) -> Vec<u8> {
        let (near, far) = tokio::io::duplex(16 << 10);
        let server = tls.acceptor();
        let server = tokio::spawn(async move { server.accept(far).await.map(|_| ()) });
        let connector = tokio_rustls::TlsConnector::from(skep_tls::unverified().unwrap());
        let client = connector.connect("n1".try_into().unwrap(), near).await.unwrap();
        server.await.unwrap().unwrap();
        client.get_ref().1.peer_certificates().unwrap()[0].to_vec()
    }

    fn der(pem: &str) -> Vec<u8> {
        CertificateDer::from_pem_slice(pem.as_bytes()).unwrap().to_vec()
    }

    #[tokio::test]
    async fn reloads_valid_certificates_and_ignores_invalid_ones() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let paths = Paths { certificate: at("tls.crt"), key: at("tls.key"), client_authority: at("ca.crt") };
        let [spare, first, second] = ["spare", "first", "second"].map(identity);
        let open = || Tls::open(paths.clone(), &spare[0], &spare[1]);
        let error = open().err().unwrap().to_string();
        assert!(error.ends_with("ca.crt: no such file"), "{error}");
        fs::write(at("ca.crt"), &identity("ca")[0]).unwrap();
        let tls = open().unwrap();
        assert_eq!(served_certificate(&tls).await, der(&spare[0]));

        fs::write(at("tls.key"), &first[1]).unwrap();
        tls.reload();
        assert_eq!(served_certificate(&tls).await, der(&spare[0]), "the certificate is missing");
        fs::write(at("tls.crt"), &first[0]).unwrap();
        tls.reload();
        assert_eq!(served_certificate(&tls).await, der(&first[0]));

        fs::write(at("tls.key"), &second[1]).unwrap();
        tls.reload();
        assert_eq!(served_certificate(&tls).await, der(&first[0]), "certificate and key do not match");
        assert_eq!(served_certificate(&open().unwrap()).await, der(&spare[0]));
        fs::write(at("tls.crt"), "no certificate").unwrap();
        assert_eq!(served_certificate(&open().unwrap()).await, der(&spare[0]));
        fs::write(at("ca.crt"), "no certificate").unwrap();
        assert!(open().is_err(), "clients cannot be verified");
    }

    #[tokio::test]
    async fn a_foreign_client_certificate_connects_but_identifies_nobody() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let paths = Paths { certificate: at("tls.crt"), key: at("tls.key"), client_authority: at("ca.crt") };
        let [own, trusted, foreign] = ["n1", "client", "client"].map(identity);
        fs::write(at("ca.crt"), &trusted[0]).unwrap();
        let server = Tls::open(paths, &own[0], &own[1]).unwrap().acceptor();
        let connect = async |certificate: &str, key: &str| {
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
            let key = skep_tls::provider().key_provider.load_private_key(key).unwrap();
            let pair = SingleCertAndKey::from(CertifiedKey::new(vec![der(certificate).into()], key));
            let config =
                skep_tls::client(skep_tls::AnyServer).unwrap().with_client_cert_resolver(Arc::new(pair));
            let (near, far) = tokio::io::duplex(16 << 10);
            let client =
                tokio_rustls::TlsConnector::from(Arc::new(config)).connect("n1".try_into().unwrap(), near);
            tokio::join!(server.accept(far), client).0.map(|(_, shown)| shown)
        };
        let shown = connect(&trusted[0], &trusted[1]).await.unwrap();
        assert_eq!(shown.verified(), Some(&der(&trusted[0])[..]));
        assert!(connect(&trusted[0], &foreign[1]).await.is_err(), "the client lacks the key");
        let shown = connect(&foreign[0], &foreign[1]).await.unwrap();
        assert_eq!(shown.verified(), None);
        assert_eq!(crate::server::unauthorized(&shown).headers()["connection"], "close");
    }

    #[test]
    fn reloads_the_client_ca() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let [certificate, key] = identity("n1");
        fs::write(at("tls.crt"), &certificate).unwrap();
        fs::write(at("tls.key"), &key).unwrap();
        fs::write(at("ca.crt"), &identity("old")[0]).unwrap();
        let paths = Paths { certificate: at("tls.crt"), key: at("tls.key"), client_authority: at("ca.crt") };
        let tls = Tls::open(paths, &certificate, &key).unwrap();
        let config = |tls: &Tls| tls.acceptor().handshake.config().clone();
        let before = config(&tls);
        tls.reload();
        assert!(Arc::ptr_eq(&before, &config(&tls)), "no change");
        fs::write(at("ca.crt"), &identity("new")[0]).unwrap();
        tls.reload();
        assert!(!Arc::ptr_eq(&before, &config(&tls)));
    }
}
