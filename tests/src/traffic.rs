//! A made-up cluster whose nodes report traffic, for `kubectl skep flows`, `top` and `map`: an API server on 127.0.0.1, without TLS.
//!
//! The clocks of its nodes go on by two seconds with each report, so that rates do not depend on the speed of the machine.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use skep_reports::{Figures, HistoryQuery, Interval, Timeline, TrafficReport};

/// Names of workloads in a namespace. Each calls two others, from left to right, through Services.
const NAMES: [&str; 20] = [
    "web", "api", "worker", "db", "queue", "cache", "search", "mail", "payments", "orders", "stock", "users",
    "reports", "images", "prices", "carts", "reviews", "billing", "exports", "audit",
];

/// Pods of each workload.
const PODS: usize = 2;

/// Interval between the events of a node.
const EVENT_INTERVAL: Duration = Duration::from_millis(50);

/// A workload; its pods have the numbers from 0 to [`PODS`].
#[derive(Debug, Clone)]
struct Workload {
    namespace: String,
    name: String,
    /// Its position among all workloads.
    index: usize,
}

impl Workload {
    fn pod(&self, number: usize) -> String {
        format!("{}-7d9f8c6b5d-x{number}x4z", self.name)
    }

    fn address(&self, number: usize) -> String {
        format!("10.1.{}.{}", self.index / 100, self.index % 100 * PODS + number)
    }

    /// A pod as the node reports it on which it runs.
    fn peer(&self, number: usize) -> Value {
        json!({"address": self.address(number), "namespace": self.namespace, "pod": self.pod(number), "workload": self.name})
    }

    fn service(&self) -> Value {
        json!({"namespace": self.namespace, "name": self.name})
    }
}

#[derive(Debug, Default)]
struct State {
    workloads: Vec<Workload>,
    /// Names of the nodes, and of those that do not answer.
    nodes: Mutex<(Vec<String>, BTreeSet<String>)>,
    /// Number of reports of each node.
    reports: Mutex<BTreeMap<String, u64>>,
    /// The name of a machine that all nodes exclude.
    excluded: Mutex<Option<String>>,
    is_stopped: AtomicBool,
}

/// A running made-up cluster. It ends when it is dropped.
pub struct MadeUpCluster {
    address: SocketAddr,
    state: Arc<State>,
    dir: tempfile::TempDir,
}

impl MadeUpCluster {
    /// Starts a cluster with three nodes and this number of workloads, the first of which has the name `first`.
    ///
    /// # Errors
    /// When no port can be opened, and I/O errors.
    pub fn start(workloads: usize, first: &str) -> Result<Self> {
        let workloads = (0..workloads).map(|index| {
            let (team, name) = (index / NAMES.len(), NAMES[index % NAMES.len()]);
            let namespace = if team == 0 { "shop".to_owned() } else { format!("team-{team}") };
            let name = if index == 0 { first } else { name };
            Workload { namespace, name: name.to_owned(), index }
        });
        let nodes = ["node-1", "node-2", "node-3"].map(String::from).to_vec();
        let state = Arc::new(State {
            workloads: workloads.collect(),
            nodes: Mutex::new((nodes, BTreeSet::new())),
            ..State::default()
        });
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let cluster = MadeUpCluster { address: listener.local_addr()?, state, dir: tempfile::tempdir()? };
        std::fs::write(cluster.kubeconfig(), cluster.config().to_string())?;
        let state = cluster.state.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if state.is_stopped.load(Ordering::Relaxed) {
                    return;
                }
                let state = state.clone();
                // An error only means that the client has left.
                thread::spawn(move || state.serve(stream));
            }
        });
        Ok(cluster)
    }

    /// Path of a kubeconfig for it.
    #[must_use]
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.path().join("kubeconfig")
    }

    fn config(&self) -> Value {
        json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "it",
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
            "clusters": [{"name": "it", "cluster": {
                "server": format!("http://{}", self.address), "certificate-authority-data": STANDARD.encode("none")}}],
            "users": [{"name": "it", "user": {}}],
        })
    }

    /// Replaces the nodes. Those in `silent` do not answer.
    pub fn set_nodes(&self, nodes: &[&str], silent: &[&str]) {
        let names = nodes.iter().map(|&name| name.to_owned()).collect();
        let silent = silent.iter().map(|&name| name.to_owned()).collect();
        *self.state.nodes.lock().unwrap_or_else(PoisonError::into_inner) = (names, silent);
    }

    /// Lets all nodes exclude a machine with this name, which has the second pod of every third workload.
    pub fn exclude(&self, name: &str) {
        *self.state.excluded.lock().unwrap_or_else(PoisonError::into_inner) = Some(name.to_owned());
    }

    /// Closes the port of the API server.
    pub fn stop(&self) {
        self.state.is_stopped.store(true, Ordering::Relaxed);
        // Wakes the thread that accepts connections.
        let _ = TcpStream::connect(self.address);
    }
}

