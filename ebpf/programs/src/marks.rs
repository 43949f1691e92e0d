//! Marks in the `tc_index` of a packet, for a program of this node that sees it later. They end at the egress of an uplink: over a veth
//! pair, as between the nodes of a cluster on one machine, the next node would get them.

use aya_ebpf::programs::TcContext;
use skep_abi::egress::FIRST_MARK;
use skep_abi::limits;

/// What has happened to a packet.
#[derive(Clone, Copy)]
#[repr(u32)]
pub(crate) enum Mark {
    /// It arrives for the second time, after [`crate::stack::receive_again`].
    ReceivedAgain = 0x5301,
    /// It is in the tunnel, and keeps the mark when it gets its outer headers.
    Encapsulated = 0x5302,
    /// It has come through the tunnel, and [`crate::encryption::receive`] has passed it to an uplink.
    Decrypted = 0x5303,
    /// It has come to an egress address, and is for a pod of another node.
    ForRemotePod = 0x5304,
    /// It is the reply of a pod with an egress address to a client outside the cluster, and must not get SNAT.
    Reply = 0x5305,
    /// It has got DNAT. If its interface is stacked on another uplink, as a macvlan is, `from_net` sees it again. The value must not be
    /// 0x5300, which nodes of 0.4.0 send over veth pairs.
    Translated = 0x5306,
}

/// The mark after those of egress addresses ([`skep_abi::EgressAddress::mark`]).
const END: u32 = FIRST_MARK + limits::EGRESS_ADDRESSES;

/// Whether an index is the mark of an egress address.
#[inline(always)]
pub(crate) fn is_of_address(index: u32) -> bool {
    (FIRST_MARK..END).contains(&index)
}

#[inline(always)]
pub(crate) fn index(ctx: &TcContext) -> u32 {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*ctx.skb.skb).tc_index }
}

#[inline(always)]
pub(crate) fn set_index(ctx: &TcContext, index: u32) {
    // SAFETY: as above.
    unsafe { (*ctx.skb.skb).tc_index = index };
}

impl Mark {
    #[inline(always)]
    pub(crate) fn set(self, ctx: &TcContext) {
        set_index(ctx, self as u32);
    }

    #[inline(always)]
    pub(crate) fn is_on(self, ctx: &TcContext) -> bool {
        index(ctx) == self as u32
    }

    /// Removes any mark, but not an index that a filter of the host has set.
    #[inline(always)]
    pub(crate) fn remove(ctx: &TcContext) {
        if (Self::ReceivedAgain as u32..END).contains(&index(ctx)) {
            set_index(ctx, 0);
        }
    }
}
