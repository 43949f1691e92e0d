//! The reconcile loop of all controllers: informer events add keys to a queue, and workers reconcile them.

use futures::FutureExt;
use parking_lot::Mutex;
use skep_client::{Change, Informer, WorkQueue};
use skep_object::{Object, Status};
use std::collections::HashMap;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

/// Namespace (empty for cluster-scoped objects) and name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Key {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl Key {
    pub(crate) fn new(namespace: &str, name: &str) -> Self {
        Key { namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub(crate) fn of(object: &Object) -> Self {
        Key::new(&object.meta().namespace, &object.meta().name)
    }
}

pub(crate) type Queue = Arc<WorkQueue<Key>>;

/// The result of a reconcile: `Some` to reconcile the key again after a delay.
pub(crate) type Outcome = Result<Option<Duration>, Status>;

/// Adds the keys that `map` returns for each change of an informer.
pub(crate) fn enqueue(
    informer: &Informer,
    queue: &Queue,
    map: impl Fn(&Change) -> Vec<Key> + Send + Sync + 'static,
) {
    let queue = queue.clone();
    informer.add_event_handler(move |change| {
        for key in map(change) {
            queue.add(key);
        }
    });
}

/// Adds the key of each changed object.
pub(crate) fn enqueue_objects(informer: &Informer, queue: &Queue) {
    enqueue(informer, queue, |change| change.latest().map(|o| Key::of(o)).into_iter().collect());
}

/// Whether a change concerns what `read` returns of an object. Most changes of nodes are only reports of their status.
pub(crate) fn concerns<T: PartialEq>(change: &Change, read: impl Fn(&Object) -> T) -> bool {
    let [old, new] = [&change.old, &change.new].map(|version| version.as_deref().map(&read));
    old != new
}

/// Adds the key of the changed object's controller, old and new, if it has this kind.
pub(crate) fn enqueue_controllers(informer: &Informer, queue: &Queue, kind: &'static str) {
    enqueue(informer, queue, move |change| {
        let mut keys: Vec<Key> = [&change.old, &change.new]
            .into_iter()
            .flatten()
            .filter_map(|object| {
                let owner = object.meta().controller()?;
                (&*owner.kind == kind).then(|| Key::new(&object.meta().namespace, &owner.name))
            })
            .collect();
        keys.dedup();
        keys
    });
}

/// Starts `workers` tasks that reconcile keys until the process ends. A key is retried with backoff after an error or a panic,
/// which affects no other key.
pub(crate) fn work<F, Fut>(controller: &'static str, queue: &Queue, workers: usize, reconcile: F)
where
    F: Fn(Key) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Outcome> + Send + 'static,
{
    queue.report_as(controller);
    let reconcile = Arc::new(reconcile);
    for _ in 0..workers {
        let (queue, reconcile) = (queue.clone(), reconcile.clone());
        tokio::spawn(async move {
            loop {
                let key = queue.next().await;
                let call = AssertUnwindSafe(reconcile(key.clone())).catch_unwind();
                match call.await {
                    Ok(Ok(requeue_after)) => {
                        queue.done(&key);
                        if let Some(delay) = requeue_after {
                            queue.add_after(key, delay);
                        }
                    }
                    Ok(Err(status)) => {
                        if !status.is_conflict() {
                            tracing::debug!(controller, ?key, %status, "reconcile failed; trying again");
                        }
                        queue.retry(&key);
                    }
                    Err(_) => {
                        tracing::error!(controller, ?key, "reconcile panicked; trying again");
                        queue.retry(&key);
                    }
                }
            }
        });
    }
}

/// The last revision that a controller wrote for each key, so that it does not reconcile with an informer that has not seen its
/// own writes yet (the purpose of client-go's `ControllerExpectations`).
#[derive(Default)]
pub(crate) struct ObservedWrites(Mutex<HashMap<Key, u64>>);

/// Delay before a key is retried whose writes the informer has not seen.
pub(crate) const CACHE_RETRY: Duration = Duration::from_millis(5);

impl ObservedWrites {
    /// Records a write.
    pub(crate) fn record(&self, key: &Key, revision: u64) {
        let mut writes = self.0.lock();
        let last = writes.entry(key.clone()).or_insert(0);
        *last = (*last).max(revision);
    }

    /// Whether the informer has seen all recorded writes for this key.
    pub(crate) fn observed(&self, key: &Key, informer: &Informer) -> bool {
        let mut writes = self.0.lock();
        match writes.get(key) {
            Some(revision) if informer.reached() < *revision => false,
            Some(_) => {
                writes.remove(key);
                true
            }
            None => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_change_concerns_only_what_is_read() {
        let node = |address: &str, heartbeat: &str| {
            let tree = json!({
                "metadata": {"name": "n1"},
                "status": {"addresses": [address], "conditions": [{"lastHeartbeatTime": heartbeat}]},
            });
            Some(Arc::new(Object::from_value(tree, 1, &[]).unwrap()))
        };
        let address = |node: &Object| node.value()["status"]["addresses"].clone();
        let concerned = |old, new| concerns(&Change { old, new }, address);
        assert!(!concerned(node("192.0.2.1", "1"), node("192.0.2.1", "2")));
        assert!(concerned(node("192.0.2.1", "1"), node("192.0.2.2", "1")));
        assert!(concerned(None, node("192.0.2.1", "1")));
        assert!(concerned(node("192.0.2.1", "1"), None));
    }
}
