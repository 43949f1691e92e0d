//! Dropped packets and refused calls: counts and reports them. The functions are not inlined, because their
//! callers have no stack to spare.

use aya_ebpf::programs::TcContext;
use skep_abi::pod::{DIR_RX, DIR_TX};
use skep_abi::policy::Opener;
use skep_abi::{Addr, DropReason, EventKind};

use crate::skb::{self, DROP};
use crate::{balance, capture, count, edge, event, record};

/// Drops a packet whose addresses the program has not read. It is only counted.
#[inline(never)]
pub(crate) fn unread(ctx: &TcContext, ifindex: u32, direction: u8, reason: DropReason) -> i32 {
    count::dropped(ifindex, direction, reason, skb::len(ctx));
    record!(ctx, "dropped unread at interface {}, reason {}", ifindex, reason as u8);
    DROP
}

/// Drops the packet that this run has parsed.
#[inline(never)]
pub(crate) fn packet(ctx: &TcContext, ifindex: u32, direction: u8, reason: DropReason) -> i32 {
    record!(ctx, "dropped at interface {}, reason {}", ifindex, reason as u8);
    capture::dropped(ctx, ifindex, direction, reason);
    report_drop(ifindex, direction, reason, skb::len(ctx));
    DROP
}

#[unsafe(no_mangle)]
#[inline(never)]
fn report_drop(ifindex: u32, direction: u8, reason: DropReason, len: u32) -> u32 {
    count::dropped(ifindex, direction, reason, len);
    let at = event::now();
    if let Some(packet) = skb::current()
        && let tuple = &packet.tuple
        && event::admits(true, at, &tuple.src, &tuple.dst, tuple.dport)
    {
        event::write(|out| {
            out.at = at;
            out.kind = EventKind::Dropped as u8;
            out.reason = reason as u8;
            out.ifindex = ifindex;
            out.sent = u64::from(len);
            out.set_packet(tuple, packet.tcp_flags, packet.is_reply != 0);
            if matches!(reason, DropReason::NoBackend | DropReason::NoLocalBackend | DropReason::SourceRange)
            {
                out.edge.service = balance::service_at(&tuple.dst, tuple.dport, tuple.proto);
            }
        });
    }
    0
}

/// Counts and reports the connection of the lent packet, which passes although a reporting policy denies it.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) fn reported(ifindex: u32, opener: Opener) -> u32 {
    let Some(packet) = skb::current() else { return 0 };
    count::reported(ifindex, if opener == Opener::Peer { DIR_RX } else { DIR_TX });
    let (at, tuple) = (event::now(), &packet.tuple);
    if event::admits(true, at, &tuple.src, &tuple.dst, tuple.dport) {
        event::write(|out| {
            out.at = at;
            out.kind = EventKind::Reported as u8;
            out.reason = DropReason::Policy as u8;
            out.ifindex = ifindex;
            out.set_packet(tuple, packet.tcp_flags, packet.is_reply != 0);
        });
    }
    0
}

/// Counts and reports a socket's call to a Service without backends, which is refused.
#[inline(never)]
pub(crate) fn call(netns: u64, addr: &Addr, port: u16, protocol: u8) {
    count::dropped(0, DIR_TX, DropReason::NoBackend, 0);
    let (at, client) = (event::now(), edge::client(netns, addr.is_v4()).unwrap_or(Addr { words: [0; 4] }));
    if event::admits(true, at, &client, addr, port) {
        event::write(|out| {
            out.at = at;
            out.kind = EventKind::Dropped as u8;
            out.reason = DropReason::NoBackend as u8;
            out.edge.client = client;
            out.edge.server = *addr;
            out.edge.port = port;
            out.edge.proto = protocol;
            out.edge.service = balance::service_at(addr, port, protocol);
        });
    }
}
