//! Authorization by webhooks that are real HTTPS servers.

use crate::tests::https::{HttpsServer, https_server};
use crate::tests::secure::{SecureServer, secure};
use serde_json::{Value, json};
use skep_auth::authz::rbac::Access;
use skep_auth::authz::{AuthorizationWebhookSettings, Opinion, Rbac, Settings};
use skep_cel::IdentityRules;
use skep_metrics::Exposition;
use skep_registry::hooks::{Authorizer, Decision};
use skep_registry::request::{RequestInfo, UserInfo};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// A webhook that allows and denies users by their names, and the number of its calls.
async fn webhook() -> (HttpsServer, Arc<AtomicUsize>) {
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = calls.clone();
    let server = https_server(move |_, review: Value| {
        counted.fetch_add(1, Ordering::Relaxed);
        let status = match review["spec"]["user"].as_str() {
            Some("allowed") => json!({"allowed": true, "reason": "on the list"}),
            Some("denied") => json!({"allowed": false, "denied": true, "reason": "on the other list"}),
            _ => json!({"allowed": false, "reason": "on no list"}),
        };
        let version = review["apiVersion"].clone();
        async move { json!({"apiVersion": version, "kind": "SubjectAccessReview", "status": status}) }
    })
    .await;
    (server, calls)
}

fn rbac(server: &SecureServer, settings: &Settings) -> Result<Rbac, String> {
    let rbac = Rbac::new(server.server.registry().caches().clone());
    rbac.with_settings(settings, Arc::new(IdentityRules)).map_err(|why| why.to_string())
}

/// Writes an AuthorizationConfiguration: a webhook with this failure policy before RBAC.
fn write(dir: &Path, failure_policy: &str, conditions: &[&str]) -> Settings {
    let conditions: Vec<Value> = conditions.iter().map(|text| json!({ "expression": text })).collect();
    let webhook = json!({
        "timeout": "3s", "subjectAccessReviewVersion": "v1", "matchConditionSubjectAccessReviewVersion": "v1",
        "failurePolicy": failure_policy, "matchConditions": conditions,
        "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": dir.join("webhook.yaml")},
    });
    let configuration = json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration",
        "authorizers": [
            {"type": "Webhook", "name": "hook", "webhook": webhook},
            {"type": "Node", "name": "node"},
            {"type": "RBAC", "name": "rbac"},
        ],
    });
    let path = dir.join("authorization.yaml");
    std::fs::write(&path, configuration.to_string()).unwrap();
    Settings { configuration: Some(path), webhook: None }
}

fn is_allowed(decision: &Decision) -> bool {
    matches!(decision, Decision::Allow(_))
}

async fn decision(rbac: &Rbac, user: &str, path: &str) -> Decision {
    rbac.authorize(&UserInfo::new(user, &[]), &RequestInfo::parse("GET", path, "")).await
}

#[tokio::test]
async fn webhook_allows_denies_or_leaves_the_decision_to_the_next() {
    let (server, (webhook, calls), dir) = (secure().await, webhook().await, tempfile::tempdir().unwrap());
    std::fs::write(dir.path().join("webhook.yaml"), webhook.kubeconfig("/authorize")).unwrap();
    let rbac = rbac(
        &server,
        &write(dir.path(), "Deny", &["has(request.resourceAttributes) || request.user != 'ann'"]),
    );
    let rbac = rbac.unwrap();
    let pods = "/api/v1/namespaces/d/pods";
    for _ in 0..2 {
        assert!(is_allowed(&decision(&rbac, "allowed", pods).await));
        // By default every authenticated user may read the version.
        assert_eq!(decision(&rbac, "denied", "/version").await, Decision::Deny("on the other list".into()));
        assert_eq!(decision(&rbac, "other", pods).await, Decision::Deny("on no list".into()));
        assert!(is_allowed(&decision(&rbac, "other", "/version").await));
    }
    assert_eq!(calls.load(Ordering::Relaxed), 4, "answers are cached");
    assert!(is_allowed(&decision(&rbac, "ann", "/version").await));
    let master = UserInfo::new("denied", &["system:masters"]);
    assert!(is_allowed(&rbac.authorize(&master, &RequestInfo::parse("GET", pods, "")).await));
    assert_eq!(
        calls.load(Ordering::Relaxed),
        4,
        "neither excluded requests nor those of masters reach the webhook"
    );

    let (_, errors) = rbac.listed_rules(&UserInfo::new("ann", &[]), "d");
    assert_eq!(errors, ["webhook authorizer does not support user rule resolution"]);
    let mut out = Exposition::default();
    rbac.expose(&mut out);
    let text = out.into_text();
    for sample in [
        r#"webhook_evaluations_total{name="hook",result="success"} 4"#,
        r#"decisions_total{decision="allowed",name="hook",type="Webhook"} 2"#,
        r#"decisions_total{decision="denied",name="hook",type="Webhook"} 2"#,
        r#"match_condition_exclusions_total{name="hook",type="Webhook"} 1"#,
    ] {
        assert!(text.contains(&format!("apiserver_authorization_{sample}\n")), "{text}");
    }
}

