//! One client cannot stall the server or use up what the others need. Clients are addresses of the loopback interface.

#![allow(missing_docs, clippy::unwrap_used)]

use crate::common;

use common::{
    FakeUpstream, TIMEOUT, addresses, datagram, over_tcp, over_udp, question, server,
    server_with_stub_domains, zone,
};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::RecordType;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use skep_dns::handler::Action;
use skep_dns::protocol::Transport;
use std::net::SocketAddr;
use tokio::net::{TcpSocket, UdpSocket};

const A: RecordType = RecordType::A;
const WEB: &str = "web.default.svc.cluster.local";
/// The address of the client that takes all it can get.
const GREEDY: &str = "127.0.0.2:0";

fn allow_many_files() {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();
}

fn code(response: &[u8]) -> ResponseCode {
    Message::from_vec(response).unwrap().metadata.response_code
}

fn pointer(to: usize) -> [u8; 2] {
    (0xc000 | u16::try_from(to).unwrap()).to_be_bytes()
}

/// Adds an additional record.
fn add_record(message: &mut Vec<u8>, owner: [u8; 2], kind: u16, data: &[u8]) {
    let count = u16::from_be_bytes([message[10], message[11]]) + 1;
    message[10..12].copy_from_slice(&count.to_be_bytes());
    let length = u16::try_from(data.len()).unwrap();
    message.extend([owner, kind.to_be_bytes(), [0, 1], [0, 0], [0, 60], length.to_be_bytes()].concat());
    message.extend(data);
}

/// Adds a record with compression pointers, of which each leads to the one before, and CNAME records that begin at the last one: with
/// their own names, or with those of their targets.
fn add_chain(message: &mut Vec<u8>, pointers: usize, records: usize, in_targets: bool) {
    let (name, first) = (pointer(12), message.len() + 12);
    let others = (0..pointers - 1).flat_map(|index| pointer(first + 2 * index));
    add_record(message, name, 65_280, &name.into_iter().chain(others).collect::<Vec<u8>>());
    let last = pointer(message.len() - 2);
    let (owner, target) = if in_targets { (name, last) } else { (last, name) };
    (0..records).for_each(|_| add_record(message, owner, 5, &target));
}

#[tokio::test]
async fn costly_queries_are_not_decoded() {
    let server = server(Some(zone()), Vec::new()).await;
    for (pointers, records, expected) in [
        (2, 1, ResponseCode::NoError),
        (2, 2, ResponseCode::FormErr),
        (1000, 100, ResponseCode::FormErr),
        (3000, 0, ResponseCode::FormErr),
    ] {
        let mut query = question(WEB, A, None);
        add_chain(&mut query, pointers, records, false);
        assert_eq!(code(&datagram(server.at, &query).await), expected, "{pointers} {records}");
    }
}

#[tokio::test]
async fn costly_responses_of_upstream_servers_are_not_decoded() {
    for (pointers, in_targets, expected) in [
        (2, false, ResponseCode::NoError),
        (1000, false, ResponseCode::NXDomain),
        (1000, true, ResponseCode::NXDomain),
    ] {
        let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let server = server(Some(zone()), vec![upstream.local_addr().unwrap()]).await;
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            let (length, peer) = upstream.recv_from(&mut buffer).await.unwrap();
            let mut query = Message::from_vec(&buffer[..length]).unwrap();
            query.edns = None;
            let mut plain = query.to_vec().unwrap();
            plain[2] |= 0x80;
            let mut costly = plain.clone();
            add_chain(&mut costly, pointers, 100, in_targets);
            upstream.send_to(&costly, peer).await.unwrap();
            // The client gets this one if the first is ignored.
            plain[3] |= ResponseCode::NXDomain.low();
            upstream.send_to(&plain, peer).await.unwrap();
        });
        let response = datagram(server.at, &question("a.example", A, None)).await;
        assert_eq!(code(&response), expected, "{pointers} {in_targets}");
    }
}

#[tokio::test]
async fn a_query_does_not_wait_for_all_earlier_ones_of_another_client() {
    // Addresses rotate with each response, so the first one tells how many responses there were before.
    let many = "many.default.svc.cluster.local";
    let fresh = server(Some(zone()), Vec::new()).await;
    let mut early = Vec::new();
    for _ in 0..2 {
        let response = datagram(fresh.at, &question(many, A, None)).await;
        early.push(addresses(&Message::from_vec(&response).unwrap()).remove(0));
    }
    let (server, query) = (server(Some(zone()), Vec::new()).await, question(many, A, None));
    // The server has this thread, and so finds all of them waiting.
    let greedy = std::net::UdpSocket::bind(GREEDY).unwrap();
    (0..50).for_each(|_| assert!(greedy.send_to(&query, server.at).is_ok()));
    let other = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    other.send_to(&query, server.at).unwrap();
    other.set_nonblocking(true).unwrap();
    let (other, mut buffer) = (UdpSocket::from_std(other).unwrap(), [0; 512]);
    let length = tokio::time::timeout(TIMEOUT, other.recv(&mut buffer)).await.unwrap().unwrap();
    let first = addresses(&Message::from_vec(&buffer[..length]).unwrap()).remove(0);
    assert!(early.contains(&first), "{first} is not among {early:?}");
}

#[tokio::test]
async fn idle_connections_of_a_client_leave_room_for_others() {
    allow_many_files();
    let server = server(Some(zone()), Vec::new()).await;
    let mut idle = Vec::new();
    for _ in 0..600 {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(GREEDY.parse().unwrap()).unwrap();
        idle.push(socket.connect(server.at).await.unwrap());
    }
    assert_eq!(addresses(&over_tcp(server.at, WEB, A).await), ["10.96.0.7"]);
}

#[tokio::test]
async fn unanswered_queries_of_a_client_leave_room_for_others() {
    allow_many_files();
    let upstream = FakeUpstream::start().await;
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let stub_domains = [("test", silent.local_addr().unwrap())];
    let server = server_with_stub_domains(Some(zone()), |_| vec![upstream.at], &stub_domains).await;
    let greedy: SocketAddr = GREEDY.parse().unwrap();
    let queries = (0..1100).map(|number| {
        let query = question(&format!("{number}.test"), A, None);
        let Action::Forward(pending) = server.handler.decide(&query, greedy, Transport::Udp) else {
            panic!("it is not forwarded")
        };
        server.handler.finish(*pending)
    });
    let mut queries: futures::stream::FuturesUnordered<_> = queries.collect();
    // The first one ends when the client has all that it can get.
    let refused = futures::StreamExt::next(&mut queries).await.unwrap();
    assert_eq!(code(&refused), ResponseCode::ServFail);
    assert_eq!(addresses(&over_udp(server.at, "a.example", A).await), ["192.0.2.1"]);
}