impl Drop for MadeUpCluster {
    fn drop(&mut self) {
        self.stop();
    }
}

impl State {
    /// Answers a request. Each has a connection of its own.
    fn serve(&self, mut stream: TcpStream) -> Result<()> {
        let mut reader = BufReader::new(stream.try_clone()?);
        let mut line = String::new();
        reader.read_line(&mut line)?;
        let path = line.split(' ').nth(1).context("a request without a path")?.to_owned();
        while !line.trim().is_empty() {
            line.clear();
            reader.read_line(&mut line)?;
        }
        let (path, query) = path.split_once('?').unwrap_or((path.as_str(), ""));
        let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
        match parts.as_slice() {
            ["api", "v1", "nodes"] => respond(&mut stream, 200, &self.node_list()),
            ["api", "v1", "pods"] if query.contains("watch=true") => {
                begin(&mut stream, 200)?;
                // Nothing changes until the client leaves.
                reader.read_to_end(&mut vec![])?;
                Ok(())
            }
            ["api", "v1", "pods"] => respond(&mut stream, 200, &self.pod_list()),
            ["api", "v1", "nodes", node, "proxy", "skep", endpoint] => {
                if self.nodes.lock().unwrap_or_else(PoisonError::into_inner).1.contains(*node) {
                    let status = json!({"kind": "Status", "code": 503, "reason": "ServiceUnavailable",
                        "message": format!("{node} is switched off")});
                    return respond(&mut stream, 503, &status);
                }
                match *endpoint {
                    "edges" => respond(&mut stream, 200, &self.report(node)),
                    "flows" => match HistoryQuery::parse(query)? {
                        Some(query) if !query.only_connections => {
                            respond(&mut stream, 200, &self.timeline(node, &query)?)
                        }
                        Some(_) if *node == "node-2" => {
                            let busy = json!({"kind": "Status", "code": 503, "message": "the agent is busy"});
                            respond(&mut stream, 503, &busy)
                        }
                        Some(_) => respond(&mut stream, 200, &history(node)),
                        None => self.stream_events(stream, node),
                    },
                    _ => respond(&mut stream, 404, &Value::Null),
                }
            }
            _ => respond(&mut stream, 404, &Value::Null),
        }
    }

