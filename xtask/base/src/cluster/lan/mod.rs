//! The networks between nodes in network namespaces. Each network is a bridge in the namespace `lan`, and each node has a veth
//! pair to one bridge. The machine has one to the first bridge, so that server, kubectl and tests can connect to the nodes, and
//! to the pods of nodes on that network. The namespace `lan` routes between the bridges, but has no routes to pods. If there are
//! several servers, each but the first one is in a network namespace on the first network, like a node.
//!
//! No packet leaves the machine. The nodes' default route leads to the bridge, whose namespace rejects packets to other networks.
//! (They need a default route, because the kernel looks up a route before DNAT.) The machine itself has an `unreachable` route for the
//! addresses in the pod range that no node has. In dual-stack clusters, all of this applies to IPv6, too.
//!
//! All steps are idempotent, so that `up` can complete an interrupted start.

mod range;

pub use range::Lan;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use super::config::{Config, Node};
use super::servers::Server;
use crate::kernel;
use crate::run::{captured, command, text, which};

/// Protocol number of Skep's routes, as in the agent.
pub const ROUTES: &str = "83";
/// Metric of the route for the whole pod range, which every other route precedes.
const UNASSIGNED_METRIC: u32 = 4096;
/// Network namespace of the bridges.
const BRIDGES: &str = "lan";
/// The first bridge.
const BRIDGE: &str = "lan";
/// End of the machine's veth pair in the namespace of the bridges.
const MACHINE: &str = "machine";
/// A node's interface.
pub const UPLINK: &str = "eth0";

/// The machine's interface to the nodes of this cluster. Interface names have at most 15 characters.
fn machine_interface(config: &Config) -> String {
    format!("lan-{:.11}", config.name)
}

/// Whether that interface is in the network namespace of this thread.
pub(super) fn is_connected(config: &Config) -> bool {
    nix::net::if_::if_nametoindex(machine_interface(config).as_str()).is_ok()
}

/// Checks that the nodes' network is not connected to another network namespace, whose interface and routes this process cannot change.
pub fn ensure_here(config: &Config) -> Result<()> {
    let is_elsewhere = super::record::exists(config)
        && !is_connected(config)
        && captured(&mut ip_in(&namespace(config), &format!("link show {MACHINE}"))).is_ok();
    anyhow::ensure!(
        !is_elsewhere,
        "the cluster in {} was started in another network namespace: run this command there",
        config.dir.display()
    );
    Ok(())
}

/// Mount point of the network namespace of the bridges.
#[must_use]
pub fn namespace(config: &Config) -> PathBuf {
    config.run_dir().join("netns").join(BRIDGES)
}

/// Adds addresses to an interface and sets it up. They are unique, so duplicate address detection is not needed.
fn configure(run: &dyn Fn(&str) -> Command, interface: &str, addresses: &[String]) -> Result<()> {
    for address in addresses {
        let flag = if address.contains(':') { " nodad" } else { "" };
        captured(&mut run(&format!("addr replace {address} dev {interface}{flag}")))?;
    }
    captured(&mut run(&format!("link set {interface} up")))?;
    Ok(())
}

/// The bridge of the network with this index.
fn bridge_of(network: u8) -> String {
    if network == 0 { BRIDGE.to_owned() } else { format!("{BRIDGE}-{network}") }
}

fn ip(words: &str) -> Command {
    let mut ip = command(which("ip").unwrap_or_else(|| "ip".into()));
    ip.args(words.split(' '));
    ip
}

/// The command `ip` with the words of a line, in a network namespace.
#[must_use]
pub fn ip_in(namespace: &Path, words: &str) -> Command {
    let mut ip = command("nsenter");
    ip.arg(format!("--net={}", namespace.display())).arg(which("ip").unwrap_or_else(|| "ip".into()));
    ip.args(words.split(' '));
    ip
}

