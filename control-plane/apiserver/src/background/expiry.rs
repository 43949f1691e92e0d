//! Deletes events that have not been written for an hour. This is an ordinary write, so replicas never consult their own clocks.

use serde::Deserialize;
use skep_object::{GroupResource, Object};
use skep_registry::cache::{Caches, store_key};
use skep_store::{Compare, Op, Term, Txn};
use std::sync::Arc;
use std::time::Duration;

/// Lifetime of an event after its last write, in seconds (`--event-ttl` of kube-apiserver).
const TTL: i64 = 3600;
/// Interval between sweeps.
const SWEEP_INTERVAL: Duration = Duration::from_secs(300);
/// Events deleted per transaction.
const BATCH: usize = 100;

/// The fields of an event from which the time of its last write is read.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Event {
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    creation_timestamp: Option<String>,
    managed_fields: Option<Vec<ManagedFieldsEntry>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ManagedFieldsEntry {
    time: Option<String>,
}

/// When an event was last written, in seconds. The times that its sender sets do not count, since they may be wrong.
fn last_written(event: &[u8]) -> Option<i64> {
    let Event { metadata } = serde_json::from_slice(event).ok()?;
    let changes = metadata.managed_fields.into_iter().flatten().map(|entry| entry.time);
    changes
        .chain([metadata.creation_timestamp])
        .filter_map(|text| text?.parse::<jiff::Timestamp>().ok())
        .map(|at| at.as_second())
        .max()
}

fn is_expired(event: &[u8], now: jiff::Timestamp) -> bool {
    last_written(event).is_none_or(|written| written + TTL < now.as_second())
}

/// Deletes expired events. If one of them is updated meanwhile, its batch is left for the next sweep.
async fn sweep(caches: &Caches, resource: &GroupResource, now: jiff::Timestamp, term: Term) {
    let all = caches.peek_all(resource, None);
    // There may be 100,000 events, so this must not block the runtime.
    let find =
        move || all.into_iter().filter(|event| is_expired(event.body(), now)).collect::<Vec<Arc<Object>>>();
    let expired = tokio::task::spawn_blocking(find).await.unwrap_or_default();
    for batch in expired.chunks(BATCH) {
        let key = |event: &Object| store_key(resource, &event.meta().namespace, &event.meta().name);
        let unchanged = batch.iter().map(|e| Compare::ModRevision(key(e).into(), e.revision()));
        let txn = Txn {
            compare: unchanged.chain([Compare::Leader(term)]).collect(),
            ops: batch.iter().map(|e| Op::Delete { key: key(e).into() }).collect(),
        };
        if let Err(why) = caches.store().txn(txn).await {
            tracing::debug!(error = %why, "cannot delete expired events; retrying with the next sweep");
            return;
        }
    }
}

/// Sweeps periodically until it is dropped, as an actor of the leader in this term.
pub(crate) async fn run(caches: Arc<Caches>, term: Term) {
    let resource = GroupResource::new("", "events");
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        sweep(&caches, &resource, jiff::Timestamp::now(), term).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[tokio::test(flavor = "multi_thread")]
    async fn events_are_deleted_an_hour_after_their_last_write() {
        let dir = tempfile::tempdir().unwrap();
        let store = skep_store::Store::open(skep_store::Config::new(dir.path())).await.unwrap();
        let now: jiff::Timestamp = "2026-01-01T12:00:00Z".parse().unwrap();
        let events = GroupResource::new("", "events");
        let (old, new, future) = ("2026-01-01T10:59:00Z", "2026-01-01T11:30:00Z", "2036-01-01T00:00:00Z");
        let written = |time: &str| json!([{"manager": "a", "time": old}, {"manager": "b", "time": time}]);
        for (name, created, changes, seen) in [
            ("old", old, written(old), old),
            ("created", new, json!([]), old),
            ("repeated", old, written(new), old),
            ("dated-ahead", old, written(old), future),
        ] {
            let event = json!({"apiVersion": "v1", "kind": "Event", "lastTimestamp": seen, "eventTime": seen,
                "series": {"count": 2, "lastObservedTime": seen}, "metadata": {
                    "name": name, "namespace": "d", "creationTimestamp": created, "managedFields": changes}});
            let op = Op::Put {
                key: store_key(&events, "d", name).into(),
                value: Object::canonical(event).unwrap(),
            };
            store.txn(Txn { compare: Vec::new(), ops: vec![op] }).await.unwrap();
        }
        let caches = Caches::start(store.clone(), skep_kinds::table()).await.unwrap();
        let term = store.leadership().borrow().term.unwrap();
        sweep(&caches, &events, now, term).await;
        caches.fresh().await.unwrap();
        let left: Vec<_> = caches.peek_all(&events, None).iter().map(|e| e.meta().name.to_string()).collect();
        assert_eq!(left, ["created", "repeated"]);
    }
}
