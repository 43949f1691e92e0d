//! The scheduling queue: pods that are ready, and failed pods that wait for a change of the cluster, for the end of their backoff or for a
//! timeout.
//!
//! The backoff of an unschedulable pod lets others go first: if none is ready, the pod is tried before it ends (upstream's
//! `SchedulerPopFromBackoffQ`). After an error it ends in any case, since the error may persist. Pods that nothing has helped are not
//! tried, so an idle scheduler stays idle.

use crate::core::model::Pod;
use crate::core::plugins::filter::Plugin;
use crate::core::profile::Backoff;
use crate::core::state::remove_from;
use crate::core::work;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// An unschedulable pod is retried after this time even if the cluster has not changed (`podMaxInUnschedulablePodsDuration`).
const MAX_WAIT: Duration = Duration::from_secs(300);

type Uid = Box<str>;
/// Higher priority first, then by the time of the last failure, or else of the arrival.
type Rank = (Reverse<i64>, u64, Uid);

/// The hash of what changes of the cluster are compared with. Pods of one class are helped by the same changes.
type Class = u64;

/// What a failed pod waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wait {
    /// A change that may help it.
    Change,
    /// The end of its backoff, unless no other pod is ready before.
    Turn,
    /// The end of its backoff.
    BackoffEnd,
}

struct FailedPod {
    /// The plugins that rejected the pod; none if there are no nodes, or after an error.
    plugins: BTreeSet<Plugin>,
    wait: Wait,
    backoff_end: Instant,
    /// When it is retried in any case.
    due: Instant,
}

/// The number of failed attempts for a pod.
#[derive(Default)]
struct Failures {
    /// Attempts that found no feasible node.
    rejections: u32,
    /// Errors since the last of these.
    errors: u32,
}

#[derive(Default)]
pub(crate) struct Queue {
    pods: HashMap<Uid, Arc<Pod>>,
    arrivals: HashMap<Uid, Instant>,
    ranks: HashMap<Uid, Rank>,
    active: BTreeSet<Rank>,
    failed: HashMap<Uid, FailedPod>,
    /// The pods that wait for a change, by each plugin that rejected them, or by `None`.
    waiting: BTreeMap<Option<Plugin>, HashMap<Class, BTreeSet<Uid>>>,
    classes: RandomState,
    delays: Backoff,
    /// Failed pods by the time of their next attempt.
    due: BTreeSet<(Instant, Uid)>,
    /// Failed pods that wait for their turn: by the second in which their backoff ends, then by rank.
    backoff: BTreeSet<(u64, Rank)>,
    /// Since when these seconds are counted.
    start: Option<Instant>,
    /// Failed pods that are not retried until [`Queue::release`].
    held: HashSet<Uid>,
    failures: HashMap<Uid, Failures>,
    counter: u64,
    /// Notified when a pod is ready, or ready earlier than [`Queue::next_due`] said.
    notify: Arc<Notify>,
}

impl Queue {
    pub(crate) fn new(delays: Backoff) -> Self {
        Queue { delays, ..Queue::default() }
    }

    /// Notified when a pod is ready, or becomes ready earlier than [`Queue::next_due`] returned.
    pub(crate) fn notify(&self) -> Arc<Notify> {
        self.notify.clone()
    }

    /// Adds or updates a pod.
    pub(crate) fn put(&mut self, pod: Arc<Pod>) {
        let uid = pod.meta.uid.clone();
        let old = self.replace(pod.clone());
        self.arrivals.entry(uid.clone()).or_insert_with(Instant::now);
        if let Some(old) = old
            && self.failed.contains_key(&uid)
        {
            // The status update about its own failure is no reason for a retry.
            if pod.requirements_differ(&old) {
                self.retry(&uid);
            }
            return;
        }
        self.activate(&uid);
    }

    /// When a pod arrived, and the number of its present attempt.
    pub(crate) fn history(&self, uid: &str) -> Option<(Instant, u32)> {
        let failed = self.failures.get(uid).map_or(0, |failures| failures.rejections + failures.errors);
        Some((*self.arrivals.get(uid)?, failed + 1))
    }

    /// The numbers of pods that are ready, that wait for their backoff, and that wait for a change.
    pub(crate) fn lengths(&self) -> [usize; 3] {
        let unschedulable = self.failed.values().filter(|failed| failed.wait == Wait::Change).count();
        [self.active.len(), self.failed.len() - unschedulable, unschedulable]
    }

    /// Updates a pod that is being bound.
    pub(crate) fn update(&mut self, pod: Arc<Pod>) {
        if self.pods.contains_key(&pod.meta.uid) {
            self.replace(pod);
        }
    }

