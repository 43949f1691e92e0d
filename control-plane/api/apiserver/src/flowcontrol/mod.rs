//! API priority and fairness (KEP-1040): FlowSchemas assign requests to priority levels, which share the server's seats.
//!
//! `limiter` decides, this module carries it out: it follows the configuration, lets requests wait, and gives their seats back. A
//! request that finds free seats takes one lock; a write takes a second one, to be counted by `heartbeats`.

mod dangling;
mod heartbeats;
mod limiter;
mod pages;
mod seat;
#[cfg(test)]
mod tests;

pub(crate) use limiter::Classification;
pub(crate) use pages::PAGES;
pub(crate) use seat::Seat;

pub(crate) use dangling::run as maintain_conditions;
use heartbeats::Heartbeats;
use http::{HeaderMap, HeaderName};
use limiter::{Clock, FlowSchema, Limiter, Outcome, PriorityLevel, list_seats};
use parking_lot::Mutex;
use skep_metrics::Exposition;
use skep_object::{GroupResource, Object, Status};
use skep_registry::cache::{Caches, Watcher};
use skep_registry::request::{RequestInfo, UserInfo};
use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// API group of FlowSchemas and PriorityLevelConfigurations.
pub(crate) const GROUP: &str = "flowcontrol.apiserver.k8s.io";
const SCHEMA_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
const LEVEL_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");
/// Interval at which seats are exchanged between priority levels.
const ADJUSTMENT: Duration = Duration::from_secs(10);
/// Maximum time in a queue.
const LONGEST_WAIT: Duration = Duration::from_secs(60);

/// Limits the requests that are handled at a time.
pub(crate) struct FlowControl {
    caches: Arc<Caches>,
    state: Mutex<State>,
    heartbeats: Mutex<Heartbeats>,
    began: Instant,
    clock: Clock,
    /// Maximum duration of a request.
    longest: Duration,
}

struct State {
    limiter: Limiter,
    /// The requests in queues.
    waiting: HashMap<u64, oneshot::Sender<()>>,
}

impl State {
    /// Wakes the requests that have got their seats.
    fn wake(&mut self) {
        for id in self.limiter.started.drain(..) {
            if let Some(waiting) = self.waiting.remove(&id) {
                // If its client has just gone, the seats come back when the request is dropped.
                let _ = waiting.send(());
            }
        }
    }
}

impl Classification {
    /// Adds the headers that name the objects.
    pub(crate) fn add_to(&self, headers: &mut HeaderMap) {
        headers.insert(SCHEMA_UID, self.schema.clone());
        headers.insert(LEVEL_UID, self.level.clone());
    }
}

/// 429 with the delay before a retry in seconds.
fn too_many(delay: u32) -> Status {
    Status::too_many_requests("Too many requests, please try again later.", delay)
}

