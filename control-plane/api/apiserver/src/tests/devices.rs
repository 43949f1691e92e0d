//! ResourceClaims on a server with the real admission.

use super::secure::{ROOT, secure};
use serde_json::{Value, json};
use skep_object::device_claims::EXTENDED_CLAIM;

const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/d/resourceclaims";
const TEMPLATES: &str = "/apis/resource.k8s.io/v1/namespaces/d/resourceclaimtemplates";

fn spec(admin_access: bool, count: u64) -> Value {
    let exactly = json!({"deviceClassName": "gpu", "adminAccess": admin_access, "count": count});
    json!({"devices": {"requests": [{"name": "r", "exactly": exactly}]}})
}

#[tokio::test]
async fn admin_access_to_devices_needs_a_label_of_the_namespace() {
    let test_server = secure().await;
    let metadata = json!({"name": "c"});
    let claim = json!({"metadata": metadata, "spec": spec(true, 1)});
    let template = json!({"metadata": metadata, "spec": {"spec": spec(true, 1)}});
    let why = "spec.devices.requests[0].adminAccess: Forbidden: admin access to devices requires the \
               `resource.kubernetes.io/admin-access: true` label on the containing namespace";
    for (path, kind, object) in
        [(CLAIMS, "ResourceClaim", &claim), (TEMPLATES, "ResourceClaimTemplate", &template)]
    {
        let refused = test_server.write(ROOT, "POST", path, object.clone()).await;
        let message = format!("{kind}.resource.k8s.io \"c\" is invalid: {why}");
        assert_eq!(refused, (422, message));
    }
    let mut plain =
        test_server.make(CLAIMS, json!({"metadata": {"name": "plain"}, "spec": spec(false, 1)})).await;
    let result = json!({"request": "r", "driver": "d", "pool": "p", "device": "0", "adminAccess": true});
    plain["status"] = json!({"allocation": {"devices": {"results": [result]}}});
    let status = format!("{CLAIMS}/plain/status");
    let refused = test_server.write(ROOT, "PUT", &status, plain.clone()).await;
    assert!(refused.1.contains("status.allocation.devices.results[0].adminAccess: Forbidden"), "{refused:?}");
    let label = json!({"metadata": {"labels": {"resource.kubernetes.io/admin-access": "true"}}});
    assert_eq!(test_server.write(ROOT, "PATCH", "/api/v1/namespaces/d", label).await.0, 200);
    test_server.make(CLAIMS, claim).await;
    test_server.make(TEMPLATES, template).await;
    assert_eq!(test_server.write(ROOT, "PUT", &status, plain).await.0, 200);
}

#[tokio::test]
async fn quotas_limit_the_devices_of_a_class() {
    const NAME: &str = "gpu.deviceclass.resource.k8s.io/devices";
    let test_server = secure().await;
    let quotas = "/api/v1/namespaces/d/resourcequotas";
    let hard = json!({NAME: "3"});
    let mut quota =
        test_server.make(quotas, json!({"metadata": {"name": "q"}, "spec": {"hard": hard}})).await;
    quota["status"] = json!({"hard": hard, "used": {NAME: "0"}});
    assert_eq!(test_server.write(ROOT, "PUT", &format!("{quotas}/q/status"), quota).await.0, 200);
    let claim = |name: &str| json!({"metadata": {"name": name}, "spec": spec(false, 2)});
    test_server.make(CLAIMS, claim("a")).await;
    let refused = test_server.write(ROOT, "POST", CLAIMS, claim("b")).await;
    let why = format!("exceeded quota: q, requested: {NAME}=2, used: {NAME}=2, limited: {NAME}=3");
    assert_eq!(refused, (403, format!("resourceclaims.resource.k8s.io \"b\" is forbidden: {why}")));
}

#[tokio::test]
async fn no_claim_gets_around_the_quota_of_an_extended_resource() {
    const CLASSES: &str = "/apis/resource.k8s.io/v1/deviceclasses";
    for resource in ["example.com/gpu", "deviceclass.resource.kubernetes.io/gpu"] {
        let (test_server, name) = (secure().await, format!("requests.{resource}"));
        let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "example.com/gpu"}});
        test_server.make(CLASSES, class).await;
        let (quotas, hard) = ("/api/v1/namespaces/d/resourcequotas", json!({&name: "3"}));
        let mut quota =
            test_server.make(quotas, json!({"metadata": {"name": "q"}, "spec": {"hard": hard}})).await;
        quota["status"] = json!({"hard": hard, "used": {&name: "0"}});
        assert_eq!(test_server.write(ROOT, "PUT", &format!("{quotas}/q/status"), quota).await.0, 200);
        let container = json!({"name": "c", "image": "i", "resources": {"limits": {resource: "2"}}});
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [container]}});
        let uid = test_server.make("/api/v1/namespaces/d/pods", pod).await["metadata"]["uid"].take();

        let claim = |name: &str, is_extended: bool, uid: &Value| {
            let owner =
                json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid, "controller": true});
            let annotations = json!({EXTENDED_CLAIM: is_extended.to_string()});
            let metadata = json!({"name": name, "annotations": annotations, "ownerReferences": [owner]});
            json!({"metadata": metadata, "spec": spec(false, 2)})
        };
        let refuses = async |claim: Value| {
            let (code, message) = test_server.write(ROOT, "POST", CLAIMS, claim).await;
            let why = format!("requested: {name}=2, used: {name}=2, limited: {name}=3");
            assert!(code == 403 && message.ends_with(&why), "{code} {message}");
        };
        refuses(claim("plain", false, &uid)).await;
        refuses(claim("of-another-pod", true, &json!("other"))).await;
        // The pod is charged for these devices.
        test_server.make(CLAIMS, claim("own", true, &uid)).await;
        refuses(claim("second", true, &uid)).await;
    }
}
