//! Finds firewall rules that drop packets which this machine needs, and rules that drop packets but do not apply to node ports.

use crate::{Part, Problems, ranges};
use skep_base::cidr::IpNet;
use skep_firewall::{
    Acceptance, Findings, Machine, Port, Refusal, Rules, ServicePorts, addressed_interfaces, interface_of,
};
use skep_host::address;
use skep_host::record::Role;
use skep_host::servers::peer_address;
use skep_machine::{Cluster, Paths, Settings};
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
    let forwarding = Forwarding {
        routing: &settings.text_or_default("host-routing"),
        node_ports: &settings.text_or_default("service-node-port-range"),
        pods: &ranges::of_pods(cluster),
        uplinks: &settings.text("uplink").map_or_else(addressed_interfaces, |name| vec![name]),
    };
    // Another CNI plugin has rules of its own for pods.
    let forwarded = if settings.has_external_network() {
        Findings::default()
    } else {
        forwarding.findings(&rules, address.into())
    };
    rules.explain_drops(&flows).into_iter().chain(forwarded.problems).for_each(|text| problems.warning(text));
    rules.explain_doubt(&flows).into_iter().chain(forwarded.warnings).for_each(|text| problems.doubt(text));
}

/// The settings that decide which rules forwarded packets pass.
struct Forwarding<'a> {
    routing: &'a str,
    node_ports: &'a str,
    pods: &'a [IpNet],
    uplinks: &'a [String],
}

impl Forwarding<'_> {
    /// What the rules do once the agent has added its accept rule.
    fn findings(&self, rules: &Rules, address: IpAddr) -> Findings {
        let (pods, uplinks) = (self.pods, self.uplinks);
        let mut all = match (self.routing, rules.refusal(pods, uplinks, &[])) {
            ("ebpf", _) => return Findings::default(),
            ("kernel", _) => rules.explain_forwarded(&Acceptance::default(), pods, uplinks),
            (_, Some(Refusal::Alone(_))) => Findings::default(),
            _ => rules.explain_forwarded(&rules.acceptance(pods, uplinks), pods, uplinks),
        };
        if self.routing != "kernel" {
            all.problems.extend(rules.explain_allow_lists(pods, uplinks));
        }
        let ports = self
            .node_ports
            .split_once('-')
            .and_then(|(first, last)| first.parse().ok().zip(last.parse().ok()));
        let ports = ports.map(|ports| ServicePorts { address, protocol: None, ports, may_keep_port: false });
        all.problems.extend(rules.explain_ineffective(ports.as_slice()));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_that_drops_applies_or_is_named() {
        let (pods, uplinks) = (["10.244.0.0/16".parse().unwrap()], ["eth0".to_owned()]);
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
            let forwarding =
                Forwarding { routing, node_ports: "30000-32767", pods: &pods, uplinks: &uplinks };
            let found =
                forwarding.findings(&Rules::parse("", &text), [192, 0, 2, 10].into()).problems.concat();
            assert!(
                found.contains(expected) && found.is_empty() == expected.is_empty(),
                "{routing} {text}: {found}"
            );
        }
    }
}
