//! Tests of the server over loopback, with real clients and a fake upstream server.

#![allow(missing_docs, clippy::unwrap_used)]

use crate::common;

use common::{
    FakeUpstream, addresses, datagram, name, over_tcp, over_udp, pipelined, question, server, server_with,
    server_with_stub_domains, zone,
};
use futures::future::join_all;
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::RecordType;
use skep_dns::handler::Action;
use skep_dns::protocol::Transport;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;

const A: RecordType = RecordType::A;

fn closed_port() -> SocketAddr {
    ([127, 0, 0, 1], skep_testing::port::reserve()).into()
}

#[tokio::test]
async fn resolves_cluster_names_over_udp_and_tcp() {
    let server = server(Some(zone()), Vec::new()).await;
    for answer in [
        over_udp(server.at, "web.default.svc.cluster.local", A).await,
        over_tcp(server.at, "web.default.svc.cluster.local", A).await,
    ] {
        assert_eq!(addresses(&answer), ["10.96.0.7"]);
        assert!(answer.metadata.authoritative && answer.metadata.recursion_available);
    }
    let missing = over_udp(server.at, "nothing.default.svc.cluster.local", A).await;
    assert_eq!((missing.metadata.response_code, missing.authorities.len()), (ResponseCode::NXDomain, 1));
    let service = over_udp(server.at, "_http._tcp.web.default.svc.cluster.local", RecordType::SRV).await;
    assert_eq!(service.answers[0].data.to_string(), "0 100 80 web.default.svc.cluster.local.");
    assert_eq!(service.additionals[0].name, name("web.default.svc.cluster.local"));
    let reverse = over_tcp(server.at, "7.0.96.10.in-addr.arpa", RecordType::PTR).await;
    assert_eq!(reverse.answers[0].data.to_string(), "web.default.svc.cluster.local.");
}

#[tokio::test]
async fn a_name_of_the_settings_leads_to_a_service() {
    let known = server(Some(zone()), Vec::new()).await;
    let answer = over_udp(known.at, "shop.example", A).await;
    let data: Vec<String> = answer.answers.iter().map(|record| record.data.to_string()).collect();
    assert_eq!(data, ["web.default.svc.cluster.local.", "10.96.0.7"]);
    let unknown = server(None, Vec::new()).await;
    assert_eq!(over_udp(unknown.at, "shop.example", A).await.metadata.response_code, ResponseCode::ServFail);
}

#[tokio::test]
async fn several_queries_per_connection() {
    let upstream = FakeUpstream::start().await;
    let server = server(Some(zone()), vec![upstream.at]).await;
    let names = ["web.default.svc.cluster.local", "a.example", "web.default.svc.cluster.local"];
    let questions: Vec<Vec<u8>> = names.iter().map(|name| question(name, A, None)).collect();
    let answers = pipelined(server.at, &questions).await;
    let got: Vec<String> = answers.iter().flat_map(addresses).collect();
    assert_eq!(got, ["10.96.0.7", "192.0.2.1", "10.96.0.7"]);
}

#[tokio::test]
async fn responses_are_limited_to_the_clients_size() {
    let server = server(Some(zone()), Vec::new()).await;
    let text = "many.default.svc.cluster.local";
    for (payload, limit) in [(None, 512), (Some(100), 512), (Some(1232), 1232)] {
        let bytes = datagram(server.at, &question(text, A, payload)).await;
        let answer = Message::from_vec(&bytes).unwrap();
        assert!(bytes.len() <= limit && bytes.len() > limit - 32, "{} of {limit}", bytes.len());
        assert!(answer.metadata.truncation && answer.edns.is_some() == payload.is_some());
        assert!(addresses(&answer).len() > 20);
    }
    let bytes = datagram(server.at, &question(text, A, Some(65_535))).await;
    let answer = Message::from_vec(&bytes).unwrap();
    assert_eq!((answer.metadata.truncation, addresses(&answer).len()), (false, 100));
    assert_eq!(addresses(&over_tcp(server.at, text, A).await).len(), 100);
    // The additional section is dropped without setting the TC flag.
    let one = question(&format!("pod-1.{text}"), RecordType::SRV, None);
    let answer = Message::from_vec(&datagram(server.at, &one).await).unwrap();
    assert_eq!((answer.metadata.truncation, answer.answers.len(), answer.additionals.len()), (false, 1, 1));
    let all = question(&format!("_http._tcp.{text}"), RecordType::SRV, Some(4096));
    let answer = Message::from_vec(&datagram(server.at, &all).await).unwrap();
    assert_eq!((answer.metadata.truncation, answer.additionals.len()), (true, 0));
    let answer = over_tcp(server.at, &format!("_http._tcp.{text}"), RecordType::SRV).await;
    assert_eq!((answer.answers.len(), answer.additionals.len()), (100, 100));
}

