//! The response body of a watch: JSON lines or protobuf frames.
//!
//! Generic: it names no kind.

use super::metrics::Metrics;
use crate::audit::Recorder;
use crate::http::accept::{Accept, Form, Media};
use crate::http::response::{PIECE, Shape, object_bytes};
use crate::http::table::IncludeObject;
use crate::http::{Peer, websocket};
use bytes::{BufMut, Bytes, BytesMut};
use futures::TryStreamExt;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use serde_json::{Value, json};
use skep_api::{Resource, protobuf};
use skep_client::net::NEEDS_QUORUM;
use skep_object::{Object, Status};
use skep_registry::cache::{frame_into, protobuf_frame_into};
use skep_registry::hooks::{Body, BodyError};
use skep_registry::registry::{Watch, WatchEvent, status_value};
use skep_store::Store;
use skep_streams::upgrade::is_websocket;
use skep_streams::websocket::{Handshake, Message};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Annotation of the bookmark that ends the initial events.
const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";
/// How long watches outlast the quorum that they need. In a short outage of all servers, their clients would only move from one to the
/// next.
const OUTAGE: Duration = Duration::from_secs(2);
/// The same for other watches, whose clients may have no other server.
const LONG_OUTAGE: Duration = Duration::from_secs(10);

struct Events {
    watch: Watch,
    /// Events of the last batch that are not written yet.
    rest: Vec<WatchEvent>,
    accept: Accept,
    row: Arc<Resource>,
    include: IncludeObject,
    stop: watch::Receiver<bool>,
    outage: Outage,
    /// Whether the next table contains the column definitions.
    headers: bool,
    /// Whether an error or the server's shutdown has ended the watch.
    over: bool,
    guard: WatchGuard,
}

/// Counts a running watch, per connection and in the metrics, until it is dropped.
pub(crate) struct WatchGuard {
    peer: Arc<Peer>,
    metrics: Arc<Metrics>,
}

