//! DNS names of the cluster, queried from pods and the host, also while other components do not run.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use skep_tests::dns::{DnsResponse, over_tcp, over_udp};
use skep_tests::{TestCluster, objects};

/// A name that does not exist. It is absolute, so that it is not also queried outside the cluster.
const MISSING: &str = "nothing.default.svc.cluster.local.";

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Creates the headless Service `head` and a pod with a DNS name of its own below it; returns the pod's address.
fn named_pod(cluster: &TestCluster) -> Result<String> {
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "head"},
        "spec": {"clusterIP": "None", "selector": {"app": "first"}, "ports": [{"name": "http", "port": 8080}]},
    });
    cluster.create("/api/v1/namespaces/default/services", &service)?;
    let mut pod = objects::pod("first", &["serve", "--port", "8080"], "Always");
    pod["spec"]["hostname"] = "one".into();
    pod["spec"]["subdomain"] = "head".into();
    cluster.create("/api/v1/namespaces/default/pods", &pod)?;
    Ok(text(&cluster.wait_pod_ready("first")?["status"]["podIP"]))
}

/// The different results of each name in a pod's log, which has lines `NAME ADDRESS...` or `NAME ! ERROR`.
fn printed(log: &str) -> BTreeMap<String, Vec<String>> {
    let mut found: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for line in log.lines() {
        let (name, rest) = line.split_once(' ').unwrap_or((line, ""));
        let all = found.entry(name.to_owned()).or_default();
        if all.last().is_none_or(|last| last != rest) {
            all.push(rest.to_owned());
        }
    }
    found
}

fn log(cluster: &TestCluster, pod: &str) -> Result<String> {
    let response = cluster.api.get(&format!("/api/v1/namespaces/default/pods/{pod}/log"))?;
    anyhow::ensure!(response.status == 200, "no log: {}", response.status);
    Ok(String::from_utf8_lossy(&response.body).into_owned())
}

/// Sends a query over UDP and TCP, which must have the same result. If the name changes between the two, the next response over UDP
/// is that of TCP.
fn query(server: SocketAddr, name: &str, kind: RecordType) -> Result<DnsResponse> {
    let before = over_udp(server, name, kind)?;
    let response = over_tcp(server, name, kind)?;
    if response != before {
        assert_eq!(over_udp(server, name, kind)?, response, "{name} {kind}");
    }
    Ok(response)
}

