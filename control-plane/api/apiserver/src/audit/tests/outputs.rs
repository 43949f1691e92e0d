//! Where events go, and what happens when they cannot get there.

use super::super::event::remove_managed_fields;
use super::super::{Audit, Batch, Config, Format, MAX_DETACHED, Mode, WebhookConfig};
use super::{Site, config, policy, site_with};
use crate::Handlers;
use crate::server::Limits;
use crate::tests::https::{HttpsServer, https_server};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_allocations::Meter;
use skep_registry::hooks::full;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;

/// Sends events to `webhook` instead of a file.
fn send_to(webhook: &HttpsServer, mode: Mode, buffer: usize) -> impl FnOnce(&Path, &mut Config) {
    let text = format!(
        "apiVersion: v1
kind: Config
current-context: c
contexts: [{{name: c, context: {{cluster: k, user: u}}}}]
clusters: [{{name: k, cluster: {{server: 'https://localhost:{}/audit', certificate-authority-data: {}}}}}]
users: [{{name: u, user: {{token: secret}}}}]
",
        webhook.port, webhook.authority
    );
    move |dir, config| {
        let kubeconfig = dir.join("webhook.yaml");
        std::fs::write(&kubeconfig, text).unwrap();
        let batch =
            Batch { buffer, max_events: 3, max_bytes: None, max_wait: Duration::ZERO, throttle: None };
        let initial_backoff = Duration::from_millis(1);
        config.log = None;
        config.webhook = Some(WebhookConfig { kubeconfig, mode, batch, initial_backoff, max_event: None });
    }
}

async fn site(change: impl FnOnce(&Path, &mut Config)) -> Site {
    site_with(&policy("Metadata"), Limits::default(), Handlers::default(), change).await
}

type Received = Arc<Mutex<Vec<Value>>>;

/// The audit IDs of received events, sorted, each once.
fn ids(received: &Received) -> Vec<String> {
    let mut ids: Vec<String> =
        received.lock().iter().map(|event| event["auditID"].as_str().unwrap().to_owned()).collect();
    ids.sort();
    ids.dedup();
    ids
}

#[tokio::test]
async fn webhook_gets_all_events_before_the_server_stops() {
    let (received, calls) = (Received::default(), Arc::new(AtomicUsize::new(0)));
    let events = received.clone();
    let webhook = https_server(move |path, list: Value| {
        let (events, calls) = (events.clone(), calls.clone());
        async move {
            assert_eq!((path.as_str(), &list["kind"]), ("/audit", &json!("EventList")));
            // The connection ends without a response, so that the server must try again.
            assert!(calls.fetch_add(1, Ordering::Relaxed) > 0, "the first call fails");
            events.lock().extend(list["items"].as_array().unwrap().iter().cloned());
            json!({})
        }
    })
    .await;
    let site = site(send_to(&webhook, Mode::Batch, 100)).await;
    let mut sent = Vec::new();
    for _ in 0..5 {
        let answer = site.server.get("/api/v1/pods").await;
        sent.push(answer.headers["audit-id"].to_str().unwrap().to_owned());
    }
    site.audit.stop().await;
    sent.sort();
    assert_eq!(ids(&received), sent);
    assert_eq!(received.lock().len(), 10);
    assert_eq!(site.metric("apiserver_audit_error_total{plugin=\"webhook\"}"), 0);
}

#[tokio::test]
async fn blocking_webhook_has_the_event_before_the_client_has_the_response() {
    let received = Received::default();
    let events = received.clone();
    let webhook = https_server(move |_, list: Value| {
        let events = events.clone();
        async move {
            events.lock().extend(list["items"].as_array().unwrap().iter().cloned());
            json!({})
        }
    })
    .await;
    let site = site(send_to(&webhook, Mode::Blocking, 1)).await;
    site.server.get("/api/v1/pods").await;
    let stages: Vec<Value> = received.lock().iter().map(|event| event["stage"].clone()).collect();
    assert_eq!(stages, ["RequestReceived", "ResponseComplete"]);
}

