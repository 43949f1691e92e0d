//! What both ends of a connection agree on: paths, sizes, and the encoding of messages.

use bytes::{Buf, BufMut, Bytes};
use std::error::Error;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Path of the method for single messages.
pub(crate) const CALL: &str = "/skep.v1.Peers/Call";
/// Path of the method for short messages.
pub(crate) const EXCHANGE: &str = "/skep.v1.Peers/Exchange";
/// Path of the method for messages in chunks.
pub(crate) const STREAM: &str = "/skep.v1.Peers/Stream";
/// Maximum size of a single message: more than the largest transaction of a store.
pub(crate) const MAX_MESSAGE: usize = 72 << 20;
/// Maximum size of a short message: others behind it do not wait long.
pub(crate) const MAX_SHORT: usize = 64 << 10;
/// Maximum size of a chunk.
pub(crate) const MAX_CHUNK: usize = 1 << 20;

/// Messages are bytes without an encoding of their own.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.len());
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let length = buffer.remaining();
        Ok(Some(buffer.copy_to_bytes(length)))
    }
}

/// The message of a status, followed by the messages of its causes.
pub(crate) fn reason(status: &Status) -> String {
    let mut text = match status.message() {
        "" => status.code().description().to_owned(),
        message => message.to_owned(),
    };
    let mut cause = status.source();
    while let Some(error) = cause {
        let next = error.to_string();
        if !text.contains(&next) {
            text = format!("{text}: {next}");
        }
        cause = error.source();
    }
    text
}
