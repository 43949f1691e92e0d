//! Protobuf and the framing of gRPC, as far as the messages of key management services need them: fields of bytes and maps of them.
//! The service of the tests uses this instead of the client's types, so that a wrong field number in those fails a test.

use skep_api::protobuf::wire::{Reader, Wire, put_bytes};
use std::collections::BTreeMap;

/// Appends a field; an empty one is absent.
pub(super) fn put_field(out: &mut Vec<u8>, number: u32, content: &[u8]) {
    if !content.is_empty() {
        put_bytes(out, number, content);
    }
}

/// Appends an entry of a map.
pub(super) fn put_entry(out: &mut Vec<u8>, number: u32, key: &str, value: &[u8]) {
    let mut entry = Vec::new();
    put_field(&mut entry, 1, key.as_bytes());
    put_field(&mut entry, 2, value);
    put_field(out, number, &entry);
}

/// The fields of a message that have a length.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Fields(Vec<(u32, Vec<u8>)>);

impl Fields {
    pub(super) fn read(bytes: &[u8]) -> Result<Fields, String> {
        let (mut reader, mut fields) = (Reader::new(bytes), Vec::new());
        while let Some((number, value)) = reader.field().map_err(|why| format!("invalid message: {why}"))? {
            if let Wire::Bytes(content) = value {
                fields.push((number, content.to_vec()));
            }
        }
        Ok(Fields(fields))
    }

    /// The last value of a field; empty if it is absent.
    pub(super) fn bytes(&self, number: u32) -> &[u8] {
        let found = self.0.iter().rev().find(|(found, _)| *found == number);
        found.map_or(&[], |(_, content)| content.as_slice())
    }

    pub(super) fn text(&self, number: u32) -> String {
        String::from_utf8_lossy(self.bytes(number)).into_owned()
    }

    /// The entries of a map.
    pub(super) fn map(&self, number: u32) -> Result<BTreeMap<String, Vec<u8>>, String> {
        let entries = self.0.iter().filter(|(found, _)| *found == number);
        let read = |(_, entry): &(u32, Vec<u8>)| -> Result<(String, Vec<u8>), String> {
            let entry = Fields::read(entry)?;
            Ok((entry.text(1), entry.bytes(2).to_vec()))
        };
        entries.map(read).collect()
    }
}

/// A message with the prefix of gRPC: not compressed, and its length.
pub(super) fn frame(message: &[u8]) -> Vec<u8> {
    let mut out = vec![0];
    out.extend_from_slice(&(message.len() as u32).to_be_bytes());
    out.extend_from_slice(message);
    out
}

/// The message of a body with one frame.
pub(super) fn message(body: &[u8]) -> Result<Fields, String> {
    match body.split_first_chunk::<5>() {
        Some(([0, length @ ..], message)) if u32::from_be_bytes(*length) as usize == message.len() => {
            Fields::read(message)
        }
        _ => Err("the response is not one uncompressed gRPC message".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_read_as_written() {
        let mut text = Vec::new();
        put_field(&mut text, 1, &[7; 300]);
        put_field(&mut text, 2, b"");
        put_entry(&mut text, 3, "a", b"1");
        put_entry(&mut text, 3, "b", b"");
        // Fields of other types: a number, and four bytes.
        text.extend([0x20, 0x96, 0x01, 0x2d, 1, 2, 3, 4]);
        let fields = message(&frame(&text)).unwrap();
        assert_eq!((fields.bytes(1), fields.bytes(2)), (&[7; 300][..], &[][..]));
        let map = fields.map(3).unwrap();
        assert_eq!(map, BTreeMap::from([("a".to_owned(), b"1".to_vec()), ("b".to_owned(), Vec::new())]));
    }

    #[test]
    fn incomplete_messages_are_errors() {
        let mut text = Vec::new();
        put_field(&mut text, 1, b"text");
        for cut in 1..text.len() {
            assert!(Fields::read(&text[..cut]).is_err(), "cut at {cut}");
        }
        assert!(Fields::read(&[0x80; 20]).is_err());
        assert!(message(&frame(&text)[..7]).is_err());
        assert!(message(&[]).is_err());
    }
}