#[tokio::test]
async fn events_beyond_the_buffer_are_counted_as_lost() {
    let (received, gate) = (Received::default(), Arc::new(Semaphore::new(0)));
    let (events, opened) = (received.clone(), gate.clone());
    let webhook = https_server(move |_, list: Value| {
        let (events, opened) = (events.clone(), opened.clone());
        async move {
            opened.acquire().await.unwrap().forget();
            events.lock().extend(list["items"].as_array().unwrap().iter().cloned());
            json!({})
        }
    })
    .await;
    let site = site(send_to(&webhook, Mode::Batch, 2)).await;
    for _ in 0..50 {
        assert_eq!(site.server.get("/api/v1/pods").await.code, 200);
    }
    let lost = site.metric("apiserver_audit_error_total{plugin=\"buffered\"}");
    assert!((1..100).contains(&lost), "{lost}");
    gate.add_permits(100);
    site.audit.stop().await;
    assert_eq!(received.lock().len() as u64 + lost, 100);
    assert_eq!(site.metric("apiserver_audit_event_total"), 100);
}

#[tokio::test]
async fn calls_that_no_request_waits_for_are_limited() {
    let webhook = https_server(|_, _: Value| async { json!({}) }).await;
    let site = site(send_to(&webhook, Mode::Blocking, 1)).await;
    // None of them begins before this task waits.
    for _ in 0..MAX_DETACHED + 5 {
        site.audit.send_detached(Vec::new().into());
    }
    assert_eq!(site.metric("apiserver_audit_error_total{plugin=\"webhook\"}"), 5);
}

#[tokio::test]
async fn full_disk_stops_requests_only_in_the_strict_mode() {
    for (mode, code, rejected) in [(Mode::Blocking, 200, 0), (Mode::BlockingStrict, 500, 1)] {
        let site = site(|_, config| config.log.as_mut().unwrap().mode = mode).await;
        let log = site.audit.log.as_ref().unwrap();
        log.with_file(|file| file.fill_disk());
        let created =
            site.server.json("POST", "/api/v1/namespaces/d/configmaps", json!({"metadata": {"name": "c"}}));
        assert_eq!(created.await.code, if code == 200 { 201 } else { code });
        let stored = site.server.get("/api/v1/namespaces/d/configmaps/c").await.code;
        log.with_file(|file| file.free_disk());
        assert_eq!(stored, code);
        assert!(site.metric("apiserver_audit_error_total{plugin=\"log\"}") > 0);
        assert_eq!(site.metric("apiserver_audit_requests_rejected_total"), 2 * rejected);
        let after = site.server.get("/api/v1/namespaces/d/configmaps/c").await.code;
        assert_eq!(after, if code == 200 { 200 } else { 404 }, "a rejected request has no effect");
        assert_eq!(site.events().len(), 2);
    }
}

#[tokio::test]
async fn buffered_events_are_in_the_file_after_the_stop() {
    let site = site(|_, config| config.log.as_mut().unwrap().mode = Mode::Batch).await;
    for _ in 0..20 {
        site.server.get("/api/v1/pods").await;
    }
    site.audit.stop().await;
    assert_eq!(site.events().len(), 40);
    assert_eq!(site.metric("apiserver_audit_level_total{level=\"Metadata\"}"), 20);
    site.server.get("/api/v1/pods").await;
    assert_eq!(site.metric("apiserver_audit_error_total{plugin=\"buffered\"}"), 0, "no error at each stop");
}

