//! Expiry of conntrack entries and flows. Pure: decides by an entry, that of the other direction, and the time.
//!
//! A connection has an entry for each direction. One of them has the connection's state, and decides for both; the
//! other one is only checked if the first is missing.
//!
//! In a nearly full table, connections that have ended or have had no real exchange do not wait for their timeout: anyone can open
//! any number of them, and new connections would be refused. If their owner is large, those that only one side has closed
//! wait for a shorter time, too, and established ones for two hours instead of a day.
//!
//! Before the programs are removed, connections that have ended do not wait either ([`Removal::Ended`]).

use skep_abi::conntrack::{Activity, has_ended, is_over, state};
use skep_abi::{CtEntry, CtKey, CtKind, proto};

/// Seconds without packets after which a connection that is being opened or closed is removed from a nearly full table.
/// The clock counts whole seconds, so this is at least one.
const HANDSHAKE: u32 = 2;
/// The same for a small owner's connection without a real exchange, which may still wait for a slow server.
const UNANSWERED: u32 = 10;
/// The same timeout for a half-closed connection.
const HALF_CLOSED: u32 = 120;
/// The same for an established connection, whose peers may be gone: what RFC 5382 (REQ-5) requires of a NAT.
const ESTABLISHED: u32 = 7440;
/// Seconds without packets after which a connection counts as closed if the programs cannot see its end. As above, at least one second
/// passes.
const SILENCE: u32 = 2;

/// Which entries are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Removal {
    /// Expired entries.
    Expired,
    /// Also entries that nobody waits for: the table is nearly full, but their owner is small.
    Unused,
    /// Also entries of connections that are being opened or closed: the table is nearly full.
    NearlyFull,
    /// Entries that were idle for this many seconds, whatever their state.
    Idle(u32),
    /// The same, for an owner that is gone.
    Abandoned(u32),
    /// Also entries of closed connections.
    Ended,
}

/// What to do with an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Keep the entry.
    Keep,
    /// Remove the entry.
    Remove,
    /// Remove it and the entry of the other direction.
    RemoveBoth,
}

/// Whether the entry changes the destination of packets, or the source; `None` for an entry without another direction.
fn changes_destination(key: &CtKey) -> Option<bool> {
    let is = |kind: CtKind| key.kind == kind as u8;
    if is(CtKind::Service) || is(CtKind::SnatReply) {
        Some(true)
    } else if is(CtKind::ServiceReply) || is(CtKind::Snat) {
        Some(false)
    } else {
        None
    }
}

/// Whether the entry is the one with the state of its connection.
pub(crate) fn has_state(key: &CtKey) -> bool {
    changes_destination(key) != Some(false)
}

/// The key of the other direction's entry.
pub(crate) fn other_direction(key: &CtKey, entry: &CtEntry) -> Option<CtKey> {
    let kind = match key.kind {
        k if k == CtKind::Service as u8 => CtKind::ServiceReply,
        k if k == CtKind::ServiceReply as u8 => CtKind::Service,
        k if k == CtKind::Snat as u8 => CtKind::SnatReply,
        k if k == CtKind::SnatReply as u8 => CtKind::Snat,
        _ => return None,
    };
    // Echo request and reply have the identifier in both places.
    let own = |port: u16| if proto::is_icmp(key.proto) { entry.port } else { entry.other_port_of(port) };
    Some(if changes_destination(key)? {
        CtKey::new(kind, entry.addr, key.src, entry.port, own(key.sport), key.proto)
    } else {
        CtKey::new(kind, key.dst, entry.addr, own(key.dport), entry.port, key.proto)
    })
}

/// Whether only one side of an established connection has closed, so that the other one may still send.
const fn is_half_closed(state: u16) -> bool {
    let sides = state & state::CLOSED;
    state & (state::OPENING | state::RST) == 0 && sides != 0 && sides != state::CLOSED
}

