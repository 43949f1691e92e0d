//! Tables of network policies from rules, as plain as possible.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use skep_abi::policy::{pod_flags, rule_set, verdict, verdict_prefix};
use skep_abi::{PodPolicies, VerdictKey};
use skep_dataplane::{AttachedPod, Dataplane, DropReason, Network, PolicyReport, PolicyTables};

use super::Sandbox;
use super::node::{DROP, run};
use super::packet::Packet;

/// What a policy says about connections with one class of addresses.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Rule {
    pub class: u64,
    /// Protocol and the server's ports; none for all protocols.
    pub ports: Option<(u8, RangeInclusive<u16>)>,
    /// Whether they are denied instead, whatever other rules say.
    pub denies: bool,
}

/// Allows all connections with a class.
pub fn all(class: u64) -> Rule {
    Rule { class, ports: None, denies: false }
}

/// Allows connections with a class on these ports.
pub fn ports(class: u64, protocol: u8, ports: RangeInclusive<u16>) -> Rule {
    Rule { class, ports: Some((protocol, ports)), denies: false }
}

/// Denies connections with a class on a port.
pub fn deny(class: u64, protocol: u8, port: u16) -> Rule {
    Rule { class, ports: Some((protocol, port..=port)), denies: true }
}

/// Policies of a node.
#[derive(Clone, Debug, Default)]
pub struct Policies(pub PolicyTables);

impl Policies {
    /// No policies for the pods of this node.
    pub fn of(dataplane: &Dataplane) -> Self {
        let pods = dataplane.list_attached().unwrap();
        let open = |pod: AttachedPod| (pod.pod.ifindex, PodPolicies::default());
        Self(PolicyTables { pods: pods.into_iter().map(open).collect(), ..PolicyTables::default() })
    }

    /// Puts an address into a class.
    pub fn class(mut self, ip: IpAddr, class: u64) -> Self {
        self.0.classes.insert(ip.into(), class);
        self
    }

    /// Puts a range into a class.
    pub fn range(mut self, network: &str, class: u64) -> Self {
        let Network { addr, prefix } = Network::parse(network).unwrap();
        let bits = u32::from(prefix) + if addr.is_ipv4() { 96 } else { 0 };
        self.0.blocks.insert((addr.into(), bits), class);
        self
    }

    /// Rules for connections to and from a pod; none where no policy applies.
    pub fn pod(mut self, ifindex: u32, ingress: Option<&[Rule]>, egress: Option<&[Rule]>) -> Self {
        let policies = PodPolicies { ingress: self.add(ingress), egress: self.add(egress), flags: 0 };
        self.0.pods.insert(ifindex, policies);
        self
    }

    /// The rules that a pod would have with its reporting policies.
    pub fn reporting(mut self, ifindex: u32, ingress: Option<&[Rule]>, egress: Option<&[Rule]>) -> Self {
        self.0.pods.entry(ifindex).or_default().flags |= pod_flags::REPORTS;
        self.pod(ifindex | skep_abi::policy::REPORTING, ingress, egress)
    }

    /// Lets a pod send from any address.
    pub fn any_source(mut self, ifindex: u32) -> Self {
        self.0.pods.entry(ifindex).or_default().flags = pod_flags::ANY_SOURCE;
        self
    }

    /// Adds the verdicts of a rule set, and returns its number.
    fn add(&mut self, rules: Option<&[Rule]>) -> u64 {
        let Some(rules) = rules else { return rule_set::OPEN };
        let mut hasher = DefaultHasher::new();
        rules.hash(&mut hasher);
        let set = hasher.finish().max(rule_set::FIRST);
        // A denial replaces what allows the same port.
        for (denies, verdict) in [(false, verdict::ALLOW), (true, verdict::DENY)] {
            for rule in rules.iter().filter(|rule| rule.denies == denies) {
                let key = VerdictKey { set, class: rule.class, ..VerdictKey::default() };
                let Some((protocol, ports)) = &rule.ports else {
                    self.0.verdicts.insert((key, verdict_prefix::CLASS), verdict);
                    continue;
                };
                for (port, prefix) in prefixes(ports) {
                    let key = VerdictKey { proto: *protocol, port: port.to_be_bytes(), ..key };
                    self.0.verdicts.insert((key, prefix), verdict);
                }
            }
        }
        set
    }
}

/// The aligned ranges that a range of ports consists of: first port, and length of the prefix.
fn prefixes(ports: &RangeInclusive<u16>) -> Vec<(u16, u32)> {
    let (mut first, end) = (u32::from(*ports.start()), u32::from(*ports.end()) + 1);
    let mut prefixes = Vec::new();
    while first < end {
        let aligned = first.trailing_zeros().min(16);
        let free = (0..=aligned).rev().find(|free| first + (1_u32 << free) <= end).unwrap();
        prefixes.push((first as u16, verdict_prefix::PORT - free));
        first += 1_u32 << free;
    }
    prefixes
}

/// Enforces policies.
pub fn enforce(dataplane: &Dataplane, policies: &Policies) -> PolicyReport {
    dataplane.sync_policies(&policies.0, true).unwrap()
}

/// Whether a packet that a pod sends passes.
pub fn sent(sandbox: &Sandbox, ifindex: u32, packet: &Packet) -> bool {
    run(sandbox, "skep_from_pod", ifindex, packet).0 != DROP
}

/// Whether a packet from the host's network stack reaches a pod.
pub fn received(sandbox: &Sandbox, ifindex: u32, packet: &Packet) -> bool {
    run(sandbox, "skep_to_pod", ifindex, packet).0 != DROP
}

/// Number of packets that were dropped for a reason, on any interface.
pub fn drops(dataplane: &Dataplane, reason: DropReason) -> u64 {
    let counters = dataplane.counters().unwrap();
    let of_pods = counters.pods.iter().flat_map(|pod| &pod.drops);
    let all = of_pods.chain(counters.node_drops.iter().map(|(_, drops)| drops));
    all.filter(|drops| drops.reason == reason).map(|drops| drops.packets).sum()
}

/// Removes the record of all connections that policies allowed, as if they were older than the policies.
pub fn forget_connections(sandbox: &Sandbox) {
    ["FLOWS", "POLICY_FLOWS"].into_iter().for_each(|name| super::pool::empty(&sandbox.map(name)));
}

/// Number of entries of a map of the node.
pub fn entries(dataplane: &Dataplane, name: &str) -> u64 {
    dataplane.status().unwrap().maps.iter().find(|map| map.name == name).unwrap().entries
}
