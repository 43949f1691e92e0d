//! Pod Security admission.

use crate::tests::secure::{ROOT, SecureServer, secure, warnings};
use serde_json::{Value, json};
use skep_admission::{Configuration, Settings};
use skep_kinds::podsecurity::Level;
use skep_metrics::Exposition;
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

fn host_pod() -> Value {
    json!({"metadata": {"generateName": "p"}, "spec": {"hostPID": true, "containers": [{"name": "c", "image": "i"}]}})
}

/// The samples of the metrics of admission.
fn samples(server: &SecureServer) -> Vec<String> {
    let mut out = Exposition::default();
    server.server.registry().admission.expose(&mut out);
    out.into_text().lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
}

#[tokio::test]
async fn decisions_are_counted() {
    let (server, pods) = (secure().await, "/api/v1/namespaces/d/pods");
    server.make(pods, host_pod()).await;
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline", "pod-security.kubernetes.io/enforce-version": "v1.999"});
    let patch = json!({"metadata": {"labels": labels}});
    assert_eq!(server.write(ROOT, "PATCH", "/api/v1/namespaces/d", patch).await.0, 200);
    assert_eq!(server.write(ROOT, "POST", pods, host_pod()).await.0, 403);
    let sample = |decision: &str, level: &str, version: &str| {
        format!(
            "pod_security_evaluations_total{{decision=\"{decision}\",mode=\"enforce\",policy_level=\"{level}\",\
             policy_version=\"{version}\",request_operation=\"create\",resource=\"pod\",subresource=\"\"}} 1"
        )
    };
    assert_eq!(
        samples(&server),
        [
            sample("allow", "privileged", "latest"),
            sample("deny", "baseline", "future"),
            r#"pod_security_exemptions_total{request_operation="create",resource="pod",subresource=""} 0"#
                .to_owned()
        ]
    );
}

/// Settings with this configuration of Pod Security.
fn configured(defaults: Value, exemptions: Value) -> Settings {
    let own = json!({
        "apiVersion": "pod-security.admission.config.k8s.io/v1", "kind": "PodSecurityConfiguration",
        "defaults": defaults, "exemptions": exemptions,
    });
    let file = json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AdmissionConfiguration",
        "plugins": [{"name": "PodSecurity", "configuration": own}],
    });
    let configuration = Configuration::parse(file.to_string().as_bytes(), std::path::Path::new("")).unwrap();
    Settings { configuration, ..Settings::default() }
}

#[tokio::test]
async fn configured_defaults_hold_where_no_label_or_stricter_setting_does() {
    let pods = "/api/v1/namespaces/d/pods";
    let defaults = json!({"enforce": "baseline", "enforce-version": "v1.30", "warn": "restricted"});
    let settings = configured(defaults, json!({}));
    let mut server = secure().await;
    for (level, expected) in [(None, "baseline:v1.30"), (Some(Level::Restricted), "restricted:v1.30")] {
        server = server.with_admission(Settings { pod_security_default: level, ..settings.clone() });
        let (code, why) = server.write(ROOT, "POST", pods, host_pod()).await;
        assert!(code == 403 && why.contains(expected), "{why}");
    }
    let patch = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "privileged"}}});
    assert_eq!(server.write(ROOT, "PATCH", "/api/v1/namespaces/d", patch).await.0, 200);
    let answer = server.send(ROOT, "POST", pods, &host_pod()).await;
    assert_eq!(answer.code, 201);
    assert!(warnings(&answer).concat().contains("restricted:latest"));
}

#[tokio::test]
async fn exemptions_override_labels() {
    let (mut server, pods) = (secure().await, "/api/v1/namespaces/d/pods");
    let class = json!({"metadata": {"name": "sandbox"}, "handler": "sandbox"});
    server.make("/apis/node.k8s.io/v1/runtimeclasses", class).await;
    let patch = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "baseline"}}});
    assert_eq!(server.write(ROOT, "PATCH", "/api/v1/namespaces/d", patch).await.0, 200);
    let mut pod = host_pod();
    pod["spec"]["runtimeClassName"] = "sandbox".into();
    for (list, name) in [("usernames", "root"), ("namespaces", "d"), ("runtimeClasses", "sandbox")] {
        for (name, code) in [("other", 403), (name, 201)] {
            server = server.with_admission(configured(json!({}), json!({list: [name]})));
            assert_eq!(server.write(ROOT, "POST", pods, pod.clone()).await.0, code, "{list}: {name}");
        }
        let counted =
            r#"pod_security_exemptions_total{request_operation="create",resource="pod",subresource=""} 1"#;
        assert_eq!(samples(&server), [counted]);
    }
}
