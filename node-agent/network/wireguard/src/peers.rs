//! Plans the changes to the peers of an interface. Pure.
//!
//! Any node can publish the key of another one, and nothing in the API tells the owner. So all nodes with one key become one peer with the
//! pod CIDRs of all: only the owner can decrypt, and a copy cuts off only the pods of the node that has made it.

use crate::Key;
use skep_base::cidr::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// The address at which it receives encrypted packets.
    pub address: Ipv4Addr,
    /// The key that it has published.
    pub key: Option<Key>,
    /// Its pod CIDRs and its own addresses, which overlap with those of no other node.
    pub ranges: Vec<IpNet>,
}

/// What the last handshake with a peer has left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Session {
    /// There was no handshake.
    #[default]
    None,
    Expired,
    Valid,
}

/// A peer in the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Peer {
    /// The kernel replaces it by the source of each authentic packet.
    pub(crate) endpoint: Option<SocketAddr>,
    pub(crate) ranges: BTreeSet<IpNet>,
    pub(crate) session: Session,
}

/// A change to the kernel's peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// Adds a peer, or replaces its ranges. Other peers lose these ranges.
    Ranges(Key, BTreeSet<IpNet>),
    Endpoint(Key, SocketAddr),
    /// Starts a handshake without waiting for a packet.
    Handshake(Key),
    Remove(Key),
}

/// The nodes that have published each key.
pub(crate) fn by_key(nodes: &[Node]) -> BTreeMap<Key, Vec<&Node>> {
    let mut found = BTreeMap::<Key, Vec<&Node>>::new();
    for (key, node) in nodes.iter().filter_map(|node| Some((node.key?, node))) {
        found.entry(key).or_default().push(node);
    }
    found
}

/// The changes from the present peers to those for the nodes of [`by_key`], which listen on `port`. Removals come last.
pub(crate) fn changes(
    present: &BTreeMap<Key, Peer>,
    wanted: &BTreeMap<Key, Vec<&Node>>,
    port: u16,
) -> Vec<Change> {
    let gone = || present.iter().filter(|(key, _)| !wanted.contains_key(key));
    let in_use: BTreeSet<&IpNet> = gone()
        .filter(|(_, peer)| peer.session == Session::Valid)
        .flat_map(|(_, peer)| &peer.ranges)
        .collect();
    let (mut due, new) = (Vec::new(), Peer::default());
    for (&key, nodes) in wanted {
        let peer = present.get(&key).unwrap_or(&new);
        let ranges: BTreeSet<IpNet> = nodes.iter().flat_map(|node| node.ranges.iter().copied()).collect();
        // After a rotation. The other node may have tried a handshake before this one knew its key, and would repeat it only after 5 s.
        let is_awaited = ranges.iter().any(|range| in_use.contains(range));
        if peer.ranges != ranges {
            due.push(Change::Ranges(key, ranges));
        }
        let moved = endpoint(peer, nodes, port).filter(|endpoint| peer.endpoint != Some(*endpoint));
        due.extend(moved.map(|endpoint| Change::Endpoint(key, endpoint)));
        if is_awaited || moved.is_some() && nodes.len() > 1 {
            due.push(Change::Handshake(key));
        }
    }
    due.extend(gone().map(|(key, _)| Change::Remove(*key)));
    due
}

/// The endpoint of a peer. Several nodes with its key take turns, until a handshake shows the owner.
fn endpoint(peer: &Peer, nodes: &[&Node], port: u16) -> Option<SocketAddr> {
    let all: BTreeSet<SocketAddr> = nodes.iter().map(|node| (node.address, port).into()).collect();
    let proven = peer.endpoint.filter(|present| peer.session != Session::None && all.contains(present));
    let next = || all.iter().find(|other| Some(**other) > peer.endpoint).or(all.first()).copied();
    proven.or_else(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u16) -> Key {
        let mut bytes = [0; 32];
        bytes[..2].copy_from_slice(&number.to_be_bytes());
        Key(bytes)
    }

    fn node(number: u16) -> Node {
        let [a, b] = number.to_be_bytes();
        let ranges = [format!("10.{a}.{b}.0/24"), format!("fd00:{number:x}::/64")];
        Node {
            name: format!("n{number}"),
            address: Ipv4Addr::new(198, 18, a, b),
            key: Some(key(number)),
            ranges: ranges.iter().map(|range| range.parse().unwrap()).collect(),
        }
    }

    fn at(number: u16) -> SocketAddr {
        (node(number).address, 4789).into()
    }

    fn ranges(numbers: &[u16]) -> BTreeSet<IpNet> {
        numbers.iter().flat_map(|number| node(*number).ranges).collect()
    }

    fn peer(number: u16, session: Session) -> (Key, Peer) {
        (key(number), Peer { endpoint: Some(at(number)), ranges: ranges(&[number]), session })
    }

    fn due(present: impl IntoIterator<Item = (Key, Peer)>, nodes: &[Node]) -> Vec<Change> {
        changes(&present.into_iter().collect(), &by_key(nodes), 4789)
    }

    #[test]
    fn only_the_peer_that_has_changed_is_written_among_5000() {
        let present = || (0..5000).map(|number| peer(number, Session::None));
        let mut nodes: Vec<Node> = (0..5000).map(node).collect();
        assert_eq!(due(present(), &nodes), []);
        nodes[7].key = None;
        nodes[8].address = node(9000).address;
        nodes.push(node(5000));
        let expected = [
            Change::Endpoint(key(8), at(9000)),
            Change::Ranges(key(5000), ranges(&[5000])),
            Change::Endpoint(key(5000), at(5000)),
            Change::Remove(key(7)),
        ];
        assert_eq!(due(present(), &nodes), expected);
    }

    #[test]
    fn rotated_peer_gets_a_handshake_if_it_was_in_use() {
        let rotated = [Node { key: Some(key(2)), ..node(1) }];
        let mut expected = vec![
            Change::Ranges(key(2), ranges(&[1])),
            Change::Endpoint(key(2), at(1)),
            Change::Remove(key(1)),
        ];
        assert_eq!(due([peer(1, Session::Expired)], &rotated), expected);
        expected.insert(2, Change::Handshake(key(2)));
        assert_eq!(due([peer(1, Session::Valid)], &rotated), expected);
    }

    #[test]
    fn copied_key_does_not_take_the_peer_from_its_owner() {
        let nodes = [Node { key: Some(key(2)), ..node(1) }, node(2)];
        for session in [Session::Expired, Session::Valid] {
            assert_eq!(due([peer(2, session)], &nodes), [Change::Ranges(key(2), ranges(&[1, 2]))]);
        }
        // Before the first handshake, each is tried.
        for (tried, next) in [(1, 2), (2, 1)] {
            let peer = Peer { endpoint: Some(at(tried)), ranges: ranges(&[1, 2]), session: Session::None };
            let expected = [Change::Endpoint(key(2), at(next)), Change::Handshake(key(2))];
            assert_eq!(due([(key(2), peer)], &nodes), expected);
        }
    }
}
