//! One change of one object, and its encodings for watches.

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use skep_api::protobuf::{self, Message, ProtobufError};
use skep_object::Object;
use std::sync::Arc;
use tokio::time::Instant;

/// Estimated memory of a change and of the metadata of its object, in bytes.
pub(super) const OVERHEAD: usize = 1024;

/// One change of one object.
#[derive(Debug)]
pub struct Change {
    /// Revision of the change.
    pub revision: u64,
    /// The new version; for a deletion the last version, at the revision of the deletion.
    pub object: Arc<Object>,
    /// The previous version; none for a new object.
    pub previous: Option<Arc<Object>>,
    /// Whether the object was deleted.
    pub deleted: bool,
    /// When the cache got it.
    pub(super) at: Instant,
    frames: Mutex<Frames>,
}

/// The encodings that all watchers share.
#[derive(Debug, Default)]
struct Frames {
    json: Option<Bytes>,
    protobuf: Option<Bytes>,
}

impl Change {
    pub(super) fn new(object: Arc<Object>, previous: Option<Arc<Object>>, deleted: bool) -> Self {
        let (revision, at) = (object.revision(), Instant::now());
        Change { revision, object, previous, deleted, at, frames: Mutex::default() }
    }

    /// The event type for a watch without selectors: `ADDED`, `MODIFIED` or `DELETED`.
    pub fn event_type(&self) -> &'static str {
        match (self.deleted, &self.previous) {
            (true, _) => "DELETED",
            (false, None) => "ADDED",
            (false, Some(_)) => "MODIFIED",
        }
    }

    /// The change as a line of a JSON watch, encoded once for all watchers.
    pub fn frame(&self) -> Bytes {
        let encode = || {
            let mut out = BytesMut::with_capacity(self.object.body().len() + 96);
            frame_into(self.event_type(), &self.object, &mut out);
            out.freeze()
        };
        self.frames.lock().json.get_or_insert_with(encode).clone()
    }

    /// The change as a frame of a protobuf watch, encoded once for all watchers; an error if the kind has no protobuf form.
    pub fn protobuf_frame(&self) -> Result<Bytes, ProtobufError> {
        let mut frames = self.frames.lock();
        if let Some(frame) = &frames.protobuf {
            return Ok(frame.clone());
        }
        let mut out = BytesMut::new();
        protobuf_frame_into(self.event_type(), &self.object, &mut out)?;
        Ok(frames.protobuf.insert(out.freeze()).clone())
    }

    /// The memory that keeping the change takes, in bytes.
    pub(super) fn cost(&self) -> usize {
        self.object.body().len() + OVERHEAD
    }

    /// Frees what only watchers that are up to date need: the frames, and the decoded views of replaced versions.
    pub(super) fn shrink(&self) {
        // The cache does not wait for a watcher that encodes a frame.
        if let Some(mut frames) = self.frames.try_lock() {
            *frames = Frames::default();
        }
        let replaced = self.previous.iter().chain(self.deleted.then_some(&self.object));
        replaced.for_each(|object| object.forget_derived());
    }
}

/// Appends a frame of a protobuf watch.
pub fn protobuf_frame_into(
    event_type: &str,
    object: &Object,
    out: &mut BytesMut,
) -> Result<(), ProtobufError> {
    let message = Message::of(object)?;
    let kind = protobuf::kind_of(object);
    protobuf::object_frame(event_type, (&kind.0, &kind.1), &message, object.revision(), out);
    Ok(())
}

/// Appends a line of a JSON watch.
pub fn frame_into(event_type: &str, object: &Object, out: &mut BytesMut) {
    out.put_slice(b"{\"type\":\"");
    out.put_slice(event_type.as_bytes());
    out.put_slice(b"\",\"object\":");
    object.write_json(out);
    out.put_slice(b"}\n");
}
