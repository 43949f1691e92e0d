//! The header fields of one direction of HTTP/2 that matter for calls.
//!
//! HPACK refers to earlier fields by their distance from the newest one. After a gap, the table is therefore filled with empty
//! fields: references to newer fields are right, and those to fields that were not seen are recognized.

use std::sync::Arc;

use compcol::hpack::HpackDecoder;

use crate::call::OTHER_VERB;
use crate::decoder::{Result, Stop};
use crate::http1::known_method;
use crate::route::route;

/// Size of the dynamic table, which is the protocol's default. Encoders rarely use a larger one.
pub(super) const TABLE: usize = 4096;
/// Maximum size of a block of fields, encoded or decoded.
pub(super) const MAX_BLOCK: usize = 64 << 10;
/// Adds a field with an empty name and value, of the least size that a field has.
const EMPTY_FIELD: ([u8; 3], usize) = ([0x40, 0, 0], 32);
/// Maximum length of the name of a gRPC method with its service.
const MAX_METHOD: usize = 160;

/// What a block has.
#[derive(Debug, Default)]
pub(super) struct Fields {
    pub(super) method: Option<&'static str>,
    path: Option<Vec<u8>>,
    pub(super) status: Option<u16>,
    pub(super) grpc_status: Option<u16>,
    /// By the content type, if there is one.
    pub(super) is_grpc: Option<bool>,
    /// Whether it refers to fields that were not seen.
    pub(super) is_incomplete: bool,
}

impl Fields {
    pub(super) fn route(&self) -> Option<Arc<str>> {
        self.path.as_ref().map(|path| route(path, true))
    }

    /// `SERVICE/METHOD`, if the path has that form.
    pub(super) fn grpc_method(&self) -> Option<Arc<str>> {
        let name = std::str::from_utf8(self.path.as_ref()?.strip_prefix(b"/")?).ok()?;
        let is_name = |part: &str| {
            part.starts_with(|first: char| first.is_ascii_alphabetic())
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_'))
        };
        let (service, method) = name.split_once('/')?;
        (name.len() <= MAX_METHOD && is_name(service) && is_name(method)).then(|| name.into())
    }
}

/// The state of HPACK.
pub(super) struct Table(HpackDecoder);

impl Table {
    /// For the beginning of a connection.
    pub(super) fn new() -> Self {
        Self(HpackDecoder::with_limits(TABLE, MAX_BLOCK))
    }

    /// For its middle.
    pub(super) fn unknown() -> Self {
        let mut table = Self::new();
        // The block is valid.
        let _ = table.0.decode(&EMPTY_FIELD.0.repeat(TABLE / EMPTY_FIELD.1));
        table
    }

    pub(super) fn decode(&mut self, block: &[u8]) -> Result<Fields> {
        let number = |value: &[u8]| std::str::from_utf8(value).ok()?.parse().ok();
        let mut fields = Fields::default();
        for field in self.0.decode(block).map_err(|_| Stop::Lost)? {
            match &field.name[..] {
                b":method" => fields.method = Some(known_method(&field.value).unwrap_or(OTHER_VERB)),
                b":path" => fields.path = Some(field.value),
                b":status" => fields.status = number(&field.value).filter(|code| (100..600).contains(code)),
                b"grpc-status" => fields.grpc_status = number(&field.value),
                b"content-type" => {
                    // gRPC-Web has its status in the body.
                    let rest = field.value.strip_prefix(b"application/grpc");
                    fields.is_grpc = Some(matches!(rest, Some([] | [b'+' | b';', ..])));
                }
                b"" => fields.is_incomplete = true,
                _ => {}
            }
        }
        Ok(fields)
    }
}
