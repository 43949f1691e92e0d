//! JSON patch (RFC 6902) with upstream's limits.

use super::PatchError;
use serde_json::{Map, Value};
use skep_object::budget::{MAX_VALUES, Room, values};
use skep_object::decode::{MAX_LEVELS, levels};
use std::num::{IntErrorKind, ParseIntError};

/// Maximum number of operations in a patch.
const MAX_OPERATIONS: usize = 10_000;
/// Maximum number of bytes added by `copy` operations, equal to that of a request.
const MAX_COPIED: usize = 3 * 1024 * 1024;

/// Applies the operations in order.
pub(super) fn apply(object: &Value, patch: &Value) -> Result<Value, PatchError> {
    let malformed = |why: &str| PatchError::Malformed(format!("error decoding patch: {why}"));
    let operations =
        patch.as_array().ok_or_else(|| malformed("a JSON patch must be a list of operations"))?;
    if operations.len() > MAX_OPERATIONS {
        return Err(PatchError::TooLarge(format!(
            "The allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {}",
            operations.len()
        )));
    }
    let mut result = object.clone();
    let (mut copied, mut room) = (0, Room::new());
    for operation in operations {
        let fields = operation.as_object().ok_or_else(|| malformed("an operation must be a JSON object"))?;
        let kind = fields.get("op").and_then(Value::as_str).unwrap_or("unknown");
        Operation { kind, fields }.apply(&mut result, &mut copied, &mut room)?;
    }
    Ok(result)
}

fn unfit(why: String) -> PatchError {
    PatchError::Unprocessable(why)
}

struct Operation<'a> {
    kind: &'a str,
    fields: &'a Map<String, Value>,
}

impl Operation<'_> {
    fn apply(&self, object: &mut Value, copied: &mut usize, room: &mut Room) -> Result<(), PatchError> {
        match self.kind {
            "add" => self.add(object),
            "remove" => self.remove(object),
            "replace" => self.replace(object),
            "move" => self.relocate(object, room),
            "copy" => self.copy(object, copied, room),
            "test" => self.test(object),
            other => Err(unfit(format!("Unexpected kind: {other}"))),
        }
    }

    fn text(&self, key: &str) -> Option<&str> {
        self.fields.get(key).and_then(Value::as_str)
    }

    fn path(&self) -> Result<&str, PatchError> {
        let kind = self.kind;
        let cause =
            if matches!(kind, "add" | "remove" | "copy") { "" } else { "operation missing path field: " };
        let why = || unfit(format!("{kind} operation failed to decode path: {cause}missing value"));
        self.text("path").ok_or_else(why)
    }

    fn source(&self) -> Result<&str, PatchError> {
        let cause = "operation, missing from field: missing value";
        let why = || unfit(format!("{} operation failed to decode from: {cause}", self.kind));
        self.text("from").ok_or_else(why)
    }

    /// The value to write; null if there is none.
    fn value(&self) -> Value {
        self.fields.get("value").cloned().unwrap_or_default()
    }

    /// The error for a path that leads nowhere.
    fn absent(&self, what: &str, path: &str) -> PatchError {
        unfit(format!("{} operation does not apply: {what}: {path}: missing value", self.kind))
    }

    /// The error for the last part of a path.
    fn at(&self, path: &str, why: &str) -> PatchError {
        unfit(format!("error in {} for path: '{path}': {why}", self.kind))
    }

    fn add(&self, object: &mut Value) -> Result<(), PatchError> {
        let (path, value) = (self.path()?, self.value());
        check_depth(path, &value)?;
        let missing = || self.absent("doc is missing path", &format!("\"{path}\""));
        let (parent, key) = container(object, path).ok_or_else(missing)?;
        parent.add(key, value).map_err(|why| self.at(path, &why))
    }

    fn remove(&self, object: &mut Value) -> Result<(), PatchError> {
        let path = self.path()?;
        let missing = || self.absent("doc is missing path", &format!("\"{path}\""));
        let (parent, key) = container(object, path).ok_or_else(missing)?;
        parent.remove(&key).map(drop).map_err(|why| self.at(path, &why))
    }

    /// Replaces a value. A missing field of an object is created.
    fn replace(&self, object: &mut Value) -> Result<(), PatchError> {
        let (path, value) = (self.path()?, self.value());
        check_depth(path, &value)?;
        if path.is_empty() {
            if !value.is_object() && !value.is_array() {
                // Upstream formats an error that does not exist.
                return Err(unfit("replace operation value must be object or array: %!w(<nil>)".into()));
            }
            *object = value;
            return Ok(());
        }
        let (parent, key) =
            container(object, path).ok_or_else(|| self.absent("doc is missing path", path))?;
        parent.replace(key, value).map_err(|_| self.absent("doc is missing key", path))
    }

    fn relocate(&self, object: &mut Value, room: &mut Room) -> Result<(), PatchError> {
        let from = self.source()?;
        let (parent, key) =
            container(object, from).ok_or_else(|| self.absent("doc is missing from path", from))?;
        let value = parent.remove(&key).map_err(|why| self.at(&key, &why))?;
        let path = self.path()?;
        if depth(path) > depth(from) {
            charge(room, self.kind, &value)?;
            check_depth(path, &value)?;
        }
        let (parent, key) =
            container(object, path).ok_or_else(|| self.absent("doc is missing destination path", path))?;
        parent.add(key, value).map_err(|why| self.at(path, &why))
    }

    /// Copies a value. A missing field of an object is null.
    fn copy(&self, object: &mut Value, copied: &mut usize, room: &mut Room) -> Result<(), PatchError> {
        let from = self.source()?;
        let (parent, key) =
            container(object, from).ok_or_else(|| self.absent("doc is missing from path", from))?;
        let found =
            parent.get(&key).map_err(|why| unfit(format!("error in copy for from: '{from}': {why}")))?;
        let value = found.cloned().unwrap_or_default();
        let path = self.path()?;
        check_depth(path, &value)?;
        let (parent, key) =
            container(object, path).ok_or_else(|| self.absent("doc is missing destination path", path))?;
        *copied += value.to_string().len();
        if *copied > MAX_COPIED {
            return Err(unfit(format!(
                "Unable to complete the copy, the accumulated size increase of copy is {copied}, exceeding the limit {MAX_COPIED}"
            )));
        }
        charge(room, self.kind, &value)?;
        parent.add(key, value).map_err(|why| unfit(format!("error while adding value during copy: {why}")))
    }

    /// Compares a value. A missing field of an object is null.
    fn test(&self, object: &mut Value) -> Result<(), PatchError> {
        let path = self.path()?;
        let expected = self.value();
        let is_equal = if path.is_empty() {
            *object == expected
        } else {
            let (parent, key) =
                container(object, path).ok_or_else(|| self.absent("is missing path", path))?;
            let found = parent.get(&key).map_err(|why| self.at(path, &why))?;
            found.map_or(expected.is_null(), |found| *found == expected)
        };
        let failed = || PatchError::TestFailed(format!("testing value {path} failed: test failed"));
        if is_equal { Ok(()) } else { Err(failed()) }
    }
}

