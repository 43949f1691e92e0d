//! How many seats a request needs: lists and the start of watches by the size of their objects, writes by the number of watchers
//! that get an event.

use skep_object::FieldSelector;
use skep_registry::request::{RequestInfo, is_true, param};
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// Expected duration of a request, which its queue is charged until the real one is known.
pub(super) const SERVICE: Duration = Duration::from_millis(3);
/// Maximum number of seats for a list.
const LIST_SEATS: u64 = 100;
/// Maximum number of seats for a write.
const WRITE_SEATS: u64 = 10;
/// Size of the objects that a list can read with one seat, in bytes.
const BYTES_PER_SEAT: u64 = 100_000;
/// A list from the cache has at most this many bytes in memory at a time.
const CACHED_BYTES: u64 = 1_000_000;
/// Number of watchers that one seat serves after a write.
const WATCHES_PER_SEAT: u64 = 10;
/// Time in which they are served.
const EVENT: Duration = Duration::from_millis(5);

/// The seats that a request occupies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Width {
    /// Number of seats while it is handled.
    pub(crate) initial: u32,
    /// Number of seats afterwards, while watchers are served.
    pub(crate) last: u32,
    /// How long it keeps its seats afterwards.
    pub(crate) lingering: Duration,
}

/// Seats multiplied by time, in nanoseconds.
pub(super) fn seat_time(seats: u32, time: Duration) -> i128 {
    i128::from(seats) * time.as_nanos() as i128
}

impl Width {
    /// One seat, and none afterwards.
    pub(crate) const ONE: Width = Width { initial: 1, last: 0, lingering: Duration::ZERO };

    /// The seats that it occupies all the time.
    pub(crate) fn seats(&self) -> u32 {
        self.initial.max(self.last)
    }

    /// The expected work.
    pub(super) fn work(&self) -> i128 {
        seat_time(self.initial, SERVICE) + seat_time(self.last, self.lingering)
    }

    /// The same work with at most `limit` seats at the end, which are kept longer instead.
    pub(super) fn within(self, limit: u32) -> Self {
        if self.last <= limit || limit == 0 {
            return self;
        }
        Width { last: limit, lingering: self.lingering * self.last / limit, ..self }
    }
}

/// The work of a request, before the limits of its priority level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Estimate {
    /// One seat.
    One,
    /// A list or watch with this many seats.
    List(u64),
    /// A write with this many watchers.
    Write(u64),
}

impl Estimate {
    /// The seats at a priority level that allows a request at most `most`; none if the level does not say.
    pub(super) fn width(self, most: Option<u32>) -> Width {
        let most = most.map_or(u64::MAX, |most| u64::from(most.max(1)));
        match self {
            Estimate::List(seats) => {
                Width { initial: seats.clamp(1, most.min(LIST_SEATS)) as u32, ..Width::ONE }
            }
            Estimate::Write(watchers) if watchers >= WATCHES_PER_SEAT => {
                let seats = watchers.div_ceil(WATCHES_PER_SEAT).min(u64::from(u32::MAX)) as u32;
                let width = Width { initial: 1, last: seats, lingering: EVENT };
                width.within(most.min(WRITE_SEATS) as u32)
            }
            Estimate::One | Estimate::Write(_) => Width::ONE,
        }
    }
}

/// The seats for a list or watch of a resource with `objects` objects of `bytes` bytes in all.
pub(crate) fn list_seats(info: &RequestInfo, query: &str, (objects, bytes): (u64, u64)) -> u64 {
    let text = |name: &str| param(query, name).unwrap_or_default();
    let (version, matching) = (text("resourceVersion"), text("resourceVersionMatch"));
    let has_version = !matches!(version.as_str(), "" | "0");
    let watches = info.verb == "watch";
    let starts_later = has_version && param(query, "sendInitialEvents").is_none_or(|send| !is_true(&send));
    if watches && starts_later || objects == 0 {
        return 1;
    }
    let limit = text("limit").parse::<u64>().ok().filter(|limit| *limit > 0);
    let is_exact = match matching.as_str() {
        "" => !text("continue").is_empty() || limit.is_some() && has_version,
        other => other != "NotOlderThan",
    };
    let from_cache = watches || !is_exact;
    let selects = !text("labelSelector").is_empty() || !text("fieldSelector").is_empty();
    let limit = limit.unwrap_or(objects).min(objects);
    let read = match info.name.is_empty() {
        false => 1,
        // Objects that are not selected must be read as well.
        true if selects && !from_cache => limit.max(objects / 2),
        true => limit,
    };
    let size = (u128::from(bytes) * u128::from(read) / u128::from(objects)) as u64;
    if from_cache { size.min(CACHED_BYTES).div_ceil(BYTES_PER_SEAT) } else { size.div_ceil(BYTES_PER_SEAT) }
}

/// Whether watchers get an event from a request.
fn causes_event(info: &RequestInfo) -> bool {
    match info.verb.as_str() {
        "create" => (info.resource.as_str(), info.subresource.as_str()) != ("serviceaccounts", "token"),
        verb => matches!(verb, "update" | "patch" | "delete"),
    }
}

/// The number of running watches by what they watch: a resource, a namespace of it, or one object.
#[derive(Default)]
pub(crate) struct WatchCounts {
    hasher: RandomState,
    /// By the hash of group, resource, namespace and name, which needs no copies of them.
    counts: HashMap<u64, u64>,
}

