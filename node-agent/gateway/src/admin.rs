//! The admin port: probes and metrics, and for the node's agent the revision of the endpoints, the sums by route, and traces.

use crate::explain;
use crate::limits::Admission;
use crate::worker::Shared;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response, StatusCode, Uri};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use serde_json::json;
use skep_metrics::{Exposition, Kind};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::net::TcpListener;

const MAX_CONNECTIONS: u32 = 200;
/// Time limit of a connection, which serves one request.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Serves the port on a thread of its own, so that probes are answered however long a plan takes.
pub(crate) fn start(listener: std::net::TcpListener, shared: Arc<Shared>) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = {
        let _inside = runtime.enter();
        TcpListener::from_std(listener)?
    };
    std::thread::Builder::new()
        .name("admin".to_owned())
        .spawn(move || runtime.block_on(serve(listener, shared)))
        .map(drop)
}

async fn serve(listener: TcpListener, shared: Arc<Shared>) {
    let admission = Admission::new(MAX_CONNECTIONS);
    let exposition = Arc::new(tokio::sync::Semaphore::new(2));
    loop {
        let (socket, from) = skep_base::accept(|| listener.accept()).await;
        let from = from.ip().to_canonical();
        let Some(slot) = admission.admit(from) else { continue };
        let (shared, exposition) = (shared.clone(), exposition.clone());
        tokio::spawn(async move {
            // The text of the metrics may have megabytes, so few connections hold one at a time.
            let turn = tokio::sync::OnceCell::new();
            let service = hyper::service::service_fn(|request: Request<hyper::body::Incoming>| {
                let (shared, turn, exposition) = (&shared, &turn, &exposition);
                async move {
                    if request.uri().path() == "/metrics" {
                        turn.get_or_init(|| exposition.acquire()).await;
                    }
                    let is_node = from.is_loopback() || shared.options.node_addresses.contains(&from);
                    Ok::<_, Infallible>(respond(shared, request.uri(), is_node).await)
                }
            });
            let connection = http1::Builder::new()
                .keep_alive(false)
                .max_buf_size(32 << 10)
                .serve_connection(TokioIo::new(socket), service);
            let _ = tokio::time::timeout(TIMEOUT, connection).await;
            drop(slot);
        });
    }
}

pub(crate) async fn respond(shared: &Shared, uri: &Uri, is_node: bool) -> Response<String> {
    const TEXT: &str = "text/plain";
    const JSON: &str = "application/json";
    let query: Vec<(String, String)> =
        form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).into_owned().collect();
    let error = |status, text: &str| (status, TEXT, format!("{text}\n"));
    let (status, content_type, body) = match uri.path() {
        "/readyz" if !shared.is_ready.load(Relaxed) => error(
            StatusCode::SERVICE_UNAVAILABLE,
            "waiting for the API server's routes, endpoints and Secrets",
        ),
        "/readyz" if shared.is_draining.load(Relaxed) => error(StatusCode::SERVICE_UNAVAILABLE, "exiting"),
        "/readyz" | "/healthz" => error(StatusCode::OK, "ok"),
        "/metrics" => (StatusCode::OK, skep_metrics::CONTENT_TYPE, metrics(shared)),
        "/applied" => match values(&query, "revision").next().and_then(|revision| revision.parse().ok()) {
            Some(revision) => (StatusCode::OK, TEXT, shared.endpoints.applied(revision).await.to_string()),
            None => error(StatusCode::BAD_REQUEST, "the parameter `revision` must be a number"),
        },
        // They show the routes and endpoints of all namespaces.
        "/routes" | "/trace" if !is_node => error(
            StatusCode::FORBIDDEN,
            "only for the node's agent: use `kubectl skep map` or `kubectl skep trace`",
        ),
        "/routes" => (StatusCode::OK, JSON, json!(shared.metrics.reports()).to_string()),
        "/trace" => match question(&query) {
            Some((port, head)) => {
                (StatusCode::OK, JSON, json!(explain::trace(shared, port, &head)).to_string())
            }
            None => error(
                StatusCode::BAD_REQUEST,
                "expected ?port=8443&url=https://HOST/PATH, and optionally &method=GET&header=NAME:VALUE",
            ),
        },
        _ => error(StatusCode::NOT_FOUND, "the paths are /healthz, /readyz and /metrics"),
    };
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn values<'a>(query: &'a [(String, String)], name: &'a str) -> impl Iterator<Item = &'a str> {
    query.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
}

fn metrics(shared: &Shared) -> String {
    let mut out = Exposition::default();
    skep_metrics::process(&mut out, env!("CARGO_PKG_VERSION"));
    out.family("skep_gateway_connections", Kind::Gauge, "Open connections of clients.")
        .sample(&[], shared.admission.open());
    shared.metrics.expose(&mut out);
    out.into_text()
}

/// The port in the pod and the request that a trace is about.
fn question(query: &[(String, String)]) -> Option<(u16, http::request::Parts)> {
    let method = values(query, "method").next().unwrap_or("GET");
    let mut request = Request::builder().uri(values(query, "url").next()?).method(method);
    for header in values(query, "header") {
        let (name, value) = header.split_once(':')?;
        request = request.header(name, value.trim());
    }
    Some((values(query, "port").next()?.parse().ok()?, request.body(()).ok()?.into_parts().0))
}
