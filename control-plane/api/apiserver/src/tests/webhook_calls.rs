//! Connections to webhooks.

use base64::Engine;
use serde_json::Value;
use serde_json::json;
use skep_dial::Services;
use skep_dial::webhook::*;

#[tokio::test]
async fn calls_share_a_connection_until_the_ca_bundle_changes() {
    let cluster = crate::tests::test_server().await;
    let services = Services::new(cluster.server.registry().caches().clone());
    let webhooks = Webhooks::new(services, crate::tests::dial::dialer());
    let server = crate::tests::https::https_server(|_, review| std::future::ready(review)).await;
    let mut config = server.client_config("/");
    let call = async |config: &Value| {
        let target = Target::read(config).unwrap();
        let answer = webhooks.call(&target, &json!({"kind": "AdmissionReview"}), TIMEOUT).await;
        assert_eq!(answer.unwrap()["kind"], "AdmissionReview");
        server.connections()
    };
    assert_eq!((call(&config).await, call(&config).await), (1, 1));
    let bundle = server.certificate().repeat(2);
    config["caBundle"] = base64::engine::general_purpose::STANDARD.encode(bundle).into();
    assert_eq!((call(&config).await, call(&config).await), (2, 2));
}