/// Creates the network namespaces, bridges, veth pairs and routes that are missing. Does nothing if the only node is the machine.
///
/// # Errors
/// When one cannot be created.
pub fn create(config: &Config) -> Result<()> {
    let Some(lan) = config.lan else { return Ok(()) };
    let bridge = namespace(config);
    kernel::ensure_netns(&bridge)?;
    for network in 0..config.networks {
        let name = bridge_of(network);
        if captured(&mut ip_in(&bridge, &format!("link show {name}"))).is_err() {
            // Even without STP, the default delay starts a timer for each new port, which would undo `set_forwarding` within 30 s.
            captured(&mut ip_in(&bridge, &format!("link add {name} type bridge forward_delay 0")))?;
        }
        let addresses = lan.nth(network).addresses(config, Lan::GATEWAY);
        configure(&|words| ip_in(&bridge, words), &name, &addresses)?;
    }
    captured(&mut ip_in(&bridge, "route replace unreachable default"))?;
    // Without forwarding, the kernel sends no ICMP errors for unreachable networks.
    kernel::in_netns(Some(&bridge), || kernel::set_sysctl("net/ipv4/ip_forward", "1"))??;
    if config.ipv6.is_some() {
        captured(&mut ip_in(&bridge, "-6 route replace unreachable default"))?;
        kernel::in_netns(Some(&bridge), || kernel::set_sysctl("net/ipv6/conf/all/forwarding", "1"))??;
    }
    let interface = machine_interface(config);
    if !is_connected(config) {
        let peer = format!("peer name {MACHINE} netns {}", bridge.display());
        captured(&mut ip(&format!("link add {interface} type veth {peer}")))?;
    }
    configure(&ip, &interface, &lan.addresses(config, Lan::MACHINE))?;
    for other in (1..config.networks).map(|network| lan.nth(network)) {
        captured(&mut ip(&format!("route replace {other} via {} dev {interface}", lan.gateway())))?;
    }
    captured(&mut ip_in(&bridge, &format!("link set {MACHINE} master {BRIDGE} up")))?;
    for node in &config.nodes {
        connect_node(config, node).with_context(|| format!("the network of {}", node.name))?;
    }
    for server in config.all_servers() {
        if let Some(own) = config.server_netns(&server) {
            connect(
                config,
                0,
                &own,
                &port_name(&server),
                &lan.addresses(config, Lan::server_host(server.number)),
            )
            .with_context(|| format!("the network of {}", server.name))?;
        }
    }
    refuse_unassigned(config)
}

/// The name by which a server is connected to the bridge.
fn port_name(server: &Server) -> String {
    format!("server-{}", server.number)
}

/// Disconnects a server from the network between nodes, as if its cable were pulled, or connects it again. The server's node is disconnected
/// together with it, or else the machine together with the first server.
///
/// # Errors
/// When there is no such network.
pub fn connect_server(config: &Config, server: &Server, connected: bool) -> Result<()> {
    let end = match config.node_of(server) {
        Some(node) => end_of(&node.name),
        None if server.number == 1 => MACHINE.to_owned(),
        None => end_of(&port_name(server)),
    };
    let state = if connected { "up" } else { "down" };
    captured(&mut ip_in(&namespace(config), &format!("link set {end} {state}"))).map(|_| ())
}

/// Takes the carrier from the node or host with this name, as if its cable were pulled, or gives it back.
pub fn set_carrier(config: &Config, name: &str, has_carrier: bool) -> Result<()> {
    let state = if has_carrier { "up" } else { "down" };
    captured(&mut ip_in(&namespace(config), &format!("link set {} {state}", end_of(name)))).map(drop)
}

/// Lets the bridge drop all frames from and to the node or host with this name, which keeps its carrier, or forward them again.
pub fn set_forwarding(config: &Config, name: &str, forwards: bool) -> Result<()> {
    // The kernel's numbers for the states "forwarding" and "listening". It would leave the state "disabled" at once.
    let state = if forwards { 3 } else { 1 };
    let words = format!("link set {} type bridge_slave state {state}", end_of(name));
    captured(&mut ip_in(&namespace(config), &words)).map(drop)
}

