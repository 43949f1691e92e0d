//! Limits for clients, in memory of a fixed size: token buckets for requests, and the number of connections.

use parking_lot::Mutex;
use skep_routes::Key;
use skep_routes::table::RateLimit;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The buckets are in so many sets of [`WAYS`].
const SETS: usize = 8192;
const WAYS: usize = 8;
/// Clients share so many counters of connections, by a secret hash.
const COUNTERS: usize = 4096;

/// What counts as one client: an IPv4 address, or the /64 of an IPv6 address, all of which one machine can use.
fn client(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits() | u128::from(u64::MAX),
    }
}

/// A token bucket as one number: the time in nanoseconds at which it will be full.
#[derive(Clone, Copy, Default)]
struct Bucket {
    key: u64,
    full_at: u64,
}

/// The token buckets of all routes and clients. A new one replaces the one of its set that will be full first.
pub(crate) struct Buckets {
    hasher: RandomState,
    sets: Box<[Mutex<[Bucket; WAYS]>]>,
}

impl Default for Buckets {
    fn default() -> Self {
        Buckets { hasher: RandomState::new(), sets: (0..SETS).map(|_| Mutex::default()).collect() }
    }
}

impl Buckets {
    /// Takes a token at the time `now`, which counts from any fixed moment.
    ///
    /// # Errors
    /// With the time until the next token.
    pub(crate) fn take(
        &self,
        route: &Key,
        limit: &RateLimit,
        from: IpAddr,
        now: Duration,
    ) -> Result<(), Duration> {
        let key = self.hasher.hash_one((route, limit, limit.is_per_client.then(|| client(from))));
        let interval = u64::from(limit.seconds) * 1_000_000_000 / u64::from(limit.requests.max(1));
        let now = now.as_nanos() as u64;
        let mut set = self.sets[key as usize % SETS].lock();
        let Some(bucket) = set.iter_mut().min_by_key(|bucket| (bucket.key != key, bucket.full_at)) else {
            return Ok(());
        };
        let full_at = if bucket.key == key { bucket.full_at.max(now) } else { now }.saturating_add(interval);
        match (full_at - now).saturating_sub(interval.saturating_mul(limit.burst.into())) {
            0 => *bucket = Bucket { key, full_at },
            wait => return Err(Duration::from_nanos(wait)),
        }
        Ok(())
    }
}

/// Counts connections. The second half of the limit is reserved for clients that have few.
pub(crate) struct Admission {
    limit: u32,
    open: AtomicU32,
    hasher: RandomState,
    by_client: Box<[AtomicU32]>,
}

/// Counts a connection while it exists.
pub(crate) struct Slot(Arc<Admission>, usize);

impl Admission {
    pub(crate) fn new(limit: u32) -> Arc<Self> {
        let by_client = (0..COUNTERS).map(|_| AtomicU32::new(0)).collect();
        Arc::new(Admission { limit, open: AtomicU32::new(0), hasher: RandomState::new(), by_client })
    }

    pub(crate) fn open(&self) -> u32 {
        self.open.load(Relaxed)
    }

    /// Whether more than half of the limit is in use.
    pub(crate) fn is_crowded(&self) -> bool {
        self.open() > self.limit / 2
    }

    pub(crate) fn admit(self: &Arc<Self>, from: IpAddr) -> Option<Slot> {
        let counter = self.hasher.hash_one(client(from)) as usize % COUNTERS;
        let (own, all) = (self.by_client[counter].fetch_add(1, Relaxed), self.open.fetch_add(1, Relaxed));
        let slot = Slot(self.clone(), counter);
        (all < self.limit && (all < self.limit / 2 || own <= self.limit / 100)).then_some(slot)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.by_client[self.1].fetch_sub(1, Relaxed);
        self.0.open.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_routes::Kind;

    fn ipv4(number: u32) -> IpAddr {
        IpAddr::V4(number.into())
    }

    #[test]
    fn a_bucket_allows_its_burst_and_then_its_rate_even_among_very_many_clients() {
        let status = http::StatusCode::TOO_MANY_REQUESTS;
        let limit = RateLimit { requests: 2, seconds: 1, burst: 3, is_per_client: true, status };
        let (buckets, route) = (Buckets::default(), Kind::Ingress.key("n", "a"));
        let take = |from, millis| buckets.take(&route, &limit, from, Duration::from_millis(millis));
        let passed = |from, millis| (0..9).filter(|_| take(from, millis).is_ok()).count();
        assert_eq!((passed(ipv4(1), 0), take(ipv4(1), 100)), (3, Err(Duration::from_millis(400))));
        assert_eq!((passed(ipv4(1), 1000), passed(ipv4(1), 9000)), (2, 3));
        assert!((2..100_000).all(|other| take(ipv4(other), 9000).is_ok()));
        assert_eq!(passed(ipv4(1), 9000), 0);
        let in_network = |address: &str| passed(address.parse().unwrap(), 20_000);
        assert_eq!(["fd00::1", "fd00::2", "fd00:0:0:1::1"].map(in_network), [3, 0, 3]);
        assert!(buckets.take(&Kind::Ingress.key("n", "b"), &limit, ipv4(1), Duration::from_secs(9)).is_ok());
    }

    #[test]
    fn one_client_gets_half_of_the_connections_and_all_clients_the_limit() {
        let admission = Admission::new(200);
        let mut slots: Vec<Slot> = (0..300).filter_map(|_| admission.admit(ipv4(1))).collect();
        assert_eq!((slots.len(), admission.is_crowded()), (100, false));
        slots.extend((2..300).filter_map(|other| admission.admit(ipv4(other))));
        assert_eq!((admission.open(), admission.is_crowded()), (200, true));
        slots.clear();
        assert_eq!(admission.open(), 0);
    }
}
