//! The pod CIDRs: those of the configuration, and those that were added to the running cluster.

use aya_ebpf::maps::lpm_trie::Key;
use skep_abi::{Addr, Config, config::flags};

use crate::maps::POD_RANGES;

/// Whether an address of either family is in one of the cluster's pod CIDRs.
#[inline(always)]
pub(crate) fn contain(config: &Config, addr: &Addr) -> bool {
    let is_in_first = match addr.as_v4() {
        Some(word) => config.cluster_cidr.contains(word),
        None => config.cluster_cidr6.contains(addr),
    };
    is_in_first || is_added(config, addr)
}

/// Whether an address is in an added pod CIDR. Clusters without any need no lookup.
#[inline(always)]
pub(crate) fn is_added(config: &Config, addr: &Addr) -> bool {
    config.flags & flags::ADDED_POD_RANGES != 0 && look_up(addr) != 0
}

/// In a function of its own, so that the key takes no stack of the callers.
#[inline(never)]
fn look_up(addr: &Addr) -> u32 {
    u32::from(POD_RANGES.get(Key::new(Addr::BITS, *addr)).is_some())
}