/// Replaces the rules of nftables for the frames that the bridges forward.
///
/// # Errors
/// When `nft` fails.
pub fn filter_frames(config: &Config, rules: &str) -> Result<()> {
    let (table, hook) = ("table bridge faults", "type filter hook forward priority 0");
    let script = format!("add {table}; delete {table}; {table} {{ chain frames {{ {hook}; {rules} }}; }}");
    captured(nft(config).arg(script)).context("the kernel needs nftables for bridges").map(drop)
}

/// The command `nft` in the network namespace of the bridges.
#[must_use]
pub fn nft(config: &Config) -> Command {
    let mut nft = command("nsenter");
    nft.arg(format!("--net={}", namespace(config).display()))
        .arg(which("nft").unwrap_or_else(|| "nft".into()));
    nft
}

/// Connects a client outside the cluster to the first network: a network namespace that is not a node. It is removed with the
/// cluster. Returns its mount point.
///
/// # Errors
/// When the only node is the machine, and when it cannot be created.
pub fn external_client(config: &Config) -> Result<PathBuf> {
    external_host(config, "client", Lan::EXTERNAL_CLIENT)
}

/// The same for a server outside the cluster.
pub fn external_server(config: &Config) -> Result<PathBuf> {
    external_host(config, "server", Lan::EXTERNAL_SERVER)
}

/// The same for any host with this name and host number.
///
/// # Errors
/// As [`external_client`].
pub fn external_host(config: &Config, name: &str, host: u8) -> Result<PathBuf> {
    let lan = config.lan.context("a cluster whose only node is the machine has no network for clients")?;
    let own = namespace(config).with_file_name(name);
    connect(config, 0, &own, name, &lan.addresses(config, host))?;
    Ok(own)
}

fn connect_node(config: &Config, node: &Node) -> Result<()> {
    let Some(own) = config.netns(node) else { return Ok(()) };
    let prefixed = node.ips().map(|ip| format!("{ip}/{}", if ip.is_ipv4() { 24 } else { 64 }));
    connect(config, node.network, &own, &node.name, &prefixed.collect::<Vec<_>>())
}

/// The end of a veth pair on a bridge. Interface names have at most 15 characters.
#[must_use]
pub fn end_of(name: &str) -> String {
    format!("to-{name:.12}")
}

/// Connects a network namespace to a bridge with a veth pair. Creates the namespace if it is missing.
fn connect(config: &Config, network: u8, own: &Path, name: &str, addresses: &[String]) -> Result<()> {
    let Some(lan) = config.lan.map(|lan| lan.nth(network)) else { return Ok(()) };
    let bridge = namespace(config);
    kernel::ensure_netns(own)?;
    let end = end_of(name);
    if captured(&mut ip_in(&bridge, &format!("link show {end}"))).is_err() {
        let peer = format!("peer name {UPLINK} netns {}", own.display());
        captured(&mut ip_in(&bridge, &format!("link add {end} type veth {peer}")))?;
    }
    captured(&mut ip_in(&bridge, &format!("link set {end} master {} up", bridge_of(network))))?;
    captured(&mut ip_in(own, "link set lo up"))?;
    configure(&|words| ip_in(own, words), UPLINK, addresses)?;
    captured(&mut ip_in(own, &format!("route replace default via {}", lan.gateway())))?;
    if config.ipv6.is_some() {
        captured(&mut ip_in(own, &format!("-6 route replace default via {}", lan.host6(Lan::GATEWAY))))?;
    }
    Ok(())
}

