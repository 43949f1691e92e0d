//! What the host's routes say about the packets of a connection. Each CPU keeps the answers for up to eight ticks of the kernel's clock,
//! 8 to 80 ms, so nothing has to tell it about changed routes.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::helpers::bpf_jiffies64;
use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use aya_ebpf::programs::TcContext;
use skep_abi::packet::Tuple;
use skep_abi::{Config, config::flags, proto};

use crate::family::Family;
use crate::maps::{TUNNEL, uplink};
use crate::packet::Packet;
use crate::route::{NextHop, Route};
use crate::{pod_ranges, skb};

/// Number of bits of an index: each CPU has 256 entries.
const BITS: u32 = 8;

/// The answer for one direction of a connection, or for all connections from an address to a pod.
#[repr(C, align(8))]
pub(crate) struct Entry {
    tuple: Tuple,
    /// When it was looked up; zero for an entry without an answer.
    period: u64,
    /// The interface on which the packets arrive.
    input: u32,
    /// Packets up to this length fit the MTU.
    len: u32,
    /// The uplink or the tunnel to which the route leads; zero for all other routes.
    pub(crate) output: u32,
    /// The next hop. For the tunnel its family is zero: the kernel has to look the route up again, for the other node's address.
    pub(crate) hop: NextHop,
}

/// Not pinned. Any traffic can replace entries; a miss costs a lookup.
#[map]
static ROUTES: PerCpuArray<Entry> = PerCpuArray::with_max_entries(1 << BITS, 0);

/// The answer for a packet. `None` if the kernel has to handle it, because it is malformed, exceeds the MTU or, without
/// [`flags::BYPASS_FORWARD`], because of its source.
#[inline(always)]
pub(crate) fn find<F: Family>(
    ctx: &TcContext,
    config: &Config,
    packet: &mut Packet,
) -> Option<&'static Entry> {
    // Routes with several next hops may select one by ports. Those to pods have only one.
    let has_ports = !F::is_pod(config, &packet.tuple.dst);
    // SAFETY: the context is valid for the program's run.
    let piece = unsafe { (*ctx.skb.skb).gso_size };
    if (has_ports || piece != 0) && !skb::transport::<F>(ctx, packet) {
        return None;
    }
    let len = longest_packet(ctx, packet, piece);
    let key = if has_ports { packet.tuple } else { Tuple { sport: 0, dport: 0, ..packet.tuple } };
    // SAFETY: the map has one value per CPU, and tc programs run with bottom halves disabled.
    let entry = unsafe { &mut *ROUTES.get_ptr_mut(key.hash() >> (u32::BITS - BITS))? };
    let is_known = entry.period == period()
        && entry.input == skb::ifindex(ctx)
        && len <= entry.len
        && entry.tuple.is(&key);
    if is_known {
        return Some(entry);
    }
    (entry.tuple, entry.period, entry.len) = (key, 0, len);
    (look_up(ctx, config, entry) != 0).then_some(entry)
}

#[inline(always)]
fn period() -> u64 {
    // SAFETY: the helper has no precondition.
    unsafe { bpf_jiffies64() >> 3 }
}

/// Completes an entry that has its tuple and length. Returns 0 where [`find`] returns `None`.
#[inline(never)]
fn look_up(ctx: &TcContext, config: &Config, entry: &mut Entry) -> u32 {
    let (tuple, len) = (&entry.tuple, entry.len);
    let (input, Some(tunnel)) = (skb::ifindex(ctx), TUNNEL.get(0)) else { return 0 };
    let mut route = Route::from(input);
    if config.flags & flags::BYPASS_FORWARD == 0 {
        // The strictest form of `rp_filter`: the route to the source leads out of the interface on which the packet has arrived.
        let back = match route.lookup_source(ctx.as_ptr(), tuple) {
            0 | Route::NO_NEIGHBOR => route.ifindex,
            // The lookup does not return the interface of these routes.
            Route::ENCAPSULATED => tunnel.ifindex,
            _ => 0,
        };
        if back != input {
            return 0;
        }
        route.ifindex = input;
    }
    route.len = len as u16;
    let found = match route.lookup(ctx.as_ptr(), tuple, &tuple.dst, tuple.dport) {
        // The routes into a WireGuard interface are ordinary ones.
        0 | Route::NO_NEIGHBOR if route.ifindex == tunnel.ifindex => Route::ENCAPSULATED,
        found => found,
    };
    match found {
        Route::TOO_LONG => return 0,
        // The kernel resolves an unknown neighbour.
        0 | Route::NO_NEIGHBOR if uplink(route.ifindex).is_some() => {
            (entry.output, entry.hop) = (route.ifindex, route.next_hop());
        }
        Route::ENCAPSULATED if pod_ranges::contain(config, &tuple.dst) => {
            if len > tunnel.mtu {
                return 0;
            }
            (entry.output, entry.hop.family) = (tunnel.ifindex, 0);
        }
        _ => entry.output = 0,
    }
    (entry.period, entry.input) = (period(), input);
    1
}

/// Length of the longest IP packet that is sent for this buffer: with segmentation offload it holds several, each with `piece` bytes of
/// data.
#[inline(always)]
fn longest_packet(ctx: &TcContext, packet: &Packet, piece: u32) -> u32 {
    if piece == 0 {
        return packet.end - packet.l3;
    }
    let header = match packet.tuple.proto {
        proto::TCP => u32::from(ctx.load::<u8>(packet.l4 as usize + 12).unwrap_or(0) >> 4) * 4,
        _ => 8,
    };
    packet.l4 - packet.l3 + header + piece
}
