//! Sends the queries of pods to the node's DNS port only while root has it. Any user can open that port before `skep-dns` does, and its
//! endpoint is always ready.
//!
//! `skep-dns` opens the port for UDP before that for TCP, and ends if either fails. So root's TCP listener stands for both.

use skep_dataplane::ServiceSpec;
use skep_object::Object;
use skep_object::well_known::SLICE_MANAGED_BY;
use skep_socket_owner::TrustedServer;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

pub(super) const NAMESPACE: &str = "kube-system";
pub(super) const NAME: &str = "kube-dns";
/// Writes the endpoints of `skep-dns`. Other servers may run as any user, and have readiness probes.
const CONTROLLER: &str = "cluster-dns-controller.skep";

/// Interval between checks.
const PERIOD: Duration = Duration::from_secs(1);
/// That interval while the server is probably starting.
const SHORT_PERIOD: Duration = Duration::from_millis(20);
/// How long a start may take.
const START: Duration = Duration::from_secs(10);

/// Who has a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Holder {
    Root,
    Nobody,
    /// Nobody, for longer than a start takes.
    Gone,
    User(u32),
}

impl Holder {
    fn of(at: SocketAddr) -> io::Result<Self> {
        if TrustedServer::at(at).is_ok() { Ok(Self::Root) } else { Self::listed(at) }
    }

    /// Slower, but needs no module of the kernel.
    fn listed(at: SocketAddr) -> io::Result<Self> {
        let tcp = owners("tcp", at)?;
        if tcp.contains(&0) {
            return Ok(Self::Root);
        }
        let other = tcp.into_iter().chain(owners("udp", at)?).find(|user| *user != 0);
        Ok(other.map_or(Self::Nobody, Self::User))
    }
}

/// The users whose sockets listen at an address (`man 5 proc_net`).
fn owners(protocol: &str, at: SocketAddr) -> io::Result<Vec<u32>> {
    let hex = |bytes: &[u8]| {
        let words = bytes.as_chunks::<4>().0.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
        format!("{}:{:04X}", words.collect::<Vec<_>>().concat(), at.port())
    };
    let (version, addresses) = match at.ip() {
        IpAddr::V4(ip) => ("", [hex(&ip.octets()), hex(&[0; 4])]),
        IpAddr::V6(ip) => ("6", [hex(&ip.octets()), hex(&[0; 16])]),
    };
    let mut found = Vec::new();
    for line in
        BufReader::new(File::open(format!("/proc/thread-self/net/{protocol}{version}"))?).lines().skip(1)
    {
        let line = line?;
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local, _, state, _, _, _, user, ..] = fields[..] else { continue };
        // Listeners come before the connections, which may be many.
        if protocol == "tcp" && state != "0A" {
            break;
        }
        if addresses.iter().any(|address| address == local) {
            found.extend(user.parse::<u32>().ok());
        }
    }
    Ok(found)
}

/// The addresses at which `skep-dns` should listen on this node, by the Service of the DNS servers and its slices.
pub(super) fn addresses(service: Option<&ServiceSpec>, slices: &[Arc<Object>]) -> BTreeSet<SocketAddr> {
    let is_own =
        |slice: &Arc<Object>| slice.meta().labels.get(SLICE_MANAGED_BY).is_some_and(|by| **by == *CONTROLLER);
    let ports = service.filter(|_| slices.iter().all(is_own)).into_iter().flat_map(|service| &service.ports);
    let local = ports.flat_map(|port| &port.endpoints).filter(|endpoint| endpoint.local);
    local.map(|endpoint| SocketAddr::new(endpoint.addr, endpoint.port)).collect()
}

/// Who has the DNS port, at each address of the node.
pub(super) struct DnsPort {
    holders: BTreeMap<SocketAddr, Holder>,
    changed: Instant,
    next_check: Instant,
}

impl DnsPort {
    pub(super) fn new() -> Self {
        Self { holders: BTreeMap::new(), changed: Instant::now(), next_check: Instant::now() }
    }

    /// Checks these addresses if they are new, or a check is due; returns whether the result differs.
    pub(super) fn check(&mut self, addresses: &BTreeSet<SocketAddr>) -> bool {
        let now = Instant::now();
        if now < self.next_check && self.holders.keys().eq(addresses) {
            return false;
        }
        let holder = |at: &SocketAddr| {
            let before = self.holders.get(at).copied();
            let found = Holder::of(*at).unwrap_or_else(|error| {
                tracing::debug!(%at, %error, "cannot find out who has the DNS port");
                before.unwrap_or(Holder::Root)
            });
            match (before, found) {
                (Some(Holder::Gone), Holder::Nobody) => Holder::Gone,
                (Some(Holder::Nobody), Holder::Nobody) if now >= self.changed + START => Holder::Gone,
                _ => found,
            }
        };
        let holders: BTreeMap<_, _> = addresses.iter().map(|at| (*at, holder(at))).collect();
        let is_changed = holders != self.holders;
        if is_changed {
            tracing::info!(?holders, "pods get DNS only at ports that root has opened");
            (self.holders, self.changed) = (holders, now);
        }
        let is_starting = self.holders.values().any(|one| *one == Holder::Nobody);
        self.next_check = now + if is_starting { SHORT_PERIOD } else { PERIOD };
        is_changed
    }

