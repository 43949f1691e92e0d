use super::names::tests::{cluster, delete_pod, replace_pod};
use super::source::EventReader;
use super::*;
use futures::StreamExt;
use http_body_util::BodyExt;
use hyper::StatusCode;
use serde_json::json;
use skep_abi::{DropReason, Edge, EdgeKey, Event, EventKind, proto};
use skep_agent_common::plain_http;
use skep_dataplane::{AttachedPod, Error, OpenConnection, PodAttachment, Result};
use skep_reports::{CallReport, FlowHistory, HistoryQuery, Measure, UnreachablePeer};
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// Records in memory. A byte in the socket for each makes it readable.
struct Records {
    unread: Mutex<VecDeque<Event>>,
    omitted: AtomicU64,
    sender: UnixStream,
    receiver: UnixStream,
}

struct Reader(Arc<Records>);

impl AsFd for Reader {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.receiver.as_fd()
    }
}

impl EventReader for Reader {
    fn read(&mut self, each: &mut dyn FnMut(Event)) -> Result<()> {
        while (&self.0.receiver).read_exact(&mut [0]).is_ok() {
            each(self.0.unread.lock().pop_front().unwrap());
        }
        Ok(())
    }

    fn take_omitted(&mut self) -> Result<u64> {
        Ok(self.0.omitted.swap(0, Ordering::SeqCst))
    }

    fn take_packets(&mut self) -> Vec<skep_abi::capture::DroppedPacket> {
        Vec::new()
    }
}

/// A dataplane whose maps are in memory.
struct Maps {
    edges: Mutex<Vec<(EdgeKey, Edge)>>,
    /// None if sockets cannot be read.
    open: Mutex<Option<Vec<OpenConnection>>>,
    nodes: Mutex<BTreeSet<IpAddr>>,
    readings: AtomicUsize,
    records: Arc<Records>,
    is_watched: AtomicBool,
    is_broken: AtomicBool,
}

impl ConnectionSource for Maps {
    fn edges(&self) -> Result<Vec<(EdgeKey, Edge)>> {
        self.readings.fetch_add(1, Ordering::SeqCst);
        Ok(self.edges.lock().clone())
    }

    fn open_connections(&self, _: &[(EdgeKey, Edge)]) -> Result<Vec<OpenConnection>> {
        self.open.lock().clone().ok_or_else(|| Error::Invalid("no sockets".to_owned()))
    }

    fn knows_namespaces(&self) -> Result<bool> {
        Ok(true)
    }

    fn forget_edges(&self, edges: &[EdgeKey]) -> Result<()> {
        self.edges.lock().retain(|(key, _)| !edges.contains(key));
        Ok(())
    }

    fn sync_nodes(&self, addresses: &BTreeSet<IpAddr>) -> Result<usize> {
        *self.nodes.lock() = addresses.clone();
        Ok(addresses.len())
    }

    fn service_name(&self, id: u32) -> Option<String> {
        (id == 7).then(|| "shop/front".to_owned())
    }

    fn list_attached(&self) -> Result<Vec<AttachedPod>> {
        let addresses = vec![IpAddr::from([10, 244, 0, 5])];
        let (uid, namespace, name) = ("u".into(), "shop".into(), "db-0".into());
        let pod = PodAttachment { ifindex: 3, addresses, uid, namespace, name };
        Ok(vec![AttachedPod { pod, attached: true }])
    }

    fn watch_events(&self, watched: bool) -> Result<()> {
        self.is_watched.store(watched, Ordering::SeqCst);
        Ok(())
    }

    fn events(&self) -> Result<Box<dyn EventReader>> {
        if self.is_broken.load(Ordering::SeqCst) {
            return Err(Error::Invalid("no buffer".to_owned()));
        }
        Ok(Box::new(Reader(self.records.clone())))
    }
}

