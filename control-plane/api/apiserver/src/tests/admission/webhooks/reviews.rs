//! Webhooks do not see reviews, on which other components depend.

use super::*;

#[tokio::test]
async fn a_webhook_for_all_resources_cannot_refuse_reviews() {
    let server = server().await;
    let hooks = Hooks::start(|_, _| json!({"allowed": false})).await;
    for step in ["mutating", "validating"] {
        let all = hooks.webhook(step, json!({"rules": [rule(&["*"], "*", &["*"])]}));
        configure(&server, step, "all", json!([all])).await;
    }
    let access = json!({"user": "ann", "nonResourceAttributes": {"verb": "get", "path": "/"}});
    server.make("/apis/authorization.k8s.io/v1/subjectaccessreviews", json!({"spec": access})).await;
    server.make("/apis/authentication.k8s.io/v1/tokenreviews", json!({"spec": {"token": "t"}})).await;
    server.make("/apis/authentication.k8s.io/v1/selfsubjectreviews", json!({})).await;
    assert_eq!(hooks.paths(), [""; 0]);
    assert_eq!(server.write(ROOT, "POST", CONFIG_MAPS, config_map("x", json!({}))).await.0, 400);
}
