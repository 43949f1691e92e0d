//! The agent's HTTPS server with the kubelet API: logs, exec, attach, port-forward, pods, metrics and
//! statistics.

pub mod access;
mod cgroup_metrics;
mod checkpoint;
mod endpoints;
mod files;
mod local_volumes;
pub mod metrics;
pub mod pod_resources;
pub mod query;
pub mod rates;
pub mod stats;
pub mod stream;
mod summary;
mod summary_details;
mod system_containers;
pub mod tls;
pub mod traffic;
pub mod translate;
mod volume_stats;

use crate::eviction::Meter;
use crate::workers::Pods;
use crate::workers::worker::PodSnapshot;
use access::{Access, Refusal};
use bytes::Bytes;
use futures::StreamExt;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioIo, TokioTimer};
use k8s_cri::v1 as cri;
use query::Query;
use rates::Rates;
use skep_macros::dyn_async;
use skep_object::duration;
use skep_pods_host::keep_alive;
use skep_pods_lifecycle::pod::log_request;
use skep_pods_lifecycle::pod::observed::{Container, State};
use skep_pods_lifecycle::pod::sandbox::id;
use skep_pods_lifecycle::pod::swap::SwapBehavior;
use skep_pods_runtime::logs;
use skep_pods_volumes::local::Transfers;
use std::collections::HashMap;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tls::{ClientCertificate, Tls};
use tokio::net::TcpListener;
use traffic::InterfaceTraffic;

/// How long CPU usage is measured for a response if it is not known from earlier requests.
const MEASUREMENT: Duration = Duration::from_secs(1);
/// How long a client without a valid certificate may take to begin its next request and send the headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(32);

/// Response body.
pub type Body = UnsyncBoxBody<Bytes, Infallible>;

/// Error that prevents the start of the server.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// A certificate or key file is invalid.
    #[error("{file}: {why}")]
    File {
        /// Path of the file.
        file: String,
        /// Description of the error.
        why: String,
    },
    /// Certificate and private key do not match.
    #[error("{key} is not the private key of {certificate}; replace both files together")]
    Pair {
        /// File of the certificate.
        certificate: String,
        /// File of the key.
        key: String,
    },
    /// The TLS configuration is invalid.
    #[error("TLS: {0}")]
    Tls(String),
}

/// Endpoints that other parts of the agent provide.
#[dyn_async]
pub trait AgentEndpoints: Send + Sync + 'static {
    /// Additional metrics in the Prometheus text format. May block for some milliseconds.
    fn metrics(&self) -> String;

    /// Response of `/skep/status`. May block for some milliseconds.
    fn status(&self) -> serde_json::Value;

    /// Traffic of pods by uid, except those in the host's network. May block for some milliseconds.
    fn pod_traffic(&self) -> HashMap<String, InterfaceTraffic> {
        HashMap::new()
    }

    /// Waits until the Service maps of this node contain the EndpointSlices up to a revision. Returns the revision that they have
    /// reached.
    async fn applied_endpoints(&self, revision: u64) -> u64;

    /// Response of `/skep/edges`: who is connected to whom. With a namespace, only what its users may see.
    async fn edges(&self, _namespace: Option<&str>) -> Response<Body> {
        not_found()
    }

    /// Response of `/skep/flows` for these query parameters: connections and drops as they happen, or their past.
    async fn flows(&self, _query: &str, _namespace: Option<&str>) -> Response<Body> {
        not_found()
    }

    /// The packets of a pod, for these query parameters.
    async fn capture(&self, _namespace: &str, _pod: &str, _query: &str) -> Response<Body> {
        not_found()
    }

    /// Response of `/skep/trace` for these query parameters. May block for some seconds.
    ///
    /// # Errors
    /// What is wrong with the request.
    fn trace(&self, _query: &str) -> Result<serde_json::Value, String> {
        Err("this agent cannot trace connections".to_owned())
    }
}

/// The server.
#[derive(Clone)]
pub struct Server {
    pods: Pods,
    extra: Arc<dyn AgentEndpoints>,
    access: Arc<Access>,
    rates: Arc<Rates>,
    meter: Arc<tokio::sync::Mutex<Meter>>,
    transfers: Arc<Transfers>,
}

