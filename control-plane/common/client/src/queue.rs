//! A work queue of keys for controllers: a key is queued at most once, is processed by one worker at a time, may be added with a
//! delay, and is retried with exponential backoff.

use crate::metrics::{ADDS, DEPTH, RETRIES, WAITS, WORK};
use parking_lot::Mutex;
use skep_base::Backoff;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Delays of retries. The longest is shorter than the 1,000 s of `workqueue.DefaultControllerRateLimiter`.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(300));

struct State<K> {
    /// In metrics; a queue without a name has none.
    name: Option<&'static str>,
    /// With the time since which they wait.
    ready: VecDeque<(K, Instant)>,
    /// Keys in `ready`, and keys to be queued again when their worker is done.
    dirty: HashSet<K>,
    /// With the time at which their work began.
    processing: HashMap<K, Instant>,
    delayed: BTreeSet<(Instant, K)>,
    due: BTreeMap<K, Instant>,
    failures: HashMap<K, u32>,
}

/// The queue; share it behind an `Arc`.
pub struct WorkQueue<K> {
    state: Mutex<State<K>>,
    wake: Notify,
}

impl<K: Clone + Ord + Hash> Default for WorkQueue<K> {
    fn default() -> Self {
        let state = State {
            name: None,
            ready: VecDeque::new(),
            dirty: HashSet::new(),
            processing: HashMap::new(),
            delayed: BTreeSet::new(),
            due: BTreeMap::new(),
            failures: HashMap::new(),
        };
        WorkQueue { state: Mutex::new(state), wake: Notify::new() }
    }
}

impl<K> Drop for State<K> {
    fn drop(&mut self) {
        self.name.inspect(|name| DEPTH.add([name], -(self.ready.len() as i64)));
    }
}

impl<K: Clone + Ord + Hash> State<K> {
    fn add(&mut self, key: K) {
        if self.dirty.insert(key.clone()) && !self.processing.contains_key(&key) {
            self.push(key);
        }
    }

    fn push(&mut self, key: K) {
        self.ready.push_back((key, Instant::now()));
        self.count(1);
    }

    /// Counts keys that have been queued.
    fn count(&self, keys: usize) {
        if let Some(name) = self.name {
            ADDS.add([name], keys as i64);
            DEPTH.add([name], keys as i64);
        }
    }

    /// Gives the first key to a worker.
    fn pop(&mut self, now: Instant) -> Option<K> {
        let (key, since) = self.ready.pop_front()?;
        self.dirty.remove(&key);
        self.processing.insert(key.clone(), now);
        if let Some(name) = self.name {
            DEPTH.add([name], -1);
            WAITS.observe([name], now.saturating_duration_since(since));
        }
        Some(key)
    }

    /// Takes a key back from its worker.
    fn finish(&mut self, key: &K) {
        if let (Some(began), Some(name)) = (self.processing.remove(key), self.name) {
            WORK.observe([name], began.elapsed());
        }
        if self.dirty.contains(key) {
            self.push(key.clone());
        }
    }

    /// Queues the delayed keys that are due; returns the time at which the next one is due.
    fn queue_due(&mut self, now: Instant) -> Option<Instant> {
        while let Some((at, _)) = self.delayed.first() {
            if *at > now {
                return Some(*at);
            }
            if let Some((_, key)) = self.delayed.pop_first() {
                self.due.remove(&key);
                self.add(key);
            }
        }
        None
    }
}

impl<K: Clone + Ord + Hash> WorkQueue<K> {
    /// Shows the queue in the metrics `workqueue_*`. Only the first name counts.
    pub fn report_as(&self, name: &'static str) {
        let mut state = self.state.lock();
        if state.name.is_none() {
            state.name = Some(name);
            state.count(state.ready.len());
            RETRIES.add([name], 0);
        }
    }

    /// Adds a key, unless it is queued already.
    pub fn add(&self, key: K) {
        self.state.lock().add(key);
        self.wake.notify_one();
    }

