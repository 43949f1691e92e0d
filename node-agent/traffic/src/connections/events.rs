//! Converts single records of the eBPF programs to the events of `/skep/flows`. Pure: no clock or I/O.

use super::flows::FlowKind;
use super::names::Names;
use jiff::Timestamp;
use skep_abi::{DropReason, Event, EventKind, proto};
use skep_dataplane::Protocol;
use skep_dataplane::trace::{Direction, PodConnection};
use skep_reports::FlowEvent;
use std::net::IpAddr;
use std::time::Duration;

/// The name of an IP protocol.
pub(super) fn protocol(number: u8) -> String {
    let name = match number {
        proto::TCP => "TCP",
        proto::UDP => "UDP",
        proto::SCTP => "SCTP",
        proto::ICMP | proto::ICMPV6 => "ICMP",
        other => return other.to_string(),
    };
    name.to_owned()
}

/// Two clocks, read at the same time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clocks {
    pub(super) now: Timestamp,
    /// The clock of the eBPF programs.
    pub(super) monotonic: Duration,
}

impl Clocks {
    /// When the programs' clock showed this number of nanoseconds.
    pub(super) fn time_of(&self, nanos: u64) -> Timestamp {
        let age = self.monotonic.saturating_sub(Duration::from_nanos(nanos));
        self.now.checked_sub(age).unwrap_or(self.now)
    }
}

/// The direction of the connection that a dropped packet belongs to, seen from the pod with these addresses, whose policies forbid it.
pub(super) fn direction(record: &Event, pod: &[IpAddr]) -> Direction {
    if pod.contains(&IpAddr::from(record.edge.client)) { Direction::Egress } else { Direction::Ingress }
}

/// The connection of a dropped packet, if its protocol has ports.
pub(super) fn connection(record: &Event, direction: Direction) -> Option<PodConnection> {
    let (client, server) = (record.edge.client.into(), record.edge.server.into());
    let (pod, peer) = if direction == Direction::Egress { (client, server) } else { (server, client) };
    let protocol = Protocol::from_api(Some(&protocol(record.edge.proto)))?;
    Some(PodConnection { pod, peer, port: u16::from_be(record.edge.port), protocol, direction })
}

/// What a record is about.
pub(super) fn kind(record: &Event) -> FlowKind {
    match EventKind::from_number(record.kind) {
        Some(EventKind::Dropped) => FlowKind::Dropped,
        Some(EventKind::Reported) => FlowKind::Reported,
        _ if record.is_failure() => FlowKind::Failure,
        _ => FlowKind::Connection,
    }
}

/// The event of a record, without the Service that the record has by number. `None` for a kind that this agent does not know.
pub(super) fn flow_event(record: &Event, clocks: &Clocks, names: &Names) -> Option<FlowEvent> {
    let kind = EventKind::from_number(record.kind)?;
    let reason = match kind {
        EventKind::Failed if record.answers > 0 => "refused",
        EventKind::Closed if record.reason == Event::RESET => "reset",
        _ => DropReason::from_number(record.reason).map(DropReason::name).unwrap_or_default(),
    };
    let kind = match kind {
        EventKind::Opened => "opened",
        EventKind::Failed => "failed",
        EventKind::Closed => "closed",
        EventKind::Dropped => "dropped",
        EventKind::Reported => "reported",
    };
    let edge = &record.edge;
    let (client, server) = (IpAddr::from(edge.client), IpAddr::from(edge.server));
    // In their place, an echo has its identifier.
    let port = |port| if protocol(edge.proto) == "ICMP" { 0 } else { u16::from_be(port) };
    Some(FlowEvent {
        at: format!("{:.6}", clocks.time_of(record.at)),
        kind: kind.to_owned(),
        client: names.peer(client),
        client_port: port(record.client_port),
        server: names.peer(server),
        server_port: port(edge.port),
        // A connection that was refused has no backend, but the Service's address.
        service: names.service(server).map(|service| (**service).clone()),
        protocol: protocol(edge.proto),
        reason: reason.to_owned(),
        sent_bytes: record.sent,
        received_bytes: record.received,
        seconds: f64::from(record.connect_micros) / 1e6,
        rtt_seconds: f64::from(record.rtt_micros) / 1e6,
        retransmitted: record.retransmitted,
        ..FlowEvent::default()
    })
}