impl FlowControl {
    /// Starts to follow the configuration. Must be called within a tokio runtime.
    pub(crate) fn start(caches: Arc<Caches>, seats: usize, timeout: Duration) -> Arc<Self> {
        let limiter = Limiter::new(u32::try_from(seats).unwrap_or(u32::MAX), Duration::ZERO);
        let this = Arc::new(FlowControl {
            caches,
            state: Mutex::new(State { limiter, waiting: HashMap::new() }),
            heartbeats: Mutex::default(),
            began: Instant::now(),
            clock: Clock(jiff::Timestamp::now()),
            longest: timeout,
        });
        tokio::spawn(follow(Arc::downgrade(&this)));
        this
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Waits for the seats of a request, at most for `wait`; 429 if it does not get them. Sets `classification` in any case.
    pub(crate) async fn enter(
        self: &Arc<Self>,
        user: &UserInfo,
        info: &Arc<RequestInfo>,
        query: &str,
        wait: Duration,
        classification: &OnceLock<Classification>,
    ) -> Result<Seat, Status> {
        let is_write = matches!(info.verb.as_str(), "create" | "update" | "patch" | "delete");
        let start =
            is_write.then(|| self.heartbeats.lock().arrive(heartbeats::is_renewal(user, info), self.now()));
        if let Some(start) = start.flatten() {
            tokio::time::sleep_until(self.began + start).await;
        }
        let list = self.list_seats(info, query);
        let (id, dispatched) = {
            let mut state = self.state.lock();
            let (found, outcome) = state.limiter.arrive(user, info, list, self.now());
            let _ = classification.set(found);
            let entered = match outcome {
                Outcome::Rejected(delay) => return Err(too_many(delay)),
                Outcome::Started(id) => (id, None),
                Outcome::Waiting(id) => {
                    let (sender, receiver) = oneshot::channel();
                    state.waiting.insert(id, sender);
                    (id, Some(receiver))
                }
            };
            state.wake();
            entered
        };
        // From here on, dropping the request gives the seats back or ends the wait.
        let mut seat = Seat::new(self.clone(), id);
        if let Some(dispatched) = dispatched {
            let is_dispatched = tokio::time::timeout(wait.min(LONGEST_WAIT), dispatched).await;
            if is_dispatched.is_err()
                && let Some(delay) = self.time_out(id)
            {
                return Err(too_many(delay));
            }
        }
        // Compact watches get their events in batches, whose cost does not grow with the number of writes.
        if info.verb == "watch" && crate::compact::Request::of(info, query).is_none() {
            seat.watch(info);
        }
        Ok(seat)
    }

    /// The number of seats for a list or watch; none for other requests.
    fn list_seats(&self, info: &RequestInfo, query: &str) -> Option<u64> {
        if !info.is_resource || !matches!(info.verb.as_str(), "list" | "watch") {
            return None;
        }
        let row = self.caches.row(&info.group, &info.version, &info.resource);
        let size =
            row.and_then(|row| self.caches.cache(&row.stored_in())).map_or((0, 0), |cache| cache.size());
        Some(list_seats(info, query, size))
    }

    fn time_out(&self, id: u64) -> Option<u32> {
        let mut state = self.state.lock();
        let delay = state.limiter.time_out(id, self.now())?;
        state.waiting.remove(&id);
        state.wake();
        Some(delay)
    }

    /// Ends a request.
    fn leave(self: &Arc<Self>, id: u64) {
        let mut state = self.state.lock();
        let lingering = state.limiter.leave(id, self.now());
        if !state.waiting.is_empty() {
            state.waiting.remove(&id);
        }
        state.wake();
        drop(state);
        let Some(lingering) = lingering else { return };
        let this = self.clone();
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => {
                runtime.spawn(async move {
                    tokio::time::sleep(lingering).await;
                    this.release(id);
                });
            }
            Err(_) => this.release(id),
        }
    }

    fn release(&self, id: u64) {
        let mut state = self.state.lock();
        state.limiter.release(id, self.now());
        state.wake();
    }

    /// Applies the current configuration and exchanges seats. Returns watchers for changes; none if the objects are not served.
    fn reload(&self) -> Option<(Watcher, Watcher)> {
        let cache = |plural: &'static str| self.caches.cache(&GroupResource::new(GROUP, plural));
        let (levels, levels_watcher) = cache("prioritylevelconfigurations")?.view_and_watch(0, "");
        let (schemas, schemas_watcher) = cache("flowschemas")?.view_and_watch(0, "");
        let (levels, schemas) =
            (read(&levels.items, PriorityLevel::read), read(&schemas.items, FlowSchema::read));
        let mut state = self.state.lock();
        let now = self.now();
        state.limiter.expire(self.longest, now);
        state.limiter.configure(levels, schemas, now);
        state.wake();
        Some((levels_watcher, schemas_watcher))
    }

    /// The number of requests that are being handled: reads or writes.
    pub(crate) fn executing(&self, reads: bool) -> usize {
        self.state.lock().limiter.executing(reads)
    }

    /// The number of rejected requests.
    pub(crate) fn rejected(&self) -> u64 {
        self.state.lock().limiter.rejected
    }

    /// Appends the metrics.
    pub(crate) fn expose(&self, out: &mut Exposition) {
        self.state.lock().limiter.expose(out);
    }
}

/// Reads the objects of one kind.
fn read<T>(objects: &[Arc<Object>], read_one: fn(&Object) -> Result<T, String>) -> Vec<T> {
    let usable = |object: &Arc<Object>| match read_one(object) {
        Ok(usable) => Some(usable),
        Err(why) => {
            let name = &object.meta().name;
            tracing::debug!(%name, %why, "ignoring an invalid object of {GROUP}");
            None
        }
    };
    objects.iter().filter_map(usable).collect()
}

/// Reloads the configuration after each change, and regularly, until the flow control is dropped.
async fn follow(flow_control: Weak<FlowControl>) {
    loop {
        let watchers = flow_control.upgrade().and_then(|this| this.reload());
        let Some((mut levels, mut schemas)) = watchers else { return };
        tokio::select! {
            _ = levels.wait() => {}
            _ = schemas.wait() => {}
            () = tokio::time::sleep(ADJUSTMENT) => {}
        }
    }
}
