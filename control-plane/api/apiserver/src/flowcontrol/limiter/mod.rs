//! The decisions of API priority and fairness, without clock, I/O and locks. Times are durations since the server started.
//!
//! A [`Limiter`] classifies each request by the first FlowSchema that matches, and gives it seats of the schema's priority level. It is
//! told when requests end; requests that have waited are then listed in [`Limiter::started`]. Pure: no clock or I/O.

mod config;
mod configure;
mod demand;
mod dump;
mod expose;
mod hand;
#[cfg(test)]
mod histories;
mod matching;
mod queues;
mod retry;
mod shares;
#[cfg(test)]
mod simulation;
mod statistics;
#[cfg(test)]
mod tests;
mod width;

pub(super) use config::{FlowSchema, PriorityLevel};
pub(super) use dump::Clock;
pub(super) use width::list_seats;

use config::{CATCH_ALL, Distinguisher, LimitResponse};
use demand::Demand;
use http::HeaderValue;
use queues::{Arrival, Queues};
use retry::RetryDelay;
use shares::Bounds;
use skep_registry::request::{RequestInfo, UserInfo};
use statistics::Statistics;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use width::{Estimate, WatchCounts, Width};

/// The UIDs of the objects that classified a request; empty for mandatory objects that do not exist yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Classification {
    /// Of the FlowSchema.
    pub(super) schema: HeaderValue,
    /// Of the PriorityLevelConfiguration.
    pub(super) level: HeaderValue,
}

/// What happens to a new request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// It has its seats and this number.
    Started(u64),
    /// It waits and has this number.
    Waiting(u64),
    /// The client may try again after this delay in seconds.
    Rejected(u32),
}

/// The phase of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Waiting,
    /// It has had its seats since then.
    Executing(Duration),
    /// It has ended but keeps its seats for a moment.
    Lingering,
}

/// A request that waits or has seats.
struct Request {
    level: Arc<str>,
    schema: Arc<str>,
    queue: Option<u32>,
    width: Width,
    arrived: Duration,
    phase: Phase,
    distinguisher: Option<Distinguisher>,
    user: Box<str>,
    info: Arc<RequestInfo>,
}

/// A priority level and its requests.
struct Level {
    config: PriorityLevel,
    /// Whether the object is gone, and the level stays only for its last requests.
    is_deleted: bool,
    bounds: Bounds,
    /// Current number of seats.
    limit: u32,
    /// The number of seats that it would like to have.
    target: f64,
    queues: Queues,
    demand: Demand,
    retry: RetryDelay,
    /// By the name of the FlowSchema.
    statistics: BTreeMap<Arc<str>, Statistics>,
}

impl Level {
    fn new(config: PriorityLevel, now: Duration) -> Self {
        Level {
            is_deleted: false,
            bounds: Bounds::default(),
            limit: 0,
            target: 0.0,
            queues: Queues::new(config.response, now),
            demand: Demand::new(now),
            retry: RetryDelay::new(),
            statistics: BTreeMap::new(),
            config,
        }
    }

    fn is_exempt(&self) -> bool {
        self.config.response == LimitResponse::Exempt
    }

    /// Starts the waiting requests for which there are seats.
    fn dispatch(&mut self, requests: &mut HashMap<u64, Request>, started: &mut Vec<u64>, now: Duration) {
        let mut dispatched = Vec::new();
        self.queues.dispatch(&mut dispatched);
        self.demand.observe(self.queues.demand(), now);
        for (id, width) in dispatched {
            let Some(request) = requests.get_mut(&id) else { continue };
            request.width = width;
            request.phase = Phase::Executing(now);
            if let Some(statistics) = self.statistics.get_mut(&request.schema) {
                statistics.dispatched += 1;
                statistics.observe_wait(true, now.saturating_sub(request.arrived));
            }
            started.push(id);
        }
    }

    /// Updates the count of a schema whose request has ended.
    fn forget(&mut self, schema: &Arc<str>) {
        if let Some(statistics) = self.statistics.get_mut(schema) {
            statistics.requests -= 1;
            if statistics.requests == 0 && !statistics.is_configured {
                self.statistics.remove(schema);
            }
        }
    }
}