#[tokio::test]
async fn addresses_are_rotated() {
    let server = server(Some(zone()), Vec::new()).await;
    let mut first = std::collections::HashSet::new();
    for _ in 0..10 {
        first.insert(addresses(&over_udp(server.at, "many.default.svc.cluster.local", A).await)[0].clone());
    }
    assert_eq!(first.len(), 10);
}

#[tokio::test]
async fn addresses_in_cached_responses_are_rotated() {
    let upstream = FakeUpstream::start().await;
    let server = server(Some(zone()), vec![upstream.at]).await;
    let mut first = std::collections::HashSet::new();
    for _ in 0..5 {
        let all = addresses(&over_tcp(server.at, "big.example", A).await);
        assert_eq!(all.len(), 200);
        first.insert(all[0].clone());
    }
    assert_eq!(first.len(), 5);
    assert_eq!(upstream.query_count("big.example.", "tcp"), 1);
}

#[tokio::test]
async fn upstream_responses_are_cached() {
    let upstream = FakeUpstream::start().await;
    let server = server(Some(zone()), vec![upstream.at]).await;
    for _ in 0..3 {
        let answer = over_udp(server.at, "a.example", A).await;
        assert_eq!(
            (addresses(&answer), answer.metadata.authoritative),
            (vec!["192.0.2.1".to_owned()], false)
        );
        assert!((1..=60).contains(&answer.answers[0].ttl));
        let none = over_udp(server.at, "A.Example", RecordType::AAAA).await;
        assert_eq!((none.metadata.response_code, none.authorities.len()), (ResponseCode::NoError, 1));
        let gone = over_tcp(server.at, "gone.example", A).await;
        assert_eq!((gone.metadata.response_code, gone.authorities.len()), (ResponseCode::NXDomain, 1));
    }
    assert_eq!(
        [upstream.query_count("a.example.", "udp"), upstream.query_count("gone.example.", "udp")],
        [2, 1]
    );
    assert_eq!(server.handler.metrics.hits.load(Ordering::Relaxed), 6);
    // Failures are not cached.
    for _ in 0..2 {
        let failed = over_udp(server.at, "fail.example", A).await;
        assert_eq!(failed.metadata.response_code, ResponseCode::ServFail);
    }
    assert_eq!(upstream.query_count("fail.example.", "udp"), 2);
}

#[tokio::test]
async fn truncated_responses_are_retried_over_tcp() {
    let upstream = FakeUpstream::start().await;
    let server = server(Some(zone()), vec![upstream.at]).await;
    assert_eq!(addresses(&over_tcp(server.at, "big.example", A).await).len(), 200);
    let truncated =
        Message::from_vec(&datagram(server.at, &question("big.example", A, Some(1232))).await).unwrap();
    assert!(truncated.metadata.truncation);
    assert_eq!(
        [upstream.query_count("big.example.", "udp"), upstream.query_count("big.example.", "tcp")],
        [1, 1],
        "the complete response is cached"
    );
}

#[tokio::test]
async fn response_that_ends_within_a_record_is_retried_over_tcp() {
    let upstream = FakeUpstream::start().await;
    let server = server(Some(zone()), vec![upstream.at]).await;
    let answer = over_udp(server.at, "cut.example", A).await;
    assert_eq!((answer.metadata.truncation, addresses(&answer)), (false, vec!["192.0.2.1".to_owned()]));
    assert_eq!(upstream.query_count("cut.example.", "udp"), 1);
}

#[tokio::test]
async fn part_of_a_response_is_passed_on_if_tcp_fails() {
    let upstream = FakeUpstream::start().await;
    let server = server(Some(zone()), vec![upstream.at]).await;
    for _ in 0..2 {
        let bytes = datagram(server.at, &question("part.example", A, None)).await;
        let answer = Message::from_vec(&bytes).unwrap();
        assert_eq!((answer.metadata.truncation, addresses(&answer)), (true, vec!["192.0.2.1".to_owned()]));
    }
    assert_eq!(upstream.query_count("part.example.", "udp"), 2, "it is not cached");
}

