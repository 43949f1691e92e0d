//! What the rules of network policies say about a connection, looked up as the programs do: in the node's maps, or in
//! tables that are not in the kernel. Pure: no clock or I/O.

use std::convert::Infallible;
use std::net::IpAddr;

use skep_abi::policy::{ANY_CLASS, Opener, rule_set, verdict};
use skep_abi::{Addr, FlowKey, PodPolicies, VerdictKey};

use crate::error::Result;
use crate::model::Protocol;
use crate::policy_tables::PolicyTables;

/// The side of a connection on which a pod's policies are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The pod is the server.
    Ingress,
    /// The pod is the client.
    Egress,
}

impl Direction {
    /// The field of a policy that has the rules for it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        }
    }
}

/// A connection as a pod's policies see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodConnection {
    /// The pod's address.
    pub pod: IpAddr,
    /// The other side's address.
    pub peer: IpAddr,
    /// The server's port.
    pub port: u16,
    /// The protocol.
    pub protocol: Protocol,
    /// Whether the pod is the client or the server.
    pub direction: Direction,
}

/// What the rules of a pod say about a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ruling {
    /// No policy applies to the pod in this direction, or policies are not enforced.
    Open,
    /// The pod's policies are not known yet.
    Closed,
    /// The rules do not matter: the pod's own node may always connect to it, and a pod to itself.
    Exempt,
    /// A rule allows the connection.
    Allow,
    /// A rule denies the connection, or no rule allows it.
    Deny,
}

impl Ruling {
    /// Whether the connection passes.
    #[must_use]
    pub const fn passes(self) -> bool {
        matches!(self, Self::Open | Self::Exempt | Self::Allow)
    }
}

impl PodConnection {
    fn opener(&self) -> Opener {
        match self.direction {
            Direction::Ingress => Opener::Peer,
            Direction::Egress => Opener::Pod,
        }
    }

    /// The connection's key without the client's port, which no rule mentions.
    fn flow(&self) -> FlowKey {
        let port = self.port.to_be();
        let (pod_port, peer_port) = match self.direction {
            Direction::Ingress => (port, 0),
            Direction::Egress => (0, port),
        };
        let (pod, peer) = (self.pod.into(), self.peer.into());
        FlowKey { pod, peer, pod_port, peer_port, proto: self.protocol.number(), pad: [0; 3] }
    }
}

/// Classes and verdicts.
pub(super) trait Rules {
    /// Why a lookup fails.
    type Error;
    /// The class of an address.
    fn class_of(&self, addr: &Addr) -> Result<u64, Self::Error>;
    /// The verdict for the longest prefix of a key.
    fn verdict(&self, key: &VerdictKey) -> Result<Option<u32>, Self::Error>;
}

/// What the rule sets of a pod say about a connection.
pub(super) fn ruling<R: Rules>(
    rules: &R,
    policies: &PodPolicies,
    connection: &PodConnection,
) -> Result<Ruling, R::Error> {
    if connection.pod == connection.peer {
        return Ok(Ruling::Exempt);
    }
    let (flow, opener) = (connection.flow(), connection.opener());
    let set = match policies.rule_set(opener) {
        rule_set::OPEN => return Ok(Ruling::Open),
        rule_set::CLOSED => return Ok(Ruling::Closed),
        set => set,
    };
    for class in [rules.class_of(&flow.peer)?, ANY_CLASS] {
        if let Some(found) = rules.verdict(&flow.verdict_key(set, class, opener))? {
            return Ok(if found == verdict::ALLOW { Ruling::Allow } else { Ruling::Deny });
        }
    }
    Ok(Ruling::Deny)
}

/// What tables say about a connection of the pod with this interface. They need not be those in the node's maps.
#[must_use]
pub fn table_ruling(tables: &PolicyTables, ifindex: u32, connection: &PodConnection) -> Ruling {
    let Some(policies) = tables.pods.get(&ifindex) else { return Ruling::Closed };
    let Ok(found) = ruling(tables, policies, connection);
    found
}

impl Rules for PolicyTables {
    type Error = Infallible;

    fn class_of(&self, addr: &Addr) -> Result<u64, Infallible> {
        if let Some(class) = self.classes.get(addr) {
            return Ok(*class);
        }
        let wanted = bytes_of(addr);
        let blocks =
            self.blocks.iter().filter(|((base, length), _)| common_bits(&wanted, &bytes_of(base)) >= *length);
        Ok(blocks.max_by_key(|((_, length), _)| *length).map_or(ANY_CLASS, |(_, class)| *class))
    }

    fn verdict(&self, key: &VerdictKey) -> Result<Option<u32>, Infallible> {
        let wanted = key_bytes(key);
        let prefixes = self.verdicts.iter().filter(|((known, length), _)| {
            (known.set, known.class) == (key.set, key.class)
                && common_bits(&wanted, &key_bytes(known)) >= *length
        });
        Ok(prefixes.max_by_key(|((_, length), _)| *length).map(|(_, verdict)| *verdict))
    }
}

fn bytes_of(addr: &Addr) -> Vec<u8> {
    addr.words.map(u32::to_ne_bytes).concat()
}

/// A key's bytes in the order in which they are compared.
fn key_bytes(key: &VerdictKey) -> Vec<u8> {
    let (set, class) = (key.set.to_ne_bytes(), key.class.to_ne_bytes());
    [&set[..], &class[..], &[key.proto], &key.port[..], &key.pad[..]].concat()
}

/// Number of leading bits that are equal.
fn common_bits(a: &[u8], b: &[u8]) -> u32 {
    let mut common = 0;
    for (a, b) in a.iter().zip(b) {
        let equal = (a ^ b).leading_zeros();
        common += equal;
        if equal < u8::BITS {
            break;
        }
    }
    common
}

#[cfg(test)]
mod tests;