impl Maps {
    fn write(&self, record: Event) {
        self.records.unread.lock().push_back(record);
        (&self.records.sender).write_all(&[0]).unwrap();
    }

    async fn until_watched(&self, watched: bool) {
        skep_testing::wait::until("the watch has begun or ended", async || {
            self.is_watched.load(Ordering::SeqCst) == watched
        })
        .await;
    }
}

/// The HTTP requests of one client.
struct OneClient;

impl RequestSource for OneClient {
    fn report(&self, _: Duration) -> TrafficReport {
        let client = Peer { address: "10.244.1.7".into(), ..Peer::default() };
        let calls = vec![CallReport {
            protocol: CallReport::HTTP.into(),
            sums: skep_reports::HttpReport { client, ..Default::default() },
        }];
        TrafficReport { calls, ..TrafficReport::default() }
    }

    fn take_server_names(&self) -> Vec<OutsideName> {
        Vec::new()
    }

    fn expire(&self, _: Duration) {}
}

/// An agent that knows the cluster, with a DNS server at an address.
fn start(dns: Option<SocketAddr>) -> (Arc<Maps>, Traffic) {
    let (sender, receiver) = UnixStream::pair().unwrap();
    receiver.set_nonblocking(true).unwrap();
    let maps = Arc::new(Maps {
        edges: Mutex::default(),
        open: Mutex::new(Some(Vec::new())),
        nodes: Mutex::default(),
        readings: AtomicUsize::default(),
        records: Arc::new(Records {
            unread: Mutex::default(),
            omitted: AtomicU64::default(),
            sender,
            receiver,
        }),
        is_watched: AtomicBool::default(),
        is_broken: AtomicBool::default(),
    });
    let policies: PolicyNames = Box::new(|interface, direction, connection, _| Refusal {
        policies: vec![format!("shop/{}-{}", interface.ifindex, direction.name())],
        rule: connection.map(|connection| connection.pod.to_string()).unwrap_or_default(),
    });
    let settings = Settings {
        node: "n1".to_owned(),
        pods: Vec::new().into(),
        dns,
        policies,
        requests: Arc::new(OneClient),
        data_dir: "/nonexistent".into(),
        gateways: Arc::new(Vec::new),
        throttling: None,
    };
    let shared = Shared::new(settings, maps.clone(), AgentStatus::default());
    *shared.names.lock() = cluster();
    (maps, Traffic(Arc::new(shared)))
}

fn record(kind: EventKind, client_port: u16) -> Event {
    let edge = EdgeKey {
        client: IpAddr::from([10, 244, 0, 5]).into(),
        server: IpAddr::from([10, 244, 1, 7]).into(),
        service: 7,
        port: 80_u16.to_be(),
        proto: proto::TCP,
        pad: 0,
    };
    Event { edge, client_port: client_port.to_be(), kind: kind as u8, ifindex: 3, ..Event::default() }
}

fn event(line: Option<bytes::Bytes>) -> FlowEvent {
    serde_json::from_slice(&line.unwrap()).unwrap()
}

#[tokio::test]
async fn all_connections_are_reported_while_somebody_listens() {
    let (maps, traffic) = start(None);
    tokio::spawn(traffic.0.clone().publish());
    let mut lines = Box::pin(traffic.0.flows.listen(None).unwrap());
    maps.until_watched(true).await;
    maps.write(record(EventKind::Opened, 2));
    let opened = event(lines.next().await);
    assert_eq!((opened.client_port, opened.kind.as_str(), opened.node.as_str()), (2, "opened", "n1"));
    assert_eq!((opened.client.pod.as_str(), opened.server.workload.as_str()), ("db-0", "api"));
    assert_eq!(opened.service.unwrap().name, "front");

    maps.write(Event { reason: DropReason::Policy as u8, ..record(EventKind::Dropped, 3) });
    let dropped = event(lines.next().await);
    assert_eq!((dropped.reason.as_str(), dropped.policies), ("policy", vec!["shop/3-egress".to_owned()]));
    assert_eq!((dropped.direction.as_str(), dropped.rule), ("egress", dropped.client.address));
    drop(lines);
    maps.until_watched(false).await;
}

