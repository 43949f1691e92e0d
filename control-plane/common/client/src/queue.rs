//! A work queue of keys for controllers: a key is queued at most once, is processed by one worker at a time, may be added with a
//! delay, may rest after its work, and is retried with exponential backoff. Many delays lead to a time of day, so a jump of the wall clock
//! ends all of them.

use crate::metrics::{ADDS, DEPTH, RETRIES, WAITS, WORK};
use parking_lot::Mutex;
use skep_base::Backoff;
use skep_base::clock::{Clocks, JUMP_CHECK};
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
    /// With the time since which they wait. Those in `first` come before the others.
    ready: VecDeque<(K, Instant)>,
    /// Keys in `dirty` that are handled before others.
    first: HashSet<K>,
    /// Keys in `ready`, and keys to be queued again when their worker is done or their rest ends.
    dirty: HashSet<K>,
    /// With the time at which their work began.
    processing: HashMap<K, Instant>,
    delayed: BTreeSet<(Instant, K)>,
    due: BTreeMap<K, Instant>,
    /// When the queue last looked for a jump of the wall clock.
    clocks: Clocks,
    failures: HashMap<K, u32>,
    /// With the time at which their rest ends.
    resting: HashMap<K, Instant>,
    rests: BTreeSet<(Instant, K)>,
    /// Keys in `processing` that must not rest afterwards.
    urgent: HashSet<K>,
    /// Number of keys added without a delay, whether they were queued already or not.
    additions: u64,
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
            first: HashSet::new(),
            dirty: HashSet::new(),
            processing: HashMap::new(),
            delayed: BTreeSet::new(),
            due: BTreeMap::new(),
            clocks: Clocks::now(),
            failures: HashMap::new(),
            resting: HashMap::new(),
            rests: BTreeSet::new(),
            urgent: HashSet::new(),
            additions: 0,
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
    /// Returns whether a worker can take the key now, and could not before.
    fn add(&mut self, key: K) -> bool {
        let is_new = !self.dirty.contains(&key) && self.dirty.insert(key.clone());
        let is_ready = is_new && !self.processing.contains_key(&key) && !self.resting.contains_key(&key);
        if is_ready {
            self.push(key);
        }
        is_ready
    }

    fn end_rest(&mut self, key: &K) {
        let Some(end) = self.resting.remove(key) else { return };
        self.rests.remove(&(end, key.clone()));
        if self.dirty.contains(key) {
            self.push(key.clone());
        }
    }

    fn push(&mut self, key: K) {
        self.insert(key, Instant::now());
        self.count(1);
    }

    fn insert(&mut self, key: K, since: Instant) {
        let at = match self.first.contains(&key) {
            true => self.ready.partition_point(|(other, _)| self.first.contains(other)),
            false => self.ready.len(),
        };
        self.ready.insert(at, (key, since));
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
        self.first.remove(&key);
        self.processing.insert(key.clone(), now);
        if let Some(name) = self.name {
            DEPTH.add([name], -1);
            WAITS.observe([name], now.saturating_duration_since(since));
        }
        Some(key)
    }

    /// Takes a key back from its worker.
    fn finish(&mut self, key: &K, rest: Duration) {
        if !self.urgent.remove(key) && !rest.is_zero() {
            let end = Instant::now() + rest;
            self.resting.insert(key.clone(), end);
            self.rests.insert((end, key.clone()));
        }
        if let (Some(began), Some(name)) = (self.processing.remove(key), self.name) {
            WORK.observe([name], began.elapsed());
        }
        if self.dirty.contains(key) && !self.resting.contains_key(key) {
            self.push(key.clone());
        }
    }

    /// Ends the rests that are over; returns the time at which the next one is.
    fn end_rests(&mut self, now: Instant) -> Option<Instant> {
        while let Some((end, key)) = self.rests.first() {
            if *end > now {
                return Some(*end);
            }
            let key = key.clone();
            self.end_rest(&key);
        }
        None
    }

    /// Queues the delayed keys that are due; returns the time at which to look again.
    fn queue_due(&mut self, now: Instant) -> Option<Instant> {
        let has_jumped = std::mem::replace(&mut self.clocks, Clocks::now()).has_jumped();
        while let Some((at, _)) = self.delayed.first() {
            if *at > now && !has_jumped {
                return Some((*at).min(now + JUMP_CHECK));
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
        let mut state = self.state.lock();
        state.additions += 1;
        if state.add(key) {
            drop(state);
            self.wake.notify_one();
        }
    }

    /// Adds a key and ends its rest.
    pub fn add_urgent(&self, key: K) {
        let mut state = self.state.lock();
        state.additions += 1;
        state.add(key.clone());
        if state.processing.contains_key(&key) {
            state.urgent.insert(key);
        } else {
            state.end_rest(&key);
        }
        drop(state);
        self.wake.notify_one();
    }

    /// Adds a key that workers take before ordinary ones, also if it is queued already. It keeps its rest.
    pub fn add_first(&self, key: K) {
        let mut state = self.state.lock();
        state.additions += 1;
        if state.first.insert(key.clone())
            && let Some(at) = state.ready.iter().position(|(other, _)| *other == key)
            && let Some((key, since)) = state.ready.remove(at)
        {
            state.insert(key, since);
        }
        state.add(key);
        drop(state);
        self.wake.notify_one();
    }

    /// How often a key was added without a delay, whether it was queued already or not.
    pub fn additions(&self) -> u64 {
        self.state.lock().additions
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
                let due = state.end_rests(now).into_iter().chain(state.queue_due(now)).min();
                if let Some(key) = state.pop(now) {
                    // Another worker takes the next key, or waits until one is due.
                    if !state.ready.is_empty() || due.is_some() {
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
        self.done_and_rest(key, Duration::ZERO);
    }

    /// Like [`done`](Self::done), but no worker gets the key before `rest` has passed. Its additions until then are merged.
    pub fn done_and_rest(&self, key: &K, rest: Duration) {
        let mut state = self.state.lock();
        state.failures.remove(key);
        state.finish(key, rest);
        drop(state);
        self.wake.notify_one();
    }

    /// Marks a key as failed and queues it again after a backoff.
    pub fn retry(&self, key: &K) {
        let delay = {
            let mut state = self.state.lock();
            state.finish(key, Duration::ZERO);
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
    async fn a_jump_of_the_wall_clock_ends_delays() {
        let (queue, day) = (WorkQueue::default(), Duration::from_secs(86_400));
        queue.add_after("a", day);
        let mut next = std::pin::pin!(queue.next());
        assert!(tokio::time::timeout(6 * JUMP_CHECK, &mut next).await.is_err());
        queue.state.lock().clocks.time -= day;
        assert_eq!(tokio::time::timeout(2 * JUMP_CHECK, next).await, Ok("a"));
    }

    #[tokio::test(start_paused = true)]
    async fn keys_that_are_added_first_overtake_the_others_once() {
        let queue = WorkQueue::default();
        ["busy", "a", "b", "c"].into_iter().for_each(|key| queue.add(key));
        assert_eq!(queue.next().await, "busy");
        ["c", "new", "c", "busy"].into_iter().for_each(|key| queue.add_first(key));
        queue.done(&"busy");
        assert_eq!(queue.next().await, "c");
        queue.done(&"c");
        queue.add("c");
        for expected in ["new", "busy", "a", "b", "c"] {
            assert_eq!(queue.next().await, expected);
        }
        assert!(queue.is_empty());
    }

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

    #[tokio::test(start_paused = true)]
    async fn additions_are_merged_while_a_key_rests_unless_one_is_urgent() {
        let (queue, start, rest) = (WorkQueue::default(), Instant::now(), Duration::from_secs(1));
        queue.add("a");
        queue.next().await;
        queue.add("a");
        queue.done_and_rest(&"a", rest);
        queue.add("a");
        queue.add("b");
        assert_eq!((queue.next().await, start.elapsed()), ("b", Duration::ZERO));
        assert_eq!((queue.next().await, start.elapsed()), ("a", rest));
        queue.done_and_rest(&"a", rest);
        queue.add_urgent("a");
        assert_eq!((queue.next().await, start.elapsed()), ("a", rest));
        queue.add_urgent("a");
        queue.done_and_rest(&"a", rest);
        assert_eq!((queue.next().await, start.elapsed()), ("a", rest), "it was added during its work");
        queue.done_and_rest(&"a", rest);
        assert!(tokio::time::timeout(2 * rest, queue.next()).await.is_err(), "nothing was added");
        assert_eq!(queue.additions(), 6);
    }
}