    /// Stores a version of a pod, which may be of another class. Returns the version before.
    fn replace(&mut self, pod: Arc<Pod>) -> Option<Arc<Pod>> {
        let uid = pod.meta.uid.clone();
        self.set_waiting(&uid, false);
        let old = self.pods.insert(uid.clone(), pod);
        self.set_waiting(&uid, true);
        old
    }

    /// Adds a pod that waits for a change to its class, or removes it from there. Does nothing for other pods.
    fn set_waiting(&mut self, uid: &str, is_added: bool) {
        let failed = self.failed.get(uid).filter(|failed| failed.wait == Wait::Change);
        let (Some(failed), Some(pod)) = (failed, self.pods.get(uid)) else { return };
        let own = (!pod.is_interchangeable()).then_some(uid);
        let class =
            self.classes.hash_one((Arc::as_ptr(&pod.spec), &pod.meta.namespace, &pod.meta.labels, own));
        let plugins = failed.plugins.iter().copied().map(Some);
        for plugin in plugins.chain(failed.plugins.is_empty().then_some(None)) {
            let classes = self.waiting.entry(plugin).or_default();
            if is_added {
                classes.entry(class).or_default().insert(uid.into());
            } else {
                remove_from(classes, &class, |pods| pods.remove(uid) && pods.is_empty());
            }
        }
    }

    /// Schedules a pod as soon as possible, whether it has failed or not.
    pub(crate) fn activate(&mut self, uid: &str) {
        self.forget_failure(uid);
        let Some(pod) = self.pods.get(uid) else { return };
        self.counter += 1;
        let order = self.ranks.get(uid).map_or(self.counter, |r| r.1);
        let rank = (Reverse(pod.priority), order, Uid::from(uid));
        if let Some(old) = self.ranks.insert(uid.into(), rank.clone()) {
            self.active.remove(&old);
        }
        self.active.insert(rank);
        self.notify.notify_one();
    }

    fn forget_failure(&mut self, uid: &str) {
        self.unlist(uid);
        self.set_waiting(uid, false);
        self.failed.remove(uid);
    }

    /// Removes a pod.
    pub(crate) fn remove(&mut self, uid: &str) {
        self.forget_failure(uid);
        self.pods.remove(uid);
        self.arrivals.remove(uid);
        self.held.remove(uid);
        self.failures.remove(uid);
        if let Some(rank) = self.ranks.remove(uid) {
            self.active.remove(&rank);
        }
    }

    /// The next pod that is ready, or else the first that waits for its turn.
    pub(crate) fn pop(&mut self, now: Instant) -> Option<Arc<Pod>> {
        while self.due.first().is_some_and(|(at, _)| *at <= now) {
            if let Some((_, uid)) = self.due.pop_first() {
                self.activate(&uid);
            }
        }
        if self.active.is_empty()
            && let Some((_, (_, _, uid))) = self.backoff.first().cloned()
        {
            self.activate(&uid);
        }
        let (_, _, uid) = self.active.pop_first()?;
        self.pods.get(&uid).cloned()
    }

    /// Records that plugins reject a pod on all nodes. It is tried again after a change that may help it, or after [`MAX_WAIT`].
    pub(crate) fn reject(&mut self, uid: &str, plugins: BTreeSet<Plugin>, now: Instant) {
        if !self.pods.contains_key(uid) {
            return;
        }
        let failures = self.failures.entry(uid.into()).or_default();
        (failures.rejections, failures.errors) = (failures.rejections + 1, 0);
        let backoff_end = now + self.delays.after(failures.rejections);
        self.put_back(uid, FailedPod { plugins, wait: Wait::Change, backoff_end, due: now + MAX_WAIT });
    }

    /// Records an error. The pod is tried again after its backoff, without any change.
    pub(crate) fn fail(&mut self, uid: &str, now: Instant) {
        if !self.pods.contains_key(uid) {
            return;
        }
        let failures = self.failures.entry(uid.into()).or_default();
        failures.errors += 1;
        let backoff_end = now + self.delays.after(failures.errors);
        let (plugins, wait) = (BTreeSet::new(), Wait::BackoffEnd);
        self.put_back(uid, FailedPod { plugins, wait, backoff_end, due: backoff_end });
    }

    fn put_back(&mut self, uid: &str, failed: FailedPod) {
        self.forget_failure(uid);
        if let Some(rank) = self.ranks.get_mut(uid) {
            self.active.remove(&*rank);
            // Otherwise many pods that fit nowhere would be tried again and again before any that came later.
            self.counter += 1;
            rank.1 = self.counter;
        }
        self.start.get_or_insert(failed.backoff_end);
        self.failed.insert(uid.into(), failed);
        self.set_waiting(uid, true);
        self.list(uid);
    }

