//! Finds sockets that are connected through a Service to a removed endpoint, from the peers that the socket hooks
//! recorded and the current endpoints. Does no I/O.
//!
//! Sockets keep an endpoint, ready or not, as long as it exists: an unready one may recover, and connections can
//! finish. UDP sockets are stale as soon as their endpoint is gone, or terminates and has stopped serving while another
//! one serves: their owners would get no error, and would send to it forever. TCP sockets of removed endpoints are stale
//! when the peer stops responding: a deleted pod does not even send a reset, while a pod that only left the Service,
//! because its labels changed, continues to respond.

use std::collections::{HashMap, HashSet};

use skep_abi::socket::frontend_flags;
use skep_abi::{Addr, Frontend, SocketPeer, proto};

use crate::model::{Endpoint, Protocol};

/// How often a change is handled: a socket may just be connecting to the endpoint.
pub(crate) const RUNS: u8 = 2;

/// An address, and a port in network byte order.
pub(crate) type AddrPort = (Addr, u16);

/// A peer of a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Peer {
    /// The protocol, see [`skep_abi::proto`].
    pub(crate) protocol: u8,
    /// The socket's cookie.
    pub(crate) cookie: u64,
    /// The backend's address.
    pub(crate) addr: Addr,
    /// The backend's port, network byte order.
    pub(crate) port: u16,
}

impl Peer {
    /// The peer that a socket hook recorded.
    pub(crate) const fn of(cookie: u64, peer: &SocketPeer) -> Self {
        let protocol = if peer.frontend.flags & frontend_flags::UDP == 0 { proto::TCP } else { proto::UDP };
        Self { protocol, cookie, addr: peer.addr, port: peer.port }
    }

    /// The same peer as the kernel lists it: the front end, if the socket's packets are translated.
    pub(crate) const fn as_listed(self, frontend: &Frontend) -> Self {
        if frontend.flags & frontend_flags::BY_PACKET == 0 {
            return self;
        }
        Self { addr: frontend.addr, port: frontend.port, ..self }
    }
}

/// The endpoints of a backend set whose sockets are kept, sorted.
pub(crate) type KeptEndpoints = Vec<AddrPort>;

/// What a backend set means for connected sockets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Live {
    pub(crate) protocol: u8,
    pub(crate) kept: KeptEndpoints,
    /// The addresses of the backends to which UDP sockets can move from an excluded one.
    pub(crate) substitutes: Box<[Addr]>,
}

/// The backend sets, by their numbers ([`skep_abi::Service::id`]).
pub(crate) type LiveEndpoints = HashMap<u32, Live>;

/// Whether sockets that are connected to an endpoint are kept while any endpoint serves.
pub(crate) const fn keeps(protocol: Protocol, endpoint: &Endpoint) -> bool {
    match protocol {
        Protocol::Udp => endpoint.serving || !endpoint.terminating,
        Protocol::Tcp | Protocol::Sctp => true,
    }
}

/// Whether an endpoint in `old` is missing in `new`.
pub(crate) fn has_removed(old: &LiveEndpoints, new: &LiveEndpoints) -> bool {
    old.iter().any(|(id, Live { kept, .. })| match new.get(id) {
        Some(still) => kept.iter().any(|endpoint| still.kept.binary_search(endpoint).is_err()),
        None => true,
    })
}

/// Whether a peer belongs to a removed endpoint.
pub(crate) fn is_stale(peer: &Peer, frontend: &Frontend, endpoints: &LiveEndpoints) -> bool {
    match endpoints.get(&frontend.service) {
        Some(Live { protocol, kept, .. }) => {
            *protocol == peer.protocol && kept.binary_search(&(peer.addr, peer.port)).is_err()
        }
        // The Service or its port was deleted: TCP connections end with their pods, as with other proxies.
        None => peer.protocol == proto::UDP,
    }
}

/// Whether a UDP peer is excluded, and its Service has a backend that is not.
pub(crate) fn is_avoided(
    peer: &Peer,
    frontend: &Frontend,
    endpoints: &LiveEndpoints,
    excluded: &HashSet<Addr>,
) -> bool {
    let has_substitute = |live: &Live| live.substitutes.iter().any(|addr| !excluded.contains(addr));
    excluded.contains(&peer.addr) && endpoints.get(&frontend.service).is_some_and(has_substitute)
}

/// Stale peers that were handled already. Each is handled twice, since a socket hook records the peer just before the
/// socket connects.
#[derive(Debug, Default)]
pub(crate) struct Handled(HashMap<Peer, u8>);

