//! Deletes objects at the end of their lifetime.
//!
//! The wall clock may be ahead, so an object ages by the monotonic clock while this leader sees it. Its age before that counts only once
//! the wall clock has settled.

use crate::reconcile::{ignore_races, work_with};
use crate::runtime::{Key, Outcome, Queue, enqueue_objects};
use jiff::Timestamp;
use parking_lot::Mutex;
use skep_base::clock;
use skep_client::{Client, Collection, DeleteOptions, Informer, Propagation};
use skep_object::Object;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// When the lifetime of an object has begun, and its length; none if the object is kept.
pub(crate) type Lifetime = Option<(Timestamp, Duration)>;

/// The expiry of one resource.
pub(crate) struct Expiry {
    pub(crate) client: Arc<dyn Client>,
    pub(crate) collection: Collection,
    pub(crate) objects: Informer,
    pub(crate) lifetime: fn(&Arc<Object>) -> Lifetime,
    pub(crate) propagation: Option<Propagation>,
}

/// A lifetime, and both clocks when it was first seen.
struct AgeTimer {
    uid: Box<str>,
    begin: Timestamp,
    instant: Instant,
    time: Timestamp,
}

impl AgeTimer {
    /// `settled` is the time by the wall clock, if that has settled.
    fn age(&self, settled: Option<Timestamp>) -> Duration {
        let age_at =
            |time: Timestamp| Duration::try_from(time.duration_since(self.begin)).unwrap_or_default();
        let watched = self.instant.elapsed();
        settled.map_or(watched, |now| age_at(now).clamp(watched, watched + age_at(self.time)))
    }
}

impl Expiry {
    /// Starts the controller, with the name of its queue.
    pub(crate) fn start(self, name: &'static str) {
        // The hour counts from the first call.
        clock::is_settled();
        let queue = Queue::default();
        enqueue_objects(&self.objects, &queue);
        let shared = Arc::new((self, Mutex::default()));
        work_with(name, &queue, 1, &shared, |it, key| async move { it.0.reconcile(&it.1, &key).await });
    }

    async fn reconcile(&self, all: &Mutex<HashMap<Key, AgeTimer>>, key: &Key) -> Outcome {
        let before = all.lock().remove(key);
        let object = self.objects.get(&key.namespace, &key.name);
        let Some(object) = object.filter(|object| !object.meta().deleting()) else { return Ok(None) };
        let Some((begin, length)) = (self.lifetime)(&object) else { return Ok(None) };
        let (uid, time) = (&object.meta().uid, Timestamp::now());
        let seen = before.filter(|seen| (&seen.uid, seen.begin) == (uid, begin));
        let seen =
            seen.unwrap_or_else(|| AgeTimer { uid: uid.clone(), begin, instant: Instant::now(), time });
        let left = length.saturating_sub(seen.age(clock::is_settled().then_some(time)));
        all.lock().insert(key.clone(), seen);
        if !left.is_zero() {
            // The queue shortens long delays, so the settling of the clock is noticed.
            return Ok(Some(left));
        }
        // The lifetime may have been raised meanwhile. The event of that change causes the next round.
        let (uid, revision) = (Some(uid.to_string()), Some(object.revision()));
        let options =
            DeleteOptions { uid, revision, propagation: self.propagation, ..DeleteOptions::default() };
        ignore_races(self.client.delete(&self.collection.item(&key.namespace, &key.name), &options).await)
            .map(|()| None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use serde_json::json;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test(start_paused = true)]
    async fn an_earlier_age_counts_only_as_far_as_both_readings_of_the_clock_show_it() {
        let at = |second| Timestamp::from_second(second).unwrap();
        for (first, now, age) in [
            (50, None, 10),
            (50, Some(60), 60),
            (50, Some(9000), 60),
            (9000, Some(60), 60),
            (-9000, Some(-8990), 10),
        ] {
            let seen = AgeTimer { uid: "".into(), begin: at(0), instant: Instant::now(), time: at(first) };
            tokio::time::advance(Duration::from_secs(10)).await;
            assert_eq!(seen.age(now.map(at)).as_secs(), age, "{first} {now:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn objects_get_their_whole_lifetime_under_a_clock_that_is_ahead() {
        let api = Api::start();
        let put = |name: &str, begin: i64| {
            api.put(
                "widgets",
                json!({"metadata": {"name": name, "namespace": "d", "uid": name}, "begin": begin}),
            )
        };
        put("ends", 0);
        put("renewed", 0);
        api.put("widgets", json!({"metadata": {"name": "leaving", "namespace": "d", "deletionTimestamp": "2026-01-01T00:00:00Z"}, "begin": 0}));
        Expiry {
            client: api.clone(),
            collection: Collection::core("widgets"),
            objects: api.informer("widgets").await,
            lifetime: |object| {
                Some((
                    Timestamp::from_second(object.value()["begin"].as_i64()?).ok()?,
                    Duration::from_secs(100),
                ))
            },
            propagation: None,
        }
        .start("test");
        for (step, left) in ["ends leaving renewed", "leaving renewed", "leaving"].into_iter().enumerate() {
            tokio::time::sleep(Duration::from_secs(90)).await;
            assert_eq!(api.names("widgets").join(" "), left);
            if step == 0 {
                put("renewed", 1);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_lifetime_is_looked_at_again_after_the_clock_has_settled() {
        static ROUNDS: AtomicUsize = AtomicUsize::new(0);
        let api = Api::start();
        api.put("widgets", json!({"metadata": {"name": "a"}}));
        let lifetime = |_: &Arc<Object>| {
            ROUNDS.fetch_add(1, Ordering::Relaxed);
            Some((Timestamp::UNIX_EPOCH, clock::SETTLING * 100))
        };
        let (collection, objects) = (Collection::core("widgets"), api.informer("widgets").await);
        Expiry { client: api, collection, objects, lifetime, propagation: None }.start("test");
        for _ in 0..2 {
            tokio::time::sleep(clock::SETTLING).await;
            assert!(ROUNDS.swap(0, Ordering::Relaxed) > 0);
        }
    }
}