impl WatchCounts {
    fn key(&self, info: &RequestInfo, namespace: &str, name: &str) -> u64 {
        self.hasher.hash_one((&info.group, &info.resource, namespace, name))
    }

    /// Counts a watch; returns the key for [`WatchCounts::remove`]. A watch for the pods of one node is not counted, because few
    /// writes concern it.
    pub(super) fn add(&mut self, info: &RequestInfo) -> Option<u64> {
        let has_node =
            |selector: FieldSelector| selector.required("spec.nodeName").is_some_and(|node| !node.is_empty());
        if info.resource == "pods" && FieldSelector::parse(&info.fields).is_ok_and(has_node) {
            return None;
        }
        let key = self.key(info, &info.namespace, &info.name);
        *self.counts.entry(key).or_default() += 1;
        Some(key)
    }

    /// Removes a watch that has ended.
    pub(super) fn remove(&mut self, key: u64) {
        if let Some(count) = self.counts.get_mut(&key) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&key);
            }
        }
    }

    /// The work of a write.
    pub(super) fn write(&self, info: &RequestInfo) -> Estimate {
        if !causes_event(info) {
            return Estimate::One;
        }
        let count = |namespace: &str, name: &str| {
            self.counts.get(&self.key(info, namespace, name)).copied().unwrap_or(0)
        };
        let mut watchers = count("", "");
        if !info.namespace.is_empty() {
            watchers += count(&info.namespace, "");
        }
        if !info.name.is_empty() {
            watchers += count(&info.namespace, &info.name);
        }
        Estimate::Write(watchers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(method: &str, target: &str) -> (RequestInfo, String) {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        (RequestInfo::parse(method, path, query), query.to_owned())
    }

    #[test]
    fn lists_need_seats_by_the_size_of_their_objects() {
        // 10,000 objects of 4,000 bytes.
        let seats = |target: &str| {
            let (info, query) = request("GET", target);
            list_seats(&info, &query, (10_000, 40_000_000))
        };
        for (target, want) in [
            ("/api/v1/pods", 10),
            ("/api/v1/pods?limit=100", 4),
            ("/api/v1/pods?limit=-1", 10),
            ("/api/v1/pods?resourceVersion=0", 10),
            ("/api/v1/pods?fieldSelector=metadata.name%3Da", 1),
            ("/api/v1/pods?resourceVersion=7&resourceVersionMatch=Exact", 400),
            ("/api/v1/pods?continue=t&limit=100", 4),
            ("/api/v1/pods?continue=t&limit=100&labelSelector=a", 200),
            ("/api/v1/pods?watch=1", 10),
            ("/api/v1/pods?watch=1&resourceVersion=7", 1),
            ("/api/v1/pods?watch=1&resourceVersion=7&sendInitialEvents=true", 10),
        ] {
            assert_eq!(seats(target), want, "{target}");
        }
        let (info, query) = request("GET", "/api/v1/pods");
        assert_eq!(list_seats(&info, &query, (0, 0)), 1);
        assert_eq!(Estimate::List(400).width(None).seats(), 100);
        assert_eq!(Estimate::List(400).width(Some(8)).seats(), 8);
        assert_eq!(Estimate::List(0).width(Some(0)).seats(), 1);
    }

    #[test]
    fn writes_need_seats_by_the_number_of_watchers() {
        let mut watches = WatchCounts::default();
        let mut keys = Vec::new();
        for (target, count) in [
            ("/api/v1/pods?watch=1", 30),
            ("/api/v1/namespaces/a/pods?watch=1", 20),
            ("/api/v1/namespaces/b/pods?watch=1", 500),
            ("/api/v1/namespaces/a/pods?watch=1&fieldSelector=metadata.name%3Dp", 5),
            ("/api/v1/pods?watch=1&fieldSelector=spec.nodeName%3Dn", 1000),
        ] {
            keys.extend((0..count).filter_map(|_| watches.add(&request("GET", target).0)));
        }
        let estimate =
            |watches: &WatchCounts, method: &str, path: &str| watches.write(&request(method, path).0);
        let path = "/api/v1/namespaces/a/pods/p";
        assert_eq!(estimate(&watches, "PUT", path), Estimate::Write(55));
        assert_eq!(estimate(&watches, "POST", "/api/v1/namespaces/a/pods"), Estimate::Write(50));
        assert_eq!(estimate(&watches, "GET", path), Estimate::One);
        let token = "/api/v1/namespaces/a/serviceaccounts/s/token";
        assert_eq!(estimate(&watches, "POST", token), Estimate::One);
        keys.into_iter().for_each(|key| watches.remove(key));
        assert_eq!(estimate(&watches, "PUT", path), Estimate::Write(0));
        assert!(watches.counts.is_empty());

        assert_eq!(Estimate::Write(9).width(None), Width::ONE);
        let wide = Estimate::Write(55).width(None);
        assert_eq!(wide, Width { initial: 1, last: 6, lingering: EVENT });
        // Fewer seats are kept longer.
        let narrow = Estimate::Write(55).width(Some(2));
        assert_eq!((narrow.last, narrow.lingering), (2, 3 * EVENT));
        assert_eq!(narrow.work(), wide.work());
    }
}
