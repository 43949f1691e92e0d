//! One line of text for an event, and the command that explains a failure. Pure: no clock or I/O.

use crate::output::{WIDTH, printable_line};
use jiff::{RoundMode, Timestamp, TimestampRound, Unit};
use skep_reports::{FlowEvent, FlowSum, Peer};

/// Number of characters at the end of a pod's name that differ between the pods of a workload.
const SUFFIX: usize = 5;

/// Escape sequences for colors.
const RESET: &str = "\x1b[0m";
const DIM: &str = "\x1b[2m";
const RED: &str = "\x1b[31m";
const YELLOW: &str = "\x1b[33m";

/// How lines are written.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Style {
    /// With colors.
    pub(super) is_colored: bool,
    /// Names of pods are shortened if the line is too long.
    pub(super) is_short: bool,
    /// Times have their month and day.
    pub(super) has_date: bool,
}

/// What is left out to make a line shorter; each step includes those before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Omission {
    Nothing,
    BackendName,
    PodNames,
    BackendPort,
}

/// An event as a line: time (UTC), who talks to whom, and what happened.
pub(super) fn line(event: &FlowEvent, style: Style) -> String {
    let time = &*time(event, style.has_date);
    let (result, color) = result(event);
    let times = event.repeated.as_ref().map(|_| format!(" ×{}", event.times())).unwrap_or_default();
    let result = printable_line(&result) + &times;
    if event.kind == "omitted" {
        return format!("{} {result}", printable_line(time));
    }
    let describe = |omission| printable_line(&sides(event, omission));
    let mut sides = describe(Omission::Nothing);
    if style.is_short {
        for omission in [Omission::BackendName, Omission::PodNames, Omission::BackendPort] {
            if [time, &sides, &result].iter().map(|part| part.chars().count()).sum::<usize>() + 2 <= WIDTH {
                break;
            }
            sides = describe(omission);
        }
    }
    if style.is_colored {
        format!("{DIM}{}{RESET} {sides} {color}{result}{RESET}", printable_line(time))
    } else {
        format!("{} {sides} {result}", printable_line(time))
    }
}

/// The time of an event, or the minutes of a sum.
fn time(event: &FlowEvent, has_date: bool) -> String {
    let Ok(at) = event.at.parse::<Timestamp>() else { return event.at.clone() };
    let date = if has_date { at.strftime("%m-%d ").to_string() } else { String::new() };
    let until = event.sum.as_ref().and_then(|sum| sum.until.parse::<Timestamp>().ok());
    match until.and_then(|until| {
        until.round(TimestampRound::new().smallest(Unit::Minute).mode(RoundMode::Ceil)).ok()
    }) {
        Some(until) => format!("{date}{}-{}", at.strftime("%R"), until.strftime("%R")),
        None => format!("{date}{}", at.strftime("%T")),
    }
}

/// Client and server.
fn sides(event: &FlowEvent, omission: Omission) -> String {
    let names = omission >= Omission::PodNames;
    let client = name(&event.client, names);
    if event.kind == "dns" {
        return client;
    }
    let port = if event.server_port == 0 { String::new() } else { format!(":{}", event.server_port) };
    let Some(service) = &event.service else {
        return format!("{client} → {}{port}", bracketed(name(&event.server, names)));
    };
    let service = format!("{client} → Service {}/{}", service.namespace, service.name);
    if has_port_of_service(event) {
        return format!("{service}{port}");
    }
    let port = if omission >= Omission::BackendPort { "" } else { &port };
    let backend = if event.server.pod.is_empty() {
        bracketed(name(&event.server, false))
    } else if omission >= Omission::BackendName {
        // The Service says already what it is.
        format!("…{}", suffix(&event.server.pod))
    } else {
        event.server.pod.clone()
    };
    format!("{service} ({backend}{port})")
}

/// Whether the port is that of the Service, since no backend was chosen, or none is known.
fn has_port_of_service(event: &FlowEvent) -> bool {
    let server = &event.server;
    !server.service.is_empty()
        || *server == Peer::default()
        || event.kind == "dropped" && server.pod.is_empty() && server.node.is_empty()
}

