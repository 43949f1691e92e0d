//! EventRateLimit: one namespace cannot fill the store with events.

use super::is;
use parking_lot::Mutex;
use skep_object::Status;
use skep_registry::hooks::WriteRequest;
use skep_registry::throttle::Throttle;
use std::collections::HashMap;
use tokio::time::Instant;

/// Writes of events a second in each namespace, on average.
const RATE: f64 = 50.0;
/// Writes of events at once after a pause.
const BURST: u32 = 500;

/// The recent writes by namespace, on this server.
#[derive(Default)]
pub(crate) struct EventRate(Mutex<HashMap<String, Throttle>>);

impl EventRate {
    /// Counts the write of an event; 429 if its namespace has too many.
    pub(crate) fn check(&self, request: &WriteRequest<'_>) -> Result<(), Status> {
        let is_event = is(request, "", "events") || is(request, "events.k8s.io", "events");
        if !is_event || request.dry_run || self.take(request.namespace, Instant::now()) {
            return Ok(());
        }
        let why = format!(
            "limit reached on type Namespace for key {}: the plugin EventRateLimit allows {RATE} events a second",
            request.namespace
        );
        Err(Status::too_many_requests(why, 0))
    }

    fn take(&self, namespace: &str, now: Instant) -> bool {
        let mut all = self.0.lock();
        // Only before the map would grow.
        if all.len() == all.capacity() && !all.contains_key(namespace) {
            all.retain(|_, throttle| !throttle.is_full(now));
        }
        all.entry(namespace.to_owned()).or_insert_with(|| Throttle::new(RATE, BURST, now)).take(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn namespaces_have_their_own_rates_and_quiet_ones_are_forgotten() {
        let (rate, now) = (EventRate::default(), Instant::now());
        let allowed = |namespace, now| (0..2 * BURST).filter(|_| rate.take(namespace, now)).count();
        assert_eq!((allowed("a", now), allowed("a", now), allowed("b", now)), (500, 0, 500));
        assert_eq!(allowed("a", now + Duration::from_secs(1)), 50, "refused writes do not count");
        for n in 0..1000 {
            assert!(rate.take(&n.to_string(), now + Duration::from_secs(60 + n)));
        }
        assert!(rate.0.lock().len() < 10);
    }
}