    /// Adds a failed pod to those that are tried again, unless it is held.
    fn list(&mut self, uid: &str) {
        let (Some(failed), Some(rank)) = (self.failed.get(uid), self.ranks.get(uid)) else { return };
        if self.held.contains(uid) {
            return;
        }
        self.due.insert((failed.due, uid.into()));
        if failed.wait == Wait::Turn {
            self.backoff.insert((seconds(self.start, failed.backoff_end), rank.clone()));
        }
        self.notify.notify_one();
    }

    /// Removes a failed pod from those that are tried again.
    fn unlist(&mut self, uid: &str) {
        let (Some(failed), Some(rank)) = (self.failed.get(uid), self.ranks.get(uid)) else { return };
        self.due.remove(&(failed.due, uid.into()));
        self.backoff.remove(&(seconds(self.start, failed.backoff_end), rank.clone()));
    }

    /// Suspends retries of a failed pod.
    pub(crate) fn hold(&mut self, uid: &str) {
        if self.failed.contains_key(uid) {
            self.unlist(uid);
            self.held.insert(uid.into());
        }
    }

    /// Resumes retries.
    pub(crate) fn release(&mut self, uid: &str) {
        if self.held.remove(uid) {
            self.list(uid);
        }
    }

    /// Retries the unschedulable pods that a change may help: those for which `helps` selects one of the plugins that rejected them.
    pub(crate) fn retry_if(&mut self, helps: impl Fn(&Pod, Plugin) -> bool) {
        self.retry_for(&Plugin::ALL, helps);
    }

    /// Like [`Queue::retry_if`], but visits only the pods that one of these plugins rejected.
    pub(crate) fn retry_for(&mut self, plugins: &[Plugin], helps: impl Fn(&Pod, Plugin) -> bool) {
        let mut helped: Vec<Uid> = Vec::new();
        let concerned =
            self.waiting.iter().filter(|(plugin, _)| plugin.is_none_or(|one| plugins.contains(&one)));
        for (plugin, classes) in concerned {
            work::visit(classes.len());
            // Two stand for their class, since one may just have been nominated to the node that has changed.
            let is_helped = |pods: &&BTreeSet<Uid>| {
                let mut some = pods.iter().take(2).filter_map(|uid| self.pods.get(uid));
                plugin.is_none_or(|plugin| some.any(|pod| helps(pod, plugin)))
            };
            helped.extend(classes.values().filter(is_helped).flatten().cloned());
        }
        for uid in helped {
            self.retry(&uid);
        }
    }

    /// Retries one pod if it waits for a change.
    pub(crate) fn retry(&mut self, uid: &str) {
        if self.failed.get(uid).is_some_and(|failed| failed.wait == Wait::Change) {
            self.wait_for(uid, Wait::Turn);
        }
    }

    /// Retries a failed pod at the end of its backoff, because of an error that may persist.
    pub(crate) fn retry_after_error(&mut self, uid: &str) {
        self.wait_for(uid, Wait::BackoffEnd);
    }

    fn wait_for(&mut self, uid: &str, wait: Wait) {
        self.unlist(uid);
        self.set_waiting(uid, false);
        if let Some(failed) = self.failed.get_mut(uid) {
            (failed.wait, failed.due) = (wait, failed.backoff_end);
        }
        self.list(uid);
    }

    /// When the next failed pod is due.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }
}

