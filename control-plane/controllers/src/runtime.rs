//! The reconcile loop of all controllers: informer events add keys to a queue, and workers reconcile them. Under a burst of
//! changes, a key rests between its rounds, so that one round and one write serve many changes.

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use skep_client::{Change, Informer, WorkQueue};
use skep_object::{Object, Status};
use std::collections::HashMap;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Longest rest of a key.
const MAX_REST: Duration = Duration::from_millis(500);
/// Longest delay until the next round of a key, so that the key of a deleted object does not stay in the queue for months.
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(600);
/// A key rests at most this many times as long as its last round took. A round that found nothing to write is short.
const REST_FACTOR: u32 = 100;
/// The load of one change, and of each second of CPU time. A controller keeps up with a load of one second per second: 50 changes, or a
/// fifth of a core.
const CHANGE_LOAD: Duration = Duration::from_millis(20);
const CPU_LOAD: u32 = 5;
/// The backlog of load that is no burst yet.
const QUIET_LOAD: Duration = Duration::from_secs(2);

/// Namespace (empty for cluster-scoped objects) and name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The namespace.
    pub namespace: String,
    /// The name.
    pub name: String,
}

impl Key {
    /// From its parts.
    pub fn new(namespace: &str, name: &str) -> Self {
        Key { namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub(crate) fn of(object: &Object) -> Self {
        Key::new(&object.meta().namespace, &object.meta().name)
    }
}

/// The keys that wait for a reconcile.
pub type Queue = Arc<WorkQueue<Key>>;

/// The result of a reconcile: `Some` to reconcile the key again after a delay.
pub type Outcome = Result<Option<Duration>, Status>;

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

/// Adds the key of each changed object. A new generation ends the key's rest, since a user or a rollout waits for it.
pub(crate) fn enqueue_objects(informer: &Informer, queue: &Queue) {
    let queue = queue.clone();
    informer.add_event_handler(move |change| {
        let Some(key) = change.latest().map(|object| Key::of(object)) else { return };
        if concerns(change, |object| object.meta().generation) {
            queue.add_urgent(key);
        } else {
            queue.add(key);
        }
    });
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

/// The load of a controller, from which the rests of its keys follow.
struct Pace {
    /// The additions of its queue that are counted already.
    additions: u64,
    /// When the backlog of load is gone.
    idle_at: Instant,
}

/// The cost of one reconcile.
#[derive(Clone, Copy)]
struct Round {
    /// From its start to its end.
    took: Duration,
    /// Without the time in which it waited.
    cpu: Duration,
}

impl Pace {
    /// Counts a round and the changes since the last one; returns the rest of the round's key.
    fn rest(&mut self, round: Round, additions: u64, now: Instant) -> Duration {
        let changes = u32::try_from(additions.saturating_sub(self.additions)).unwrap_or(u32::MAX);
        self.additions = self.additions.max(additions);
        let load = CHANGE_LOAD * changes + round.cpu * CPU_LOAD;
        let backlog = (self.idle_at.saturating_duration_since(now) + load).min(QUIET_LOAD + MAX_REST);
        self.idle_at = now + backlog;
        backlog.saturating_sub(QUIET_LOAD).min(round.took * REST_FACTOR)
    }
}

/// Runs a future, and measures its cost.
async fn measured<T>(mut future: impl Future<Output = T> + Unpin) -> (T, Round) {
    let (began, mut cpu) = (Instant::now(), Duration::ZERO);
    let polled = std::future::poll_fn(|context| {
        let start = Instant::now();
        let poll = future.poll_unpin(context);
        cpu += start.elapsed();
        poll
    });
    let output = polled.await;
    (output, Round { took: began.elapsed(), cpu })
}

struct Workers {
    controller: &'static str,
    queue: Queue,
    reconcile: Box<dyn Fn(Key) -> BoxFuture<'static, Outcome> + Send + Sync>,
    pace: Mutex<Pace>,
}

/// Longest backoff while the store has no quorum or no space: the work should go on soon after such a fault, however long it has lasted.
const OUTAGE_RETRY: Duration = Duration::from_secs(15);

impl Workers {
    async fn run(self: Arc<Self>) {
        let (controller, queue) = (self.controller, &self.queue);
        loop {
            let key = queue.next().await;
            match measured(AssertUnwindSafe((self.reconcile)(key.clone())).catch_unwind()).await {
                (Ok(Ok(requeue_after)), round) => {
                    let rest = self.pace.lock().rest(round, queue.additions(), Instant::now());
                    queue.done_and_rest(&key, requeue_after.map_or(rest, |delay| delay.min(rest)));
                    if let Some(delay) = requeue_after {
                        queue.add_after(key, delay.min(MAX_DELAY));
                    }
                }
                (Ok(Err(status)), _) => {
                    if !status.is_conflict() {
                        tracing::debug!(controller, ?key, %status, "reconcile failed; trying again");
                    }
                    queue.retry(&key);
                    if matches!(status.code, 503 | 504 | 507) {
                        queue.add_after(key, OUTAGE_RETRY);
                    }
                }
                (Err(_), _) => {
                    tracing::error!(controller, ?key, "reconcile panicked; trying again");
                    queue.retry(&key);
                }
            }
        }
    }
}

/// Starts `workers` tasks that reconcile keys until the process ends. A key is retried with backoff after an error or a panic,
/// which affects no other key.
pub fn work<F, Fut>(controller: &'static str, queue: &Queue, workers: usize, reconcile: F)
where
    F: Fn(Key) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Outcome> + Send + 'static,
{
    queue.report_as(controller);
    // The objects that exist at the start are no burst.
    let pace = Mutex::new(Pace { additions: queue.additions(), idle_at: Instant::now() });
    let reconcile = Box::new(move |key| reconcile(key).boxed());
    let shared = Arc::new(Workers { controller, queue: queue.clone(), reconcile, pace });
    for _ in 0..workers {
        tokio::spawn(shared.clone().run());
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

    #[test]
    fn keys_rest_only_under_a_burst_and_by_the_cost_of_their_round() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let mut pace = Pace { additions: 0, idle_at: start };
        let write = Round { took: ms(10), cpu: ms(1) };
        for n in 1..=1000 {
            assert_eq!(pace.rest(write, n, start + ms(n * 50)), Duration::ZERO, "20 changes a second");
        }
        let now = start + ms(60_000);
        assert_eq!(pace.rest(write, 1050, now), Duration::ZERO, "50 changes at once");
        assert_eq!(pace.rest(write, 5000, now), MAX_REST);
        assert_eq!(pace.rest(Round { took: ms(1), cpu: ms(1) }, 5000, now), ms(100));
        assert_eq!(pace.rest(write, 5001, now + ms(600)), Duration::ZERO, "the burst is over");
        let expensive = Round { took: ms(600), cpu: ms(600) };
        assert_eq!(pace.rest(expensive, 5002, now + ms(10_000)), MAX_REST);
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_is_merged_and_a_change_after_it_is_handled_at_once() {
        let (queue, key, starts) = (Queue::default(), Key::new("d", "a"), Arc::new(Mutex::new(Vec::new())));
        let recorded = starts.clone();
        work("test", &queue, 2, move |_| {
            recorded.lock().push(Instant::now());
            tokio::time::sleep(Duration::from_millis(5)).map(|()| Ok(None))
        });
        let mut last = Instant::now();
        for _ in 0..2000 {
            queue.add(key.clone());
            last = Instant::now();
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
        let rounds = starts.lock().clone();
        assert!(rounds.len() < 80, "{} rounds instead of 800", rounds.len());
        assert!(rounds[rounds.len() - 1] >= last, "the last change has its round");
        let now = Instant::now();
        queue.add(key);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(starts.lock()[rounds.len()..], [now]);
    }

    #[tokio::test(start_paused = true)]
    async fn work_goes_on_soon_after_a_long_outage_of_the_store() {
        for (code, attempts) in [(503, 4..6), (507, 4..6), (403, 0..2)] {
            let (queue, calls) = (Queue::default(), Arc::new(Mutex::new(0)));
            let counted = calls.clone();
            queue.add(Key::new("", "a"));
            work("test", &queue, 1, move |_| {
                *counted.lock() += 1;
                let mut status = Status::internal("refused");
                status.code = code;
                async move { Err(status) }
            });
            tokio::time::sleep(Duration::from_secs(1000)).await;
            *calls.lock() = 0;
            tokio::time::sleep(Duration::from_secs(61)).await;
            assert!(attempts.contains(&*calls.lock()), "{code}: {calls:?}");
        }
    }
}
