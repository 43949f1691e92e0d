//! Decodes YAML to trees, with limits.
//!
//! Processes events one by one, so that input is rejected as soon as it exceeds the nesting limit. Plain scalars are resolved as by
//! Kubernetes' YAML library, which implements YAML 1.1: `yes` and `on` are booleans.

use super::{DecodeError, Decoded, MAX_LEVELS, YamlError, levels};
use crate::budget::{OBJECT_VALUES, Room, TooManyValues, note, text_values, values};
use base64::{Engine, engine::general_purpose::STANDARD};
use granit_parser::{Event, Options, Parser, ScalarStyle, StrInput, Tag};
use serde_json::{Map, Number, Value};
use std::borrow::Cow;
use std::collections::HashMap;

/// Maximum number of bytes that aliases may add in total: the maximum size of a body.
const MAX_COPIED: usize = 3 * 1024 * 1024;

/// The characters that begin tokens within brackets, and their maximum number. The parser keeps all tokens between two brackets before
/// it returns the first.
const INDICATORS: &[u8] = b",:?[]{}&!";
const MAX_INDICATORS: usize = 300_000;

const NULLS: &[&str] = &["", "~", "null", "Null", "NULL"];
const TRUES: &[&str] = &["y", "Y", "yes", "Yes", "YES", "on", "On", "ON", "true", "True", "TRUE"];
const FALSES: &[&str] = &["n", "N", "no", "No", "NO", "off", "Off", "OFF", "false", "False", "FALSE"];

/// Decodes one document.
pub(crate) fn load(text: &str) -> Result<Decoded, DecodeError> {
    if text.len() > MAX_INDICATORS
        && text.bytes().filter(|byte| INDICATORS.contains(byte)).count() > MAX_INDICATORS
    {
        let why = format!(
            "the document exceeds the limit of {MAX_INDICATORS} commas, colons, brackets and other indicators; send it as JSON"
        );
        return Err(DecodeError::Yaml(why.into()));
    }
    let mut options = Options::default();
    options.set_emit_comments(false);
    let mut loader = Loader {
        parser: Parser::new_from_str_with_options(text, options),
        anchors: HashMap::new(),
        copied: 0,
        room: Room::new(),
        duplicates: Vec::new(),
        line: 0,
    };
    match loader.document() {
        Ok(value) => Ok(Decoded { value, duplicates: loader.duplicates }),
        Err(_) if loader.room.is_exceeded() => Err(TooManyValues.into()),
        Err(why) => Err(DecodeError::Yaml(why)),
    }
}

struct Loader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    anchors: HashMap<usize, Value>,
    copied: usize,
    room: Room,
    duplicates: Vec<String>,
    /// The line of the last event, starting at 1.
    line: usize,
}

impl<'a> Loader<'a> {
    fn document(&mut self) -> Result<Value, YamlError> {
        let mut value = None;
        loop {
            match self.next()? {
                Event::StreamEnd => return Ok(value.unwrap_or(Value::Null)),
                Event::StreamStart | Event::DocumentStart(..) | Event::DocumentEnd => {}
                _ if value.is_some() => return Err("there is more than one document".into()),
                event => value = Some(self.node(event, 0)?),
            }
        }
    }

    fn take(&mut self, values: usize) -> Result<(), YamlError> {
        self.room.take(values).map_err(|why| why.to_string().into())
    }