impl Server {
    /// A server for these pods.
    pub fn new(pods: Pods, extra: Arc<dyn AgentEndpoints>) -> Self {
        let access = Arc::new(Access::new(Arc::new(pods.context().api.clone())));
        Self { pods, extra, access, rates: Arc::default(), meter: Arc::default(), transfers: Arc::default() }
    }

    /// Spawns the task that serves until the agent exits.
    pub fn spawn(self, listener: TcpListener, tls: Arc<Tls>) {
        tokio::spawn(self.run(listener, tls));
    }

    async fn run(self, listener: TcpListener, tls: Arc<Tls>) {
        tokio::spawn(tls.clone().follow());
        loop {
            let (stream, client) = skep_base::accept(|| listener.accept()).await;
            let (this, tls) = (self.clone(), tls.acceptor());
            tokio::spawn(async move {
                let _ = stream.set_nodelay(true);
                keep_alive(&stream);
                let handshake =
                    tokio::time::timeout(std::time::Duration::from_secs(10), tls.accept(stream)).await;
                let Ok(Ok((stream, certificate))) = handshake else { return };
                let timeout = certificate.verified().is_none().then_some(HEADER_TIMEOUT);
                let service = hyper::service::service_fn(move |r| {
                    let (this, certificate) = (this.clone(), certificate.clone());
                    async move { Ok::<_, Infallible>(this.admit(r, &certificate, client.ip()).await) }
                });
                let _ = hyper::server::conn::http1::Builder::new()
                    .timer(TokioTimer::new())
                    .header_read_timeout(timeout)
                    .serve_connection(TokioIo::new(stream), service)
                    .with_upgrades()
                    .await;
            });
        }
    }

    /// Authenticates, authorizes and answers a request.
    async fn admit(
        &self,
        r: Request<Incoming>,
        certificate: &ClientCertificate,
        client: IpAddr,
    ) -> Response<Body> {
        let header = r.headers().get(header::AUTHORIZATION).and_then(|v| v.to_str().ok()).unwrap_or_default();
        let token = header.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        let token = token.map(|(_, token)| (token.trim(), client)).filter(|(token, _)| !token.is_empty());
        match self.access.check(certificate.verified(), token, r.method().as_str(), r.uri().path()).await {
            Ok(()) => self.answer(r).await,
            Err(Refusal::Unauthorized) => unauthorized(certificate),
            Err(Refusal::Forbidden(why)) => text(StatusCode::FORBIDDEN, &format!("{why}\n")),
            Err(Refusal::TooManyTokens) => text(
                StatusCode::TOO_MANY_REQUESTS,
                "too many unknown tokens from this address: try again in ten seconds\n",
            ),
            Err(Refusal::Unknown(why)) => {
                tracing::warn!(%why, "cannot authenticate or authorize request");
                text(StatusCode::INTERNAL_SERVER_ERROR, "Internal Error\n")
            }
        }
    }

