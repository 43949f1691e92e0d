//! Finds firewall rules that drop packets to Skep's ports on this machine. Skep writes no firewall rules, so the user has to allow
//! these packets. Forwarded packets of pods bypass the firewall, except with `host-routing: kernel`.

use super::{Part, Problems};
use crate::cli::address;
use crate::cli::record::Role;
use crate::cli::servers::peer_address;
use crate::{Cluster, Paths, Settings};
use skep_dataplane::firewall::{Machine, Port, Rules, interface_of};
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
    if settings.encrypts_pods() {
        let port = settings.port("tunnel-port");
        from_machines.push(Port { name: "WireGuard traffic from other nodes", protocol: "udp", port });
    }
    if part.has_server() {
        from_pods.push(api);
        from_machines.push(api);
    }
    if part == Part::Server {
        let port = peer_address::port(settings);
        from_machines.extend(port.map(|port| tcp("traffic between servers", port)));
    }
    let machine = Machine { uplink, address, pods, from_pods: &from_pods, from_machines: &from_machines };
    let (rules, mut flows) = (Rules::read(), machine.received());
    if settings.text_or_default("host-routing") == "kernel" {
        let [from_pods, to_pods] = machine.forwarded();
        // Both directions have the same name and remedy.
        flows.push(if rules.dropping_rule(&from_pods).is_some() { from_pods } else { to_pods });
    }
    let blocked = flows.iter().filter_map(|flow| rules.explain_drop(flow));
    blocked.chain(rules.explain_doubt(&flows)).for_each(|message| problems.warning(message));
}
