//! Finds firewall rules that drop packets which this machine needs, and rules that drop packets but do not apply to node ports.

use crate::{Part, Problems, ranges};
use anstream::print;
use anyhow::{Result, bail};
use skep_base::cidr::IpNet;
use skep_configuration::{Cluster, Paths, Settings};
use skep_firewall::survey::{Finding, Kind, Survey};
use skep_firewall::{
    Acceptance, Findings, Machine, Policy, Port, Rules, ServicePorts, addressed_interfaces,
    explain_missing_rule, interface_of,
};
use skep_local_node::record::{Record, Role};
use skep_local_node::servers::peer_address;
use skep_local_node::{address, terminal};
use std::net::IpAddr;

pub(super) fn check(
    paths: &Paths,
    settings: &Settings,
    cluster: &Cluster,
    part: Part,
    problems: &mut Problems,
) {
    let role = if part.has_server() { Role::Server } else { Role::Worker };
    let Ok(Some(IpAddr::V4(address))) =
        address::of_node(paths, settings, role, &[], false).map(|ips| ips.first().copied())
    else {
        return;
    };
    let routes = std::fs::read_to_string(paths.at("/proc/net/route")).unwrap_or_default();
    let own = interface_of(address);
    let Some(uplink) = own.as_deref().or_else(|| address::default_interface(&routes)) else { return };
    let Some(pods) = cluster.cluster_cidr.split(',').find_map(|range| range.trim().parse().ok()) else {
        return;
    };
    let tcp = |name, port| Port { name, protocol: "tcp", port };
    let dns = cluster.cluster_dns_port;
    let api = tcp("the server", settings.port("secure-port"));
    let mut from_pods =
        vec![Port { name: "DNS of pods", protocol: "udp", port: dns }, tcp("DNS of pods", dns)];
    let mut from_machines = vec![tcp("logs, exec and metrics of this node", settings.port("port"))];
    let mut to_machines = Vec::from_iter((part != Part::FirstServer).then_some(api));
    if settings.encrypts_pods() {
        let port = settings.port("tunnel-port");
        from_machines.push(Port { name: "WireGuard traffic from other nodes", protocol: "udp", port });
        to_machines.push(Port { name: "WireGuard traffic to other nodes", protocol: "udp", port });
    }
    if part.has_server() {
        from_pods.push(api);
        from_machines.push(api);
        to_machines.push(tcp("logs, exec and metrics of other nodes", settings.port("port")));
    }
    if part == Part::Server {
        let peers = peer_address::port(settings).map(|port| tcp("traffic between servers", port));
        from_machines.extend(peers);
        to_machines.extend(peers);
    }
    let machine = Machine { uplink, address, pods, from_pods: &from_pods, from_machines: &from_machines };
    let rules = Rules::read();
    let flows = [machine.received(), machine.sent(&to_machines)].concat();
    let forwarding = Forwarding::of(settings, cluster, &rules, uplink);
    let mut forwarded = forwarding.findings(&rules);
    let node_ports = settings.text_or_default("service-node-port-range");
    forwarded.problems.extend(forwarding.explain_ineffective(&rules, address.into(), &node_ports));
    rules.explain_drops(&flows).into_iter().chain(forwarded.problems).for_each(|text| problems.warning(text));
    rules.explain_doubt(&flows).into_iter().chain(forwarded.warnings).for_each(|text| problems.doubt(text));
}

/// The part of `skep check --upgrade` for the firewall: names the rules that begin to apply to pods, and fails if pods would be cut off.
pub fn check_upgrade(paths: &Paths) -> Result<()> {
    let Some(record) = Record::read(paths)?.filter(|_| paths.is_machine()) else { return Ok(()) };
    let settings = record.settings(paths)?;
    let (cluster, rules) = (record.cluster(&settings)?, Rules::read());
    let routes = std::fs::read_to_string(paths.at("/proc/net/route")).unwrap_or_default();
    let uplink = address::default_interface(&routes).unwrap_or_default();
    let forwarding = Forwarding::of(&settings, &cluster, &rules, uplink);
    let Some(rule) = forwarding.new_rule(&rules) else { return Ok(()) };
    let Findings { mut problems, warnings } = forwarding.findings(&rules);
    // The empty policy changes nothing.
    let failure = Policy::default().keep(&rules, &Acceptance::default()).err();
    problems.extend(failure.map(|error| explain_missing_rule("firewalld", &error.to_string())));
    let change = format!("The host's firewall and its other rules will apply to pods, such as {rule}.");
    print!("{}", terminal::wrap(&change, "", "  "));
    for warning in &warnings {
        terminal::report("warning", warning);
    }
    if !problems.is_empty() {
        bail!("pods would lose connections after the upgrade: {}", problems.join("; "));
    }
    Ok(())
}

/// What decides which rules forwarded packets pass.
struct Forwarding {
    /// The setting `host-routing`. Another CNI plugin has rules of its own for pods, so nothing is checked, as with `ebpf`.
    routing: String,
    pods: Vec<IpNet>,
    uplinks: Vec<String>,
    /// What the agent finds on this host.
    found: Option<Finding>,
}

