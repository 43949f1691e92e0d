//! Denials, failed calls and warnings.

use super::*;
use crate::tests::secure::warnings;
use tokio::net::TcpSocket;

/// A port on which nothing listens, and the socket that reserves it.
fn closed_port() -> (TcpSocket, u16) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let port = socket.local_addr().unwrap().port();
    (socket, port)
}

#[tokio::test]
async fn denial_has_the_webhooks_code_message_and_warnings() {
    let server = server().await;
    let hooks = Hooks::start(|path, _| match path {
        "/deny" => {
            json!({"allowed": false, "status": {"code": 409, "message": "no"}, "warnings": ["last time"]})
        }
        _ => json!({"allowed": true, "warnings": ["careful", "old"]}),
    })
    .await;
    configure(&server, "validating", "warn", json!([hooks.webhook("warn", json!({}))])).await;
    let allowed = server.send(ROOT, "POST", CONFIG_MAPS, &config_map("a", json!({}))).await;
    assert_eq!(
        (allowed.code, warnings(&allowed)),
        (201, vec!["299 - \"careful\"".into(), "299 - \"old\"".into()])
    );

    configure(&server, "mutating", "deny", json!([hooks.webhook("deny", json!({}))])).await;
    let path = format!("{CONFIG_MAPS}/a");
    for (method, path) in [("POST", CONFIG_MAPS), ("PATCH", path.as_str()), ("DELETE", path.as_str())] {
        let body = if method == "DELETE" { Value::Null } else { config_map("a", json!({"x": "y"})) };
        let denied = server.send(ROOT, method, path, &body).await;
        assert_eq!(denied.code, 409, "{method}: {}", denied.body);
        assert_eq!(denied.body["message"], "admission webhook \"deny.example.com\" denied the request: no");
        assert_eq!(warnings(&denied)[0], "299 - \"last time\"", "{method}");
    }
    let metrics = server.server.metrics().text();
    let of = "error_type=\"no_error\",name=\"deny.example.com\",operation=\"DELETE\",rejection_code=\"409\",type=\"admit\"";
    assert!(
        metrics.contains(&format!("apiserver_admission_webhook_rejection_count{{{of}}} 1\n")),
        "{metrics}"
    );
}

#[tokio::test]
async fn failure_policy_decides_when_the_webhook_is_down() {
    let server = server().await;
    let (_reserved, port) = closed_port();
    let client = json!({"url": format!("https://127.0.0.1:{port}/x")});
    let down = |name, policy| webhook(name, client.clone(), json!({"failurePolicy": policy}));
    configure(&server, "validating", "ignored", json!([down("ignored", "Ignore")])).await;
    assert_eq!(server.write(ROOT, "POST", CONFIG_MAPS, config_map("a", json!({}))).await.0, 201);
    configure(&server, "mutating", "required", json!([down("required", "Fail")])).await;
    let expected = format!(
        "Internal error occurred: failed calling webhook \"required.example.com\": failed to call webhook: \
         Post \"https://127.0.0.1:{port}/x?timeout=10s\": dial tcp 127.0.0.1:{port}: connect: connection refused"
    );
    let failed = server.write(ROOT, "POST", CONFIG_MAPS, config_map("b", json!({}))).await;
    assert_eq!(failed, (500, expected));
    // Other resources are not affected.
    let secrets = "/api/v1/namespaces/d/secrets";
    assert_eq!(server.write(ROOT, "POST", secrets, json!({"metadata": {"name": "s"}})).await.0, 201);
    let metrics = server.server.metrics().text();
    let of = "name=\"ignored.example.com\",type=\"validating\"";
    assert!(
        metrics.contains(&format!("apiserver_admission_webhook_fail_open_count{{{of}}} 1\n")),
        "{metrics}"
    );
}

#[tokio::test]
async fn call_without_an_answer_ends_at_its_timeout() {
    let server = server().await;
    let silent = https_server(|_, _| std::future::pending()).await;
    let config = json!([webhook("silent", silent.client_config("/"), json!({"timeoutSeconds": 1}))]);
    configure(&server, "validating", "silent", config).await;
    let (code, why) = server.write(ROOT, "POST", CONFIG_MAPS, config_map("a", json!({}))).await;
    assert_eq!(code, 500);
    assert!(why.ends_with("/?timeout=1s\": context deadline exceeded"), "{why}");
}

#[tokio::test]
async fn configurations_can_be_repaired_while_webhooks_are_down() {
    let server = server().await;
    let (_reserved, port) = closed_port();
    let client = json!({"url": format!("https://127.0.0.1:{port}/")});
    let all = json!({"rules": [rule(&["*"], "*", &["*/*"])]});
    for step in ["mutating", "validating"] {
        configure(&server, step, "all", json!([webhook("all", client.clone(), all.clone())])).await;
    }
    assert_eq!(server.write(ROOT, "POST", CONFIG_MAPS, config_map("a", json!({}))).await.0, 500);
    for step in ["mutating", "validating"] {
        let path = format!("/apis/admissionregistration.k8s.io/v1/{step}webhookconfigurations/all");
        assert_eq!(server.send(ROOT, "DELETE", &path, &Value::Null).await.code, 200);
    }
    server.server.registry().caches().fresh().await.unwrap();
    assert_eq!(server.write(ROOT, "POST", CONFIG_MAPS, config_map("a", json!({}))).await.0, 201);
}
