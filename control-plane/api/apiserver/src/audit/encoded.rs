//! The text of an event. A list in it is not copied: its chunks are made again from the shared objects whenever they are written.

use bytes::Bytes;
use std::io;
use std::sync::Arc;

/// A list as JSON on one line.
#[derive(Clone)]
pub(super) struct List {
    chunks: Arc<dyn Fn() -> Box<dyn Iterator<Item = Bytes>> + Send + Sync>,
    length: usize,
}

impl List {
    /// Each clone of `chunks` must yield the same text.
    pub(super) fn new(chunks: impl Iterator<Item = Bytes> + Clone + Send + Sync + 'static) -> Self {
        // The last one ends with a line feed.
        let chunks = chunks.map(|chunk| chunk.slice_ref(chunk.trim_ascii_end()));
        let length = chunks.clone().map(|chunk| chunk.len()).sum();
        List { chunks: Arc::new(move || Box::new(chunks.clone())), length }
    }
}

/// An encoded event.
#[derive(Default)]
pub(super) struct Encoded {
    /// All but the list.
    pub(super) text: Vec<u8>,
    /// The list, and its position in the text.
    list: Option<(usize, List)>,
}

impl From<Vec<u8>> for Encoded {
    fn from(text: Vec<u8>) -> Self {
        Encoded { text, list: None }
    }
}

impl Encoded {
    /// Appends the event's list.
    pub(super) fn push_list(&mut self, list: &List) {
        self.list = Some((self.text.len(), list.clone()));
    }

    /// Removes everything, and keeps the buffer.
    pub(super) fn clear(&mut self) {
        self.text.clear();
        self.list = None;
    }

    /// The length in bytes.
    pub(super) fn len(&self) -> usize {
        self.text.len() + self.list.as_ref().map_or(0, |(_, list)| list.length)
    }

    /// Writes it; without a list, in one call.
    pub(super) fn write_to(&self, out: &mut impl io::Write) -> io::Result<()> {
        let Some((position, list)) = &self.list else { return out.write_all(&self.text) };
        let (before, after) = self.text.split_at(*position);
        out.write_all(before)?;
        (list.chunks)().try_for_each(|chunk| out.write_all(&chunk))?;
        out.write_all(after)
    }
}