/// What contains the value at a path.
enum Container<'a> {
    Object(&'a mut Map<String, Value>),
    List(&'a mut Vec<Value>),
}

/// The container of the value at a path, and its key; `None` if there is no such container.
fn container<'a>(object: &'a mut Value, path: &str) -> Option<(Container<'a>, String)> {
    let decoded = |part: &str| part.replace("~1", "/").replace("~0", "~");
    let mut parts = path.split('/');
    // The text before the first slash has no meaning.
    parts.next();
    let key = decoded(parts.next_back()?);
    let parent = parts.try_fold(object, |at, part| match at {
        Value::Object(map) => map.get_mut(&decoded(part)),
        Value::Array(list) => {
            let at = index(number(part).ok()?, list.len()).ok()?;
            list.get_mut(at)
        }
        _ => None,
    })?;
    match parent {
        Value::Object(map) => Some((Container::Object(map), key)),
        Value::Array(list) => Some((Container::List(list), key)),
        _ => None,
    }
}

impl Container<'_> {
    /// A value; `None` if an object has no such field.
    fn get(&self, key: &str) -> Result<Option<&Value>, String> {
        match self {
            Container::Object(map) => Ok(map.get(key)),
            Container::List(list) => Ok(list.get(index(number(key)?, list.len())?)),
        }
    }

    fn add(self, key: String, value: Value) -> Result<(), String> {
        match self {
            Container::Object(map) => drop(map.insert(key, value)),
            Container::List(list) if key == "-" => list.push(value),
            Container::List(list) => {
                let given = number(&key)
                    .map_err(|why| format!("value was not a proper array index: '{key}': {why}"))?;
                list.insert(index(given, list.len() + 1)?, value);
            }
        }
        Ok(())
    }

    fn replace(self, key: String, value: Value) -> Result<(), String> {
        match self {
            Container::Object(map) => drop(map.insert(key, value)),
            Container::List(list) => {
                let at = index(number(&key)?, list.len())?;
                list[at] = value;
            }
        }
        Ok(())
    }

    fn remove(self, key: &str) -> Result<Value, String> {
        match self {
            Container::Object(map) => map
                .remove(key)
                .ok_or_else(|| format!("Unable to remove nonexistent key: {key}: missing value")),
            Container::List(list) => Ok(list.remove(index(number(key)?, list.len())?)),
        }
    }
}

/// Parses an index, with Go's errors.
fn number(text: &str) -> Result<i64, String> {
    text.parse().map_err(|why: ParseIntError| {
        let why = match why.kind() {
            IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "value out of range",
            _ => "invalid syntax",
        };
        format!("strconv.Atoi: parsing {text:?}: {why}")
    })
}

/// The position for an index below `len`; negative ones count from the end.
fn index(given: i64, len: usize) -> Result<usize, String> {
    let from_start = if given < 0 { given.saturating_add_unsigned(len as u64) } else { given };
    usize::try_from(from_start)
        .ok()
        .filter(|at| *at < len)
        .ok_or_else(|| format!("Unable to access invalid index: {given}: invalid index referenced"))
}

/// Counts a value that an operation visits although the patch does not contain it.
fn charge(room: &mut Room, kind: &str, value: &Value) -> Result<(), PatchError> {
    room.take(values(value)).map_err(|_| {
        PatchError::TooLarge(format!(
            "Unable to complete the {kind}, the patch exceeds the limit of {MAX_VALUES} values that are copied or moved to a deeper level; \
             split it"
        ))
    })
}

fn depth(path: &str) -> usize {
    path.bytes().filter(|b| *b == b'/').count()
}

/// Rejects a result deeper than a request may be, since other code recurses over it.
fn check_depth(path: &str, value: &Value) -> Result<(), PatchError> {
    if depth(path) + levels(value) > MAX_LEVELS {
        Err(unfit(format!("the result would have more than {MAX_LEVELS} levels")))
    } else {
        Ok(())
    }
}
