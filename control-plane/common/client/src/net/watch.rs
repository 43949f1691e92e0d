//! Decodes the events of a watch from JSON lines.

use super::lines::lines;
use super::list::without_managed_fields;
use crate::{WatchEvent, WatchStream};
use futures::StreamExt;
use hyper::body::Incoming;
use serde_json::Value;
use skep_object::Status;

/// The events in a response body. The watch ends after an error.
pub fn events(body: Incoming) -> WatchStream {
    futures::stream::unfold(Some(lines(body)), |lines| async move {
        let mut lines = lines?;
        let event = lines.next().await?.and_then(|line| parse(&line));
        let valid = event.is_ok();
        Some((event, valid.then_some(lines)))
    })
    .boxed()
}

fn parse(line: &[u8]) -> Result<WatchEvent, Status> {
    let mut event: Value = serde_json::from_slice(line)
        .map_err(|e| Status::internal(format!("an event of the watch is not JSON: {e}")))?;
    let object = event.get_mut("object").map(Value::take).unwrap_or_default();
    let kind = event.get("type").and_then(Value::as_str).unwrap_or_default();
    if kind == "ERROR" {
        return Err(Status::from_value(&object, 500));
    }
    let initial_events_end = object.pointer("/metadata/annotations/k8s.io~1initial-events-end")
        == Some(&Value::String("true".into()));
    let object = without_managed_fields(object)?;
    match kind {
        "ADDED" => Ok(WatchEvent::Added(object)),
        "MODIFIED" => Ok(WatchEvent::Modified(object)),
        "DELETED" => Ok(WatchEvent::Deleted(object)),
        "BOOKMARK" => Ok(WatchEvent::Bookmark { revision: object.revision(), initial_events_end }),
        other => Err(Status::internal(format!("a watch event of unknown type {other:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_decoded() {
        let added = parse(br#"{"type":"ADDED","object":{"kind":"Pod","apiVersion":"v1","metadata":{"name":"a","resourceVersion":"5"}}}"#);
        assert!(matches!(added.unwrap(), WatchEvent::Added(o) if o.revision() == 5));
        let end = parse(br#"{"type":"BOOKMARK","object":{"kind":"Pod","apiVersion":"v1","metadata":{"resourceVersion":"9","annotations":{"k8s.io/initial-events-end":"true"}}}}"#);
        assert!(matches!(end.unwrap(), WatchEvent::Bookmark { revision: 9, initial_events_end: true }));
        let gone = parse(br#"{"type":"ERROR","object":{"kind":"Status","code":410,"reason":"Expired","message":"too old"}}"#);
        assert!(gone.unwrap_err().is_expired());
        assert!(parse(b"nonsense").is_err());
    }
}
