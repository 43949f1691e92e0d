//! Who talks to whom: connections and DNS queries with the names of pods and Services, as agents report them, and the traffic of pods under the
//! names that dashboards for Kubernetes use.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_tests::{TestCluster, objects};
use xtask::calls::Metrics;

/// A response of the node's agent; empty if it fails.
fn agent(cluster: &TestCluster, path: &str) -> String {
    let response = cluster.api.get(&format!("/api/v1/nodes/node-1/proxy{path}"));
    let response = response.ok().filter(|response| response.status == 200);
    response.map(|response| String::from_utf8_lossy(&response.body).into_owned()).unwrap_or_default()
}

fn json(cluster: &TestCluster, path: &str) -> Value {
    serde_json::from_str(&agent(cluster, path)).unwrap_or_default()
}

fn any(list: &Value, meets: impl Fn(&Value) -> bool) -> bool {
    list.as_array().into_iter().flatten().any(meets)
}

#[test]
fn traffic_of_pods_is_reported_with_names() -> Result<()> {
    let cluster = TestCluster::start()?;
    let service = cluster.serve("web", 1)?;
    connections_and_queries_have_the_names_of_pods(&cluster, &service)?;
    requests_are_counted_by_route_for_pods_that_ask_for_it(&cluster, &service)?;
    pipelined_waiting_and_unanswered_requests_are_counted(&cluster)?;
    traffic_has_the_names_that_dashboards_use(&cluster)
}

fn connections_and_queries_have_the_names_of_pods(cluster: &TestCluster, service: &str) -> Result<()> {
    cluster.start_load("client", &[service, "--requests", "20", "--concurrency", "1"])?;
    assert_eq!(cluster.outcome("client")?.failed, 0);
    cluster.wait("the connections of the pod", || {
        any(&json(cluster, "/skep/edges")["edges"], |edge| {
            edge["client"]["pod"] == "client"
                && edge["server"]["workload"] == "web"
                && edge["service"]["name"] == "web"
                && edge["opened"].as_u64() >= Some(20)
                && edge["closed"].as_u64() >= Some(20)
                && edge["receivedBytes"].as_u64() > Some(0)
        })
    })?;
    let names = r#"client_namespace="default",client="client",server_namespace="default",server="web""#;
    let series = format!("skep_edge_connections_total{{{names},result=\"opened\"}} ");
    cluster.wait("the metrics of the workload", || {
        let metrics = agent(cluster, "/metrics");
        let count = metrics.lines().find_map(|line| line.strip_prefix(&series)?.parse::<u64>().ok());
        count >= Some(20)
    })?;

    let lookup = objects::pod("asker", &["resolve", "nothing.default.svc.cluster.local."], "Never");
    cluster.create("/api/v1/namespaces/default/pods", &lookup)?;
    cluster.wait("the DNS query of the pod", || {
        any(&json(cluster, "/skep/edges")["dns"], |client| {
            client["client"]["pod"] == "asker" && client["responses"]["NXDOMAIN"].as_u64() > Some(0)
        })
    })
}

fn requests_are_counted_by_route_for_pods_that_ask_for_it(cluster: &TestCluster, other: &str) -> Result<()> {
    let mut counted = objects::deployment("shop", 1);
    counted["spec"]["template"]["metadata"]["annotations"] =
        json!({"skep.dev/http-metrics": "true", "skep.dev/routes": "/whence,/slow"});
    cluster.create("/apis/apps/v1/namespaces/default/deployments", &counted)?;
    let service = cluster.create("/api/v1/namespaces/default/services", &objects::service("shop"))?;
    cluster.wait_endpoints("shop", 1)?;
    let address = service["spec"]["clusterIP"].as_str().context("a Service without clusterIP")?;
    let metrics = || agent(cluster, "/metrics");
    // The agent may find the cgroup of a pod after its first requests, which are the readiness probes.
    cluster.wait("the probes of the pod that asks for it", || metrics().contains(r#"route="/readyz""#))?;
    for (client, server) in [("buyer", format!("{address}:80")), ("visitor", other.to_owned())] {
        cluster.start_load(
            client,
            &[&server, "--path", "/?item=17", "--requests", "20", "--concurrency", "1"],
        )?;
        assert_eq!(cluster.outcome(client)?.failed, 0);
    }
    let names = r#"namespace="default",workload="shop",method="GET",route="/""#;
    let requests = format!("skep_http_requests_total{{{names},code=\"200\"}} 20");
    let durations = format!("skep_http_request_duration_seconds_count{{{names}}} 20");
    cluster.wait("the requests to the pod", || {
        let text = metrics();
        [&requests, &durations].into_iter().all(|line| text.lines().any(|found| found == line))
    })?;
    assert!(!metrics().contains(r#"workload="web""#), "the other pod does not ask for it");
    Ok(())
}

fn pipelined_waiting_and_unanswered_requests_are_counted(cluster: &TestCluster) -> Result<()> {
    let pod = &cluster.pods_of("shop")?[0];
    let address = pod["status"]["podIP"].as_str().context("a pod without an address")?;
    let send = |text: &str| -> Result<TcpStream> {
        let mut stream = TcpStream::connect((address, 8080))?;
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        stream.write_all(text.as_bytes())?;
        Ok(stream)
    };
    let sum = |name: &str, labels: &str| {
        Metrics(agent(cluster, "/metrics")).sum(name, &format!("workload=shop {labels}"))
    };
    let requests = |labels: &str| sum("skep_http_requests_total", labels);

    let head = "GET /whence HTTP/1.1\r\nHost: a\r\n";
    let pipeline = format!("{head}\r\n").repeat(4) + head + "Connection: close\r\n\r\n";
    let mut responses = String::new();
    send(&pipeline)?.read_to_string(&mut responses)?;
    assert_eq!(responses.matches("HTTP/1.1 200").count(), 5, "{responses}");
    cluster.wait("the pipelined requests", || requests("route=/whence code=200") == 5)?;

    // The server waits for the rest of this request.
    let stream = send("GET /slow HTTP/1.1\r\n")?;
    cluster
        .wait("the request that waits", || sum("skep_calls_longest_wait_seconds", "protocol=http") >= 1)?;
    stream.shutdown(Shutdown::Write)?;
    cluster.wait("the request that the client has given up", || {
        any(&json(cluster, "/skep/edges")["operations"], |one| {
            one["operation"] == "GET /slow" && one["unanswered"] == 1
        })
    })?;
    assert_eq!([requests("route=/slow code=closed"), requests("route=/slow")], [1, 1]);
    Ok(())
}

fn traffic_has_the_names_that_dashboards_use(cluster: &TestCluster) -> Result<()> {
    // Probes reach the pod every second.
    cluster.wait("traffic in the metrics of containers", || {
        let is_received = |line: &str| {
            line.starts_with("container_network_receive_bytes_total{")
                && line.contains(r#"interface="eth0""#)
                && line.contains(r#"pod="web-"#)
                && !line.contains(r#"image="""#)
                && !line.ends_with(" 0")
        };
        agent(cluster, "/metrics/cadvisor").lines().any(is_received)
    })?;
    cluster.wait("traffic in the summary", || {
        let summary = json(cluster, "/stats/summary");
        let has_sent = |pod: &Value| pod["network"]["txBytes"].as_u64() > Some(0);
        any(&summary["pods"], has_sent) && summary["node"]["network"]["interfaces"].is_array()
    })
}
