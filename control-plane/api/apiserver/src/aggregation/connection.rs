//! Requests to aggregated servers: over TLS with the front-proxy client certificate, to an endpoint of their Service.

use super::registration::Backend;
use crate::proxy::identity;
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::header::{ACCEPT, HOST, HeaderValue, IF_NONE_MATCH, USER_AGENT};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use rustls::ClientConfig;
use rustls::sign::SingleCertAndKey;
use rustls_pki_types::{CertificateDer, ServerName};
use serde_json::Value;
use skep_dial::{Destination, DialError, Dialer, Services};
use skep_object::Status;
use skep_pki::tls::{self, Configurations, CurrentCertificate, TlsError};
use skep_registry::hooks::{Body, full};
use skep_registry::request::{RequestInfo, UserInfo};
use skep_streams::upgrade::is_upgrade;
use std::sync::Arc;
use std::time::Duration;

/// Maximum size of a document that is read from an aggregated server, in bytes.
const MAX_DOCUMENT: usize = 16 << 20;

/// Why an aggregated server did not answer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    /// Its Service leads to no endpoint.
    #[error("{0}")]
    Service(Status),
    /// The APIService has an invalid `caBundle`.
    #[error("invalid caBundle of the APIService: {0}")]
    Bundle(String),
    /// TLS cannot be configured.
    #[error("{0}")]
    Tls(TlsError),
    /// The name of the Service cannot be in a certificate.
    #[error("invalid name of the Service: {0}")]
    Name(String),
    /// The connection failed.
    #[error("{0}")]
    Dial(#[from] DialError),
}

/// A request of this server itself.
pub(super) struct OwnRequest<'a> {
    pub(super) path: &'a str,
    pub(super) accept: &'a str,
    /// ETag of the known version of the document.
    pub(super) tag: Option<&'a HeaderValue>,
    pub(super) user: &'a UserInfo,
    pub(super) timeout: Duration,
}

/// A response to an [`OwnRequest`].
pub(super) struct Reply {
    pub(super) code: u16,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

/// The JSON in a response.
pub(super) fn decode(body: &[u8]) -> Result<Value, String> {
    serde_json::from_slice(body).map_err(|why| format!("the response is not valid JSON: {why}"))
}

/// What the TLS configuration for an aggregated server depends on.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Trust {
    /// The authorities of its certificate in PEM, none of them for those of the system; none if it is not verified.
    authorities: Option<Vec<u8>>,
    /// The certificate of this server, which is renewed.
    own: Option<CertificateDer<'static>>,
}

/// Connects to aggregated servers. Requests of all users share connections, since their headers name the user.
pub(crate) struct Connections {
    services: Services,
    dialer: Dialer,
    certificate: Arc<CurrentCertificate>,
    configurations: Configurations<Trust>,
}

impl Connections {
    pub(super) fn new(services: Services, dialer: Dialer, certificate: Arc<CurrentCertificate>) -> Self {
        Connections { services, dialer, certificate, configurations: Configurations::default() }
    }

    /// Sends a request and returns the response, whose body may have no end.
    pub(super) async fn send(
        &self,
        backend: &Backend,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, ConnectionError> {
        let endpoint = self.services.endpoint(&backend.namespace, &backend.name, backend.port);
        let endpoint = endpoint.map_err(ConnectionError::Service)?;
        let tls = self.configuration(backend).await?;
        let host = backend.host();
        let invalid = |why: &dyn std::fmt::Display| ConnectionError::Name(why.to_string());
        let authority = HeaderValue::from_str(&format!("{host}:{}", backend.port));
        request.headers_mut().insert(HOST, authority.map_err(|why| invalid(&why))?);
        let name = ServerName::try_from(host).map_err(|why| invalid(&why))?;
        let to = Destination { endpoint, name, tls };
        let (path, query) = (request.uri().path(), request.uri().query().unwrap_or_default());
        let info = RequestInfo::parse(request.method().as_str(), path, query);
        let sent = if crate::gate::is_long_running(&info) || is_upgrade(request.headers()) {
            self.dialer.send_alone(&self.services, &to, request).await
        } else {
            self.dialer.send_shared(&self.services, &to, request).await
        };
        Ok(sent?)
    }

    /// Sends a request of this server; the error names the cause as Go's client does. The time limit covers the body, too, if
    /// `with_body` is set; otherwise the body is not read.
    pub(super) async fn read(
        &self,
        backend: &Backend,
        own: &OwnRequest<'_>,
        with_body: bool,
    ) -> Result<Reply, String> {
        let mut request = Request::get(own.path)
            .header(ACCEPT, own.accept)
            .header(USER_AGENT, "kube-apiserver")
            .body(full(Bytes::new()))
            .map_err(|why| why.to_string())?;
        if let Some(tag) = own.tag {
            request.headers_mut().insert(IF_NONE_MATCH, tag.clone());
        }
        identity::set(request.headers_mut(), own.user).map_err(|why| why.message)?;
        let exchange = async {
            let response = self.send(backend, request).await.map_err(|why| why.to_string())?;
            let (parts, body) = response.into_parts();
            let body = if with_body {
                let body = Limited::new(body, MAX_DOCUMENT).collect().await;
                body.map_err(|why| format!("cannot read the response: {why}"))?.to_bytes()
            } else {
                Bytes::new()
            };
            Ok::<_, String>(Reply { code: parts.status.as_u16(), headers: parts.headers, body })
        };
        match tokio::time::timeout(own.timeout, exchange).await {
            Ok(done) => done,
            Err(_) => Err("context deadline exceeded".into()),
        }
    }

    async fn configuration(&self, backend: &Backend) -> Result<Arc<ClientConfig>, ConnectionError> {
        let authorities = if backend.verified {
            let bundle = STANDARD.decode(&backend.bundle);
            let bundle = bundle.map_err(|why| ConnectionError::Bundle(why.to_string()))?;
            Some(bundle.trim_ascii().to_vec())
        } else {
            None
        };
        let certificate = self.certificate.current();
        let trust = Trust { authorities, own: certificate.cert.first().cloned() };
        let authorities = trust.authorities.clone();
        let build = move || {
            let shared = match authorities {
                Some(authorities) => tls::verifying_client(&authorities)?,
                None => skep_tls::unverified()?,
            };
            let mut config = ClientConfig::clone(&shared);
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certificate));
            Ok::<_, TlsError>(Arc::new(config))
        };
        self.configurations.get(&trust, build).await.map_err(ConnectionError::Tls)
    }
}
