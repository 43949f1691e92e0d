//! EventRateLimit: one namespace, user or source cannot fill the store with events.

use super::{is, text};
use crate::configuration::{EventLimit, LimitType};
use parking_lot::Mutex;
use serde_json::Value;
use skep_object::Status;
use skep_registry::hooks::WriteRequest;
use skep_registry::throttle::Throttle;
use std::collections::HashMap;
use std::hash::BuildHasher;
use tokio::time::Instant;

/// The limit of a server without a configuration.
const DEFAULT: EventLimit = EventLimit { of: LimitType::Namespace, rate: 50, burst: 500 };

/// The recent writes on this server, by a hash of limit and key: clients choose the length of some keys.
#[derive(Default)]
pub(crate) struct EventRate(Mutex<HashMap<u64, Throttle>>);

/// What an event has in common with all that share a limit.
fn key_of(of: LimitType, request: &WriteRequest<'_>, event: &Value) -> String {
    match of {
        LimitType::Server => String::new(),
        LimitType::Namespace => request.namespace.to_owned(),
        LimitType::User => request.user.name.clone(),
        LimitType::SourceAndObject => {
            let either = |core: &str, newer: &str| event.get(core).unwrap_or(&event[newer]);
            let (source, object) =
                (either("source", "deprecatedSource"), either("involvedObject", "regarding"));
            let source = ["component", "host"].map(|field| text(source, field));
            let object = ["kind", "namespace", "name", "uid", "apiVersion"].map(|field| text(object, field));
            source.concat() + object.concat().as_str()
        }
    }
}

impl EventRate {
    /// Counts the write of an event against each limit; 429 if it exceeds one.
    pub(crate) fn check(
        &self,
        request: &WriteRequest<'_>,
        event: &Value,
        limits: &[EventLimit],
    ) -> Result<(), Status> {
        let is_event = is(request, "", "events") || is(request, "events.k8s.io", "events");
        if !is_event || request.dry_run {
            return Ok(());
        }
        let limits: &[EventLimit] = if limits.is_empty() { &[DEFAULT] } else { limits };
        let (now, mut result) = (Instant::now(), Ok(()));
        for limit in limits {
            let key = key_of(limit.of, request, event);
            if !self.take(limit, &key, now) {
                let why = format!(
                    "limit reached on type {:?} for key {key}: the plugin EventRateLimit allows {} events a second",
                    limit.of, limit.rate
                );
                result = Err(Status::too_many_requests(why, 0));
            }
        }
        result
    }

    fn take(&self, limit: &EventLimit, key: &str, now: Instant) -> bool {
        let mut all = self.0.lock();
        let key = all.hasher().hash_one((limit, key));
        // Only before the map would grow.
        if all.len() == all.capacity() && !all.contains_key(&key) {
            all.retain(|_, throttle| !throttle.is_full(now));
        }
        all.entry(key).or_insert_with(|| Throttle::new(limit.rate.into(), limit.burst, now)).take(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn namespaces_have_their_own_rates_and_quiet_ones_are_forgotten() {
        let (rate, now) = (EventRate::default(), Instant::now());
        let allowed =
            |namespace, now| (0..2 * DEFAULT.burst).filter(|_| rate.take(&DEFAULT, namespace, now)).count();
        assert_eq!((allowed("a", now), allowed("a", now), allowed("b", now)), (500, 0, 500));
        assert_eq!(allowed("a", now + Duration::from_secs(1)), 50, "refused writes do not count");
        for n in 0..1000 {
            assert!(rate.take(&DEFAULT, &n.to_string(), now + Duration::from_secs(60 + n)));
        }
        assert!(rate.0.lock().len() < 10);
    }

    #[test]
    fn limits_with_the_same_key_count_apart() {
        let (rate, now) = (EventRate::default(), Instant::now());
        let [user, namespace] =
            [LimitType::User, LimitType::Namespace].map(|of| EventLimit { of, rate: 1, burst: 1 });
        assert_eq!([user, namespace, user].map(|limit| rate.take(&limit, "a", now)), [true, true, false]);
    }
}
