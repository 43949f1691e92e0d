//! Pods on all nodes that keep connecting to a partner under an EgressPolicy, and what can happen meanwhile.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::partner::{Arrivals, Partner};
use crate::api::{Api, elements};
use crate::bench::failover::nodes::{PODS, await_object, end_process};
use crate::cluster::containerd::DEMO_IMAGE;
use crate::cluster::program::{self, AGENT, START_TIMEOUT, process_name};
use crate::cluster::{Config, Node, lan};
use crate::layout::Layout;
use crate::proc::until;

/// The collection of EgressPolicies.
pub const POLICIES: &str = "/apis/network.skep.dev/v1/egresspolicies";
/// The connections that a node's pod opens each second, in each family.
const RATE: usize = 50;

/// What happens while the pods connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Event {
    /// A new pod on each node connects as soon as it runs.
    Pods,
    /// All agents are killed, and start again.
    Agents,
    /// The holder loses its carrier, and gets it back.
    Link,
}

/// A cluster with the EgressPolicy `partner`, for the pods with the label `egress: fixed`.
pub struct Lab<'a> {
    config: &'a Config,
    layout: &'a Layout,
    api: &'a Api,
    partner: &'a Partner,
    /// The egress addresses, IPv4 first.
    addresses: [IpAddr; 2],
    /// The connections of each node's pod, in each family.
    clients: Vec<(&'a Node, Arrivals)>,
}

/// The EgressPolicy `partner`.
#[must_use]
pub fn policy(addresses: &[IpAddr]) -> Value {
    json!({
        "apiVersion": "network.skep.dev/v1", "kind": "EgressPolicy", "metadata": {"name": "partner"},
        "spec": {"namespaceSelector": {}, "podSelector": {"matchLabels": {"egress": "fixed"}}, "addresses": addresses},
    })
}

/// A pod on a node, with a container of the demo program for each line of arguments.
pub(super) fn pod(name: &str, node: &Node, egress: &str, lines: &[String]) -> Value {
    let container = |(at, line): (usize, &String)| json!({"name": format!("c{at}"), "image": DEMO_IMAGE, "args": Vec::from_iter(line.split(' '))});
    let spec = json!({
        "nodeName": node.name, "containers": Vec::from_iter(lines.iter().enumerate().map(container)),
        "automountServiceAccountToken": false, "terminationGracePeriodSeconds": 0,
    });
    json!({"metadata": {"name": name, "labels": {"egress": egress}}, "spec": spec})
}