/// Whether the entry with the state of a connection is to be removed.
pub(crate) fn is_due(activity: &Activity, now: u32, removal: Removal) -> bool {
    let is_ending = is_over(activity.state);
    let limit = match removal {
        Removal::Expired => u32::MAX,
        Removal::Unused if is_ending => HANDSHAKE,
        Removal::Unused if activity.is_assured() => u32::MAX,
        Removal::Unused => UNANSWERED,
        Removal::NearlyFull if is_ending || !activity.is_assured() => HANDSHAKE,
        Removal::NearlyFull if is_half_closed(activity.state) => HALF_CLOSED,
        Removal::NearlyFull => ESTABLISHED,
        Removal::Idle(seconds) | Removal::Abandoned(seconds) if is_ending || !activity.is_assured() => {
            seconds.min(HANDSHAKE)
        }
        Removal::Idle(seconds) | Removal::Abandoned(seconds) => seconds,
        Removal::Ended if has_ended(activity.state) => 0,
        // Datagrams have no end, and with direct server return the programs do not see the server close.
        Removal::Ended if is_ending || !proto::has_handshake(activity.protocol) => SILENCE,
        Removal::Ended => u32::MAX,
    };
    activity.idle(now) >= limit || activity.expired(now)
}

/// Decides about an entry at `now` (seconds of the monotonic clock). `other` looks up the other direction if that is
/// needed.
pub(crate) fn verdict<E>(
    key: &CtKey,
    entry: &CtEntry,
    now: u32,
    removal: Removal,
    other: impl FnOnce(&CtKey) -> Result<Option<CtEntry>, E>,
) -> Result<Verdict, E> {
    let decides = changes_destination(key) == Some(true);
    let applies = if removal == Removal::Ended { decides } else { has_state(key) };
    if !is_due(&entry.activity(key.proto), now, if applies { removal } else { Removal::Expired }) {
        return Ok(Verdict::Keep);
    }
    let Some(at) = other_direction(key, entry) else { return Ok(Verdict::Remove) };
    // That entry may belong to another connection now.
    let belongs = other(&at)?.is_some_and(|other| other_direction(&at, &other) == Some(*key));
    Ok(match (belongs, decides) {
        (true, true) => Verdict::RemoveBoth,
        // The entry with the state decides.
        (true, false) => Verdict::Keep,
        (false, _) => Verdict::Remove,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_abi::Addr;
    use std::convert::Infallible;

    fn addr(last: u8) -> Addr {
        Addr::from(std::net::Ipv4Addr::new(10, 0, 0, last))
    }

    fn entry(last: u8, port: u16, state: u16, last_seen: u32) -> CtEntry {
        CtEntry { addr: addr(last), port, state, last_seen, ..CtEntry::default() }
    }

    /// Client 1:1000 connects to Service 2:80, which has backend 3:8080.
    fn of_service(state: u16, seen: u32) -> [(CtKey, CtEntry); 2] {
        [
            (
                CtKey::new(CtKind::Service, addr(1), addr(2), 1000, 80, proto::TCP),
                entry(3, 8080, state, seen),
            ),
            (
                CtKey::new(CtKind::ServiceReply, addr(3), addr(1), 8080, 1000, proto::TCP),
                entry(2, 80, 0, seen),
            ),
        ]
    }

    /// Pod 1:7 connects to 9:9 with SNAT to the node's 5:61000; ICMP has identifiers instead of ports.
    fn with_snat(protocol: u8, state: u16, seen: u32) -> [(CtKey, CtEntry); 2] {
        let (theirs, answered) = if proto::is_icmp(protocol) { (7, 61_000) } else { (9, 9) };
        [
            (CtKey::new(CtKind::Snat, addr(1), addr(9), 7, theirs, protocol), entry(5, 61_000, 0, seen)),
            (
                CtKey::new(CtKind::SnatReply, addr(9), addr(5), answered, 61_000, protocol),
                entry(1, 7, state, seen),
            ),
        ]
    }

    fn decide(table: &[(CtKey, CtEntry)], now: u32) -> Vec<Verdict> {
        decide_by(Removal::Expired, table, now)
    }

    fn decide_nearly_full(table: &[(CtKey, CtEntry)], now: u32) -> Vec<Verdict> {
        decide_by(Removal::NearlyFull, table, now)
    }

    fn decide_by(removal: Removal, table: &[(CtKey, CtEntry)], now: u32) -> Vec<Verdict> {
        let find = |key: &CtKey| Ok::<_, Infallible>(table.iter().find(|(k, _)| k == key).map(|(_, e)| *e));
        table.iter().map(|(key, entry)| verdict(key, entry, now, removal, find).unwrap()).collect()
    }

    #[test]
    fn entries_of_both_directions_refer_to_each_other() {
        let echo = [proto::ICMP, proto::ICMPV6].map(|protocol| with_snat(protocol, 0, 0));
        let mut other_port = of_service(0, 0);
        other_port[0].1.other_port = 61_000;
        (other_port[1].0.dport, other_port[1].1.other_port) = (61_000, 1000);
        for pair in [of_service(0, 0), other_port, with_snat(proto::TCP, 0, 0), echo[0], echo[1]] {
            let [(a, ea), (b, eb)] = pair;
            assert_eq!(other_direction(&a, &ea), Some(b));
            assert_eq!(other_direction(&b, &eb), Some(a));
        }
    }

    #[test]
    fn both_entries_expire_with_the_one_that_has_the_state() {
        use Verdict::{Keep, RemoveBoth};
        let established = of_service(state::REPLIED, 1000);
        assert_eq!(decide(&established, 1000 + 86_400), [Keep, Keep]);
        assert_eq!(decide(&established, 1000 + 86_401), [RemoveBoth, Keep]);
        assert_eq!(decide(&of_service(0, 1000), 1121), [RemoveBoth, Keep]);
        let leaving = with_snat(proto::TCP, state::REPLIED, 1000);
        assert_eq!(decide(&leaving, 1000 + 86_400), [Keep, Keep]);
        assert_eq!(decide(&leaving, 1000 + 86_401), [Keep, RemoveBoth]);
        assert_eq!(decide(&with_snat(proto::ICMP, 0, 1000), 1031), [Keep, RemoveBoth]);
        assert_eq!(decide(&with_snat(proto::UDP, 0, 1000), 1030), [Keep, Keep]);
    }

    #[test]
    fn single_entries_expire_by_their_own_timeout() {
        let [(forward, e), (reply, r)] = of_service(state::REPLIED, 1000);
        assert_eq!(decide(&[(reply, r)], 1120), [Verdict::Keep], "the other entry may be inserted later");
        assert_eq!(decide(&[(reply, r)], 1121), [Verdict::Remove]);
        // The reply entry belongs to another Service now, and expires with that.
        let taken = (reply, CtEntry { port: 81, ..r });
        assert_eq!(decide(&[(forward, e), taken], 1000 + 86_401)[0], Verdict::Remove);
        let direct = CtKey::new(CtKind::Direct, addr(1), addr(9), 80, 5000, proto::TCP);
        assert_eq!(decide(&[(direct, entry(0, 0, state::REPLIED, 1000))], 87_400), [Verdict::Keep]);
        assert_eq!(decide(&[(direct, entry(0, 0, state::REPLIED, 1000))], 87_401), [Verdict::Remove]);
    }

    #[test]
    fn only_a_nearly_full_table_loses_connections_that_are_opened_or_closed() {
        use Verdict::{Keep, RemoveBoth};
        let replied = state::REPLIED;
        for changing in [state::OPENING, replied | state::OPENING, replied | state::FIN, replied | state::RST]
        {
            let table = of_service(changing, 1000);
            assert_eq!(decide(&table, 1002), [Keep, Keep], "{changing}");
            assert_eq!(decide_nearly_full(&table, 1001), [Keep, Keep], "{changing}");
            assert_eq!(decide_nearly_full(&table, 1002), [RemoveBoth, Keep], "{changing}");
            assert_eq!(decide_nearly_full(&with_snat(proto::TCP, changing, 1000), 1002), [Keep, RemoveBoth]);
        }
        for protocol in [proto::TCP, proto::SCTP] {
            assert_eq!(decide_nearly_full(&with_snat(protocol, replied, 1000), 1200), [Keep, Keep]);
        }
    }

    #[test]
    fn datagrams_make_room_unless_they_are_a_stream_with_replies() {
        use Verdict::{Keep, RemoveBoth};
        let flow = |state, created| {
            with_snat(proto::UDP, state | state::OPENING, 1000)
                .map(|(key, entry)| (key, CtEntry { created, ..entry }))
        };
        let stream = flow(state::REPLIED, 998);
        for table in [flow(state::REPLIED, 999), flow(0, 900)] {
            assert_eq!(decide_nearly_full(&table, 1002), [Keep, RemoveBoth]);
            assert_eq!(decide_by(Removal::Unused, &table, 1009), [Keep, Keep], "its owner is small");
            assert_eq!(decide_by(Removal::Unused, &table, 1010), [Keep, RemoveBoth]);
        }
        assert_eq!(decide_nearly_full(&stream, 1100), [Keep, Keep]);
        assert_eq!(decide_by(Removal::Idle(64), &stream, 1063), [Keep, Keep]);
        assert_eq!(decide_by(Removal::Idle(64), &stream, 1064), [Keep, RemoveBoth]);
    }

    #[test]
    fn half_closed_connections_can_wait_for_an_answer() {
        use Verdict::{Keep, RemoveBoth};
        for side in [state::CLIENT_FIN, state::SERVER_FIN] {
            let table = of_service(state::REPLIED | state::FIN | side, 1000);
            assert_eq!(decide(&table, 1000 + 3600), [Keep, Keep]);
            assert_eq!(decide(&table, 1000 + 3601), [RemoveBoth, Keep]);
            assert_eq!(decide_nearly_full(&table, 1119), [Keep, Keep]);
            assert_eq!(decide_nearly_full(&table, 1120), [RemoveBoth, Keep]);
            // Without a reply, the client may be forged.
            let forged = of_service(state::OPENING | state::FIN | side, 1000);
            assert_eq!(decide_nearly_full(&forged, 1002), [RemoveBoth, Keep]);
        }
        let closed = of_service(state::REPLIED | state::FIN | state::CLOSED, 1000);
        assert_eq!(decide_nearly_full(&closed, 1002), [RemoveBoth, Keep]);
    }

    #[test]
    fn ended_connections_can_be_removed_before_they_expire() {
        use Verdict::{Keep, RemoveBoth};
        let ended = |table: &[(CtKey, CtEntry)], now| decide_by(Removal::Ended, table, now);
        let replied = state::REPLIED;
        for open in [state::OPENING, replied, replied | state::FIN | state::CLIENT_FIN] {
            assert_eq!(ended(&of_service(open, 1000), 1050), [Keep, Keep], "{open}");
            assert_eq!(ended(&with_snat(proto::TCP, open, 1000), 1050), [Keep, Keep], "{open}");
        }
        for closed in [replied | state::RST, replied | state::FIN | state::CLOSED] {
            assert_eq!(ended(&of_service(closed, 1000), 1000), [RemoveBoth, Keep], "{closed}");
            assert_eq!(ended(&with_snat(proto::TCP, closed, 1000), 1000), [Keep, RemoveBoth], "{closed}");
        }
        // Nobody sees whether more packets follow.
        for table in [with_snat(proto::UDP, replied, 1000), with_snat(proto::TCP, replied | state::FIN, 1000)]
        {
            assert_eq!(ended(&table, 1001), [Keep, Keep]);
            assert_eq!(ended(&table, 1002), [Keep, RemoveBoth]);
        }
    }

    #[test]
    fn idle_connections_make_room_after_two_hours() {
        let idle = of_service(state::REPLIED, 1000);
        assert_eq!(decide_by(Removal::NearlyFull, &idle, 1000 + 7439)[0], Verdict::Keep);
        assert_eq!(decide_by(Removal::NearlyFull, &idle, 1000 + 7440)[0], Verdict::RemoveBoth);
    }
}
