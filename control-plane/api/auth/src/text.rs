//! The text of configuration files, as editors and templates leave it.

use skep_client::text::{decode, documents};

/// The text of a file with one YAML document. Templates write `---` also where nothing precedes or follows it, and the parser would count
/// another document there.
///
/// # Errors
/// As [`decode`].
pub fn document(bytes: &[u8]) -> Result<String, String> {
    let text = decode(bytes)?;
    Ok(match &documents(&text)[..] {
        [] => String::new(),
        // Messages name lines of the file.
        [(line, document)] => "\n".repeat(line - 1) + document,
        _ => text,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_documents_do_not_count() {
        for (text, expected) in [
            ("a: 1\r\nb: 2", "a: 1\nb: 2\n"),
            ("---\na: 1\n", "\na: 1\n"),
            ("# top\n---\n---\n# own\na: 1\n...\n---\n# end\n", "\n\n\n\na: 1\n"),
            ("a: |\n  x\n  # text\n---\n", "a: |\n  x\n  # text\n"),
            ("a: 1\n---\nb: 2\n", "a: 1\n---\nb: 2\n"),
            ("# nothing\n---\n", ""),
        ] {
            assert_eq!(document(text.as_bytes()).as_deref(), Ok(expected), "{text:?}");
        }
    }
}
