//! The parts of a list in YAML or indented JSON, by which it is written one item at a time.

use super::accept::{Accept, Media};

/// The texts before and after the items of a document whose top-level list `key` is empty. No value can imitate that line, since the
/// lines of values are indented further.
pub(super) fn around(accept: &Accept, empty: &[u8], key: &str) -> (String, String) {
    let (line, open, close) = match accept.media {
        Media::Yaml => (format!("\n{key}: []\n"), format!("\n{key}:\n"), ""),
        _ => (format!("\n  \"{key}\": []"), format!("\n  \"{key}\": ["), "\n  ]"),
    };
    let empty = String::from_utf8_lossy(empty);
    let (before, after) = empty.split_once(&line).unwrap_or_default();
    ([before, &open].concat(), [close, after].concat())
}

/// The item of a document that has only the list `key`, with one item.
pub(super) fn item<'a>(accept: &Accept, alone: &'a [u8], key: &str) -> &'a [u8] {
    let (open, close) = if accept.media == Media::Yaml { (":\n", "") } else { ("{\n  \"\": [", "\n  ]\n}") };
    alone.get(key.len() + open.len()..alone.len().saturating_sub(close.len())).unwrap_or_default()
}
