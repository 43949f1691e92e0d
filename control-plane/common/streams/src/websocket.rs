//! WebSocket server (RFC 6455): the handshake, and the socket on hyper's upgraded connection.

use base64::Engine;
use http::header::{CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::{HeaderMap, HeaderValue, Request};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};

pub use tokio_tungstenite::tungstenite::{Error, Message};

/// A WebSocket connection.
pub type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// Maximum size of a message, in bytes.
const MAX_MESSAGE_BYTES: usize = 16 << 20;
/// Maximum size of a read, in bytes. The library clears that many before each, and a TLS record has at most 16 KiB.
const READ_BYTES: usize = 32 << 10;
/// How long a client may be silent before it has sent its close frame. While kubectl still reads, it sends a ping every five seconds.
const SILENCE: Duration = Duration::from_secs(15);

/// A valid handshake request.
pub struct Handshake {
    response: HeaderMap,
    upgrade: OnUpgrade,
}

impl Handshake {
    /// Reads a client's handshake, to be accepted with this subprotocol; none if it is invalid.
    pub fn new<B>(request: &mut Request<B>, protocol: Option<&str>) -> Option<Self> {
        if !crate::upgrade::is_websocket(request.headers()) {
            return None;
        }
        let key = request.headers().get(SEC_WEBSOCKET_KEY)?;
        let mut hash = ring::digest::Context::new(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY);
        hash.update(key.as_bytes());
        hash.update(b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
        let accept = base64::engine::general_purpose::STANDARD.encode(hash.finish());
        let mut response = HeaderMap::new();
        response.insert(UPGRADE, HeaderValue::from_static("websocket"));
        response.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        response.insert(SEC_WEBSOCKET_ACCEPT, HeaderValue::from_str(&accept).ok()?);
        if let Some(protocol) = protocol {
            response.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_str(protocol).ok()?);
        }
        Some(Handshake { response, upgrade: hyper::upgrade::on(request) })
    }

    /// The headers of the response, which has the status 101.
    pub fn headers(&self) -> &HeaderMap {
        &self.response
    }

    /// The socket, once the response has been sent.
    ///
    /// # Errors
    /// If the connection was not upgraded.
    pub async fn socket(self) -> io::Result<Socket> {
        let upgraded = self.upgrade.await.map_err(io::Error::other)?;
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BYTES)
            .max_message_size(Some(MAX_MESSAGE_BYTES))
            .max_frame_size(Some(MAX_MESSAGE_BYTES));
        Ok(WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config)).await)
    }
}

/// Converts a WebSocket error to an I/O error.
pub fn io_error(error: Error) -> io::Error {
    match error {
        Error::Io(error) => error,
        other => io::Error::other(other.to_string()),
    }
}

/// Closes a socket as clients expect: sends a close frame with the code "normal" and waits for theirs, which a slow client sends only when
/// it has read everything before. If the connection were closed earlier, its next ping would reset it, and the rest would be lost.
///
/// The sending side ends at once: Python's client polls its socket while the last frames are in its TLS buffer, and wakes up only then.
pub async fn end<S: AsyncRead + AsyncWrite + Unpin>(mut socket: WebSocketStream<S>) {
    use futures::StreamExt;
    let frame = CloseFrame { code: CloseCode::Normal, reason: "".into() };
    let _ = socket.close(Some(frame)).await;
    let _ = socket.get_mut().shutdown().await;
    while let Ok(Some(Ok(_))) = tokio::time::timeout(SILENCE, socket.next()).await {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{SinkExt, StreamExt};

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_can_read_everything() {
        let (near, far) = tokio::io::duplex(1 << 10);
        let server = WebSocketStream::from_raw_socket(near, Role::Server, None).await;
        let mut client = WebSocketStream::from_raw_socket(far, Role::Client, None).await;
        let ended = tokio::spawn(end(server));
        for _ in 0..10 {
            tokio::time::sleep(Duration::from_secs(5)).await;
            client.send(Message::Ping(Default::default())).await.unwrap();
        }
        assert!(matches!(client.next().await, Some(Ok(Message::Close(Some(_))))));
        // This also sends the client's close frame.
        assert!(client.next().await.is_none());
        ended.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn the_end_of_the_connection_follows_the_close_frame_without_an_answer() {
        let (near, mut far) = tokio::io::duplex(1 << 10);
        let ended = tokio::spawn(end(WebSocketStream::from_raw_socket(near, Role::Server, None).await));
        let mut sent = Vec::new();
        tokio::io::AsyncReadExt::read_to_end(&mut far, &mut sent).await.unwrap();
        assert!(sent == [0x88, 2, 3, 232] && !ended.is_finished());
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_client_is_not_waited_for_for_ever() {
        let (near, _silent) = tokio::io::duplex(1 << 10);
        end(WebSocketStream::from_raw_socket(near, Role::Server, None).await).await;
    }
}