impl Handled {
    /// Selects the stale peers to handle now, and forgets those that do not exist any more.
    pub(crate) fn due<T>(&mut self, mut stale: HashMap<Peer, T>) -> HashMap<Peer, T> {
        let before = std::mem::take(&mut self.0);
        stale.retain(|peer, _| {
            let times = before.get(peer).copied().unwrap_or(0);
            self.0.insert(*peer, (times + 1).min(RUNS));
            times < RUNS
        });
        stale
    }

    /// Handles these peers again: their sockets still exist.
    pub(crate) fn repeat(&mut self, peers: &[Peer]) {
        self.0.extend(peers.iter().map(|peer| (*peer, RUNS - 1)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    fn addr(last: u8) -> Addr {
        Addr::from(Ipv4Addr::new(10, 244, 0, last))
    }

    fn peer(protocol: u8, last: u8) -> Peer {
        Peer { protocol, cookie: 7, addr: addr(last), port: 53 }
    }

    fn frontend_of(service: u32) -> Frontend {
        Frontend { addr: addr(200), port: 80, flags: 0, service }
    }

    fn live(protocol: u8, kept: &[u8]) -> Live {
        Live { protocol, kept: kept.iter().map(|n| (addr(*n), 53)).collect(), substitutes: Box::default() }
    }

    #[test]
    fn udp_sockets_lose_only_endpoints_that_end() {
        let endpoint = Endpoint::ready(Ipv4Addr::LOCALHOST.into(), 53, true);
        let leaving = Endpoint { ready: false, terminating: true, ..endpoint.clone() };
        let unready = Endpoint { ready: false, serving: false, ..endpoint.clone() };
        let ended = Endpoint { terminating: true, ..unready.clone() };
        for (endpoint, udp) in [(&endpoint, true), (&leaving, true), (&unready, true), (&ended, false)] {
            assert_eq!((keeps(Protocol::Udp, endpoint), keeps(Protocol::Tcp, endpoint)), (udp, true));
        }
    }

    #[test]
    fn only_peers_of_removed_endpoints_are_stale() {
        let endpoints = LiveEndpoints::from([(1, live(proto::UDP, &[1])), (2, live(proto::TCP, &[1]))]);
        for (protocol, service) in [(proto::UDP, 1), (proto::TCP, 2)] {
            assert!(!is_stale(&peer(protocol, 1), &frontend_of(service), &endpoints));
            assert!(is_stale(&peer(protocol, 2), &frontend_of(service), &endpoints));
        }
        assert!(
            !is_stale(&peer(proto::TCP, 2), &frontend_of(1), &endpoints),
            "the number belongs to another Service now"
        );
        assert!(is_stale(&peer(proto::UDP, 1), &frontend_of(9), &endpoints), "the Service was deleted");
        assert!(!is_stale(&peer(proto::TCP, 1), &frontend_of(9), &endpoints));
    }

    #[test]
    fn socket_whose_packets_are_translated_is_listed_with_the_service() {
        let (peer, frontend) = (peer(proto::TCP, 1), frontend_of(1));
        assert_eq!(peer.as_listed(&frontend), peer);
        let by_packet = Frontend { flags: frontend_flags::BY_PACKET, ..frontend };
        let listed = peer.as_listed(&by_packet);
        assert_eq!((listed.cookie, listed.addr, listed.port), (peer.cookie, frontend.addr, frontend.port));
    }

    #[test]
    fn only_removed_endpoints_count_as_lost() {
        let of = |list: &[u8]| LiveEndpoints::from([(1, live(proto::UDP, list))]);
        assert!(!has_removed(&of(&[1]), &of(&[1, 2])));
        assert!(!has_removed(&LiveEndpoints::new(), &of(&[1])));
        assert!(has_removed(&of(&[1, 2]), &of(&[2])));
        assert!(has_removed(&of(&[]), &LiveEndpoints::new()), "a deleted Service");
    }

    #[test]
    fn stale_peers_are_handled_twice() {
        let (a, b) = (peer(proto::UDP, 1), peer(proto::UDP, 2));
        let mut handled = Handled::default();
        let due = |handled: &mut Handled, stale: &[Peer]| {
            let due = handled.due(stale.iter().map(|peer| (*peer, ())).collect());
            Vec::from_iter(stale.iter().copied().filter(|peer| due.contains_key(peer)))
        };
        assert_eq!(due(&mut handled, &[a]), [a]);
        assert_eq!(due(&mut handled, &[a, b]), [a, b]);
        assert_eq!(due(&mut handled, &[a, b]), [b]);
        assert_eq!(due(&mut handled, &[]), []);
        assert_eq!(due(&mut handled, &[a]), [a], "stale again");
        for _ in 0..5 {
            handled.repeat(&[a]);
            assert_eq!(due(&mut handled, &[a]), [a], "as long as its socket exists");
        }
        assert_eq!(due(&mut handled, &[a]), []);
    }
}
