//! Logs over WebSocket: an empty message first, then the log as it is written.

use crate::audit::Recorder;
use crate::http::websocket;
use base64::Engine;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use http::{Request, Response};
use http_body_util::BodyExt;
use skep_object::{Reason, Status};
use skep_registry::hooks::Body;
use skep_streams::upgrade::is_websocket;
use skep_streams::websocket::{Handshake, Message};

/// Sub-protocols, and whether their messages are base64 text.
const PROTOCOLS: [(&str, bool); 2] = [("binary.k8s.io", false), ("base64.binary.k8s.io", true)];

/// The log as a response or, if the client requests it, over a WebSocket.
pub(super) fn respond(mut request: Request<Body>, log: Response<Body>) -> Result<Response<Body>, Status> {
    if !is_websocket(request.headers()) {
        return Ok(log);
    }
    let offers = skep_auth::authn::browser::protocols(request.headers());
    let chosen = PROTOCOLS.into_iter().find(|(name, _)| offers.contains(name));
    if chosen.is_none() && !offers.is_empty() {
        let why = format!("requested protocol(s) are not supported: {}", offers.join(", "));
        return Err(Status::new(Reason::Forbidden, why));
    }
    let handshake = Handshake::new(&mut request, chosen.map(|(name, _)| name))
        .ok_or_else(|| Status::bad_request("the WebSocket handshake is incomplete"))?;
    let text = chosen.is_some_and(|(_, text)| text);
    let message = move |bytes: Bytes| {
        vec![if text {
            Message::text(base64::engine::general_purpose::STANDARD.encode(&bytes))
        } else {
            Message::Binary(bytes)
        }]
    };
    let first = futures::stream::iter([Ok(Bytes::new())]);
    let log = first.chain(log.into_body().into_data_stream());
    Ok(websocket::respond(handshake, Recorder::of(&request), log.map_ok(message)))
}
