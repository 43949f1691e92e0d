//! Named formats, as in `format.dns1123Label()`.

use skep_object::names;
use skep_object::validation::text as rules;

use crate::value::{time, url};

/// A named format.
#[derive(Debug)]
pub struct Format {
    /// The function `format.NAME()`.
    pub name: &'static str,
    /// Validates a string; returns messages.
    pub check: fn(&str) -> Vec<String>,
    /// Length of its regular expression, or of a comparable one, for the cost.
    pub pattern: u64,
}

/// All formats.
static FORMATS: &[Format] = &[
    Format { name: "dns1123Label", check: |text| names::dns1123_label(text, false), pattern: 30 },
    Format { name: "dns1123Subdomain", check: |text| names::dns1123_subdomain(text, false), pattern: 60 },
    Format { name: "dns1035Label", check: |text| names::dns1035_label(text, false), pattern: 30 },
    Format { name: "qualifiedName", check: rules::qualified_name, pattern: 60 },
    Format { name: "dns1123LabelPrefix", check: |text| names::dns1123_label(text, true), pattern: 30 },
    Format {
        name: "dns1123SubdomainPrefix",
        check: |text| names::dns1123_subdomain(text, true),
        pattern: 60,
    },
    Format { name: "dns1035LabelPrefix", check: |text| names::dns1035_label(text, true), pattern: 30 },
    Format { name: "labelValue", check: rules::label_value, pattern: 40 },
    Format { name: "uri", check: |text| url::check(text).err().into_iter().collect(), pattern: 1103 },
    Format { name: "uuid", check: uuid, pattern: 70 },
    Format { name: "byte", check: byte, pattern: 84 },
    Format {
        name: "date",
        check: |text| unless(time::parse_date(text).is_some(), "invalid date"),
        pattern: 71,
    },
    Format {
        name: "datetime",
        check: |text| unless(time::parse_date_time(text).is_some(), "invalid datetime"),
        pattern: 71,
    },
];

/// The format with this name.
pub(crate) fn find(name: &str) -> Option<&'static Format> {
    FORMATS.iter().find(|format| format.name == name)
}

fn unless(is_valid: bool, why: &str) -> Vec<String> {
    if is_valid { Vec::new() } else { vec![why.to_owned()] }
}

fn uuid(text: &str) -> Vec<String> {
    // Each hyphen is optional.
    let mut rest = text;
    let mut is_valid = true;
    for (index, length) in [8, 4, 4, 4, 12].into_iter().enumerate() {
        if index > 0 {
            rest = rest.strip_prefix('-').unwrap_or(rest);
        }
        let hex = rest.get(..length).is_some_and(|part| part.bytes().all(|byte| byte.is_ascii_hexdigit()));
        is_valid = is_valid && hex;
        rest = rest.get(length..).unwrap_or("");
    }
    unless(is_valid && rest.is_empty(), "does not match the UUID format")
}

fn byte(text: &str) -> Vec<String> {
    unless(skep_object::go::base64(text).is_ok(), "invalid base64")
}
