//! Bandwidth annotations limit the traffic of pods in both directions, until they are removed.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_images::load::get;
use skep_tests::connectivity::{Server, on};
use skep_tests::{TestCluster, objects};

/// Size of a request. It is much larger than the response, so that the traffic is in one direction.
const REQUEST: usize = 30_000;
/// Allows four such requests per second.
const LIMIT: &str = "1M";
/// Number of requests that take a few seconds without limit, and a quarter of an hour with it.
const MANY: u64 = 4_000;

fn annotated(pod: &mut Value, direction: &str) {
    pod["metadata"]["annotations"] = json!({format!("kubernetes.io/{direction}-bandwidth"): LIMIT});
}

fn server(cluster: &TestCluster, name: &str, change: impl FnOnce(&mut Value)) -> Result<Server> {
    Server::start(cluster, 1, |pod| {
        pod["metadata"]["name"] = name.into();
        change(pod);
    })
}

/// Creates a pod that sends requests to a server until it is deleted.
fn client(cluster: &TestCluster, to: &Server, change: impl FnOnce(&mut Value)) -> Result<()> {
    let target = to.targets().next().context("a server without address")?.to_string();
    let path = format!("/?{}", "x".repeat(REQUEST));
    let words = ["load", &target, "--path", &path, "--keep", "--requests", "1000000000"];
    // Without a limit, two such pods would use all CPU time of a small machine.
    let more = ["--concurrency", "1", "--timeout-ms", "30000", "--rate", "2000"];
    let mut pod = objects::pod(&format!("to-{}", to.name), &[&words[..], &more].concat(), "Always");
    change(&mut pod);
    cluster.create("/api/v1/namespaces/default/pods", &pod).map(drop)
}

/// Number of requests that a server has received.
fn served(server: &Server) -> Result<u64> {
    let target = server.targets().next().context("a server without address")?;
    let counts: Value = serde_json::from_str(&get(target, "/counts", Duration::from_secs(30))?.body)?;
    counts["tcp"].as_u64().with_context(|| format!("{counts}"))
}

/// Number of requests that a pod with limited incoming traffic has received, computed from the bytes sent to its interface. A
/// request for the number would be queued behind all others.
fn transmitted(cluster: &TestCluster, server: &Server) -> Result<u64> {
    let ip =
        |words: &str| -> Result<Value> { Ok(serde_json::from_str(&on(cluster, server.node, "ip", words)?)?) };
    let address = server.ips.first().context("a server without address")?;
    let route = ip(&format!("-j route get {address}"))?;
    let device = route[0]["dev"].as_str().with_context(|| format!("{route}"))?;
    let link = ip(&format!("-j -s link show dev {device}"))?;
    let bytes = link[0]["stats64"]["tx"]["bytes"].as_u64().with_context(|| format!("{link}"))?;
    Ok(bytes / REQUEST as u64)
}

/// Waits until `free` has received many requests and each of the `limited` pods at least one, and compares their numbers.
fn compare(cluster: &TestCluster, free: &Server, limited: &[&dyn Fn() -> Result<u64>]) -> Result<()> {
    let counts = || -> Result<(u64, Vec<u64>)> {
        Ok((served(free)?, limited.iter().map(|count| count()).collect::<Result<_>>()?))
    };
    let (free_before, before) = counts()?;
    let mut passed = (0, Vec::new());
    cluster.wait("many requests without a limit, and some with one", || {
        let Ok((free, now)) = counts() else { return false };
        passed = (free - free_before, now.iter().zip(&before).map(|(now, was)| now - was).collect());
        passed.0 >= MANY && passed.1.iter().all(|count| *count > 0)
    })?;
    ensure!(passed.1.iter().all(|count| count * 10 < passed.0), "without limit, and with it: {passed:?}");
    Ok(())
}

#[test]
fn annotations_limit_the_bandwidth_of_pods() -> Result<()> {
    let cluster = TestCluster::start()?;
    let free = server(&cluster, "free", |_| ())?;
    let limited_receiver = server(&cluster, "receives", |pod| annotated(pod, "ingress"))?;
    let peer_of_limited_sender = server(&cluster, "is-sent", |_| ())?;
    client(&cluster, &free, |_| ())?;
    client(&cluster, &limited_receiver, |_| ())?;
    client(&cluster, &peer_of_limited_sender, |pod| annotated(pod, "egress"))?;
    let to_receiver = || transmitted(&cluster, &limited_receiver);
    let from_sender = || served(&peer_of_limited_sender);
    compare(&cluster, &free, &[&to_receiver, &from_sender])?;

    // The next agent keeps the existing limits, and applies changes of annotations that it missed.
    cluster.kill("skep-agent")?;
    cluster.kubectl(&["annotate", "pod", "receives", "kubernetes.io/ingress-bandwidth-"])?;
    compare(&cluster, &free, &[&to_receiver, &from_sender])?;
    cluster.start_agent()?;
    compare(&cluster, &limited_receiver, &[&from_sender])
}
