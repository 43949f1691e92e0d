//! DNS names in policies, with a DNS server that tells their addresses.

use super::*;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use skep_reports::{DomainRequest, ResolvedDomain, ResolvedDomains};
use std::convert::Infallible;
use std::net::Ipv4Addr;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};

/// A request of the agent, and where its response goes to.
type Question = (DomainRequest, oneshot::Sender<ResolvedDomains>);

/// A DNS server that leaves its responses to the test.
async fn serve_dns() -> (SocketAddr, mpsc::UnboundedReceiver<Question>) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let at = listener.local_addr().unwrap();
    let (questions, receiver) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let questions = questions.clone();
            let service = hyper::service::service_fn(move |request: Request<Incoming>| {
                let questions = questions.clone();
                async move {
                    if request.uri().path() == "/lookups" {
                        return Ok(Response::default());
                    }
                    let body = request.into_body().collect().await.unwrap().to_bytes();
                    let (respond, response) = oneshot::channel();
                    // Fails when the test has ended.
                    let _ = questions.send((serde_json::from_slice(&body).unwrap(), respond));
                    let resolved: ResolvedDomains = response.await.unwrap_or_default();
                    let body = Bytes::from(serde_json::to_vec(&resolved).unwrap());
                    Ok::<_, Infallible>(Response::new(Full::new(body)))
                }
            });
            let connection =
                hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            tokio::spawn(connection);
        }
    });
    (at, receiver)
}

/// Restricts the pods of the namespace `d` to a name.
fn allow_name(api: &Api) {
    api.put("pods", pod("web", "u1", "n1", None));
    let annotations = json!({"skep.dev/egress-domains": "api.example.com"});
    let metadata = json!({"namespace": "d", "name": "names", "annotations": annotations});
    let spec = json!({"podSelector": {}, "policyTypes": ["Egress"]});
    api.put("networkpolicies", json!({"metadata": metadata, "spec": spec}));
}

fn has_class(contents: &Contents, address: IpAddr) -> bool {
    contents.tables.classes.keys().any(|known| IpAddr::from(*known) == address)
}

#[tokio::test]
async fn pods_reach_addresses_of_names_before_they_know_them_and_after_a_restart() {
    let (dns, mut questions) = serve_dns().await;
    let node = Node::start_with(Some(dns), allow_name);
    node.attach(7, "web", "u1");
    let (request, respond) = questions.recv().await.unwrap();
    assert_eq!(request.watch.patterns, BTreeSet::from(["api.example.com".into()]));
    let exempt = BTreeSet::from([IpAddr::from([192, 0, 2, 1])]);
    assert_eq!(request.watch.exempt, exempt, "the node, but not the pod");
    let address = IpAddr::from([198, 51, 100, 7]);
    let domain = ResolvedDomain { name: "api.example.com".into(), addresses: vec![address], seconds: 3600 };
    respond.send(ResolvedDomains { number: 5, domains: vec![domain] }).unwrap();
    let (request, _respond) = questions.recv().await.unwrap();
    assert_eq!(request.applied, Some(5));
    assert!(has_class(&node.maps.0.borrow(), address), "the DNS server was told too early");

    let Node { api, maps, dir, .. } = node;
    let (attached, tables) = {
        let contents = maps.0.borrow();
        (contents.attached.clone(), contents.tables.clone())
    };
    let maps = Maps(watch::channel(Contents { attached, tables, ..Contents::default() }).0);
    let node = Node::start_agent(api, maps, None, dir);
    node.maps.until(|contents| contents.active == Some(true)).await;
    assert!(has_class(&node.maps.0.borrow(), address), "the next agent does not know the address");
    // It has no DNS server.
    wait::until("a problem is reported", async || !node.status.problems().is_empty()).await;
    let problem = node.status.problems().remove(0);
    assert!(problem.subject == "domain names" && problem.message.contains("dns.enabled"), "{problem:?}");
}

#[tokio::test]
async fn the_dns_server_is_told_when_no_policy_has_names_any_more() {
    let (dns, mut questions) = serve_dns().await;
    let node = Node::start_with(Some(dns), allow_name);
    node.attach(7, "web", "u1");
    let (request, _respond) = questions.recv().await.unwrap();
    assert!(!request.watch.patterns.is_empty());
    node.delete("networkpolicies", "names");
    let (request, respond) = questions.recv().await.unwrap();
    assert!(request.watch.patterns.is_empty());
    respond.send(ResolvedDomains::default()).unwrap();
    node.maps.until(|contents| contents.active == Some(false)).await;
    assert!(questions.try_recv().is_err(), "nothing is left to ask");
}
