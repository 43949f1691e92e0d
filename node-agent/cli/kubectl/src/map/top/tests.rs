//! From timelines to the table.

use super::*;
use crate::Flags;
use crate::map::history::History;
use crate::map::history::tests::{answer, history, pod, subject};
use clap::Parser as _;
use serde_json::json;
use skep_reports::{Figures, FlowHistory, Measure, Peer, ServiceName, Subject};

fn options(flags: &str) -> Options {
    let flags = Flags::try_parse_from(["x", "top"].into_iter().chain(flags.split_whitespace())).unwrap();
    let crate::Command::Top(options) = flags.command else { panic!("another command") };
    options
}

fn table(history: &History, options: &Options) -> Table {
    let period = options.period.period(Timestamp::now()).unwrap();
    Table::of(history, period.map_or(RECENT, |period| period.seconds), options)
}

fn text(history: &History, flags: &str) -> String {
    let options = options(flags);
    table(history, &options).text(&options, (24, WIDTH))
}

/// One node with these figures in ten seconds, on which the pods of the client `web` are counted.
fn node(all: Vec<(Subject, Figures)>) -> History {
    history([answer(&[(10.0, 0.0)], all, &["web-1"])])
}

fn calls(count: u64, errors: u64, seconds: f64) -> Figures {
    Figures { count, errors, timed: count, seconds: count as f64 * seconds, ..Figures::default() }
}

/// The lines about the servers, with single spaces.
fn lines(history: &History, flags: &str) -> Vec<String> {
    let text = text(history, flags);
    let lines = text.lines().skip(1).take_while(|line| !line.starts_with("shop/web"));
    lines.map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
}

#[test]
fn bytes_of_connections_that_are_not_counted_are_not_zero() {
    let client = Peer { address: "192.0.2.1".into(), node: "n0".into(), ..Peer::default() };
    let from_node =
        |measure, protocol| Subject { client: client.clone(), ..subject(measure, pod("api-1"), protocol) };
    let served = (from_node(Measure::Calls, "http"), calls(10, 0, 0.002));
    let direct = node(vec![served.clone()]);
    assert_eq!(lines(&direct, ""), ["shop/api http 1.0/s 0.0% 2.0ms ? ?"]);
    assert!(text(&direct, "").contains("only through a Service"));
    let bytes = Figures { sent_bytes: 500, ..Figures::default() };
    let by_service = node(vec![served, (from_node(Measure::Connections, "TCP"), bytes)]);
    assert_eq!(lines(&by_service, ""), ["shop/api http 1.0/s 0.0% 2.0ms 50B 0B"]);
}

#[test]
fn servers_have_requests_and_both_sides_have_bytes() {
    let bytes = Figures { sent_bytes: 5000, received_bytes: 25_000_000, ..Figures::default() };
    let all = vec![
        (subject(Measure::Calls, pod("db-1"), "postgresql"), calls(12_000, 300, 0.00025)),
        (subject(Measure::Connections, pod("db-1"), "TCP"), bytes),
    ];
    let history = history([answer(&[(10.0, 0.0)], all, &[])]);
    let expected = "\
WORKLOAD  PROTOCOL       RATE  ERRORS LATENCY   IN/S  OUT/S
shop/db   postgresql   1.2k/s    2.5%   250µs   500B  2.5MB
shop/web  not counted       -       -       -  2.5MB   500B
To count: `kubectl annotate namespace NAME skep.dev/request-metrics=true`
";
    assert_eq!(text(&history, ""), expected);
    let row = &json!(table(&history, &options("")))["workloads"][0];
    let released = json!({"namespace": "shop", "workload": "db", "protocols": ["postgresql"], "requests": 1200.0,
        "errors": 30.0, "requestSeconds": 0.00025, "receivedBytes": 500.0, "sentBytes": 2_500_000.0});
    for (field, value) in released.as_object().unwrap() {
        assert_eq!(&row[field], value, "{field}");
    }
}

#[test]
fn unknown_results_are_no_successes() {
    for (errors, unknown, expected) in [(0, 100, "?"), (12, 50, ">=12.0%"), (0, 0, "0.0%")] {
        let figures = Figures { unknown, ..calls(100, errors, 0.002) };
        let history = node(vec![(subject(Measure::Calls, pod("api-1"), "grpc"), figures)]);
        assert_eq!(lines(&history, ""), [format!("shop/api grpc 10/s {expected} 2.0ms 0B 0B")]);
    }
}

