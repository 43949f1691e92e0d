//! HTTP endpoints for health, readiness and metrics, and for the node's agent: responses by client, a live stream of single ones, the
//! addresses of names in network policies, and the Services and EndpointSlices that it passes on. Those for the agent are only for root on this machine.

use crate::handler::Handler;
use crate::sources::PREFIX;
use crate::view::Source;
use futures::StreamExt;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Body as _, Bytes, Frame, Incoming};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use skep_socket_owner::is_trusted_client;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::timeout;

/// Maximum duration of a connection without a stream.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a request: thousands of names and clients.
const MAX_REQUEST: usize = 4 << 20;
/// The paths that tell or change something about pods.
const FOR_AGENT: [&str; 6] = ["/answers", "/clients", "/failures", "/queries", "/domains", "/lookups"];

type Body = UnsyncBoxBody<Bytes, Infallible>;

fn page(path: &str, handler: &Handler) -> (StatusCode, String) {
    let source = match handler.view.source() {
        Source::Nothing => "nothing",
        Source::Snapshot => "snapshot",
        Source::Api => "api",
    };
    match path {
        "/healthz" | "/livez" => (StatusCode::OK, "ok".to_owned()),
        "/readyz" if source == "nothing" => {
            let why = "no data from the API server yet";
            (StatusCode::SERVICE_UNAVAILABLE, why.to_owned())
        }
        "/readyz" => (StatusCode::OK, "ok".to_owned()),
        "/metrics" => (StatusCode::OK, handler.metrics.render(source, handler.forwarder.cached_responses())),
        "/clients" => {
            handler.metrics.settle(jiff::Timestamp::now());
            (StatusCode::OK, serde_json::to_string(&handler.metrics.clients.reports()).unwrap_or_default())
        }
        "/answers" => (
            StatusCode::OK,
            serde_json::to_string(&handler.metrics.answers.lock().take()).unwrap_or_default(),
        ),
        "/failures" => {
            handler.metrics.settle(jiff::Timestamp::now());
            let failures = std::mem::take(&mut *handler.metrics.failures.lock());
            (StatusCode::OK, serde_json::to_string(&failures.into_events()).unwrap_or_default())
        }
        _ => (StatusCode::NOT_FOUND, "404 page not found\n".to_owned()),
    }
}

fn answer(status: StatusCode, body: Body) -> Response<Body> {
    let mut answer = Response::new(body);
    *answer.status_mut() = status;
    answer
}

fn text(status: StatusCode, text: String) -> Response<Body> {
    answer(status, Full::new(Bytes::from(text)).boxed_unsync())
}

fn forbidden() -> Response<Body> {
    text(StatusCode::FORBIDDEN, "only root on this node may use this path\n".to_owned())
}

/// The JSON in a request, or what is wrong with it.
async fn read<T: DeserializeOwned>(request: Request<Incoming>) -> Result<T, String> {
    let body = Limited::new(request.into_body(), MAX_REQUEST).collect().await;
    let body = body.map_err(|error| format!("cannot read the request: {error}\n"))?;
    serde_json::from_slice(&body.to_bytes())
        .map_err(|error| format!("the request has an unknown format: {error}\n"))
}

/// Responds to the node's agent when pods get addresses for names in their network policies.
async fn domains(request: Request<Incoming>, handler: &Handler) -> Response<Body> {
    match read(request).await {
        Ok(request) => {
            let resolved = handler.policy_domains.respond(request).await;
            text(StatusCode::OK, serde_json::to_string(&resolved).unwrap_or_default())
        }
        Err(why) => text(StatusCode::BAD_REQUEST, why),
    }
}

/// Applies the agent's list of the names that pods may look up.
async fn lookups(request: Request<Incoming>, handler: &Handler) -> Response<Body> {
    let limits = match read(request).await {
        Ok(limits) => limits,
        Err(why) => return text(StatusCode::BAD_REQUEST, why),
    };
    let domains = handler.policy_domains.clone();
    match tokio::task::spawn_blocking(move || domains.limits.set(limits))
        .await
        .unwrap_or_else(|error| Err(error.into()))
    {
        Ok(()) => text(StatusCode::OK, String::new()),
        Err(error) => {
            tracing::warn!(%error, "cannot save which names pods may look up");
            text(StatusCode::INSUFFICIENT_STORAGE, format!("{error}\n"))
        }
    }
}

/// Reads the objects that the node's agent passes on.
async fn objects(request: Request<Incoming>, handler: &Handler) -> Response<Body> {
    let (head, body) = request.into_parts();
    let why = handler.view.sources.read(head.uri.path(), skep_client::net::lines(body)).await;
    text(StatusCode::CONFLICT, format!("{why}\n"))
}