    async fn answer(&self, r: Request<Incoming>) -> Response<Body> {
        let path = r.uri().path().to_owned();
        let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
        let query = &r.uri().query().unwrap_or_default().to_owned();
        let q = Query::parse(query);
        if !matches!(*r.method(), Method::GET | Method::POST) {
            return text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
        }
        match parts.as_slice() {
            ["healthz"] | ["healthz", "ping" | "log" | "syncloop"] => text(StatusCode::OK, "ok"),
            ["pods"] => self.list(false),
            ["runningpods"] => self.list(true),
            ["metrics"] => {
                let mut stats = stats::without_usage(&self.pods);
                volume_stats::add(&mut stats, &self.pods.context().volumes).await;
                let mut out = metrics::agent(&stats);
                out.push_str(&self.pods.metrics());
                out.push_str(&self.pods.context().pressure.metrics());
                out.push_str(&self.pods.context().counters.metrics());
                out.push_str(&self.pods.context().rt.metrics());
                let extra = self.extra.clone();
                out.push_str(&tokio::task::spawn_blocking(move || extra.metrics()).await.unwrap_or_default());
                prometheus(&out)
            }
            ["metrics", "cadvisor"] => {
                let cx = self.pods.context().clone();
                let image = cx.rt.sandbox_image().await.unwrap_or_default();
                let stats = self.gather_with_traffic().await;
                let read = move || {
                    metrics::cadvisor(&stats, &image, |path| crate::cgroup::usage::read(&cx.cgroups, path))
                        + &cgroup_metrics::metrics(&stats, &cx.cgroups)
                };
                prometheus(&tokio::task::spawn_blocking(read).await.unwrap_or_default())
            }
            ["metrics", "resource"] => {
                prometheus(&metrics::resource(&stats::gather(&self.pods, &self.rates).await))
            }
            ["metrics", "probes"] => prometheus(&metrics::probes(&self.pods.context().probes)),
            ["stats", "summary"] => self.summary(q.flag("only_cpu_and_memory")).await,
            ["skep", "status"] => {
                let extra = self.extra.clone();
                json(&tokio::task::spawn_blocking(move || extra.status()).await.unwrap_or_default())
            }
            ["skep", "endpoints"] => endpoints::answer(&*self.extra, &q).await,
            ["skep", "edges"] => self.extra.edges(None).await,
            ["skep", "flows"] => self.extra.flows(query, None).await,
            ["skep", "namespaces", ns, "edges"] => self.extra.edges(Some(ns)).await,
            ["skep", "namespaces", ns, "flows"] => self.extra.flows(query, Some(ns)).await,
            ["skep", "capture", ns, pod] => self.extra.capture(ns, pod, query).await,
            ["skep", "trace"] => {
                let (extra, query) = (self.extra.clone(), query.clone());
                match tokio::task::spawn_blocking(move || extra.trace(&query)).await {
                    Ok(Ok(report)) => json(&report),
                    Ok(Err(why)) => text(StatusCode::BAD_REQUEST, &format!("{why}\n")),
                    Err(_) => text(StatusCode::INTERNAL_SERVER_ERROR, "Internal Error\n"),
                }
            }
            ["skep", "dial", address, port] => self.dial(r, address, port).await,
            ["skep", "volumes", rest @ ..] => self.local_volumes(r, rest).await,
            ["configz"] => json(&self.config()),
            ["logs", ..] => {
                let below = path.trim_start_matches('/').strip_prefix("logs").unwrap_or_default();
                files::answer(Path::new(files::LOGS), &query::decode(below)).await
            }
            ["containerLogs", ns, pod, c] => self.logs(ns, pod, c, &q).await,
            ["checkpoint", ns, pod, c] if *r.method() == Method::POST => {
                self.checkpoint(ns, pod, c, &q).await
            }
            ["exec", ns, pod, rest @ ..] => {
                let c = rest.last().copied().unwrap_or_default().to_owned();
                self.exec(r, ns, pod, &c, &q).await
            }
            ["attach", ns, pod, rest @ ..] => {
                let c = rest.last().copied().unwrap_or_default().to_owned();
                self.attach(r, ns, pod, &c, &q).await
            }
            ["portForward", ns, pod, ..] => self.forward(r, ns, pod, &q).await,
            _ => not_found(),
        }
    }

    async fn gather_with_traffic(&self) -> stats::Stats {
        let extra = self.extra.clone();
        let traffic = tokio::task::spawn_blocking(move || extra.pod_traffic());
        let mut stats = stats::gather(&self.pods, &self.rates).await;
        stats.add_traffic(&traffic.await.unwrap_or_default());
        stats
    }

