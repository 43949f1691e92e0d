//! The flags of the tables of nftables, from the kernel: the JSON of some versions of `nft` has wrong words for them. Constants are from
//! `linux/netfilter/nf_tables.h`.

use std::collections::BTreeSet;
use std::io;

use skep_netlink::protocols::NETLINK_NETFILTER;

use skep_netlink::{bytes, dump, text, value};

/// Type of the request for tables: `NFT_MSG_GETTABLE` of the subsystem nftables.
const GET_TABLES: u16 = 10 << 8 | 1;
/// Length of `struct nfgenmsg`, which begins with the family.
const HEADER_LEN: usize = 4;

// Attributes of a table.
const NAME: u16 = 1;
const FLAGS: u16 = 2;

/// A flag of a table.
#[derive(Clone, Copy, Debug)]
pub enum TableFlag {
    /// No packet passes its chains.
    Dormant = 1,
    /// Only the process that owns it can change it.
    Owned = 2,
}

/// The tables of this network namespace that have a flag, named as in [`ChainName::table`](crate::ChainName::table).
///
/// # Errors
/// When the kernel refuses to list them.
pub fn tables_with(flag: TableFlag) -> io::Result<BTreeSet<String>> {
    let select = |message: &[u8]| {
        let family = match message.first()? {
            1 => "inet",
            2 => "ip",
            5 => "netdev",
            10 => "ip6",
            _ => return None,
        };
        let attributes = message.get(HEADER_LEN..)?;
        let (name, flags) =
            (text(attributes, NAME)?, u32::from_be_bytes(bytes(value(attributes, FLAGS)?, 0)?));
        (flags & flag as u32 != 0).then(|| format!("{family} {name}"))
    };
    Ok(dump(NETLINK_NETFILTER, GET_TABLES, &[0; HEADER_LEN], select)?.into_iter().collect())
}
