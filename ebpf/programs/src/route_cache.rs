//! What the host's routes say about the packets of a connection. Each CPU keeps the answers until the next tick of the kernel's clock,
//! at most 10 ms, so nothing has to tell it about changed routes.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::helpers::bpf_jiffies64;
use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use aya_ebpf::programs::TcContext;
use skep_abi::packet::Tuple;
use skep_abi::{Config, config::flags, proto};

use crate::maps::{TUNNEL, uplink};
use crate::packet::Packet;
use crate::route::{NextHop, Route};
use crate::{pod_ranges, skb};

/// Each CPU has two to the power of this entries.
const BITS: u32 = 8;

/// The answer for one direction of a connection.
#[repr(C, align(8))]
pub(crate) struct Entry {
    tuple: Tuple,
    /// When it was looked up; zero for an entry without an answer.
    tick: u64,
    /// The interface on which the packets arrive.
    input: u32,
    /// Packets up to this length fit the MTU.
    len: u32,
    /// The uplink or the tunnel to which the route leads; zero for all other routes.
    pub(crate) output: u32,
    /// The next hop. For the tunnel its family is zero: the kernel has to look the route up again, for the other node's address.
    pub(crate) hop: NextHop,
}

/// Not pinned.
#[map]
static ROUTES: PerCpuArray<Entry> = PerCpuArray::with_max_entries(1 << BITS, 0);

/// The answer for a packet that was parsed completely. `None` if the kernel has to handle it, because it exceeds the MTU or, with
/// [`flags::HOST_ROUTING`], because of its source.
#[inline(always)]
pub(crate) fn find(ctx: &TcContext, config: &Config, packet: &Packet) -> Option<&'static Entry> {
    // SAFETY: the map has one value per CPU, and tc programs run with bottom halves disabled.
    let entry = unsafe { &mut *ROUTES.get_ptr_mut(packet.tuple.hash() >> (u32::BITS - BITS))? };
    let len = longest_packet(ctx, packet);
    let is_known = entry.tick == tick()
        && entry.input == skb::ifindex(ctx)
        && len <= entry.len
        && entry.tuple.is(&packet.tuple);
    (is_known || look_up(ctx, config, &packet.tuple, len, entry) != 0).then_some(entry)
}

#[inline(always)]
fn tick() -> u64 {
    // SAFETY: the helper has no precondition.
    unsafe { bpf_jiffies64() }
}

/// Fills an entry. Returns 0 where [`find`] returns `None`.
#[inline(never)]
fn look_up(ctx: &TcContext, config: &Config, tuple: &Tuple, len: u32, entry: &mut Entry) -> u32 {
    let (input, Some(tunnel)) = (skb::ifindex(ctx), TUNNEL.get(0)) else { return 0 };
    let mut route = Route::from(input);
    if config.flags & flags::HOST_ROUTING != 0 {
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
    match route.lookup(ctx.as_ptr(), tuple, &tuple.dst, tuple.dport) {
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
    (entry.tuple, entry.tick, entry.input, entry.len) = (*tuple, tick(), input, len);
    1
}

/// Length of the longest IP packet that is sent for this buffer: with segmentation offload it holds several.
#[inline(always)]
fn longest_packet(ctx: &TcContext, packet: &Packet) -> u32 {
    // SAFETY: the context is valid for the program's run.
    let piece = unsafe { (*ctx.skb.skb).gso_size };
    if piece == 0 {
        return packet.end - packet.l3;
    }
    let header = match packet.tuple.proto {
        proto::TCP => u32::from(ctx.load::<u8>(packet.l4 as usize + 12).unwrap_or(0) >> 4) * 4,
        _ => 8,
    };
    packet.l4 - packet.l3 + header + piece
}