    /// Adds a key after a delay; the shortest of several delays applies.
    pub fn add_after(&self, key: K, delay: Duration) {
        if delay.is_zero() {
            return self.add(key);
        }
        let at = Instant::now() + delay;
        let mut state = self.state.lock();
        match state.due.get(&key).copied() {
            Some(known) if known <= at => return,
            Some(known) => {
                state.delayed.remove(&(known, key.clone()));
            }
            None => {}
        }
        state.due.insert(key.clone(), at);
        state.delayed.insert((at, key));
        drop(state);
        self.wake.notify_one();
    }

    /// Waits for the next key. The caller must call [`done`](Self::done) or [`retry`](Self::retry) for it afterwards.
    pub async fn next(&self) -> K {
        loop {
            let due = {
                let mut state = self.state.lock();
                let now = Instant::now();
                let due = state.queue_due(now);
                if let Some(key) = state.pop(now) {
                    if !state.ready.is_empty() {
                        self.wake.notify_one();
                    }
                    return key;
                }
                due
            };
            match due {
                Some(at) => {
                    tokio::select! {
                        () = self.wake.notified() => {}
                        () = tokio::time::sleep_until(at) => {}
                    }
                }
                None => self.wake.notified().await,
            }
        }
    }

    /// Marks a key as processed and resets its backoff.
    pub fn done(&self, key: &K) {
        let mut state = self.state.lock();
        state.failures.remove(key);
        state.finish(key);
        drop(state);
        self.wake.notify_one();
    }

    /// Marks a key as failed and queues it again after a backoff.
    pub fn retry(&self, key: &K) {
        let delay = {
            let mut state = self.state.lock();
            state.finish(key);
            state.name.inspect(|name| RETRIES.add([name], 1));
            let failures = state.failures.entry(key.clone()).or_insert(0);
            *failures += 1;
            BACKOFF.delay(*failures - 1)
        };
        self.add_after(key.clone(), delay);
    }

    /// Number of queued keys.
    pub fn len(&self) -> usize {
        self.state.lock().ready.len()
    }

    /// Whether no key is queued.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_key_is_queued_once_and_processed_by_one_worker() {
        let queue = WorkQueue::default();
        queue.add("a");
        queue.add("a");
        queue.add("b");
        assert_eq!(queue.next().await, "a");
        queue.add("a"); // changed while it is processed: queued again afterwards
        assert_eq!(queue.next().await, "b");
        assert!(queue.is_empty());
        queue.done(&"a");
        assert_eq!(queue.next().await, "a");
        queue.done(&"a");
        queue.done(&"b");
        assert!(queue.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn metrics_follow_the_keys_of_a_named_queue() {
        let value = |name: &str| {
            let mut out = skep_metrics::Exposition::default();
            crate::metrics::expose(&mut out);
            let series = format!("workqueue_{name}{{name=\"q\"}} ");
            out.into_text().lines().find_map(|line| line.strip_prefix(&series)?.parse::<i64>().ok()).unwrap()
        };
        let queue = WorkQueue::default();
        queue.add("a");
        queue.report_as("q");
        ["a", "b"].into_iter().for_each(|key| queue.add(key));
        tokio::time::advance(Duration::from_secs(3)).await;
        let key = queue.next().await;
        tokio::time::advance(Duration::from_secs(2)).await;
        queue.retry(&key);
        let names = [
            "adds_total",
            "depth",
            "retries_total",
            "queue_duration_seconds_sum",
            "work_duration_seconds_sum",
        ];
        assert_eq!(names.map(value), [2, 1, 1, 3, 2]);
        drop(queue);
        assert_eq!(value("depth"), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn the_shortest_delay_applies_and_retries_back_off() {
        let queue = WorkQueue::default();
        let start = Instant::now();
        queue.add_after("a", Duration::from_secs(60));
        queue.add_after("a", Duration::from_secs(1));
        queue.add_after("a", Duration::from_secs(30));
        assert_eq!(queue.next().await, "a");
        assert_eq!(start.elapsed().as_secs(), 1);
        let mut waits = Vec::new();
        for _ in 0..4 {
            let failed = Instant::now();
            queue.retry(&"a");
            queue.next().await;
            waits.push(failed.elapsed().as_millis());
        }
        assert_eq!(waits, [5, 10, 20, 40]);
        queue.done(&"a");
    }
}