    fn list(&self, running: bool) -> Response<Body> {
        let items: Vec<_> = self
            .pods
            .list()
            .into_iter()
            .filter(|s| !running || s.observed.any_running())
            .map(|s| (*s.pod).clone())
            .collect();
        json(&serde_json::json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items}))
    }

    async fn summary(&self, only_usage: bool) -> Response<Body> {
        let mut stats = self.gather_with_traffic().await;
        if stats.node.rate.is_none() && !stats.incomplete {
            // Nobody has asked for a while.
            tokio::time::sleep(MEASUREMENT).await;
            stats = self.gather_with_traffic().await;
        }
        if stats.incomplete {
            return text(StatusCode::INTERNAL_SERVER_ERROR, "the container runtime returned no statistics\n");
        }
        let now = jiff::Timestamp::from_second(jiff::Timestamp::now().as_second()).unwrap_or_default();
        let now = now.to_string();
        if only_usage {
            return json(&serde_json::json!(stats::summary(&stats, &now)));
        }
        let cx = self.pods.context().clone();
        volume_stats::add(&mut stats, &cx.volumes).await;
        let mut meter = self.meter.lock().await;
        volume_stats::add_ephemeral(&mut stats, &self.pods, &mut meter).await;
        drop(meter);
        let images = cx.rt.image_usage().await.ok();
        let complete = move || {
            let mut summary = stats::summary(&stats, &now);
            summary_details::add(&mut summary, &stats, &cx, images.as_ref(), &now);
            serde_json::json!(summary)
        };
        match tokio::task::spawn_blocking(complete).await {
            Ok(summary) => json(&summary),
            Err(_) => text(StatusCode::INTERNAL_SERVER_ERROR, "Internal Error\n"),
        }
    }

    /// Response of `/configz`: the settings in a KubeletConfiguration that apply to this agent.
    fn config(&self) -> serde_json::Value {
        let node = &self.pods.context().node;
        let settings = &node.settings;
        let inventory = self.pods.context().assignments.read(|inventory, _| inventory.clone());
        serde_json::json!({"kubeletconfig": {
            "kind": "KubeletConfiguration",
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "clusterDNS": node.cluster_dns,
            "clusterDomain": node.cluster_domain,
            "maxPods": node.max_pods,
            "podPidsLimit": settings.max_pids.unwrap_or(-1),
            "seccompDefault": settings.has_default_seccomp,
            "cpuCFSQuota": settings.has_cpu_quota,
            "cpuManagerPolicy": inventory.cpu_policy.as_str(),
            "reservedSystemCPUs": inventory.reserved.to_string(),
            "memoryManagerPolicy": if inventory.memory.is_some() { "Static" } else { "None" },
            "topologyManagerPolicy": inventory.alignment.as_str(),
            "topologyManagerScope": inventory.scope.as_str(),
            "singleProcessOOMKill": settings.single_process_oom_kill || !node.cgroup_v2,
            "memorySwap": {"swapBehavior": settings.swap.map_or("", SwapBehavior::as_str)},
            "crashLoopBackOff": {"maxContainerRestartPeriod": duration::format(settings.longest_backoff)},
            "podLogsDir": node.log_dir,
            "cgroupRoot": node.cgroup,
            "cgroupDriver": node.driver().to_string(),
            "authentication": {"anonymous": {"enabled": false}, "webhook": {"enabled": true}},
            "authorization": {"mode": "Webhook"},
            "enableServer": true,
            "enableDebuggingHandlers": true,
            "enableSystemLogHandler": true,
        }})
    }

    fn pod(&self, ns: &str, name: &str, q: &Query) -> Result<PodSnapshot, Box<Response<Body>>> {
        let found = match q.get("uid") {
            Some(uid) => self.pods.by_uid(uid),
            None => self.pods.find(ns, name),
        };
        found
            .ok_or_else(|| Box::new(text(StatusCode::NOT_FOUND, &format!("pod \"{name}_{ns}\" not found\n"))))
    }

    /// The running container with that name; default: the first one.
    fn running(&self, s: &PodSnapshot, name: &str) -> Result<Container, Box<Response<Body>>> {
        let first = s.pod.spec.as_ref().and_then(|p| p.containers.first()).map(|c| c.name.clone());
        let name = if name.is_empty() { first.unwrap_or_default() } else { name.to_owned() };
        s.observed.container(&name).filter(|c| c.state == State::Running).cloned().ok_or_else(|| {
            Box::new(text(StatusCode::INTERNAL_SERVER_ERROR, &format!("container not found ({name:?})\n")))
        })
    }

    async fn logs(&self, ns: &str, name: &str, container: &str, q: &Query) -> Response<Body> {
        let s = match self.pod(ns, name, q) {
            Ok(s) => s,
            Err(r) => return *r,
        };
        let known =
            s.pod.spec.as_ref().is_some_and(|p| skep_pods_lifecycle::pod::spec::find(p, container).is_some());
        if !known {
            let m = format!("container {container:?} not found in pod {name:?}\n");
            return text(StatusCode::NOT_FOUND, &m);
        }
        let c = match log_request::instance(&s.pod, &s.observed, container, q.flag("previous")) {
            Ok(c) => c,
            Err(why) => return text(StatusCode::BAD_REQUEST, &format!("{why}\n")),
        };
        let uid = id(&s.pod).uid;
        let log = self
            .pods
            .context()
            .node
            .pod_logs(ns, name, uid)
            .join(container)
            .join(format!("{}.log", c.attempt));
        let since = q.get("sinceTime").and_then(|t| t.parse().ok()).or_else(|| {
            let secs = q.get("sinceSeconds")?.parse::<i64>().ok()?;
            jiff::Timestamp::now().checked_sub(jiff::SignedDuration::from_secs(secs)).ok()
        });
        let options = logs::Options {
            follow: q.flag("follow"),
            tail: q.get("tailLines").and_then(|t| t.parse().ok()),
            since,
            timestamps: q.flag("timestamps"),
            limit: q.get("limitBytes").and_then(|t| t.parse().ok()),
            stream: q.get("stream").filter(|s| *s != "All").map(str::to_owned),
        };
        let (tx, rx) = tokio::sync::mpsc::channel(1);
        let (pods, uid, cid) = (self.pods.clone(), uid.to_owned(), c.id.clone());
        tokio::spawn(async move {
            let ended = has_ended(&pods, &uid, &cid);
            if let Err(error) = logs::send(log, options, tx, &pods.context().log_writes, ended).await {
                tracing::debug!(%error, "cannot send log");
            }
        });
        let body =
            StreamBody::new(logs::chunks(rx).map(|b| Ok::<_, Infallible>(Frame::data(b)))).boxed_unsync();
        let mut r = Response::new(body);
        r.headers_mut().insert(header::CONTENT_TYPE, http::HeaderValue::from_static("text/plain"));
        r
    }

    async fn exec(
        &self,
        r: Request<Incoming>,
        ns: &str,
        pod: &str,
        container: &str,
        q: &Query,
    ) -> Response<Body> {
        let c = match self.pod(ns, pod, q).and_then(|s| self.running(&s, container)) {
            Ok(c) => c,
            Err(r) => return *r,
        };
        let w = match stream_options(q) {
            Ok(w) => w,
            Err(r) => return *r,
        };
        let request = cri::ExecRequest {
            container_id: c.id,
            cmd: q.all("command"),
            tty: w.tty,
            stdin: w.stdin,
            stdout: w.stdout,
            stderr: w.stderr && !w.tty,
        };
        match self.pods.context().rt.exec_url(request).await {
            Ok(url) => stream::serve(r, &url, stream::Kind::Command(w)).await,
            Err(e) => text(StatusCode::INTERNAL_SERVER_ERROR, &e.message),
        }
    }

    async fn attach(
        &self,
        r: Request<Incoming>,
        ns: &str,
        pod: &str,
        container: &str,
        q: &Query,
    ) -> Response<Body> {
        let found = self.pod(ns, pod, q).and_then(|s| self.running(&s, container).map(|c| (s, c)));
        let (s, c) = match found {
            Ok(x) => x,
            Err(r) => return *r,
        };
        let mut w = match stream_options(q) {
            Ok(w) => w,
            Err(r) => return *r,
        };
        w.tty = s
            .pod
            .spec
            .as_ref()
            .and_then(|p| skep_pods_lifecycle::pod::spec::find(p, &c.name))
            .is_some_and(|c| c.tty == Some(true));
        let request = cri::AttachRequest {
            container_id: c.id,
            stdin: w.stdin,
            tty: w.tty,
            stdout: w.stdout,
            stderr: w.stderr && !w.tty,
        };
        match self.pods.context().rt.attach_url(request).await {
            Ok(url) => stream::serve(r, &url, stream::Kind::Command(w)).await,
            Err(e) => text(StatusCode::INTERNAL_SERVER_ERROR, &e.message),
        }
    }

    /// Connects to a pod IP of this node on behalf of the API server.
    async fn dial(&self, r: Request<Incoming>, address: &str, port: &str) -> Response<Body> {
        let (Ok(ip), Ok(port)) = (address.parse::<IpAddr>(), port.parse()) else {
            return text(StatusCode::BAD_REQUEST, "invalid address or port\n");
        };
        let has = |s: &PodSnapshot| {
            let sandbox = s.observed.sandboxes.first().filter(|sandbox| sandbox.ready);
            sandbox.is_some_and(|sandbox| sandbox.ips.iter().any(|own| own.parse() == Ok(ip)))
        };
        if !self.pods.list().iter().any(has) {
            return text(StatusCode::NOT_FOUND, &format!("no pod of this node has the address {ip}\n"));
        }
        stream::dial(r, SocketAddr::new(ip, port)).await
    }

    async fn forward(&self, r: Request<Incoming>, ns: &str, pod: &str, q: &Query) -> Response<Body> {
        let s = match self.pod(ns, pod, q) {
            Ok(s) => s,
            Err(r) => return *r,
        };
        // WebSocket clients pass the ports as parameters, SPDY clients with each stream.
        let named = [q.all("port"), q.all("ports")].concat();
        let ports: Result<Vec<u16>, _> = named.iter().flat_map(|p| p.split(',')).map(str::parse).collect();
        let Ok(ports) = ports else {
            return text(StatusCode::BAD_REQUEST, "query parameter \"port\" is not a port number\n");
        };
        let Some(sandbox) = s.observed.sandboxes.first().filter(|x| x.ready) else {
            return text(StatusCode::NOT_FOUND, "the pod is not running\n");
        };
        let ports = ports.into_iter().map(i32::from).collect();
        match self.pods.context().rt.port_forward_url(&sandbox.id, ports).await {
            Ok(url) => stream::serve(r, &url, stream::Kind::Ports).await,
            Err(e) => text(StatusCode::INTERNAL_SERVER_ERROR, &e.message),
        }
    }
}

