//! Finds firewall rules that drop packets which this machine needs, and rules that drop packets but do not apply to pods or node ports.
//! Skep writes no firewall rules, so the user has to change them.

use crate::{Part, Problems};
use skep_base::cidr::IpNet;
use skep_firewall::{Machine, Port, Rules, ServicePorts, addressed_interfaces, interface_of};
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
    let blocked = rules.explain_drops(&flows).into_iter();
    let forwarding = Forwarding {
        routing: &settings.text_or_default("host-routing"),
        node_ports: &settings.text_or_default("service-node-port-range"),
        cidrs: &cluster.cluster_cidr,
        uplinks: &settings.text("uplink").map_or_else(addressed_interfaces, |name| vec![name]),
    };
    // Another CNI plugin has rules of its own for pods.
    let forwarded =
        if settings.has_external_network() { Vec::new() } else { forwarding.problems(&rules, &machine) };
    let all = blocked.chain(rules.explain_doubt(&flows)).chain(forwarded);
    all.for_each(|message| problems.warning(message));
}

/// The settings that decide which rules forwarded packets pass.
struct Forwarding<'a> {
    routing: &'a str,
    node_ports: &'a str,
    cidrs: &'a str,
    uplinks: &'a [String],
}

impl Forwarding<'_> {
    fn problems(&self, rules: &Rules, machine: &Machine<'_>) -> Vec<String> {
        let pods: Vec<IpNet> = self.cidrs.split(',').filter_map(|cidr| cidr.trim().parse().ok()).collect();
        let flows = machine.forwarded();
        let blocked = flows.iter().find_map(|flow| rules.explain_drop(flow));
        let mut all = match self.routing {
            "ebpf" => return Vec::new(),
            "kernel" => Vec::from_iter(blocked.or_else(|| rules.explain_doubt(&flows))),
            _ if rules.reason_to_bypass(&pods, self.uplinks).is_some() => {
                rules.explain_skipped(&pods, self.uplinks, &[])
            }
            _ => Vec::from_iter(blocked),
        };
        let ports = self
            .node_ports
            .split_once('-')
            .and_then(|(first, last)| first.parse().ok().zip(last.parse().ok()));
        let ports = ports.map(|ports| ServicePorts {
            address: machine.address.into(),
            protocol: None,
            ports,
            may_keep_port: false,
        });
        all.extend(rules.explain_ineffective(ports.as_slice()));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_that_drops_applies_or_is_named() {
        let (cidrs, uplinks) = ("10.244.0.0/16", ["eth0".to_owned()]);
        let machine = Machine {
            uplink: "eth0",
            address: [192, 0, 2, 10].into(),
            pods: cidrs.parse().unwrap(),
            from_pods: &[],
            from_machines: &[],
        };
        for (routing, policy, condition, expected) in [
            ("auto", "ACCEPT", "-s 198.51.100.0/24", ""),
            ("auto", "ACCEPT", "-s 10.0.0.0/8", "traffic of pods is blocked"),
            ("auto", "ACCEPT", "-p tcp --dport 30080", "cannot close a node port"),
            ("auto", "DROP", "-s 198.51.100.0/24", "(rule `-s 198.51.100.0/24 -j DROP`, in chain PREROUTING"),
            ("kernel", "DROP", "-s 198.51.100.0/24", "is blocked by the host's firewall (policy drop"),
            ("ebpf", "DROP", "-s 198.51.100.0/24", ""),
        ] {
            let text = format!(
                "*mangle\n:PREROUTING ACCEPT\n:FORWARD {policy}\n-A PREROUTING {condition} -j DROP\n"
            );
            let forwarding = Forwarding { routing, node_ports: "30000-32767", cidrs, uplinks: &uplinks };
            let found = forwarding.problems(&Rules::parse("", &text), &machine).concat();
            assert!(
                found.contains(expected) && found.is_empty() == expected.is_empty(),
                "{routing} {text}: {found}"
            );
        }
    }
}
