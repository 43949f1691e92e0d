//! Encodes responses around the cached message of an object: objects, lists and watch events.

use super::json::Cursor;
use super::table::Table;
use super::wire::{Reader, Wire, put_bytes, put_head, put_int};
use super::{MAGIC, ProtobufError, encode};
use bytes::{BufMut, Bytes, BytesMut};
use serde_json::Value;
use skep_object::Object;

/// The end of an envelope: no encoding and no content type.
const TAIL: &[u8] = &[0x1a, 0, 0x22, 0];
/// An empty `resourceVersion` in `ObjectMeta`.
const NO_VERSION: &[u8] = &[0x32, 0];

/// The encoded message of an object without envelope and resource version, so that all watchers of the object share one buffer.
#[derive(Clone, Debug)]
pub struct Message {
    bytes: Bytes,
    version: Option<Splice>,
}

/// The position at which the resource version is inserted.
#[derive(Clone, Copy, Debug)]
struct Splice {
    /// Offset of the content of `metadata`, the first field, and its length.
    metadata: (usize, usize),
    /// Offset of the empty version.
    at: usize,
}

impl Message {
    /// Encodes an object; fails if its kind has no protobuf form.
    pub fn of(object: &Object) -> Result<Self, ProtobufError> {
        let json = object.body();
        let (api_version, kind) = kind_of(object);
        let table = Table::get();
        let message =
            table.of_kind(&api_version, &kind).ok_or(ProtobufError::UnknownKind { api_version, kind })?;
        Self::new(encode::message(table, message, json)?)
    }

    /// Encodes only the metadata (`PartialObjectMetadata`) of an object of any kind.
    pub fn partial(object: &Object) -> Result<Self, ProtobufError> {
        let table = Table::get();
        let (api_version, kind) = ("meta.k8s.io/v1", "PartialObjectMetadata");
        let message = table.of_kind(api_version, kind).ok_or_else(|| ProtobufError::UnknownKind {
            api_version: api_version.into(),
            kind: kind.into(),
        })?;
        Self::new(encode::message(table, message, object.body())?)
    }

    fn new(bytes: Vec<u8>) -> Result<Self, ProtobufError> {
        let mut version = None;
        let mut reader = Reader::new(&bytes);
        if let Some((1, Wire::Bytes(metadata))) = reader.field()? {
            let begin = bytes.len() - reader.left() - metadata.len();
            let mut inner = Reader::new(metadata);
            loop {
                let at = metadata.len() - inner.left();
                match inner.field()? {
                    Some((6, Wire::Bytes([]))) => {
                        version = Some(Splice { metadata: (begin, metadata.len()), at: begin + at });
                        break;
                    }
                    Some((number, _)) if number < 6 => {}
                    _ => break,
                }
            }
        }
        Ok(Message { bytes: bytes.into(), version })
    }

    /// The length with `revision` as resource version (0 for none).
    pub fn len(&self, revision: u64) -> usize {
        match self.version {
            Some(splice) if revision > 0 => {
                let added = digits(revision);
                let (begin, length) = splice.metadata;
                head(1, length + added).len() + self.bytes.len() - begin + added
            }
            _ => self.bytes.len(),
        }
    }

    /// Whether it is empty.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Appends the message with `revision` as resource version (0 for none).
    pub fn write(&self, revision: u64, out: &mut BytesMut) {
        match self.version {
            Some(splice) if revision > 0 => {
                let (begin, length) = splice.metadata;
                let text = revision.to_string();
                out.put_slice(&head(1, length + text.len()));
                out.put_slice(&self.bytes[begin..splice.at]);
                out.put_slice(&head(6, text.len()));
                out.put_slice(text.as_bytes());
                out.put_slice(&self.bytes[splice.at + NO_VERSION.len()..]);
            }
            _ => out.put_slice(&self.bytes),
        }
    }
}

fn digits(number: u64) -> usize {
    number.checked_ilog10().map_or(1, |tens| tens as usize + 1)
}

fn head(number: u32, length: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(12);
    put_head(&mut out, number, length);
    out
}

