//! Time from the creation of a network policy until every node enforces it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::agent::{Cluster, now};
use super::{Figure, Goal};
use crate::api::condition;
use crate::bench::{median, p99};
use crate::cluster::containerd::DEMO_IMAGE;
use crate::layout::Layout;
use crate::proc::until;
use crate::ui::Step;

const PODS: &str = "/api/v1/namespaces/default/pods";
const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
/// Number of nodes, each with a server.
const NODES: u8 = 3;
/// Number of pods that the policies allow. They exist in the API alone.
const PEERS: usize = 1_000;
/// Number of policies that exist all the time. They restrict whom the servers connect to, each by another label.
const OTHERS: usize = 250;
/// Number of measured policies, one after the other.
const ROUNDS: usize = 100;
/// How long a policy exists, and how long there is none after it.
const PAUSE: Duration = Duration::from_millis(200);
/// Time limit for the start of pods.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Creates policies that isolate the servers, while a pod sends requests to them.
pub(super) fn measure(layout: &Layout, dir: &Path) -> Result<Vec<Figure>> {
    let cluster = Cluster::start(layout, dir, NODES)?;
    let step = Step::begin(format!(
        "creating {PEERS} pods and {OTHERS} policies in the API, and a server on each of {NODES} nodes"
    ));
    cluster.create_peers()?;
    for number in 0..OTHERS {
        cluster.api.create(POLICIES, &other_policy(number))?.success()?;
    }
    let mut targets = Vec::new();
    for node in &cluster.config.nodes {
        let name = format!("server-{}", node.name);
        let server = pod([&name, "server"], ["nodeName", &node.name], &["serve"]);
        cluster.api.create(PODS, &server)?.success()?;
        targets.push(format!("{}:8080/udp", cluster.address(&name)?));
    }
    let first = &cluster.config.node("1")?.name;
    let words = [&["reach", "--every-ms", "1", "--timeout-ms", "20"], &strs(&targets)[..]].concat();
    cluster.api.create(PODS, &pod(["client", "client"], ["nodeName", first], &words))?.success()?;
    cluster.address("client")?;
    thread::sleep(Duration::from_secs(1));
    step.done("");

    let step = Step::begin(format!("creating {ROUNDS} network policies"));
    let mut rounds = Vec::new();
    for number in 0..ROUNDS {
        let name = format!("policy-{number}");
        let created = now()?;
        cluster.api.create(POLICIES, &policy(&name))?.success()?;
        thread::sleep(PAUSE);
        rounds.push(created..now()?);
        cluster.api.delete(&format!("{POLICIES}/{name}"))?.success()?;
        thread::sleep(PAUSE);
    }
    let log = cluster.api.get(&format!("{PODS}/client/log"))?;
    ensure!(log.status == 200, "the client's log cannot be read: status {}", log.status);
    let servers = parse(&String::from_utf8_lossy(&log.body))?;
    ensure!(servers.len() == targets.len(), "the client's log lacks a server: {servers:?}");
    step.done("");
    Ok(figures(&rounds, &servers))
}

impl Cluster<'_> {
    /// Creates pods that no node runs, with addresses that no node has.
    fn create_peers(&self) -> Result<()> {
        for number in 0..PEERS {
            let name = format!("peer-{number}");
            let mut peer = pod([&name, "peer"], ["schedulerName", "none"], &[]);
            peer["metadata"]["labels"]["group"] = group(number).into();
            self.api.create(PODS, &peer)?.success()?;
            let ip = format!("10.242.{}.{}", 200 + number / 250, 1 + number % 250);
            let status = json!({"status": {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}]}});
            self.api.merge(&format!("{PODS}/{name}/status"), &status)?.success()?;
        }
        Ok(())
    }

    /// The address of a pod when it is Ready.
    fn address(&self, name: &str) -> Result<String> {
        let mut pod = Value::Null;
        let ready = until(TIMEOUT, || {
            let found = self.api.get(&format!("{PODS}/{name}")).and_then(|response| response.json());
            pod = found.unwrap_or_default();
            condition(&pod, "Ready") == Some("True")
        });
        ensure!(ready, "pod {name} was not Ready within {} s: {pod}", TIMEOUT.as_secs());
        pod["status"]["podIP"].as_str().map(str::to_owned).context("the pod has no IP address")
    }
}

fn strs(words: &[String]) -> Vec<&str> {
    words.iter().map(String::as_str).collect()
}

