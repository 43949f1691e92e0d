//! Formats as Go's standard library reads and writes them. Other people's programs were tested against upstream, and rely on them.

use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use base64::{DecodeError, Engine, alphabet};
use regex_automata::meta::Regex;
use serde_json::Value;
use std::fmt::Write;
use std::sync::LazyLock;

/// Decodes padded base64 as `base64.StdEncoding`: line breaks are skipped, and the unused bits of the last symbol may be set.
pub fn base64(text: &str) -> Result<Vec<u8>, DecodeError> {
    const ENGINE: GeneralPurpose = GeneralPurpose::new(
        &alphabet::STANDARD,
        GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
    );
    if text.contains(['\r', '\n']) {
        ENGINE.decode(text.replace(['\r', '\n'], ""))
    } else {
        ENGINE.decode(text)
    }
}

/// A field of an object as `encoding/json` finds it for a struct: in any letter case. Null if there is none.
///
/// Objects of the Kubernetes API are not read this way; their keys must match exactly.
pub fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let in_other_case =
        || Some(object.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?.1);
    object.get(name).or_else(in_other_case).unwrap_or(&Value::Null)
}

/// Whether `strconv.IsPrint` holds: for letters, marks, numbers, punctuation, symbols and the ASCII space.
fn is_printed(c: char) -> bool {
    static PRINTED: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new(r"[\pL\pM\pN\pP\pS]").ok());
    match c.is_ascii() {
        true => !c.is_ascii_control(),
        false => PRINTED.as_ref().is_some_and(|printed| printed.is_match(&*c.encode_utf8(&mut [0; 4]))),
    }
}

/// A text in quotes, as `%q` writes it and `strconv.Unquote` reads it.
pub fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        // Writing to a string does not fail.
        let _ = match (c, u32::from(c)) {
            ('"' | '\\', _) => write!(quoted, "\\{c}"),
            (_, code @ 7..=13) => write!(quoted, "\\{}", char::from(b"abtnvfr"[code as usize - 7])),
            _ if is_printed(c) => quoted.write_char(c),
            (_, code @ ..0x80) => write!(quoted, "\\x{code:02x}"),
            (_, code @ ..0x1_0000) => write!(quoted, "\\u{code:04x}"),
            (_, code) => write!(quoted, "\\U{code:08x}"),
        };
    }
    quoted + "\""
}

/// A value in the format of Go's `%v`, as upstream's messages show maps and lists.
pub fn printed(value: &Value) -> String {
    let list = |items: &[Value]| items.iter().map(printed).collect::<Vec<_>>().join(" ");
    match value {
        Value::Null => "<nil>".into(),
        Value::String(text) => text.clone(),
        Value::Array(items) => format!("[{}]", list(items)),
        Value::Object(map) => {
            let fields = map.iter().map(|(key, value)| format!("{key}:{}", printed(value)));
            format!("map[{}]", fields.collect::<Vec<_>>().join(" "))
        }
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn base64_may_have_line_breaks_and_unused_bits_but_needs_its_padding() {
        for text in ["YWI=", "YW\nI=\n", "\r\nY\r\nWI=", "YWJ="] {
            assert_eq!(base64(text).as_deref(), Ok(&b"ab"[..]), "{text:?}");
        }
        for text in ["YWI", "YW I=", "YWI==", "YW-_"] {
            assert!(base64(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn fields_are_found_in_any_letter_case() {
        let object = json!({"Auths": 1, "USERNAME": 2, "username": 3});
        let found = ["auths", "username", "password"].map(|name| field(&object, name));
        assert_eq!(found, [&json!(1), &json!(3), &Value::Null]);
        assert!(field(&json!([1]), "0").is_null());
    }

    #[test]
    fn texts_are_quoted_with_the_escapes_of_go() {
        for (text, quoted) in [
            ("it's \"a\"\\", r#""it's \"a\"\\""#),
            ("\u{7}\u{8}\t\n\u{b}\u{c}\r", r#""\a\b\t\n\v\f\r""#),
            ("\0\u{1b}\u{7f}", r#""\x00\x1b\x7f""#),
            ("\u{85}\u{a0}\u{200b}\u{feff}\u{e0001}", r#""\u0085\u00a0\u200b\ufeff\U000e0001""#),
            ("e\u{301} \u{1f41d}", "\"e\u{301} \u{1f41d}\""),
        ] {
            assert_eq!(quote(text), quoted);
        }
    }
}
