//! Webhooks that an aggregated server serves. Their configuration names the Service of this server.

use super::*;
use skep_dial::webhook::{Target, Webhooks};

#[tokio::test]
async fn webhook_of_an_aggregated_server_is_called_by_the_service_of_this_one() {
    let cluster = Cluster::with_flunders().await;
    let services = Services::new(cluster.server.server.registry().caches().clone());
    let webhooks = Webhooks::new(services, dialer()).with_aggregator(cluster.aggregator.clone());
    let call = async |path: &str| {
        let service = json!({"namespace": "default", "name": "kubernetes", "path": path});
        let target = Target::read(&json!({"service": service})).unwrap();
        webhooks.call(&target, &json!({"kind": "AdmissionReview"}), Duration::from_secs(60)).await
    };
    let received = call("/apis/wardle.example.com/v1alpha1/reviews").await.unwrap();
    assert_eq!(
        received,
        json!({
            "method": "POST", "uri": "/apis/wardle.example.com/v1alpha1/reviews?timeout=60s",
            "body": "{\"kind\":\"AdmissionReview\"}", "host": ["api.d.svc:443"], "user": ["system:apiserver"],
            "groups": ["system:masters", "system:authenticated"], "extra": [], "authorization": [],
        })
    );
    let failed = call("/apis/other.example.com/v1/reviews").await.unwrap_err();
    assert_eq!(failed.to_string(), "the server could not find the requested resource");
}
