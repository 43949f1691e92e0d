//! Stores the connections that policies have allowed: in `FLOWS` until they end, and afterwards in the cache `POLICY_FLOWS`, for
//! their last packets. The cache also gets those that exceed their pod's share.

use aya_ebpf::bindings::{BPF_ANY, BPF_NOEXIST};
use skep_abi::{Account, Flow, FlowKey, Owner, Shared};

use crate::maps::{FLOWS, POLICY_FLOWS};
use crate::packet::Packet;
use crate::shares;

/// The flow of a connection that has not ended.
#[inline(always)]
pub(crate) fn kept(key: &FlowKey) -> Option<&'static mut Flow> {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period. Two CPUs may write times and bits, and either value is right.
    FLOWS.get_ptr_mut(key).map(|kept| unsafe { &mut (*kept).flow })
}

/// Copies the flow of [`Packet::flow_key`] to [`Packet::flow`]. Returns 0 if there is none.
#[inline(never)]
pub(crate) fn load(packet: &mut Packet) -> u32 {
    if let Some(flow) = kept(&packet.flow_key) {
        packet.flow.flow = *flow;
    // SAFETY: an LRU element may be reused for another connection in this moment: then one packet is compared with that.
    } else if let Some(flow) = unsafe { POLICY_FLOWS.get(&packet.flow_key) } {
        packet.flow.flow = *flow;
    } else {
        return 0;
    }
    1
}

/// Stores [`Packet::flow`] for the pod of an interface. `was_known` is the result of [`load`].
#[inline(never)]
pub(crate) fn store(packet: &mut Packet, ifindex: u32, was_known: u32) {
    (packet.flow.owner, packet.flow.pad) = (Owner::pod(ifindex), 0);
    let (key, new) = (&packet.flow_key, &packet.flow);
    let account = Account::of(Shared::Flows, new.owner);
    if !new.flow.has_ended() {
        if let Some(flow) = if was_known == 0 { None } else { kept(key) } {
            *flow = new.flow;
            return;
        }
        if shares::admits(account) && FLOWS.insert(key, new, u64::from(BPF_NOEXIST)).is_ok() {
            shares::added(account);
            if was_known != 0 {
                let _ = POLICY_FLOWS.remove(key);
            }
            return;
        }
    }
    // SAFETY: as in `load`.
    if !unsafe { POLICY_FLOWS.get(key) }.is_some_and(|cached| cached.is(&new.flow)) {
        let _ = POLICY_FLOWS.insert(key, &new.flow, u64::from(BPF_ANY));
    }
    // SAFETY: as in `kept`. An earlier pod with the same address may own it.
    if let Some(owner) = unsafe { FLOWS.get(key) }.map(|kept| kept.owner)
        && FLOWS.remove(key).is_ok()
    {
        shares::deleted(Account::of(Shared::Flows, owner));
    }
}