    fn node_list(&self) -> Value {
        let nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
        let node = |name: &String| json!({"metadata": {"name": name}, "spec": {"podCIDRs": ["10.1.0.0/16"]}});
        let items: Vec<Value> = nodes.0.iter().map(node).collect();
        json!({"kind": "NodeList", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": items})
    }

    fn pod_list(&self) -> Value {
        let pods = self.workloads.iter().flat_map(|workload| (0..PODS).map(move |number| (workload, number)));
        let items: Vec<Value> = pods
            .map(|(workload, number)| {
                let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "controller": true, "uid": "u",
                    "name": format!("{}-7d9f8c6b5d", workload.name)});
                json!({
                    "metadata": {"namespace": workload.namespace, "name": workload.pod(number), "ownerReferences": [owner],
                        "labels": {"pod-template-hash": "7d9f8c6b5d"}},
                    "status": {"phase": "Running", "startTime": time(0), "podIPs": [{"ip": workload.address(number)}]},
                })
            })
            .collect();
        json!({"kind": "PodList", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": items})
    }

    /// The workloads that one calls: two in its namespace, like the branches of a tree. The first ones of all teams use the API of
    /// the shop.
    fn called_by(&self, caller: &Workload) -> impl Iterator<Item = &Workload> {
        let (start, place) = (caller.index - caller.index % NAMES.len(), caller.index % NAMES.len());
        let branches = [2 * place + 1, 2 * place + 2].into_iter().filter(|place| *place < NAMES.len());
        let shared = (place == 0 && start > 0).then_some(1);
        branches
            .map(move |place| start + place)
            .chain(shared)
            .filter_map(move |index| self.workloads.get(index))
    }

    /// The next report of a node, with the edges of the clients that run there.
    fn report(&self, node: &str) -> Value {
        let count = {
            let mut reports = self.reports.lock().unwrap_or_else(PoisonError::into_inner);
            let count = reports.entry(node.to_owned()).or_default();
            *count += 1;
            *count
        };
        self.sums(node, 2 * count)
    }

    /// The agents have run for 50 minutes, and all was well until 20 minutes ago.
    fn timeline(&self, node: &str, query: &HistoryQuery) -> Result<Value> {
        let end = query.until.map_or(3000, |until| u64::from(until).saturating_sub(START).min(3000));
        let (since, step) =
            (u64::from(query.since).min(end), u64::from(query.step.context("no step")?).clamp(1, 60));
        let report: TrafficReport = serde_json::from_value(self.sums(node, step))?;
        let (subjects, figures): (Vec<_>, Vec<_>) =
            report.figures().map(|(_, subject, sums)| (subject, sums)).unzip();
        let interval = |index: u64| {
            let until = (index * step) as f64;
            let then = |sums: Figures| match until + ((3000 - end) as f64) < 1200.0 {
                true => sums,
                false => Figures { errors: 0, waiting: 0, waited_seconds: 0.0, ..sums },
            };
            let figures = figures.iter().cloned().map(then).enumerate().collect();
            Interval { from: until + step as f64, until, figures, ..Interval::default() }
        };
        let intervals = (0..since.div_ceil(step)).rev().map(interval).collect();
        let timeline =
            Timeline { node: node.to_owned(), at: time(end), subjects, intervals, counted: report.counted };
        Ok(json!({"until": query.until, "timeline": timeline}))
    }

    /// What a node has counted after some seconds.
    fn sums(&self, node: &str, seconds: u64) -> Value {
        let (mut operations, mut turns, mut calls, mut counted) =
            (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let (mut edges, mut dns, mut http, mut refusals) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for caller in
            self.workloads.iter().filter(|workload| node == format!("node-{}", workload.index % 3 + 1))
        {
            for number in 0..PODS {
                if caller.index == 0 {
                    let visitor = json!({"address": format!("192.0.2.{number}")});
                    edges.push(edge(visitor, caller.peer(number), Value::Null, 5 * seconds, 0));
                }
                for called in self.called_by(caller) {
                    let opened = (1 + (caller.index + called.index) as u64 % 5) * seconds;
                    let (opened, failed) = match called.name.as_str() {
                        "queue" => (opened, opened),
                        "cache" => (0, opened),
                        _ => (opened, 0),
                    };
                    // The node knows no names of pods on other nodes.
                    let server = json!({"address": called.address(number)});
                    let client = caller.peer(number);
                    // Each pod has 35 requests of 12 ms in a second.
                    let requests = |mut more: Value| {
                        (more["client"], more["server"], more["port"]) =
                            (client.clone(), server.clone(), json!(8080));
                        (more["requests"], more["timed"]) = (json!(35 * seconds), json!(35 * seconds));
                        more["seconds"] = json!(0.42 * seconds as f64);
                        more
                    };
                    match called.name.as_str() {
                        "db" => {
                            let errors = 14 * seconds * number as u64;
                            let mut sums = requests(json!({"errors": errors, "lastError": "503"}));
                            http.push(sums.clone());
                            (sums["protocol"], sums["client"]) = (json!("http"), json!({}));
                            sums["operation"] = json!(["GET /items/{id}", "POST /checkout"][number]);
                            operations.push(sums);
                            counted.push(called.peer(number));
                        }
                        "cache" => refusals.push(
                            json!({"client": client, "server": server, "port": 8080, "protocol": "TCP",
                            "policies": [format!("{}/only-api", called.namespace)]}),
                        ),
                        "search" => {
                            calls.push(requests(json!({"protocol": "grpc", "unknown": 35 * seconds})))
                        }
                        "payments" => turns.push(requests(
                            json!({"atClient": true, "durations": [[402_000, 35 * seconds]]}),
                        )),
                        "stock" => calls
                            .push(json!({"protocol": "postgresql", "client": client, "server": server,
                            "port": 8080, "waiting": 15, "waitedSeconds": 18.0})),
                        _ => {}
                    }
                    edges.push(edge(client, server, called.service(), opened, failed));
                }
                let resolver = json!({"namespace": "kube-system", "name": "kube-dns"});
                let mut query = edge(caller.peer(number), json!({"node": node}), resolver, seconds, 0);
                (query["port"], query["protocol"]) = (json!(53), json!("UDP"));
                edges.push(query);
                dns.push(json!({"client": caller.peer(number), "seconds": 0.001 * seconds as f64,
                    "responses": {"NOERROR": seconds, "NXDOMAIN": 3 * seconds}}));
            }
        }
        json!({"node": node, "at": time(seconds), "edges": edges, "dns": dns, "http": http, "refusals": refusals,
            "operations": operations, "turns": turns, "calls": calls, "counted": counted, "excluded": self.exclusions()})
    }

    fn exclusions(&self) -> Vec<Value> {
        let lost = self.workloads.iter().skip(1).step_by(3);
        let ranges: Vec<String> = lost.map(|workload| format!("{}/32", workload.address(1))).collect();
        let excluded = self.excluded.lock().unwrap_or_else(PoisonError::into_inner);
        excluded
            .iter()
            .map(|name| json!({"node": name, "ranges": ranges, "excludedSince": time(1)}))
            .collect()
    }

    /// Sends an event of the first workload at intervals, until the client leaves.
    fn stream_events(&self, mut stream: TcpStream, node: &str) -> Result<()> {
        write!(stream, "HTTP/1.1 200 x\r\nContent-Type: application/x-ndjson\r\nConnection: close\r\n\r\n")?;
        let (client, server) = (&self.workloads[0], &self.workloads[1]);
        for second in 0.. {
            let event = json!({"at": time(second), "node": node, "kind": "opened", "client": client.peer(0),
                "server": {"address": server.address(1)}, "service": server.service(), "serverPort": 8080,
                "protocol": "TCP", "seconds": 0.0004});
            writeln!(stream, "{event}")?;
            thread::sleep(EVENT_INTERVAL);
        }
        Ok(())
    }
}

/// An edge of connections that were opened in 0.4 ms and are closed again.
fn edge(client: Value, server: Value, service: Value, opened: u64, failed: u64) -> Value {
    json!({"client": client, "server": server, "service": service, "port": 8080, "protocol": "TCP",
        "opened": opened, "closed": opened, "failed": failed, "sentBytes": 800 * opened, "receivedBytes": 24_000 * opened,
        "connectSeconds": 0.0004 * opened as f64, "rttSeconds": 0.0002 * opened as f64})
}

/// Three minutes of a node, with two refused connections whose times alternate with those of the other nodes.
fn history(node: &str) -> Value {
    let number: u64 = node.trim_start_matches("node-").parse().unwrap_or_default();
    let event = |second| {
        json!({"at": time(second), "node": node, "kind": "failed", "reason": "refused", "client": {"node": node},
            "server": {"address": "192.0.2.1"}, "serverPort": 80, "protocol": "TCP"})
    };
    json!({"events": [event(10 + number), event(number)], "timeline": {"at": time(180), "intervals": [{"from": 180.0}]}})
}

/// The time zero of [`time`], in seconds since 1970.
const START: u64 = 1_767_225_600;

/// An RFC 3339 timestamp.
fn time(seconds: u64) -> String {
    let (day, hour) = (seconds / 86_400 % 28 + 1, seconds / 3600 % 24);
    format!("2026-01-{day:02}T{hour:02}:{:02}:{:02}Z", seconds / 60 % 60, seconds % 60)
}

fn begin(stream: &mut TcpStream, code: u16) -> Result<()> {
    write!(stream, "HTTP/1.1 {code} x\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n")?;
    Ok(())
}

fn respond(stream: &mut TcpStream, code: u16, body: &Value) -> Result<()> {
    begin(stream, code)?;
    write!(stream, "{body}")?;
    Ok(())
}

/// The built plugin of kubectl, to be run with the made-up cluster.
#[must_use]
pub fn plugin(kubeconfig: &Path) -> std::process::Command {
    let mut plugin = xtask::run::command(xtask::layout::Layout::find().bin().join("kubectl-skep"));
    plugin.arg("--kubeconfig").arg(kubeconfig);
    plugin
}
