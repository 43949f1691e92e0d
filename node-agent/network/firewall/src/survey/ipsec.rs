//! The IPsec policies that the kernel looks up when it forwards a packet. Constants are from `linux/xfrm.h`.

use ipnet::IpNet;
use skep_netlink::protocols::NETLINK_XFRM;
use skep_netlink::{IPV4, IPV6, bytes, dump, get, value};
use std::io;
use std::net::IpAddr;

/// `XFRM_MSG_GETPOLICY`.
const GET_POLICIES: u16 = 0x15;
/// `XFRM_MSG_GETDEFAULT`, since Linux 5.16.
pub(super) const GET_DEFAULTS: u16 = 0x28;

// Offsets in `struct xfrm_userpolicy_info`, and its length.
const DESTINATION: usize = 0;
const SOURCE: usize = 16;
const FAMILY: usize = 40;
const PREFIX_LENGTHS: usize = 42;
const DIRECTION_AND_ACTION: usize = 160;
const POLICY_LEN: usize = 168;

// Directions. The others are for packets to the host, and for single sockets.
const OUT: u8 = 1;
const FORWARD: u8 = 2;

/// The action that drops packets.
const BLOCK: u8 = 1;

// Attributes.
const TEMPLATES: u16 = 5;
const INTERFACE_ID: u16 = 31;

/// A policy that transforms or drops packets.
pub(super) struct Policy {
    pub(super) family: u8,
    source: IpNet,
    destination: IpNet,
}

impl Policy {
    pub(super) fn name(&self) -> String {
        format!("the IPsec policy from {} to {}", self.source, self.destination)
    }
}

/// The policies of this network namespace, except those of XFRM interfaces: these apply on both paths.
pub(super) fn policies() -> io::Result<Vec<Policy>> {
    dump(NETLINK_XFRM, GET_POLICIES, &[], parse)
}

/// Whether the kernel drops outgoing or forwarded packets that match no policy (`ip xfrm policy setdefault`).
pub(super) fn blocks_by_default() -> bool {
    // One action for each direction: in, forward and out.
    let actions = get(NETLINK_XFRM, GET_DEFAULTS, &[0; 4]).unwrap_or_default();
    actions.iter().skip(1).take(2).any(|action| *action == BLOCK)
}

fn parse(message: &[u8]) -> Option<Policy> {
    let (attributes, [direction, action]) =
        (message.get(POLICY_LEN..)?, bytes(message, DIRECTION_AND_ACTION)?);
    let has_effect = action == BLOCK || value(attributes, TEMPLATES).is_some();
    if !has_effect || !matches!(direction, OUT | FORWARD) || value(attributes, INTERFACE_ID).is_some() {
        return None;
    }
    let family = u16::from_ne_bytes(bytes(message, FAMILY)?).try_into().ok()?;
    let range = |at, prefix| match family {
        IPV4 => IpNet::new(IpAddr::from(bytes::<4>(message, at)?), prefix).ok(),
        IPV6 => IpNet::new(IpAddr::from(bytes::<16>(message, at)?), prefix).ok(),
        _ => None,
    };
    let [to, from] = bytes(message, PREFIX_LENGTHS)?;
    let (source, destination) = (range(SOURCE, from)?, range(DESTINATION, to)?);
    Some(Policy { family, source, destination })
}
