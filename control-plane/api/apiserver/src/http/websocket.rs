//! WebSocket connections, which are how browsers stream: responses in messages.

use crate::audit::Recorder;
use bytes::Bytes;
use futures::{SinkExt, Stream, StreamExt};
use http::{Response, StatusCode};
use skep_registry::hooks::{Body, BodyError, full};
use skep_streams::websocket::{self, Handshake, Message, Socket};
use std::pin::pin;
use std::sync::Arc;

/// Completes a handshake. Then sends messages until there are no more or the client disconnects, and keeps `recorder` until then.
pub(crate) fn respond(
    handshake: Handshake,
    recorder: Option<Arc<Recorder>>,
    messages: impl Stream<Item = Result<Vec<Message>, BodyError>> + Send + 'static,
) -> Response<Body> {
    let mut switching = Response::new(full(Bytes::new()));
    *switching.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    switching.headers_mut().clone_from(handshake.headers());
    tokio::spawn(async move {
        let _recorder = recorder;
        match handshake.socket().await {
            Ok(socket) => send(socket, messages).await,
            Err(why) => tracing::debug!(error = %why, "connection upgrade failed"),
        }
    });
    switching
}

async fn send(socket: Socket, messages: impl Stream<Item = Result<Vec<Message>, BodyError>> + Send) {
    let mut messages = pin!(messages);
    let (mut sink, mut source) = socket.split();
    let sending = async {
        while let Some(next) = messages.next().await {
            for message in next.map_err(|why| why.to_string())? {
                sink.send(message).await.map_err(|why| why.to_string())?;
            }
        }
        Ok::<(), String>(())
    };
    let disconnected = async { while let Some(Ok(_)) = source.next().await {} };
    let ended = tokio::select! {
        ended = sending => ended,
        () = disconnected => Err("the client disconnected".to_owned()),
    };
    if let Err(why) = ended {
        tracing::debug!(error = %why, "a stream over WebSocket ended early");
    }
    if let Ok(socket) = sink.reunite(source) {
        websocket::end(socket).await;
    }
}