    fn next(&mut self) -> Result<Event<'a>, YamlError> {
        match self.parser.next_event() {
            Some(Ok((event, span))) => {
                self.line = span.start.line();
                Ok(event)
            }
            Some(Err(error)) => {
                let at = error.marker();
                let message = format!("{} in line {} column {}", error.info(), at.line(), at.col() + 1);
                Err(YamlError { message, names_line: true })
            }
            None => Ok(Event::StreamEnd),
        }
    }

    fn node(&mut self, event: Event<'a>, depth: usize) -> Result<Value, YamlError> {
        let nests = matches!(event, Event::SequenceStart(..) | Event::MappingStart(..));
        if depth + usize::from(nests) > MAX_LEVELS {
            return Err("recursion limit exceeded".into());
        }
        let (value, anchor) = match event {
            Event::Scalar(text, style, anchor, tag) => (scalar(&text, style, tag.as_deref())?, anchor),
            Event::SequenceStart(_, anchor, tag) => {
                type_of(tag.as_deref())?;
                (self.sequence(depth)?, anchor)
            }
            Event::MappingStart(_, anchor, tag) => {
                type_of(tag.as_deref())?;
                (self.mapping(depth)?, anchor)
            }
            Event::Alias(anchor) => return self.alias(anchor, depth),
            _ => return Err("unexpected end of YAML input".into()),
        };
        self.take(value.as_str().map_or(0, text_values))?;
        if anchor > 0 {
            self.count_copy(&value)?;
            self.anchors.insert(anchor, value.clone());
        }
        Ok(value)
    }

    fn alias(&mut self, anchor: usize, depth: usize) -> Result<Value, YamlError> {
        let value = self.anchors.get(&anchor).cloned().ok_or("an alias refers to a node that contains it")?;
        self.count_copy(&value)?;
        if depth + levels(&value) > MAX_LEVELS {
            return Err("recursion limit exceeded".into());
        }
        Ok(value)
    }

    /// Counts the copy of a value against the limit.
    fn count_copy(&mut self, value: &Value) -> Result<(), YamlError> {
        self.copied += size(value);
        if self.copied > MAX_COPIED {
            Err("document contains excessive aliasing".into())
        } else {
            self.take(values(value))
        }
    }

    fn sequence(&mut self, depth: usize) -> Result<Value, YamlError> {
        let mut list = Vec::new();
        loop {
            let event = self.next()?;
            if matches!(event, Event::SequenceEnd) {
                return Ok(Value::Array(list));
            }
            self.take(1)?;
            list.push(self.node(event, depth + 1)?);
        }
    }

    fn mapping(&mut self, depth: usize) -> Result<Value, YamlError> {
        let mut map = Map::new();
        let mut merged = Map::new();
        loop {
            let event = self.next()?;
            if matches!(event, Event::MappingEnd) {
                // Explicit keys take precedence over merged ones.
                for (key, value) in merged {
                    map.entry(key).or_insert(value);
                }
                return Ok(Value::Object(map));
            }
            self.take(if map.is_empty() { 1 + OBJECT_VALUES } else { 1 })?;
            let line = self.line;
            let merge = matches!(&event, Event::Scalar(text, ScalarStyle::Plain, _, None) if text == "<<");
            let key = match self.node(event, depth + 1)? {
                Value::String(text) => text,
                Value::Null => "null".to_owned(),
                Value::Array(_) | Value::Object(_) => return Err("a key must be a scalar".into()),
                other => other.to_string(),
            };
            let event = self.next()?;
            let value = self.node(event, depth + 1)?;
            if merge {
                merge_in(&mut merged, value)?;
                continue;
            }
            if map.contains_key(&key) {
                note(&mut self.duplicates, || format!("line {line}: key {key:?} already set in map"));
            }
            map.insert(key, value);
        }
    }
}

/// `<<: *map` or `<<: [*map, *other]`; the first of several takes precedence.
fn merge_in(merged: &mut Map<String, Value>, value: Value) -> Result<(), String> {
    match value {
        Value::Object(map) => {
            for (key, value) in map {
                merged.entry(key).or_insert(value);
            }
            Ok(())
        }
        Value::Array(list) if list.iter().all(Value::is_object) => {
            list.into_iter().try_for_each(|value| merge_in(merged, value))
        }
        _ => Err("map merge requires map or sequence of maps as the value".into()),
    }
}

/// The type that a tag names. Rejects tags other than YAML's own, since they denote types that JSON does not have.
fn type_of(tag: Option<&Tag>) -> Result<Option<Cow<'_, str>>, String> {
    let Some(tag) = tag else { return Ok(None) };
    tag.suffix_in_namespace("tag:yaml.org,2002:")
        .map(Some)
        .ok_or_else(|| format!("unknown tag {}", tag.original()))
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Result<Value, String> {
    match type_of(tag)?.as_deref() {
        Some("str") => Ok(text.into()),
        Some("binary") => match STANDARD.decode(text.replace('\n', "")) {
            Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into()),
            Err(_) => Err("a value with the tag !!binary must be in base64".into()),
        },
        None if style != ScalarStyle::Plain => Ok(text.into()),
        _ => plain(text),
    }
}

