//! [`At`], a cursor into an object, and [`Errors`], the list of validation errors.
//!
//! The path of a cursor is only built for an error, so that validating a valid object allocates nothing.

use crate::budget::{MAX_MESSAGES, MAX_TEXT, cut, shown};
use crate::field::{FieldError, Path};
use serde_json::Value;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug)]
enum Step<'a> {
    Root,
    Child(&'a str),
    Index(usize),
    Key(&'a str),
}

/// A position in an object, whether a value exists or not. `null` counts as absent, and so does a value of an unexpected type,
/// since types are checked against the schema before.
///
/// `'v` is the lifetime of the object, `'p` that of the parent cursors.
#[derive(Clone, Copy, Debug)]
pub struct At<'v, 'p> {
    value: Option<&'v Value>,
    parent: Option<&'p At<'v, 'p>>,
    step: Step<'p>,
}

impl<'v, 'p> At<'v, 'p> {
    /// The object itself.
    pub fn root(value: &'v Value) -> Self {
        At { value: Some(value), parent: None, step: Step::Root }
    }

    /// A field, which may be absent.
    pub fn get<'q>(&'q self, name: &'q str) -> At<'v, 'q> {
        let value = self.value.and_then(|v| v.get(name)).filter(|v| !v.is_null());
        At { value, parent: Some(self), step: Step::Child(name) }
    }

    /// A map entry, shown as `[key]`.
    pub fn key<'q>(&'q self, key: &'q str) -> At<'v, 'q> {
        At { step: Step::Key(key), ..self.get(key) }
    }

    /// The same path with another value.
    pub fn with_value<'w, 'q>(&'q self, value: Option<&'w Value>) -> At<'w, 'q>
    where
        'v: 'w,
    {
        At { value, ..*self }
    }

    /// The path, for an error.
    pub fn path(&self) -> Path {
        let parent = || self.parent.map(At::path).unwrap_or_default();
        match self.step {
            Step::Root => Path::default(),
            Step::Child(name) => parent().child(name),
            Step::Index(i) => parent().index(i),
            Step::Key(key) => parent().key(key),
        }
    }

    /// The value, if it exists.
    pub fn value(&self) -> Option<&'v Value> {
        self.value
    }

    /// The value to show in an error, which is cut if it is long; `null` if it is absent.
    pub fn shown(&self) -> Value {
        self.value.map_or(Value::Null, shown)
    }

    /// A copy of the value; `null` if it is absent.
    pub fn json(&self) -> Value {
        self.value.cloned().unwrap_or(Value::Null)
    }

    /// Whether the value exists.
    pub fn present(&self) -> bool {
        self.value.is_some()
    }

    /// Whether the value is absent or a zero value, which Go omits: an empty string, list or map, `0` or `false`.
    pub fn is_empty(&self) -> bool {
        match self.value {
            None | Some(Value::Null) => true,
            Some(Value::String(text)) => text.is_empty(),
            Some(Value::Array(list)) => list.is_empty(),
            Some(Value::Object(map)) => map.is_empty(),
            Some(Value::Number(n)) => n.as_f64() == Some(0.0),
            Some(Value::Bool(b)) => !b,
        }
    }

    /// The string; empty if it is absent.
    pub fn text(&self) -> &'v str {
        self.value.and_then(Value::as_str).unwrap_or_default()
    }

    /// The integer, if it exists.
    pub fn int(&self) -> Option<i64> {
        self.value.and_then(Value::as_i64)
    }

    /// Whether it is `true`.
    pub fn is_true(&self) -> bool {
        self.value == Some(&Value::Bool(true))
    }

    /// Number of entries of a list or map.
    pub fn len(&self) -> usize {
        match self.value {
            Some(Value::Array(list)) => list.len(),
            Some(Value::Object(map)) => map.len(),
            _ => 0,
        }
    }

    /// The items of a list.
    pub fn items<'q>(&'q self) -> impl Iterator<Item = At<'v, 'q>> {
        let list = self.value.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
        list.iter().enumerate().map(move |(i, value)| At {
            value: Some(value),
            parent: Some(self),
            step: Step::Index(i),
        })
    }

    /// The first item of a list with each text in a field.
    pub fn by<'q>(&'q self, field: &str) -> BTreeMap<&'v str, At<'v, 'q>> {
        let mut found = BTreeMap::new();
        for item in self.items() {
            let text = item.value.and_then(|value| value.get(field)).and_then(Value::as_str);
            found.entry(text.unwrap_or_default()).or_insert(item);
        }
        found
    }

    /// The entries of a map, sorted by key.
    pub fn entries<'q>(&'q self) -> impl Iterator<Item = (&'v str, At<'v, 'q>)>
    where
        'v: 'q,
    {
        let map = self.value.and_then(Value::as_object).into_iter().flatten();
        map.map(move |(key, value)| {
            (key.as_str(), At { value: Some(value), parent: Some(self), step: Step::Key(key) })
        })
    }

    /// The strings of a list.
    pub fn texts(&self) -> impl Iterator<Item = &'v str> + use<'v> {
        let list = self.value.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
        list.iter().filter_map(Value::as_str)
    }
}

