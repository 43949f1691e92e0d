//! The client of key management services: `v2.KeyManagementService` over gRPC on a Unix socket. It is called for data keys only, a few
//! times in the life of a server, so that each call has a connection of its own.

use super::EncryptionError;
use super::provider::EncryptedKey;
use super::wire::{self, Fields};
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderMap, TE};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::path::PathBuf;
use std::time::Duration;
use tokio::net::UnixStream;

/// Maximum size of a response: its parts have at most 34 KiB.
const RESPONSE: usize = 64 << 10;
/// Maximum size of a key id and of an encrypted data key.
const SHORT: usize = 1 << 10;
/// Maximum size of the annotations.
const ANNOTATIONS: usize = 32 << 10;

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
        let status = self.call("Status", &[]).await?;
        let (version, health, key_id) = (status.text(1), status.text(2), status.text(3));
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
        let mut request = Vec::new();
        wire::put_field(&mut request, 1, data_key);
        wire::put_field(&mut request, 2, uid().as_bytes());
        let response = self.call("Encrypt", &request).await?;
        let (content, key_id) = (response.bytes(1).to_vec(), response.text(2));
        self.check_key_id(&key_id)?;
        if content.is_empty() || content.len() > SHORT {
            return Err(self.failed(format!("it returned a ciphertext of {} bytes", content.len())));
        }
        let annotations = response.map(3).map_err(|why| self.failed(why))?;
        let size: usize = annotations.iter().map(|(name, value)| name.len() + value.len()).sum();
        if size > ANNOTATIONS {
            return Err(self.failed(format!("it returned annotations of {size} bytes")));
        }
        Ok(EncryptedKey { content, key_id, annotations })
    }

    pub(super) async fn decrypt(&self, sealed: &EncryptedKey) -> Result<Vec<u8>, EncryptionError> {
        let mut request = Vec::new();
        wire::put_field(&mut request, 1, &sealed.content);
        wire::put_field(&mut request, 2, uid().as_bytes());
        wire::put_field(&mut request, 3, sealed.key_id.as_bytes());
        for (name, value) in &sealed.annotations {
            wire::put_entry(&mut request, 4, name, value);
        }
        Ok(self.call("Decrypt", &request).await?.bytes(1).to_vec())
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

    async fn call(&self, method: &str, message: &[u8]) -> Result<Fields, EncryptionError> {
        match tokio::time::timeout(self.timeout, self.exchange(method, message)).await {
            Ok(response) => response.map_err(|why| self.failed(format!("{method}: {why}"))),
            Err(_) => Err(self.failed(format!("{method}: no response within {:?}", self.timeout))),
        }
    }

    async fn exchange(&self, method: &str, message: &[u8]) -> Result<Fields, String> {
        let stream = UnixStream::connect(&self.socket).await.map_err(|e| e.to_string())?;
        let (mut sender, connection): (http2::SendRequest<Full<Bytes>>, _) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.map_err(|e| e.to_string())?;
        // Ends when the sender is dropped.
        tokio::spawn(connection);
        let request = http::Request::post(format!("http://localhost/v2.KeyManagementService/{method}"))
            .header(CONTENT_TYPE, "application/grpc")
            .header(TE, "trailers")
            .body(Full::new(Bytes::from(wire::frame(message))))
            .map_err(|e| e.to_string())?;
        let response = sender.send_request(request).await.map_err(|e| e.to_string())?;
        let (head, body) = response.into_parts();
        if !head.status.is_success() {
            return Err(format!("HTTP status {}", head.status));
        }
        let body = Limited::new(body, RESPONSE).collect().await.map_err(|e| e.to_string())?;
        // A response without a message has its status in the header.
        status(body.trailers().unwrap_or(&head.headers))?;
        wire::message(&body.to_bytes())
    }
}

/// Fails unless the headers have the status 0.
fn status(headers: &HeaderMap) -> Result<(), String> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match text("grpc-status") {
        "0" => Ok(()),
        "" => Err("the response has no gRPC status".to_owned()),
        code => Err(format!("gRPC status {code}: {}", text("grpc-message"))),
    }
}

fn uid() -> String {
    uuid::Uuid::new_v4().to_string()
}