#[tokio::test]
async fn upstream_server_without_edns_gets_the_query_again() {
    let upstream = FakeUpstream::start().await;
    let server = server(Some(zone()), vec![upstream.at]).await;
    for name in ["old.example", "plain.example"] {
        assert_eq!(addresses(&over_udp(server.at, name, A).await), ["192.0.2.1"], "{name}");
    }
}

#[tokio::test]
async fn unresponsive_upstream_server_is_skipped() {
    let upstream = FakeUpstream::start().await;
    let both = server(Some(zone()), vec![closed_port(), upstream.at]).await;
    assert_eq!(addresses(&over_udp(both.at, "a.example", A).await), ["192.0.2.1"]);
    let gone = over_udp(both.at, "gone.example", A).await;
    assert_eq!(gone.metadata.response_code, ResponseCode::NXDomain);
    let alone = server(Some(zone()), vec![closed_port()]).await;
    assert_eq!(over_udp(alone.at, "a.example", A).await.metadata.response_code, ResponseCode::ServFail);
    assert_eq!(alone.handler.metrics.unanswered.load(Ordering::Relaxed), 1);
    let without_upstreams = server(Some(zone()), Vec::new()).await;
    assert_eq!(
        over_udp(without_upstreams.at, "a.example", A).await.metadata.response_code,
        ResponseCode::ServFail
    );
    assert_eq!(
        addresses(&over_udp(without_upstreams.at, "web.default.svc.cluster.local", A).await),
        ["10.96.0.7"]
    );
}

#[tokio::test]
async fn responds_before_the_client_times_out() {
    let upstream = FakeUpstream::start().await;
    let server = server(Some(zone()), vec![upstream.at]).await;
    let answer = over_udp(server.at, "silent.example", A).await;
    assert_eq!(answer.metadata.response_code, ResponseCode::ServFail);
    assert!(upstream.query_count("silent.example.", "udp") >= 2, "datagrams are retransmitted");
}

#[tokio::test]
async fn clients_with_the_same_question_share_a_query() {
    let upstream = FakeUpstream::start().await;
    let server = server(Some(zone()), vec![upstream.at]).await;
    let question = question("silent.example", A, None);
    for bytes in join_all((0..50).map(|_| datagram(server.at, &question))).await {
        assert_eq!(Message::from_vec(&bytes).unwrap().metadata.response_code, ResponseCode::ServFail);
    }
    let count = upstream.query_count("silent.example.", "udp");
    assert!(count <= 3, "{count} datagrams");
}

#[tokio::test]
async fn cname_is_resolved_by_the_upstream_server() {
    let upstream = FakeUpstream::start().await;
    let server = server(Some(zone()), vec![upstream.at]).await;
    let answer = over_udp(server.at, "ext.default.svc.cluster.local", A).await;
    assert_eq!(answer.answers[0].data.to_string(), "a.example.");
    assert_eq!(addresses(&answer), ["192.0.2.1"]);
    let none = over_udp(server.at, "ext.default.svc.cluster.local", RecordType::AAAA).await;
    assert_eq!((none.metadata.response_code, none.answers.len()), (ResponseCode::NoError, 1));
    let cname = over_udp(server.at, "ext.default.svc.cluster.local", RecordType::CNAME).await;
    assert_eq!(cname.answers.len(), 1);
    let dead = over_udp(server.at, "dead.default.svc.cluster.local", A).await;
    assert_eq!((dead.metadata.response_code, dead.answers.len()), (ResponseCode::ServFail, 1));
}

#[tokio::test]
async fn names_in_a_stub_domain_are_resolved_by_its_server_alone() {
    let [general, outer, inner] =
        [FakeUpstream::start().await, FakeUpstream::start().await, FakeUpstream::start().await];
    let stub_domains = [("a.example", inner.at), ("example", outer.at), ("down.test", closed_port())];
    let server = server_with_stub_domains(Some(zone()), |_| vec![general.at], &stub_domains).await;
    let alias = over_udp(server.at, "ext.default.svc.cluster.local", A).await;
    assert_eq!(addresses(&alias), ["192.0.2.1"], "also the target of an alias in the cluster");
    let gone = over_udp(server.at, "Gone.Example", A).await;
    assert_eq!(gone.metadata.response_code, ResponseCode::NXDomain);
    for name in ["a.down.test", "myexample"] {
        let failed = over_udp(server.at, name, A).await;
        assert_eq!(failed.metadata.response_code, ResponseCode::ServFail, "{name}");
    }
    let names = ["a.example.", "gone.example.", "a.down.test.", "myexample."];
    let asked = |upstream: &FakeUpstream| names.map(|name| upstream.query_count(name, "udp"));
    assert_eq!([asked(&inner), asked(&outer), asked(&general)], [[1, 0, 0, 0], [0, 1, 0, 0], [0, 0, 0, 1]]);
}

