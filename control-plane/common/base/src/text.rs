//! Text files that people write, as editors and copies leave them.

use std::io::{self, ErrorKind};
use std::path::Path;

/// Reads a text file in UTF-8, or in UTF-16 with a byte order mark.
///
/// # Errors
/// If it cannot be read, or [`decode`] fails.
pub fn read(file: &Path) -> io::Result<String> {
    decode(&std::fs::read(file)?).map_err(|why| io::Error::new(ErrorKind::InvalidData, why))
}

/// The text of a file without its byte order mark.
///
/// # Errors
/// Names the first line that is no text.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Option<Vec<u16>> = rest.chunks(2).map(|pair| Some(unit(pair.try_into().ok()?))).collect();
        let text = units.and_then(|units| String::from_utf16(&units).ok());
        text.ok_or_else(|| "the text is not UTF-16, as its beginning says: save it as UTF-8".to_owned())
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => return utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => return utf16(rest, u16::from_be_bytes),
        _ => {}
    }
    let text = std::str::from_utf8(bytes).map_err(|error| {
        let good = bytes.get(..error.valid_up_to()).unwrap_or_default();
        let line = 1 + good.iter().filter(|byte| **byte == b'\n').count();
        format!("line {line} is not UTF-8 text: save it as UTF-8")
    })?;
    Ok(text.strip_prefix('\u{feff}').unwrap_or(text).to_owned())
}

/// Whether a line begins or ends a document.
fn is_marker(line: &str, marker: &str) -> bool {
    line.strip_prefix(marker).is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t', '#']))
}

/// The YAML documents of a file that are not empty, each with the number of its first line of content.
#[must_use]
pub fn documents(file: &str) -> Vec<(usize, String)> {
    let (mut all, mut current) = (Vec::new(), None::<(usize, String)>);
    for (number, line) in (1..).zip(file.lines()) {
        // Files that were joined have a byte order mark each.
        let line = line.trim_start_matches('\u{feff}');
        let is_boundary = is_marker(line, "---") || is_marker(line, "...");
        if is_boundary {
            all.extend(current.take());
        }
        let content = if is_boundary { &line[3..] } else { line };
        let is_content = !content.trim_start().starts_with(['#', '%']) && !content.trim().is_empty();
        if is_content || current.is_some() {
            current.get_or_insert((number, String::new())).1.extend([content, "\n"]);
        }
    }
    all.extend(current);
    all
}