#[tokio::test]
async fn listeners_are_told_what_the_programs_omitted() {
    let (maps, traffic) = start(None);
    maps.records.omitted.store(5, Ordering::SeqCst);
    tokio::spawn(traffic.0.clone().publish());
    let omission = event(Box::pin(traffic.0.flows.listen(None).unwrap()).next().await);
    assert_eq!((omission.kind.as_str(), omission.omitted), ("omitted", 5));
}

#[tokio::test]
async fn listeners_learn_why_there_are_no_events() {
    let (maps, traffic) = start(None);
    maps.is_broken.store(true, Ordering::SeqCst);
    tokio::spawn(traffic.0.clone().publish());
    let response = traffic.flows("", None).await;
    assert_eq!(response.status(), StatusCode::OK);
    assert!(response.into_body().collect().await.unwrap().to_bytes().is_empty());
    let response = traffic.flows("", None).await;
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    let text = response.into_body().collect().await.unwrap().to_bytes();
    assert!(String::from_utf8_lossy(&text).contains("no buffer"), "{text:?}");
}

/// A DNS server that knows one client, which has asked once.
async fn dns_server() -> SocketAddr {
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let clients = r#"[{"client": {"address": "10.244.0.5"}, "responses": {"NXDOMAIN": 2}}]"#;
    let query = r#"{"kind": "dns", "client": {"address": "10.244.0.5"}, "query": {"name": "a"}}"#;
    let respond = move |path: String| async move {
        if path == "/clients" {
            return plain_http::answer(StatusCode::OK, "application/json", clients.to_owned());
        }
        if path == "/failures" {
            let failure = json!([{"at": Timestamp::now().to_string(), "kind": "dns", "client": {"address": "10.244.0.5"}}]);
            return plain_http::answer(StatusCode::OK, "application/json", failure.to_string());
        }
        let line = bytes::Bytes::from(format!("{query}\n"));
        let lines = futures::stream::iter([line]).chain(futures::stream::pending());
        plain_http::stream("application/x-ndjson", lines)
    };
    tokio::spawn(plain_http::serve(listener, respond));
    address
}

#[tokio::test]
async fn failures_are_kept_without_a_listener_and_with_the_names_of_their_time() {
    let (maps, traffic) = start(Some(dns_server().await));
    let at = read_clocks().unwrap().monotonic.as_nanos() as u64;
    maps.records.omitted.store(5, Ordering::SeqCst);
    tokio::spawn(traffic.0.clone().publish());
    let kept = || {
        traffic
            .0
            .past
            .answer(&HistoryQuery { since: 600, ..Default::default() }, None, Timestamp::now())
            .events
            .len()
    };
    let until_kept = async |events: usize| {
        skep_testing::wait::until("the events are kept", async || kept() >= events).await;
    };
    // The first batch has the omissions; the next one needs a wake-up.
    until_kept(1).await;
    maps.write(Event { at, ..record(EventKind::Opened, 1) });
    for port in [2, 3] {
        maps.write(Event { at, reason: DropReason::Policy as u8, ..record(EventKind::Dropped, port) });
    }
    maps.write(Event { at, ..record(EventKind::Failed, 4) });
    until_kept(3).await;
    assert!(!maps.is_watched.load(Ordering::SeqCst));
    replace_pod(&mut traffic.0.names.lock(), "db-1");
    let body = traffic.flows("since=600", None).await.into_body().collect().await.unwrap().to_bytes();
    let history: FlowHistory = serde_json::from_slice(&body).unwrap();
    let text = |e: &FlowEvent| format!("{} {} {} {} {}", e.node, e.kind, e.client.pod, e.times(), e.omitted);
    let expected = ["n1 dropped db-0 2 0", "n1 failed db-0 1 0", "n1 dns db-1 1 0", "n1 omitted  1 5"];
    assert_eq!(history.events.iter().map(text).collect::<Vec<_>>(), expected);

    *traffic.0.readings.lock() = Some(Readings::default());
    assert_eq!(
        traffic.0.report(Vec::new(), Vec::new(), Duration::ZERO).unwrap().refusals[0].policies,
        ["shop/3-egress"]
    );
    for wrong in ["since=", "since=10m", "since=-1", "since=1&step=x", "since=99999999999999999999"] {
        assert_eq!(traffic.flows(wrong, None).await.status(), StatusCode::BAD_REQUEST, "{wrong}");
    }
}

