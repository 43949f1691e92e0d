//! The text of configuration files, as editors and templates leave it.

use skep_client::text::decode;

/// The text of a file with one YAML document. Templates write `---` also where nothing precedes or follows it, and the parser would count
/// another document there.
///
/// # Errors
/// As [`decode`].
pub fn document(bytes: &[u8]) -> Result<String, String> {
    let text = decode(bytes)?;
    let lines: Vec<&str> = text.lines().collect();
    let (first, last) = (lines.iter().position(is_content), lines.iter().rposition(is_content));
    let (Some(first), Some(last)) = (first, last) else { return Ok(String::new()) };
    let start = lines.iter().take(first).rposition(is_marker).map_or(0, |at| at + 1);
    let length = lines.iter().skip(last).position(is_marker).map_or(lines.len(), |at| last + at) - start;
    let document: Vec<&str> = lines.into_iter().skip(start).take(length).collect();
    // Messages name lines of the file.
    Ok(format!("{}{}\n", "\n".repeat(start), document.join("\n")))
}

fn is_marker(line: &&str) -> bool {
    matches!(line.trim_end(), "---" | "...")
}

fn is_content(line: &&str) -> bool {
    let code = line.trim();
    !code.is_empty() && !code.starts_with('#') && !is_marker(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_documents_do_not_count() {
        for (text, expected) in [
            ("a: 1\r\nb: 2", "a: 1\nb: 2\n"),
            ("---\na: 1\n", "\na: 1\n"),
            ("# top\n---\n---\n# own\na: 1\n...\n---\n# end\n", "\n\n\n# own\na: 1\n"),
            ("a: |\n  x\n  # text\n---\n", "a: |\n  x\n  # text\n"),
            ("a: 1\n---\nb: 2\n", "a: 1\n---\nb: 2\n"),
            ("# nothing\n---\n", ""),
        ] {
            assert_eq!(document(text.as_bytes()).as_deref(), Ok(expected), "{text:?}");
        }
    }
}
