//! Limits for clients, in memory of a fixed size: token buckets for requests, and the number of connections.

pub(crate) use skep_base::admission::{Admission, Slot};

use parking_lot::Mutex;
use skep_base::admission::client;
use skep_routes::Key;
use skep_routes::table::RateLimit;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::time::Duration;

/// The buckets are in so many sets of [`WAYS`].
const SETS: usize = 8192;
const WAYS: usize = 8;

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
}
