//! Finds nodes that are up but whose pods cannot be reached: many networks drop packets with addresses that
//! they did not assign.
//!
//! Each agent owns the first address of the node's pod CIDR, which no pod gets, on a dedicated interface. It outlasts the
//! agent, because other nodes exclude this one if the address does not answer. From this address it connects to the agents on other nodes at theirs: these
//! packets take the same path as pod traffic. A refused connection counts as success. If there is no response,
//! a connection between the nodes' own addresses tells whether the node is up.
//!
//! The host also reaches its pods from that address while its others are missing, as when its cable is unplugged.

use super::plan::{Path, Peer};
use crate::capacity::NodeEvents;
use crate::status::{AgentStatus, Subject};
use futures::future::join_all;
use netlink_packet_route::address::AddressScope;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::{InterfaceFlags, if_nametoindex};
use rtnetlink::LinkVeth;
use skep_base::cidr::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};
use tokio::net::TcpSocket;
use tokio::sync::watch;

/// Interface with the address for the checks.
pub(super) const NAME: &str = "skep-node";
/// The other end of its veth pair, which stays down. Not all kernels have dummy interfaces.
const PEER: &str = "skep-node-peer";
/// Interval between rounds of checks.
const PERIOD: Duration = Duration::from_secs(10);
/// How long a successful check stays valid.
const FRESH: Duration = Duration::from_secs(300);
/// Number of nodes checked per round.
const AT_ONCE: usize = 8;
/// Timeout of a connection; long enough for two retransmitted SYNs.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout that ends before the first of them.
const FIRST_PACKET: Duration = Duration::from_millis(900);
/// Failed rounds after which a node counts as unreachable.
const ROUNDS: u8 = 2;

/// The nodes to check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Peers {
    /// IPv4 pod CIDR of this node.
    pub(super) own: Option<IpNet>,
    /// Other nodes.
    pub(super) others: Vec<Peer>,
}

/// Result of a connection attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeResult {
    /// Packets arrive in both directions.
    Received,
    Missing,
    /// Another error, for instance while the node is being set up.
    Unclear,
}

/// The address of a pod CIDR that is used for checks.
pub(super) fn address(range: &IpNet) -> Ipv4Addr {
    match range.addr() {
        IpAddr::V4(ip) => ip,
        IpAddr::V6(_) => Ipv4Addr::UNSPECIFIED,
    }
}

async fn connect(from: Ipv4Addr, to: (Ipv4Addr, u16)) -> ProbeResult {
    let connect = async {
        let socket = TcpSocket::new_v4()?;
        socket.bind((from, 0).into())?;
        socket.connect(to.into()).await
    };
    match tokio::time::timeout(TIMEOUT, connect).await {
        Ok(Ok(_)) => ProbeResult::Received,
        Ok(Err(e)) if [ErrorKind::ConnectionRefused, ErrorKind::ConnectionReset].contains(&e.kind()) => {
            ProbeResult::Received
        }
        Ok(Err(_)) => ProbeResult::Unclear,
        Err(_) => ProbeResult::Missing,
    }
}

