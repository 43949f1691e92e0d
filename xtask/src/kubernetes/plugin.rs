//! The CNI plugin `ptp` of the CNI project, with `host-local` for addresses and `portmap` for host ports, and the routes between nodes.

use std::fs;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::cluster::lan::UPLINK;
use crate::cluster::{Config, Node, containerd};

/// Programs, which the package containernetworking-plugins has.
const PROGRAMS: [&str; 3] = ["ptp", "host-local", "portmap"];

/// Gives a node's containerd these programs of that package.
pub(super) fn copy_programs(config: &Config, node: &Node, names: &[&str]) -> Result<()> {
    let loopback = containerd::loopback_plugin().context("the CNI plugin `loopback` is missing")?;
    for name in names {
        crate::file::copy(&loopback.with_file_name(name), &config.node_dir(node).join("cni/bin").join(name))
            .context("install containernetworking-plugins")?;
    }
    Ok(())
}

/// Installs the plugin on a node, for pods in the range `pods`.
pub(super) fn install(config: &Config, node: &Node, pods: &str) -> Result<()> {
    copy_programs(config, node, &PROGRAMS)?;
    let file = config.node_dir(node).join("cni/net.d/10-ptp.conflist");
    // Pods behind the tunnel announce segments that fit into it.
    let mtu = if node.network == 0 { 1500 } else { 1450 };
    fs::write(&file, network(pods, mtu).to_string()).with_context(|| format!("{}", file.display()))
}

/// The commands with which a node reaches the pods of the others; `nodes` has all, with their pod ranges. Within a network they add a route.
/// Between networks they set up VXLAN as flannel does: the interface has the first address of the node's range, and each other node a route,
/// a permanent neighbour and a forwarding entry.
pub(super) fn routes(own: &Node, nodes: &[(&Node, String)]) -> Vec<String> {
    let mac = |node: &Node| {
        node.ip.octets().iter().fold("02:00".to_owned(), |mac, byte| format!("{mac}:{byte:02x}"))
    };
    let (mut tunnel, mut routes) = (Vec::new(), Vec::new());
    for (node, pods) in nodes {
        let (ip, mac, end) = (node.ip, mac(node), pods.split('/').next().unwrap_or_default());
        if *node == own {
            tunnel.extend([
                format!("ip link add vxlan address {mac} type vxlan id 1 local {ip} dev {UPLINK} dstport 8472 nolearning"),
                format!("ip address add {end}/32 dev vxlan"),
                "ip link set vxlan up".to_owned(),
            ]);
        } else if node.network == own.network {
            routes.push(format!("ip route replace {pods} via {ip}"));
        } else {
            routes.extend([
                format!("ip neighbour add {end} lladdr {mac} dev vxlan nud permanent"),
                format!("bridge fdb add {mac} dev vxlan dst {ip} self permanent"),
                format!("ip route replace {pods} via {end} dev vxlan onlink"),
            ]);
        }
    }
    if nodes.iter().all(|(node, _)| node.network == own.network) { routes } else { [tunnel, routes].concat() }
}

fn network(pods: &str, mtu: u16) -> Value {
    json!({
        "cniVersion": "1.0.0", "name": "ptp",
        "plugins": [
            {
                "type": "ptp", "ipMasq": false, "mtu": mtu,
                "ipam": {
                    "type": "host-local",
                    "ranges": [[{"subnet": pods}]], "routes": [{"dst": "0.0.0.0/0"}],
                },
            },
            {"type": "portmap", "capabilities": {"portMappings": true}, "snat": true},
        ],
    })
}
