//! Port allocation for NAT.

use aya_ebpf::bindings::{BPF_ANY, BPF_NOEXIST};
use aya_ebpf::helpers::bpf_get_prandom_u32;
use skep_abi::snat::{ATTEMPTS, Ports, has_port};
use skep_abi::{Config, CtEntry, CtKey, CtKind, DropReason, proto};

use crate::maps::CONNTRACK;
use crate::packet::Packed;

/// Whether SNAT uses a port (network byte order).
#[inline(always)]
pub(crate) fn is_snat_port(config: &Config, port: u16) -> bool {
    has_port(config, u16::from_be(port))
}

/// `-EEXIST`: an element has the key.
const EEXIST: i32 = -17;

/// Inserts the reply entry with a port that no other connection to the same destination uses, preferably the one in
/// `key`. Returns the port, and sets it in `key`. Entries of ended connections are replaced only for SNAT: for Services,
/// the forward entry says whether a connection is alive.
#[inline(never)]
pub(crate) fn allocate(config: &Config, key: &mut CtKey, reply: &CtEntry) -> Packed {
    let Some(ports) = Ports::of(config) else { return Packed::err(DropReason::NoPort) };
    // SAFETY: the helper has no precondition.
    let random = unsafe { bpf_get_prandom_u32() };
    let own = u16::from_be(key.dport);
    for attempt in 0..ATTEMPTS {
        key.dport = ports.candidate(own, random, attempt).to_be();
        if proto::is_icmp(key.proto) {
            key.sport = key.dport;
        }
        let flags = match CONNTRACK.get_ptr(&*key) {
            None => BPF_NOEXIST,
            // SAFETY: a concurrent write can only renew the time of the element, which then is alive.
            Some(other)
                if key.kind == CtKind::SnatReply as u8
                    && unsafe { (*other).releases_port(reply.last_seen) } =>
            {
                BPF_ANY
            }
            Some(_) => continue,
        };
        match CONNTRACK.insert(&*key, reply, u64::from(flags)) {
            Ok(()) => return Packed::ok(u32::from(key.dport)),
            // Another CPU inserted it first.
            Err(EEXIST) => {}
            Err(_) => return Packed::err(DropReason::TableFull),
        }
    }
    Packed::err(DropReason::NoPort)
}
