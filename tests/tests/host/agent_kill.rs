//! Killing or upgrading the agent interrupts no traffic, and the next agent applies the changes that it missed.

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::{Child, Stdio};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use skep_images::load::Outcome;
use skep_tests::{TestCluster, another_build, objects};
use xtask::api::elements;
use xtask::run::command;

/// Number of kills in the gate, and with `cargo xtask test --long`.
const KILLS: (usize, usize) = (20, 200);
/// Number of upgrades to another build.
const UPGRADES: (usize, usize) = (5, 50);
/// Requests of each client per kill or upgrade. A client sends 50 per second, so it is busy during all of them.
const REQUESTS_PER_KILL: u64 = 105;
/// Requests of each client before the first and after the last one.
const MARGIN: u64 = 200;

/// The Unix time in tenths of a second, as in the client's timeline.
fn tenth() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64 / 100
}

fn restarts(cluster: &TestCluster) -> Result<BTreeMap<String, i64>> {
    let pods = cluster.api.list("/api/v1/namespaces/default/pods")?;
    let total = |pod: &Value| -> i64 {
        let all = elements(&pod["status"]["containerStatuses"]);
        all.iter().filter_map(|status| status["restartCount"].as_i64()).sum()
    };
    Ok(pods
        .iter()
        .map(|pod| (pod["metadata"]["uid"].as_str().unwrap_or_default().to_owned(), total(pod)))
        .collect())
}

/// Clients with different kinds of sockets, with a new one for each request or one for all. Each runs in a pod and on the host.
const CLIENTS: &[(&str, &[&str])] = &[
    ("tcp", &[]),
    ("tcp-kept", &["--keep"]),
    ("udp", &["--udp", "--unconnected"]),
    ("udp-connected", &["--udp"]),
    ("udp-kept", &["--udp", "--keep"]),
];
/// Name of the pod that sends DNS queries.
const DNS_CLIENT: &str = "names";

/// Clients that send requests to a Service while the agent is killed or upgraded.
struct Load<'a> {
    cluster: &'a TestCluster,
    /// Number of requests of each client.
    requests: u64,
    hosts: Vec<(String, Child)>,
    restarts: BTreeMap<String, i64>,
}

impl<'a> Load<'a> {
    /// Starts all clients and waits until they run.
    fn start(cluster: &'a TestCluster, requests: u64) -> Result<Self> {
        let service = cluster.serve("web", 3)?;
        let count = requests.to_string();
        let plan = ["--requests", count.as_str(), "--rate", "50", "--concurrency", "8"];
        for (name, options) in CLIENTS {
            cluster.start_load(name, &[&[service.as_str()], &plan[..], options].concat())?;
        }
        // With one attempt, a lost DNS query is a failed lookup.
        let words = [&["lookups", "web.default.svc.cluster.local."], &plan[..]].concat();
        let mut pod = objects::pod(DNS_CLIENT, &words, "Never");
        pod["spec"]["dnsConfig"] = json!({"options": [{"name": "attempts", "value": "1"}]});
        cluster.create("/api/v1/namespaces/default/pods", &pod)?;
        for (name, _) in CLIENTS {
            cluster.wait_pod_ready(name)?;
        }
        cluster.wait_pod_ready(DNS_CLIENT)?;
        let mut hosts = Vec::new();
        for (name, options) in CLIENTS {
            let mut client = command(cluster.demo_program());
            client.args(["load", &service]).args(plan).args(*options);
            let client = client.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
            hosts.push((format!("{name} on the host"), client.context("skep-demo")?));
        }
        Ok(Load { cluster, requests, hosts, restarts: restarts(cluster)? })
    }

    /// Waits for all clients. No request may have failed, no container may have been restarted, and each client must have sent
    /// requests in these time spans. Returns the number of requests in total and within the spans.
    fn end(self, spans: &[Range<u64>]) -> Result<(u64, u64)> {
        let mut outcomes: Vec<(String, Outcome)> = Vec::new();
        for (name, client) in self.hosts {
            let output = client.wait_with_output()?;
            outcomes.push((name, serde_json::from_slice(&output.stdout)?));
        }
        for name in CLIENTS.iter().map(|(name, _)| *name).chain([DNS_CLIENT]) {
            outcomes.push((name.to_owned(), self.cluster.outcome(name)?));
        }
        let (mut all, mut within) = (0, 0);
        for (client, outcome) in &outcomes {
            let counts = (outcome.failed, outcome.responses());
            assert_eq!(counts, (0, self.requests), "{client}: {:?}", outcome.errors);
            let timeline = outcome.timeline.iter();
            let own: u64 =
                timeline.filter(|(at, _)| spans.iter().any(|span| span.contains(*at))).map(|(_, n)| n).sum();
            assert!(own > 0, "{client} sent no requests in these time spans");
            eprintln!(
                "{client}: {own} of {} requests in these time spans, the slowest took {} ms",
                self.requests, outcome.slowest_ms
            );
            all += self.requests;
            within += own;
        }
        assert_eq!(restarts(self.cluster)?, self.restarts, "a container was restarted");
        Ok((all, within))
    }
}

