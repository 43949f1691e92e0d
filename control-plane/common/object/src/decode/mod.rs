//! Decodes bytes to trees, with limits.

mod order;
mod yaml;

pub use order::in_order_sent;

use crate::budget::{MAX_PATH, cut_owned};

use crate::budget::{MAX_MESSAGES, OBJECT_VALUES, Room, TooManyValues, note, text_values};
use crate::group::GroupVersionKind;
use crate::status::Status;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};
use std::fmt;

/// Maximum number of levels of lists and objects in a document, equal to that of `serde_json`.
pub const MAX_LEVELS: usize = 127;

/// The number of levels of lists and objects.
pub fn levels(value: &Value) -> usize {
    match value {
        Value::Array(list) => 1 + list.iter().map(levels).max().unwrap_or(0),
        Value::Object(map) => 1 + map.values().map(levels).max().unwrap_or(0),
        _ => 0,
    }
}

/// The format of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// `application/json`.
    Json,
    /// `application/yaml`, which includes JSON.
    Yaml,
}

impl Format {
    /// Parses a media type without parameters; an empty one is JSON.
    pub fn parse(media_type: &str) -> Option<Self> {
        match media_type {
            "" | "application/json" => Some(Self::Json),
            "application/yaml" | "application/apply-patch+yaml" => Some(Self::Yaml),
            _ => None,
        }
    }
}

/// Why decoding failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Invalid JSON, or nested too deeply.
    #[error("json parse error: {0}")]
    Json(String),
    /// Invalid YAML, or too deep or too large because of aliases.
    #[error("error converting YAML to JSON: {0}")]
    Yaml(YamlError),
    /// The tree would be too large.
    #[error(transparent)]
    TooLarge(#[from] TooManyValues),
}

/// What is wrong with a YAML document.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct YamlError {
    /// The description of the mistake.
    pub message: String,
    /// Whether the message names the line of the mistake.
    pub names_line: bool,
}

impl<T: Into<String>> From<T> for YamlError {
    fn from(message: T) -> Self {
        YamlError { message: message.into(), names_line: false }
    }
}

impl DecodeError {
    /// The response to a body that should be an object.
    pub fn to_status(&self, gvk: &GroupVersionKind) -> Status {
        let kind = &gvk.kind;
        self.after(&format!(
            "the object provided is unrecognized (must be of type {kind}): couldn't get version/kind; "
        ))
    }

    /// The response: 413, or 400 with a message that begins with `start`.
    pub fn after(&self, start: &str) -> Status {
        match self {
            DecodeError::TooLarge(why) => (*why).into(),
            _ => Status::bad_request(format!("{start}{self}")),
        }
    }
}

/// A decoded tree.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decoded {
    /// The tree; of duplicate keys, the last value.
    pub value: Value,
    /// Messages about duplicate keys: `duplicate field "spec.containers[0].name"` for JSON, `line 3: key "name" already set in map`
    /// for YAML.
    pub duplicates: Vec<String>,
}

/// Go's error for these [duplicates](Decoded::duplicates), if they are those of YAML.
pub fn yaml_error(duplicates: &[String]) -> Option<String> {
    let is_yaml = duplicates.first()?.starts_with("line ");
    is_yaml.then(|| format!("yaml: unmarshal errors:\n  {}", duplicates.join("\n  ")))
}

/// Size in bytes from which YAML is first tried as JSON, for which the YAML parser needs many times the memory.
const JSON_FIRST: usize = 64 << 10;

/// Decodes a body. The levels ([`MAX_LEVELS`]), values and aliases are limited; no input causes a panic or stack overflow.
pub fn decode(body: &[u8], format: Format) -> Result<Decoded, DecodeError> {
    match format {
        // As in Go, invalid characters are replaced.
        Format::Json => json(&String::from_utf8_lossy(body)),
        Format::Yaml => {
            let text =
                std::str::from_utf8(body).map_err(|error| DecodeError::Yaml(error.to_string().into()))?;
            match (text.len() >= JSON_FIRST).then(|| json(text)) {
                // The YAML parser refuses some JSON: very long keys, and the character DEL.
                None => yaml::load(text).or_else(|error| json(text).map_err(|_| error)),
                Some(Err(DecodeError::Json(_))) => yaml::load(text),
                Some(decoded) => decoded,
            }
        }
    }
}

fn json(text: &str) -> Result<Decoded, DecodeError> {
    let (mut duplicates, mut room) = (Vec::new(), Room::new());
    let seed = Tree { duplicates: &mut duplicates, room: &mut room };
    let mut from = serde_json::Deserializer::from_str(text);
    let read = seed.deserialize(&mut from).and_then(|value| from.end().map(|()| value));
    let value = read.map_err(|error| match error {
        _ if room.is_exceeded() => TooManyValues.into(),
        error if error.is_eof() => DecodeError::Json("unexpected end of JSON input".into()),
        error => DecodeError::Json(error.to_string()),
    })?;
    let message = |path: String| format!("duplicate field {path:?}");
    Ok(Decoded { value, duplicates: duplicates.into_iter().map(message).collect() })
}

/// Deserializes any value and records duplicate keys. Paths are only built for duplicates, so other bodies have no extra cost.
struct Tree<'a> {
    duplicates: &'a mut Vec<String>,
    room: &'a mut Room,
}

impl Tree<'_> {
    fn part(&mut self) -> Tree<'_> {
        Tree { duplicates: self.duplicates, room: self.room }
    }

    fn take<E: Error>(&mut self, values: usize) -> Result<(), E> {
        self.room.take(values).map_err(E::custom)
    }
}