#[cfg(test)]
mod tests {
    use super::super::names::tests::cluster;
    use super::*;
    use skep_abi::EdgeKey;

    fn record(kind: EventKind, server: [u8; 4]) -> Event {
        Event {
            at: 7_000_000_000,
            edge: EdgeKey {
                client: IpAddr::from([10, 244, 0, 5]).into(),
                server: IpAddr::from(server).into(),
                port: 443_u16.to_be(),
                proto: proto::TCP,
                ..EdgeKey::default()
            },
            client_port: 40_000_u16.to_be(),
            kind: kind as u8,
            ..Event::default()
        }
    }

    fn clocks() -> Clocks {
        let now = "2026-01-01T00:00:10Z".parse().unwrap();
        Clocks { now, monotonic: Duration::from_millis(9500) }
    }

    #[test]
    fn closed_connection_has_its_figures_and_the_time_of_the_record() {
        let record = Event {
            sent: 5,
            received: 70,
            connect_micros: 400,
            rtt_micros: 250,
            retransmitted: 1,
            ..record(EventKind::Closed, [10, 244, 1, 7])
        };
        let event = flow_event(&record, &clocks(), &cluster()).unwrap();
        assert_eq!((event.at.as_str(), event.kind.as_str()), ("2026-01-01T00:00:07.500000Z", "closed"));
        assert_eq!((event.client.pod.as_str(), event.client_port), ("db-0", 40_000));
        assert_eq!((event.server.workload.as_str(), event.server_port), ("api", 443));
        assert_eq!((event.sent_bytes, event.received_bytes, event.retransmitted), (5, 70, 1));
        assert_eq!((event.seconds, event.rtt_seconds), (0.0004, 0.00025));
        assert_eq!((event.protocol.as_str(), event.reason.as_str(), event.service), ("TCP", "", None));
    }

    #[test]
    fn refused_connection_names_the_service_without_endpoints() {
        let refused = record(EventKind::Dropped, [10, 96, 0, 7]);
        let refused = Event { reason: DropReason::NoBackend as u8, ..refused };
        let event = flow_event(&refused, &clocks(), &cluster()).unwrap();
        assert_eq!((event.kind.as_str(), event.reason.as_str()), ("dropped", "no_backend"));
        assert_eq!(event.service.unwrap().name, "api");
    }

    #[test]
    fn failed_connections_were_refused_if_the_server_has_answered() {
        let reason = |answers| {
            let failed = Event { answers, ..record(EventKind::Failed, [10, 244, 1, 7]) };
            flow_event(&failed, &clocks(), &cluster()).unwrap().reason
        };
        assert_eq!([reason(1), reason(0)], ["refused", ""]);
    }

    #[test]
    fn a_reset_is_a_failure() {
        let reset = Event { reason: Event::RESET, ..record(EventKind::Closed, [10, 244, 1, 7]) };
        let event = flow_event(&reset, &clocks(), &cluster()).unwrap();
        assert_eq!((kind(&reset), &*event.kind, &*event.reason), (FlowKind::Failure, "closed", "reset"));
    }

    #[test]
    fn kinds_of_records_have_their_own_limits() {
        let kinds = [EventKind::Opened, EventKind::Closed, EventKind::Failed, EventKind::Dropped];
        let found = kinds.map(|one| kind(&record(one, [10, 244, 1, 7])));
        let expected = [FlowKind::Connection, FlowKind::Connection, FlowKind::Failure, FlowKind::Dropped];
        assert_eq!(found, expected);
    }

    #[test]
    fn records_of_later_programs_are_ignored() {
        let unknown = Event { kind: 200, ..record(EventKind::Opened, [10, 244, 1, 7]) };
        assert_eq!(flow_event(&unknown, &clocks(), &cluster()), None);
        assert_eq!([protocol(proto::ICMPV6), protocol(47)], ["ICMP", "47"]);
    }

    #[test]
    fn policies_apply_in_the_direction_of_the_connection() {
        let dropped = record(EventKind::Dropped, [10, 244, 0, 6]);
        let of = |last| direction(&dropped, &[IpAddr::from([10, 244, 0, last]), "fd00::9".parse().unwrap()]);
        assert_eq!([of(5), of(6)], [Direction::Egress, Direction::Ingress]);
    }
}
