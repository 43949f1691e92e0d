//! Tests of a running gateway, with clients and backends on loopback sockets.

mod api;
mod bodies;
mod classes;
mod exclusion;
mod filters;
mod hostile;
mod ingresses;
mod lossless;
mod nginx;
mod protocols;
mod tls;

use crate::server::Server;
use crate::worker::Options;
use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_object::Object;
use skep_routes::table::*;
use skep_routes::{Kind, Name};
use skep_testing::wait;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// Keeps a port for a test, and refuses connections until something listens there.
fn reserve() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// A gateway with one port.
struct Gateway {
    server: Server,
    address: SocketAddr,
    _reserved: TcpSocket,
}

impl Gateway {
    fn with(change: impl FnOnce(&mut Options), log: Option<Box<dyn std::io::Write + Send>>) -> Self {
        let (_reserved, address) = reserve();
        let client_timeout = Duration::from_secs(75);
        let mut options = Options {
            address: address.ip(),
            node_addresses: Vec::new(),
            threads: 1,
            max_connections: 1000,
            max_body_mib: 4,
            client_timeout,
            allows_local_servers: true,
            is_excluded: Arc::new(|_| false),
        };
        change(&mut options);
        Gateway { server: Server::start(options, log).unwrap(), address, _reserved }
    }

    fn new() -> Self {
        Gateway::with(|_| {}, None)
    }

    fn serve(&mut self, port: Port) {
        self.server
            .set_table(Table { ports: [(self.address.port(), Arc::new(port))].into(), ..Table::default() });
        self.server.listen().unwrap();
    }

    /// Serves rules by the prefixes of paths, for all hosts.
    fn route<const N: usize>(&mut self, rules: [(&str, Rule); N]) {
        self.serve(port([("", listener(rules))]));
    }

    fn endpoints(&self, service: &str, addresses: &[SocketAddr]) {
        self.server.shared.endpoints.set(&Name::new("n", service), [("", addresses.to_vec())].into());
    }

    /// Starts an [`Echo`] as the endpoint of a Service of the same name.
    async fn echo(&self, service: &'static str) -> Echo {
        let echo = Echo::start(service, None).await;
        self.endpoints(service, &[echo.address]);
        echo
    }

    fn store(&self, kind: Kind, name: &str, data: &[(&str, &str)]) {
        use base64::Engine as _;
        let encode = |text: &str| match kind {
            Kind::Secret => base64::engine::general_purpose::STANDARD.encode(text),
            _ => text.to_owned(),
        };
        let data: Value = data.iter().map(|(key, value)| (*key, encode(value))).collect();
        let object = Object::from_value(json!({"data": data}), 1, &[]).unwrap();
        self.server.shared.secrets.set(&kind.key("n", name), Some(&object));
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    /// Sends a request line with further headers on a new connection.
    async fn ask(&self, start: &str, headers: &str) -> Answer {
        exchange(&mut self.connect().await, &format!("{start} HTTP/1.1\r\nHost: site\r\n{headers}\r\n")).await
    }

    async fn admin(&self, target: &str) -> String {
        crate::admin::respond(&self.server.shared, &target.parse().unwrap(), true).await.into_body()
    }
}

fn upstream(service: &str) -> Upstream {
    Upstream::of(Name::new("n", service), "")
}

fn backend(weight: u32, upstream: Upstream) -> Backend {
    Backend { weight, upstream: Some(upstream), filters: Box::default() }
}

fn to(upstream: Upstream, filters: impl Into<Box<[Filter]>>) -> Rule {
    let route = Kind::HttpRoute.key("n", &upstream.service.name);
    Rule { filters: filters.into(), backends: [backend(1, upstream)].into(), ..Rule::of(route) }
}

fn rule(service: &str) -> Rule {
    to(upstream(service), [])
}

fn listener<const N: usize>(rules: [(&str, Rule); N]) -> Listener {
    let entry = |(path, rule): (&str, Rule)| {
        Arc::new(Entry {
            path: PathMatch::Prefix(path.into()),
            conditions: Box::default(),
            rule: Arc::new(rule),
        })
    };
    Listener { hosts: [("", rules.map(entry).into())].into_iter().collect(), ..Listener::default() }
}

fn port<const N: usize>(listeners: [(&str, Listener); N]) -> Port {
    let listeners = listeners.into_iter().map(|(host, listener)| (host, Arc::new(listener))).collect();
    Port { gateway: Some(Name::new("n", "gateway")), number: 80, listeners, ..Port::default() }
}

/// A backend that answers with the request as JSON, in HTTP/1.1 or HTTP/2. The header `x-status` chooses the status, and with `x-hang` it
/// never answers. `x-hang-from` limits that to the connection from one address.
struct Echo {
    address: SocketAddr,
    seen: Arc<Mutex<Vec<Value>>>,
    task: tokio::task::JoinHandle<()>,
}

impl Echo {
    async fn start(name: &'static str, tls: Option<tokio_rustls::TlsAcceptor>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, seen) = (listener.local_addr().unwrap(), Arc::<Mutex<Vec<Value>>>::default());
        let all = seen.clone();
        let task = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((socket, from)) = listener.accept().await {
                let (all, tls) = (all.clone(), tls.clone());
                connections.spawn(async move {
                    let service =
                        hyper::service::service_fn(|request| Echo::answer(name, from, request, all.clone()));
                    let builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
                    match tls {
                        Some(tls) => {
                            builder.serve_connection(TokioIo::new(tls.accept(socket).await?), service).await
                        }
                        None => builder.serve_connection(TokioIo::new(socket), service).await,
                    }
                });
            }
        });
        Echo { address, seen, task }
    }

    async fn answer(
        name: &str,
        from: SocketAddr,
        request: Request<Incoming>,
        all: Arc<Mutex<Vec<Value>>>,
    ) -> hyper::Result<Response<String>> {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let joined = |name| {
            head.headers
                .get_all(name)
                .iter()
                .map(|value| String::from_utf8_lossy(value.as_bytes()))
                .collect::<Vec<_>>()
                .join("|")
        };
        let headers: Value = head.headers.keys().map(|name| (name.as_str(), joined(name))).collect();
        let seen = json!({"name": name, "from": from, "line": format!("{} {}", head.method, head.uri), "headers": headers, "body": String::from_utf8_lossy(&body)});
        all.lock().push(seen.clone());
        if head.headers.contains_key("x-hang") || seen["headers"]["x-hang-from"] == seen["from"] {
            std::future::pending::<()>().await;
        }
        let status = seen["headers"]["x-status"].as_str().unwrap_or("200");
        Ok(Response::builder().status(status).header("x-user", name).body(seen.to_string()).unwrap())
    }

    fn count(&self) -> usize {
        self.seen.lock().len()
    }
}