#[test]
fn a_server_that_answers_nothing_has_waiting_and_unanswered_calls() {
    let figures = Figures { waiting: 30, waited_seconds: 18.0, ..Figures::default() };
    let of = |figures| lines(&node(vec![(subject(Measure::Calls, pod("api-1"), "http"), figures)]), "");
    assert_eq!(of(figures), ["shop/api http 0/s - - 0B 0B", "! 30 waiting, the oldest for 18s"]);
    let figures = Figures { count: 60, errors: 60, unanswered: 60, ..Figures::default() };
    assert_eq!(of(figures), ["shop/api http 6.0/s 100% - 0B 0B", "! 100% unanswered"]);
}

#[test]
fn encrypted_and_outside_servers_have_turns_with_a_time_only_if_it_is_valid() {
    let turns = Figures { durations: vec![(100, 80), (400_000, 200)].into(), ..calls(280, 0, 0.29) };
    let outside = Peer { address: "192.0.2.1".into(), domain: "pay.example".into(), ..Peer::default() };
    let history = node(vec![
        (subject(Measure::Calls, pod("db-1"), "encrypted"), Figures::default()),
        (subject(Measure::Calls, pod("db-1"), "postgresql"), calls(1, 0, 0.002)),
        (subject(Measure::ServerTurns, pod("db-1"), ""), turns.clone()),
        (subject(Measure::ClientTurns, pod("db-1"), ""), turns),
        (
            subject(Measure::ClientTurns, outside, ""),
            Figures { count: 50, irregular: 45, ..calls(5, 0, 0.1) },
        ),
    ]);
    let expected = [
        "shop/db TCP turns 28/s ? 393ms 0B 0B",
        "postgresql 0.1/s 0.0% 2.0ms",
        "pay.example:80 TCP turns 5.0/s ? - 0B 0B",
    ];
    assert_eq!(lines(&history, "-n shop"), expected);
    assert_eq!(lines(&history, "-n other"), ["No workload of these namespaces has traffic."]);
}

#[test]
fn a_bad_pod_and_a_bad_route_are_named() {
    let failing = Figures { last_error: "500".into(), ..calls(10, 10, 0.001) };
    let route = |pod, name: &str| Subject { name: name.into(), ..subject(Measure::Operations, pod, "http") };
    let history = node(vec![
        (subject(Measure::Calls, pod("api-1"), "http"), calls(30, 0, 0.001)),
        (subject(Measure::Calls, pod("api-2"), "http"), failing.clone()),
        (route(pod("api-1"), "GET /"), calls(30, 0, 0.001)),
        (route(pod("api-2"), "POST /pay"), failing),
    ]);
    let first = |flags: &str| lines(&history, &format!("--sort-by errors {flags}"))[..2].join(" ");
    assert_eq!(first(""), "shop/api http 4.0/s 25.0% 1.0ms 0B 0B ! last error 500");
    assert_eq!(first("--pods"), "shop/api-2 http 1.0/s 100% 1.0ms 0B 0B ! last error 500");
    assert_eq!(first("--routes"), "shop/api POST /pay 1.0/s 100% 1.0ms ! last error 500");
    assert_eq!(first("--pods --routes"), "shop/api-2 POST /pay 1.0/s 100% 1.0ms ! last error 500");
    assert_eq!(lines(&history, "--routes").len(), 3);
}

#[test]
fn failed_connections_and_a_lossy_network_are_told() {
    let service = Some(ServiceName { namespace: "shop".into(), name: "gone".into() });
    let connections = subject(Measure::Connections, pod("api-1"), "TCP");
    let history = node(vec![
        (subject(Measure::Calls, pod("api-1"), "http"), calls(100, 0, 0.003)),
        (subject(Measure::ClientTurns, pod("api-1"), ""), calls(100, 0, 0.252)),
        (connections.clone(), Figures { segments: 500, ..calls(20, 0, 0.0) }),
        (connections.clone(), Figures { retransmitted: 100, ..Figures::default() }),
        (Subject { service, server: Peer::default(), ..connections }, calls(20, 20, 0.0)),
    ]);
    let text = text(&history, "");
    for expected in [
        "  ! clients wait 252ms; 20.0% of segments retransmitted\n",
        "\nService shop/gone ",
        "  ! connections without an endpoint (2.0/s)\n",
        "  ! 50.0% of its own connections fail (2.0/s)\n",
    ] {
        assert!(text.contains(expected), "{expected} in {text}");
    }
}

