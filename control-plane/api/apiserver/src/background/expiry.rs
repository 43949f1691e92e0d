//! Deletes events that have not been written for their lifetime. This is an ordinary write, so replicas never consult their own clocks.
//!
//! The wall clock of any server may be wrong, so the age of an event is the number of sweeps since its revision. A new leader counts from
//! zero.

use skep_object::{GroupResource, Object};
use skep_registry::cache::{Caches, store_key};
use skep_store::{Compare, Op, Revision, Term, Txn};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// Number of sweeps in the lifetime of an event.
const SWEEPS: u32 = 12;
/// Events deleted per transaction.
const BATCH: usize = 100;

/// Deletes expired events. If one of them is updated meanwhile, its batch is left for the next sweep. `earlier` has the store's revision
/// at each sweep of the last lifetime.
async fn sweep(caches: &Caches, resource: &GroupResource, earlier: &mut VecDeque<Revision>, term: Term) {
    earlier.push_back(caches.store().revision());
    if earlier.len() <= SWEEPS as usize {
        return;
    }
    let Some(oldest) = earlier.pop_front() else { return };
    let mut expired = caches.peek_all(resource, None);
    expired.retain(|event| event.revision() <= oldest);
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

/// Sweeps periodically until it is dropped, as an actor of the leader in this term. With a lifetime of zero, events stay.
pub(crate) async fn run(caches: Arc<Caches>, lifetime: Duration, term: Term) {
    let resource = GroupResource::new("", "events");
    let mut earlier = VecDeque::new();
    if lifetime.is_zero() {
        return;
    }
    loop {
        sweep(&caches, &resource, &mut earlier, term).await;
        tokio::time::sleep((lifetime / SWEEPS).max(Duration::from_millis(100))).await;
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
        let events = GroupResource::new("", "events");
        let write = async |name: &str, time: &str| {
            let event = json!({"apiVersion": "v1", "kind": "Event", "lastTimestamp": time,
                "metadata": {"name": name, "namespace": "d", "creationTimestamp": time}});
            let op = Op::Put {
                key: store_key(&events, "d", name).into(),
                value: Object::canonical(event).unwrap(),
            };
            store.txn(Txn { compare: Vec::new(), ops: vec![op] }).await.unwrap();
        };
        let (past, future) = ("2001-01-01T00:00:00Z", "2101-01-01T00:00:00Z");
        for (name, time) in [("dated-ahead", future), ("dated-back", past), ("repeated", future)] {
            write(name, time).await;
        }
        let caches = Caches::start(store.clone(), skep_kinds::table()).await.unwrap();
        let term = store.leadership().borrow().term.unwrap();
        let mut earlier = VecDeque::new();
        for minute in (0..=95).step_by(5) {
            sweep(&caches, &events, &mut earlier, term).await;
            if minute == 30 {
                write("created", past).await;
                write("repeated", past).await;
            }
            caches.fresh().await.unwrap();
            let left: Vec<_> =
                caches.peek_all(&events, None).iter().map(|e| e.meta().name.to_string()).collect();
            let expected = match minute {
                ..30 => "dated-ahead dated-back repeated",
                30..60 => "created dated-ahead dated-back repeated",
                60..95 => "created repeated",
                _ => "",
            };
            assert_eq!(left.join(" "), expected, "minute {minute}");
        }
    }
}