#[tokio::test]
async fn loopback_addresses_of_a_local_resolver_are_asked_of_the_servers_behind_it() {
    let [resolver, other, behind] =
        [FakeUpstream::start().await, FakeUpstream::start().await, FakeUpstream::start().await];
    let names = ["own.example.", "localhost.", "a.example."];
    for (upstream, asked_behind) in [(&other, [0, 0, 0]), (&resolver, [1, 0, 0])] {
        let local = |forwarder: skep_dns::forward::Forwarder| {
            forwarder.with_local_resolver(resolver.at, common::list(vec![behind.at]))
        };
        let server = common::server_changed(Some(zone()), |_| vec![upstream.at], local).await;
        for name in names {
            assert_eq!(over_udp(server.at, name, A).await.answers.len(), 1, "{name}");
        }
        assert_eq!(names.map(|name| behind.query_count(name, "udp")), asked_behind);
    }
}

#[tokio::test]
async fn detects_forwarding_loops() {
    let server = server_with(Some(zone()), |own| vec![own]).await;
    let answer = over_udp(server.at, "a.example", A).await;
    assert_eq!(answer.metadata.response_code, ResponseCode::ServFail);
    assert!(server.handler.metrics.loops.load(Ordering::Relaxed) >= 1);
}

#[tokio::test]
async fn servfail_before_there_is_any_data() {
    let upstream = FakeUpstream::start().await;
    let server = server(None, vec![upstream.at]).await;
    for text in ["web.default.svc.cluster.local", "cluster.local"] {
        let code = over_udp(server.at, text, A).await.metadata.response_code;
        assert_eq!(code, ResponseCode::ServFail, "{text}");
    }
    assert_eq!(addresses(&over_udp(server.at, "a.example", A).await), ["192.0.2.1"]);
}

#[tokio::test]
async fn rejects_unknown_clients_and_invalid_queries() {
    let server = server(Some(zone()), Vec::new()).await;
    let decide = |bytes: &[u8], peer: &str| match server.handler.decide(
        bytes,
        peer.parse().unwrap(),
        Transport::Udp,
    ) {
        Action::Drop => None,
        Action::Respond(answer) => Some(Message::from_vec(&answer).unwrap().metadata.response_code),
        Action::Hold(_) | Action::Forward(_) => panic!("an invalid query is not answered at once"),
    };
    let good = question("web.default.svc.cluster.local", A, Some(1232));
    let (pod, stranger) = ("10.244.3.3:999", "198.51.100.1:999");
    assert_eq!(decide(&good, pod), Some(ResponseCode::NoError));
    assert_eq!(decide(&good, stranger), Some(ResponseCode::Refused));
    let changed = |at: usize, byte: u8| {
        let mut bytes = good.clone();
        bytes[at] = byte;
        bytes
    };
    assert_eq!(decide(&changed(2, 0x81), pod), None, "a response");
    assert_eq!(decide(&changed(2, 0x28), pod), Some(ResponseCode::NotImp), "an update");
    assert_eq!(decide(&changed(5, 2), pod), Some(ResponseCode::FormErr), "two questions");
    assert_eq!(decide(&changed(5, 0), pod), Some(ResponseCode::FormErr), "no question");
    assert_eq!(decide(&good[..20], pod), Some(ResponseCode::FormErr));
    assert_eq!(decide(&good[..11], pod), None);
    let end = good.len();
    // BADVERS and BADSIG have the same number.
    assert_eq!(decide(&changed(end - 5, 1), pod).map(u16::from), Some(16), "a later version of EDNS");
    let mut chaos = question("web.default.svc.cluster.local", A, None);
    *chaos.last_mut().unwrap() = 3;
    assert_eq!(decide(&chaos, pod), Some(ResponseCode::Refused));
    let transfer = question("cluster.local", RecordType::AXFR, None);
    assert_eq!(decide(&transfer, pod), Some(ResponseCode::Refused));
    // Any changed byte must be handled without a panic.
    for at in 0..good.len() {
        for byte in [0, 1, 0x3f, 0x40, 0xc0, 0xff] {
            let _ = server.handler.decide(&changed(at, byte), pod.parse().unwrap(), Transport::Udp);
        }
    }
}
