//! From segments to metrics and reports.

use skep_protocols::{Call, Code, Operation, Outcome};
use skep_reports::HttpReport;

use super::*;

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

pub(super) fn get(route: &str, code: u16, millis: Option<u64>) -> Call {
    let operation = Operation { protocol: Protocol::Http1, verb: "GET", path: Some(route.into()) };
    Call::new(operation, Code::Number(code), Outcome::of_http(code), millis.map(Duration::from_millis))
}

fn pod(name: &str) -> Arc<ServerPod> {
    let workload = Arc::new(ServerWorkload { namespace: "shop".into(), name: name.into() });
    let patterns = Patterns::parse("/orders/{id} /files/{id} /hang");
    Arc::new(ServerPod { workload, patterns, ..ServerPod::default() })
}

/// A client of the workload `web`.
struct Client {
    requests: Requests,
    pod: Option<Arc<ServerPod>>,
    port: u16,
    /// By side.
    next: [u32; 2],
    now: Duration,
}

impl Client {
    fn new() -> Self {
        Self {
            requests: Requests::default(),
            pod: Some(pod("web")),
            port: 0,
            next: [1, 1],
            now: Duration::ZERO,
        }
    }

    fn reconnect(&mut self) {
        (self.port, self.next) = (self.port.wrapping_add(1), [1, 1]);
    }

    /// A segment after some milliseconds.
    fn segment(&mut self, millis: u64, flags: u32, text: &str) -> Interest {
        self.now += Duration::from_millis(millis);
        let (side, at) = (usize::from(flags & flags::SENT != 0), self.now.as_nanos() as u64);
        let ends = Ends { peer_port: self.port, ..Ends::default() };
        let (seq, ack) = (self.next[side], self.next[1 - side]);
        self.next[side] += text.len() as u32 + u32::from(flags & flags::FIN != 0);
        let segment = Segment { at, ends, origin: 1, seq, ack, flags, ..Segment::default() };
        self.requests.read_segment(&segment, text.as_bytes(), self.pod.as_ref())
    }

    fn get(&mut self, path: &str) -> Interest {
        self.segment(0, 0, &format!("GET {path} HTTP/1.1\r\n\r\n"))
    }

    fn sums(&self) -> HttpReport {
        self.requests.by_client(self.now).pop().map(|report| report.sums).unwrap_or_default()
    }

    /// Each with its requests and waiting ones.
    fn operations(&self) -> BTreeMap<String, (u64, u64)> {
        let reports = self.requests.by_operation(self.now).into_iter();
        reports.map(|one| (one.operation, (one.sums.requests, one.sums.waiting))).collect()
    }

