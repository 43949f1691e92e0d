//! Text files that people write, as editors and copies leave them, and text for their terminals.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

/// Size of the largest file that people can give to a program of Skep, in bytes. Manifests with many definitions have several MiB.
pub const LARGEST: u64 = 16 << 20;
/// Columns of a terminal.
const WIDTH: usize = 80;

/// Reads a text file in UTF-8, or in UTF-16 with a byte order mark.
///
/// # Errors
/// If [`read_bytes`] or [`decode`] fails.
pub fn read(file: &Path) -> io::Result<String> {
    decode(&read_bytes(file)?).map_err(|why| io::Error::new(ErrorKind::InvalidData, why))
}

/// Reads a file that people write or name.
///
/// # Errors
/// If it cannot be read, or is larger than [`LARGEST`].
pub fn read_bytes(file: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(file)?;
    check_size(file.metadata()?.len())?;
    // Pipes and devices have no size.
    read_stream(file)
}

/// As [`read_bytes`], for the standard input.
///
/// # Errors
/// If it cannot be read, or is larger than [`LARGEST`].
pub fn read_stream(input: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    check_size(input.take(LARGEST + 1).read_to_end(&mut bytes)? as u64).map(|()| bytes)
}

fn check_size(size: u64) -> io::Result<()> {
    if size <= LARGEST {
        return Ok(());
    }
    let why =
        format!("it is larger than {} MiB: check that it is the right file, or split it", LARGEST >> 20);
    Err(io::Error::new(ErrorKind::FileTooLarge, why))
}

/// The text of a file without its byte order mark.
///
/// # Errors
/// Names the first line that is no text.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);
    if !has_errors {
        return Ok(text.into_owned());
    }
    let line =
        1 + text.chars().take_while(|c| *c != char::REPLACEMENT_CHARACTER).filter(|c| *c == '\n').count();
    Err(format!("line {line} is not {} text: save it as UTF-8", encoding.name()))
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

/// Rows as lines whose columns are aligned, and `gap` spaces apart.
#[must_use]
pub fn table(rows: &[Vec<String>], gap: usize) -> String {
    let mut aligned = tabwriter::TabWriter::new(Vec::new()).minwidth(0).padding(gap);
    for row in rows {
        let cells: Vec<String> = row.iter().map(|cell| cell.replace(['\t', '\n'], " ")).collect();
        // A vector accepts all bytes.
        let _ = writeln!(aligned, "{}", cells.join("\t"));
    }
    let text = aligned.into_inner().unwrap_or_default();
    String::from_utf8_lossy(&text).lines().flat_map(|line| [line.trim_end(), "\n"]).collect()
}

/// A text in lines of at most 80 columns. The first begins with `first`, others with `next`. Commands in backticks stay in one line, so
/// that they can be copied.
#[must_use]
pub fn wrap(text: &str, first: &str, next: &str) -> String {
    let mut wrapped = String::new();
    for (number, line) in text.lines().enumerate() {
        let mut indent = if number == 0 { first.to_owned() } else { String::new() };
        let own = line.len() - line.trim_start().len();
        indent.push_str(&line[..own]);
        let (mut column, mut is_first) = (indent.chars().count(), true);
        wrapped.push_str(&indent);
        for word in words(line) {
            let length = word.chars().count();
            if !is_first && column + 1 + length > WIDTH {
                wrapped.push('\n');
                wrapped.push_str(next);
                column = next.chars().count();
                is_first = true;
            }
            if !is_first {
                wrapped.push(' ');
                column += 1;
            }
            wrapped.push_str(&word);
            column += length;
            is_first = false;
        }
        wrapped.push('\n');
    }
    wrapped
}

/// The words of a line; text between backticks is one word.
fn words(line: &str) -> Vec<String> {
    let mut words: Vec<String> = Vec::new();
    for word in line.split_whitespace() {
        match words.last_mut() {
            Some(last) if last.matches('`').count() % 2 == 1 => {
                last.push(' ');
                last.push_str(word);
            }
            _ => words.push(word.to_owned()),
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_endless_devices_are_read_up_to_the_limit() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(LARGEST).unwrap();
        assert_eq!(read_bytes(file.path()).unwrap().len() as u64, LARGEST);
        file.as_file().set_len(LARGEST + 1).unwrap();
        for path in [file.path(), Path::new("/dev/zero")] {
            let error = read(path).unwrap_err().to_string();
            assert!(error.contains("larger than 16 MiB"), "{error}");
        }
    }

    #[test]
    fn lines_end_before_column_80_and_commands_are_not_broken() {
        let sentence = "a word and another ".repeat(10);
        let text = wrap(&format!("{sentence}then `a command` and `a long command`."), "- ", "  ");
        assert!(text.lines().all(|line| line.chars().count() <= WIDTH), "{text}");
        assert!(text.starts_with("- a word") && text.lines().skip(1).all(|line| line.starts_with("  ")));
        assert_eq!(text.split_whitespace().count(), 1 + 40 + 7, "{text}");
        let command = format!("`skep join {}`", ["word"; 20].join(" "));
        assert!(wrap(&format!("run {command} there"), "", "").lines().any(|line| line == command));
    }

    #[test]
    fn no_cell_shifts_the_columns_of_a_table() {
        let rows = [["A", "B", "C"], ["", "a\tb\nc", "d"], ["\u{65e5}\u{672c}", "e", ""]];
        let text = table(&rows.map(|row| row.map(str::to_owned).to_vec()), 2);
        assert_eq!(text, "A     B      C\n      a b c  d\n\u{65e5}\u{672c}  e\n");
    }

    #[test]
    fn lists_keep_their_lines() {
        assert_eq!(wrap("error: this is left:\n  a\n  b", "", "  "), "error: this is left:\n  a\n  b\n");
    }
}
