//! Events within a limit of memory. Equal failures are merged. If the memory does not suffice, the client with the most events loses its
//! oldest ones. Pure: no clock or I/O.

use crate::period::{HOUR, MINUTE, Millis, floor};
use foldhash::quality::RandomState;
use jiff::Timestamp;
use skep_abi::DropReason;
use skep_reports::{FlowEvent, Peer, RefusalReport, Repetitions};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::hash::BuildHasher as _;

/// Maximum size of all entries, which is enough for about 2,000.
const MAX_BYTES: usize = 1 << 20;
/// Maximum age and number of the refusals in a report.
const REFUSALS: (Millis, usize) = (5 * MINUTE, 512);

/// Namespace and name of a workload, or the name of a node; empty for all other clients.
type Client = (String, String);

/// Events that differ only in time, figures and the client's port.
struct Entry {
    /// The first one as JSON, which has half the size.
    event: Box<[u8]>,
    /// Hash of what they have in common.
    identity: u64,
    is_refusal: bool,
    /// Whether [`EventLog::take`] has returned it.
    is_taken: bool,
    first: Timestamp,
    last: Timestamp,
    times: u64,
}

impl Entry {
    /// With the spare room that its list may have.
    fn bytes(&self) -> usize {
        2 * size_of::<Self>() + self.event.len()
    }

    fn event(&self) -> Option<FlowEvent> {
        let repeated = (self.times > 1)
            .then(|| Repetitions { times: self.times - 1, until: format!("{:.6}", self.last) });
        Some(FlowEvent { repeated, ..serde_json::from_slice(&self.event).ok()? })
    }
}

/// The events of a node, of a row in the archive, or of a response.
pub(crate) struct EventLog {
    /// Events are merged within the multiples of this time.
    window: Millis,
    max_bytes: usize,
    /// The oldest ones first.
    entries: HashMap<Client, VecDeque<Entry>>,
    bytes: usize,
    /// Numbers of events that were not kept, by the beginning of their window, with the time of the last one.
    omitted: BTreeMap<Millis, (u64, Timestamp)>,
    hasher: RandomState,
}

fn omission((count, last): (u64, Timestamp)) -> FlowEvent {
    FlowEvent::omission(format!("{last:.6}"), count)
}

impl EventLog {
    pub(crate) fn new(window: Millis) -> Self {
        let (entries, omitted, hasher) = Default::default();
        EventLog { window, max_bytes: MAX_BYTES, entries, bytes: 0, omitted, hasher }
    }

    /// For a response, which has more room and merges nothing.
    pub(crate) fn for_response() -> Self {
        EventLog { max_bytes: 8 * MAX_BYTES, ..Self::new(1) }
    }

    /// Keeps an event, which may have repetitions already.
    pub(crate) fn add(&mut self, event: &FlowEvent) {
        let (Ok(first), Ok(last)) = (event.at.parse(), event.until().parse::<Timestamp>()) else { return };
        if event.omitted > 0 {
            return self.omit(event.omitted, last);
        }
        let FlowEvent { kind, reason, policies, query, server, server_port, service, protocol, .. } = event;
        let was_repeated = kind == "failed" && event.retransmitted > 0;
        let what = (kind, reason, was_repeated, policies, &event.rule, query);
        let identity = self.hasher.hash_one((what, &event.client, server, server_port, service, protocol));
        let Peer { namespace, workload, node, .. } = &event.client;
        let entries = self.entries.entry((namespace.clone(), format!("{workload}{node}"))).or_default();
        let window = |at: Timestamp| floor(at.as_millisecond(), self.window);
        let near = entries
            .iter_mut()
            .rev()
            .take_while(|entry| !event.is_success() && window(entry.first) >= window(first));
        let mut open = near.filter(|entry| !entry.is_taken && window(entry.first) == window(first));
        if let Some(entry) = open.find(|entry| entry.identity == identity) {
            (entry.last, entry.times) = (entry.last.max(last), entry.times.saturating_add(event.times()));
            return;
        }
        let Ok(json) = serde_json::to_vec(event) else { return };
        let (is_refusal, times) = (reason == DropReason::Policy.name(), event.times());
        let entry = Entry { event: json.into(), identity, is_refusal, is_taken: false, first, last, times };
        self.bytes += entry.bytes();
        entries.push_back(entry);
        while self.bytes > self.max_bytes && self.evict().is_some() {}
    }

    /// Removes the oldest entry of the client with the most.
    fn evict(&mut self) -> Option<()> {
        let rank =
            |entries: &VecDeque<Entry>| (entries.len(), Reverse(entries.front().map(|entry| entry.first)));
        let entries = self.entries.values_mut().max_by_key(|entries| rank(entries))?;
        let entry = entries.pop_front()?;
        entries.shrink_to(2 * entries.len());
        if entries.is_empty() {
            self.entries.retain(|_, entries| !entries.is_empty());
        }
        self.bytes -= entry.bytes();
        self.omit(if entry.is_taken { 0 } else { entry.times }, entry.last);
        Some(())
    }

    /// Counts events that were lost.
    pub(crate) fn omit(&mut self, events: u64, at: Timestamp) {
        if events > 0 {
            let window = floor(at.as_millisecond(), self.window.max(MINUTE));
            let (count, last) = self.omitted.entry(window).or_insert((0, at));
            (*count, *last) = (count.saturating_add(events), at.max(*last));
        }
    }