    /// Waits until a port has another holder.
    pub(super) async fn changed(&mut self) {
        let addresses: BTreeSet<SocketAddr> = self.holders.keys().copied().collect();
        if addresses.is_empty() {
            return std::future::pending().await;
        }
        while !self.check(&addresses) {
            tokio::time::sleep_until(self.next_check).await;
        }
    }

    /// A Service as the dataplane gets it. The endpoints of other nodes go, too, so that queries are refused instead of dropped.
    pub(super) fn guard(&self, service: &Arc<ServiceSpec>) -> Arc<ServiceSpec> {
        let mut service = service.clone();
        if service.name == NAME && service.namespace == NAMESPACE {
            for (at, _) in self.holders.iter().filter(|(_, holder)| **holder != Holder::Root) {
                for port in &mut Arc::make_mut(&mut service).ports {
                    port.endpoints.retain(|endpoint| endpoint.addr.is_ipv4() != at.is_ipv4());
                }
            }
        }
        service
    }

    pub(super) fn problems(&self) -> Vec<String> {
        let problem = |(at, holder): (&SocketAddr, &Holder)| {
            if *holder == Holder::Gone {
                return Some(format!(
                    "pods cannot resolve names, because skep-dns does not listen at {at}: see `systemctl status skep-dns` on the node"
                ));
            }
            let Holder::User(user) = holder else { return None };
            Some(format!(
                "pods cannot resolve names, because the user {user} has opened {at}, the port of skep-dns: end the program that \
                 `ss -tulpn sport = {}` shows",
                at.port()
            ))
        };
        self.holders.iter().filter_map(problem).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::unistd::{Uid, fchown};
    use std::net::{TcpListener, UdpSocket};

    #[test]
    fn holders_are_found_without_the_module_tcp_diag() {
        if skep_testing::skip::unless_root() {
            return;
        }
        // Not all machines have IPv6.
        for listener in ["127.0.53.1:0", "[::1]:0"].into_iter().filter_map(|at| TcpListener::bind(at).ok()) {
            let at = listener.local_addr().unwrap();
            assert_eq!(Holder::listed(at).unwrap(), Holder::Root);
            fchown(&listener, Some(Uid::from_raw(1234)), None).unwrap();
            assert_eq!(Holder::listed(at).unwrap(), Holder::User(1234));
            let udp = UdpSocket::bind(at).unwrap();
            drop(listener);
            assert_eq!(Holder::listed(at).unwrap(), Holder::Nobody, "the server has not started yet");
            fchown(&udp, Some(Uid::from_raw(1235)), None).unwrap();
            assert_eq!(Holder::listed(at).unwrap(), Holder::User(1235));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn queries_go_only_to_a_port_of_root() {
        use skep_dataplane::{Endpoint, PortSpec, Protocol};
        if skep_testing::skip::unless_root() {
            return;
        }
        let listener = TcpListener::bind("127.0.53.2:0").unwrap();
        fchown(&listener, Some(Uid::from_raw(1234)), None).unwrap();
        let at = listener.local_addr().unwrap();
        let endpoints = vec![
            Endpoint::ready(at.ip(), at.port(), true),
            Endpoint::ready([192, 0, 2, 1].into(), 53, false),
        ];
        let ports = vec![PortSpec {
            name: "dns".into(),
            protocol: Protocol::Udp,
            port: 53,
            node_port: None,
            endpoints,
        }];
        let dns = Arc::new(ServiceSpec {
            namespace: NAMESPACE.into(),
            name: NAME.into(),
            ports,
            ..ServiceSpec::default()
        });
        let wanted = |by: &str| {
            let slice = serde_json::json!({"metadata": {"name": NAME, "labels": {SLICE_MANAGED_BY: by}}});
            addresses(Some(&dns), &[Arc::new(Object::from_value(slice, 1, &[]).unwrap())])
        };
        assert!(wanted("endpointslice-controller.k8s.io").is_empty(), "CoreDNS may run as any user");

        let mut port = DnsPort::new();
        assert!(port.check(&wanted(CONTROLLER)));
        assert!(port.guard(&dns).ports[0].endpoints.is_empty());
        assert!(port.problems().concat().contains(&format!("user 1234 has opened {at}")));
        let other = Arc::new(ServiceSpec { namespace: "default".into(), ..(*dns).clone() });
        assert_eq!(port.guard(&other), other);

        drop(listener);
        port.changed().await;
        assert!(port.guard(&dns).ports[0].endpoints.is_empty(), "anyone can take a free port");
        assert!(port.problems().is_empty());
        port.changed -= START;
        port.changed().await;
        assert!(port.problems().concat().contains("skep-dns does not listen"));

        let _server = TcpListener::bind(at).unwrap();
        port.changed().await;
        assert_eq!(port.guard(&dns), dns);
    }
}