fn plain(text: &str) -> Result<Value, String> {
    if NULLS.contains(&text) {
        return Ok(Value::Null);
    }
    if TRUES.contains(&text) {
        return Ok(true.into());
    }
    if FALSES.contains(&text) {
        return Ok(false.into());
    }
    if !text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.')) {
        return Ok(text.into());
    }
    let bare = text.replace('_', "");
    if let Some(value) = integer(&bare) {
        return Ok(value);
    }
    let unsigned = bare.strip_prefix(['+', '-']).unwrap_or(&bare);
    if matches!(unsigned, ".inf" | ".Inf" | ".INF" | ".nan" | ".NaN" | ".NAN") {
        return Err(format!("{text} cannot be represented in JSON"));
    }
    let numeric = unsigned.starts_with(|c: char| c.is_ascii_digit() || c == '.')
        && unsigned.contains(|c: char| c.is_ascii_digit())
        && unsigned.bytes().all(|b| b.is_ascii_digit() || matches!(b, b'.' | b'e' | b'E' | b'+' | b'-'));
    let number = if numeric { bare.parse::<f64>().ok() } else { None };
    match number {
        Some(number) => {
            Number::from_f64(number).map(Value::Number).ok_or_else(|| format!("{text} is out of range"))
        }
        None => Ok(text.into()),
    }
}

/// Decimal, `0x`, `0o`, `0b` and, as in YAML 1.1, octal with a leading zero.
fn integer(text: &str) -> Option<Value> {
    let (negative, digits) = match text.as_bytes().first()? {
        b'-' => (true, text.get(1..)?),
        b'+' => (false, text.get(1..)?),
        _ => (false, text),
    };
    let radix = |prefix: &str, radix: u32| digits.strip_prefix(prefix).map(|rest| (rest, radix));
    let (digits, radix) = radix("0x", 16)
        .or_else(|| radix("0o", 8))
        .or_else(|| radix("0b", 2))
        .or_else(|| radix("0", 8).filter(|(rest, _)| !rest.is_empty()))
        .unwrap_or((digits, 10));
    if !digits.starts_with(|c: char| c.is_digit(radix)) {
        return None;
    }
    let size = u64::from_str_radix(digits, radix).ok()?;
    if !negative {
        return Some(size.into());
    }
    i64::try_from(-i128::from(size)).ok().map(Value::from)
}

/// The approximate size of a copy in bytes.
fn size(value: &Value) -> usize {
    match value {
        Value::String(text) => 16 + text.len(),
        Value::Array(list) => 16 + list.iter().map(size).sum::<usize>(),
        Value::Object(map) => 16 + map.iter().map(|(key, value)| 16 + key.len() + size(value)).sum::<usize>(),
        _ => 16,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn plain_scalars_are_resolved_like_sigs_yaml() {
        for (text, expected) in [
            ("~", Value::Null),
            ("yes", json!(true)),
            ("Off", json!(false)),
            ("12", json!(12)),
            ("-12", json!(-12)),
            ("+7", json!(7)),
            ("0x1F", json!(31)),
            ("0755", json!(493)),
            ("0o17", json!(15)),
            ("0", json!(0)),
            ("089", json!(89.0)),
            ("1_000", json!(1000)),
            ("1.5", json!(1.5)),
            ("1e3", json!(1000.0)),
            (".5", json!(0.5)),
            ("1.2.3", json!("1.2.3")),
            ("1Gi", json!("1Gi")),
            ("-", json!("-")),
            ("2026-01-02", json!("2026-01-02")),
            ("18446744073709551615", json!(18446744073709551615u64)),
            ("yess", json!("yess")),
        ] {
            assert_eq!(plain(text), Ok(expected), "{text}");
        }
        assert!(plain(".inf").is_err() && plain("1e999").is_err());
        let quoted = load("a: 'yes'\nb: \"12\"\nc: |\n  x: [\n  y\nd: !!str 12\ne: !!int 5\n").unwrap().value;
        assert_eq!(quoted, json!({"a": "yes", "b": "12", "c": "x: [\ny\n", "d": "12", "e": 5}));
    }

    #[test]
    fn aliases_and_merge_keys_are_resolved() {
        let text = "base: &b {x: 1, z: 2}\nuse: *b\nall:\n  <<: *b\n  z: 3\nboth:\n  <<: [{w: 1}, *b]\n";
        assert_eq!(
            load(text).unwrap().value,
            json!({"base": {"x": 1, "z": 2}, "use": {"x": 1, "z": 2}, "all": {"x": 1, "z": 3}, "both": {"x": 1, "z": 2, "w": 1}})
        );
        for bad in ["a: *none", "a: &a [*a]", "<<: 1", "{[1]: 2}", "a: 1\n---\nb: 2\n"] {
            assert!(load(bad).is_err(), "{bad}");
        }
        assert_eq!(load("").unwrap().value, Value::Null);
        assert_eq!(load("# nothing\n").unwrap().value, Value::Null);
    }
}
