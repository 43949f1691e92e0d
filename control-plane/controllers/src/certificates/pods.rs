//! Deletes old PodCertificateRequests. A node has read the certificate by then, or makes a new request.

use crate::Context;
use crate::runtime::{Key, Outcome, Queue, enqueue_objects, work};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use skep_client::{Client, DeleteOptions, Informer};
use skep_object::json::text;
use skep_views::collections::POD_CERTIFICATE_REQUESTS;
use std::time::Duration;

/// Name of the service account.
const NAME: &str = "podcertificaterequestcleaner";
/// The age at which a request is deleted, whether it was answered or not.
const MAX_AGE: SignedDuration = SignedDuration::from_mins(15);

/// Starts the cleaner.
pub(crate) fn start(context: &Context) {
    let client = context.client(NAME);
    context.when_served(POD_CERTIFICATE_REQUESTS, move |requests| {
        let queue = Queue::default();
        enqueue_objects(&requests, &queue);
        work(NAME, &queue, 1, move |key| {
            let (client, requests) = (client.clone(), requests.clone());
            async move { reconcile(&*client, &requests, &key).await }
        });
    });
}

/// How long a request is still kept; none if it is too old.
fn time_left(request: &Value, now: Timestamp) -> Option<Duration> {
    let created = text(request, "/metadata/creationTimestamp").parse().unwrap_or(now);
    Duration::try_from(MAX_AGE - now.duration_since(created)).ok().filter(|left| !left.is_zero())
}

async fn reconcile(client: &dyn Client, requests: &Informer, key: &Key) -> Outcome {
    let request = requests.get(&key.namespace, &key.name);
    let Some(request) = request.filter(|request| !request.meta().deleting()) else { return Ok(None) };
    if let Some(left) = time_left(&request.value(), Timestamp::now()) {
        return Ok(Some(left));
    }
    let options = DeleteOptions { uid: Some(request.meta().uid.to_string()), ..DeleteOptions::default() };
    match client.delete(&POD_CERTIFICATE_REQUESTS.item(&key.namespace, &key.name), &options).await {
        Err(status) if !status.is_not_found() => Err(status),
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_request_is_kept_for_fifteen_minutes() {
        let request = json!({"metadata": {"creationTimestamp": "2026-05-01T12:00:00Z"}});
        let left = |now: &str| time_left(&request, format!("2026-05-01T{now}Z").parse().unwrap());
        assert_eq!(left("12:14:00"), Some(Duration::from_secs(60)));
        assert_eq!((left("12:15:00"), left("13:00:00")), (None, None));
    }
}