impl Forwarding {
    fn of(settings: &Settings, cluster: &Cluster, rules: &Rules, uplink: &str) -> Self {
        let routing = if settings.has_external_network() {
            "ebpf".to_owned()
        } else {
            settings.text_or_default("host-routing")
        };
        let pods = ranges::of_pods(cluster);
        let uplinks = settings.text("uplink").map_or_else(addressed_interfaces, |name| vec![name]);
        let surveyed = Survey { pods: pods.clone(), interfaces: uplinks.clone() }.run();
        let refusal = rules.refusal(&pods, &uplinks, &surveyed.chains());
        let found = surveyed.find(rules, refusal, uplink, settings.port("tunnel-port"));
        Self { routing, pods, uplinks, found }
    }

    /// What the rules do once the agent has added its accept rule.
    fn findings(&self, rules: &Rules) -> Findings {
        let (pods, uplinks) = (&self.pods, &self.uplinks);
        let is_bypassed = self.found.as_ref().is_some_and(|found| found.kind == Kind::Refusal);
        let acceptance = match self.routing.as_str() {
            "kernel" => Acceptance::default(),
            "auto" if !is_bypassed => rules.acceptance(pods, uplinks),
            _ => return Findings::default(),
        };
        let mut all = rules.explain_forwarded(&acceptance, pods, uplinks);
        all.problems.extend(acceptance.obstacles);
        all
    }

    fn explain_ineffective(&self, rules: &Rules, address: IpAddr, node_ports: &str) -> Vec<String> {
        let ports = node_ports.split_once('-').filter(|_| self.routing != "ebpf");
        let ports = ports.and_then(|(first, last)| first.parse().ok().zip(last.parse().ok()));
        let ports = ports.map(|ports| ServicePorts { address, protocol: None, ports, may_keep_port: false });
        rules.explain_ineffective(ports.as_slice())
    }

    /// The first rule that pods will no longer bypass: a default verdict drops their packets, and there is no accept rule yet.
    fn new_rule(&self, rules: &Rules) -> Option<&str> {
        let is_new = self.routing == "auto" && !rules.has_accept_rule();
        let found = self.found.as_ref().filter(|found| is_new && found.kind != Kind::Refusal)?;
        rules.drops_by_default(&self.pods, &self.uplinks).then_some(&found.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A host with nothing but these rules.
    fn forwarding(routing: &str, rules: &Rules) -> Forwarding {
        let (pods, uplinks) = (vec!["10.244.0.0/16".parse().unwrap()], vec!["eth0".to_owned()]);
        let found = rules.refusal(&pods, &uplinks, &[]).map(Finding::from);
        Forwarding { routing: routing.to_owned(), pods, uplinks, found }
    }

    #[test]
    fn an_upgrade_names_the_rule_that_pods_no_longer_bypass() {
        let ban = "-A FORWARD -d 203.0.113.9/32 -j DROP";
        let own =
            format!("{ban}\n-A FORWARD -s 10.244.0.0/16 -m comment --comment managed-by-skep -j ACCEPT");
        for (routing, policy, rules, is_named) in [
            ("auto", "DROP", ban, true),
            ("auto", "DROP", "", false),
            ("auto", "DROP", &own, false),
            ("auto", "ACCEPT", ban, false),
            ("ebpf", "DROP", ban, false),
        ] {
            let text = format!("*filter\n:FORWARD {policy}\n{rules}\n");
            let rules = Rules::parse("", &text);
            let named = forwarding(routing, &rules).new_rule(&rules).map(|rule| rule.contains("203.0.113.9"));
            assert_eq!(named, is_named.then_some(true), "{routing} {text}");
        }
    }

    #[test]
    fn a_rule_that_drops_applies_or_is_named() {
        for (routing, policy, condition, expected) in [
            ("auto", "ACCEPT", "-s 198.51.100.0/24", ""),
            ("auto", "ACCEPT", "-s 10.0.0.0/8", "traffic of pods is blocked"),
            ("auto", "ACCEPT", "-p tcp --dport 30080", "cannot close a node port"),
            ("auto", "DROP", "-s 198.51.100.0/24", ""),
            ("auto", "DROP", "-s 10.0.0.0/8", "is blocked by the host's firewall (rule `-s 10.0.0.0/8"),
            ("auto", "DROP", "-m set --match-set bans src", ""),
            ("auto", "DROP", "-i eth0 ! -s 192.0.2.0/24", ""),
            ("kernel", "DROP", "-s 198.51.100.0/24", "is blocked by the host's firewall (policy drop"),
            ("ebpf", "DROP", "-s 198.51.100.0/24", ""),
        ] {
            let text = format!(
                "*mangle\n:PREROUTING ACCEPT\n:FORWARD {policy}\n-A PREROUTING {condition} -j DROP\n"
            );
            let rules = Rules::parse("", &text);
            let forwarding = forwarding(routing, &rules);
            let found = forwarding.findings(&rules).problems.concat()
                + &forwarding.explain_ineffective(&rules, [192, 0, 2, 10].into(), "30000-32767").concat();
            assert!(
                found.contains(expected) && found.is_empty() == expected.is_empty(),
                "{routing} {text}: {found}"
            );
        }
    }
}