/// Classifies requests and limits how many are handled at a time.
pub(super) struct Limiter {
    /// Number of seats for all levels together.
    seats: u32,
    /// In the order in which they are matched. Each has a level.
    schemas: Vec<FlowSchema>,
    levels: BTreeMap<Arc<str>, Level>,
    requests: HashMap<u64, Request>,
    next: u64,
    watches: WatchCounts,
    /// The fraction of its target that each level gets within its bounds.
    fair_fraction: f64,
    /// Number of rejected requests.
    pub(super) rejected: u64,
    /// Requests that have waited and got their seats; to be emptied by the caller.
    pub(super) started: Vec<u64>,
}

impl Limiter {
    /// A limiter with the mandatory configuration.
    pub(super) fn new(seats: u32, now: Duration) -> Self {
        let mut limiter = Limiter {
            seats,
            schemas: Vec::new(),
            levels: BTreeMap::new(),
            requests: HashMap::new(),
            next: 0,
            watches: WatchCounts::default(),
            fair_fraction: 0.0,
            rejected: 0,
            started: Vec::new(),
        };
        limiter.configure(Vec::new(), Vec::new(), now);
        limiter
    }

    /// Takes a new request. `list` is the number of seats for a list or watch.
    pub(super) fn arrive(
        &mut self,
        user: &UserInfo,
        info: &Arc<RequestInfo>,
        list: Option<u64>,
        now: Duration,
    ) -> (Classification, Outcome) {
        let schema = self.schemas.iter().find(|schema| schema.matches(user, info));
        let schema = schema.or_else(|| self.schemas.iter().find(|schema| *schema.name == *CATCH_ALL));
        // Both exist, as `configure` adds the mandatory objects.
        let level = schema.and_then(|schema| self.levels.get_mut(&schema.level));
        let (Some(schema), Some(level)) = (schema, level) else {
            let none = HeaderValue::from_static("");
            return (Classification { schema: none.clone(), level: none }, Outcome::Rejected(1));
        };
        let classification = Classification { schema: schema.uid.clone(), level: level.config.uid.clone() };
        let estimate = list.map_or_else(|| self.watches.write(info), Estimate::List);
        let width = estimate.width(shares::most_seats(level.config.response, level.bounds.nominal));
        let hash = match level.config.response {
            LimitResponse::Queue(_) => {
                hand::flow_hash(&schema.name, distinguish(schema.distinguisher, &user.name, info))
            }
            _ => 0,
        };
        let id = self.next;
        self.next += 1;
        let arrival = level.queues.arrive(id, width, hash, now);
        let is_exempt = level.is_exempt();
        let statistics = level.statistics.entry(schema.name.clone()).or_default();
        statistics.observe_seats(width.seats());
        let (queue, width, phase) = match arrival {
            Arrival::Rejected(reason) => {
                statistics.reject(reason, Duration::ZERO);
                self.rejected += 1;
                return (classification, Outcome::Rejected(level.retry.reject(now)));
            }
            Arrival::Started(queue, width) => {
                statistics.dispatched += 1;
                if !is_exempt {
                    statistics.observe_wait(true, Duration::ZERO);
                }
                if queue.is_some() {
                    statistics.observe_length(1);
                }
                (queue, width, Phase::Executing(now))
            }
            Arrival::Queued(queue, length) => {
                statistics.observe_length(length);
                (Some(queue), width, Phase::Waiting)
            }
        };
        statistics.requests += 1;
        let request = Request {
            level: schema.level.clone(),
            schema: schema.name.clone(),
            queue,
            width,
            arrived: now,
            phase,
            distinguisher: schema.distinguisher,
            user: user.name.as_str().into(),
            info: info.clone(),
        };
        self.requests.insert(id, request);
        level.dispatch(&mut self.requests, &mut self.started, now);
        if self.requests.get(&id).is_some_and(|request| request.phase == Phase::Waiting) {
            return (classification, Outcome::Waiting(id));
        }
        // It may have been queued and started at once.
        self.started.retain(|started| *started != id);
        (classification, Outcome::Started(id))
    }