/// The number of whole seconds from `start` until `end`.
fn seconds(start: Option<Instant>, end: Instant) -> u64 {
    start.map_or(0, |start| end.duration_since(start).as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN_BACKOFF: Duration = Backoff::DEFAULT.initial;
    const MAX_BACKOFF: Duration = Backoff::DEFAULT.max;

    fn pod(uid: &str, priority: i64) -> Arc<Pod> {
        let mut pod = Pod::default().with(|spec| spec.priority = priority);
        pod.meta.uid = uid.into();
        Arc::new(pod)
    }

    /// An attempt for the pod finds no feasible node.
    fn reject(queue: &mut Queue, uid: &str, now: Instant) {
        queue.reject(uid, BTreeSet::from([Plugin::NodeAffinity]), now);
    }

    /// A change that may help all pods.
    fn change(queue: &mut Queue) {
        queue.retry_if(|_, _| true);
    }

    #[tokio::test(start_paused = true)]
    async fn pods_are_ordered_by_priority_then_arrival() {
        let mut queue = Queue::default();
        for (uid, priority) in [("a", 0), ("b", 5), ("c", 0)] {
            queue.put(pod(uid, priority));
        }
        let now = Instant::now();
        let order: Vec<String> =
            std::iter::from_fn(|| queue.pop(now)).map(|p| p.meta.uid.to_string()).collect();
        assert_eq!(order, ["b", "a", "c"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_pod_is_retried_after_a_change() {
        let mut queue = Queue::default();
        queue.put(pod("a", 0));
        let start = Instant::now();
        queue.pop(start);
        reject(&mut queue, "a", start);
        queue.put(pod("a", 0)); // its own status update
        assert!(queue.pop(start + Duration::from_secs(2)).is_none());
        change(&mut queue);
        assert_eq!(queue.next_due(), Some(start + Duration::from_secs(1)));
        // Its backoff only lets others go first.
        queue.put(pod("new", -1));
        let next = || queue.pop(start + Duration::from_millis(500)).map(|pod| pod.meta.uid.to_string());
        assert_eq!(Vec::from_iter(std::iter::from_fn(next)), ["new", "a"]);
        reject(&mut queue, "a", start);
        assert!(queue.pop(start + MAX_WAIT + Duration::from_secs(3)).is_some(), "retried without a change");
        queue.remove("a");
        assert!(queue.next_due().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn pods_leave_their_backoff_by_the_second_of_its_end_then_by_priority() {
        let (mut queue, start) = (Queue::default(), Instant::now());
        let later = start + Duration::from_millis(500);
        for (uid, priority, at) in [("low", 0, start), ("high", 1, later), ("again", 2, start)] {
            queue.put(pod(uid, priority));
            queue.pop(start);
            reject(&mut queue, uid, at);
        }
        queue.retry("again");
        assert_eq!(queue.pop(later).map(|pod| pod.meta.uid.to_string()), Some("again".to_owned()));
        reject(&mut queue, "again", later);
        assert!(queue.pop(later).is_none(), "it is not tried again without a change");
        change(&mut queue);
        let next = || queue.pop(later).map(|pod| pod.meta.uid.to_string());
        assert_eq!(Vec::from_iter(std::iter::from_fn(next)), ["high", "low", "again"]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_error_after_many_attempts_delays_a_pod_by_the_least_backoff() {
        let (mut queue, start) = (Queue::default(), Instant::now());
        queue.put(pod("a", 0));
        for _ in 0..5 {
            reject(&mut queue, "a", start);
        }
        queue.retry_after_error("a");
        assert_eq!(queue.next_due(), Some(start + MAX_BACKOFF));
        assert!(queue.pop(start).is_none(), "after an error, the whole backoff counts");
        queue.fail("a", start);
        assert_eq!(queue.next_due(), Some(start + MIN_BACKOFF));
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_that_could_not_be_bound_waits_for_its_backoff() {
        let mut queue = Queue::default();
        queue.put(pod("a", 0));
        let start = Instant::now();
        queue.pop(start);
        queue.put(pod("a", 0));
        queue.fail("a", start);
        change(&mut queue);
        assert!(queue.pop(start).is_none());
        assert!(queue.pop(start + Duration::from_secs(1)).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_that_fits_nowhere_is_not_tried_twice_before_another() {
        let mut queue = Queue::default();
        queue.put(pod("large", 0));
        let mut now = Instant::now();
        queue.pop(now);
        reject(&mut queue, "large", now);
        queue.put(pod("new", 0));
        let mut order = Vec::new();
        for _ in 0..2 {
            change(&mut queue);
            now += MAX_BACKOFF;
            let next = queue.pop(now).unwrap();
            reject(&mut queue, &next.meta.uid, now);
            order.push(next.meta.uid.to_string());
        }
        assert_eq!(order, ["large", "new"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_held_pod_is_not_retried_before_its_release() {
        let mut queue = Queue::default();
        queue.put(pod("a", 0));
        let start = Instant::now();
        queue.pop(start);
        reject(&mut queue, "a", start);
        queue.hold("a");
        change(&mut queue);
        assert!(queue.pop(start + Duration::from_secs(5)).is_none());
        assert!(queue.next_due().is_none());
        queue.release("a");
        assert_eq!(queue.next_due(), Some(start + Duration::from_secs(1)), "a change came while it was held");
        assert!(queue.pop(start + Duration::from_secs(1)).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_retries_only_the_pods_it_concerns() {
        let mut queue = Queue::default();
        let start = Instant::now();
        for (uid, priority) in [("a", 1), ("b", 2)] {
            queue.put(pod(uid, priority));
            queue.pop(start);
            reject(&mut queue, uid, start);
        }
        let later = start + Duration::from_secs(2);
        queue.retry_if(|_, plugin| plugin == Plugin::NodePorts);
        assert!(queue.pop(later).is_none(), "it concerns another plugin than the one that rejected them");
        queue.retry_if(|pod, plugin| pod.priority == 1 && plugin == Plugin::NodeAffinity);
        assert_eq!(queue.pop(later).map(|p| p.meta.uid.clone()), Some("a".into()));
        assert!(queue.pop(later).is_none());
        let mut other = (*pod("b", 2)).clone();
        other.meta.labels.insert("a".into(), "b".into());
        queue.put(Arc::new(other));
        assert!(queue.pop(later).is_some(), "a pod with changed requirements is retried");
    }
}
