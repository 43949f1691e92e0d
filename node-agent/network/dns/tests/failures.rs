//! Failures and late responses of upstream servers reach the client.

#![allow(missing_docs, clippy::unwrap_used)]

use crate::common::{addresses, datagram, name, over_tcp, over_udp, question, server, sockets, zone};
use hickory_proto::op::{Edns, Message, OpCode, ResponseCode};
use hickory_proto::rr::rdata::SOA;
use hickory_proto::rr::{RData, Record, RecordType};
use std::net::{IpAddr, SocketAddr};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UdpSocket;

const A: RecordType = RecordType::A;
/// A Service that is an alias of `a.example`.
const ALIAS: &str = "ext.default.svc.cluster.local";

fn response_to(query: &[u8]) -> Message {
    let query = Message::from_vec(query).unwrap();
    let mut response = Message::response(query.metadata.id, OpCode::Query);
    response.add_queries(query.queries);
    response
}

/// Waits for a query. Returns an empty response to it, and where to send that.
async fn next_query(socket: &UdpSocket) -> (Message, SocketAddr) {
    let mut buffer = [0; 512];
    let (length, peer) = socket.recv_from(&mut buffer).await.unwrap();
    (response_to(&buffer[..length]), peer)
}

fn with_address(mut response: Message) -> Vec<u8> {
    response.add_answer(Record::from_rdata(name("a.example"), 60, RData::from(IpAddr::from([192, 0, 2, 1]))));
    response.to_vec().unwrap()
}

/// An upstream server that answers everything with a code and an SOA record. It closes TCP connections.
async fn always(code: ResponseCode, is_truncated: bool) -> SocketAddr {
    let (udp, tcp) = sockets().await;
    let at = udp.local_addr().unwrap();
    tokio::spawn(async move { while tcp.accept().await.is_ok() {} });
    tokio::spawn(async move {
        loop {
            let (mut response, peer) = next_query(&udp).await;
            (response.metadata.response_code, response.metadata.truncation) = (code, is_truncated);
            let soa = SOA::new(name("ns.example"), name("h.example"), 1, 1, 1, 1, 300);
            response.add_authority(Record::from_rdata(name("example"), 300, RData::SOA(soa)));
            response.set_edns(Edns::new());
            udp.send_to(&response.to_vec().unwrap(), peer).await.unwrap();
        }
    });
    at
}

#[tokio::test]
async fn a_name_and_its_alias_have_the_code_of_the_upstream_server() {
    use ResponseCode::{BADCOOKIE, BADVERS, NXDomain, NoError, NotImp, Refused, ServFail};
    let unchanged = [NoError, NXDomain, ServFail, Refused, NotImp].map(|code| (code, code));
    for (code, expected) in unchanged.into_iter().chain([(BADVERS, ServFail), (BADCOOKIE, ServFail)]) {
        let server = server(Some(zone()), vec![always(code, false).await]).await;
        for (text, aliases) in [(ALIAS, 1), ("a.example", 0), (ALIAS, 1)] {
            let plain = Message::from_vec(&datagram(server.at, &question(text, A, None)).await).unwrap();
            for got in [plain, over_tcp(server.at, text, A).await] {
                let got = (got.metadata.response_code, got.answers.len(), got.authorities.len());
                assert_eq!(got, (expected, aliases, 1), "{code} for {text}");
            }
        }
        let is_cached = [NoError, NXDomain].contains(&code);
        assert_eq!(server.handler.forwarder.cached_responses(), usize::from(is_cached), "{code}");
    }
}

#[tokio::test]
async fn the_code_of_a_truncated_response_is_passed_on_if_tcp_fails() {
    let server = server(Some(zone()), vec![always(ResponseCode::NXDomain, true).await]).await;
    let got = Message::from_vec(&datagram(server.at, &question("a.example", A, None)).await).unwrap();
    assert_eq!((got.metadata.response_code, got.metadata.truncation), (ResponseCode::NXDomain, true));
}

#[tokio::test]
async fn a_response_that_comes_after_the_next_attempt_is_used_and_cached() {
    let (udp, _tcp) = sockets().await;
    let server = server(Some(zone()), vec![udp.local_addr().unwrap()]).await;
    let upstream = async {
        let (first, peer) = next_query(&udp).await;
        next_query(&udp).await;
        udp.send_to(&with_address(first), peer).await.unwrap();
    };
    let ((), got) = tokio::join!(upstream, over_udp(server.at, ALIAS, A));
    assert_eq!(addresses(&got), ["192.0.2.1"]);
    assert_eq!(server.handler.forwarder.cached_responses(), 1);
}

#[tokio::test]
async fn a_late_response_over_tcp_is_used() {
    let (udp, tcp) = sockets().await;
    let server = server(Some(zone()), vec![udp.local_addr().unwrap()]).await;
    let upstream = async {
        let (mut first, peer) = next_query(&udp).await;
        first.metadata.truncation = true;
        udp.send_to(&first.to_vec().unwrap(), peer).await.unwrap();
        let (mut stream, _) = tcp.accept().await.unwrap();
        let mut query = vec![0; usize::from(stream.read_u16().await.unwrap())];
        stream.read_exact(&mut query).await.unwrap();
        next_query(&udp).await;
        let response = with_address(response_to(&query));
        stream.write_u16(u16::try_from(response.len()).unwrap()).await.unwrap();
        stream.write_all(&response).await.unwrap();
    };
    let ((), got) = tokio::join!(upstream, over_tcp(server.at, "a.example", A));
    assert_eq!(addresses(&got), ["192.0.2.1"]);
}
