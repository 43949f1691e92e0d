//! Pure: writes UPDATE messages, each with as many prefixes as fit.

use crate::message::{self, MAX_BODY, UPDATE, two_byte_as};
use crate::model::{Attributes, Family};
use skep_base::cidr::IpNet;
use std::net::IpAddr;

/// Flags and type of a path attribute.
type Attribute = [u8; 2];
const ORIGIN: Attribute = [0x40, 1];
const AS_PATH: Attribute = [0x40, 2];
const NEXT_HOP: Attribute = [0x40, 3];
const MULTI_EXIT_DISC: Attribute = [0x80, 4];
const LOCAL_PREF: Attribute = [0x40, 5];
const COMMUNITIES: Attribute = [0xc0, 8];
const MP_REACH_NLRI: Attribute = [0x80, 14];
const MP_UNREACH_NLRI: Attribute = [0x80, 15];
const AS4_PATH: Attribute = [0xc0, 17];
const LARGE_COMMUNITIES: Attribute = [0xc0, 32];
/// The flag of an attribute whose length has two bytes.
const EXTENDED_LENGTH: u8 = 0x10;

const IGP: u8 = 0;
const AS_SEQUENCE: u8 = 2;
const DEFAULT_LOCAL_PREF: u32 = 100;
/// Communities of each sort beyond this number are left out, so that a message has room for prefixes.
const MAX_COMMUNITIES: usize = 200;
/// Bytes of an UPDATE for its two lengths, and for MP_REACH_NLRI without prefixes.
const OVERHEAD: usize = 4 + 25;

/// What a session adds to each route.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Path {
    /// The own AS number for eBGP; `None` for iBGP.
    pub(crate) external_as: Option<u32>,
    /// Whether the peer knows AS numbers of four bytes.
    pub(crate) has_four_byte_as: bool,
    pub(crate) next_hop: IpAddr,
}

/// Announces prefixes of the family of the next hop.
pub(crate) fn announce(out: &mut Vec<u8>, path: Path, own: &Attributes, prefixes: &[IpNet]) {
    let attributes = attributes(path, own);
    for packed in pack(prefixes, MAX_BODY - OVERHEAD - attributes.len()) {
        match path.next_hop {
            IpAddr::V4(_) => write(out, &[], &attributes, &packed),
            IpAddr::V6(next_hop) => {
                let reach = [&Family::Ipv6.code()[..], &[16], &next_hop.octets(), &[0], &packed].concat();
                // First, as RFC 7606 asks.
                write(out, &[], &[attribute(MP_REACH_NLRI, &reach), attributes.clone()].concat(), &[]);
            }
        }
    }
}

pub(crate) fn withdraw(out: &mut Vec<u8>, family: Family, prefixes: &[IpNet]) {
    for packed in pack(prefixes, MAX_BODY - OVERHEAD) {
        write_withdrawal(out, family, &packed);
    }
}

/// Writes the End-of-RIB marker, after which the peer removes the routes that only an earlier session has announced.
pub(crate) fn end_of_rib(out: &mut Vec<u8>, family: Family) {
    write_withdrawal(out, family, &[]);
}

fn write_withdrawal(out: &mut Vec<u8>, family: Family, packed: &[u8]) {
    match family {
        Family::Ipv4 => write(out, packed, &[], &[]),
        Family::Ipv6 => write(out, &[], &attribute(MP_UNREACH_NLRI, &[&family.code(), packed].concat()), &[]),
    }
}

fn write(out: &mut Vec<u8>, withdrawn: &[u8], attributes: &[u8], announced: &[u8]) {
    let length = |field: &[u8]| (field.len() as u16).to_be_bytes();
    message::write(out, UPDATE, &[&length(withdrawn), withdrawn, &length(attributes), attributes, announced]);
}

/// Encodes prefixes in pieces of at most `room` bytes.
fn pack(prefixes: &[IpNet], room: usize) -> Vec<Vec<u8>> {
    let mut pieces: Vec<Vec<u8>> = Vec::new();
    for prefix in prefixes {
        let mut encoded = vec![prefix.prefix_len()];
        match prefix.network() {
            IpAddr::V4(address) => encoded.extend(address.octets()),
            IpAddr::V6(address) => encoded.extend(address.octets()),
        }
        encoded.truncate(1 + usize::from(prefix.prefix_len().div_ceil(8)));
        match pieces.last_mut() {
            Some(piece) if piece.len() + encoded.len() <= room => piece.extend(encoded),
            _ => pieces.push(encoded),
        }
    }
    pieces
}

/// All attributes but MP_REACH_NLRI, in the order of their types.
fn attributes(path: Path, own: &Attributes) -> Vec<u8> {
    let sequence = |asn: &[u8]| [&[AS_SEQUENCE, 1], asn].concat();
    let as_path = match path.external_as {
        None => Vec::new(),
        Some(asn) if path.has_four_byte_as => sequence(&asn.to_be_bytes()),
        Some(asn) => sequence(&two_byte_as(asn).to_be_bytes()),
    };
    let mut all = [attribute(ORIGIN, &[IGP]), attribute(AS_PATH, &as_path)].concat();
    if let IpAddr::V4(next_hop) = path.next_hop {
        all.extend(attribute(NEXT_HOP, &next_hop.octets()));
    }
    all.extend(numbers(MULTI_EXIT_DISC, own.metric.iter()));
    if path.external_as.is_none() {
        all.extend(attribute(LOCAL_PREF, &DEFAULT_LOCAL_PREF.to_be_bytes()));
    }
    all.extend(numbers(COMMUNITIES, own.standard.iter().take(MAX_COMMUNITIES)));
    if let Some(asn) = path.external_as.filter(|asn| !path.has_four_byte_as && *asn > u16::MAX.into()) {
        all.extend(attribute(AS4_PATH, &sequence(&asn.to_be_bytes())));
    }
    all.extend(numbers(LARGE_COMMUNITIES, own.large.iter().take(MAX_COMMUNITIES).flatten()));
    all
}

/// An attribute with a list of numbers; nothing for an empty list.
fn numbers<'a>(kind: Attribute, numbers: impl Iterator<Item = &'a u32>) -> Vec<u8> {
    let value: Vec<u8> = numbers.flat_map(|number| number.to_be_bytes()).collect();
    if value.is_empty() { value } else { attribute(kind, &value) }
}

fn attribute([flags, kind]: Attribute, value: &[u8]) -> Vec<u8> {
    match (value.len() as u16).to_be_bytes() {
        [0, length] => [&[flags, kind, length], value].concat(),
        [high, low] => [&[flags | EXTENDED_LENGTH, kind, high, low], value].concat(),
    }
}
