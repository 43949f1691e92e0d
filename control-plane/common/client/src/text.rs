//! Text files that people write, as editors and copies leave them.

use serde::de::DeserializeOwned;
use serde_saphyr::{
    DuplicateKeyPolicy, Error, MessageFormatter, RenderOptions, SnippetMode, UserMessageFormatter,
};
use std::borrow::Cow;

pub use skep_base::text::{decode, documents, read, read_bytes};

/// Reads YAML, which includes JSON, of a file that may have keys and passwords.
///
/// # Errors
/// Say what is wrong in which line and column, without the values there: errors are logged.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    parse_with(text, DuplicateKeyPolicy::Error)
}

/// As [`parse`], with a rule for repeated keys.
///
/// # Errors
/// As there.
pub fn parse_with<T: DeserializeOwned>(text: &str, repeated: DuplicateKeyPolicy) -> Result<T, String> {
    serde_saphyr::from_str_with_options(text, serde_saphyr::options! { duplicate_keys: repeated }).map_err(
        |error| {
            let mut options = RenderOptions::new(&WithoutValues);
            options.snippets = SnippetMode::Off;
            error.render_with_options(options)
        },
    )
}

/// Messages about YAML that do not repeat the value that is wrong.
struct WithoutValues;

impl MessageFormatter for WithoutValues {
    fn format_message<'a>(&self, error: &'a Error) -> Cow<'a, str> {
        match error {
            Error::SerdeInvalidType { expected, .. } | Error::SerdeInvalidValue { expected, .. } => {
                Cow::Owned(format!("expected {expected}"))
            }
            error => UserMessageFormatter.format_message(error),
        }
    }
}

/// PEM with each block on lines of its own. Of joined files, a block may begin in the line where another one ends, and text from YAML or
/// JSON may be indented or have `\n` for line ends: parsers pass over such blocks.
pub fn tidy_pem(text: &str) -> String {
    let text = text.replace("\\n", "\n").replace("-----BEGIN ", "\n-----BEGIN ");
    text.lines().map(str::trim).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls_pki_types::{CertificateDer, pem::PemObject};

    #[test]
    fn text_is_read_in_the_encodings_that_editors_mark() {
        let utf16 = |unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            "\u{feff}a: \u{e9}\u{1f41d}\r\n".encode_utf16().flat_map(unit).collect()
        };
        for bytes in [
            "a: \u{e9}\u{1f41d}\r\n".as_bytes(),
            "\u{feff}a: \u{e9}\u{1f41d}\r\n".as_bytes(),
            &utf16(u16::to_le_bytes),
            &utf16(u16::to_be_bytes),
        ] {
            assert_eq!(decode(bytes).as_deref(), Ok("a: \u{e9}\u{1f41d}\r\n"), "{bytes:?}");
        }
        let windows = decode(b"a: 1\nb: \xe9\n").unwrap_err();
        assert!(windows.starts_with("line 2 is not UTF-8"), "{windows}");
        assert!(decode(&[0xff, 0xfe, 0x61]).is_err(), "half a character");
    }

    #[test]
    fn every_certificate_of_a_joined_file_counts() {
        let block = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----";
        for text in [
            format!("{block}{block}"),
            format!("\u{feff}{block}\r\n\u{feff}{block}\r\n"),
            format!("issuer: M\u{fc}ller\n  {block}\n\n{block}  \n", block = block.replace('\n', "\n  ")),
            format!("{block}\\n{block}", block = block.replace('\n', "\\n")),
        ] {
            let tidy = tidy_pem(&text);
            assert_eq!(CertificateDer::pem_slice_iter(tidy.as_bytes()).flatten().count(), 2, "{text:?}");
        }
        assert_eq!(tidy_pem(""), "");
    }
}
