//! The format `application/vnd.kubernetes.protobuf`.
//!
//! A body is the prefix `k8s\0` and the message `runtime.Unknown`, which contains `apiVersion`, `kind` and the object's own
//! message. The messages of all kinds are listed in `facts/protobuf.txt`. Decoded trees are what Go would write as JSON, except for
//! empty structures, which schema validation normalizes anyway. Custom resources have no protobuf form.

mod answer;
mod decode;
mod encode;
mod json;
mod plan;
mod table;
#[cfg(test)]
mod tests;
pub mod wire;

pub use answer::{ListMeta, Message, envelope, frame, item_head, kind_of, list, object, object_frame, tree};

use serde_json::Value;
use skep_object::budget::MAX_VALUES;
use table::Table;
use wire::{Reader, Wire};

/// The media type.
pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";

/// The prefix of every body.
pub const MAGIC: [u8; 4] = *b"k8s\0";

/// Maximum nesting of messages.
const MAX_DEPTH: usize = 100;

/// Why decoding or encoding failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtobufError {
    /// The prefix is missing.
    #[error("provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]")]
    Magic,
    /// The message ends within a field.
    #[error("unexpected EOF")]
    Truncated,
    /// A number exceeds its type.
    #[error("proto: integer overflow")]
    Overflow,
    /// An invalid tag.
    #[error("proto: illegal tag {number} (wire type {wire})")]
    Tag {
        /// The field's number.
        number: u32,
        /// Its wire type.
        wire: u8,
    },
    /// The wire type does not match the field.
    #[error("proto: wrong wireType for field {0}")]
    WireType(&'static str),
    /// Messages are nested too deeply.
    #[error("exceeded the limit of {MAX_DEPTH} nested messages")]
    TooDeep,
    /// The tree has too many values.
    #[error("exceeded the limit of {MAX_VALUES} values")]
    TooLarge,
    /// An invalid value for the field's type.
    #[error("field {field}: {why}")]
    Value {
        /// The JSON name of the field.
        field: &'static str,
        /// The reason.
        why: String,
    },
    /// The kind has no protobuf form.
    #[error("no kind {kind:?} is registered for version {api_version:?} in protobuf form")]
    UnknownKind {
        /// From the envelope or the caller.
        api_version: String,
        /// From the envelope or the caller.
        kind: String,
    },
}

/// A decoded object.
#[derive(Clone, Debug, PartialEq)]
pub struct Decoded {
    /// Its group and version.
    pub api_version: String,
    /// Its kind.
    pub kind: String,
    /// The tree, including `apiVersion` and `kind`.
    pub value: Value,
}

/// Whether kinds with this name have a protobuf form.
pub fn is_known(api_version: &str, kind: &str) -> bool {
    Table::get().of_kind(api_version, kind).is_some()
}

/// Decodes an object with its envelope. Never panics; the tree's depth and size are limited.
pub fn decode(bytes: &[u8]) -> Result<Decoded, ProtobufError> {
    decode_as(bytes, "", "")
}

/// As [`decode()`], with the version and the kind for an envelope that has none. Go writes such envelopes for types that are not in the
/// client's scheme, as in Cilium's operator.
pub fn decode_as(bytes: &[u8], api_version: &str, kind: &str) -> Result<Decoded, ProtobufError> {
    decode::envelope(bytes, (api_version, kind), &mut decode::Limits::new())
}

/// Encodes a tree with its envelope as an object of this kind; ignores the tree's own `apiVersion` and `kind`.
///
/// The bytes are identical to upstream's: fields sorted by number, maps by key, and zero values of fields that are not pointers in
/// Go included. Fields that the message does not have are omitted.
pub fn encode(value: &Value, api_version: &str, kind: &str) -> Result<Vec<u8>, ProtobufError> {
    let table = Table::get();
    let unknown =
        || ProtobufError::UnknownKind { api_version: api_version.to_owned(), kind: kind.to_owned() };
    let message = table.of_kind(api_version, kind).ok_or_else(unknown)?;
    let raw = encode::message(table, message, value.to_string().as_bytes())?;
    let (mut out, after) = envelope(api_version, kind, raw.len());
    out.extend_from_slice(&raw);
    out.extend_from_slice(after);
    Ok(out)
}

/// The parts of an envelope after the prefix.
#[derive(Default)]
struct Envelope<'a> {
    api_version: &'a [u8],
    kind: &'a [u8],
    raw: &'a [u8],
}

impl<'a> Envelope<'a> {
    fn read(bytes: &'a [u8]) -> Result<Self, ProtobufError> {
        let mut envelope = Self::default();
        let mut reader = Reader::new(bytes.strip_prefix(&MAGIC).ok_or(ProtobufError::Magic)?);
        while let Some((number, wire)) = reader.field()? {
            match (number, wire) {
                (1, Wire::Bytes(meta)) => {
                    let mut meta = Reader::new(meta);
                    while let Some((number, wire)) = meta.field()? {
                        match (number, wire) {
                            (1, Wire::Bytes(text)) => envelope.api_version = text,
                            (2, Wire::Bytes(text)) => envelope.kind = text,
                            (1 | 2, _) => return Err(ProtobufError::WireType("typeMeta")),
                            _ => {}
                        }
                    }
                }
                (2, Wire::Bytes(raw)) => envelope.raw = raw,
                (1 | 2, _) => return Err(ProtobufError::WireType("raw")),
                _ => {}
            }
        }
        Ok(envelope)
    }
}
