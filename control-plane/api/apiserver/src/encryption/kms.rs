//! The client of key management services: `v2.KeyManagementService` over gRPC on a Unix socket. It is called for data keys only, a few
//! times in the life of a server, so that each call has a connection of its own.

use super::EncryptionError;
use super::provider::EncryptedKey;
use futures::future::BoxFuture;
use http::Uri;
use http::uri::PathAndQuery;
use http_body_util::Limited;
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::UnixStream;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic_prost::ProstCodec;

/// Maximum size of a response: its parts have at most 34 KiB.
const RESPONSE: usize = 64 << 10;
/// Maximum size of a key id and of an encrypted data key.
const SHORT: usize = 1 << 10;
/// Maximum size of the annotations.
const ANNOTATIONS: usize = 32 << 10;

#[derive(Message)]
struct StatusResponse {
    #[prost(string, tag = "1")]
    version: String,
    #[prost(string, tag = "2")]
    health: String,
    #[prost(string, tag = "3")]
    key_id: String,
}

#[derive(Message)]
struct EncryptRequest {
    #[prost(bytes = "vec", tag = "1")]
    plaintext: Vec<u8>,
    #[prost(string, tag = "2")]
    uid: String,
}

#[derive(Message)]
struct EncryptResponse {
    #[prost(bytes = "vec", tag = "1")]
    ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    key_id: String,
    #[prost(btree_map = "string, bytes", tag = "3")]
    annotations: BTreeMap<String, Vec<u8>>,
}

#[derive(Message)]
struct DecryptRequest {
    #[prost(bytes = "vec", tag = "1")]
    ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    uid: String,
    #[prost(string, tag = "3")]
    key_id: String,
    #[prost(btree_map = "string, bytes", tag = "4")]
    annotations: BTreeMap<String, Vec<u8>>,
}

#[derive(Message)]
struct DecryptResponse {
    #[prost(bytes = "vec", tag = "1")]
    plaintext: Vec<u8>,
}

/// A KMS plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plugin {
    pub(super) name: String,
    pub(super) socket: PathBuf,
    /// Timeout of one call.
    pub(super) timeout: Duration,
}

impl Plugin {
    /// Id of the key that the plugin encrypts with at present.
    pub(super) async fn key_id(&self) -> Result<String, EncryptionError> {
        let StatusResponse { version, health, key_id } = self.call("Status", ()).await?;
        if !["v2", "v2beta1"].contains(&version.as_str()) {
            return Err(self.failed(format!("it has the API version {version:?}, but v2 is required")));
        }
        if health != "ok" {
            return Err(self.failed(format!("it reports that it is not healthy: {health:?}")));
        }
        self.check_key_id(&key_id)?;
        Ok(key_id)
    }

    pub(super) async fn encrypt(&self, data_key: &[u8]) -> Result<EncryptedKey, EncryptionError> {
        let request = EncryptRequest { plaintext: data_key.to_vec(), uid: uid() };
        let EncryptResponse { ciphertext: content, key_id, annotations } =
            self.call("Encrypt", request).await?;
        self.check_key_id(&key_id)?;
        if content.is_empty() || content.len() > SHORT {
            return Err(self.failed(format!("it returned a ciphertext of {} bytes", content.len())));
        }
        let size: usize = annotations.iter().map(|(name, value)| name.len() + value.len()).sum();
        if size > ANNOTATIONS {
            return Err(self.failed(format!("it returned annotations of {size} bytes")));
        }
        Ok(EncryptedKey { content, key_id, annotations })
    }

    pub(super) async fn decrypt(&self, sealed: &EncryptedKey) -> Result<Vec<u8>, EncryptionError> {
        let EncryptedKey { content: ciphertext, key_id, annotations } = sealed.clone();
        let request = DecryptRequest { ciphertext, uid: uid(), key_id, annotations };
        let DecryptResponse { plaintext } = self.call("Decrypt", request).await?;
        Ok(plaintext)
    }

    fn check_key_id(&self, key_id: &str) -> Result<(), EncryptionError> {
        match key_id.len() {
            1..=SHORT => Ok(()),
            len => Err(self.failed(format!("it returned a key id of {len} bytes"))),
        }
    }

    fn failed(&self, why: String) -> EncryptionError {
        EncryptionError::Kms { name: self.name.clone(), socket: self.socket.clone(), why }
    }

    async fn call<Q, A>(&self, method: &str, request: Q) -> Result<A, EncryptionError>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let exchange = async {
            let channel = self.connect().await?;
            let path = PathAndQuery::try_from(format!("/v2.KeyManagementService/{method}"))
                .map_err(io::Error::other)?;
            let mut client = Grpc::with_origin(channel, Uri::from_static("http://localhost"));
            let response =
                client.unary(tonic::Request::new(request), path, ProstCodec::<Q, A>::default()).await;
            response.map(tonic::Response::into_inner).map_err(|status| io::Error::other(describe(&status)))
        };
        match tokio::time::timeout(self.timeout, exchange).await {
            Ok(response) => response.map_err(|why| self.failed(format!("{method}: {why}"))),
            Err(_) => Err(self.failed(format!("{method}: no response within {:?}", self.timeout))),
        }
    }

    async fn connect(&self) -> io::Result<Channel> {
        let stream = TokioIo::new(UnixStream::connect(&self.socket).await?);
        let (sender, connection): (SendRequest<Body>, _) =
            http2::handshake(TokioExecutor::new(), stream).await.map_err(io::Error::other)?;
        // Ends when the sender is dropped.
        tokio::spawn(connection);
        Ok(Channel(sender))
    }
}

/// A connection to a plugin, which limits the size of responses.
struct Channel(SendRequest<Body>);

impl GrpcService<Body> for Channel {
    type ResponseBody = Limited<Incoming>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<http::Response<Self::ResponseBody>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_ready(context).map_err(io::Error::other)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let response = self.0.send_request(request);
        Box::pin(async move {
            let response = response.await.map_err(io::Error::other)?;
            if !response.status().is_success() {
                return Err(io::Error::other(format!("HTTP status {}", response.status())));
            }
            Ok(response.map(|body| Limited::new(body, RESPONSE)))
        })
    }
}

/// Why a call has failed. A status with a source comes from the connection, not from the plugin.
fn describe(status: &tonic::Status) -> String {
    match status.source() {
        Some(cause) => cause.to_string(),
        None => format!("gRPC status {}: {}", i32::from(status.code()), status.message()),
    }
}

fn uid() -> String {
    uuid::Uuid::new_v4().to_string()
}
