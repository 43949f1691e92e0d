//! Reviews of access.

use crate::tests::secure::{ROOT, secure};
use serde_json::json;

#[tokio::test]
async fn local_review_is_limited_to_the_namespace_of_its_path() {
    let test_server = secure().await;
    let path = "/apis/authorization.k8s.io/v1/namespaces/d/localsubjectaccessreviews";
    for (metadata, namespace, code) in [
        (json!({}), "d", 201),
        (json!({"namespace": "d"}), "d", 201),
        (json!({}), "default", 422),
        (json!({"namespace": "default"}), "default", 400),
    ] {
        let attributes = json!({"namespace": namespace, "verb": "get", "resource": "pods"});
        let spec = json!({"user": "jane", "resourceAttributes": attributes});
        let review = json!({"metadata": metadata, "spec": spec});
        let (found, why) = test_server.write(ROOT, "POST", path, review.clone()).await;
        assert_eq!(found, code, "{review}: {why}");
    }
}