fn respond(path: &str, handler: &Handler) -> Response<Body> {
    if path != "/queries" {
        let (status, body) = page(path, handler);
        return text(status, body);
    }
    match handler.metrics.clients.lines() {
        Some(lines) => {
            let frames = lines.map(|line| Ok::<_, Infallible>(Frame::data(line)));
            answer(StatusCode::OK, StreamBody::new(frames).boxed_unsync())
        }
        None => {
            text(StatusCode::TOO_MANY_REQUESTS, "too many clients already read the query stream\n".to_owned())
        }
    }
}

/// Serves forever.
pub(crate) async fn serve(listener: TcpListener, handler: Arc<Handler>) {
    loop {
        let (stream, client) = skep_base::accept(|| listener.accept()).await;
        let handler = handler.clone();
        tokio::spawn(async move {
            let (handler, local) = (&*handler, stream.local_addr().ok());
            let is_trusted =
                move || local.is_some_and(|local| is_trusted_client(local, client).unwrap_or(false));
            let has_stream = &AtomicBool::new(false);
            let service = hyper::service::service_fn(move |request: Request<Incoming>| async move {
                let answer = match request.uri().path() {
                    path if FOR_AGENT.contains(&path) && !is_trusted() => forbidden(),
                    path if path.starts_with(PREFIX) && !is_trusted() => forbidden(),
                    path if path.starts_with(PREFIX) => {
                        has_stream.store(true, Ordering::Relaxed);
                        objects(request, handler).await
                    }
                    "/domains" => domains(request, handler).await,
                    "/lookups" => lookups(request, handler).await,
                    path => respond(path, handler),
                };
                // Only a stream has no known length. It lasts until the client leaves.
                if answer.body().size_hint().exact().is_none() {
                    has_stream.store(true, Ordering::Relaxed);
                }
                Ok::<_, Infallible>(answer)
            });
            let connection =
                hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            let mut connection = pin!(connection);
            let ended = timeout(CONNECTION_TIMEOUT, connection.as_mut()).await;
            if ended.is_err() && has_stream.load(Ordering::Relaxed) {
                let _ = connection.await;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Access;
    use crate::core::{Domain, Zone};
    use crate::domains::PolicyDomains;
    use crate::forward::Forwarder;
    use crate::handler::Action;
    use crate::metrics::Metrics;
    use crate::protocol::Transport;
    use crate::upstream::{UpstreamSource, Upstreams};
    use crate::view::View;
    use hickory_proto::op::{Message, MessageType, OpCode, Query};
    use hickory_proto::rr::{Name, RecordType};
    use skep_reports::{DnsReport, DomainRequest, DomainWatch, FlowEvent, ResolvedDomains};
    use std::collections::BTreeSet;
    use std::net::{IpAddr, Ipv4Addr, SocketAddr};
    use std::path::Path;
    use std::sync::atomic::AtomicUsize;
    use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpStream;

    /// A server without names in its zone.
    async fn start() -> (SocketAddr, Arc<Handler>) {
        let view = View::open(Path::new("/nonexistent"));
        view.publish(Zone::default());
        let metrics = Arc::new(Metrics::default());
        let upstreams = Upstreams::new(UpstreamSource::List(Vec::new()), Vec::new());
        let handler = Arc::new(Handler {
            access: Access::new(vec!["10.244.0.0/16".parse().unwrap()]),
            domain: Domain::default(),
            hosts: crate::core::Hosts::default(),
            view: Arc::new(view),
            forwarder: Forwarder::new(upstreams, 0, metrics.clone()),
            policy_domains: Arc::new(PolicyDomains::open(Path::new("/nonexistent"))),
            metrics,
            turn: AtomicUsize::default(),
        });
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let at = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, handler.clone()));
        (at, handler)
    }

    async fn request(at: SocketAddr, path: &str) -> BufReader<TcpStream> {
        let mut stream = TcpStream::connect(at).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        BufReader::new(stream)
    }

    /// Asks for a name as a pod.
    fn query(handler: &Handler, name: &str, kind: RecordType) -> Action {
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        let pod = "10.244.0.5:4000".parse().unwrap();
        handler.decide(&message.to_vec().unwrap(), pod, Transport::Udp)
    }

    /// Asks for a name that does not exist, as a pod.
    fn ask(handler: &Handler) {
        let action = query(handler, "nothing.default.svc.cluster.local.", RecordType::AAAA);
        assert!(matches!(action, Action::Respond(_)));
    }

    #[tokio::test]
    async fn failures_are_taken_once_and_without_the_attempts_with_search_domains() {
        let (_, handler) = start().await;
        let mut zone = Zone::default();
        zone.set_namespace("shop", true);
        handler.view.publish(zone);
        // The first search ends with a name that exists, and the second one with the missing name itself.
        let missing = "wbe.shop.svc.cluster.local";
        let searched = [".shop.svc", ".svc", ""].map(|domain| format!("{missing}{domain}"));
        for name in ["shop.shop.svc", "shop.svc"]
            .into_iter()
            .chain(searched.iter().map(String::as_str))
            .chain(["wbe.shop.svc"])
        {
            for kind in [RecordType::AAAA, RecordType::A] {
                query(&handler, &format!("{name}.cluster.local."), kind);
            }
        }
        let counted = [("NOERROR", 2), ("NXDOMAIN", 2), (DnsReport::SEARCH, 8)];
        assert_eq!(
            handler.metrics.clients.reports()[0].responses,
            counted.map(|(code, count)| (code.to_owned(), count)).into()
        );
        let take = || {
            let events: Vec<FlowEvent> = serde_json::from_str(&page("/failures", &handler).1).unwrap();
            events.into_iter().map(|event| event.query.unwrap().name).collect::<Vec<_>>()
        };
        assert_eq!(take(), ["wbe.shop.svc.cluster.local"]);
        assert_eq!(take(), [""; 0]);
    }

    #[tokio::test]
    async fn queries_are_streamed_until_the_client_leaves() {
        let (at, handler) = start().await;
        let mut stream = request(at, "/queries").await;
        let mut line = String::new();
        while line != "\r\n" {
            line.clear();
            assert!(stream.read_line(&mut line).await.unwrap() > 0, "the response has a header");
        }
        ask(&handler);
        // Lines of JSON are between those with the lengths of chunks.
        while !line.starts_with('{') {
            line.clear();
            assert!(stream.read_line(&mut line).await.unwrap() > 0, "the stream goes on");
        }
        let event: FlowEvent = serde_json::from_str(&line).unwrap();
        assert_eq!((event.client.address.as_str(), event.client_port), ("10.244.0.5", 4000));
        let query = event.query.unwrap();
        assert_eq!(query.name, "nothing.default.svc.cluster.local");
        assert_eq!((query.record.as_str(), query.code.as_str()), ("AAAA", "NXDOMAIN"));
        drop(stream);
        skep_testing::wait::until("nobody follows", async || !handler.metrics.clients.are_followed()).await;
    }

    #[tokio::test]
    async fn clients_are_listed_with_their_responses() {
        let (at, handler) = start().await;
        ask(&handler);
        ask(&handler);
        handler.metrics.settle(jiff::Timestamp::MAX);
        let mut text = String::new();
        request(at, "/clients").await.read_to_string(&mut text).await.unwrap();
        let (_, body) = text.split_once("\r\n\r\n").unwrap();
        let reports: Vec<DnsReport> = serde_json::from_str(body).unwrap();
        assert_eq!(reports.len(), 1);
        assert_eq!(reports[0].responses, [("NXDOMAIN".to_owned(), 2)].into());
    }

    #[tokio::test]
    async fn the_agent_is_told_the_addresses_of_names_in_policies() {
        let (at, handler) = start().await;
        let mut zone = Zone::default();
        zone.set_namespace("default", true);
        handler.view.publish(zone);
        let patterns = BTreeSet::from(["*.pod.cluster.local".into()]);
        let watch = DomainWatch { patterns, ..DomainWatch::default() };
        let body = serde_json::to_string(&DomainRequest { watch, applied: None }).unwrap();
        let length = body.len();
        let head = format!(
            "POST /domains HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n"
        );
        let mut stream = TcpStream::connect(at).await.unwrap();
        stream.write_all((head + &body).as_bytes()).await.unwrap();
        // Before the request has arrived, nothing has to wait.
        let name = "10-244-0-9.default.pod.cluster.local";
        let is_held = async || matches!(query(&handler, &format!("{name}."), RecordType::A), Action::Hold(_));
        skep_testing::wait::until("the answer is held", is_held).await;
        let mut text = String::new();
        stream.read_to_string(&mut text).await.unwrap();
        let (_, body) = text.split_once("\r\n\r\n").unwrap();
        let resolved: ResolvedDomains = serde_json::from_str(body).unwrap();
        let [domain] = &resolved.domains[..] else { panic!("{text}") };
        assert_eq!((&*domain.name, &domain.addresses[..]), (name, &[IpAddr::from([10, 244, 0, 9])][..]));
    }
}
