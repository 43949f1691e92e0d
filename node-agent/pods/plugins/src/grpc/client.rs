//! Calls to services on Unix sockets.

use crate::grpc::rpc::Call;
use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;
use tokio::net::UnixStream;
use tonic::client::Grpc;
use tonic::metadata::MetadataValue;
use tonic::transport::{self, Channel, Endpoint, Uri};
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

/// Error of a service, or of the connection to it.
#[derive(Debug, Clone, thiserror::Error)]
#[error("rpc error: code = {code:?} desc = {message}")]
pub struct CallError {
    /// The kind of error.
    pub code: Code,
    message: String,
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        // The status of a broken connection may not say why; its innermost source does.
        let mut innermost = status.source();
        while let Some(source) = innermost.and_then(|error| error.source()) {
            innermost = Some(source);
        }
        let cause = innermost.map(|error| error.to_string()).unwrap_or_default();
        let message = status.message();
        let message =
            if message.contains(&cause) { message.to_owned() } else { format!("{message}: {cause}") };
        // With a source, it is no answer of the service, which may still be at work.
        let code = match status.code() {
            Code::Unknown if status.source().is_some() => Code::Unavailable,
            code => code,
        };
        Self { code, message }
    }
}

impl From<transport::Error> for CallError {
    fn from(error: transport::Error) -> Self {
        Status::from_error(Box::new(error)).into()
    }
}

/// A channel to a socket, which connects when needed and again after a failure. At each connection, `server` gets the id of the process
/// that listens there.
pub fn channel(path: PathBuf, server: Arc<AtomicI32>) -> Result<Channel, transport::Error> {
    let connect = service_fn(move |_: Uri| {
        let (path, server) = (path.clone(), server.clone());
        async move {
            let stream = UnixStream::connect(path).await?;
            let process = stream.peer_cred().ok().and_then(|peer| peer.pid());
            server.store(process.unwrap_or(0), Ordering::Relaxed);
            Ok::<_, io::Error>(TokioIo::new(stream))
        }
    });
    Ok(Endpoint::try_from("http://localhost")?.connect_with_connector_lazy(connect))
}

/// Client of the services on a socket; clones share its connection.
#[derive(Debug, Clone)]
pub struct Client(Grpc<Channel>);

impl From<Channel> for Client {
    fn from(channel: Channel) -> Self {
        Self(Grpc::new(channel))
    }
}

impl Client {
    /// Client for this socket, which need not exist yet.
    pub fn new(socket: PathBuf) -> Result<Self, CallError> {
        Ok(channel(socket, Arc::default())?.into())
    }

    /// Sends a request that has to be answered within this time.
    pub async fn call<C: Call>(&self, request: C, limit: Duration) -> Result<C::Answer, CallError> {
        let mut client = self.0.clone();
        let work = async {
            client.ready().await?;
            let mut request = Request::new(request);
            request.set_timeout(limit);
            if let Some((name, value)) = C::METADATA {
                request.metadata_mut().insert(name, MetadataValue::from_static(value));
            }
            let (path, codec) = (PathAndQuery::from_static(C::PATH), ProstCodec::<C, C::Answer>::default());
            let answer = client.unary(request, path, codec).await?;
            Ok::<_, CallError>(answer.into_inner())
        };
        // The deadline in the request does not cover the time to connect.
        tokio::time::timeout(limit, work).await.unwrap_or_else(|_| {
            let message = format!("no response within {} seconds", limit.as_secs());
            Err(CallError { code: Code::DeadlineExceeded, message })
        })
    }

    /// Sends a request that is answered by a stream, without a time limit.
    pub async fn stream<C: Call>(&self, request: C) -> Result<Streaming<C::Answer>, CallError> {
        let mut client = self.0.clone();
        client.ready().await?;
        let (path, codec) = (PathAndQuery::from_static(C::PATH), ProstCodec::<C, C::Answer>::default());
        Ok(client.server_streaming(Request::new(request), path, codec).await?.into_inner())
    }
}

/// Sends a single request to a socket, with a connection of its own: the plugin may restart before the next one.
pub async fn call<C: Call>(socket: &Path, request: C, limit: Duration) -> Result<C::Answer, CallError> {
    Client::new(socket.to_owned())?.call(request, limit).await
}