impl Drop for Echo {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A backend whose connections a test handles itself.
async fn scripted(gateway: &Gateway, service: &str) -> TcpListener {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    gateway.endpoints(service, &[listener.local_addr().unwrap()]);
    listener
}

/// Reads up to the end of a text, or of the stream.
async fn read_until(stream: &mut (impl AsyncRead + Unpin), end: &str) -> String {
    let mut bytes = Vec::new();
    while !bytes.ends_with(end.as_bytes())
        && let Ok(byte) = stream.read_u8().await
    {
        bytes.push(byte);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Waits until the other side has closed the stream, and returns the rest.
async fn rest(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut bytes = Vec::new();
    let _ = stream.read_to_end(&mut bytes).await;
    String::from_utf8_lossy(&bytes).into_owned()
}

#[derive(Debug, Default)]
struct Answer {
    /// 0 if the connection ended.
    status: u16,
    headers: HeaderMap,
    body: String,
}

impl Answer {
    /// Reads a response of HTTP/1.1 with a declared length.
    async fn read(stream: &mut (impl AsyncRead + Unpin)) -> Self {
        let head = read_until(stream, "\r\n\r\n").await;
        let field = |(name, value): (&str, &str)| (name.parse().unwrap(), value.parse().unwrap());
        let headers = head.lines().skip(1).filter_map(|line| line.split_once(": ")).map(field).collect();
        let mut answer = Answer {
            status: head.get(9..12).map_or(0, |code| code.parse().unwrap()),
            headers,
            body: String::new(),
        };
        stream
            .take(answer.header("content-length").parse().unwrap_or(0))
            .read_to_string(&mut answer.body)
            .await
            .unwrap();
        answer
    }

    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    /// The request that an [`Echo`] has seen.
    fn seen(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|_| panic!("{self:?}"))
    }
}

async fn exchange(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), request: &str) -> Answer {
    let _ = stream.write_all(request.as_bytes()).await;
    Answer::read(stream).await
}

const GET: &str = "GET / HTTP/1.1\r\nHost: site\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nHost: site\r\nContent-Length: 4\r\n\r\nbody";

type Http2 = hyper::client::conn::http2::SendRequest<Full<Bytes>>;

async fn http2(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Http2 {
    let (sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    sender
}

async fn send(sender: &Http2, request: http::request::Builder, body: &str) -> Answer {
    let request = request.body(Full::from(body.to_owned())).unwrap();
    let Ok(response) = sender.clone().send_request(request).await else { return Answer::default() };
    let (head, body) = response.into_parts();
    let body = String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap();
    Answer { status: head.status.as_u16(), headers: head.headers, body }
}