#[tokio::test]
async fn failure_policy_decides_when_the_webhook_is_down() {
    let (server, (webhook, _), dir) = (secure().await, webhook().await, tempfile::tempdir().unwrap());
    std::fs::write(dir.path().join("webhook.yaml"), webhook.kubeconfig("/authorize")).unwrap();
    webhook.stop().await;
    for (policy, allowed) in [("NoOpinion", true), ("Deny", false)] {
        let rbac = rbac(&server, &write(dir.path(), policy, &[])).unwrap();
        let decided = decision(&rbac, "ann", "/version").await;
        assert_eq!(is_allowed(&decided), allowed, "{policy}: {decided:?}");
        let (user, access) = (UserInfo::new("ann", &[]), Access::Path { verb: "get", path: "/metrics" });
        let verdict = rbac.verdict(&user, &access, "").await;
        assert_eq!(verdict.opinion == Opinion::Deny, !allowed);
        assert!(verdict.error.contains("authorization webhook \"hook\" failed"), "{}", verdict.error);
        let mut out = Exposition::default();
        rbac.expose(&mut out);
        let text = out.into_text();
        assert_eq!(text.contains("fail_open_total{name=\"hook\",result=\"error\"} 2\n"), allowed, "{text}");
    }
}

#[tokio::test]
async fn an_answer_that_is_not_json_is_not_asked_for_again() {
    let (server, dir) = (secure().await, tempfile::tempdir().unwrap());
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = calls.clone();
    let webhook = https_server(move |_, _| {
        counted.fetch_add(1, Ordering::Relaxed);
        std::future::ready(json!("<html>"))
    })
    .await;
    std::fs::write(dir.path().join("webhook.yaml"), webhook.kubeconfig("/authorize")).unwrap();
    let rbac = rbac(&server, &write(dir.path(), "Deny", &[])).unwrap();
    assert!(!is_allowed(&decision(&rbac, "ann", "/version").await));
    assert_eq!(calls.load(Ordering::Relaxed), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn code_that_cannot_wait_gets_the_same_decision() {
    let (server, (webhook, _), dir) = (secure().await, webhook().await, tempfile::tempdir().unwrap());
    let kubeconfig = dir.path().join("webhook.yaml");
    std::fs::write(&kubeconfig, webhook.kubeconfig("/authorize")).unwrap();
    let hook = |version: &str| AuthorizationWebhookSettings {
        kubeconfig: kubeconfig.clone(),
        version: version.to_owned(),
        authorized_ttl: Duration::ZERO,
        unauthorized_ttl: Duration::ZERO,
    };
    let settings = |version: &str| Settings { configuration: None, webhook: Some(hook(version)) };
    let by_flags = rbac(&server, &settings("v1beta1")).unwrap();
    let access = Access::Resource {
        verb: "get",
        group: "",
        resource: "secrets",
        subresource: "",
        namespace: "d",
        name: "s",
        fields: "",
        labels: "",
    };
    assert_eq!(by_flags.decide(&UserInfo::new("allowed", &[]), &access), Ok("on the list".to_owned()));
    assert_eq!(by_flags.decide(&UserInfo::new("other", &[]), &access), Err("on no list".to_owned()));
    let why = rbac(&server, &settings("v2")).err().unwrap();
    assert!(why.contains("unsupported webhook authorizer version \"v2\""), "{why}");
}

#[tokio::test]
async fn changed_file_applies_unless_it_is_invalid() {
    let (server, (webhook, _), dir) = (secure().await, webhook().await, tempfile::tempdir().unwrap());
    std::fs::write(dir.path().join("webhook.yaml"), webhook.kubeconfig("/authorize")).unwrap();
    let settings = write(dir.path(), "Deny", &[]);
    let rbac = rbac(&server, &settings).unwrap();
    let pods = "/api/v1/namespaces/d/pods";
    write(dir.path(), "Deny", &["request.usr == 'ann'"]);
    rbac.reload();
    assert!(is_allowed(&decision(&rbac, "allowed", pods).await), "an unknown field");
    let path = settings.configuration.unwrap();
    write(dir.path(), "Deny", &[]);
    let mut shorter: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    shorter["authorizers"].as_array_mut().unwrap().pop();
    std::fs::write(&path, shorter.to_string()).unwrap();
    rbac.reload();
    assert!(is_allowed(&decision(&rbac, "allowed", pods).await), "RBAC is missing");
    write(dir.path(), "Deny", &["request.user == 'ann'"]);
    rbac.reload();
    assert!(!is_allowed(&decision(&rbac, "allowed", pods).await), "the webhook is for ann alone");
}
