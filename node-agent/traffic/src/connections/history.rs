//! Failures and drops of the last hour, for `/skep/flows?since=`. Equal events of a minute are merged. If the memory does not suffice, the
//! client with the most events loses its oldest ones. Pure: no clock or I/O.

use jiff::{SignedDuration, Timestamp};
use skep_abi::DropReason;
use skep_reports::{FlowEvent, FlowHistory, RefusalReport, Repetitions};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};

/// Maximum age of events.
const MAX_AGE: SignedDuration = SignedDuration::from_hours(1);
/// Maximum size of all entries, which is enough for about 2,000.
const MAX_BYTES: usize = 1 << 20;
/// Maximum time between the first and the last event of an entry.
const MERGED: SignedDuration = SignedDuration::from_mins(1);
/// Maximum age and number of the refusals in a report.
const REFUSALS: (SignedDuration, usize) = (SignedDuration::from_mins(5), 512);

/// Namespace and name of a workload, or of a group such as all clients outside the cluster.
pub(super) type Client = (String, String);

/// Events that differ only in time, figures and the client's port.
struct Entry {
    /// The first one as JSON, which has half the size.
    event: Box<[u8]>,
    /// Hash of what they have in common.
    identity: u64,
    is_refusal: bool,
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

/// What a node keeps.
#[derive(Default)]
pub(super) struct History {
    /// Since when events are added; `None` while they cannot be read.
    pub(super) began: Option<Timestamp>,
    /// The oldest ones first.
    entries: HashMap<Client, VecDeque<Entry>>,
    bytes: usize,
    /// Numbers of events that were not kept, by minute, with the time of the last one.
    omitted: BTreeMap<i64, (u64, Timestamp)>,
    hasher: RandomState,
}

impl History {
    /// Keeps an event, which may have repetitions already.
    pub(super) fn add(&mut self, client: Client, event: &FlowEvent) {
        let (Ok(first), Ok(last)) = (event.at.parse(), event.until().parse::<Timestamp>()) else { return };
        if event.omitted > 0 {
            return self.omit(event.omitted, last);
        }
        let FlowEvent { kind, reason, policies, query, server, server_port, service, protocol, .. } = event;
        let was_repeated = kind == "failed" && event.retransmitted > 0;
        let what = (kind, reason, was_repeated, policies, &event.rule, query);
        let identity = self.hasher.hash_one((what, &event.client, server, server_port, service, protocol));
        let entries = self.entries.entry(client).or_default();
        let known = entries.iter_mut().rfind(|entry| entry.identity == identity);
        if let Some(entry) = known.filter(|entry| last.duration_since(entry.first).abs() < MERGED) {
            (entry.last, entry.times) = (entry.last.max(last), entry.times.saturating_add(event.times()));
            return;
        }
        let Ok(json) = serde_json::to_vec(event) else { return };
        let is_refusal = reason == DropReason::Policy.name();
        let entry = Entry { event: json.into(), identity, is_refusal, first, last, times: event.times() };
        self.bytes += entry.bytes();
        entries.push_back(entry);
        while self.bytes > MAX_BYTES && self.evict().is_some() {}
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
        self.omit(entry.times, entry.last);
        Some(())
    }

    /// Counts events that were lost.
    pub(super) fn omit(&mut self, events: u64, at: Timestamp) {
        if events > 0 {
            let (count, last) = self.omitted.entry(at.as_second() / 60).or_insert((0, at));
            (*count, *last) = (count.saturating_add(events), at.max(*last));
        }
    }

    /// Removes what is too old.
    pub(super) fn expire(&mut self, now: Timestamp) {
        let is_kept = |at: Timestamp| now.duration_since(at) <= MAX_AGE;
        self.omitted.retain(|_, (_, last)| is_kept(*last));
        self.entries.retain(|_, entries| {
            entries.retain(|entry| is_kept(entry.last));
            entries.shrink_to(2 * entries.len());
            !entries.is_empty()
        });
        self.bytes = self.entries.values().flatten().map(Entry::bytes).sum();
    }

    /// What has happened in this time before now, and what is merged with that.
    pub(super) fn report(&self, since: SignedDuration, now: Timestamp) -> FlowHistory {
        let is_wanted = |at: Timestamp| now.duration_since(at) <= since.min(MAX_AGE);
        let entries = self.entries.values().flatten().filter(|entry| is_wanted(entry.last));
        let omitted = self.omitted.values().copied().filter(|(_, last)| is_wanted(*last));
        let omitted = omitted.reduce(|(sum, _), (count, last)| (sum.saturating_add(count), last));
        let omission = omitted.map(|(count, last)| FlowEvent::omission(format!("{last:.6}"), count));
        let kept = self.began.map(|began| now.duration_since(began).min(MAX_AGE)).unwrap_or_default();
        FlowHistory {
            events: entries.filter_map(Entry::event).chain(omission).collect(),
            kept_seconds: kept.as_secs().try_into().unwrap_or_default(),
            timeline: None,
        }
    }