#[tokio::test]
async fn queries_are_events_of_the_pods_that_asked() {
    let (_maps, traffic) = start(Some(dns_server().await));
    tokio::spawn(traffic.0.clone().publish());
    let query = event(Box::pin(traffic.0.flows.listen(None).unwrap()).next().await);
    assert_eq!((query.kind.as_str(), query.client.pod.as_str()), ("dns", "db-0"));
    assert_eq!((query.server.node.as_str(), query.query.unwrap().name.as_str()), ("n1", "a"));
}

#[tokio::test]
async fn report_has_edges_and_dns_clients_with_names() {
    let (maps, traffic) = start(Some(dns_server().await));
    let response = traffic.edges(None).await;
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE, "the cluster's objects are not known yet");
    assert_eq!(traffic.metrics().into_text(), "");
    *traffic.0.readings.lock() = Some(Readings::default());
    let key = record(EventKind::Opened, 1).edge;
    maps.edges.lock().push((key, Edge { opened: 3, ..Edge::default() }));
    let lost = UnreachablePeer { excluded_since: Some(String::new()), ..UnreachablePeer::default() };
    traffic.0.status.set_unreachable(vec![UnreachablePeer::default(), lost.clone()]);
    let response = traffic.edges(None).await;
    assert_eq!(response.status(), StatusCode::OK);
    let body = response.into_body().collect().await.unwrap().to_bytes();
    let report: TrafficReport = serde_json::from_slice(&body).unwrap();
    assert_eq!((report.node.as_str(), report.edges.len(), report.dns.len()), ("n1", 1, 1));
    assert_eq!(report.excluded, [lost]);
    assert_eq!((report.edges[0].opened, report.edges[0].client.pod.as_str()), (3, "db-0"));
    assert_eq!((&*report.dns[0].client.pod, &*report.http[0].client.workload), ("db-0", "api"));
    assert!(maps.nodes.lock().contains(&IpAddr::from([192, 0, 2, 1])), "the programs know the other nodes");
}

#[tokio::test]
async fn metrics_have_the_dns_responses_of_deleted_pods() {
    let (_maps, traffic) = start(Some(dns_server().await));
    *traffic.0.readings.lock() = Some(Readings::default());
    traffic.0.read_all(Some(Vec::new()), Duration::ZERO).unwrap();
    delete_pod(&mut traffic.0.names.lock());
    // Somebody reads the connections before the responses are read.
    traffic.0.read(Duration::ZERO, |_| ()).unwrap();
    traffic.0.read_all(traffic.0.dns.clients().await, Duration::ZERO).unwrap();
    let expected = r#"skep_edge_dns_responses_total{client_namespace="shop",client="db",rcode="NXDOMAIN"} 2"#;
    let metrics = traffic.metrics().into_text();
    assert!(metrics.lines().any(|line| line == expected), "{metrics}");
    assert_eq!(traffic.0.names.lock().peer(IpAddr::from([10, 244, 0, 5])).pod, "");
}