    fn assert_metric(&self, name: &str, rest: &str) {
        let (text, line) = (
            self.requests.metrics(self.now).into_text(),
            format!(r#"{name}{{namespace="shop",workload="web",{rest}"#),
        );
        assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
    }
}

#[test]
fn requests_are_counted_for_the_workload_of_the_server() {
    let mut client = Client::new();
    assert_eq!(client.requests.metrics(Duration::ZERO).into_text(), "");
    client.get("/orders/17?x=1");
    client.segment(20, flags::SENT, OK);
    client.pod = None;
    client.get("/");
    client.segment(20, flags::SENT, OK);
    client.requests.omit(3, 0);
    assert_eq!((client.sums().requests, client.sums().seconds), (1, 0.02));
    for (name, rest) in [
        ("requests_total", r#",code="200"} 1"#),
        ("request_duration_seconds_bucket", r#",le="0.005"} 0"#),
        ("request_duration_seconds_bucket", r#",le="0.025"} 1"#),
        ("request_duration_seconds_sum", "} 0.02"),
        ("request_duration_seconds_count", "} 1"),
    ] {
        client.assert_metric(
            &format!("skep_http_{name}"),
            &format!(r#"method="GET",route="/orders/{{id}}"{rest}"#),
        );
    }
    assert!(
        client.requests.metrics(client.now).into_text().contains("\nskep_http_omitted_messages_total 3\n")
    );
}

#[test]
fn request_waits_until_the_client_gives_up_and_is_then_unanswered_once() {
    let mut client = Client::new();
    client.get("/hang");
    client.now += Duration::from_secs(3);
    assert_eq!((client.sums().requests, client.sums().waiting, client.sums().waited_seconds), (0, 1, 3.0));
    assert_eq!(client.operations(), [("GET /hang".into(), (0, 1))].into());
    client.assert_metric("skep_calls_waiting", r#"protocol="http"} 1"#);
    client.assert_metric("skep_calls_longest_wait_seconds", r#"protocol="http"} 3"#);
    assert!(client.segment(0, flags::FIN, "").is_ignored);
    let sums = client.sums();
    assert_eq!(
        (sums.requests, sums.errors, sums.unanswered, sums.waiting, &*sums.last_error),
        (1, 1, 1, 0, "closed")
    );
    client.segment(10, flags::SENT | flags::LAST, OK);
    assert_eq!(client.sums(), sums);
    client.assert_metric("skep_http_requests_total", r#"method="GET",route="/hang",code="closed"} 1"#);
    client.assert_metric("skep_calls_waiting", r#"protocol="http"} 0"#);
}

#[test]
fn client_that_ends_its_side_at_once_gets_some_time_for_the_response() {
    let mut client = Client::new();
    for (path, end) in [("/a", Some(OK)), ("/crash", Some("")), ("/hang", None)] {
        client.reconnect();
        client.get(path);
        assert!(!client.segment(1, flags::FIN, "").is_ignored);
        end.map(|text| client.segment(5000, flags::SENT | flags::LAST, text));
    }
    client.requests.expire(client.now + HALF_CLOSED / 2, |_| true);
    assert_eq!((client.sums().requests, client.sums().unanswered, client.sums().waiting), (2, 1, 1));
    client.requests.expire(client.now + HALF_CLOSED, |_| true);
    assert_eq!((client.sums().requests, client.sums().unanswered, client.sums().waiting), (3, 2, 0));
}

#[test]
fn calls_do_not_wait_for_ever_if_the_end_was_lost_or_the_pod_is_gone() {
    let mut client = Client::new();
    client.get("/");
    let waiting = |client: &Client, now| client.requests.by_client(now).len();
    assert_eq!([SILENT_AFTER_LOSS, SILENT].map(|now| waiting(&client, now)), [1, 0]);
    client.requests.omit(0, 1);
    assert_eq!([Duration::ZERO, SILENT_AFTER_LOSS].map(|now| waiting(&client, now)), [1, 0]);
    client.requests.expire(Duration::ZERO, |_| false);
    assert_eq!(waiting(&client, Duration::ZERO), 0);
}

#[test]
fn blocked_worker_is_not_waiting_not_timed_and_no_error() {
    let (mut client, pop) = (Client::new(), "*3\r\n$5\r\nBRPOP\r\n$1\r\na\r\n$1\r\n5\r\n");
    client.segment(0, 0, pop);
    client.segment(5000, flags::SENT, "*-1\r\n");
    client.segment(0, 0, pop);
    assert_eq!(client.operations(), [("BRPOP".into(), (1, 0))].into());
    client.segment(3000, flags::FIN, "");
    client.segment(0, flags::SENT | flags::LAST, "");
    let sums = client.sums();
    assert_eq!((sums.requests, sums.errors, sums.unanswered, sums.timed), (2, 0, 0, 0));
}

#[test]
fn pod_may_count_only_http1_and_declare_its_routes() {
    let patterns = Patterns::parse("/products/{name}");
    let pod = ServerPod { is_http1_only: true, patterns, ..ServerPod::default() };
    let mut client = Client { pod: Some(Arc::new(pod)), ..Client::new() };
    client.segment(0, 0, "PING\r\nPING\r\n");
    client.segment(0, flags::SENT, "+PONG\r\n");
    assert_eq!(client.requests.metrics(client.now).into_text(), "");
    client.reconnect();
    client.get("/products/hat");
    client.segment(0, flags::SENT, OK);
    client.get("/products/cap");
    assert_eq!(client.operations(), [("GET /products/{name}".into(), (1, 1))].into());
}

#[test]
fn programs_learn_which_bytes_are_needed() {
    let mut client = Client::new();
    let http1 = Interest { is_http1: true, ..Interest::default() };
    assert_eq!(client.get("/"), http1);
    let interest = client.segment(0, flags::SENT, "HTTP/1.1 200 OK\r\nContent-Length: 5000\r\n\r\nab");
    client.next[1] += 4998;
    assert_eq!(interest, Interest { skip_until: [None, Some(client.next[1])], ..http1 });
    assert_eq!(client.get("/"), http1);
    assert_eq!(client.get("/"), Interest { needs_all: true, ..http1 });
}

#[test]
fn memory_for_connections_is_limited() {
    let mut client = Client::new();
    for _ in 0..u16::MAX {
        client.reconnect();
        client.segment(0, 0, "GET / HTTP/1.1\r\n");
    }
    let weight: usize = client.requests.connections.values().map(|one| one.connection.weight()).sum();
    assert!(weight <= MEMORY && client.sums().waiting < u16::MAX.into(), "{weight}");
    client.segment(0, flags::SENT, OK);
    assert_eq!(client.sums().requests, 1, "the newest one is kept");
}

#[test]
fn connections_with_the_same_ports_are_told_apart_and_counted_by_verb() {
    let (mut requests, cache) = (Requests::default(), pod("cache"));
    let mut read = |origin: u32, flags: u32, (seq, ack): (u32, u32), at: u64, bytes: &[u8]| {
        !requests
            .read_segment(&Segment { origin, flags, seq, ack, at, ..Segment::default() }, bytes, Some(&cache))
            .is_ignored
    };
    for origin in [5000, 100] {
        assert!(read(origin, 0, (origin, 1), 0, b"PING\r\nPING\r\nGET\r\n"));
        assert!(read(origin, flags::SENT, (1, origin + 17), 300_000, b"+PONG\r\n+PONG\r\n-ERR a\r\n"));
    }
    assert!(read(100, flags::SENT | flags::LAST, (33, 117), 0, b""));
    assert!(read(200, flags::LAST, (200, 1), 0, b"\x16\x03\x01\x02\0\x01"));
    assert!(!read(300, 0, (300, 1), 0, b"something else"));
    let (text, labels) =
        (requests.metrics(Duration::ZERO).into_text(), r#"namespace="shop",workload="cache""#);
    for line in [
        format!(r#"skep_calls_total{{{labels},protocol="redis",method="PING",code="OK",result="ok"}} 4"#),
        format!(r#"skep_calls_total{{{labels},protocol="redis",method="GET",code="ERR",result="error"}} 2"#),
        format!(
            r#"skep_call_duration_seconds_bucket{{{labels},protocol="redis",method="PING",le="0.00025"}} 0"#
        ),
        format!(
            r#"skep_call_duration_seconds_bucket{{{labels},protocol="redis",method="PING",le="0.0005"}} 4"#
        ),
        format!("skep_call_missed_bytes_total{{{labels}}} 10"),
        format!(r#"skep_call_unread_connections_total{{{labels},reason="encrypted"}} 1"#),
        format!(r#"skep_call_unread_connections_total{{{labels},reason="unsupported"}} 1"#),
    ] {
        assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
    }
    let mut clients: Vec<_> = requests
        .by_client(Duration::ZERO)
        .into_iter()
        .map(|one| (one.protocol, one.sums.requests, one.sums.errors))
        .collect();
    clients.sort();
    assert_eq!(clients, [("encrypted".to_owned(), 0, 0), ("redis".to_owned(), 6, 2)]);
    requests.expire(Duration::ZERO, |_| true);
    assert_eq!(requests.connections.values().count(), 0);
}

#[test]
fn truncated_response_is_one_request_and_an_error_unless_the_client_has_left() {
    let mut client = Client::new();
    for has_left in [true, false] {
        client.reconnect();
        client.get("/files/17");
        client.segment(1, flags::SENT, "HTTP/1.1 200 OK\r\nContent-Length: 10000\r\n\r\n");
        client.next[1] += 1000;
        assert_eq!(client.sums().errors, 0);
        if has_left {
            client.segment(1, flags::FIN, "");
        }
        client.segment(1, flags::SENT | flags::LAST, "");
    }
    let sums = client.sums();
    assert_eq!((sums.requests, sums.errors, sums.unanswered, &*sums.last_error), (2, 1, 0, "truncated"));
    assert_eq!(client.requests.by_operation(client.now)[0].sums.errors, 1);
    client.assert_metric("skep_http_requests_total", r#"method="GET",route="/files/{id}",code="200"} 2"#);
    client.assert_metric("skep_http_truncated_responses_total", r#"method="GET",route="/files/{id}"} 1"#);
}

#[test]
fn request_from_before_the_start_of_the_agent_is_counted_with_its_response() {
    let mut client = Client { next: [80, 1], ..Client::new() };
    client.segment(0, flags::SENT, OK);
    assert_eq!((client.sums().requests, client.sums().timed), (1, 0));
    client.assert_metric("skep_http_requests_total", r#"method="unknown",route="unknown",code="200"} 1"#);
}

#[test]
fn a_route_becomes_a_label_only_when_several_connections_have_asked_for_it() {
    let mut client = Client::new();
    let mut ask = |paths: &[&str]| {
        client.reconnect();
        for path in paths {
            client.get(path);
            client.segment(1, flags::SENT, OK);
        }
        client.requests.metrics(client.now).into_text()
    };
    ask(&["/users/alice", "/users/alice", "/users/alice", "/carts/17"]);
    let text = ask(&["/users/alice", "/carts/18", "/"]);
    assert!(!text.contains("alice") && !text.contains("carts"), "{text}");
    assert!(!ask(&["/carts/19", "/carts/20"]).contains("alice"));
    for (route, count) in [("other", 6), ("/carts/{id}", 2), ("/", 1)] {
        let rest = format!(r#"method="GET",route="{route}",code="200"}} {count}"#);
        client.assert_metric("skep_http_requests_total", &rest);
    }
    assert_eq!(client.operations()["GET /carts/{id}"], (4, 0), "reports have all calls under their route");
}