#[tokio::test]
async fn large_events_lose_their_bodies() {
    let policy = policy("RequestResponse");
    let limit = |_: &Path, config: &mut Config| config.log.as_mut().unwrap().max_event = Some(3000);
    let site = site_with(&policy, Limits::default(), Handlers::default(), limit).await;
    for (name, length) in [("small", 10), ("large", 5000)] {
        let body = json!({"metadata": {"name": name}, "data": {"k": "x".repeat(length)}});
        site.server.json("POST", "/api/v1/namespaces/d/configmaps", body).await;
        let event = site.last();
        assert_eq!(event["objectRef"]["name"], name);
        assert_eq!(event.get("requestObject").is_some(), name == "small");
        assert_eq!(event["annotations"].get("audit.k8s.io/truncated").is_some(), name == "large");
    }
}

#[tokio::test]
async fn lists_are_recorded_whole_without_a_copy_in_memory() {
    const MAPS: &str = "/api/v1/namespaces/d/configmaps";
    const SIZES: (usize, usize) = (100, 40_000);
    let omitting = policy("RequestResponse").replace("rules", "omitManagedFields: true, rules");
    for (policy, mode, max_event) in [
        (policy("RequestResponse"), Mode::Blocking, None),
        (policy("RequestResponse"), Mode::Batch, None),
        (policy("RequestResponse"), Mode::Blocking, Some(100_000)),
        (omitting, Mode::Blocking, None),
    ] {
        let settings = |_: &Path, config: &mut Config| {
            let log = config.log.as_mut().unwrap();
            (log.mode, log.max_event, log.buffer) = (mode, max_event, 1000);
        };
        let policy = policy.replace("rules: [", "rules: [{level: None, verbs: [create]}, ");
        let site = site_with(&policy, Limits::default(), Handlers::default(), settings).await;
        for number in 0..SIZES.0 {
            let map = json!({"metadata": {"name": number.to_string()}, "data": {"k": "x".repeat(SIZES.1)}});
            assert_eq!(site.server.json("POST", MAPS, map).await.code, 201);
        }
        let mut listed = site.server.get(MAPS).await.body;
        let meter = Meter::start(usize::MAX);
        let response = site.server.raw(http::Request::get(MAPS).body(full("")).unwrap()).await;
        let peak = meter.stop().peak;
        assert!(response.status().is_success() && peak < SIZES.0 * SIZES.1 / 4, "{peak} bytes with {policy}");
        site.audit.stop().await;
        if policy.contains("omitManagedFields") {
            remove_managed_fields(&mut listed);
        }
        assert!(
            site.last().get("responseObject") == Some(&listed).filter(|_| max_event.is_none()),
            "{policy}"
        );
    }
}

#[tokio::test]
async fn legacy_format_has_one_line_for_each_event() {
    let site = site(|_, config| config.log.as_mut().unwrap().format = Format::Legacy).await;
    site.server.get("/api/v1/namespaces/d/pods").await;
    let text = site.text();
    let last = text.lines().last().unwrap();
    assert_eq!(text.lines().count(), 2);
    for part in [
        " AUDIT: id=\"",
        "stage=\"ResponseComplete\"",
        "user=\"admin\"",
        "namespace=\"d\"",
        "response=\"200\"",
    ] {
        assert!(last.contains(part), "{part}: {last}");
    }
}

#[tokio::test]
async fn unusable_settings_are_refused_with_their_cause() {
    let dir = tempfile::tempdir().unwrap();
    let error = |change: &dyn Fn(&mut Config)| {
        let mut config = config(dir.path(), &policy("None"));
        change(&mut config);
        Audit::start(config).err().unwrap().to_string()
    };
    let missing = error(&|config| config.policy = dir.path().join("missing.yaml"));
    assert!(
        missing.contains("cannot read the audit policy") && missing.contains("missing.yaml"),
        "{missing}"
    );
    let invalid = error(&|config| std::fs::write(&config.policy, "{kind: Policy}").unwrap());
    assert!(invalid.contains("policy.yaml:\napiVersion: "), "{invalid}");
    let directory = error(&|config| config.log.as_mut().unwrap().path = dir.path().to_owned());
    assert!(directory.contains("cannot open the audit log"), "{directory}");
}
