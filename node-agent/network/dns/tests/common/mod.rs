//! DNS server, fake upstream server and clients for tests, on the loopback address.

#![allow(missing_docs, unreachable_pub, clippy::unwrap_used)]

use hickory_net::client::{Client, ClientHandle};
use hickory_net::runtime::TokioRuntimeProvider;
use hickory_net::tcp::TcpClientStream;
use hickory_net::udp::UdpClientStream;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::SOA;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use skep_dns::access::Access;
use skep_dns::core::{Domain, Hosts, Zone, objects};
use skep_dns::domains::PolicyDomains;
use skep_dns::forward::Forwarder;
use skep_dns::handler::Handler;
use skep_dns::metrics::Metrics;
use skep_dns::serve;
use skep_dns::upstream::{UpstreamSource, Upstreams};
use skep_dns::view::View;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

/// Maximum time to wait for a response.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// How long responses wait for the agent: longer than any test takes.
const AGENT_LIMIT: Duration = Duration::from_secs(3600);

pub fn name(text: &str) -> Name {
    let mut name = Name::from_ascii(text).unwrap();
    name.set_fqdn(true);
    name
}

/// A cluster with a Service, one with many endpoints, and aliases to names outside the cluster.
pub fn zone() -> Zone {
    let mut zone = Zone::default();
    zone.set_namespace("default", true);
    let mut put = |name: &str, json: &str| {
        let json = format!("{{\"spec\": {json}}}");
        zone.set_service("default", name, objects::service(json.as_bytes()).unwrap());
    };
    put("web", r#"{"clusterIP": "10.96.0.7", "ports": [{"name": "http", "port": 80}]}"#);
    put("many", r#"{"clusterIP": "None"}"#);
    put("ext", r#"{"type": "ExternalName", "externalName": "a.example"}"#);
    put("dead", r#"{"type": "ExternalName", "externalName": "silent.example"}"#);
    let endpoints: Vec<String> =
        (0..100).map(|n| format!(r#"{{"addresses": ["10.244.1.{n}"], "hostname": "pod-{n}"}}"#)).collect();
    let slice = format!(
        r#"{{"metadata": {{"labels": {{"kubernetes.io/service-name": "many"}}}}, "ports": [{{"name": "http", "port": 80}}],
            "endpoints": [{}]}}"#,
        endpoints.join(",")
    );
    let slice = skep_object::Object::from_value(serde_json::from_str(&slice).unwrap(), 1, &[]).unwrap();
    zone.set_slice("default", "many-1", objects::slice(&slice).unwrap());
    zone
}

pub struct Server {
    pub at: SocketAddr,
    pub handler: Arc<Handler>,
    _dir: tempfile::TempDir,
}

/// UDP and TCP sockets with the same port.
pub async fn sockets() -> (UdpSocket, TcpListener) {
    loop {
        let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
            return (udp, tcp);
        }
    }
}

/// A server for `zone` with these upstream servers.
pub async fn server(zone: Option<Zone>, upstreams: Vec<SocketAddr>) -> Server {
    server_with(zone, |_| upstreams).await
}

pub async fn server_with(
    zone: Option<Zone>,
    upstreams: impl FnOnce(SocketAddr) -> Vec<SocketAddr>,
) -> Server {
    server_with_stub_domains(zone, upstreams, &[]).await
}

/// As [`server`], with a server for each of these zones.
pub async fn server_with_stub_domains(
    zone: Option<Zone>,
    upstreams: impl FnOnce(SocketAddr) -> Vec<SocketAddr>,
    stub_domains: &[(&str, SocketAddr)],
) -> Server {
    let stub_domains = stub_domains.iter().map(|(zone, server)| (name(zone), list(vec![*server])));
    server_changed(zone, upstreams, |forwarder| forwarder.with_stub_domains(stub_domains.collect())).await
}

pub fn list(servers: Vec<SocketAddr>) -> Upstreams {
    Upstreams::new(UpstreamSource::List(servers), Vec::new())
}

/// As [`server_with`], with a changed forwarder.
pub async fn server_changed(
    zone: Option<Zone>,
    upstreams: impl FnOnce(SocketAddr) -> Vec<SocketAddr>,
    change: impl FnOnce(Forwarder) -> Forwarder,
) -> Server {
    let dir = tempfile::tempdir().unwrap();
    let view = View::open(dir.path());
    if let Some(zone) = zone {
        view.publish(zone);
    }
    let (udp, tcp) = sockets().await;
    let at = udp.local_addr().unwrap();
    let metrics = Arc::new(Metrics::default());
    let forwarder = Forwarder::new(list(upstreams(at)), 1 << 20, metrics.clone());
    let handler = Arc::new(Handler {
        access: Access::new(vec!["10.244.0.0/16".parse().unwrap()]),
        domain: Domain::new("cluster.local").unwrap(),
        hosts: Hosts::new(
            &["shop.example=web.default.svc.cluster.local".parse().unwrap()],
            &Domain::default(),
        )
        .unwrap(),
        view: Arc::new(view),
        forwarder: change(forwarder),
        policy_domains: Arc::new(PolicyDomains::open(dir.path()).with_limit(AGENT_LIMIT)),
        metrics,
        turn: AtomicUsize::new(0),
    });
    tokio::spawn(serve::serve_udp(udp, handler.clone()));
    tokio::spawn(serve::serve_tcp(tcp, handler.clone()));
    Server { at, handler, _dir: dir }
}

/// Fake upstream server: `a.example` has an address, `gone.example` does not exist, `big.example` does not fit
/// in a datagram, nor do `part.example` and `cut.example`, of which datagrams have one record and a part of it;
/// TCP fails for `part.example`. `old.example` fails with EDNS, `plain.example` gets no response with it,
/// `silent.example` never gets one, `own.example` and `localhost` have a loopback address, everything else fails.
#[derive(Clone)]
pub struct FakeUpstream {
    pub at: SocketAddr,
    query_counts: Arc<Mutex<HashMap<(String, &'static str), usize>>>,
}

impl FakeUpstream {
    pub async fn start() -> Self {
        let (udp, tcp) = sockets().await;
        let upstream = FakeUpstream { at: udp.local_addr().unwrap(), query_counts: Arc::default() };
        let this = upstream.clone();
        tokio::spawn(async move {
            let mut buffer = [0; 4096];
            loop {
                let Ok((length, peer)) = udp.recv_from(&mut buffer).await else { return };
                if let Some(answer) = this.answer(&buffer[..length], "udp") {
                    udp.send_to(&answer, peer).await.unwrap();
                }
            }
        });
        let this = upstream.clone();
        tokio::spawn(async move {
            loop {
                let Ok((mut stream, _)) = tcp.accept().await else { return };
                let mut question = vec![0; usize::from(stream.read_u16().await.unwrap())];
                stream.read_exact(&mut question).await.unwrap();
                if let Some(answer) = this.answer(&question, "tcp") {
                    stream.write_u16(answer.len() as u16).await.unwrap();
                    stream.write_all(&answer).await.unwrap();
                }
            }
        });
        upstream
    }

    /// Number of queries for a name.
    pub fn query_count(&self, name: &str, over: &'static str) -> usize {
        self.query_counts.lock().unwrap().get(&(name.to_owned(), over)).copied().unwrap_or(0)
    }

    fn answer(&self, question: &[u8], over: &'static str) -> Option<Vec<u8>> {
        let question = Message::from_vec(question).unwrap();
        let query = question.queries[0].clone();
        let text = query.name().to_string().to_ascii_lowercase();
        *self.query_counts.lock().unwrap().entry((text.clone(), over)).or_default() += 1;
        let mut answer = Message::response(question.metadata.id, OpCode::Query);
        answer.metadata.recursion_available = true;
        answer.add_query(query.clone());
        let soa = SOA::new(name("ns.example"), name("h.example"), 1, 1, 1, 1, 300);
        let authority = Record::from_rdata(name("example"), 600, RData::SOA(soa));
        let record =
            |n: u8| Record::from_rdata(query.name().clone(), 60, RData::from(IpAddr::from([192, 0, 2, n])));
        match (text.as_str(), over) {
            ("a.example.", _) if query.query_type() == RecordType::A => drop(answer.add_answer(record(1))),
            ("a.example.", _) => drop(answer.add_authority(authority)),
            ("own.example." | "localhost.", _) => {
                answer.add_answer(Record::from_rdata(
                    query.name().clone(),
                    0,
                    RData::from(IpAddr::from([127, 0, 1, 1])),
                ));
            }
            ("gone.example.", _) => {
                answer.metadata.response_code = ResponseCode::NXDomain;
                answer.add_authority(authority);
            }
            ("big.example.", "udp") => answer.metadata.truncation = true,
            ("big.example.", _) => drop(answer.add_answers((0..200).map(record))),
            ("part.example." | "cut.example.", "udp") => {
                answer.metadata.truncation = true;
                answer.add_answer(record(1));
            }
            ("cut.example.", _) => drop(answer.add_answer(record(1))),
            ("old.example.", _) if question.edns.is_some() => {
                answer.metadata.response_code = ResponseCode::FormErr
            }
            ("plain.example.", _) if question.edns.is_some() => return None,
            ("old.example." | "plain.example.", _) => drop(answer.add_answer(record(1))),
            ("part.example." | "silent.example.", _) => return None,
            _ => answer.metadata.response_code = ResponseCode::ServFail,
        }
        let mut bytes = answer.to_vec().unwrap();
        if (text.as_str(), over) == ("cut.example.", "udp") {
            bytes.truncate(bytes.len() - 3);
        }
        Some(bytes)
    }
}

/// Sends a query over UDP with hickory's client.
pub async fn over_udp(at: SocketAddr, text: &str, kind: RecordType) -> Message {
    let connection =
        UdpClientStream::builder(at, TokioRuntimeProvider::default()).with_timeout(Some(TIMEOUT)).build();
    let (mut client, background) = Client::<TokioRuntimeProvider>::from_sender(connection);
    tokio::spawn(background);
    client.query(name(text), DNSClass::IN, kind).await.unwrap().into_message()
}

/// Sends a query over TCP with hickory's client.
pub async fn over_tcp(at: SocketAddr, text: &str, kind: RecordType) -> Message {
    let (stream, sender) = TcpClientStream::new(at, None, Some(TIMEOUT), TokioRuntimeProvider::default());
    let (mut client, background) =
        Client::<TokioRuntimeProvider>::with_timeout(stream.await.unwrap(), sender, TIMEOUT);
    tokio::spawn(background);
    client.query(name(text), DNSClass::IN, kind).await.unwrap().into_message()
}

/// Encodes a query, optionally with an EDNS payload size.
pub fn question(text: &str, kind: RecordType, payload: Option<u16>) -> Vec<u8> {
    let mut message = Message::new(77, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(name(text), kind));
    if let Some(payload) = payload {
        let mut edns = Edns::new();
        edns.set_max_payload(payload);
        message.set_edns(edns);
    }
    message.to_vec().unwrap()
}

/// Sends a datagram and returns the response.
pub async fn datagram(at: SocketAddr, question: &[u8]) -> Vec<u8> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    socket.send_to(question, at).await.unwrap();
    let mut buffer = vec![0; 65_536];
    let length = tokio::time::timeout(TIMEOUT, socket.recv(&mut buffer)).await.unwrap().unwrap();
    buffer.truncate(length);
    buffer
}

/// Sends several queries on one connection at once and returns the responses.
pub async fn pipelined(at: SocketAddr, questions: &[Vec<u8>]) -> Vec<Message> {
    let mut stream = TcpStream::connect(at).await.unwrap();
    let mut bytes = Vec::new();
    for question in questions {
        bytes.extend_from_slice(&(question.len() as u16).to_be_bytes());
        bytes.extend_from_slice(question);
    }
    stream.write_all(&bytes).await.unwrap();
    let mut out = Vec::new();
    for _ in questions {
        let mut answer = vec![0; usize::from(stream.read_u16().await.unwrap())];
        stream.read_exact(&mut answer).await.unwrap();
        out.push(Message::from_vec(&answer).unwrap());
    }
    out
}

pub fn addresses(message: &Message) -> Vec<String> {
    message.answers.iter().filter_map(|record| record.data.ip_addr()).map(|ip| ip.to_string()).collect()
}
