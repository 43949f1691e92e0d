//! Pod Security admission.

use crate::tests::secure::{ROOT, secure};
use serde_json::{Value, json};
use skep_registry::annotations::AuditAnnotations;

const ENFORCED: &str = "pod-security.kubernetes.io/enforce-policy";
const VIOLATIONS: &str = "pod-security.kubernetes.io/audit-violations";

#[tokio::test]
async fn violations_are_annotated_for_the_audit_log() {
    let test_server = secure().await;
    let containers = json!([{"name": "c", "image": "i", "securityContext": {"privileged": true}}]);
    let labels = json!({"app": "web"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": containers}});
    let spec = json!({"selector": {"matchLabels": labels}, "template": template});
    let deployment = json!({"metadata": {"name": "web"}, "spec": spec});
    let pod = |name: &str| json!({"metadata": {"name": name}, "spec": {"containers": containers}});
    let (pods, deployments) = ("/api/v1/namespaces/d/pods", "/apis/apps/v1/namespaces/d/deployments");
    let annotated = async |path: &str, body: &Value, code: u16| {
        let annotations = AuditAnnotations::default();
        let answer = annotations.collect(test_server.send(ROOT, "POST", path, body)).await;
        assert_eq!(answer.code, code, "{}", answer.body);
        annotations.take()
    };
    let enforced = |level: &str| (ENFORCED.to_owned(), level.to_owned());
    assert_eq!(annotated(pods, &pod("a"), 201).await, [enforced("privileged:latest")]);

    let label = async |mode: &str| {
        let labels = json!({format!("pod-security.kubernetes.io/{mode}"): "baseline"});
        let patch = json!({"metadata": {"labels": labels}});
        assert_eq!(test_server.write(ROOT, "PATCH", "/api/v1/namespaces/d", patch).await.0, 200);
    };
    label("audit").await;
    let why = "would violate PodSecurity \"baseline:latest\": privileged (container \"c\" must not set \
               securityContext.privileged=true)";
    let violation = (VIOLATIONS.to_owned(), why.to_owned());
    let both = |level: &str| [violation.clone(), enforced(level)];
    assert_eq!(annotated(pods, &pod("b"), 201).await, both("privileged:latest"));
    assert_eq!(annotated(deployments, &deployment, 201).await, std::slice::from_ref(&violation));
    label("enforce").await;
    assert_eq!(annotated(pods, &pod("c"), 403).await, both("baseline:latest"));
}
