//! Connections to an API server, over TCP and TLS.

use super::proxy::{Dialer, Proxy};
use futures::future::BoxFuture;
use http::Uri;
use hyper_rustls::{
    DefaultServerNameResolver, FixedServerNameResolver, HttpsConnector, MaybeHttpsStream, ResolveServerName,
};
use hyper_util::client::legacy::connect::HttpConnector;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use socket2::SockRef;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tower::{BoxError, Service};

/// Time limit for a TCP connection.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A name in the certificate of every API server of a cluster.
const COMMON_NAME: &str = "kubernetes";

/// How the server of a kubeconfig is reached and checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Connection {
    pub(super) trust: Trust,
    /// A name in its certificate, if that is not valid for the host in its URL.
    pub(super) name: Option<ServerName<'static>>,
    pub(super) proxy: Option<Proxy>,
}

/// Which certificates of servers are accepted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Trust {
    /// Those that the configuration's CA has issued.
    #[default]
    Authority,
    /// Those that a CA of this machine's system has issued.
    System,
    /// All.
    Anything,
}

/// How the certificate of a server is checked, besides its CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Identity {
    /// It is valid for the host in the server's URL.
    Host,
    /// It is valid for this name.
    Name(ServerName<'static>),
    /// It is valid for the API servers of the cluster.
    ApiServer,
}

/// Times after which a server is given up if there are others.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// For TCP and TLS together.
    pub(super) connect: Duration,
    /// How long the server's kernel may take to acknowledge data that was sent again. It does so even if the server itself is slow.
    pub(super) acknowledgement: Duration,
}

/// Makes connections to a server.
#[derive(Clone)]
pub(super) struct Connector {
    https: HttpsConnector<Dialer>,
    limits: Option<Limits>,
}

type Stream = <HttpsConnector<Dialer> as Service<Uri>>::Response;

impl Connector {
    pub(super) fn new(
        tls: Arc<ClientConfig>,
        identity: Identity,
        proxy: Option<&Proxy>,
        limits: Option<Limits>,
    ) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let name: Arc<dyn ResolveServerName + Send + Sync> = match identity {
            Identity::Host => Arc::new(DefaultServerNameResolver::default()),
            Identity::Name(name) => Arc::new(FixedServerNameResolver::new(name)),
            Identity::ApiServer => Arc::new(|_: &Uri| ServerName::try_from(COMMON_NAME)),
        };
        Connector { https: HttpsConnector::new(Dialer::new(tcp, proxy), tls, false, name), limits }
    }
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Stream, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.https.poll_ready(context)
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let connection = self.https.call(server);
        let Some(Limits { connect, acknowledgement }) = self.limits else { return connection };
        Box::pin(async move {
            let Ok(connected) = tokio::time::timeout(connect, connection).await else {
                return Err(BoxError::from(format!("no connection within {connect:?}")));
            };
            let stream = connected?;
            // Only now: before, it would also limit the attempts to connect.
            socket(&stream).set_tcp_user_timeout(Some(acknowledgement))?;
            Ok(stream)
        })
    }
}

fn socket(stream: &Stream) -> SockRef<'_> {
    match stream {
        MaybeHttpsStream::Http(tcp) => SockRef::from(tcp.inner()),
        MaybeHttpsStream::Https(tls) => SockRef::from(tls.inner().get_ref().0.inner().inner()),
    }
}

#[cfg(test)]
mod tests;
