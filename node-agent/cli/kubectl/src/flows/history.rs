//! `kubectl skep flows --since`: the lines for what the nodes have kept. Pure: no clock or I/O.

use crate::past::{Past, time, time_at};
use crate::period::{HOUR, MINUTE, Period};
use skep_reports::{FlowEvent, FlowSum, Measure, Subject};

/// The time that a line sums up, in seconds.
pub(super) const fn step(period: Period) -> u32 {
    if period.seconds > 6 * HOUR { HOUR } else { MINUTE }
}

/// A sum for each client, server and interval.
pub(super) fn sums(past: &Past) -> impl Iterator<Item = FlowEvent> {
    past.timelines.iter().flat_map(|timeline| {
        timeline.samples().filter_map(|(interval, subject, figures)| {
            let Subject { measure, client, server, service, port, protocol, .. } = subject.clone();
            let [at, until] =
                [interval.from, interval.until].map(|age| format!("{:.6}", time_at(timeline, age)));
            // The server's node has only its retransmissions.
            let has_traffic = figures.count > 0 || figures.sent_bytes > 0 || figures.received_bytes > 0;
            (measure == Measure::Connections && has_traffic).then(|| FlowEvent {
                at,
                node: timeline.node.clone(),
                kind: "sum".to_owned(),
                client,
                server,
                server_port: port,
                service,
                protocol,
                sent_bytes: figures.sent_bytes,
                received_bytes: figures.received_bytes,
                sum: Some(FlowSum {
                    until,
                    opened: figures.count.saturating_sub(figures.errors),
                    failed: figures.errors,
                }),
                ..FlowEvent::default()
            })
        })
    })
}

/// Sorts events by their time, and removes the sums unless they are wanted. Returns the number of TCP connections that only these have.
pub(super) fn arrange(events: &mut Vec<FlowEvent>, has_sums: bool) -> u64 {
    let of_tcp = || events.iter().filter(|event| event.protocol == "TCP");
    let summed: u64 = of_tcp().filter_map(|event| event.sum.as_ref()).map(|sum| sum.opened).sum();
    let single = of_tcp().filter(|event| event.kind == "opened").count() as u64;
    events.retain(|event| has_sums || event.sum.is_none());
    events.sort_by_cached_key(|event| (time(event), event.client.clone(), event.server.clone()));
    summed.saturating_sub(single)
}