/// `apiVersion` and `kind` of an object.
pub fn kind_of(object: &Object) -> (String, String) {
    let (mut api_version, mut kind) = (String::new(), String::new());
    let mut from = Cursor::new(object.body());
    let mut first = from.take(b'{');
    let mut found = 0;
    while let Some(Some(key)) = from.key(&mut first) {
        let slot = match &*key {
            b"apiVersion" => &mut api_version,
            b"kind" => &mut kind,
            _ => {
                if from.raw().is_none() {
                    break;
                }
                continue;
            }
        };
        let Some(text) = from.string() else { break };
        *slot = String::from_utf8_lossy(&text).into_owned();
        found += 1;
        if found == 2 {
            break;
        }
    }
    (api_version, kind)
}

/// The parts of an envelope before and after a message of `length` bytes.
pub fn envelope(api_version: &str, kind: &str, length: usize) -> (Vec<u8>, &'static [u8]) {
    let mut meta = Vec::with_capacity(api_version.len() + kind.len() + 4);
    put_bytes(&mut meta, 1, api_version.as_bytes());
    put_bytes(&mut meta, 2, kind.as_bytes());
    let mut out = Vec::with_capacity(MAGIC.len() + meta.len() + 8);
    out.extend_from_slice(&MAGIC);
    put_bytes(&mut out, 1, &meta);
    put_head(&mut out, 2, length);
    (out, TAIL)
}

/// Encodes an object with its envelope. `apiVersion` and `kind` are those of the message, which may differ from the object's.
pub fn object((api_version, kind): (&str, &str), message: &Message, revision: u64) -> Bytes {
    let length = message.len(revision);
    let (before, after) = envelope(api_version, kind, length);
    let mut out = BytesMut::with_capacity(before.len() + length + after.len());
    out.put_slice(&before);
    message.write(revision, &mut out);
    out.put_slice(after);
    out.freeze()
}

/// The metadata of a list.
#[derive(Clone, Debug, Default)]
pub struct ListMeta<'a> {
    /// The list's resource version.
    pub revision: u64,
    /// The continue token; empty on the last page.
    pub token: &'a str,
    /// Number of remaining objects.
    pub remaining: Option<i64>,
}

/// The parts of a list before and after its items, which are `length` bytes long together with their [`item_head`]s.
pub fn list(api_version: &str, kind: &str, meta: &ListMeta<'_>, length: usize) -> (Vec<u8>, &'static [u8]) {
    let mut metadata = Vec::new();
    put_bytes(&mut metadata, 1, b"");
    let version = if meta.revision > 0 { meta.revision.to_string() } else { String::new() };
    put_bytes(&mut metadata, 2, version.as_bytes());
    put_bytes(&mut metadata, 3, meta.token.as_bytes());
    if let Some(remaining) = meta.remaining {
        put_int(&mut metadata, 4, remaining.cast_unsigned());
    }
    let before = head(1, metadata.len());
    let (mut out, after) = envelope(api_version, kind, before.len() + metadata.len() + length);
    out.extend_from_slice(&before);
    out.extend_from_slice(&metadata);
    (out, after)
}

/// The bytes before a list item.
pub fn item_head(length: usize) -> Vec<u8> {
    head(2, length)
}

/// Appends a watch event as a frame: a length of four bytes, then a `WatchEvent`. `write` appends the object with its envelope,
/// `length` bytes.
pub fn frame(event_type: &str, length: usize, out: &mut BytesMut, write: impl FnOnce(&mut BytesMut)) {
    let raw = head(1, length);
    let mut event = Vec::with_capacity(32);
    put_bytes(&mut event, 1, event_type.as_bytes());
    put_head(&mut event, 2, raw.len() + length);
    let all = event.len() + raw.len() + length;
    out.reserve(all + 4);
    out.put_u32(u32::try_from(all).unwrap_or(u32::MAX));
    out.put_slice(&event);
    out.put_slice(&raw);
    write(out);
}

/// Appends an event for the message of an object at a revision.
pub fn object_frame(
    event_type: &str,
    (api_version, kind): (&str, &str),
    message: &Message,
    revision: u64,
    out: &mut BytesMut,
) {
    let length = message.len(revision);
    let (before, after) = envelope(api_version, kind, length);
    frame(event_type, before.len() + length + after.len(), out, |out| {
        out.put_slice(&before);
        message.write(revision, out);
        out.put_slice(after);
    });
}

/// Encodes a tree with its envelope, using the tree's `apiVersion` and `kind`.
pub fn tree(value: &Value) -> Result<Vec<u8>, ProtobufError> {
    let text = |key: &str| value.get(key).and_then(Value::as_str).unwrap_or_default();
    super::encode(value, text("apiVersion"), text("kind"))
}
