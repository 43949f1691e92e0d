//! Pod CIDRs that were added to the running cluster, and the destinations that pods reach without SNAT or with encryption.

use std::collections::BTreeSet;
use std::net::IpAddr;

use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{Map, MapData};
use skep_abi::Addr;
use skep_abi::config::flags;

use crate::error::Result;
use crate::kernel_config::set_flag;
use crate::maps::{Maps, Raw, map_error, open, removed};
use crate::model::Network;
use crate::pins::Pins;

/// See [`crate::Dataplane::sync_pod_ranges`].
pub(crate) fn sync(pins: &Pins, maps: &mut Maps, added: &[Network]) -> Result<()> {
    replace("POD_RANGES", open!(pins, "POD_RANGES", LpmTrie), added)?;
    set_flag(maps, flags::ADDED_POD_RANGES, !added.is_empty())
}

/// See [`crate::Dataplane::sync_no_snat`].
pub(crate) fn sync_no_snat(pins: &Pins, networks: &[Network]) -> Result<()> {
    replace("NO_SNAT", open!(pins, "NO_SNAT", LpmTrie), networks)
}

/// See [`crate::Dataplane::sync_encrypted_nodes`].
pub(crate) fn sync_encrypted_nodes(pins: &Pins, addresses: &BTreeSet<IpAddr>) -> Result<()> {
    let host = |&addr: &IpAddr| Network { addr, prefix: if addr.is_ipv4() { 32 } else { 128 } };
    let hosts: Vec<Network> = addresses.iter().map(host).collect();
    replace("ENCRYPTED_NODES", open!(pins, "ENCRYPTED_NODES", LpmTrie), &hosts)
}

fn replace(
    name: &'static str,
    mut ranges: LpmTrie<MapData, Raw<Addr>, u8>,
    networks: &[Network],
) -> Result<()> {
    let entry = |net: &Network| (Addr::from(net.addr), u32::from(net.bits()));
    let desired: BTreeSet<(Addr, u32)> = networks.iter().map(entry).collect();
    let keys =
        ranges.keys().map(|key| key.map(|key| (key.data().0, key.prefix_len())).map_err(map_error(name)));
    let known: BTreeSet<(Addr, u32)> = keys.collect::<Result<_>>()?;
    // New ones first: a CIDR may replace a smaller one that is in use.
    for (addr, prefix) in desired.difference(&known) {
        ranges.insert(&Key::new(*prefix, Raw(*addr)), 0_u8, 0).map_err(map_error(name))?;
    }
    for (addr, prefix) in known.difference(&desired) {
        removed(name, ranges.remove(&Key::new(*prefix, Raw(*addr))))?;
    }
    Ok(())
}