#[test]
fn names_are_resolved_also_while_agent_and_server_do_not_run() -> Result<()> {
    let cluster = TestCluster::start()?;
    let web = cluster.serve("web", 2)?;
    let web = web.split(':').next().context("an address")?.to_owned();
    let one = named_pod(&cluster)?;
    let alias = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "alias"},
        "spec": {"type": "ExternalName", "externalName": "web.default.svc.cluster.local"},
    });
    cluster.create("/api/v1/namespaces/default/services", &alias)?;
    let service = cluster.api.get("/api/v1/namespaces/kube-system/services/kube-dns")?.success()?;
    let server: SocketAddr = format!("{}:53", text(&service["spec"]["clusterIP"])).parse()?;
    assert!(server.to_string().ends_with(".0.10:53"), "{server}");
    let found = |name: &str, kind| query(server, name, kind).map(|response| response.data);
    cluster.wait("every name to be known", || {
        found("one.head.default.svc.cluster.local", RecordType::A).is_ok_and(|data| data == [one.clone()])
            && found("alias.default.svc.cluster.local", RecordType::A).is_ok_and(|data| data.contains(&web))
    })?;

    // From a pod, with the C library and the pod's resolv.conf.
    let known =
        ["web", "web.default", "web.default.svc", "web.default.svc.cluster.local", "alias", "one.head"];
    let arguments = [&["resolve"], &known[..], &[MISSING, "--every-ms", "50"]].concat();
    cluster.create("/api/v1/namespaces/default/pods", &objects::pod("resolver", &arguments, "Never"))?;
    cluster.wait("the pod to have resolved all names", || {
        log(&cluster, "resolver").is_ok_and(|log| printed(&log).len() > known.len())
    })?;
    // A client that connects by name.
    cluster.start_load("by-name", &["web:80", "--requests", "20"])?;
    assert_eq!(cluster.outcome("by-name")?.failed, 0);

    // From the host, over both transports.
    let kubernetes = found("kubernetes.default.svc.cluster.local", RecordType::A)?;
    let address = kubernetes.first().context("the API server has a name")?;
    let reverse: Vec<&str> = address.split('.').rev().collect();
    let reverse = found(&format!("{}.in-addr.arpa", reverse.join(".")), RecordType::PTR)?;
    assert_eq!(reverse, ["kubernetes.default.svc.cluster.local."]);
    assert_eq!(
        found("_http._tcp.head.default.svc.cluster.local", RecordType::SRV)?,
        ["0 100 8080 one.head.default.svc.cluster.local."]
    );
    let missing = query(server, "nothing.default.svc.cluster.local", RecordType::A)?;
    assert_eq!(missing, DnsResponse { code: ResponseCode::NXDomain, data: Vec::new() });

    // Without agent and server.
    cluster.kill("skep-agent")?;
    thread::sleep(Duration::from_millis(500));
    assert_eq!(found("web.default.svc.cluster.local", RecordType::A)?, *std::slice::from_ref(&web));
    cluster.kill("skep-server")?;
    assert_eq!(found("web.default.svc.cluster.local", RecordType::A)?, *std::slice::from_ref(&web));
    thread::sleep(Duration::from_millis(500));
    cluster.start_server()?;
    cluster.start_agent()?;
    cluster.wait("the agent to be healthy", || cluster.agent_healthy())?;
    // After its start, the agent may not have received its pods yet.
    cluster.wait("the agent to know the pod", || log(&cluster, "resolver").is_ok())?;
    let results = printed(&log(&cluster, "resolver")?);
    for name in known {
        let expected = if name == "one.head" { &one } else { &web };
        assert_eq!(&results[name], std::slice::from_ref(expected), "the pod always resolved {name}");
    }
    assert!(results[MISSING].iter().all(|result| result.starts_with('!')), "{results:?}");

    // Without the server, a new DNS server starts with the names on disk, which are written some seconds after a change.
    let node = cluster.config.nodes.first().context("the cluster has a node")?;
    let written = cluster.config.dns_data(node).join("names.json");
    // The file also has endpoints that are not ready yet.
    let ready = format!(r#"{{"address":"{one}","hostname":"one","ready":true}}"#);
    cluster.wait("the names to be on disk", || {
        std::fs::read_to_string(&written).is_ok_and(|names| names.contains(&ready) && names.contains(&web))
    })?;
    cluster.kill("skep-server")?;
    cluster.kill("skep-dns")?;
    cluster.start_dns()?;
    cluster.wait("the agent to notice the server", || found(MISSING, RecordType::A).is_ok())?;
    assert_eq!(found("one.head.default.svc.cluster.local", RecordType::A)?, *std::slice::from_ref(&one));
    assert_eq!(found("web.default.svc.cluster.local", RecordType::A)?, *std::slice::from_ref(&web));
    cluster.start_server()?;

    // Then it follows the changes that it missed, and new ones.
    cluster.api.delete("/api/v1/namespaces/default/services/alias")?.success()?;
    cluster.create("/api/v1/namespaces/default/services", &objects::service("late"))?;
    cluster.wait("the names to follow", || {
        let code = |name: &str| query(server, name, RecordType::A).map(|response| response.code).ok();
        code("alias.default.svc.cluster.local") == Some(ResponseCode::NXDomain)
            && code("late.default.svc.cluster.local") == Some(ResponseCode::NoError)
    })?;
    Ok(())
}
