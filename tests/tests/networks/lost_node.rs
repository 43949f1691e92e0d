//! Services avoid the backends of a node that cannot be reached, on the same network and behind the tunnel.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use aya::maps::lpm_trie::LpmTrie;
use aya::maps::{Map, MapData};
use serde_json::{Value, json};
use skep_images::load::Outcome;
use skep_tests::connectivity::{Server, node_reaches, on, strings};
use skep_tests::{TestCluster, objects};
use xtask::cluster::lan;
use xtask::cluster::program::on_node;
use xtask::run::{command, text};

const NAMES: [&str; 3] = ["on-1", "on-2", "on-3"];

/// Three nodes with a backend each. The clients are on the first one.
struct Lab {
    cluster: TestCluster,
    client: Server,
    service: SocketAddr,
}

#[test]
fn services_avoid_the_backends_of_a_lost_node() -> Result<()> {
    let cluster = TestCluster::start_nodes_on_networks(3, 2)?;
    let start = |node| Server::start(&cluster, node, |pod| pod["metadata"]["labels"] = json!({"app": "web"}));
    let (client, ..) = (start(1)?, start(2)?, start(3)?);
    let service = cluster.create("/api/v1/namespaces/default/services", &objects::service("web"))?;
    let service =
        SocketAddr::new(service["spec"]["clusterIP"].as_str().context("no clusterIP")?.parse()?, 80);
    let lab = Lab { cluster, client, service };
    lab.await_only(&NAMES)?;
    lab.cluster.wait("answers to the probes", || lab.have_all_answered().unwrap_or(false))?;
    a_node_without_its_agent_answers_also_without_pings(&lab)?;
    for node in [2, 3] {
        a_lost_node_is_excluded_and_taken_back(&lab, node).with_context(|| format!("node {node}"))?;
    }
    exclusions_need_no_server_and_end_without_the_agent(&lab)?;
    the_endpoints_of_a_deleted_node_stay_excluded(&lab)
}

/// Refused connections are no answers, so they raise doubts.
fn a_node_without_its_agent_answers_also_without_pings(lab: &Lab) -> Result<()> {
    let cluster = &lab.cluster;
    let closed = format!("{}:9", cluster.pods_of("web")?[1]["status"]["podIP"].as_str().context("no IP")?);
    cluster.kill_on(2, "skep-agent")?;
    for ignores_pings in [0, 1] {
        let mut write = command("sh");
        write.args(["-c", &format!("echo {ignores_pings} > /proc/sys/net/ipv4/icmp_echo_ignore_all")]);
        text(&mut on_node(&cluster.config, cluster.node(2)?, &write))?;
        let before = lab.metric("skep_peer_probes_total")?;
        cluster.wait("more probes than an exclusion takes", || {
            let _ = cluster.load_from_node(1, &[&closed, "--requests", "20", "--rate", "20"]);
            lab.metric("skep_peer_probes_total").is_ok_and(|probes| probes > before + 15)
        })?;
    }
    assert_eq!(lab.metric("skep_peer_exclusions_total")?, 0);
    cluster.start_agent_on(2)
}

fn a_lost_node_is_excluded_and_taken_back(lab: &Lab, node: usize) -> Result<()> {
    let (cluster, name) = (&lab.cluster, &lab.cluster.node(node)?.name);
    let others: Vec<&str> = NAMES.into_iter().filter(|pod| *pod != NAMES[node - 1]).collect();
    lan::set_forwarding(&cluster.config, name, false)?;
    lab.await_only(&others)?;
    let status: Value = serde_json::from_str(&lab.of_agent("skep/status")?)?;
    ensure!(strings(&status["unreachable"], "node").contains(name), "{}", status["unreachable"]);
    lab.client.reaches(cluster, lab.service, &others)?;
    lan::set_forwarding(&cluster.config, name, true)?;
    lab.await_only(&NAMES)?;
    cluster.wait("the events", || {
        let events = cluster.kubectl(&["get", "events", "--all-namespaces"]).unwrap_or_default();
        let has = |reason| {
            events.lines().any(|line| line.contains(reason) && line.contains(&format!("pods on {name}")))
        };
        has("PeerExcluded") && has("PeerReachable")
    })
}

fn exclusions_need_no_server_and_end_without_the_agent(lab: &Lab) -> Result<()> {
    let cluster = &lab.cluster;
    cluster.kill("skep-server")?;
    lan::set_forwarding(&cluster.config, &cluster.node(3)?.name, false)?;
    lab.await_only(&NAMES[..2])?;
    cluster.kill_on(1, "skep-agent")?;
    cluster.wait("the exclusion to expire", || lab.load().is_ok_and(|outcome| outcome.failed > 0))?;
    cluster.start_agent_on(1)?;
    lab.await_only(&NAMES[..2])
}

/// The pod keeps its endpoint for some time, and the node loses its route at once.
fn the_endpoints_of_a_deleted_node_stay_excluded(lab: &Lab) -> Result<()> {
    let (cluster, name) = (&lab.cluster, &lab.cluster.node(3)?.name);
    cluster.start_server()?;
    let route =
        format!("route show {}", cluster.kubectl(&["get", "node", name, "-o", "jsonpath={.spec.podCIDR}"])?);
    cluster.kubectl(&["delete", "node", name])?;
    cluster.wait("the end of the route", || {
        on(cluster, 1, "ip", &route).is_ok_and(|routes| routes.trim().is_empty())
    })?;
    node_reaches(cluster, 1, lab.service, &NAMES[..2])?;
    let status: Value = serde_json::from_str(&lab.of_agent("skep/status")?)?;
    ensure!(!strings(&status["unreachable"], "excludedSince").is_empty(), "{}", status["unreachable"]);
    Ok(())
}

impl Lab {
    fn load(&self) -> Result<Outcome> {
        let options = ["--requests", "60", "--concurrency", "60", "--rate", "200", "--timeout-ms", "1000"];
        self.cluster.load_from_node(1, &[&[self.service.to_string().as_str()], &options[..]].concat())
    }

    /// Waits until no request fails, and exactly these pods answer.
    fn await_only(&self, pods: &[&str]) -> Result<()> {
        let is_it = |outcome: Outcome| outcome.failed == 0 && outcome.answered.keys().eq(pods);
        self.cluster.wait(&format!("answers of {pods:?} alone"), || self.load().is_ok_and(is_it))
    }

    fn of_agent(&self, path: &str) -> Result<String> {
        self.cluster.kubectl(&[
            "get",
            "--raw",
            &format!("/api/v1/nodes/{}/proxy/{path}", self.cluster.node(1)?.name),
        ])
    }

    fn metric(&self, name: &str) -> Result<u64> {
        let all = self.of_agent("metrics")?;
        all.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).context("no such metric")
    }

    /// Whether the first node has both other nodes in its map, and knows that all machines there answer probes.
    fn have_all_answered(&self) -> Result<bool> {
        let pins = self.cluster.config.pins().join(&self.cluster.node(1)?.name);
        let map = MapData::from_pin(pins.join(format!("v{}/maps/REMOTES", skep_dataplane::LAYOUT)))?;
        let map: LpmTrie<_, [u8; 16], [u32; 10]> = Map::LpmTrie(map).try_into()?;
        let entries = map.iter().collect::<Result<Vec<_>, _>>()?;
        let pod_cidrs = entries.iter().filter(|(key, _)| key.prefix_len() == 96 + 24).count();
        Ok(pod_cidrs == 2 && entries.iter().all(|(_, [_probe, has_answered, ..])| *has_answered == 1))
    }
}
