//! `cargo xtask bench budget`: renewals of a lease, and the leader, while clients send the costliest requests that are known.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use http::Method;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use skep_client::HttpClient;

use super::load::{NAMESPACE, Target, median};
use super::print;

const CLIENTS: usize = 8;
/// Pause between two renewals.
const PAUSE: Duration = Duration::from_millis(50);
const JSON: &str = "application/json";
const APPLY: &str = "application/apply-patch+yaml";
const LEADER_LEASE: &str =
    "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager";

/// A request, and the code of its response.
struct Request {
    method: Method,
    path: String,
    media_type: &'static str,
    body: Bytes,
    code: u16,
}

/// Sends a request; returns the code and the body of the response, or the message of an error.
async fn send(
    client: &HttpClient,
    method: Method,
    path: &str,
    media_type: &'static str,
    body: Bytes,
) -> Result<(u16, Bytes)> {
    match client.send(method, path, media_type, body).await {
        Ok(response) => Ok((response.status().as_u16(), response.into_body().collect().await?.to_bytes())),
        Err(status) => Ok((status.code, status.message.into())),
    }
}

async fn succeed(
    client: &HttpClient,
    method: Method,
    path: &str,
    media_type: &'static str,
    body: Bytes,
) -> Result<Bytes> {
    let (code, body) = send(client, method, path, media_type, body).await?;
    ensure!(code < 300, "{path}: {code} {}", String::from_utf8_lossy(&body));
    Ok(body)
}

/// A ConfigMap that is as large as one with `managedFields` can be.
fn config_map(first: usize) -> Value {
    let data: Value = (first..first + 100_000).map(|number| (format!("{number:x}"), json!(""))).collect();
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "large"}, "data": data})
}

fn apply_path() -> String {
    format!("/api/v1/namespaces/{NAMESPACE}/configmaps/large?fieldManager=bench")
}

fn claim(expressions: impl Iterator<Item = String>) -> Value {
    let selectors: Value = expressions.map(|text| json!({"cel": {"expression": text}})).collect();
    let request = json!({"name": "r", "exactly": {"deviceClassName": "c", "selectors": selectors}});
    json!({"metadata": {"name": "x"}, "spec": {"devices": {"requests": [request]}}})
}

