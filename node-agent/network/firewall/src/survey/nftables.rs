//! The chains of nftables that only packets on the kernel's path pass. They include those of iptables, except with `iptables-legacy`.
//! Constants are from `linux/netfilter/nf_tables.h`.
//!
//! Chains of the family `bridge` run on both paths. A flowtable gets its connections from a rule in one of these chains.

use crate::{ChainName, TableFlag, tables_with};
use skep_netlink::protocols::NETLINK_NETFILTER;
use skep_netlink::{IPV4, IPV6, bytes, dump, text, value};
use std::io;

/// Type of the request for chains: `NFT_MSG_GETCHAIN` of the subsystem nftables.
const GET_CHAINS: u16 = 10 << 8 | 4;
/// Length of `struct nfgenmsg`, which begins with the family.
const HEADER_LEN: usize = 4;

// Further families.
const INET: u8 = 1;
const NETDEV: u8 = 5;

// Attributes of a chain, and of its hook.
const TABLE: u16 = 1;
const NAME: u16 = 3;
const HOOK: u16 = 4;
const POLICY: u16 = 5;
const USE: u16 = 6;
const HOOK_NUMBER: u16 = 1;

// Hooks, except in the family `netdev`.
const INPUT: u32 = 1;
const FORWARD: u32 = 2;
const OUTPUT: u32 = 3;

/// The policy that drops packets which no rule accepts (`NF_DROP`).
const DROP: u32 = 0;

/// A base chain with rules, or with a policy that drops packets.
pub(super) struct Chain {
    pub(super) family: u8,
    pub(super) name: ChainName,
    /// Whether it drops the forwarded IPv4 packets that no rule accepts: by its policy, as with Docker and ufw, or by the last rule of
    /// firewalld.
    pub(super) drops_forwarded: bool,
}

/// The chains of this network namespace, except those of dormant tables.
pub(super) fn chains() -> io::Result<Vec<Chain>> {
    let dormant = tables_with(TableFlag::Dormant)?;
    let active = |message: &[u8]| parse(message).filter(|chain| !dormant.contains(&chain.name.table));
    dump(NETLINK_NETFILTER, GET_CHAINS, &[0; HEADER_LEN], active)
}

fn parse(message: &[u8]) -> Option<Chain> {
    let number = |attributes, kind| Some(u32::from_be_bytes(bytes(value(attributes, kind)?, 0)?));
    let (family, attributes) = (*message.first()?, message.get(HEADER_LEN..)?);
    let hook = number(value(attributes, HOOK)?, HOOK_NUMBER)?;
    let family_name = match (family, hook) {
        (NETDEV, _) => "netdev",
        (_, INPUT | OUTPUT) => return None,
        (INET, _) => "inet",
        (IPV4, _) => "ip",
        (IPV6, _) => "ip6",
        _ => return None,
    };
    let (table, name) = (text(attributes, TABLE)?, text(attributes, NAME)?);
    let drops = number(attributes, POLICY) == Some(DROP) || table == "firewalld";
    // Nothing can jump to a base chain, so only its own rules use it.
    let has_rules = number(attributes, USE) != Some(0);
    (drops || has_rules).then(|| Chain {
        family,
        name: ChainName { table: format!("{family_name} {table}"), chain: name },
        drops_forwarded: drops && hook == FORWARD && matches!(family, INET | IPV4),
    })
}
