//! Whether the node encrypts, and for which addresses of nodes ([`crate::encryption`]).

use aya_ebpf::maps::lpm_trie::Key;
use skep_abi::config::flags;
use skep_abi::{Addr, Config};

use crate::maps::ENCRYPTED_NODES;

#[inline(always)]
pub(crate) fn is_on(config: &Config) -> bool {
    config.flags & flags::ENCRYPTED != 0
}

/// Whether the connections of pods to this address of a node are encrypted.
#[inline(always)]
pub(crate) fn covers(config: &Config, addr: &Addr) -> bool {
    is_on(config) && is_node(addr) != 0
}

/// Returns 1 for such an address, else 0.
#[inline(never)]
pub(crate) fn is_node(addr: &Addr) -> u32 {
    u32::from(ENCRYPTED_NODES.get(Key::new(Addr::BITS, *addr)).is_some())
}
