//! The access log: one line of JSON for each request, in ASCII. A slow output loses lines instead of holding up requests.

use std::fmt::Display;
use std::io::Write;
use std::sync::mpsc::{SyncSender, sync_channel};

/// A worker hands its lines over when they have this many bytes, and each second.
pub(crate) const BATCH: usize = 32 << 10;
const MAX_BATCHES: usize = 32;
/// A client's text is cut after so many bytes.
const MAX_TEXT: usize = 1024;

/// Starts the thread that writes batches of lines. The thread ends with the last sender.
pub(crate) fn start(
    mut output: Box<dyn Write + Send>,
) -> std::io::Result<(SyncSender<Vec<u8>>, std::thread::JoinHandle<()>)> {
    let (sender, batches) = sync_channel::<Vec<u8>>(MAX_BATCHES);
    let write =
        move || batches.iter().for_each(|batch| _ = output.write_all(&batch).and_then(|()| output.flush()));
    Ok((sender, std::thread::Builder::new().name("access-log".to_owned()).spawn(write)?))
}

/// A line that is being appended to a batch; it ends when it is dropped.
pub(crate) struct Line<'a>(&'a mut Vec<u8>);

impl<'a> Line<'a> {
    pub(crate) fn begin(batch: &'a mut Vec<u8>) -> Self {
        let _ = write!(batch, "{{\"time\":\"{:.3}\"", jiff::Timestamp::now());
        Line(batch)
    }

    pub(crate) fn number(&mut self, name: &str, value: impl Display) -> &mut Self {
        let _ = write!(self.0, ",\"{name}\":{value}");
        self
    }

    /// Adds a value that needs no escapes, such as an address or the name of an object.
    pub(crate) fn word(&mut self, name: &str, value: Option<impl Display>) -> &mut Self {
        match value {
            Some(value) => self.number(name, format_args!("\"{value}\"")),
            None => self,
        }
    }

    /// Adds any bytes, unless there are none. Those that could end the string or the line, or control a terminal, are escaped.
    pub(crate) fn text(&mut self, name: &str, value: &[u8]) -> &mut Self {
        if !value.is_empty() {
            let _ = write!(self.0, ",\"{name}\":\"");
            for &byte in value.iter().take(MAX_TEXT) {
                match byte {
                    b' '..=b'~' if !matches!(byte, b'"' | b'\\') => self.0.push(byte),
                    _ => _ = write!(self.0, "\\u{byte:04x}"),
                }
            }
            self.0.push(b'"');
        }
        self
    }
}

impl Drop for Line<'_> {
    fn drop(&mut self) {
        self.0.extend_from_slice(b"}\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bytes_stay_one_string_of_one_line() {
        let mut batch = Vec::new();
        Line::begin(&mut batch)
            .text("agent", &(0..=255).cycle().take(9999).collect::<Vec<u8>>())
            .number("status", 200);
        assert!(batch.strip_suffix(b"\n").unwrap().iter().all(|byte| (b' '..=b'~').contains(byte)));
        let line: serde_json::Value = serde_json::from_slice(&batch).unwrap();
        let expected: String = (0..=255).cycle().take(MAX_TEXT).map(char::from).collect();
        assert_eq!((line["agent"].as_str(), line["status"].as_u64()), (Some(&*expected), Some(200)));
    }
}