/// The command that explains why a connection has failed. `None` for other events, and for clients outside the cluster.
pub(super) fn trace_command(event: &FlowEvent) -> Option<String> {
    let protocol = match event.protocol.as_str() {
        "TCP" => "",
        "UDP" => " --protocol udp",
        "SCTP" => " --protocol sctp",
        _ => return None,
    };
    if !matches!(event.kind.as_str(), "failed" | "dropped") || event.server_port == 0 {
        return None;
    }
    let FlowEvent { client, server, server_port, .. } = event;
    let client = match (client.pod.as_str(), client.node.as_str()) {
        ("", "") => return None,
        ("", node) => format!("node/{node}"),
        (pod, _) => format!("{}/{pod}", client.namespace),
    };
    let server = match &event.service {
        Some(service) if has_port_of_service(event) => format!("{}/{}", service.namespace, service.name),
        _ if !server.pod.is_empty() => format!("pod/{}/{}", server.namespace, server.pod),
        _ if !server.address.is_empty() => bracketed(server.address.clone()),
        _ => return None,
    };
    Some(printable_line(&format!("kubectl skep trace {client} {server}:{server_port}{protocol}")))
}

/// The name of a side: a pod, a node, a DNS name, or an address.
fn name(side: &Peer, is_short: bool) -> String {
    if !side.pod.is_empty() {
        let short = format!("{}…{}", side.workload, suffix(&side.pod));
        let is_shorter = !side.workload.is_empty() && short.chars().count() < side.pod.chars().count();
        return format!("{}/{}", side.namespace, if is_short && is_shorter { &short } else { &side.pod });
    }
    if !side.workload.is_empty() {
        return format!("{}/{}", side.namespace, side.workload);
    }
    if !side.node.is_empty() {
        return format!("node {}", side.node);
    }
    if !side.domain.is_empty() {
        return side.domain.clone();
    }
    if side.address.is_empty() { "others".to_owned() } else { side.address.clone() }
}

/// An IPv6 address in brackets, so that a port can follow.
fn bracketed(name: String) -> String {
    if name.contains(':') { format!("[{name}]") } else { name }
}

fn suffix(pod: &str) -> &str {
    let start = pod.char_indices().rev().nth(SUFFIX - 1);
    start.map_or(pod, |(at, _)| &pod[at..])
}

/// What happened, and its color.
fn result(event: &FlowEvent) -> (String, &'static str) {
    match event.kind.as_str() {
        "opened" if event.protocol == "UDP" => ("sends UDP".to_owned(), ""),
        "opened" => (format!("connected in {}", duration(event.seconds)), ""),
        "closed" => {
            let (sent, received) = (size(event.sent_bytes), size(event.received_bytes));
            let (end, color) = if event.reason == "reset" { ("reset", RED) } else { ("closed", DIM) };
            (format!("{end}, {sent} out, {received} in"), color)
        }
        "sum" => {
            let FlowSum { opened, failed, .. } = event.sum.clone().unwrap_or_default();
            let bytes = format!("{} out, {} in", size(event.sent_bytes), size(event.received_bytes));
            let parts = [
                (event.protocol != "TCP").then(|| event.protocol.clone()),
                (opened > 0).then(|| format!("{opened} opened")),
                (failed > 0).then(|| format!("{failed} failed")),
                (event.sent_bytes > 0 || event.received_bytes > 0).then_some(bytes),
            ];
            (Vec::from_iter(parts.into_iter().flatten()).join(", "), if failed > 0 { RED } else { "" })
        }
        "failed" if event.reason == "refused" => ("refused".to_owned(), RED),
        // Without an answer, the kernel repeats the request after a second.
        "failed" if event.retransmitted > 0 || event.seconds >= 1.0 => ("no answer".to_owned(), RED),
        // The client has given up, or got an ICMP error.
        "failed" => ("failed".to_owned(), RED),
        kind @ ("dropped" | "reported") => {
            let (verb, color) =
                if kind == "dropped" { ("dropped:", RED) } else { ("would be dropped:", YELLOW) };
            let place = event.place_of_drop().map(|place| format!("({place})")).unwrap_or_default();
            let words = [verb, &event.reason, &event.policies.join(", "), &place];
            (Vec::from_iter(words.into_iter().filter(|word| !word.is_empty())).join(" "), color)
        }
        "dns" => {
            let query = event.query.clone().unwrap_or_default();
            let name = if query.name.len() > 1 { query.name.trim_end_matches('.') } else { &query.name };
            let color = if query.code == "NOERROR" { "" } else { YELLOW };
            let took = duration(event.seconds);
            (format!("DNS {} {name} {} in {took}", query.code, query.record), color)
        }
        "omitted" => (format!("{} more events of {}, too many to show", event.omitted, event.node), ""),
        other => (other.to_owned(), ""),
    }
}

