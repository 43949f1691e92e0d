//! Refuses connections like a closed port: with a TCP reset or an ICMP port unreachable.

use aya_ebpf::programs::TcContext;
use skep_abi::neighbor::MacAddr;
use skep_abi::packet::ETH_LEN;

use crate::family::Family;
use crate::skb::{self, DROP};

/// Replaces a packet, whose IP header is at `l3`, by the refusal, and sends that out of the same interface. Drops
/// packets that must not be answered.
#[inline(never)]
pub(crate) fn reject<F: Family>(ctx: &TcContext, l3: u32) -> i32 {
    F::write_refusal(ctx, l3).and_then(|()| send_back(ctx, l3)).unwrap_or(DROP)
}

/// Sends a packet that has been replaced by its answer to where it came from.
#[inline(always)]
pub(crate) fn send_back(ctx: &TcContext, l3: u32) -> Option<i32> {
    if l3 != ETH_LEN {
        return Some(skb::send_unchanged(ctx));
    }
    let [to, from] = ctx.load::<[MacAddr; 2]>(0).ok()?;
    skb::send(ctx, &[from, to])
}