#[test]
fn since_tells_what_the_nodes_cannot() {
    // An agent that was just asked answers with its last reading.
    assert!(history([answer(&[(12.0, 1.4)], Vec::new(), &[])]).past.gaps(RECENT).is_empty());
    let all = vec![(subject(Measure::Calls, pod("api-1"), "http"), calls(900, 90, 0.001))];
    let mut young = answer(&[(180.0, 0.0)], Vec::new(), &[]);
    young.timeline.as_mut().unwrap().intervals[0].omitted = 1;
    let history = history([answer(&[(1800.0, 900.0)], all, &[]), young, FlowHistory::default()]);
    let text = lines(&history, "--since 30m").join(" ");
    for expected in [
        "shop/api http 1.0/s 10.0%",
        "n1 has only the last 3m0s of this period",
        "n1 has omitted figures",
        "node n2: its agent has sent no figures",
    ] {
        assert!(text.contains(expected), "{expected} in {text}");
    }
}

#[test]
fn any_names_and_numbers_fit_the_terminal() {
    let odd = "\x1b[2J\nü".repeat(50);
    let all = (1..=300).flat_map(|number| {
        let server = if number == 299 { pod(&odd) } else { pod(&format!("db{number}")) };
        let figures = Figures { unknown: 1, ..calls(12_000 * number, 300, 0.1) };
        [(Measure::Calls, "postgresql"), (Measure::Calls, "redis"), (Measure::Operations, "redis")].map(
            |(measure, protocol)| {
                (Subject { name: odd.clone(), ..subject(measure, server.clone(), protocol) }, figures.clone())
            },
        )
    });
    let history = node(all.collect());
    for (flags, height) in [("", 24), ("", 1000), ("--pods --routes", 24)] {
        let options = options(flags);
        let text = table(&history, &options).text(&options, (height, WIDTH));
        assert!(
            text.lines().count() < height && text.lines().all(|line| line.chars().count() <= WIDTH),
            "{text}"
        );
        assert!(text.lines().nth(1).unwrap().starts_with("shop/db300 ") && !text.contains('\x1b'), "{text}");
        assert_eq!(text.contains(" postgresql+1 "), !options.routes, "{text}");
        assert_eq!(text.contains(" of them with failures"), height == 24, "{text}");
    }
}

#[test]
fn counts_are_exact_and_name_their_period() {
    let connections = Figures { count: 4, errors: 1, sent_bytes: 90_000_000_000_001, ..Figures::default() };
    let all = vec![
        (subject(Measure::Calls, pod("db-1"), "http"), calls(123_456_789, 7, 0.001)),
        (subject(Measure::Connections, pod("db-1"), "TCP"), connections),
    ];
    let history = history([answer(&[(604_800.0, 300.0), (300.0, 0.0)], all, &[])]);
    let flags = "--since 7d --counts";
    assert_eq!(
        lines(&history, flags),
        ["shop/db http 246913578 14 1.0ms 180TB 0B 6", "! 25.0% of connections to it fail (2)"]
    );
    assert!(text(&history, flags).contains("Counts from 2025-12-25 01:00:00 to 2026-01-01 01:00:00 UTC."));
    let json = json!(table(&history, &options(flags)));
    assert_eq!(
        json!([json["until"], json["workloads"][0]["receivedBytes"]]),
        json!(["2026-01-01T01:00:00Z", 180_000_000_000_002.0])
    );
}

#[test]
fn errors_of_earlier_requests_do_not_exceed_all_requests() {
    for count in [0, 10] {
        let history = node(vec![(subject(Measure::Calls, pod("db-1"), "http"), calls(count, 20, 0.001))]);
        let row = &table(&history, &options("")).workloads[0].work;
        assert_eq!((row.requests, row.errors), (2.0, 2.0));
    }
}