/// Each is just within the limits, or reaches one of them after the most work.
fn requests() -> Vec<Request> {
    let create = |path: &str, media_type, body: String, code| Request {
        method: Method::POST,
        path: format!("{path}?dryRun=All"),
        media_type,
        body: body.into(),
        code,
    };
    let apply = |query: &str, body: Value| {
        let (path, body) = (apply_path() + query, body.to_string().into());
        Request { method: Method::PATCH, path, media_type: APPLY, body, code: 200 }
    };
    let (maps, pods) =
        ["configmaps", "pods"].map(|plural| format!("/api/v1/namespaces/{NAMESPACE}/{plural}")).into();
    let claims = format!("/apis/resource.k8s.io/v1/namespaces/{NAMESPACE}/resourceclaims");
    let pattern = |number: usize| format!(r"{number}\pL{{100}}");
    let variables: Value = (0..18_000).map(|number| json!({"name": format!("a{number}")})).collect();
    let pod = json!({"metadata": {"name": "x"}, "spec": {"containers": [{"name": "c", "image": "i", "env": variables}]}});
    let properties: Value =
        (0..100).map(|at| (format!("a{at}"), json!({"type": "string", "pattern": pattern(at)}))).collect();
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": properties}});
    let definition = json!({"metadata": {"name": "xs.example.com"}, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": {"plural": "xs", "kind": "X"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    }});
    let doubled = format!("optional.of(1){}.hasValue()", ".optMap(a, {a: a})".repeat(13));
    vec![
        apply("&dryRun=All", config_map(50_000)),
        // These two are stored, so they also reach the log, the other servers and watchers.
        apply("", config_map(1)),
        apply("", config_map(2)),
        create(&pods, JSON, pod.to_string(), 201),
        create(
            &claims,
            JSON,
            claim((0..32).map(|at| format!("''.matches(r'{}')", pattern(at)))).to_string(),
            422,
        ),
        create(&claims, JSON, claim(std::iter::repeat_n(doubled, 32)).to_string(), 422),
        create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", JSON, definition.to_string(), 422),
        create(&maps, JSON, format!("[{}0]", r#"{"a":0},"#.repeat(390_000)), 413),
        create(&maps, "application/yaml", format!("[{}]", "a,".repeat(290_000)), 413),
    ]
}

/// Sends the requests in turn until `end`; returns their durations in milliseconds.
async fn load(
    client: HttpClient,
    requests: Arc<Vec<Request>>,
    first: usize,
    end: Instant,
) -> Result<Vec<f64>> {
    let mut times = Vec::new();
    for request in requests.iter().cycle().skip(first).take_while(|_| Instant::now() < end) {
        let (begun, Request { method, path, media_type, body, code }) = (Instant::now(), request);
        let (found, text) = send(&client, method.clone(), path, media_type, body.clone()).await?;
        ensure!(found == *code, "{path}: {found} instead of {code}: {:.300}", String::from_utf8_lossy(&text));
        times.push(begun.elapsed().as_secs_f64() * 1000.0);
    }
    Ok(times)
}

/// Who runs the controllers and since when, and whether the server under load leads the store.
async fn leader(client: &HttpClient) -> Result<String> {
    let lease: Value =
        serde_json::from_slice(&succeed(client, Method::GET, LEADER_LEASE, JSON, Bytes::new()).await?)?;
    let metrics = succeed(client, Method::GET, "/metrics", JSON, Bytes::new()).await?;
    let metrics = String::from_utf8_lossy(&metrics);
    let leads = metrics.lines().find(|line| line.starts_with("skep_server_is_leader")).unwrap_or_default();
    Ok(format!("{} {} {leads}", lease["spec"]["holderIdentity"], lease["spec"]["acquireTime"]))
}

pub(crate) async fn measure(kubeconfig: &Path, duration: Duration) -> Result<()> {
    let target = Target::open(kubeconfig).await?;
    let client = target.client()?;
    succeed(&client, Method::PATCH, &apply_path(), APPLY, config_map(0).to_string().into()).await?;
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases/bench?fieldManager=bench");
    let mut known = leader(&client).await.context("the cluster has no leader")?;
    let (requests, end) = (Arc::new(requests()), Instant::now() + duration);
    let mut clients = Vec::new();
    for first in 0..CLIENTS {
        clients.push(tokio::spawn(load(target.client()?, requests.clone(), first, end)));
    }
    let (mut renewals, mut failures, mut changes) = (Vec::new(), 0, 0);
    while Instant::now() < end {
        let spec = json!({"holderIdentity": "bench", "leaseTransitions": renewals.len()});
        let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "bench"}, "spec": spec});
        let begun = Instant::now();
        failures +=
            u32::from(succeed(&client, Method::PATCH, &path, APPLY, lease.to_string().into()).await.is_err());
        renewals.push(begun.elapsed().as_secs_f64() * 1000.0);
        // An error counts as a change, too.
        let now = leader(&client).await.unwrap_or_default();
        changes += u32::from(now != std::mem::replace(&mut known, now.clone()));
        tokio::time::sleep(PAUSE).await;
    }
    renewals.sort_by(f64::total_cmp);
    let p99 = renewals.get((renewals.len() * 99).div_ceil(100).saturating_sub(1)).copied();
    print("renewal of a lease, p99", p99.ok_or_else(|| anyhow!("no renewal: give it more seconds"))?, "ms");
    print("renewal of a lease, median", median(renewals), "ms");
    print("failed renewals", failures.into(), "");
    print("changes of the leader", changes.into(), "");
    let mut times = Vec::new();
    for client in clients {
        times.append(&mut client.await??);
    }
    print(&format!("costly requests of {CLIENTS} clients"), times.len() as f64, "");
    print("costly request, median", median(times), "ms");
    succeed(&client, Method::DELETE, &format!("/api/v1/namespaces/{NAMESPACE}"), JSON, Bytes::new())
        .await
        .map(drop)
}
