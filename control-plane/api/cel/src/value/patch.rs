//! Objects that mutations construct, and the conversion of results to JSON.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map as Object, Number, Value as Json};
use skep_object::decode::MAX_LEVELS;

use super::{Failure, List, Map, Outcome, Value, time};
use crate::types::JSON_PATCH;
use crate::types::decl::MAX_REQUEST_BYTES;

/// An `Object{…}`, `Object.FIELD{…}` or `JSONPatch{…}`.
#[derive(Clone, Debug)]
pub struct PatchObject<'v> {
    /// The name of its type.
    pub name: Arc<str>,
    /// Its fields.
    pub fields: BTreeMap<Arc<str>, Value<'v>>,
}

impl<'v> PatchObject<'v> {
    /// Checks the fields whose type may only be known at run time.
    pub(crate) fn new(name: &Arc<str>, fields: BTreeMap<Arc<str>, Value<'v>>) -> Outcome<Self> {
        if **name == *JSON_PATCH
            && let Some((field, value)) = fields
                .iter()
                .find(|(field, value)| ***field != *"value" && !matches!(value, Value::String(_)))
        {
            let found = value.type_name();
            return Err(Failure::new(format!("unexpected type {found} for JSONPatchType '{field}' field")));
        }
        Ok(PatchObject { name: name.clone(), fields })
    }
}

/// Converts a value to JSON. The error says why that is impossible.
pub(crate) fn to_json(value: &Value<'_>) -> Result<Json, String> {
    Writer::new().whole(value)
}

/// Converts a list of `JSONPatch{…}` to a JSON patch.
pub(crate) fn to_json_patch(value: &Value<'_>) -> Result<Json, String> {
    let Value::List(list) = value else {
        return Err("type mismatch: JSONPatchType.expression should evaluate to array".to_owned());
    };
    // The operations share one limit: each of them may contain the whole object.
    let mut writer = Writer::new();
    let mut operations = Vec::with_capacity(list.len());
    for item in list.iter() {
        let item = item.map_err(|why| why.to_string())?;
        let Value::Patch(operation) = &item else {
            let found = item.type_name();
            return Err(format!(
                "type mismatch: JSONPatchType.expression should evaluate to array of JSONPatch, got element of {found}"
            ));
        };
        let mut fields = Object::new();
        for name in ["op", "path", "from"] {
            let text = match operation.fields.get(name) {
                Some(Value::String(text)) => &**text,
                _ => "",
            };
            if !text.is_empty() || name != "from" {
                fields.insert(name.to_owned(), writer.text(text)?);
            }
        }
        if let Some(value) = operation.fields.get("value") {
            fields.insert("value".to_owned(), writer.whole(value)?);
        }
        operations.push(Json::Object(fields));
    }
    Ok(Json::Array(operations))
}

struct Writer {
    /// The size that the result may still have.
    left: u64,
    /// The type name that an object must have here: the path of its field.
    path: Option<String>,
    mismatches: Vec<String>,
}

impl Writer {
    fn new() -> Self {
        Writer { left: MAX_REQUEST_BYTES, path: None, mismatches: Vec::new() }
    }

    /// Converts a result, or the value of an operation.
    fn whole(&mut self, value: &Value<'_>) -> Result<Json, String> {
        // Types are only compared with the path if the whole value is an object.
        self.path = match value {
            Value::Patch(object) => Some(object.name.to_string()),
            _ => None,
        };
        let json = self.json(value, 0)?;
        if self.mismatches.is_empty() {
            Ok(json)
        } else {
            Err(format!("type mismatch: {}", self.mismatches.join("\n")))
        }
    }

    fn charge(&mut self, size: u64) -> Result<(), String> {
        let left = self.left.checked_sub(size);
        self.left = left.ok_or_else(|| format!("the result is larger than {MAX_REQUEST_BYTES} bytes"))?;
        Ok(())
    }