/// Waits until a container has exited or is gone.
async fn has_ended(pods: &Pods, uid: &str, id: &str) {
    let is_alive = |c: &Container| c.id == id && matches!(c.state, State::Running | State::Created);
    loop {
        let changed = pods.context().running_changed.notified();
        if !pods.by_uid(uid).is_some_and(|s| s.observed.containers.iter().any(is_alive)) {
            return;
        }
        // Nothing announces the end of a container that was never seen running.
        let _ = tokio::time::timeout(Duration::from_secs(1), changed).await;
    }
}

/// The requested streams; a response with status 400 if there are none.
fn stream_options(q: &Query) -> Result<translate::StreamOptions, Box<Response<Body>>> {
    let flag = |a: &str, b: &str| q.flag(a) || q.flag(b);
    let options = translate::StreamOptions {
        stdin: flag("stdin", "input"),
        stdout: flag("stdout", "output"),
        stderr: flag("stderr", "error"),
        tty: q.flag("tty"),
    };
    if !(options.stdin || options.stdout || options.stderr) {
        let why = "you must specify at least 1 of stdin, stdout, stderr\n";
        return Err(Box::new(text(StatusCode::BAD_REQUEST, why)));
    }
    Ok(options)
}

/// A plain text response.
pub fn text(status: StatusCode, body: &str) -> Response<Body> {
    let mut r = Response::new(Full::new(Bytes::copy_from_slice(body.as_bytes())).boxed_unsync());
    *r.status_mut() = status;
    r.headers_mut().insert(header::CONTENT_TYPE, http::HeaderValue::from_static("text/plain; charset=utf-8"));
    r
}

/// Also closes the connection of an invalid certificate. The next connection is verified again, perhaps with a newer CA or clock.
fn unauthorized(certificate: &ClientCertificate) -> Response<Body> {
    let ClientCertificate::Invalid(why) = certificate else {
        return text(StatusCode::UNAUTHORIZED, "Unauthorized\n");
    };
    let message = format!("Unauthorized: {why}; send a token or a valid client certificate of the cluster\n");
    let mut response = text(StatusCode::UNAUTHORIZED, &message);
    response.headers_mut().insert(header::CONNECTION, http::HeaderValue::from_static("close"));
    response
}

fn not_found() -> Response<Body> {
    text(StatusCode::NOT_FOUND, "404 page not found\n")
}

fn json(v: &serde_json::Value) -> Response<Body> {
    let mut r = text(StatusCode::OK, &v.to_string());
    r.headers_mut().insert(header::CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
    r
}

fn prometheus(lines: &str) -> Response<Body> {
    let mut r = text(StatusCode::OK, lines);
    let kind = http::HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    r.headers_mut().insert(header::CONTENT_TYPE, kind);
    r
}