    /// What network policies have refused lately, the latest first.
    pub(super) fn refusals(&self, now: Timestamp) -> Vec<RefusalReport> {
        let (max_age, limit) = REFUSALS;
        let is_wanted = |entry: &&Entry| entry.is_refusal && now.duration_since(entry.last) <= max_age;
        let mut entries: Vec<&Entry> = self.entries.values().flatten().filter(is_wanted).collect();
        entries.sort_by_key(|entry| Reverse(entry.last));
        let mut seen = HashSet::new();
        let report = |entry: &Entry| {
            let FlowEvent { client, server, server_port: port, protocol, policies, .. } = entry.event()?;
            let idle_seconds = now.duration_since(entry.last).as_secs_f64().max(0.0);
            let is_new =
                seen.insert((client.address.clone(), server.address.clone(), port, protocol.clone()));
            is_new.then_some(RefusalReport { client, server, port, protocol, policies, idle_seconds })
        };
        entries.into_iter().filter_map(report).take(limit).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_reports::Peer;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    /// Adds a packet of a workload that the policy with this name has dropped.
    fn add(history: &mut History, second: i64, workload: &str, server_port: u16, policy: &str) {
        let event = FlowEvent {
            at: format!("{:.6}", at(second)),
            kind: "dropped".into(),
            client: Peer { address: workload.into(), ..Peer::default() },
            client_port: second as u16,
            server_port,
            reason: "policy".into(),
            policies: vec![policy.into()],
            ..FlowEvent::default()
        };
        history.add((String::new(), workload.into()), &event);
    }

    /// The events of some seconds before another one, in the order of time.
    fn events(history: &History, seconds: i64, now: i64) -> Vec<FlowEvent> {
        let mut events = history.report(SignedDuration::from_secs(seconds), at(now)).events;
        events.sort_by_key(|event| event.at.clone());
        events
    }

    #[test]
    fn equal_events_of_a_minute_are_merged_and_kept_for_an_hour() {
        let mut history = History { began: Some(at(0)), ..History::default() };
        (0..100).for_each(|second| add(&mut history, second, "web", 80, "a"));
        add(&mut history, 30, "web", 81, "a");
        let times = |history: &History, seconds, now| -> Vec<u64> {
            events(history, seconds, now).iter().map(FlowEvent::times).collect()
        };
        assert_eq!(times(&history, 600, 100), [60, 1, 40]);
        assert_eq!(times(&history, 50, 100), [60, 40]);
        assert_eq!(events(&history, 1, 100)[0].until(), "1970-01-01T00:01:39.000000Z");
        assert_eq!([100, 9000].map(|now| history.report(MAX_AGE, at(now)).kept_seconds), [100, 3600]);
        assert_eq!(times(&history, 9000, 3660), [40]);
        history.expire(at(3700));
        assert_eq!((history.bytes, history.entries.len()), (0, 0));
    }

    #[test]
    fn a_noisy_client_displaces_only_its_own_events_and_losses_are_counted() {
        let mut history = History::default();
        add(&mut history, 0, "quiet", 80, "a");
        let policy = "a".repeat(4000);
        (0..1000).for_each(|port| add(&mut history, 100, "noisy", port, &policy));
        history.omit(7, at(1));
        assert!((MAX_BYTES * 9 / 10..=MAX_BYTES).contains(&history.bytes));
        let missing = |seconds| {
            let events = events(&history, seconds, 100);
            let omitted: u64 = events.iter().map(|event| event.omitted).sum();
            (events[0].client.address.clone(), events.len() as u64 - 1 + omitted)
        };
        assert_eq!([missing(100), missing(10)], [("quiet".to_owned(), 1008), ("noisy".to_owned(), 1000)]);
    }

    #[test]
    fn a_refusal_names_the_latest_policy() {
        let mut history = History::default();
        for (second, port, policy) in [(0, 81, "old"), (380, 80, "first"), (390, 80, "second")] {
            add(&mut history, second, "web", port, policy);
        }
        let other =
            FlowEvent { at: at(390).to_string(), reason: "no_backend".into(), ..FlowEvent::default() };
        history.add(Client::default(), &other);
        let [refusal] = &history.refusals(at(400))[..] else { panic!("not one refusal") };
        assert_eq!((refusal.port, refusal.policies[0].as_str(), refusal.idle_seconds), (80, "second", 10.0));
    }
}
