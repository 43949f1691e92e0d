//! Reads configuration files strictly: unknown fields, duplicate keys and values of the wrong type are errors, each with the path
//! of its field. Pure: no clock or I/O.

use super::text;
use serde_json::Value;
use skep_object::decode::{Format, decode};
use skep_object::{FieldError, Path, duration};
use std::cell::RefCell;
use std::time::Duration;

const GROUP: &str = "apiserver.config.k8s.io";
/// The versions whose fields are the same.
const VERSIONS: [&str; 3] =
    ["apiserver.config.k8s.io/v1", "apiserver.config.k8s.io/v1beta1", "apiserver.config.k8s.io/v1alpha1"];

/// Beginning of the message about an unknown field.
pub const UNKNOWN: &str = "unknown field; ";

static NULL: Value = Value::Null;

/// A value of a file.
#[derive(Clone, Debug)]
pub struct Node<'a> {
    /// Its path.
    pub path: Path,
    /// As it is in the file; null if it is absent.
    pub value: &'a Value,
    /// Whether errors show the value.
    is_shown: bool,
    errors: &'a RefCell<Vec<FieldError>>,
}

/// Reads a value with `read`. Returns the result and all mistakes.
pub fn inspect<T>(value: &Value, read: impl FnOnce(&Node<'_>) -> T) -> (T, Vec<FieldError>) {
    let errors = RefCell::new(Vec::new());
    let result = read(&Node { path: Path::default(), value, is_shown: true, errors: &errors });
    (result, errors.into_inner())
}

/// Reads a document of the group `apiserver.config.k8s.io` with `read`. The error has all mistakes.
pub fn read<T>(
    text: &[u8],
    kind: &str,
    fields: &[&str],
    read: impl FnOnce(&Node<'_>) -> T,
) -> Result<T, String> {
    let text = text::document(text)?;
    if text.is_empty() {
        return Err(format!("empty config data: the file must contain a document of kind {kind}"));
    }
    let decoded = decode(text.as_bytes(), Format::Yaml).map_err(|why| why.to_string())?;
    if !decoded.duplicates.is_empty() {
        return Err(format!("strict decoding error: {}", decoded.duplicates.join(", ")));
    }
    let (result, errors) = inspect(&decoded.value, |root| {
        let (version, found) = (root.field("apiVersion").text(), root.field("kind").text());
        if !VERSIONS.contains(&version.as_str()) || found != kind {
            return Err(format!(
                "expected kind {kind} of {GROUP}/v1, got kind {found:?} of apiVersion {version:?}: correct both fields"
            ));
        }
        Ok(read(&root.only(&[&["apiVersion", "kind"][..], fields].concat())))
    });
    let result = result?;
    if errors.is_empty() { Ok(result) } else { Err(format!("strict decoding error: {}", joined(&errors))) }
}

/// Several errors as one text, in upstream's form.
pub fn joined(errors: &[FieldError]) -> String {
    match errors {
        [one] => one.to_string(),
        several => {
            let texts: Vec<String> = several.iter().map(ToString::to_string).collect();
            format!("[{}]", texts.join(", "))
        }
    }
}

impl<'a> Node<'a> {
    /// Adds a mistake.
    pub fn report(&self, error: FieldError) {
        self.errors.borrow_mut().push(error);
    }

    /// Reports the value as invalid.
    pub fn invalid(&self, why: impl Into<String>) {
        self.report(if self.is_shown {
            FieldError::invalid(&self.path, self.value.clone(), why)
        } else {
            FieldError::invalid_unshown(&self.path, why)
        });
    }

    fn mismatch(&self, wanted: &str) {
        self.invalid(format!("must be {wanted}"));
    }

    /// The same value, which may hold secrets: errors name its fields, but do not show what they contain.
    pub fn confidential(&self) -> Self {
        Node { is_shown: false, ..self.clone() }
    }

    /// The same value if it is an object. Its fields must be among these.
    pub fn object(&self, known: &[&str]) -> Option<Self> {
        let Value::Object(fields) = self.value else {
            self.mismatch("an object");
            return None;
        };
        for name in fields.keys().filter(|name| !known.contains(&name.as_str())) {
            let why = format!("{UNKNOWN}the fields here are {}", known.join(", "));
            self.report(FieldError::forbidden(self.path.child(name), why));
        }
        Some(self.clone())
    }

    /// The same value: an object with these fields, or absent.
    pub fn only(&self, known: &[&str]) -> Self {
        if self.exists() {
            self.object(known);
        }
        self.clone()
    }

    /// Whether the file has the value.
    pub fn exists(&self) -> bool {
        !self.value.is_null()
    }

    fn part(&self, path: Path, value: &'a Value) -> Node<'a> {
        Node { path, value, is_shown: self.is_shown, errors: self.errors }
    }

    /// A field; null if it is absent.
    pub fn field(&self, name: &str) -> Node<'a> {
        let value = self.value.get(name).unwrap_or(&NULL);
        self.part(self.path.child(name), value)
    }

    /// A string; empty if it is absent.
    pub fn text(&self) -> String {
        match self.value {
            Value::Null => String::new(),
            Value::String(text) => text.clone(),
            _ => {
                self.mismatch("a string");
                String::new()
            }
        }
    }

    /// A string, if it is there.
    pub(crate) fn optional_text(&self) -> Option<String> {
        self.exists().then(|| self.text())
    }

    /// A boolean, if it is there.
    pub fn flag(&self) -> Option<bool> {
        match self.value {
            Value::Null => None,
            Value::Bool(flag) => Some(*flag),
            _ => {
                self.mismatch("true or false");
                None
            }
        }
    }

    /// A duration such as `30s`; zero if it is absent.
    pub fn duration(&self) -> Duration {
        if !self.exists() {
            return Duration::ZERO;
        }
        duration::parse(&self.text()).unwrap_or_else(|why| {
            self.invalid(why);
            Duration::ZERO
        })
    }

    /// The items of a list; none if it is absent.
    pub fn items(&self) -> Vec<Node<'a>> {
        match self.value {
            Value::Null => Vec::new(),
            Value::Array(items) => {
                let item = |(at, value)| self.part(self.path.index(at), value);
                items.iter().enumerate().map(item).collect()
            }
            _ => {
                self.mismatch("a list");
                Vec::new()
            }
        }
    }

    /// The strings of a list.
    pub fn texts(&self) -> Vec<String> {
        let text = |item: &Node<'_>| {
            let text = item.value.as_str();
            if text.is_none() {
                item.mismatch("a string");
            } else if text.is_some_and(|text| text.starts_with(['\u{201c}', '\u{201e}', '\u{2018}'])) {
                item.invalid("must not begin with a typographic quotation mark, which is a letter in YAML: type a plain one");
            }
            text.map(str::to_owned)
        };
        self.items().iter().filter_map(text).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> Result<(Vec<String>, Duration), String> {
        let text = format!("apiVersion: apiserver.config.k8s.io/v1\nkind: Names\n{text}");
        read(text.as_bytes(), "Names", &["names", "time"], |root| {
            let items = root.field("names").items();
            let names = items.iter().map(|item| item.only(&["name"]).field("name").text()).collect();
            (names, root.field("time").duration())
        })
    }

    #[test]
    fn errors_name_the_field_and_what_is_allowed() {
        let good = names("names: [{name: a}, {name: b}]\ntime: 1m30s");
        assert_eq!(good, Ok((vec!["a".to_owned(), "b".to_owned()], Duration::from_secs(90))));
        for (text, wanted) in [
            ("nmes: []", "nmes: Forbidden: unknown field; the fields here are apiVersion, kind, names, time"),
            ("names: [{nam: a}]", "names[0].nam: Forbidden: unknown field; the fields here are name"),
            ("names: [{name: 1}]", "names[0].name: Invalid value: 1: must be a string"),
            ("names: {}", "names: Invalid value: {}: must be a list"),
            ("time: soon", "time: Invalid value: \"soon\": time: invalid duration \"soon\""),
            ("names: []\nnames: []", "key \"names\" already set in map"),
        ] {
            let why = names(text).unwrap_err();
            assert!(why.starts_with("strict decoding error: ") && why.contains(wanted), "{why}");
        }
    }

    #[test]
    fn typographic_quotation_marks_are_reported() {
        let list = serde_json::json!(["a", "\u{201c}b\u{201d}"]);
        let (_, errors) = inspect(&list, |root| root.texts());
        let [error] = &errors[..] else { panic!("{errors:?}") };
        assert!(error.path.as_str() == "[1]" && error.detail.contains("type a plain one"), "{error}");
    }

    #[test]
    fn documents_of_another_kind_are_rejected() {
        let read = |text: &str| read(text.as_bytes(), "Names", &[], |_| ()).unwrap_err();
        assert!(read("").contains("empty config data") && read("# all\n---\n").contains("empty config data"));
        assert!(read("apiVersion: v1\nkind: Names").contains("got kind \"Names\" of apiVersion \"v1\""));
        assert!(read("kind: [").contains("YAML"));
        assert!(read("kind: Names\n---\nkind: Names").contains("there is more than one document"));
    }
}
