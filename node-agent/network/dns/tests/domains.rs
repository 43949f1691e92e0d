//! DNS names in network policies: clients get a response when the node's agent has allowed its addresses.

#![allow(missing_docs, clippy::unwrap_used)]

use crate::common;

use common::{FakeUpstream, addresses, datagram, pipelined, question, server, zone};
use hickory_proto::op::Message;
use hickory_proto::rr::RecordType;
use skep_dns::handler::Handler;
use skep_reports::{DomainRequest, DomainWatch};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

const A: RecordType = RecordType::A;

/// A request of an agent whose pods have a policy with the name `a.example`.
fn request() -> DomainRequest {
    let watch = DomainWatch { patterns: BTreeSet::from(["a.example".into()]), ..DomainWatch::default() };
    DomainRequest { watch, applied: None }
}

/// Sends a request of the agent, and does not wait for the response.
async fn send(handler: &Handler, request: DomainRequest) {
    tokio::select! {
        biased;
        _ = handler.policy_domains.respond(request) => {}
        () = std::future::ready(()) => {}
    }
}

async fn over_udp(at: SocketAddr, name: &'static str) -> Message {
    Message::from_vec(&datagram(at, &question(name, A, None)).await).unwrap()
}

async fn over_tcp(at: SocketAddr, name: &'static str) -> Message {
    pipelined(at, &[question(name, A, None)]).await.remove(0)
}

#[tokio::test]
async fn responses_wait_for_the_agent() {
    let upstream = FakeUpstream::start().await;
    let server = server(Some(zone()), vec![upstream.at]).await;
    let handler = &*server.handler;
    send(handler, request()).await;
    let alias = "ext.default.svc.cluster.local";
    for (name, is_udp) in [("a.example", true), ("a.example", true), ("a.example", false), (alias, true)] {
        let at = server.at;
        let client =
            tokio::spawn(
                async move { if is_udp { over_udp(at, name).await } else { over_tcp(at, name).await } },
            );
        let resolved = handler.policy_domains.respond(request()).await;
        let [domain] = &resolved.domains[..] else { panic!("{resolved:?}") };
        assert_eq!(&*domain.name, "a.example", "also for an alias in the cluster");
        assert_eq!(domain.addresses, [IpAddr::from([192, 0, 2, 1])]);
        assert!(!client.is_finished(), "{name}: the client has the address before it is allowed");
        send(handler, DomainRequest { applied: Some(resolved.number), ..request() }).await;
        assert_eq!(addresses(&client.await.unwrap()), ["192.0.2.1"]);
    }
    assert_eq!(upstream.query_count("a.example.", "udp"), 1, "all others were answered from the cache");
}

#[tokio::test]
async fn clients_without_such_policies_do_not_wait() {
    let upstream = FakeUpstream::start().await;
    let server = server(Some(zone()), vec![upstream.at]).await;
    send(&server.handler, request()).await;
    assert_eq!(addresses(&over_udp(server.at, "web.default.svc.cluster.local").await), ["10.96.0.7"]);
    let mut exempt = request();
    exempt.watch.exempt.insert(Ipv4Addr::LOCALHOST.into());
    send(&server.handler, exempt).await;
    assert_eq!(addresses(&over_udp(server.at, "a.example").await), ["192.0.2.1"]);
}