impl WatchGuard {
    pub(crate) fn new(peer: Arc<Peer>, metrics: Arc<Metrics>) -> Self {
        peer.watches.fetch_add(1, Ordering::Relaxed);
        metrics.watches.fetch_add(1, Ordering::Relaxed);
        WatchGuard { peer, metrics }
    }
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        self.peer.watches.fetch_sub(1, Ordering::Relaxed);
        self.metrics.watches.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The error of watches that need a quorum.
fn no_quorum() -> Status {
    Status::unavailable(
        "this server has no quorum, so it does not know of changes: watch through another one",
    )
}

/// Tells a watch that there is no quorum.
pub(crate) struct Outage {
    is_out: watch::Receiver<bool>,
    /// Whether the client has asked for an error in that case.
    is_error: bool,
}

/// The [`Outage`] of a watch with these headers.
///
/// # Errors
/// If the watch needs a quorum, and there is none.
pub(crate) fn outage(headers: &HeaderMap, store: &Store) -> Result<Outage, Status> {
    let (is_out, is_error) = (store.outage(), headers.contains_key(NEEDS_QUORUM));
    if is_error && *is_out.borrow() { Err(no_quorum()) } else { Ok(Outage { is_out, is_error }) }
}

impl Outage {
    /// Waits until there has been no quorum for a while, and returns the error of the watch. Other projects' clients get none, since
    /// they would list again. Their connection is closed instead, because their next watch would reach this server through it.
    async fn lasts(&mut self, peer: &Peer) -> Option<Status> {
        let patience = if self.is_error { OUTAGE } else { LONG_OUTAGE };
        while self.is_out.wait_for(|is_out| *is_out).await.is_ok() {
            if matches!(timeout(patience, self.is_out.wait_for(|is_out| !*is_out)).await, Ok(Ok(_))) {
                continue;
            }
            if !self.is_error {
                peer.close.notify_one();
            }
            return self.is_error.then(no_quorum);
        }
        std::future::pending().await
    }
}

/// Completes when a watch has to end: after its duration, when the server stops, or in an outage.
pub(crate) async fn end(
    duration: Duration,
    mut stop: watch::Receiver<bool>,
    mut outage: Outage,
    guard: WatchGuard,
) -> Option<Status> {
    tokio::select! {
        () = tokio::time::sleep(duration) => None,
        _ = stop.wait_for(|stop| *stop) => None,
        status = outage.lasts(&guard.peer) => status,
    }
}

/// The body of a running watch; ends when the watch does, the server stops, or an outage lasts.
pub(crate) fn body(
    watch: Watch,
    (accept, include): (Accept, IncludeObject),
    row: Arc<Resource>,
    stop: watch::Receiver<bool>,
    outage: Outage,
    guard: WatchGuard,
) -> Body {
    let accept = Accept { pretty: false, ..accept };
    let events = Events {
        watch,
        rest: Vec::new(),
        accept,
        row,
        include,
        stop,
        outage,
        headers: true,
        over: false,
        guard,
    };
    let stream = futures::stream::unfold(events, |mut events| async move {
        events.next().await.map(|piece| (Ok::<_, BodyError>(Frame::data(piece)), events))
    });
    StreamBody::new(stream).boxed_unsync()
}

/// The handshake of a watch over WebSocket; none for other requests. Each message is an event, whatever the subprotocol.
pub(crate) fn handshake(request: &mut Request<Body>) -> Result<Option<Handshake>, Status> {
    if !is_websocket(request.headers()) {
        return Ok(None);
    }
    let protocol = skep_auth::authn::browser::protocols(request.headers())
        .first()
        .map(|protocol| (*protocol).to_owned());
    let handshake = Handshake::new(request, protocol.as_deref());
    handshake.map(Some).ok_or_else(|| Status::bad_request("the WebSocket handshake is incomplete"))
}

/// Sends the response to a watch over a WebSocket.
pub(crate) fn over_websocket(
    handshake: Handshake,
    recorder: Option<Arc<Recorder>>,
    response: Response<Body>,
) -> Response<Body> {
    let is_json = response.headers().get(CONTENT_TYPE).is_some_and(|kind| kind == Media::Json.name());
    let events = response.into_body().into_data_stream();
    websocket::respond(handshake, recorder, events.map_ok(move |events| messages(&events, is_json)))
}

/// Divides the events that [`Events`] returns at a time.
fn messages(events: &[u8], is_json: bool) -> Vec<Message> {
    if is_json {
        let lines = events.split_inclusive(|byte| *byte == b'\n');
        return lines.map(|line| Message::text(String::from_utf8_lossy(line).into_owned())).collect();
    }
    let (mut messages, mut rest) = (Vec::new(), events);
    while let Some((length, behind)) = rest.split_first_chunk() {
        let length = behind.len().min(u32::from_be_bytes(*length) as usize);
        let (event, behind) = behind.split_at(length);
        messages.push(Message::binary(event.to_vec()));
        rest = behind;
    }
    messages
}

/// The number of events that are written at a time. A client that does not read holds their text, but shares the objects of the others.
fn first_piece(batch: &[WatchEvent]) -> usize {
    let mut size = 0;
    let begins_within = |event: &&WatchEvent| {
        let fits = size < PIECE;
        if let WatchEvent::Added(object, _)
        | WatchEvent::Modified(object, _)
        | WatchEvent::Deleted(object, _) = event
        {
            size += object.body().len();
        }
        fits
    };
    batch.iter().take_while(begins_within).count()
}

impl Events {
    async fn next(&mut self) -> Option<Bytes> {
        if self.over {
            return None;
        }
        let batch = if self.rest.is_empty() {
            tokio::select! {
                batch = self.watch.next() => batch?,
                _ = self.stop.wait_for(|stop| *stop) => {
                    self.over = true;
                    Ok(vec![self.watch.last_bookmark()?])
                }
                status = self.outage.lasts(&self.guard.peer) => Err(status?),
            }
        } else {
            Ok(std::mem::take(&mut self.rest))
        };
        let written = match batch {
            Ok(mut batch) => {
                self.rest = batch.split_off(first_piece(&batch));
                self.write(&batch)
            }
            Err(status) => Err(status),
        };
        Some(written.unwrap_or_else(|status| {
            self.over = true;
            let mut out = BytesMut::new();
            self.tree("ERROR", &status_value(&status), &mut out);
            out.freeze()
        }))
    }