#[test]
fn an_agent_that_starts_counts_only_what_is_new_on_open_connections() {
    let (maps, traffic) = start(None);
    let key = record(EventKind::Opened, 1).edge;
    let open = |sent| Some(vec![OpenConnection { cookie: 1, edge: key, sent, ..OpenConnection::default() }]);
    let set = |edge, connections| {
        *maps.edges.lock() = vec![(key, edge)];
        *maps.open.lock() = connections;
    };
    let opened = Edge { opened: 1, ..Edge::default() };
    set(opened, open(1000));
    *traffic.0.readings.lock() = Some(traffic.0.first_readings());
    let sent = || {
        let read = |readings: &Readings| {
            let sums = readings.sums.list().first().map_or(0, |(_, sums)| sums.sent_bytes);
            (readings.edges.reports(Duration::ZERO)[0].sent_bytes, sums)
        };
        traffic.0.read(Duration::ZERO, read).unwrap()
    };
    assert_eq!(sent(), (1000, 0));
    set(opened, open(1200));
    assert_eq!(sent(), (1200, 200));
    set(Edge { closed: 1, sent: 1250, ..opened }, Some(Vec::new()));
    assert_eq!(sent(), (1250, 250));
}

#[test]
fn edges_are_read_without_sockets() {
    let (maps, traffic) = start(None);
    *traffic.0.readings.lock() = Some(Readings::default());
    *maps.open.lock() = None;
    maps.edges.lock().push((record(EventKind::Opened, 1).edge, Edge { opened: 3, ..Edge::default() }));
    let error = traffic.0.read_all(None, Duration::ZERO).unwrap_err();
    assert_eq!(format!("{error:#}"), "cannot read the traffic of open connections: no sockets");
    let opened = |readings: &Readings| readings.edges.reports(Duration::ZERO)[0].opened;
    assert_eq!(traffic.0.read(Duration::MAX, opened).unwrap(), 3);
}

#[tokio::test]
async fn several_readers_share_a_response() {
    let (maps, traffic) = start(None);
    *traffic.0.readings.lock() = Some(Readings::default());
    let first = traffic.0.clone().encoded_report(Duration::MAX).await.unwrap();
    maps.edges.lock().push((record(EventKind::Opened, 1).edge, Edge { opened: 3, ..Edge::default() }));
    assert_eq!(traffic.0.clone().encoded_report(Duration::MAX).await.unwrap(), first);
    assert_eq!(maps.readings.load(Ordering::SeqCst), 1);
    assert_ne!(traffic.0.clone().encoded_report(Duration::ZERO).await.unwrap(), first);
}

#[test]
fn several_readers_share_a_reading() {
    let (maps, traffic) = start(None);
    *traffic.0.readings.lock() = Some(Readings::default());
    for _ in 0..3 {
        traffic.0.read(Duration::MAX, |_| ()).unwrap();
    }
    assert_eq!(maps.readings.load(Ordering::SeqCst), 1);
    traffic.0.read(Duration::ZERO, |_| ()).unwrap();
    assert_eq!(maps.readings.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn past_figures_have_names_and_come_only_on_request() {
    let (maps, traffic) = start(None);
    *traffic.0.readings.lock() = Some(Readings::default());
    for failed in [4, 7] {
        *maps.edges.lock() = vec![(record(EventKind::Opened, 1).edge, Edge { failed, ..Edge::default() })];
        traffic.0.keep_figures(Duration::ZERO).await.unwrap();
    }
    let timeline = async |query| {
        let body = traffic.flows(query, None).await.into_body().collect().await.unwrap().to_bytes();
        serde_json::from_slice::<FlowHistory>(&body).unwrap().timeline
    };
    assert_eq!(timeline("since=600").await, None);
    let timeline = timeline("since=600&step=600").await.unwrap();
    let found = timeline
        .samples()
        .map(|(_, subject, figures)| (subject.measure, &*subject.client.pod, figures.errors));
    assert_eq!((&*timeline.node, found.collect()), ("n1", vec![(Measure::Connections, "db-0", 3)]));
}