    /// A request has ended, or its client has gone. If its seats stay occupied, returns for how long; [`Limiter::release`] must
    /// follow then. Requests that have left already are ignored.
    pub(super) fn leave(&mut self, id: u64, now: Duration) -> Option<Duration> {
        let request = self.requests.get_mut(&id)?;
        let level = self.levels.get_mut(&request.level)?;
        let since = match request.phase {
            Phase::Waiting => {
                self.withdraw(id, "cancelled", now);
                return None;
            }
            Phase::Lingering => return None,
            Phase::Executing(since) => since,
        };
        let took = now.saturating_sub(since);
        level.queues.finish(request.queue, request.width, took, now);
        if let Some(statistics) = level.statistics.get_mut(&request.schema) {
            statistics.observe_execution(request.info.verb == "watch", took);
        }
        request.phase = Phase::Lingering;
        let lingering = request.width.lingering;
        if lingering.is_zero() {
            self.release(id, now);
            return None;
        }
        level.dispatch(&mut self.requests, &mut self.started, now);
        Some(lingering)
    }

    /// Frees the seats of a request that has ended.
    pub(super) fn release(&mut self, id: u64, now: Duration) {
        if self.requests.get(&id).is_none_or(|request| request.phase != Phase::Lingering) {
            return;
        }
        let Some(request) = self.requests.remove(&id) else { return };
        let Some(level) = self.levels.get_mut(&request.level) else { return };
        level.queues.release(request.queue, request.width, now);
        level.forget(&request.schema);
        level.dispatch(&mut self.requests, &mut self.started, now);
    }

    /// Rejects a request that has waited too long; returns the delay for the client in seconds. None if it has got its seats.
    pub(super) fn time_out(&mut self, id: u64, now: Duration) -> Option<u32> {
        self.requests.get(&id).filter(|request| request.phase == Phase::Waiting)?;
        let level = self.withdraw(id, "time-out", now)?;
        self.rejected += 1;
        Some(self.levels.get_mut(&level)?.retry.reject(now))
    }

    /// Removes a waiting request; returns its level.
    fn withdraw(&mut self, id: u64, reason: &'static str, now: Duration) -> Option<Arc<str>> {
        let request = self.requests.remove(&id)?;
        let level = self.levels.get_mut(&request.level)?;
        if let Some(queue) = request.queue {
            level.queues.withdraw(queue, id, now);
        }
        if let Some(statistics) = level.statistics.get_mut(&request.schema) {
            statistics.reject(reason, now.saturating_sub(request.arrived));
        }
        level.forget(&request.schema);
        // It may have been a wide one that others waited for.
        level.dispatch(&mut self.requests, &mut self.started, now);
        Some(request.level)
    }

    /// Frees the seats of requests that have had them for longer than any request may take: their clients read the response slowly.
    pub(super) fn expire(&mut self, longest: Duration, now: Duration) {
        let is_over = |request: &Request| match request.phase {
            Phase::Executing(since) => now.saturating_sub(since) > longest,
            _ => false,
        };
        let over = self.requests.iter().filter(|(_, request)| is_over(request)).map(|(id, _)| *id);
        for id in over.collect::<Vec<u64>>() {
            if self.leave(id, now).is_some() {
                self.release(id, now);
            }
        }
    }

    /// Counts a watch; returns the key for [`Limiter::end_watch`].
    pub(super) fn begin_watch(&mut self, info: &RequestInfo) -> Option<u64> {
        self.watches.add(info)
    }

    /// A watch has ended.
    pub(super) fn end_watch(&mut self, key: u64) {
        self.watches.remove(key);
    }

    /// The number of requests that are being handled: reads or writes.
    pub(super) fn executing(&self, reads: bool) -> usize {
        let is_executing = |request: &&Request| matches!(request.phase, Phase::Executing(_));
        self.requests.values().filter(is_executing).filter(|r| r.info.is_read_only() == reads).count()
    }
}

/// The text that distinguishes the flow of a request from others of its schema.
fn distinguish<'a>(by: Option<Distinguisher>, user: &'a str, info: &'a RequestInfo) -> &'a str {
    match by {
        None => "",
        Some(Distinguisher::ByUser) => user,
        Some(Distinguisher::ByNamespace) => &info.namespace,
    }
}
