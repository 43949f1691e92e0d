//! Field paths and the errors that validation reports (`k8s.io/apimachinery/pkg/util/validation/field`).

use crate::budget::{MAX_PATH, MAX_TEXT, cut, cut_owned, shown};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::fmt;

/// A path to a field, as in `spec.containers[0].name`. A long one is cut, since the paths of all fields below it are copies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Path(String);

impl Path {
    /// The path of a top-level field.
    pub fn new(name: &str) -> Self {
        Path(name.to_owned())
    }

    /// `self.name`; `name` alone below the root.
    pub fn child(&self, name: &str) -> Self {
        if self.0.is_empty() { self.then("", name, "") } else { self.then(".", name, "") }
    }

    fn then(&self, open: &str, name: &str, close: &str) -> Self {
        Path(cut_owned([&self.0, open, &cut(name, MAX_PATH), close].concat(), MAX_PATH))
    }

    /// `self[i]`.
    pub fn index(&self, i: usize) -> Self {
        Path(format!("{}[{i}]", self.0))
    }

    /// `self[key]`, for a map entry.
    pub fn key(&self, key: &str) -> Self {
        self.then("[", key, "]")
    }

    /// The path as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<&str> for Path {
    fn from(text: &str) -> Self {
        Path(text.to_owned())
    }
}

impl From<&Path> for Path {
    fn from(path: &Path) -> Self {
        path.clone()
    }
}

/// Type of a field error (`field.ErrorType`).
#[derive(Clone, Debug, PartialEq)]
pub enum FieldErrorKind {
    /// The value is missing.
    Required,
    /// The value is a duplicate.
    Duplicate(Value),
    /// The value is invalid.
    Invalid(Value),
    /// A duplicate that is too large to be shown.
    DuplicateUnshown,
    /// An invalid value that is too large to be shown.
    InvalidUnshown,
    /// The value is not one of the supported ones.
    NotSupported {
        /// The value.
        value: Value,
        /// The supported values, in the order to show.
        supported: Vec<String>,
    },
    /// The field must not be set.
    Forbidden,
    /// The value is too long.
    TooLong {
        /// The maximum.
        max: usize,
    },
    /// There are too many entries.
    TooMany {
        /// Their number.
        actual: usize,
        /// The maximum.
        max: usize,
    },
    /// The referenced object does not exist.
    NotFound(Value),
    /// The value has the wrong JSON type.
    TypeInvalid(Value),
}

/// A validation error of one field.
#[derive(Clone, Debug, PartialEq)]
pub struct FieldError {
    /// The field.
    pub path: Path,
    /// The type of error.
    pub kind: FieldErrorKind,
    /// The detail message; may be empty.
    pub detail: String,
}

impl FieldError {
    fn new(path: impl Into<Path>, kind: FieldErrorKind, detail: impl Into<String>) -> Self {
        FieldError { path: path.into(), kind, detail: cut_owned(detail.into(), MAX_TEXT) }
    }

    /// A missing value.
    pub fn required(path: impl Into<Path>, detail: impl Into<String>) -> Self {
        Self::new(path, FieldErrorKind::Required, detail)
    }

    /// An invalid value, with the reason.
    pub fn invalid(path: impl Into<Path>, value: Value, detail: impl Into<String>) -> Self {
        Self::new(path, FieldErrorKind::Invalid(shown(&value)), detail)
    }

    /// A duplicate value.
    pub fn duplicate(path: impl Into<Path>, value: Value) -> Self {
        Self::new(path, FieldErrorKind::Duplicate(shown(&value)), "")
    }

    /// An invalid value that is not shown, with the reason.
    pub fn invalid_unshown(path: impl Into<Path>, detail: impl Into<String>) -> Self {
        Self::new(path, FieldErrorKind::InvalidUnshown, detail)
    }

    /// A duplicate value that is not shown.
    pub fn duplicate_unshown(path: impl Into<Path>) -> Self {
        Self::new(path, FieldErrorKind::DuplicateUnshown, "")
    }

    /// A value that is not one of `supported`.
    pub fn not_supported(path: impl Into<Path>, value: Value, supported: &[&str]) -> Self {
        let supported = supported.iter().map(|s| (*s).to_owned()).collect();
        Self::new(path, FieldErrorKind::NotSupported { value: shown(&value), supported }, "")
    }