/// Collected errors. They are all counted, but only the first ones are kept: one more than a response shows, so that it can say so.
#[derive(Debug, Default)]
pub struct Errors {
    kept: Vec<FieldError>,
    count: usize,
}

impl Errors {
    /// No errors.
    pub fn new() -> Self {
        Errors::default()
    }

    /// The errors that were kept.
    pub fn done(self) -> Vec<FieldError> {
        self.kept
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Their number.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether further errors are only counted.
    pub fn is_full(&self) -> bool {
        self.count > MAX_MESSAGES
    }

    /// Adds an error, which is only built if it is kept.
    pub fn add(&mut self, error: impl FnOnce() -> FieldError) {
        if !self.is_full() {
            self.kept.push(error());
        }
        self.count += 1;
    }

    /// Adds an error.
    pub fn push(&mut self, error: FieldError) {
        self.add(|| error);
    }

    /// Adds errors.
    pub fn extend(&mut self, errors: impl IntoIterator<Item = FieldError>) {
        errors.into_iter().for_each(|error| self.push(error));
    }

    /// Reports a missing value.
    pub fn required(&mut self, at: &At<'_, '_>, why: impl Into<String>) {
        self.add(|| FieldError::required(at.path(), why));
    }

    /// Reports an invalid value.
    pub fn invalid(&mut self, at: &At<'_, '_>, why: impl Into<String>) {
        self.add(|| FieldError::invalid(at.path(), at.shown(), why));
    }

    /// Reports a field that must not be set.
    pub fn forbidden(&mut self, at: &At<'_, '_>, why: impl Into<String>) {
        self.add(|| FieldError::forbidden(at.path(), why));
    }

    /// Reports a duplicate value.
    pub fn duplicate(&mut self, at: &At<'_, '_>) {
        self.add(|| FieldError::duplicate(at.path(), at.shown()));
    }

    /// Reports a reference to an object that does not exist.
    pub fn not_found(&mut self, at: &At<'_, '_>) {
        self.add(|| FieldError::not_found(at.path(), at.shown()));
    }

    /// Reports a value that is not supported.
    pub fn not_supported(&mut self, at: &At<'_, '_>, known: &[&str]) {
        self.add(|| FieldError::not_supported(at.path(), at.value().map_or_else(|| "".into(), shown), known));
    }

    /// Reports the messages of a text rule.
    pub fn text(&mut self, at: &At<'_, '_>, messages: Vec<String>) {
        for message in messages {
            self.add(|| FieldError::invalid(at.path(), cut(at.text(), MAX_TEXT).into(), message));
        }
    }

    /// Requires a string that follows the rule.
    pub fn required_text(&mut self, at: &At<'_, '_>, rule: impl Fn(&str) -> Vec<String>) {
        if at.text().is_empty() {
            self.required(at, "");
        } else {
            self.text(at, rule(at.text()));
        }
    }

    /// Checks the string by the rule, if it exists.
    pub fn optional_text(&mut self, at: &At<'_, '_>, rule: impl Fn(&str) -> Vec<String>) {
        if !at.text().is_empty() {
            self.text(at, rule(at.text()));
        }
    }

    /// Requires one of the known strings.
    pub fn one_of(&mut self, at: &At<'_, '_>, known: &[&str]) {
        if at.text().is_empty() {
            self.required(at, "");
        } else if !known.contains(&at.text()) {
            self.not_supported(at, known);
        }
    }

    /// Requires one of the known strings, if the value exists.
    pub fn optional_one_of(&mut self, at: &At<'_, '_>, known: &[&str]) {
        if at.present() && !known.contains(&at.text()) {
            self.not_supported(at, known);
        }
    }

    /// Requires a non-negative integer, if the value exists.
    pub fn not_negative(&mut self, at: &At<'_, '_>) {
        if at.int().is_some_and(|n| n < 0) {
            self.invalid(at, "must be greater than or equal to 0");
        }
    }

    /// Requires an integer in the range, if the value exists.
    pub fn in_range(&mut self, at: &At<'_, '_>, low: i64, high: i64) {
        if at.int().is_some_and(|n| n < low || n > high) {
            self.invalid(at, format!("must be between {low} and {high}, inclusive"));
        }
    }

    /// Requires the value to be unchanged.
    pub fn immutable(&mut self, new: &At<'_, '_>, old: &At<'_, '_>) {
        if !super::same(new.value(), old.value()) {
            self.invalid(new, IMMUTABLE);
        }
    }
}

/// The message for changed immutable fields.
pub const IMMUTABLE: &str = "field is immutable";

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn paths_are_formatted_like_upstream() {
        let tree = json!({"spec": {"containers": [{"resources": {"limits": {"cpu": "1"}}}]}});
        let root = At::root(&tree);
        let spec = root.get("spec");
        let containers = spec.get("containers");
        let first = containers.items().next().unwrap();
        let resources = first.get("resources");
        let limits = resources.get("limits");
        assert_eq!(limits.key("cpu").path().as_str(), "spec.containers[0].resources.limits[cpu]");
        assert_eq!(limits.entries().next().unwrap().1.text(), "1");
        assert!(!spec.get("volumes").present() && spec.get("volumes").is_empty());
        assert_eq!(spec.get("volumes").items().count(), 0);
    }
}
