//! Limits of what a request can make the server build: trees and messages.

use serde_json::Value;
use std::borrow::Cow;
use std::io;

/// Maximum size of a stored object as JSON, equal to that of a request.
pub const MAX_BYTES: usize = 3 << 20;
/// Maximum number of [`values`] in a request or a stored object. Their tree takes about 32 MiB.
pub const MAX_VALUES: usize = 250_000;
/// Maximum number of errors, conflicts, unknown fields or duplicate fields that are collected.
pub const MAX_MESSAGES: usize = 100;
/// Length in bytes to which a path in a message is cut.
pub const MAX_PATH: usize = 1 << 10;
/// Length in bytes to which a value or a reason in a message is cut.
pub const MAX_TEXT: usize = 16 << 10;

/// The memory of a value in a tree, in bytes.
const VALUE_BYTES: usize = 128;
/// What an object with fields counts in addition: its first field reserves room for eleven.
pub const OBJECT_VALUES: usize = 4;

/// What a string or a key counts in addition.
pub(crate) fn text_values(text: &str) -> usize {
    text.len() / VALUE_BYTES
}

/// The size of a tree in proportion to its memory: each value counts once, an object with fields five times, and text once more for
/// each 128 bytes.
pub fn values(value: &Value) -> usize {
    1 + match value {
        Value::String(text) => text_values(text),
        Value::Array(list) => list.iter().map(values).sum(),
        Value::Object(map) if !map.is_empty() => {
            OBJECT_VALUES + map.iter().map(|(key, value)| text_values(key) + values(value)).sum::<usize>()
        }
        _ => 0,
    }
}

/// A tree has more than [`MAX_VALUES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the object exceeds the limit of {MAX_VALUES} values, in which a JSON object counts five times and defaults are included; split it \
     into several objects"
)]
pub struct TooManyValues;

/// The number of [`values`] that may still be added to a tree.
#[derive(Debug)]
pub struct Room(Option<usize>);

impl Default for Room {
    fn default() -> Self {
        Room::new()
    }
}

impl Room {
    /// Room for [`MAX_VALUES`].
    pub fn new() -> Self {
        Room::of(MAX_VALUES)
    }

    /// Room for this number of values.
    pub fn of(values: usize) -> Self {
        Room(Some(values))
    }

    /// Takes room for values. After a failure there is none left.
    pub fn take(&mut self, values: usize) -> Result<(), TooManyValues> {
        self.0 = self.0.and_then(|left| left.checked_sub(values));
        if self.is_exceeded() { Err(TooManyValues) } else { Ok(()) }
    }

    /// Whether [`Room::take`] has failed.
    pub fn is_exceeded(&self) -> bool {
        self.0.is_none()
    }
}

/// Counts what is written to it, keeps the beginning, and fails above a limit.
struct Counter {
    bytes: usize,
    limit: usize,
    start: Vec<u8>,
}

impl io::Write for Counter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.start.extend_from_slice(&bytes[..bytes.len().min(MAX_TEXT.saturating_sub(self.bytes))]);
        self.bytes += bytes.len();
        if self.bytes > self.limit { Err(io::ErrorKind::FileTooLarge.into()) } else { Ok(bytes.len()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn count(value: &Value, limit: usize) -> Counter {
    let mut counter = Counter { bytes: 0, limit, start: Vec::new() };
    // It fails only above the limit, which the count shows.
    let _ = serde_json::to_writer(&mut counter, value);
    counter
}

/// The length of a value as JSON.
pub fn bytes(value: &Value) -> usize {
    count(value, usize::MAX).bytes
}

/// A text, or its first `max` bytes and `...`.
pub fn cut(text: &str, max: usize) -> Cow<'_, str> {
    if text.len() <= max {
        text.into()
    } else {
        format!("{}...", &text[..text.floor_char_boundary(max)]).into()
    }
}

/// [`cut`] for a text that is owned.
pub fn cut_owned(text: String, max: usize) -> String {
    if text.len() <= max { text } else { cut(&text, max).into_owned() }
}

/// What a message shows of a value: the value, or a string with its first [`MAX_TEXT`] bytes.
pub fn shown(value: &Value) -> Value {
    match value {
        Value::String(text) => cut(text, MAX_TEXT).into(),
        Value::Array(_) | Value::Object(_) => match count(value, MAX_TEXT) {
            counter if counter.bytes <= MAX_TEXT => value.clone(),
            counter => format!("{}...", String::from_utf8_lossy(&counter.start)).into(),
        },
        scalar => scalar.clone(),
    }
}

/// Adds a message unless there are [`MAX_MESSAGES`].
pub fn note(messages: &mut Vec<String>, message: impl FnOnce() -> String) {
    if messages.len() < MAX_MESSAGES {
        messages.push(cut_owned(message(), MAX_PATH));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn objects_and_long_texts_count_more() {
        for (value, expected) in [
            (json!([0, null, {}]), 4),
            (json!({"a": 0}), 6),
            (json!("a".repeat(256)), 3),
            (json!({"a".repeat(128): []}), 7),
        ] {
            assert_eq!(values(&value), expected, "{value}");
            assert_eq!(bytes(&value), value.to_string().len());
        }
    }

    #[test]
    fn long_values_are_cut_between_characters() {
        assert_eq!(cut("aé", 2), "a...");
        assert_eq!(shown(&json!([1])), json!([1]));
        let long = shown(&json!(vec![1; MAX_TEXT]));
        assert!(long.as_str().is_some_and(|text| text.starts_with("[1,1") && text.len() == MAX_TEXT + 3));
    }
}