    /// A field that must not be set, with the reason.
    pub fn forbidden(path: impl Into<Path>, detail: impl Into<String>) -> Self {
        Self::new(path, FieldErrorKind::Forbidden, detail)
    }

    /// A value longer than `max` bytes.
    pub fn too_long(path: impl Into<Path>, max: usize) -> Self {
        Self::new(path, FieldErrorKind::TooLong { max }, "")
    }

    /// More than `max` entries.
    pub fn too_many(path: impl Into<Path>, actual: usize, max: usize) -> Self {
        Self::new(path, FieldErrorKind::TooMany { actual, max }, "")
    }

    /// A reference to an object that does not exist.
    pub fn not_found(path: impl Into<Path>, value: Value) -> Self {
        Self::new(path, FieldErrorKind::NotFound(shown(&value)), "")
    }

    /// A value of the wrong JSON type.
    pub fn type_invalid(path: impl Into<Path>, value: Value, detail: impl Into<String>) -> Self {
        Self::new(path, FieldErrorKind::TypeInvalid(shown(&value)), detail)
    }

    /// The message without the path.
    fn body(&self) -> String {
        use FieldErrorKind as K;
        let head = match &self.kind {
            K::Required => "Required value".to_owned(),
            K::Forbidden => "Forbidden".to_owned(),
            K::TooLong { .. } => "Too long".to_owned(),
            K::TooMany { actual, .. } => format!("Too many: {actual}"),
            K::Duplicate(v) => format!("Duplicate value: {}", format_value(v)),
            K::DuplicateUnshown => "Duplicate value".to_owned(),
            K::InvalidUnshown => "Invalid value".to_owned(),
            K::Invalid(v) => format!("Invalid value: {}", format_value(v)),
            K::NotSupported { value, .. } => format!("Unsupported value: {}", format_value(value)),
            K::NotFound(v) => format!("Not found: {}", format_value(v)),
            K::TypeInvalid(v) => format!("Invalid value: {}", format_value(v)),
        };
        let tail = match &self.kind {
            K::NotSupported { supported, .. } if !supported.is_empty() => {
                let list: Vec<String> = supported.iter().map(|s| format!("{s:?}")).collect();
                format!("supported values: {}", list.join(", "))
            }
            K::TooLong { max } => format!("may not be more than {max} bytes"),
            K::TooMany { max: 1, .. } => "must have at most 1 item".to_owned(),
            K::TooMany { max, .. } => format!("must have at most {max} items"),
            _ => self.detail.clone(),
        };
        if tail.is_empty() { head } else { format!("{head}: {tail}") }
    }

    /// The entry in `Status.details.causes`.
    pub fn cause(&self) -> StatusCause {
        use FieldErrorKind as K;
        let reason = match self.kind {
            K::Required => "FieldValueRequired",
            K::Duplicate(_) | K::DuplicateUnshown => "FieldValueDuplicate",
            K::Invalid(_) | K::InvalidUnshown => "FieldValueInvalid",
            K::NotSupported { .. } => "FieldValueNotSupported",
            K::Forbidden => "FieldValueForbidden",
            K::TooLong { .. } => "FieldValueTooLong",
            K::TooMany { .. } => "FieldValueTooMany",
            K::NotFound(_) => "FieldValueNotFound",
            K::TypeInvalid(_) => "FieldValueTypeInvalid",
        };
        StatusCause { reason: reason.into(), message: self.body(), field: self.path.to_string() }
    }
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path, self.body())
    }
}

/// A value as in upstream's messages: strings quoted, others as JSON.
fn format_value(value: &Value) -> String {
    match value {
        Value::String(text) => format!("{text:?}"),
        Value::Null => "null".into(),
        other => other.to_string(),
    }
}

/// A cause of a failure (`metav1.StatusCause`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusCause {
    /// Such as `FieldValueInvalid`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The message.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// JSON path of the field, such as `spec.ports[0].name`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub field: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_equal_upstreams() {
        let path = Path::new("spec").child("ports").index(2).child("protocol");
        let error = FieldError::not_supported(&path, "ICMP".into(), &["SCTP", "TCP", "UDP"]);
        assert_eq!(
            error.to_string(),
            "spec.ports[2].protocol: Unsupported value: \"ICMP\": supported values: \"SCTP\", \"TCP\", \"UDP\""
        );
        assert_eq!(error.cause().reason, "FieldValueNotSupported");
        assert_eq!(FieldError::required("metadata.name", "").to_string(), "metadata.name: Required value");
    }
}
