//! Deletes finished Jobs after `ttlSecondsAfterFinished`.

use crate::Context;
use crate::expiry::{Expiry, Lifetime};
use skep_client::Propagation;
use skep_views::JobObject;
use skep_views::collections::JOBS;
use std::time::Duration;

/// Starts the controller that deletes expired Jobs.
pub(crate) fn start(context: &Context) {
    let expiry = Expiry {
        client: context.client("ttl-after-finished-controller"),
        collection: JOBS,
        objects: context.informers.of(&JOBS),
        lifetime: |job| lifetime(&JobObject::new(job.clone())),
        propagation: Some(Propagation::Foreground),
    };
    expiry.start("ttl-after-finished");
}

/// A Job is kept if it has no limit or has not finished.
fn lifetime(job: &JobObject) -> Lifetime {
    let ttl = u64::try_from(job.spec.ttl_seconds_after_finished?).unwrap_or(0);
    Some((job.finished()?.last_transition_time?, Duration::from_secs(ttl)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn finished_jobs_are_deleted_after_their_ttl() {
        let end: jiff::Timestamp = "2026-01-01T00:00:30Z".parse().unwrap();
        let job = |ttl: Option<i64>, kind: &str| -> JobObject {
            serde_json::from_value(
                json!({"spec": {"ttlSecondsAfterFinished": ttl}, "status": {"conditions": [
                {"type": kind, "status": "True", "lastTransitionTime": "2026-01-01T00:00:30Z"}]}}),
            )
            .unwrap()
        };
        assert_eq!(lifetime(&job(None, "Complete")), None);
        assert_eq!(lifetime(&job(Some(0), "FailureTarget")), None);
        assert_eq!(lifetime(&job(Some(100), "Failed")), Some((end, Duration::from_secs(100))));
        assert_eq!(lifetime(&job(Some(0), "Complete")), Some((end, Duration::ZERO)));
    }
}
