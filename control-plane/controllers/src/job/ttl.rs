//! Deletes finished Jobs after `ttlSecondsAfterFinished`.

use crate::Context;
use crate::runtime::{Key, Outcome, Queue, enqueue_objects, work};
use jiff::Timestamp;
use skep_client::{Client, DeleteOptions, Informer, Propagation};
use skep_object::Status;
use skep_views::JobObject;
use skep_views::collections::JOBS;
use std::sync::Arc;
use std::time::Duration;

/// Starts the controller that deletes expired Jobs.
pub(crate) fn start(context: &Context) {
    let client = context.client("ttl-after-finished-controller");
    let informer = context.informers.of(&JOBS);
    let queue = Queue::default();
    enqueue_objects(&informer, &queue);
    work("ttl-after-finished", &queue, 1, move |key| {
        let (client, informer) = (client.clone(), informer.clone());
        async move { reconcile(&client, &informer, &key).await }
    });
}

/// The remaining time to live; `None` if the Job has no limit or has not finished.
fn expires_in(job: &JobObject, now: Timestamp) -> Option<Duration> {
    let ttl = u64::try_from(job.spec.ttl_seconds_after_finished?).unwrap_or(0);
    let finished_at = job.finished()?.last_transition_time?;
    let since = now.duration_since(finished_at);
    let since = if since.is_negative() { Duration::ZERO } else { since.unsigned_abs() };
    (!job.meta().deleting()).then(|| Duration::from_secs(ttl).saturating_sub(since))
}

async fn reconcile(client: &Arc<dyn Client>, informer: &Informer, key: &Key) -> Outcome {
    let Some(object) = informer.get(&key.namespace, &key.name) else { return Ok(None) };
    let due = |job: &JobObject| expires_in(job, Timestamp::now());
    match due(&JobObject::new(object)) {
        None => return Ok(None),
        Some(wait) if !wait.is_zero() => return Ok(Some(wait)),
        Some(_) => {}
    }
    // Read the current object, since its TTL may have been raised.
    let target = JOBS.item(&key.namespace, &key.name);
    let fresh = client.get(&target).await;
    let ignore_not_found = |status: Status| if status.is_not_found() { Ok(None) } else { Err(status) };
    let fresh = match fresh {
        Ok(fresh) => fresh,
        Err(status) => return ignore_not_found(status),
    };
    let wait = due(&JobObject::new(fresh.clone()));
    if wait.is_none_or(|wait| !wait.is_zero()) {
        return Ok(wait);
    }
    let options = DeleteOptions {
        uid: Some(fresh.meta().uid.to_string()),
        propagation: Some(Propagation::Foreground),
        ..DeleteOptions::default()
    };
    client.delete(&target, &options).await.map(|_| None).or_else(ignore_not_found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::set_meta;
    use serde_json::json;

    #[test]
    fn finished_jobs_are_deleted_after_their_ttl() {
        let now: Timestamp = "2026-01-01T00:01:00Z".parse().unwrap();
        let job = |ttl: Option<i64>, kind: &str| -> JobObject {
            serde_json::from_value(
                json!({"spec": {"ttlSecondsAfterFinished": ttl}, "status": {"conditions": [
                {"type": kind, "status": "True", "lastTransitionTime": "2026-01-01T00:00:30Z"}]}}),
            )
            .unwrap()
        };
        assert_eq!(expires_in(&job(None, "Complete"), now), None);
        assert_eq!(expires_in(&job(Some(0), "FailureTarget"), now), None);
        assert_eq!(expires_in(&job(Some(100), "Failed"), now), Some(Duration::from_secs(70)));
        assert_eq!(expires_in(&job(Some(30), "Complete"), now), Some(Duration::ZERO));
        assert_eq!(expires_in(&job(Some(0), "Complete"), now), Some(Duration::ZERO));
        let mut leaving = job(Some(0), "Complete");
        set_meta(&mut leaving, "deletionTimestamp", "2026-01-01T00:00:40Z");
        assert_eq!(expires_in(&leaving, now), None);
    }
}