    fn json(&mut self, value: &Value<'_>, depth: usize) -> Result<Json, String> {
        let is_level = matches!(value, Value::List(_) | Value::Map(_) | Value::Patch(_));
        if depth + usize::from(is_level) > MAX_LEVELS {
            return Err(format!("the result has more than {MAX_LEVELS} levels"));
        }
        self.charge(1)?;
        Ok(match value {
            Value::Null => Json::Null,
            Value::Bool(value) => (*value).into(),
            Value::Int(value) => (*value).into(),
            Value::Uint(value) => (*value).into(),
            Value::Double(value) => {
                Number::from_f64(*value).map(Json::Number).ok_or("the result is not a finite number")?
            }
            Value::String(text) => self.text(text)?,
            Value::Bytes(bytes) => self.text(&STANDARD.encode(bytes))?,
            Value::Timestamp(moment) => self.text(&time::format_timestamp(*moment))?,
            Value::Duration(nanos) => self.text(&time::format_duration(*nanos))?,
            Value::List(List::Json { items, .. }) => {
                self.charge(items.iter().map(size).sum())?;
                Json::Array(items.to_vec())
            }
            Value::List(list) => {
                let mut items = Vec::new();
                for item in list.iter() {
                    items.push(self.json(&item.map_err(|why| why.to_string())?, depth + 1)?);
                }
                Json::Array(items)
            }
            Value::Map(Map::Json(map, _)) => {
                self.charge(map.iter().map(|(key, value)| key.len() as u64 + size(value)).sum())?;
                Json::Object((*map).clone())
            }
            Value::Map(Map::Computed(entries)) => {
                let mut fields = Object::new();
                for (key, value) in entries.values() {
                    let Value::String(key) = key else {
                        let found = key.type_name();
                        return Err(format!("map key {:?} is of type {found}, not string", key.describe()));
                    };
                    self.charge(key.len() as u64)?;
                    fields.insert(key.to_string(), self.json(value, depth + 1)?);
                }
                Json::Object(fields)
            }
            Value::Patch(object) => self.object(object, depth)?,
            other => return Err(format!("{} cannot be converted to JSON", other.type_name())),
        })
    }

    fn text(&mut self, text: &str) -> Result<Json, String> {
        self.charge(text.len() as u64)?;
        Ok(text.into())
    }

    fn object(&mut self, object: &PatchObject<'_>, depth: usize) -> Result<Json, String> {
        if let Some(path) = self.path.as_ref().filter(|path| **path != *object.name) {
            self.mismatches.push(format!(
                "unexpected type name {:?}, expected {path:?}, which matches field name path from root Object type",
                &*object.name
            ));
        }
        let mut fields = Object::new();
        for (name, value) in &object.fields {
            self.charge(name.len() as u64)?;
            let outer = self.path.as_ref().map(String::len);
            if let Some(path) = &mut self.path {
                path.push('.');
                path.push_str(name);
            }
            let value = self.json(value, depth + 1)?;
            if let (Some(path), Some(outer)) = (&mut self.path, outer) {
                path.truncate(outer);
            }
            fields.insert(name.to_string(), value);
        }
        Ok(Json::Object(fields))
    }
}

/// The size of JSON: its values, and the bytes of its strings.
fn size(json: &Json) -> u64 {
    match json {
        Json::String(text) => 1 + text.len() as u64,
        Json::Array(items) => 1 + items.iter().map(size).sum::<u64>(),
        Json::Object(map) => 1 + map.iter().map(|(key, value)| key.len() as u64 + size(value)).sum::<u64>(),
        _ => 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_has_at_most_the_levels_of_a_request() {
        let nested = |levels: usize| (0..levels).fold(Value::Null, |inner, _| Value::list(vec![inner]));
        let deepest = to_json(&nested(MAX_LEVELS)).unwrap();
        assert_eq!(skep_object::decode::levels(&deepest), MAX_LEVELS);
        assert_eq!(to_json(&nested(MAX_LEVELS + 1)).unwrap_err(), "the result has more than 127 levels");
    }

    #[test]
    fn operations_of_a_patch_share_a_limit() {
        let text = Json::from("x".repeat(1024 * 1024));
        let add = || {
            let fields = BTreeMap::from([(Arc::from("value"), Value::dynamic(&text))]);
            Value::Patch(Arc::new(PatchObject { name: JSON_PATCH.into(), fields }))
        };
        let patch = |count: usize| to_json_patch(&Value::list((0..count).map(|_| add()).collect()));
        assert_eq!(patch(2).unwrap()[1]["value"], text);
        assert_eq!(patch(3).unwrap_err(), "the result is larger than 3145728 bytes");
    }
}