mod slow {
    use super::*;

    #[test]
    fn requests_succeed_while_the_agent_is_killed() -> Result<()> {
        let cluster = TestCluster::start()?;
        let other = another_build(&cluster)?;
        let kills = skep_tests::sample(KILLS);
        let load = Load::start(&cluster, MARGIN + REQUESTS_PER_KILL * kills as u64)?;
        let (mut dead, mut last_start) = (Vec::new(), Duration::ZERO);
        for round in 0..kills {
            if round % 4 == 3 {
                // This agent is killed while it replaces another build, a little later each time.
                end_agent(&cluster, Signal::SIGTERM)?;
                cluster.start_agent_of(&other)?;
                thread::sleep(Duration::from_millis(round as u64 * 37 % 500));
            }
            cluster.kill("skep-agent")?;
            let from = tenth();
            // No agent runs for most of the time, however long its start takes on a busy machine.
            thread::sleep((last_start * 3).max(Duration::from_millis(1500)));
            dead.push(from + 1..tenth());
            let begun = Instant::now();
            cluster.start_agent()?;
            cluster.wait("the agent to be healthy", || cluster.agent_healthy())?;
            last_start = begun.elapsed();
            thread::sleep(Duration::from_millis(100));
        }
        // At least half of all requests are sent while no agent runs.
        let (all, while_dead) = load.end(&dead)?;
        assert!(while_dead * 2 >= all, "only {while_dead} of {all} requests were sent while no agent ran");
        Ok(())
    }
}

fn end_agent(cluster: &TestCluster, signal: Signal) -> Result<()> {
    let agent = cluster.process("skep-agent")?;
    agent.signal(signal);
    anyhow::ensure!(agent.wait_gone(Duration::from_secs(60)), "the agent did not end within 60 s");
    Ok(())
}

#[test]
fn requests_succeed_while_the_agent_is_upgraded() -> Result<()> {
    let cluster = TestCluster::start()?;
    // First, because the load needs all processors.
    removed_backend_gets_no_requests_after_the_next_start(&cluster)?;
    let other = another_build(&cluster)?;
    let upgrades = skep_tests::sample(UPGRADES);
    let load = Load::start(&cluster, MARGIN + REQUESTS_PER_KILL * upgrades as u64)?;
    let mut spans = Vec::new();
    let mut builds = vec![programs(&cluster)?];
    for round in 0..upgrades {
        let from = tenth();
        end_agent(&cluster, Signal::SIGTERM)?;
        if round % 2 == 0 {
            cluster.start_agent_of(&other)?
        } else {
            cluster.start_agent()?
        }
        cluster.wait("the agent to be healthy", || cluster.agent_healthy())?;
        spans.push(from..tenth() + 1);
        builds.push(programs(&cluster)?);
        thread::sleep(Duration::from_millis(700));
    }
    load.end(&spans)?;
    for two in builds.windows(2) {
        assert!(two[0].iter().all(|id| !two[1].contains(id)), "programs were not replaced: {builds:?}");
    }
    Ok(())
}

/// Ids of the eBPF programs in use.
fn programs(cluster: &TestCluster) -> Result<Vec<u32>> {
    let node = cluster.node(1)?;
    let pins = std::path::Path::new("/sys/fs/bpf");
    let status = skep_dataplane::status_from_pins(pins, &cluster.config.name, &node.name)?;
    Ok(status.programs.into_iter().map(|program| program.id).collect())
}

/// The backend is removed while no agent runs.
fn removed_backend_gets_no_requests_after_the_next_start(cluster: &TestCluster) -> Result<()> {
    let service = cluster.serve("pair", 2)?;
    let pod = cluster.pods_of("pair")?[0]["metadata"]["name"].as_str().context("a name")?.to_owned();
    let hits = || -> Result<u64> {
        let outcome = cluster.load_from_host(&[&service, "--requests", "40"])?;
        Ok(outcome.answered.get(&pod).copied().unwrap_or(0))
    };
    cluster.wait("the agent to know both backends", || hits().is_ok_and(|hits| hits > 0))?;
    cluster.kill("skep-agent")?;
    // The Service no longer selects the pod, so it is removed from the EndpointSlice while no agent runs.
    let path = format!("/api/v1/namespaces/default/pods/{pod}");
    cluster.api.merge(&path, &json!({"metadata": {"labels": {"app": "gone"}}}))?.success()?;
    cluster.wait("the removal from the EndpointSlice", || {
        let slices = cluster.api.list("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices");
        slices.is_ok_and(|slices| !slices.iter().any(|slice| slice.to_string().contains(&pod)))
    })?;
    assert!(hits()? > 0, "without an agent, the eBPF maps are unchanged");
    cluster.start_agent()?;
    let begun = Instant::now();
    cluster.wait("the removed backend to get nothing", || hits().is_ok_and(|hits| hits == 0))?;
    eprintln!("converged within {} ms of the restart", begun.elapsed().as_millis());
    for _ in 0..5 {
        assert_eq!(hits()?, 0, "a removed backend came back");
    }
    Ok(())
}
