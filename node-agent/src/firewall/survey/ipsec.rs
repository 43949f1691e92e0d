//! The IPsec policies that the kernel looks up when it forwards a packet. Constants are from `linux/xfrm.h`.

use super::netlink::{bytes, dump, value};
use super::{IPV4, IPV6};
use crate::addresses::subnet;
use rtnetlink::sys::protocols::NETLINK_XFRM;
use skep_base::cidr::IpNet;
use std::io;
use std::net::IpAddr;

/// `XFRM_MSG_GETPOLICY`.
const GET_POLICIES: u16 = 0x15;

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
    is_outbound: bool,
}

impl Policy {
    pub(super) fn name(&self) -> String {
        format!("the IPsec policy from {} to {}", self.source, self.destination)
    }

    /// Whether it selects packets that are sent from this range.
    pub(super) fn protects(&self, range: &IpNet) -> bool {
        self.is_outbound && (self.source.contains(range) || range.contains(&self.source))
    }
}

/// The policies of this network namespace, except those of XFRM interfaces: these apply on both paths.
pub(super) fn policies() -> io::Result<Vec<Policy>> {
    dump(NETLINK_XFRM, GET_POLICIES, &[], parse)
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
        IPV4 => subnet(IpAddr::from(bytes::<4>(message, at)?), prefix),
        IPV6 => subnet(IpAddr::from(bytes::<16>(message, at)?), prefix),
        _ => None,
    };
    let [to, from] = bytes(message, PREFIX_LENGTHS)?;
    let (source, destination) = (range(SOURCE, from)?, range(DESTINATION, to)?);
    Some(Policy { family, source, destination, is_outbound: direction == OUT })
}
