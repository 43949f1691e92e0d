//! The programs on the cgroups of pods whose requests are counted. They follow the pod's TCP connections in `FOLLOWED`, and let every
//! packet pass. `segments` copies what the agent decodes, and `turns` times what it cannot.
//!
//! The packets are those that the pod's sockets receive and send. They begin with the IP header, and their payload may be outside the
//! linear part of the buffer. The agent loads the programs when the first pod needs them, and then gives the maps their sizes.

use aya_ebpf::bindings::BPF_ANY;
use aya_ebpf::helpers::{bpf_sk_lookup_tcp, bpf_sk_release};
use aya_ebpf::macros::{cgroup_skb, map};
use aya_ebpf::maps::LruHashMap;
use aya_ebpf::programs::SkBuffContext;
use skep_abi::conntrack::tcp_flags::{ACK, FIN, RST, SYN};
use skep_abi::followed::Followed;
use skep_abi::packet::{ETH_P_IP_BE, Ipv4Header};
use skep_abi::reject::TcpStart;
use skep_abi::segment::{Ends, Segment, flags, part};
use skep_abi::{Addr, ipv6, proto};

use crate::tcp_packet::Packet;
use crate::{event, segments, turns};

/// A cache, which the observed pods can fill. It serves only the figures: after a miss, the call in progress is not counted.
#[map]
static FOLLOWED: LruHashMap<Ends, Followed> = LruHashMap::with_max_entries(1, 0);

/// Result of the programs: the packet passes.
const PASS: i32 = 1;

/// Packets to a pod of which all calls are counted.
#[cgroup_skb(ingress)]
fn skep_calls_in(ctx: SkBuffContext) -> i32 {
    observe(&ctx, false, true);
    PASS
}

/// Packets from such a pod.
#[cgroup_skb(egress)]
fn skep_calls_out(ctx: SkBuffContext) -> i32 {
    observe(&ctx, true, true);
    PASS
}

/// Packets to a pod of which only HTTP/1 is counted.
#[cgroup_skb(ingress)]
fn skep_http_request(ctx: SkBuffContext) -> i32 {
    observe(&ctx, false, false);
    PASS
}

/// Packets from such a pod.
#[cgroup_skb(egress)]
fn skep_http_response(ctx: SkBuffContext) -> i32 {
    observe(&ctx, true, false);
    PASS
}

/// Source, destination and offset of the TCP header. `None` for other packets, for those with IPv6 extension headers, and for those
/// within the pod.
#[inline(always)]
fn addresses(ctx: &SkBuffContext) -> Option<(Addr, Addr, u32)> {
    let (src, dst, l4) = match ctx.skb.protocol() {
        ETH_P_IP_BE => {
            let ip = ctx.load::<Ipv4Header>(0).ok()?;
            if ip.proto != proto::TCP || ip.is_later_fragment() {
                return None;
            }
            (Addr::v4(ip.src), Addr::v4(ip.dst), ip.header_len()?)
        }
        ipv6::ETH_P_IPV6_BE => {
            let rest = ctx.load::<ipv6::PayloadStart>(ipv6::IP6_LEN as usize).ok()?;
            if rest.next != proto::TCP {
                return None;
            }
            let [src, dst] = ctx.load::<[Addr; 2]>(ipv6::IP6_SRC as usize).ok()?;
            (src, dst, ipv6::HEADER_LEN)
        }
        _ => return None,
    };
    (!src.is(&dst)).then_some((src, dst, l4))
}

#[inline(always)]
fn observe(ctx: &SkBuffContext, is_sent: bool, has_all_protocols: bool) -> Option<()> {
    let (src, dst, l4) = addresses(ctx)?;
    let tcp = ctx.load::<TcpStart>(l4 as usize).ok()?;
    let offset = l4 + u32::from(tcp.offset >> 4) * 4;
    let length = ctx.len().saturating_sub(offset);
    if length == 0 && tcp.flags & (SYN | FIN | RST) == 0 {
        return None;
    }
    let (ends, flags) = if is_sent {
        (Ends { peer: dst, pod: src, peer_port: tcp.dport, pod_port: tcp.sport }, flags::SENT)
    } else {
        (Ends { peer: src, pod: dst, peer_port: tcp.sport, pod_port: tcp.dport }, 0)
    };
    let (seq, ack) = (u32::from_be(tcp.seq), u32::from_be(tcp.ack));
    let head = Segment { at: event::now(), ends, origin: 0, seq, ack, length, flags };
    let mut packet = Packet { head, start: [0; 8], offset, end: tcp.flags & (FIN | RST) };
    if tcp.flags & SYN != 0 {
        if tcp.flags & ACK == 0 {
            insert(&packet.head, seq.wrapping_add(1), is_sent);
        }
        return None;
    }
    let state = match FOLLOWED.get_ptr_mut(&packet.head.ends) {
        Some(state) => state,
        None if length == 0 => return None,
        None => {
            insert(&packet.head, 0, !is_listening(ctx, &packet.head.ends));
            FOLLOWED.get_ptr_mut(&packet.head.ends)?
        }
    };
    // SAFETY: the pointer is that of an element. Two CPUs change it at the same time only if both sides send at once, and any mixture
    // of their values will do.
    let state = unsafe { &mut *state };
    if length >= 8 {
        packet.start = ctx.load(offset as usize).ok()?;
    } else if let Ok([a, b, c, d]) = ctx.load::<[u8; 4]>(offset as usize) {
        packet.start = [a, b, c, d, 0, 0, 0, 0];
    }
    packet.head.origin = state.origin;
    let unneeded = if state.is_reported != 0 { segments::apply_hint(&packet, state) } else { 0 };
    if has_all_protocols {
        turns::follow(ctx, &packet, state);
    }
    if state.part != part::NOTHING {
        segments::report(ctx, &mut packet, state, unneeded, has_all_protocols);
    }
    None
}

/// Adds a connection.
#[inline(never)]
fn insert(head: &Segment, origin: u32, is_client: bool) {
    let new = Followed { opened_at: head.at, origin, is_client: is_client.into(), ..Followed::default() };
    let _ = FOLLOWED.insert(&head.ends, &new, u64::from(BPF_ANY));
}

/// Whether the pod listens on its port of a connection, and so is the server.
#[inline(never)]
fn is_listening(ctx: &SkBuffContext, ends: &Ends) -> bool {
    /// `BPF_F_CURRENT_NETNS`.
    const OWN_NAMESPACE: u64 = u64::MAX;
    let mut v6 = Ends { peer_port: 0, ..*ends };
    let port = u32::from(u16::from_be(v6.pod_port)).to_be();
    let mut v4 = [v6.peer.words[3], v6.pod.words[3], port];
    // SAFETY: both tuples have the layout and the size that the helper expects, and a socket that it returns is released.
    unsafe {
        let listener = if v6.pod.is_v4() {
            bpf_sk_lookup_tcp(ctx.skb.skb.cast(), (&raw mut v4).cast(), 12, OWN_NAMESPACE, 0)
        } else {
            bpf_sk_lookup_tcp(ctx.skb.skb.cast(), (&raw mut v6).cast(), 36, OWN_NAMESPACE, 0)
        };
        !listener.is_null() && bpf_sk_release(listener.cast()) == 0
    }
}