fn duration(seconds: f64) -> String {
    let (value, unit) = match seconds {
        s if s < 1e-4 => (s * 1e6, "µs"),
        s if s < 1.0 => (s * 1e3, "ms"),
        s => (s, "s"),
    };
    format!("{} {unit}", short(value))
}

fn size(bytes: u64) -> String {
    let (value, unit) = match bytes as f64 {
        b if b < 1e3 => return format!("{bytes} B"),
        b if b < 1e6 => (b / 1e3, "kB"),
        b if b < 1e9 => (b / 1e6, "MB"),
        b => (b / 1e9, "GB"),
    };
    format!("{} {unit}", short(value))
}

/// Two digits, or all before the decimal point.
fn short(value: f64) -> String {
    if value < 9.95 { format!("{value:.1}") } else { format!("{value:.0}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_reports::{DnsQuery, Repetitions, ServiceName};

    const SHORT: Style = Style { is_colored: false, is_short: true, has_date: false };

    fn pod(workload: &str, name: &str) -> Peer {
        Peer {
            address: "10.0.0.1".into(),
            namespace: "default".into(),
            pod: name.into(),
            workload: workload.into(),
            ..Peer::default()
        }
    }

    fn event(kind: &str) -> FlowEvent {
        FlowEvent {
            at: "2026-01-01T14:03:07.123456Z".into(),
            kind: kind.into(),
            client: pod("web", "web-7d9f8c6b5d-x2x4z"),
            server: pod("api", "api-5c8b7f9d4c-q8d7k"),
            server_port: 8080,
            service: Some(ServiceName { namespace: "default".into(), name: "api".into() }),
            protocol: "TCP".into(),
            seconds: 0.0004,
            sent_bytes: 1200,
            received_bytes: 34_400,
            ..FlowEvent::default()
        }
    }

    #[test]
    fn common_lines_fit_a_terminal() {
        let opened = line(&event("opened"), SHORT);
        assert_eq!(opened, "14:03:07 default/web…x2x4z → Service default/api (…q8d7k) connected in 0.4 ms");
        assert!(opened.chars().count() <= WIDTH);
        let direct = FlowEvent { service: None, reason: "refused".into(), ..event("failed") };
        assert_eq!(
            line(&direct, SHORT),
            "14:03:07 default/web-7d9f8c6b5d-x2x4z → default/api-5c8b7f9d4c-q8d7k:8080 refused"
                .replace("-7d9f8c6b5d-", "…")
                .replace("-5c8b7f9d4c-", "…")
        );
        let whole = line(&event("closed"), Style::default());
        assert_eq!(
            whole,
            "14:03:07 default/web-7d9f8c6b5d-x2x4z → Service default/api (api-5c8b7f9d4c-q8d7k:8080) \
             closed, 1.2 kB out, 34 kB in"
        );
    }

    #[test]
    fn reasons_of_failures_are_named() {
        let end = |event: &FlowEvent| line(event, Style::default()).rsplit(") ").next().map(str::to_owned);
        assert_eq!(end(&FlowEvent { seconds: 3.0, ..event("failed") }).as_deref(), Some("no answer"));
        assert_eq!(end(&event("failed")).as_deref(), Some("failed"));
        let refused = FlowEvent { reason: "refused".into(), retransmitted: 1, ..event("failed") };
        assert_eq!(end(&refused).as_deref(), Some("refused"));
        let repeated = Some(Repetitions { times: 2, ..Repetitions::default() });
        let reset = FlowEvent { reason: "reset".into(), repeated, ..event("closed") };
        assert_eq!(end(&reset).as_deref(), Some("reset, 1.2 kB out, 34 kB in ×3"));
        let policies = vec!["default/deny-all".to_owned()];
        let dropped = FlowEvent { reason: "policy".into(), policies, ..event("dropped") };
        assert_eq!(end(&dropped).as_deref(), Some("dropped: policy default/deny-all"));
        let (policies, rule, direction) = (vec!["guard".into()], "no-db".into(), "egress".into());
        let forbidden = FlowEvent { policies, rule, direction, ..dropped.clone() };
        assert_eq!(end(&forbidden).as_deref(), Some("dropped: policy guard (egress, rule no-db)"));
        let server = Peer { address: "10.96.0.9".into(), ..Peer::default() };
        let refused = FlowEvent { reason: "no_backend".into(), server, server_port: 80, ..event("dropped") };
        assert!(line(&refused, SHORT).ends_with("→ Service default/api:80 dropped: no_backend"));
        let itself = Peer { service: "api".into(), ..refused.server.clone() };
        let silent = FlowEvent { seconds: 3.0, server: itself, server_port: 80, ..event("failed") };
        assert!(line(&silent, SHORT).ends_with("→ Service default/api:80 no answer"));
    }

    #[test]
    fn failures_have_a_command_that_explains_them() {
        let failed = event("failed");
        let command = |event: &FlowEvent| trace_command(event).unwrap_or_default();
        let expected =
            "kubectl skep trace default/web-7d9f8c6b5d-x2x4z pod/default/api-5c8b7f9d4c-q8d7k:8080";
        assert_eq!(command(&failed), expected);
        // Without a backend, the port is that of the Service.
        let server = Peer { address: "10.96.0.9".into(), ..Peer::default() };
        let client = Peer { node: "node-1".into(), ..Peer::default() };
        let dropped =
            FlowEvent { client, server, server_port: 53, protocol: "UDP".into(), ..event("dropped") };
        assert_eq!(command(&dropped), "kubectl skep trace node/node-1 default/api:53 --protocol udp");
        let server = Peer { address: "2001:db8::1".into(), ..Peer::default() };
        let outside = FlowEvent { server, service: None, ..failed.clone() };
        assert!(command(&outside).ends_with(" [2001:db8::1]:8080"), "{}", command(&outside));
        for other in [
            event("closed"),
            FlowEvent { client: Peer::default(), ..failed.clone() },
            FlowEvent { protocol: "ICMP".into(), ..event("dropped") },
        ] {
            assert_eq!(trace_command(&other), None);
        }
    }

    #[test]
    fn names_from_the_network_cannot_control_the_terminal() {
        let query = DnsQuery { name: "a\x1b[2Jb.".into(), record: "A".into(), code: "NXDOMAIN".into() };
        let dns = FlowEvent { query: Some(query), ..event("dns") };
        assert_eq!(
            line(&dns, SHORT),
            "14:03:07 default/web-7d9f8c6b5d-x2x4z DNS NXDOMAIN a?[2Jb A in 0.4 ms"
        );
        let colored = line(&dns, Style { is_colored: true, ..SHORT });
        assert!(colored.contains("\x1b[33mDNS NXDOMAIN") && !colored.contains("\x1b[2J"), "{colored:?}");
    }

    #[test]
    fn other_sides_are_named_by_node_or_address() {
        let client = Peer { address: "2001:db8::1".into(), ..Peer::default() };
        let server = Peer { address: "10.0.0.9".into(), node: "node-1".into(), ..Peer::default() };
        let event = FlowEvent { client: client.clone(), server, service: None, ..event("opened") };
        assert!(line(&event, SHORT).contains(" 2001:db8::1 → node node-1:8080 "));
        let outside = FlowEvent { server: client, server_port: 443, ..event };
        assert!(line(&outside, SHORT).contains(" → [2001:db8::1]:443 "));
    }

    #[test]
    fn figures_have_two_digits() {
        assert_eq!([0.000_05, 0.0123, 1.26].map(duration), ["50 µs", "12 ms", "1.3 s"]);
        assert_eq!([999, 1000, 9_960_000, 3_000_000_000].map(size), ["999 B", "1.0 kB", "10 MB", "3.0 GB"]);
    }
}