/// A pod of the demo image. `field` and its value say which node it gets.
fn pod([name, app]: [&str; 2], [field, value]: [&str; 2], arguments: &[&str]) -> Value {
    let container =
        json!({"name": "demo", "image": DEMO_IMAGE, "imagePullPolicy": "IfNotPresent", "args": arguments});
    json!({
        "metadata": {"name": name, "labels": {"app": app}},
        "spec": {field: value, "terminationGracePeriodSeconds": 0, "containers": [container]},
    })
}

/// A policy that lets only the peers connect to the servers.
fn policy(name: &str) -> Value {
    let selector = |app: &str| json!({"matchLabels": {"app": app}});
    json!({
        "metadata": {"name": name},
        "spec": {"podSelector": selector("server"), "ingress": [{"from": [{"podSelector": selector("peer")}]}]},
    })
}

/// A label that distinguishes as many pods as there are other policies.
fn group(number: usize) -> String {
    format!("group-{}", number % OTHERS)
}

/// A policy that lets the servers connect to the peers of a group.
fn other_policy(number: usize) -> Value {
    let to = json!({"podSelector": {"matchLabels": {"group": group(number)}}});
    json!({
        "metadata": {"name": format!("other-{number}")},
        "spec": {
            "podSelector": {"matchLabels": {"app": "server"}},
            "policyTypes": ["Egress"],
            "egress": [{"to": [to], "ports": [{"port": 8_000 + number}]}],
        },
    })
}

/// Since when a server has responded (true) or not, by target. From lines `MILLISECONDS TARGET RESULT`.
fn parse(log: &str) -> Result<BTreeMap<String, Vec<(f64, bool)>>> {
    let mut servers: BTreeMap<String, Vec<(f64, bool)>> = BTreeMap::new();
    for line in log.lines() {
        let words: Vec<&str> = line.splitn(3, ' ').collect();
        let [at, target, result] = words[..] else { anyhow::bail!("{line:?} is not a result of the client") };
        let changes = servers.entry(target.to_owned()).or_default();
        let responds = !result.starts_with('!');
        if changes.last().is_none_or(|(_, last)| *last != responds) {
            // The time is rounded down: its millisecond has ended when the policy surely applied.
            changes.push((at.parse::<f64>()? + 1.0, responds));
        }
    }
    Ok(servers)
}

/// Time from the creation of a policy to the first request that a server did not answer any more. `None` if it still answered when
/// the policy was deleted, or did not answer when it was created.
fn delay(policy: &Range<f64>, changes: &[(f64, bool)]) -> Option<f64> {
    let (at, responds) = changes.iter().rfind(|(at, _)| *at < policy.end)?;
    (!responds && *at >= policy.start).then_some(at - policy.start)
}

fn figures(policies: &[Range<f64>], servers: &BTreeMap<String, Vec<(f64, bool)>>) -> Vec<Figure> {
    let (mut delays, mut missed) = (Vec::new(), 0_u32);
    for policy in policies {
        let all: Option<Vec<f64>> = servers.values().map(|changes| delay(policy, changes)).collect();
        match all {
            Some(all) => delays.push(all.into_iter().fold(0.0, f64::max)),
            None => missed += 1,
        }
    }
    let of = |what: &str| {
        format!("network policies for {NODES} nodes that allow {PEERS} pods, beside {OTHERS} others: {what}")
    };
    let millis = PAUSE.as_millis();
    vec![
        Figure::new(
            &of("request to enforcement on all nodes, median"),
            median(delays.clone()),
            "ms",
            Goal::None,
        ),
        Figure::new(&of("the same, p99"), p99(delays), "ms", Goal::None),
        Figure::new(&of(&format!("not enforced within {millis} ms")), f64::from(missed), "", Goal::Zero),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_is_enforced_when_the_last_server_is_isolated() {
        let log = "100 a web\n100 b web\n1004 a ! timed out\n1009 b ! timed out\n1029 b ! refused\n1210 a web\n1211 b web\n\
                   2003 a ! timed out\n";
        let servers = parse(log).unwrap();
        assert_eq!(servers["b"], [(101.0, true), (1010.0, false), (1212.0, true)]);
        let found = figures(&[1000.0..1200.0, 2000.0..2200.0], &servers);
        // The second policy did not reach server b.
        let values: Vec<f64> = found.iter().map(|figure| figure.value).collect();
        assert_eq!(values, [10.0, 10.0, 1.0]);
        assert!(parse("nonsense").is_err());
    }

    #[test]
    fn request_that_was_lost_before_does_not_count_as_enforcement() {
        let changes = [(1.0, true), (1002.0, false), (1003.0, true), (1015.0, false)];
        assert_eq!(delay(&(1000.0..1200.0), &changes), Some(15.0));
        // An earlier policy was still in force.
        assert_eq!(delay(&(1100.0..1300.0), &changes), None);
    }
}
