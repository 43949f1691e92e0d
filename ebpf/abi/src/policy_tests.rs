//! Which rules apply to a packet, and what becomes of its flow.

use super::*;

#[test]
fn prefixes_of_a_verdict_end_between_its_fields() {
    assert_eq!(verdict_prefix::CLASS as usize, 8 * core::mem::offset_of!(VerdictKey, proto));
    assert_eq!(verdict_prefix::PROTO as usize, 8 * core::mem::offset_of!(VerdictKey, port));
    assert_eq!(verdict_prefix::PORT as usize, 8 * core::mem::offset_of!(VerdictKey, pad));
}

const CLIENT: u16 = 40_000;

fn addr(last: u32) -> Addr {
    Addr { words: [1, 2, 3, last] }
}

/// A packet from a client's port to a server's, both in machine order.
fn packet(protocol: u8, sport: u16, dport: u16) -> Tuple {
    let (sport, dport) = (sport.to_be(), dport.to_be());
    Tuple { src: addr(1), dst: addr(2), sport, dport, proto: protocol, ..Tuple::default() }
}

fn reply(to: &Tuple) -> Tuple {
    Tuple { src: to.dst, dst: to.src, sport: to.dport, dport: to.sport, ..*to }
}

#[test]
fn request_and_reply_share_a_flow() {
    let request = packet(proto::TCP, CLIENT, 80);
    for sender in [Opener::Pod, Opener::Peer] {
        let key = FlowKey::new(&request, sender);
        assert_eq!(key, FlowKey::new(&reply(&request), sender.other()));
        assert_ne!(key, FlowKey::new(&request, sender.other()), "each pod has flows of its own");
    }
    let key = FlowKey::new(&request, Opener::Pod);
    assert_eq!((key.pod, key.peer, key.peer_port), (addr(1), addr(2), 80_u16.to_be()));
}

#[test]
fn packets_that_open_connections_are_recognized() {
    let tcp = packet(proto::TCP, CLIENT, 80);
    let syn_ack = tcp_flags::SYN | tcp_flags::ACK;
    assert_eq!(Position::of(&tcp, tcp_flags::SYN), Position::First);
    for flags in [syn_ack, tcp_flags::ACK, tcp_flags::RST, 0] {
        assert_eq!(Position::of(&tcp, flags), Position::Later, "{flags:#x}");
    }
    assert_eq!(Position::of(&packet(proto::UDP, CLIENT, 53), 0), Position::Unknown);
    let ping = |proto, icmp_type| Position::of(&Tuple { proto, icmp_type, ..Tuple::default() }, 0);
    assert_eq!((ping(proto::ICMP, 8), ping(proto::ICMPV6, 128)), (Position::First, Position::First));
    assert_eq!((ping(proto::ICMP, 0), ping(proto::ICMPV6, 129)), (Position::Unknown, Position::Unknown));
}

#[test]
fn other_side_needs_rules_for_its_own_connections() {
    let flow = Flow::new(Opener::Pod, Position::Unknown, 7, 100);
    let opener = |position, sender, now| flow.opener_of(position, sender, proto::UDP, now);
    assert_eq!(opener(Position::Later, Opener::Peer, 100_000), Opener::Pod, "a reply of any age");
    assert_eq!(opener(Position::First, Opener::Peer, 100), Opener::Peer);
    assert_eq!(opener(Position::Unknown, Opener::Peer, 130), Opener::Pod);
    assert_eq!(opener(Position::Unknown, Opener::Peer, 131), Opener::Peer, "the flow has expired");
    assert_eq!(opener(Position::Unknown, Opener::Pod, 131), Opener::Pod);
}

#[test]
fn changed_rules_apply_to_known_flows() {
    let flow = Flow::new(Opener::Pod, Position::Unknown, 7, 100);
    assert!(flow.is_current(Opener::Pod, 7));
    assert!(!flow.is_current(Opener::Pod, 8) && !flow.is_current(Opener::Peer, 7));
}

#[test]
fn flows_expire_like_connections_with_nat() {
    let mut flow = Flow::new(Opener::Pod, Position::Unknown, 7, 100);
    let expired = |flow: Flow, now| flow.activity(proto::UDP).expired(now);
    assert!(!expired(flow, 130) && expired(flow, 131));
    flow.record(proto::UDP, 0, false, Sender::Server, 101);
    assert!(expired(flow, 132), "a request with its reply is not a stream");
    flow.record(proto::UDP, 0, false, Sender::Client, 110);
    assert!(!expired(flow, 230) && expired(flow, 231));
    assert!(!expired(flow, 109), "the clock of another processor may be behind");
}

#[test]
fn data_shows_that_a_flow_has_not_ended() {
    use tcp_flags::{ACK, FIN, RST};
    for end in [&[(Sender::Client, RST)][..], &[(Sender::Client, FIN), (Sender::Server, FIN)]] {
        let mut flow = Flow::new(Opener::Pod, Position::Later, 7, 100);
        end.iter().for_each(|(sender, flags)| flow.record(proto::TCP, *flags, false, *sender, 100));
        flow.record(proto::TCP, ACK, false, Sender::Client, 100);
        assert!(flow.has_ended(), "{end:?}");
        flow.record(proto::TCP, ACK, true, Sender::Client, 100);
        assert!(!flow.has_ended() && !flow.activity(proto::TCP).expired(3700), "{end:?}");
    }
}

#[test]
fn verdicts_are_for_the_port_of_the_server() {
    let key = FlowKey::new(&packet(proto::TCP, CLIENT, 0x1f90), Opener::Peer);
    let verdict = key.verdict_key(5, 9, Opener::Peer);
    assert_eq!((verdict.set, verdict.class, verdict.proto, verdict.port), (5, 9, proto::TCP, [0x1f, 0x90]));
    assert_eq!(key.verdict_key(5, 9, Opener::Pod).port, CLIENT.to_be_bytes());
    let ping = FlowKey::new(&packet(proto::ICMP, 77, 77), Opener::Peer);
    assert_eq!(ping.verdict_key(5, 9, Opener::Peer).port, [0, 0], "an identifier is not a port");
}

#[test]
fn errors_and_neighbour_discovery_are_exempt() {
    let exempt = |proto, icmp_type| is_exempt(&Tuple { proto, icmp_type, ..Tuple::default() });
    for (protocol, kind) in [(proto::ICMP, 3), (proto::ICMP, 11), (proto::ICMPV6, 2), (proto::ICMPV6, 135)] {
        assert!(exempt(protocol, kind), "{protocol} {kind}");
    }
    // A timestamp request, node information, and a protocol number of the other IP version.
    for (protocol, kind) in [(proto::ICMP, 13), (proto::ICMPV6, 139), (proto::ICMPV6, 0), (47, 3)] {
        assert!(!exempt(protocol, kind), "{protocol} {kind}");
    }
}

#[test]
fn only_addresses_that_are_not_forwarded_are_on_the_link() {
    let is = |ip: &str| is_on_link(&ip.parse::<core::net::IpAddr>().unwrap().into());
    assert!(is("::") && is("0.0.0.0") && is("fe80::5"));
    assert!(!is("169.254.1.5") && !is("10.244.0.5") && !is("fd00::5") && !is("::1"));
}

#[test]
fn policies_of_one_direction_isolate_a_pod() {
    let pod = PodPolicies { egress: rule_set::CLOSED, ..PodPolicies::default() };
    assert!(pod.is_isolated() && !PodPolicies::default().is_isolated());
    assert_eq!((pod.rule_set(Opener::Pod), pod.rule_set(Opener::Peer)), (rule_set::CLOSED, rule_set::OPEN));
}
