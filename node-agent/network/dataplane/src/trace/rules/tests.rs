//! Tests of the rules on tables with a few entries.

use super::*;
use skep_abi::policy::verdict_prefix;

const POD: u32 = 7;
const INGRESS: u64 = 11;
const EGRESS: u64 = 12;
const FRIEND: u64 = 21;
const WORLD: u64 = 22;

fn addr(text: &str) -> Addr {
    text.parse::<IpAddr>().unwrap().into()
}

/// A connection of the pod 10.244.0.5 with another address.
fn connection(direction: Direction, peer: &str, port: u16, protocol: Protocol) -> PodConnection {
    PodConnection {
        pod: IpAddr::from([10, 244, 0, 5]),
        peer: peer.parse().unwrap(),
        port,
        protocol,
        direction,
    }
}

fn allow(tables: &mut PolicyTables, set: u64, class: u64, port: u16, length: u32) {
    let proto = if length > verdict_prefix::CLASS { skep_abi::proto::TCP } else { 0 };
    let key = VerdictKey { set, class, proto, port: port.to_be_bytes(), pad: [0; 5] };
    tables.verdicts.insert((key, length), verdict::ALLOW);
}

/// Friends reach the ports 8080 to 8083 of the pod, and it reaches port 443 in 198.51.100.0/24 without 198.51.100.7.
fn tables() -> PolicyTables {
    let mut tables = PolicyTables::default();
    tables.pods.insert(POD, PodPolicies { ingress: INGRESS, egress: EGRESS, flags: 0 });
    tables.classes.insert(addr("10.244.0.6"), FRIEND);
    tables.blocks.insert((addr("198.51.100.0"), 96 + 24), WORLD);
    tables.blocks.insert((addr("198.51.100.7"), 96 + 32), ANY_CLASS);
    allow(&mut tables, INGRESS, FRIEND, 8080, verdict_prefix::PORT - 2);
    allow(&mut tables, EGRESS, WORLD, 443, verdict_prefix::PORT);
    tables
}

#[test]
fn longest_prefixes_decide() {
    let tables = tables();
    let tcp =
        |direction, peer, port| table_ruling(&tables, POD, &connection(direction, peer, port, Protocol::Tcp));
    for (port, expected) in
        [(8079, Ruling::Deny), (8080, Ruling::Allow), (8083, Ruling::Allow), (8084, Ruling::Deny)]
    {
        assert_eq!(tcp(Direction::Ingress, "10.244.0.6", port), expected, "{port}");
    }
    assert_eq!(tcp(Direction::Ingress, "10.244.0.7", 8080), Ruling::Deny);
    for (peer, expected) in
        [("198.51.100.1", Ruling::Allow), ("198.51.100.7", Ruling::Deny), ("198.51.101.1", Ruling::Deny)]
    {
        assert_eq!(tcp(Direction::Egress, peer, 443), expected, "{peer}");
    }
    let udp = connection(Direction::Egress, "198.51.100.1", 443, Protocol::Udp);
    assert_eq!(table_ruling(&tables, POD, &udp), Ruling::Deny);
}

#[test]
fn verdicts_for_everybody_apply_unless_the_class_has_its_own() {
    let mut tables = tables();
    allow(&mut tables, INGRESS, ANY_CLASS, 0, verdict_prefix::CLASS);
    let from = |tables: &PolicyTables, peer, port| {
        table_ruling(tables, POD, &connection(Direction::Ingress, peer, port, Protocol::Tcp))
    };
    assert_eq!(from(&tables, "10.244.0.7", 22), Ruling::Allow);
    assert_eq!(from(&tables, "10.244.0.6", 22), Ruling::Allow, "its class has no verdict for this port");
    let key = VerdictKey {
        set: INGRESS,
        class: FRIEND,
        proto: skep_abi::proto::TCP,
        port: 22_u16.to_be_bytes(),
        pad: [0; 5],
    };
    tables.verdicts.insert((key, verdict_prefix::PORT), verdict::DENY);
    assert_eq!(from(&tables, "10.244.0.6", 22), Ruling::Deny);
}

#[test]
fn pods_without_rules_are_open_and_unknown_ones_closed() {
    let mut tables = tables();
    let request = connection(Direction::Ingress, "10.244.0.7", 80, Protocol::Tcp);
    assert_eq!(table_ruling(&tables, POD + 1, &request), Ruling::Closed);
    tables.pods.insert(POD, PodPolicies { ingress: rule_set::OPEN, egress: EGRESS, flags: 0 });
    assert_eq!(table_ruling(&tables, POD, &request), Ruling::Open);
    tables.pods.insert(POD, PodPolicies { ingress: rule_set::CLOSED, egress: EGRESS, flags: 0 });
    assert_eq!(table_ruling(&tables, POD, &request), Ruling::Closed);
    let to_itself = connection(Direction::Ingress, "10.244.0.5", 80, Protocol::Tcp);
    assert_eq!(table_ruling(&tables, POD, &to_itself), Ruling::Exempt);
    assert!(Ruling::Exempt.passes() && !Ruling::Closed.passes());
}
