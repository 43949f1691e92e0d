//! Deletes old PodCertificateRequests. A node has read the certificate by then, or makes a new request.

use crate::Context;
use crate::expiry::{Expiry, Lifetime};
use serde_json::Value;
use skep_object::json::text;
use skep_views::collections::POD_CERTIFICATE_REQUESTS;
use std::time::Duration;

/// Name of the service account.
const NAME: &str = "podcertificaterequestcleaner";
/// The age at which a request is deleted, whether it was answered or not.
const MAX_AGE: Duration = Duration::from_secs(15 * 60);

/// Starts the cleaner.
pub(crate) fn start(context: &Context) {
    let client = context.client(NAME);
    context.when_served(POD_CERTIFICATE_REQUESTS, move |objects| {
        let collection = POD_CERTIFICATE_REQUESTS;
        Expiry { client, collection, objects, lifetime: |one| lifetime(&one.value()), propagation: None }
            .start(NAME);
    });
}

fn lifetime(request: &Value) -> Lifetime {
    Some((text(request, "/metadata/creationTimestamp").parse().ok()?, MAX_AGE))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_request_is_kept_for_fifteen_minutes() {
        let request = json!({"metadata": {"creationTimestamp": "2026-05-01T12:00:00Z"}});
        let (begin, length) = lifetime(&request).unwrap();
        assert_eq!((begin + length).to_string(), "2026-05-01T12:15:00Z");
    }
}