/// Whether pods of this node, in `own`, reach those of another node; `None` if unknown.
async fn can_reach_pods(own: &IpNet, peer: &Peer) -> Option<bool> {
    match connect(address(own), (address(&peer.pods), peer.port)).await {
        ProbeResult::Received => Some(true),
        ProbeResult::Unclear => None,
        ProbeResult::Missing => {
            let node = connect(Ipv4Addr::UNSPECIFIED, (peer.node, peer.port)).await;
            (node == ProbeResult::Received).then_some(false)
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Checked {
    at: Instant,
    /// Consecutive rounds without a response.
    failures: u8,
}

/// Last check of each node by name.
#[derive(Debug, Default)]
struct Checks(BTreeMap<String, Checked>);

impl Checks {
    /// The nodes to check next: first those that failed, then those never checked, then the oldest checks.
    fn due<'a>(&self, others: &'a [Peer], now: Instant) -> Vec<&'a Peer> {
        let order = |peer: &&Peer| match self.0.get(&peer.name) {
            Some(checked) if checked.failures > 0 => (0, Some(checked.at)),
            None => (1, None),
            Some(checked) => (2, Some(checked.at)),
        };
        let is_fresh = |peer: &&Peer| {
            let checked = self.0.get(&peer.name);
            checked.is_some_and(|c| c.failures == 0 && now.saturating_duration_since(c.at) < FRESH)
        };
        let mut due: Vec<&Peer> = others.iter().filter(|peer| !is_fresh(peer)).collect();
        due.sort_by_key(order);
        due.truncate(AT_ONCE);
        due
    }

    fn record(&mut self, name: &str, reached: Option<bool>, now: Instant) {
        let checked = self.0.entry(name.to_owned()).or_insert(Checked { at: now, failures: 0 });
        checked.at = now;
        match reached {
            Some(true) => checked.failures = 0,
            Some(false) => checked.failures = checked.failures.saturating_add(1),
            None => {}
        }
    }

    /// One message per unreachable node, with the remedy.
    fn problems(&self, own: &str, others: &[Peer], tunnel_port: u16) -> BTreeSet<String> {
        let fails = |peer: &&Peer| self.0.get(&peer.name).is_some_and(|checked| checked.failures >= ROUNDS);
        let sentence = |peer: &Peer| {
            let why = match peer.path {
                Path::Direct => "the network between them, or the firewall of the destination node, drops packets with pod IPs; allow them, \
                     or start all agents with --tunnel=always"
                    .to_owned(),
                Path::Vxlan => format!(
                    "the network between them, or a firewall on one of them, drops VXLAN packets; allow UDP port {tunnel_port} between \
                     all nodes, and give a node behind NAT its node-external-ip"
                ),
                Path::Wireguard => format!(
                    "there is no WireGuard handshake, or no answer through it; allow UDP port {tunnel_port} between all nodes, and check \
                     that both agents reach the API server"
                ),
            };
            format!(
                "pods on {own} cannot reach pods on {}: {why}. Also check that both nodes have the same settings tunnel and tunnel-port",
                peer.name
            )
        };
        others.iter().filter(fails).map(sentence).collect()
    }
}

/// The address of [`NAME`], if that is up.
fn own_address() -> Option<Ipv4Addr> {
    let mut all = getifaddrs()
        .ok()?
        .filter(|one| one.interface_name == NAME && one.flags.contains(InterfaceFlags::IFF_UP));
    all.find_map(|one| Some(one.address?.as_sockaddr_in()?.ip()))
}

/// Whether the first packet of a connection gets any response, from a machine's own address or from the first one of its pod CIDR.
pub(crate) async fn kernel_answers(to: (Ipv4Addr, u16), is_host: bool) -> bool {
    let from = if is_host { None } else { own_address() };
    let attempt = tokio::time::timeout(FIRST_PACKET, connect(from.unwrap_or(Ipv4Addr::UNSPECIFIED), to));
    attempt.await == Ok(ProbeResult::Received)
}

/// Assigns an address to the node, unless it has it already. The address has link scope, so that the kernel never selects it as source
/// address.
async fn create_probe_interface(ip: Ipv4Addr) -> io::Result<()> {
    if if_nametoindex(PEER).is_ok() && own_address() == Some(ip) {
        return Ok(());
    }
    let other = |e: rtnetlink::Error| io::Error::other(format!("interface {NAME}: {e}"));
    let handle = skep_pod_interfaces::veth::open()?;
    if let Ok(former) = if_nametoindex(NAME) {
        // The kernel may remove that of an older version at any moment: it ends with its agent.
        let _ = handle.link().del(former).execute().await;
    }
    handle.link().add(LinkVeth::new(NAME, PEER).up().build()).execute().await.map_err(other)?;
    let mut add = handle.address().add(if_nametoindex(NAME)?, ip.into(), 32);
    add.message_mut().header.scope = AddressScope::Link;
    add.execute().await.map_err(other)
}

/// Checks the nodes in `peers` until its sender is dropped, and reports those that node `own` cannot reach.
pub(super) async fn check(
    mut peers: watch::Receiver<Peers>,
    own: String,
    tunnel_port: u16,
    status: AgentStatus,
    events: NodeEvents,
) {
    let (mut checks, mut known, mut held) = (Checks::default(), BTreeSet::new(), None);
    loop {
        let Peers { own: range, others } = peers.borrow_and_update().clone();
        if held != range || if_nametoindex(NAME).is_err() {
            held = None;
            if let Some(range) = range {
                match create_probe_interface(address(&range)).await {
                    Ok(()) => held = Some(range),
                    Err(error) => tracing::debug!(%error, "cannot check whether pods reach other nodes"),
                }
            }
        }
        if let Some(range) = &held {
            let names: BTreeSet<&str> = others.iter().map(|peer| peer.name.as_str()).collect();
            checks.0.retain(|name, _| names.contains(name.as_str()));
            let due = checks.due(&others, Instant::now());
            let found = join_all(due.iter().map(|peer| can_reach_pods(range, peer))).await;
            for (peer, reached) in due.iter().zip(found) {
                checks.record(&peer.name, reached, Instant::now());
            }
        }
        let problems = checks.problems(&own, &others, tunnel_port);
        for problem in problems.difference(&known) {
            tracing::warn!("{problem}");
            events.warn("PodsUnreachable", problem.clone());
        }
        status.set_problems(Subject::Reachability, problems.iter().cloned().collect());
        known = problems;
        tokio::select! {
            changed = peers.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(PERIOD) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::isolated::{Namespace, connect as join, isolated, route};
    use super::*;
    use crate::addresses::parse_subnet;

    fn peer(name: &str, is_tunnelled: bool) -> Peer {
        Peer {
            name: name.into(),
            node: "192.0.2.2".parse().unwrap(),
            pods: parse_subnet("10.244.2.0/24").unwrap(),
            port: 10250,
            path: if is_tunnelled { Path::Vxlan } else { Path::Direct },
        }
    }

    #[test]
    fn failed_nodes_are_checked_first_and_reported_after_two_rounds() {
        let others: Vec<Peer> = (0..20).map(|number| peer(&format!("n{number:02}"), number == 7)).collect();
        let (mut checks, now) = (Checks::default(), Instant::now());
        let names = |due: Vec<&Peer>| due.into_iter().map(|p| p.name.clone()).collect::<Vec<_>>();
        let first = names(checks.due(&others, now));
        assert_eq!(first.len(), AT_ONCE);
        for name in &first {
            checks.record(name, Some(!["n03", "n07"].contains(&name.as_str())), now);
        }
        assert_eq!(names(checks.due(&others, now))[..3], ["n03", "n07", "n08"]);
        assert_eq!(checks.problems("a", &others, 4789), BTreeSet::new(), "one failure is not reported");
        checks.record("n03", Some(false), now);
        checks.record("n07", Some(false), now);
        checks.record("n07", None, now);
        let found: Vec<String> = checks.problems("a", &others, 4790).into_iter().collect();
        assert_eq!(
            found[0],
            "pods on a cannot reach pods on n03: the network between them, or the firewall of the destination node, drops packets with pod \
             IPs; allow them, or start all agents with --tunnel=always. Also check that both nodes have the same settings tunnel and \
             tunnel-port"
        );
        assert!(
            found[1].starts_with("pods on a cannot reach pods on n07") && found[1].contains("UDP port 4790")
        );
        checks.record("n03", Some(true), now);
        assert_eq!(checks.problems("a", &others, 4789).len(), 1);
        assert!(names(checks.due(&others[..1], now)).is_empty(), "checked recently");
        assert_eq!(names(checks.due(&others[..1], now + FRESH)), ["n00"]);
    }

    #[test]
    fn distinguishes_dropped_pod_addresses_from_a_node_that_is_down() {
        isolated(async || {
            let other = Namespace::new();
            join("eth0", "192.0.2.1/24", &other, "192.0.2.2/24").await;
            route("10.244.2.0/24", "192.0.2.2").await;
            let own = parse_subnet("10.244.1.0/24").unwrap();
            create_probe_interface(Ipv4Addr::new(10, 244, 9, 0)).await.unwrap();
            create_probe_interface(address(&own)).await.unwrap();
            let index = if_nametoindex(NAME).unwrap();
            create_probe_interface(address(&own)).await.unwrap();
            assert_eq!(if_nametoindex(NAME), Ok(index), "the next agent keeps the address");
            other.run(async || create_probe_interface("10.244.2.0".parse().unwrap()).await.unwrap());
            let peer = peer("b", false);
            assert_eq!(can_reach_pods(&own, &peer).await, Some(false), "no response from the pod address");
            other.run(async || route("10.244.1.0/24", "192.0.2.1").await);
            assert!(
                kernel_answers((address(&peer.pods), 9), false).await
                    && kernel_answers((peer.node, 9), true).await
            );
            assert_eq!(can_reach_pods(&own, &peer).await, Some(true), "a refused connection is a response");
            let down = Peer {
                node: "192.0.2.3".parse().unwrap(),
                pods: parse_subnet("10.244.3.0/24").unwrap(),
                ..peer
            };
            route("10.244.3.0/24", "192.0.2.3").await;
            assert_eq!(can_reach_pods(&own, &down).await, None);
            assert!(!kernel_answers((address(&down.pods), 9), false).await);
        });
    }
}