    fn write(&mut self, batch: &[WatchEvent]) -> Result<Bytes, Status> {
        let plain = self.accept.form == Form::Object;
        let protobuf = self.accept.media == Media::Protobuf;
        let shared = |change: &skep_registry::cache::Change| match protobuf {
            true => change.protobuf_frame().map_err(Status::internal),
            false => Ok(change.frame()),
        };
        // A single change is sent from the buffer that all watchers share.
        if let (
            [
                WatchEvent::Added(_, Some(c))
                | WatchEvent::Modified(_, Some(c))
                | WatchEvent::Deleted(_, Some(c)),
            ],
            true,
        ) = (batch, plain)
        {
            return shared(c);
        }
        let mut out = BytesMut::new();
        for event in batch {
            let (word, object, change) = match event {
                WatchEvent::Added(object, change) => ("ADDED", object, change),
                WatchEvent::Modified(object, change) => ("MODIFIED", object, change),
                WatchEvent::Deleted(object, change) => ("DELETED", object, change),
                WatchEvent::Bookmark { revision, initial_end } => {
                    self.bookmark(*revision, *initial_end, &mut out)?;
                    continue;
                }
            };
            match change {
                Some(change) if plain => out.put_slice(&shared(change)?),
                None if plain && protobuf => {
                    protobuf_frame_into(word, object, &mut out).map_err(Status::internal)?;
                }
                None if plain => frame_into(word, object, &mut out),
                _ => self.other_form(word, object, &mut out)?,
            }
        }
        Ok(out.freeze())
    }

    /// Writes an event with a table or partial metadata.
    fn other_form(&mut self, word: &str, object: &Arc<Object>, out: &mut BytesMut) -> Result<(), Status> {
        let shape = Shape { row: &self.row, subresource: "", include: self.include };
        let bytes = object_bytes(&self.accept, shape, object, self.headers)?;
        self.headers = false;
        self.event(word, &bytes, out);
        Ok(())
    }

    fn bookmark(&mut self, revision: u64, initial_end: bool, out: &mut BytesMut) -> Result<(), Status> {
        let mut metadata = json!({});
        if initial_end {
            metadata["annotations"] = json!({INITIAL_EVENTS_END: "true"});
        }
        let object = json!({
            "kind": self.row.gvk.kind, "apiVersion": self.row.gvk.api_version(), "metadata": metadata,
        });
        let object = Arc::new(Object::from_value(object, revision, &[]).map_err(Status::internal)?);
        match (self.accept.form, self.accept.media) {
            (Form::Object, Media::Protobuf) => {
                protobuf_frame_into("BOOKMARK", &object, out).map_err(Status::internal)
            }
            (Form::Object, _) => {
                frame_into("BOOKMARK", &object, out);
                Ok(())
            }
            // The annotation must be present even if table rows contain no object.
            (Form::Table, _) if initial_end && self.include == IncludeObject::None => {
                self.include = IncludeObject::Metadata;
                let written = self.other_form("BOOKMARK", &object, out);
                self.include = IncludeObject::None;
                written
            }
            _ => self.other_form("BOOKMARK", &object, out),
        }
    }

    fn tree(&self, word: &str, tree: &Value, out: &mut BytesMut) {
        if self.accept.media == Media::Protobuf {
            // A `Status` always has a protobuf encoding.
            let bytes = protobuf::tree(tree).unwrap_or_default();
            self.event(word, &bytes, out);
        } else {
            self.event(word, tree.to_string().as_bytes(), out);
        }
    }

    /// Appends an event with an encoded object.
    fn event(&self, word: &str, object: &[u8], out: &mut BytesMut) {
        if self.accept.media == Media::Protobuf {
            protobuf::frame(word, object.len(), out, |out| out.put_slice(object));
            return;
        }
        out.put_slice(format!("{{\"type\":\"{word}\",\"object\":").as_bytes());
        out.put_slice(object.trim_ascii_end());
        out.put_slice(b"}\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test(start_paused = true)]
    async fn every_watch_ends_in_a_lasting_outage_and_none_in_a_short_one() {
        for is_error in [false, true] {
            let ((store, is_out), peer) = (watch::channel(true), Peer::default());
            let mut outage = Outage { is_out, is_error };
            let mut end = Box::pin(outage.lasts(&peer));
            assert!(timeout(OUTAGE / 2, &mut end).await.is_err());
            store.send_replace(false);
            assert!(timeout(LONG_OUTAGE * 2, &mut end).await.is_err());
            store.send_replace(true);
            assert_eq!(timeout(LONG_OUTAGE * 2, end).await.unwrap().is_some(), is_error);
            assert_eq!(peer.close.notified().now_or_never().is_some(), !is_error);
        }
    }
}
