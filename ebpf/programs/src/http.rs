//! HTTP/1 messages: reports the packets that begin with a request to a pod, or with its response, in `HTTP_MESSAGES`.
//! Attached only to the cgroups of pods that ask for it, and lets every packet pass.
//!
//! The packets are those that the pod's sockets receive and send. They begin with the IP header, and their payload may be
//! outside the linear part of the buffer.

use aya_ebpf::bindings::BPF_RB_NO_WAKEUP;
use aya_ebpf::helpers::bpf_skb_load_bytes;
use aya_ebpf::macros::cgroup_skb;
use aya_ebpf::programs::SkBuffContext;
use skep_abi::http::{HttpMessage, TEXT_LEN, may_be_request, may_be_response};
use skep_abi::packet::{ETH_P_IP_BE, Ipv4Header};
use skep_abi::reject::TcpStart;
use skep_abi::{Addr, ipv6, proto};

use crate::count::add;
use crate::event;
use crate::maps::{HTTP_MESSAGES, HTTP_OMITTED};

/// Result of the programs: the packet passes.
pub(crate) const PASS: i32 = 1;

/// Packets to the sockets of a pod.
#[cgroup_skb(ingress)]
fn skep_http_request(ctx: SkBuffContext) -> i32 {
    if let Some(segment) = Segment::read(&ctx) {
        request(&ctx, &segment);
    }
    PASS
}

/// Packets from the sockets of a pod.
#[cgroup_skb(egress)]
fn skep_http_response(ctx: SkBuffContext) -> i32 {
    if let Some(segment) = Segment::read(&ctx) {
        response(&ctx, &segment);
    }
    PASS
}

/// Reports a segment to the pod if it begins like a request.
#[inline(always)]
pub(crate) fn request(ctx: &SkBuffContext, segment: &Segment) {
    if may_be_request(segment.start) {
        report(ctx, segment, (&segment.src, segment.tcp.sport), (&segment.dst, segment.tcp.dport));
    }
}

/// Reports a segment from the pod if it begins like a response.
#[inline(always)]
pub(crate) fn response(ctx: &SkBuffContext, segment: &Segment) {
    if may_be_response(segment.start) {
        report(ctx, segment, (&segment.dst, segment.tcp.dport), (&segment.src, segment.tcp.sport));
    }
}

/// A TCP segment.
pub(crate) struct Segment {
    pub(crate) src: Addr,
    pub(crate) dst: Addr,
    pub(crate) tcp: TcpStart,
    /// Offset of the payload.
    pub(crate) payload: u32,
    /// Its first bytes; zeros if it is shorter.
    pub(crate) start: [u8; 4],
}

impl Segment {
    /// `None` for other packets, for those with IPv6 extension headers, and for those within the pod.
    #[inline(always)]
    pub(crate) fn read(ctx: &SkBuffContext) -> Option<Self> {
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
        if src.is(&dst) {
            return None;
        }
        let tcp = ctx.load::<TcpStart>(l4 as usize).ok()?;
        let payload = l4 + u32::from(tcp.offset >> 4) * 4;
        let start = ctx.load::<[u8; 4]>(payload as usize).unwrap_or([0; 4]);
        Some(Self { src, dst, tcp, payload, start })
    }
}

/// Writes a record, or counts it if the buffer has no room. The agent reads the buffer regularly, without being woken up.
#[inline(always)]
fn report(ctx: &SkBuffContext, segment: &Segment, client: (&Addr, u16), server: (&Addr, u16)) {
    let Some(mut entry) = HTTP_MESSAGES.reserve::<HttpMessage>(0) else {
        if let Some(omitted) = HTTP_OMITTED.get_ptr_mut(0) {
            // SAFETY: the pointer is that of an element.
            unsafe { add(omitted, 1) };
        }
        return;
    };
    // The payload has at least the bytes that were read.
    let last = (ctx.len().wrapping_sub(segment.payload) - 1).min(TEXT_LEN as u32 - 1) as u8;
    let out = entry.as_mut_ptr();
    // SAFETY: the entry has room for a message, and the context is valid for the program's run.
    let result = unsafe {
        (&raw mut (*out).at).write(event::now());
        (&raw mut (*out).client).write(*client.0);
        (&raw mut (*out).server).write(*server.0);
        (&raw mut (*out).client_port).write(client.1);
        (&raw mut (*out).server_port).write(server.1);
        (&raw mut (*out).seq).write(u32::from_be(segment.tcp.seq));
        (&raw mut (*out).ack).write(u32::from_be(segment.tcp.ack));
        (&raw mut (*out).pad).write([0; 3]);
        (&raw mut (*out).last).write_volatile(last);
        // Read again, so that the compiler keeps the limit in the form that the verifier of Linux 5.10 understands: it must
        // see that the length is neither zero nor too large.
        let last = (&raw const (*out).last).read_volatile() & (TEXT_LEN as u8 - 1);
        let text = (&raw mut (*out).text).cast();
        bpf_skb_load_bytes(ctx.skb.skb.cast(), segment.payload, text, u32::from(last) + 1)
    };
    if result == 0 {
        entry.submit(u64::from(BPF_RB_NO_WAKEUP));
    } else {
        entry.discard(u64::from(BPF_RB_NO_WAKEUP));
    }
}