    /// Returns the events that began before a time, each only once. Refusals stay for [`EventLog::refusals`].
    pub(crate) fn take(&mut self, before: Millis) -> Vec<FlowEvent> {
        let mut events = Vec::new();
        for entry in self.entries.values_mut().flatten() {
            if !entry.is_taken && entry.first.as_millisecond() < before {
                entry.is_taken = true;
                events.extend(entry.event());
            }
        }
        let later = self.omitted.split_off(&before);
        events.extend(std::mem::replace(&mut self.omitted, later).into_values().map(omission));
        events.sort_by(|a, b| a.at.cmp(&b.at));
        events
    }

    /// Removes what was taken and is not needed any more, and what is an hour before or after now.
    pub(crate) fn expire(&mut self, now: Millis) {
        self.omitted.retain(|window, _| (now - window).abs() <= HOUR);
        self.entries.retain(|_, entries| {
            entries.retain(|entry| {
                let age = (now - entry.last.as_millisecond()).abs();
                if entry.is_taken { entry.is_refusal && age <= REFUSALS.0 } else { age <= HOUR }
            });
            entries.shrink_to(2 * entries.len());
            !entries.is_empty()
        });
        self.bytes = self.entries.values().flatten().map(Entry::bytes).sum();
    }

    /// The events that were not taken.
    pub(crate) fn events(&self) -> impl Iterator<Item = FlowEvent> {
        let entries = self.entries.values().flatten().filter(|entry| !entry.is_taken);
        entries.filter_map(Entry::event).chain(self.omitted.values().copied().map(omission))
    }

    /// All events in the order of time, and one for all that are missing.
    pub(crate) fn into_events(mut self) -> Vec<FlowEvent> {
        let omitted = std::mem::take(&mut self.omitted).into_values();
        let omitted = omitted.reduce(|(sum, _), (count, last)| (sum.saturating_add(count), last));
        self.take(Millis::MAX).into_iter().chain(omitted.map(omission)).collect()
    }

    /// What network policies have refused lately, the latest first.
    pub(crate) fn refusals(&self, now: Timestamp) -> Vec<RefusalReport> {
        let (max_age, limit) = REFUSALS;
        let is_wanted = |entry: &&Entry| {
            entry.is_refusal && now.as_millisecond() - entry.last.as_millisecond() <= max_age
        };
        let mut entries: Vec<&Entry> = self.entries.values().flatten().filter(is_wanted).collect();
        entries.sort_by_key(|entry| Reverse(entry.last));
        let mut seen = HashSet::new();
        let report = |entry: &Entry| {
            let event = entry.event()?;
            let is_reported = event.is_reported();
            let FlowEvent { client, server, server_port: port, protocol, policies, .. } = event;
            let idle_seconds = now.duration_since(entry.last).as_secs_f64().max(0.0);
            let is_new = seen.insert((
                client.address.clone(),
                server.address.clone(),
                port,
                protocol.clone(),
                is_reported,
            ));
            is_new.then_some(RefusalReport {
                client,
                server,
                port,
                protocol,
                policies,
                idle_seconds,
                is_reported,
            })
        };
        entries.into_iter().filter_map(report).take(limit).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    /// Adds a packet of a workload that the policy with this name has dropped.
    fn add(log: &mut EventLog, second: i64, workload: &str, server_port: u16, policy: &str) {
        log.add(&FlowEvent {
            at: format!("{:.6}", at(second)),
            kind: "dropped".into(),
            client: Peer { address: workload.into(), workload: workload.into(), ..Peer::default() },
            client_port: second as u16,
            server_port,
            reason: "policy".into(),
            policies: vec![policy.into()],
            ..FlowEvent::default()
        });
    }

    #[test]
    fn equal_events_of_a_minute_are_merged_and_taken_once() {
        let mut log = EventLog::new(MINUTE);
        (0..100).for_each(|second| add(&mut log, second, "web", 80, "a"));
        add(&mut log, 30, "web", 81, "a");
        let times = |events: Vec<FlowEvent>| Vec::from_iter(events.iter().map(FlowEvent::times));
        assert_eq!(times(log.take(MINUTE)), [60, 1]);
        add(&mut log, 59, "web", 80, "a");
        let rest = log.take(2 * MINUTE);
        assert_eq!(rest[1].until(), "1970-01-01T00:01:39.000000Z");
        assert_eq!((times(rest), log.events().count()), (vec![1, 40], 0));
        log.expire(2 * MINUTE);
        assert_eq!(log.refusals(at(120)).len(), 2);
        log.expire(7 * MINUTE);
        assert_eq!((log.bytes, log.entries.len()), (0, 0));
    }

    #[test]
    fn a_noisy_client_displaces_only_its_own_events_and_losses_are_counted() {
        let mut log = EventLog::new(MINUTE);
        add(&mut log, 0, "quiet", 80, "a");
        let policy = "a".repeat(4000);
        (0..1000).for_each(|port| add(&mut log, 100, "noisy", port, &policy));
        log.omit(7, at(1));
        assert!((MAX_BYTES * 9 / 10..=MAX_BYTES).contains(&log.bytes));
        let events = log.into_events();
        let omitted: u64 = events.iter().map(|event| event.omitted).sum();
        assert_eq!((&*events[0].client.address, events.len() as u64 - 1 + omitted), ("quiet", 1008));
    }

    #[test]
    fn a_refusal_names_the_latest_policy() {
        let mut log = EventLog::new(MINUTE);
        for (second, port, policy) in [(0, 81, "old"), (380, 80, "first"), (390, 80, "second")] {
            add(&mut log, second, "web", port, policy);
        }
        log.add(&FlowEvent { at: at(390).to_string(), reason: "no_backend".into(), ..FlowEvent::default() });
        let [refusal] = &log.refusals(at(400))[..] else { panic!("not one refusal") };
        assert_eq!((refusal.port, refusal.policies[0].as_str(), refusal.idle_seconds), (80, "second", 10.0));
    }
}