/// Adds the routes of the machine and of all servers to a node's pod CIDR `pods`. The next hop is the node, or the router if the node
/// is on another network; the router rejects such packets.
///
/// # Errors
/// When a route cannot be added.
pub fn add_route(config: &Config, node: &Node, pods: &str) -> Result<()> {
    let v6 = pods.contains(':');
    let Some(lan) = config.lan else { return Ok(()) };
    let via = match node.network {
        0 => node.ips().find(|ip| ip.is_ipv6() == v6),
        _ if v6 => Some(lan.host6(Lan::GATEWAY).into()),
        _ => Some(lan.gateway().into()),
    };
    let Some(via) = via else { return Ok(()) };
    let family = if v6 { "-6 " } else { "" };
    let words =
        |interface: &str| format!("{family}route replace {pods} via {via} dev {interface} proto {ROUTES}");
    captured(&mut ip(&words(&machine_interface(config))))
        .with_context(|| format!("cannot add a route from this machine to the pods of {}", node.name))?;
    for server in config.all_servers() {
        if let Some(own) = config.server_netns(&server) {
            captured(&mut ip_in(&own, &words(UPLINK))).with_context(|| {
                format!("cannot add a route from {} to the pods of {}", server.name, node.name)
            })?;
        }
    }
    Ok(())
}

/// The ranges of pods, each after the option of `ip` for its family.
fn pod_ranges(config: &Config) -> impl Iterator<Item = (&'static str, &str)> {
    let v6 = config.ipv6.as_ref().map(|ipv6| ("-6 ", ipv6.cluster_cidr.as_str()));
    [("", config.cluster_cidr.as_str())].into_iter().chain(v6)
}

/// The arguments of `ip` for a route of [`refuse_unassigned`].
fn unassigned(verb: &str, (family, pods): (&str, &str)) -> String {
    format!("{family}route {verb} unreachable {pods} metric {UNASSIGNED_METRIC} proto {ROUTES}")
}

/// Lets connections from this machine to addresses without a pod fail at once. Otherwise they would leave by the default route, and another
/// machine may answer.
fn refuse_unassigned(config: &Config) -> Result<()> {
    for range in pod_ranges(config) {
        captured(&mut ip(&unassigned("replace", range)))
            .with_context(|| format!("cannot add a route for the pod range {}", range.1))?;
    }
    Ok(())
}

/// Removes the machine's interface with all routes through it, the `unreachable` routes, and those of an agent whose node is the machine. The
/// kernel removes network namespaces when nothing uses them. The caller has the lock of the machine.
///
/// # Errors
/// When a route cannot be removed.
pub fn remove(config: &Config) -> Result<()> {
    let interface = machine_interface(config);
    if is_connected(config) {
        // The kernel may have removed it in between, with its peer's namespace.
        let _ = captured(&mut ip(&format!("link del {interface}")));
    }
    if config.lan.is_some() {
        for range in pod_ranges(config) {
            // An interrupted start may have made none.
            let _ = captured(&mut ip(&unassigned("del", range)));
        }
    }
    let run = config.run_dir();
    if config.lan.is_some() || run.parent().is_some_and(|all| machine_is_node_of_another(all, &run)) {
        return Ok(());
    }
    let mut left = String::new();
    for (family, pods) in pod_ranges(config) {
        let routes = format!("root {pods} proto {ROUTES}");
        let _ = captured(&mut ip(&format!("{family}route flush {routes}")));
        left += &text(&mut ip(&format!("{family}route show {routes}")))?;
    }
    if !left.trim().is_empty() {
        bail!("routes: {}", left.trim().replace('\n', ", "));
    }
    Ok(())
}

/// Whether the machine is a node of another cluster than that with the directory `own`; `all` contains the directories of all
/// clusters. The agent of the other cluster needs its routes, and removes those that are not its own.
pub(super) fn machine_is_node_of_another(all: &Path, own: &Path) -> bool {
    kernel::subdirectories(all).iter().any(|run| run != own && !run.join("netns").exists())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn routes_stay_while_the_machine_is_a_node_of_another_cluster() {
        let all = std::env::temp_dir().join(format!("skep-lan-{}", std::process::id()));
        let own = all.join("own");
        fs::create_dir_all(&own).unwrap();
        assert!(!machine_is_node_of_another(&all, &own));
        fs::create_dir_all(all.join("in-namespaces/netns")).unwrap();
        assert!(!machine_is_node_of_another(&all, &own));
        fs::create_dir_all(all.join("on-the-machine")).unwrap();
        assert!(machine_is_node_of_another(&all, &own));
        fs::remove_dir_all(all).unwrap();
    }
}