impl<'a> Lab<'a> {
    /// Creates the policy, and at once the pods. Waits until they reach the partner.
    ///
    /// # Errors
    /// When the server rejects an object, and at the time limit.
    pub fn deploy(
        (config, layout, api): (&'a Config, &'a Layout, &'a Api),
        partner: &'a Partner,
        addresses: [IpAddr; 2],
    ) -> Result<Self> {
        api.create(POLICIES, &policy(&addresses))?.success()?;
        let mut lab = Self { config, layout, api, partner, addresses, clients: Vec::new() };
        lab.clients = lab.start_clients("client")?;
        Ok(lab)
    }

    fn start_clients(&self, prefix: &str) -> Result<Vec<(&'a Node, Arrivals)>> {
        let (began, mut clients) = (Instant::now(), Vec::new());
        for node in &self.config.nodes {
            let mut lines = Vec::new();
            for address in self.partner.addresses {
                let (target, arrivals): (SocketAddr, _) = self.partner.listen(address)?;
                // The kernel would repeat a lost SYN only after a second.
                lines.push(format!(
                    "load {target} --rate {RATE} --requests 1000000 --concurrency 16 --timeout-ms 300"
                ));
                clients.push((node, arrivals));
            }
            self.api
                .create(PODS, &pod(&format!("{prefix}-{}", node.name), node, "fixed", &lines))?
                .success()?;
        }
        await_connections(&clients, began)?;
        Ok(clients)
    }

    /// Runs a round of an event. Returns the longest time in which the pod of a connected node has opened no connection.
    ///
    /// # Errors
    /// When connections do not resume, or the partner has got a packet from another address.
    pub fn run(&self, event: Event, round: usize) -> Result<Duration> {
        let holder = holder(self.config, self.api, self.addresses[round % 2])?;
        await_connections(&self.clients, Instant::now())?;
        let began = Instant::now();
        let is_connected = |(node, _): &&(&Node, Arrivals)| event != Event::Link || node.name != holder.name;
        let connected = Vec::from_iter(self.clients.iter().filter(is_connected));
        match event {
            Event::Pods => self.start_and_delete_pods(round)?,
            Event::Agents => self.kill_agents()?,
            Event::Link => {
                lan::set_carrier(self.config, &holder.name, false)?;
                await_connections(connected.iter().copied(), Instant::now()).context("without the holder")?;
                lan::set_carrier(self.config, &holder.name, true)?;
            }
        }
        await_connections(&self.clients, Instant::now())
            .with_context(|| format!("after the event {event:?}"))?;
        let gap = connected.iter().map(|(_, arrivals)| arrivals.longest_gap(began)).max();
        let sources = self.partner.take_sources();
        ensure!(sources == BTreeSet::from(self.addresses), "{event:?}: the partner has seen {sources:?}");
        Ok(gap.unwrap_or_default())
    }

    fn start_and_delete_pods(&self, round: usize) -> Result<()> {
        self.start_clients(&format!("new-{round}"))?;
        for node in &self.config.nodes {
            self.api.delete(&format!("{PODS}/new-{round}-{}", node.name))?.success()?;
        }
        Ok(())
    }

    fn kill_agents(&self) -> Result<()> {
        for node in &self.config.nodes {
            end_process(self.config, &process_name(AGENT.name, node), Signal::SIGKILL)?;
        }
        await_connections(&self.clients, Instant::now()).context("without agents")?;
        for node in &self.config.nodes {
            program::start(&AGENT, self.config, node, self.layout)?;
            let status = format!("/api/v1/nodes/{}/proxy/skep/status", node.name);
            await_object(self.api, &status, |status| !elements(&status["addresses"]).is_empty())?;
        }
        Ok(())
    }

    /// Deletes the pods.
    ///
    /// # Errors
    /// When the server refuses.
    pub fn stop_clients(&self) -> Result<()> {
        let delete =
            |node: &Node| self.api.delete(&format!("{PODS}/client-{}", node.name))?.success().map(drop);
        self.config.nodes.iter().try_for_each(delete)
    }
}

/// Waits until each client has opened the connections of a second.
fn await_connections<'a>(
    clients: impl IntoIterator<Item = &'a (&'a Node, Arrivals)>,
    since: Instant,
) -> Result<()> {
    for (at, (node, arrivals)) in clients.into_iter().enumerate() {
        let has_enough = until(START_TIMEOUT, || arrivals.since(since) >= RATE);
        ensure!(has_enough, "the pod on {} does not reach the partner by IPv{}", node.name, [4, 6][at % 2]);
    }
    Ok(())
}

/// The node that alone holds an address.
///
/// # Errors
/// At the time limit.
pub fn holder<'a>(config: &'a Config, api: &Api, address: IpAddr) -> Result<&'a Node> {
    let holds = |node: &&Node| {
        let status = api.get(&format!("/api/v1/nodes/{}/proxy/skep/status", node.name));
        let status = status.and_then(|response| response.success()).unwrap_or_default();
        let is_held = |one: &Value| one["address"] == address.to_string() && one["held"] == true;
        elements(&status["addresses"]).iter().any(is_held)
    };
    let mut holders = Vec::new();
    let has_one = until(START_TIMEOUT, || {
        holders = config.nodes.iter().filter(holds).collect();
        holders.len() == 1
    });
    holders
        .first()
        .copied()
        .filter(|_| has_one)
        .with_context(|| format!("{} nodes hold {address}", holders.len()))
}