impl<'de> DeserializeSeed<'de> for Tree<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(mut self, deserializer: D) -> Result<Value, D::Error> {
        self.take::<D::Error>(1)?;
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Tree<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        Number::from_f64(value).map(Value::Number).ok_or_else(|| E::custom("a number must be finite"))
    }

    fn visit_str<E: Error>(mut self, value: &str) -> Result<Value, E> {
        self.take::<E>(text_values(value))?;
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut from: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        loop {
            let known = self.duplicates.len();
            let Some(value) = from.next_element_seed(self.part())? else {
                return Ok(Value::Array(list));
            };
            prefix(self.duplicates, known, || format!("[{}]", list.len()));
            list.push(value);
        }
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut from: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(key) = from.next_key::<String>()? {
            self.take::<A::Error>(text_values(&key) + if map.is_empty() { OBJECT_VALUES } else { 0 })?;
            let known = self.duplicates.len();
            let value = from.next_value_seed(self.part())?;
            prefix(self.duplicates, known, || key.clone());
            if self.duplicates.len() < MAX_MESSAGES
                && map.contains_key(&key)
                && !self.duplicates.contains(&key)
            {
                note(self.duplicates, || key.clone());
            }
            map.insert(key, value);
        }
        Ok(Value::Object(map))
    }
}

/// Prefixes all paths after the first `known` ones.
pub fn prefix(paths: &mut [String], known: usize, part: impl Fn() -> String) {
    let Some(paths) = paths.get_mut(known..).filter(|paths| !paths.is_empty()) else { return };
    let part = cut_owned(part(), MAX_PATH);
    for path in paths {
        let joint = if path.starts_with('[') { "" } else { "." };
        *path = cut_owned(format!("{part}{joint}{path}"), MAX_PATH);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn json_and_yaml_are_decoded_alike() {
        let json = br#"{"a":{"b":[1,-2,1.5,"x",true,null]},"c":""}"#;
        let yaml = b"a:\n  b: [1, -2, 1.5, x, true, null]\nc: ''\n";
        let tree = json!({"a": {"b": [1, -2, 1.5, "x", true, null]}, "c": ""});
        assert_eq!(decode(json, Format::Json).unwrap().value, tree);
        assert_eq!(decode(json, Format::Yaml).unwrap().value, tree);
        assert_eq!(decode(yaml, Format::Yaml).unwrap().value, tree);
        let only_json = json!({"k".repeat(2000): "\u{7f}"});
        assert_eq!(decode(only_json.to_string().as_bytes(), Format::Yaml).unwrap().value, only_json);
        let keys = decode(b"{1: a, true: b}", Format::Yaml).unwrap().value;
        assert_eq!(keys, json!({"1": "a", "true": "b"}));
        assert_eq!(decode(b"[\"a\xc3\"]", Format::Json).unwrap().value, json!(["a\u{fffd}"]));
    }

    #[test]
    fn duplicate_keys_are_reported_with_their_path() {
        let json = br#"{"a":1,"s":{"c":[{},{"n":1,"n":2,"n":3}]},"a":2}"#;
        let decoded = decode(json, Format::Json).unwrap();
        assert_eq!(decoded.duplicates, ["duplicate field \"s.c[1].n\"", "duplicate field \"a\""]);
        assert_eq!(decoded.value, json!({"a": 2, "s": {"c": [{}, {"n": 3}]}}));
        let yaml = decode(b"a: 1\nb:\n- c: 1\n  c: 2\na: 2\n", Format::Yaml).unwrap();
        let expected = ["line 4: key \"c\" already set in map", "line 5: key \"a\" already set in map"];
        assert_eq!(yaml.duplicates, expected);
    }

    #[test]
    fn invalid_documents_are_rejected() {
        for body in [&b""[..], b"{", b"{} x", b"nul", b"\xff\xfe", b"{\"a\":1e999}"] {
            assert!(matches!(decode(body, Format::Json), Err(DecodeError::Json(_))), "{body:?}");
        }
        for body in [&b"a: ["[..], b"a: b: c", b"\xff", b"a: .nan", b"a: !x 1"] {
            assert!(matches!(decode(body, Format::Yaml), Err(DecodeError::Yaml(_))), "{body:?}");
        }
    }

    #[test]
    fn depth_and_aliases_are_limited() {
        let deep = "[".repeat(200_000);
        assert!(decode(deep.as_bytes(), Format::Json).is_err());
        assert!(decode(deep.as_bytes(), Format::Yaml).is_err());
        assert!(decode("{a: ".repeat(200_000).as_bytes(), Format::Yaml).is_err());
        assert!(decode("- ".repeat(200_000).as_bytes(), Format::Yaml).is_err());
        let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
        for format in [Format::Json, Format::Yaml] {
            let most = decode(nested(MAX_LEVELS).as_bytes(), format).unwrap();
            assert_eq!(levels(&most.value), MAX_LEVELS, "{format:?}");
            assert!(decode(nested(MAX_LEVELS + 1).as_bytes(), format).is_err(), "{format:?}");
        }
        let mut bomb = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n");
        for i in 1..12 {
            let list = vec![format!("*a{}", i - 1); 10].join(", ");
            bomb.push_str(&format!("a{i}: &a{i} [{list}]\n"));
        }
        assert!(decode(bomb.as_bytes(), Format::Yaml).is_err());
    }
}
