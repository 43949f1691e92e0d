//! Converts the events of `/skep/flows` to log records of OTLP. Pure.

use super::messages::{AnyValue, Attribute, LogRecord, Value};
use jiff::Timestamp;
use serde_json::Value as Json;

/// `SEVERITY_NUMBER_INFO` and `SEVERITY_NUMBER_WARN`.
const SEVERITIES: (i32, i32) = (9, 13);

/// The record of a line. Its body is the kind of the event, and its attributes are the fields that are not empty, such as
/// `skep.client.pod`. The prefix keeps them apart from those of OpenTelemetry, such as `service.name`.
pub(super) fn record(line: &[u8]) -> Option<LogRecord> {
    let Json::Object(mut fields) = serde_json::from_slice(line).ok()? else { return None };
    let time = fields.remove("at")?.as_str()?.parse::<Timestamp>().ok()?.as_nanosecond().try_into().ok()?;
    let kind = fields.get("kind")?.as_str()?.to_owned();
    let severity = if matches!(&*kind, "failed" | "dropped" | "reported" | "omitted") {
        SEVERITIES.1
    } else {
        SEVERITIES.0
    };
    let mut attributes = Vec::new();
    fields.into_iter().for_each(|(key, value)| flatten("skep", &key, value, &mut attributes));
    Some(LogRecord { time, severity, body: AnyValue { value: Some(Value::Text(kind)) }, attributes })
}

fn flatten(prefix: &str, name: &str, value: Json, out: &mut Vec<Attribute>) {
    let key = format!("{prefix}.{}", skep_object::names::separate_words(name, '_'));
    let value = match value {
        Json::Object(fields) => {
            return fields.into_iter().for_each(|(name, value)| flatten(&key, &name, value, out));
        }
        Json::String(text) if !text.is_empty() => Value::Text(text),
        Json::Array(names) => {
            Value::Text(names.iter().filter_map(Json::as_str).collect::<Vec<_>>().join(","))
        }
        Json::Number(number) if number.as_f64() != Some(0.0) => {
            number.as_i64().map_or_else(|| Value::Number(number.as_f64().unwrap_or_default()), Value::Integer)
        }
        _ => return,
    };
    out.push(Attribute::new(&key, value));
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_reports::{FlowEvent, Peer};

    #[test]
    fn fields_with_a_value_become_attributes() {
        let event = FlowEvent {
            at: "1970-01-01T00:00:01.000002Z".into(),
            kind: "dropped".into(),
            client: Peer { pod: "web-0".into(), ..Peer::default() },
            server_port: 80,
            policies: vec!["a/b".into(), "a/c".into()],
            ..FlowEvent::default()
        };
        let record = record(&serde_json::to_vec(&event).unwrap()).unwrap();
        assert_eq!(
            (record.time, record.severity, record.body.as_text()),
            (1_000_002_000, SEVERITIES.1, Some("dropped"))
        );
        let texts = [("skep.client.pod", "web-0"), ("skep.kind", "dropped"), ("skep.policies", "a/b,a/c")]
            .map(|(key, text)| Attribute::text(key, text));
        assert_eq!(
            record.attributes,
            [&texts[..], &[Attribute::new("skep.server_port", Value::Integer(80))]].concat()
        );
    }
}
