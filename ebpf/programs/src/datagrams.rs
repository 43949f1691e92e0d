//! Counts the bytes of UDP and of ICMP echoes at the interfaces of pods, in `DATAGRAMS`.
//!
//! The side that sends first is the client. Both nodes have the entry, by which they know an answer. Only the client's node counts, or the
//! server's if the client is no pod.

use aya_ebpf::bindings::BPF_NOEXIST;
use aya_ebpf::programs::TcContext;
use skep_abi::ipv6::ICMP6_ECHO_REPLY;
use skep_abi::packet::ICMP_ECHO_REPLY;
use skep_abi::policy::Opener;
use skep_abi::{Edge, proto};

use crate::count::add;
use crate::edge::{NEW, OTHERS};
use crate::family::Family;
use crate::maps::{DATAGRAMS, EDGES, config};
use crate::packet::Packet;
use crate::{event, pod_ranges, skb};

/// Length of the headers of UDP and of an echo.
const HEADER: u32 = 8;

/// Counts a packet from or to a pod. Its addresses must be those of the two pods or hosts, not that of a Service.
#[inline(always)]
pub(crate) fn count<F: Family>(ctx: &TcContext, packet: &mut Packet, sender: Opener) {
    if packet.tuple.proto != proto::TCP {
        parse_and_count::<F>(ctx, packet, sender);
    }
}

#[inline(never)]
fn parse_and_count<F: Family>(ctx: &TcContext, packet: &mut Packet, sender: Opener) {
    let is_whole = skb::transport::<F>(ctx, packet) && packet.has_ports();
    if is_whole && (packet.tuple.proto == proto::UDP || packet.tuple.is_echo()) {
        skb::lend(packet);
        count_datagram(u32::from(sender == Opener::Pod));
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
fn count_datagram(is_from_pod: u32) -> u32 {
    if let Some(packet) = skb::lent() {
        add_bytes(packet, is_from_pod);
    }
    0
}

#[inline(always)]
fn add_bytes(packet: &mut Packet, is_from_pod: u32) {
    let is_fragment = packet.is_fragment();
    let (Some(config), tuple, key) = (config(), &packet.tuple, &mut packet.edge) else { return };
    if tuple.src.is(&tuple.dst) {
        return;
    }
    let (is_echo, len) = (tuple.is_echo(), packet.end - packet.l4);
    // The header of UDP has the length of all fragments, where TCP has the upper half of its sequence number.
    let len = if is_echo || !is_fragment { len } else { packet.span.start >> 16 };
    let bytes = u64::from(len.saturating_sub(HEADER));
    (key.service, key.proto, key.pad) = (0, tuple.proto, 0);
    (key.client, key.server, key.port) = (tuple.dst, tuple.src, if is_echo { 0 } else { tuple.sport });
    let may_be_answer = !is_echo || matches!(tuple.icmp_type, ICMP_ECHO_REPLY | ICMP6_ECHO_REPLY);
    if may_be_answer && let Some(edge) = DATAGRAMS.get_ptr_mut(&*key) {
        let is_counted = is_from_pod == 0 || !pod_ranges::contain(config, &key.client);
        // SAFETY: the pointers are those of an element, which the agent removes only after it was not used for a long time.
        return unsafe { record(edge, &raw mut (*edge).received, if is_counted { bytes } else { 0 }) };
    }
    (key.client, key.server, key.port) = (tuple.src, tuple.dst, if is_echo { 0 } else { tuple.dport });
    let is_counted = is_from_pod != 0 || !pod_ranges::contain(config, &key.client);
    let edge = DATAGRAMS.get_ptr_mut(&*key).or_else(|| {
        // Another CPU may insert it first.
        let _ = DATAGRAMS.insert(&*key, &NEW, u64::from(BPF_NOEXIST));
        DATAGRAMS.get_ptr_mut(&*key).or_else(|| EDGES.get_ptr_mut(&OTHERS))
    });
    if let Some(edge) = edge {
        // SAFETY: as above.
        unsafe { record(edge, &raw mut (*edge).sent, if is_counted { bytes } else { 0 }) };
    }
}

/// # Safety
/// The pointers must be those of an element, and of a number in it.
#[inline(always)]
unsafe fn record(edge: *mut Edge, sum: *mut u64, bytes: u64) {
    // SAFETY: the caller's promise. Two CPUs may write the time, and either value is right.
    unsafe {
        add(sum, bytes);
        (*edge).last_seen = event::now();
    }
}
