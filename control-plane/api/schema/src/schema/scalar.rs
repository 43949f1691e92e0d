//! Scalar values: types, formats and zero values.

use super::set::Node;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Number, Value};
use skep_object::Quantity;

/// Why a value is invalid.
pub(super) enum Wrong {
    /// The value has another JSON type; contains Go's name of the expected one.
    Type(&'static str),
    /// Any other reason, with Go's message.
    Text(String),
}

/// The Go name of the type.
pub(super) fn go_type(node: &Node) -> &'static str {
    match node {
        Node::String => "string",
        Node::Bytes => "[]uint8",
        Node::Int32 => "int32",
        Node::Int64 => "int64",
        Node::Number => "float64",
        Node::Bool => "bool",
        Node::Time => "v1.Time",
        Node::MicroTime => "v1.MicroTime",
        Node::IntOrString => "intstr.IntOrString",
        _ => "interface {}",
    }
}

/// The name of a value's type in the messages of Go's JSON decoder.
pub fn json_name(value: &Value) -> String {
    match value {
        Value::Null => "null".into(),
        Value::Bool(_) => "bool".into(),
        Value::Number(number)
            if number.is_i64() && number.as_i64().is_some_and(|n| i32::try_from(n).is_ok()) =>
        {
            "number".into()
        }
        Value::Number(number) => format!("number {number}"),
        Value::String(_) => "string".into(),
        Value::Array(_) => "array".into(),
        Value::Object(_) => "object".into(),
    }
}

/// Whether it is the zero value of its JSON type.
pub(super) fn is_zero(value: &Value) -> bool {
    match value {
        Value::String(text) => text.is_empty(),
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::Bool(value) => !value,
        _ => false,
    }
}

/// Validates and normalizes a value.
pub(super) fn check(node: &Node, value: &mut Value) -> Result<(), Wrong> {
    let wrong_type = Wrong::Type(go_type(node));
    match (node, &mut *value) {
        (Node::String, Value::String(_))
        | (Node::Bool, Value::Bool(_))
        | (Node::Number, Value::Number(_)) => Ok(()),
        (Node::Int32, Value::Number(number)) => {
            whole(number).and_then(|n| i32::try_from(n).ok()).map(drop).ok_or(wrong_type)
        }
        (Node::Int64, Value::Number(number)) => whole(number).map(drop).ok_or(wrong_type),
        (Node::IntOrString, Value::String(_)) => Ok(()),
        (Node::IntOrString, Value::Number(number)) => {
            whole(number).and_then(|n| i32::try_from(n).ok()).map(drop).ok_or(Wrong::Type("int32"))
        }
        // Everything except strings is parsed as a number.
        (Node::IntOrString, _) => Err(Wrong::Type("int32")),
        (Node::Bytes, Value::String(text)) => bytes(text).map_err(Wrong::Text),
        (Node::Quantity, Value::String(text)) => quantity(text.trim()).map(|q| *value = q),
        (Node::Quantity, Value::Number(number)) => quantity(&number.to_string()).map(|q| *value = q),
        (Node::Quantity, other) => quantity(&other.to_string()).map(drop),
        (Node::Time, Value::String(text)) => instant(text, "2006-01-02T15:04:05Z07:00", "%Y-%m-%dT%H:%M:%SZ"),
        (Node::MicroTime, Value::String(text)) => {
            let as_given = text.clone();
            instant(text, MICRO_LAYOUT, "%Y-%m-%dT%H:%M:%S.%6fZ")?;
            six_places(&as_given)
        }
        // Timestamps are decoded as strings first.
        (Node::Time | Node::MicroTime, _) => Err(Wrong::Type("string")),
        _ => Err(wrong_type),
    }
}

/// The number as an integer, if it is written as one.
fn whole(number: &Number) -> Option<i64> {
    number.as_i64()
}

/// Rounds quantities with more than three decimal places up to thousandths.
pub(super) fn to_thousandths(amounts: &mut Value) {
    for amount in amounts.as_object_mut().into_iter().flat_map(|map| map.values_mut()) {
        let parsed = amount.as_str().and_then(|text| Quantity::parse(text).ok());
        if let Some(rounded) = parsed.and_then(|amount| amount.to_thousandths()) {
            *amount = rounded.to_string().into();
        }
    }
}

fn quantity(text: &str) -> Result<Value, Wrong> {
    Quantity::parse(text).map(|q| q.to_string().into()).map_err(|error| Wrong::Text(error.to_string()))
}

/// Validates base64 as Go does, and gives it the form in which Go would write it again.
fn bytes(text: &mut String) -> Result<(), String> {
    if text.contains(['\r', '\n']) {
        text.retain(|c| !matches!(c, '\r' | '\n'));
    }
    let decoded = match STANDARD.decode(text.as_bytes()) {
        Err(base64::DecodeError::InvalidLastSymbol(..)) => {
            skep_object::go::base64(text).map(|bytes| *text = STANDARD.encode(bytes))
        }
        decoded => decoded.map(drop),
    };
    decoded.map_err(|error| {
        let at = match error {
            base64::DecodeError::InvalidByte(at, _) | base64::DecodeError::InvalidLastSymbol(at, _) => at,
            // Go reports the start of the incomplete group.
            _ if !text.contains('=') => text.len() - text.len() % 4,
            base64::DecodeError::InvalidLength(len) => len,
            base64::DecodeError::InvalidPadding => text.len(),
        };
        format!("illegal base64 data at input byte {at}")
    })
}

/// Go's layout of timestamps with microseconds.
const MICRO_LAYOUT: &str = "2006-01-02T15:04:05.000000Z07:00";

/// The error for a timestamp without exactly six decimal places.
fn six_places(text: &str) -> Result<(), Wrong> {
    let wrong = |rest: &str, part: &str| {
        let why = format!("cannot parse {rest:?} as {part:?}");
        Err(Wrong::Text(format!("parsing time {text:?} as {MICRO_LAYOUT:?}: {why}")))
    };
    let Some(rest) = text.get("2006-01-02T15:04:05".len()..) else { return Ok(()) };
    let places = rest.strip_prefix('.').unwrap_or_default().bytes().take_while(u8::is_ascii_digit).count();
    match places {
        0..6 => wrong(rest, ".000000"),
        6 => Ok(()),
        _ => wrong(rest.get(".000000".len()..).unwrap_or_default(), "Z07:00"),
    }
}

/// Converts an RFC 3339 timestamp to UTC.
fn instant(text: &mut String, layout: &str, format: &str) -> Result<(), Wrong> {
    let strict = text.as_bytes().get(10) == Some(&b'T');
    let parsed = if strict { text.parse::<jiff::Timestamp>().ok() } else { None };
    match parsed {
        Some(instant) => {
            *text = instant.strftime(format).to_string();
            Ok(())
        }
        None if strict && let Some((given, rest)) = followed(text) => {
            Err(Wrong::Text(format!("parsing time {given:?}: extra text: {rest:?}")))
        }
        None => Err(Wrong::Text(format!(
            "parsing time {text:?} as {layout:?}: cannot parse {text:?} as \"2006\""
        ))),
    }
}

/// Splits text that begins with a UTC timestamp into the whole text and the rest.
fn followed(text: &str) -> Option<(&str, &str)> {
    let (instant, rest) = text.split_at_checked(text.find('Z')? + 1)?;
    (!rest.is_empty() && instant.parse::<jiff::Timestamp>().is_ok()).then_some((text, rest))
}
