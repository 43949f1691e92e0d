//! Special cases of SCTP on test packets: the checksum over the whole packet, chunks that open and end associations,
//! and longer quotes in ICMP errors.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use common::exposed::{NODE_PORT, ends, exposed, inbound, outbound, sync};
use common::node::{DROP, NEXT, Node, REDIRECT, both, run};
use common::packet::{IcmpError, Ip, Packet, association, crc32c};
use skep_dataplane::{DropReason, ServiceSpec};

const SCTP: u8 = 132;
const DATA: u8 = 0;
const INIT: u8 = 1;
const ABORT: u8 = 6;

#[test]
fn sctp_checksum_is_updated_at_every_length() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.pod_b]));
        for (len, options) in (0..40).chain([1200, 1440]).flat_map(|len| [(len, 0), (len, 2)]) {
            let ip = Ip { options, ..Ip::new(p.pod_a, p.vip) };
            let packet = Packet::sctp(ip, 40_000, 80, DATA, len);
            let (verdict, out) = run(sandbox, "skep_from_pod", node.a, &packet);
            assert_eq!((verdict, ends(&out)), (REDIRECT, ((p.pod_a, 40_000), (p.pod_b, 8080))));
            out.check();
            // A frame may be longer than its packet, because of Ethernet's minimum length.
            let mut frame = packet.clone();
            frame.0.extend([0xee; 18]);
            let mut longer = run(sandbox, "skep_from_pod", node.a, &frame).1;
            assert_eq!(longer.0.split_off(packet.0.len()), [0xee; 18]);
            assert_eq!(longer, out);
        }
    });
}

/// A packet whose checksum happens to be zero.
fn zero(ip: Ip) -> Packet {
    let mut l4 = association(40_000, 80, DATA, 16);
    let start = l4.len() - 4;
    // The CRC register that becomes all ones after four more zero bytes, computed backward.
    let desired =
        (0..32).fold(u32::MAX, |crc, _| if crc >> 31 == 0 { crc << 1 } else { (crc ^ 0x82f6_3b78) << 1 | 1 });
    let current = !u32::from_le_bytes(crc32c(&l4[..start]));
    l4[start..].copy_from_slice(&(desired ^ current).to_le_bytes());
    assert_eq!(crc32c(&l4), [0; 4]);
    l4[8..12].fill(0);
    Packet::with_extensions(ip, &[], SCTP, &l4)
}

#[test]
fn zero_sctp_checksum_is_valid() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.pod_b]));
        let out = run(sandbox, "skep_from_pod", node.a, &zero(Ip::new(p.pod_a, p.vip))).1;
        assert_eq!(out.ports(), (40_000, 8080));
        out.check();
    });
}

#[test]
fn sctp_association_keeps_its_backend() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let reached = |kind| {
            let packet = Packet::sctp(Ip::new(p.pod_a, p.vip), 40_000, 80, kind, 16);
            run(sandbox, "skep_from_pod", node.a, &packet).1.dst()
        };
        sync(&node, exposed(p, &[p.pod_b]));
        assert_eq!(reached(INIT), p.pod_b);
        sync(&node, exposed(p, &[p.elsewhere]));
        assert_eq!((reached(DATA), reached(INIT)), (p.pod_b, p.elsewhere));
    });
}

/// An endpoint ignores ICMP errors about its INIT chunk that do not quote the initiate tag.
#[test]
fn sctp_refusal_quotes_the_initiate_tag() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[]));
        // What opens no connection to an address of the node is for the node itself.
        for (program, ifindex, from, to, port, other) in [
            ("skep_from_net", node.uplink, p.outside, p.node, NODE_PORT, NEXT),
            ("skep_from_pod", node.a, p.pod_a, p.vip, 80, DROP),
        ] {
            let packet = |kind, len| Packet::sctp(Ip::new(from, to), 50_000, port, kind, len);
            let init = packet(INIT, 16);
            let (verdict, out) = run(sandbox, program, ifindex, &init);
            assert_eq!((verdict, out.src(), out.dst()), (REDIRECT, to, from));
            let refused = Packet::icmp_error(Ip::new(to, from), IcmpError::PortClosed, &init);
            assert_eq!(out.icmp_type(), refused.icmp_type());
            assert_eq!((ends(&out.quoted()), out.quoted().payload()), (ends(&init), &init.payload()[..20]));
            out.check();
            assert_eq!(run(sandbox, program, ifindex, &packet(ABORT, 0)).0, other, "an ABORT gets no answer");
        }
    });
}

fn first_and_later(ip: Ip, sport: u16, dport: u16) -> [Packet; 2] {
    let at = |frag| Ip { frag, id: 7, ..ip };
    [Packet::sctp(at(0x2000), sport, dport, DATA, 8), Packet::fragment(at(3), SCTP)]
}

/// The checksum covers all fragments, and only the last one shows their length.
#[test]
fn fragmented_sctp_packets_keep_their_ports() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        let mut same = exposed(p, &[p.pod_b]);
        same.ports.iter_mut().for_each(|port| port.port = 8080);
        sync(&node, ServiceSpec { name: "same".into(), ..same });
        for fragment in first_and_later(Ip::new(p.pod_a, p.vip), 40_000, 8080) {
            let (verdict, out) = run(sandbox, "skep_from_pod", node.a, &fragment);
            assert_eq!((verdict, out.dst(), out.payload()), (REDIRECT, p.pod_b, fragment.payload()));
            out.check_ip();
        }
        for fragment in first_and_later(Ip::new(p.pod_a, p.outside), 61_500, 9) {
            let (verdict, out) = run(sandbox, "skep_to_net", node.uplink, &fragment);
            assert_eq!((verdict, out.src(), out.payload()), (NEXT, p.node, fragment.payload()));
            out.check_ip();
        }
        let at = Ip { frag: 0x2000, id: 7, ..Ip::new(p.pod_a, p.node) };
        let first = Packet::sctp(at, 40_001, NODE_PORT, INIT, 8);
        assert_eq!(run(sandbox, "skep_from_pod", node.a, &first).0, DROP);
        assert_eq!(node.drops_of(node.a), [DropReason::Fragmented]);
        let [first, _] = first_and_later(Ip::new(p.pod_a, p.outside), 40_000, 9);
        assert_eq!(run(sandbox, "skep_to_net", node.uplink, &first).0, DROP);
        assert_eq!(node.drops(), [(DropReason::Fragmented, false, 1)]);
    });
}

#[test]
fn icmp_errors_reach_both_sides_of_an_sctp_association() {
    both(|sandbox, p| {
        let node = Node::new(sandbox);
        sync(&node, exposed(p, &[p.pod_b]));
        let request = Packet::sctp(Ip::new(p.outside, p.node), 50_000, NODE_PORT, INIT, 16);
        let inside = inbound(sandbox, &node, &request);
        let error = Packet::icmp_error(Ip::new(p.pod_b, p.outside), IcmpError::PortClosed, &inside);
        let out = outbound(sandbox, &node, &error);
        assert_eq!((out.src(), out.dst(), ends(&out.quoted())), (p.node, p.outside, ends(&request)));
        out.check();
        let own = Packet::sctp(Ip::new(p.pod_a, p.outside), 40_000, 9, DATA, 16);
        let sent = outbound(sandbox, &node, &own);
        let error = Packet::icmp_error(Ip::new(p.router, p.node), IcmpError::TooBig, &sent);
        let out = inbound(sandbox, &node, &error);
        assert_eq!((out.src(), out.dst(), ends(&out.quoted())), (p.router, p.pod_a, ends(&own)));
        out.check();
    });
}
