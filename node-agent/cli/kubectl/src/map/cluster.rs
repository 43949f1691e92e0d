//! Asks the nodes for their traffic, but only while a page is open.

use super::graph::Graph;
use super::history::{Course, History, STEP};
use super::traffic::Traffic;
use super::vertex::{Known, Vertex};
use crate::agents::{self, Failure, HOUR, Node, in_time};
use crate::pods::Pods;
use crate::why::{self, Target, TargetKind};
use anyhow::Context as _;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use skep_client::HttpClient;
use skep_object::names::dns1123_subdomain;
use skep_reports::TrafficReport;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

/// Interval between two requests to a node.
const INTERVAL: Duration = Duration::from_secs(2);

/// Number of edges of all nodes that are read at each interval. If there are more, the nodes are asked less often, since the reports of a
/// large cluster have many megabytes.
const EDGES: usize = 20_000;

/// Maximum number of intervals between two requests.
const MAX_INTERVALS: usize = 5;

/// Interval between two lists of the nodes.
const LIST_INTERVAL: Duration = Duration::from_secs(10);

/// Timeout for the answer of a node, and for listing the nodes.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How long a page waits for the slowest nodes when it is opened.
const FIRST_ANSWER: Duration = Duration::from_secs(3);

/// A page that has sent no request for this long is closed or in the background.
const CLOSED: Duration = Duration::from_secs(10);

/// The least time for which the last hour of the nodes is used again. It is multiplied as [`INTERVAL`], by [`intervals`].
const HISTORY_INTERVAL: Duration = Duration::from_secs(20);

/// Number of searches for a cause that run at once. Each asks all nodes.
const SEARCHES: usize = 2;

/// Number of intervals between two requests to a node, for this number of edges.
fn intervals(edges: usize) -> usize {
    (1 + edges / EDGES).min(MAX_INTERVALS)
}

/// The report of a node, or why there is none.
type Answer = Result<TrafficReport, Failure>;

/// The traffic of the cluster, shared by the pages and by what asks the nodes.
pub(super) struct Cluster {
    client: HttpClient,
    pods: Arc<Mutex<Pods>>,
    traffic: Mutex<Traffic>,
    start: Instant,
    /// When a page last asked.
    visited: Mutex<Option<Instant>>,
    /// Notified when a page asks after a while without any.
    opened: Notify,
    /// Whether all nodes were asked since then.
    is_complete: watch::Sender<bool>,
    /// The last hour, and when it is outdated. It is locked while the nodes are asked, so that all pages share one request.
    history: tokio::sync::Mutex<(History, Instant)>,
    searches: Semaphore,
}

impl Cluster {
    pub(super) fn new(client: HttpClient, pods: Arc<Mutex<Pods>>) -> Self {
        Cluster {
            client,
            pods,
            traffic: Mutex::default(),
            start: Instant::now(),
            visited: Mutex::default(),
            opened: Notify::new(),
            is_complete: watch::channel(false).0,
            history: tokio::sync::Mutex::new((History::default(), Instant::now())),
            searches: Semaphore::new(SEARCHES),
        }
    }

    /// The data for a page. The nodes are asked while this is called regularly.
    pub(super) async fn graph(&self, selected: &str) -> Graph {
        let before = self.visited.lock().replace(Instant::now());
        if before.is_none_or(|at| at.elapsed() > CLOSED) {
            self.is_complete.send_replace(false);
            self.opened.notify_one();
        }
        let mut is_complete = self.is_complete.subscribe();
        let _ = timeout(FIRST_ANSWER, is_complete.wait_for(|complete| *complete)).await;
        Graph::of(&self.traffic.lock(), selected, self.now())
    }

    /// The data for a page's time line.
    pub(super) async fn course(&self, selected: &str, namespaces: &[&str]) -> Course {
        let mut kept = self.history.lock().await;
        if kept.1 <= Instant::now() {
            let new = history(&self.client, &self.pods, HOUR, STEP).await;
            let lifetime = HISTORY_INTERVAL * intervals(new.size()) as u32;
            *kept = (new, Instant::now() + lifetime);
        }
        kept.0.course(selected.parse().ok().as_ref(), namespaces)
    }

    /// The answer of `kubectl skep why` for a vertex.
    pub(super) async fn why(
        &self,
        selected: &str,
        since: Option<Duration>,
    ) -> anyhow::Result<skep_diagnosis::Answer> {
        let target = target(selected).context("select a workload, a Service, an Ingress or an HTTPRoute")?;
        let _permit = self.searches.acquire().await?;
        why::incident(&self.client, &target, since).await
    }

    fn now(&self) -> f64 {
        self.start.elapsed().as_secs_f64()
    }

    fn is_visited(&self) -> bool {
        self.visited.lock().is_some_and(|at| at.elapsed() <= CLOSED)
    }

    /// Asks the nodes for ever.
    pub(super) async fn observe(&self) {
        let client = &self.client;
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut nodes: Vec<Node> = Vec::new();
        let mut listed: Option<Instant> = None;
        let mut asked = BTreeSet::new();
        let mut passed = 0;
        let mut answers: FuturesUnordered<LocalBoxFuture<'_, (String, Answer)>> = FuturesUnordered::new();
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    passed += 1;
                    if !self.is_visited() || passed < intervals(self.traffic.lock().edges()) {
                        continue;
                    }
                    passed = 0;
                    if listed.is_none_or(|at| at.elapsed() > LIST_INTERVAL) {
                        listed = self.list(&mut nodes).await.then(Instant::now);
                    }
                    for node in &nodes {
                        if asked.insert(node.name.clone()) {
                            answers.push(ask(client, node.name.clone()).boxed_local());
                        }
                    }
                }
                () = self.opened.notified() => {
                    passed = MAX_INTERVALS;
                    ticks.reset_immediately();
                    continue;
                }
                Some((node, answer)) = answers.next() => {
                    asked.remove(&node);
                    self.add(&node, answer, &nodes);
                }
            }
            if asked.is_empty() {
                self.is_complete.send_replace(true);
            }
        }
    }

    /// Reads the list of nodes again; returns whether that was possible.
    async fn list(&self, nodes: &mut Vec<Node>) -> bool {
        let answer = list_nodes(&self.client).await;
        let mut traffic = self.traffic.lock();
        traffic.error = match answer {
            Ok(list) => {
                *nodes = list;
                traffic.retain(|name| nodes.iter().any(|node| node.name == name));
                None
            }
            Err(error) => Some(error),
        };
        traffic.error.is_none()
    }

    fn add(&self, node: &str, answer: Answer, nodes: &[Node]) {
        if !nodes.iter().any(|one| one.name == node) {
            // The node was removed during the request.
            return;
        }
        let ranges: Vec<_> = nodes.iter().flat_map(|node| node.pod_ranges.iter().copied()).collect();
        let answer = answer.as_ref().map_err(|failure| failure.message.trim().to_owned());
        let pods = self.pods.lock();
        let known = Known { pods: &pods, ranges: &ranges };
        self.traffic.lock().add(node, answer, known, self.now());
    }
}

/// The object of a vertex, if a cause can be searched for. Its names become parts of the API's paths.
fn target(selected: &str) -> Option<Target> {
    let (kind, namespace, name) = match selected.parse().ok()? {
        Vertex::Workload { namespace, name } => (TargetKind::Workload, namespace, name),
        Vertex::Service { namespace, name } => (TargetKind::Service, namespace, name),
        Vertex::Route { namespace, kind, name } if kind == "Ingress" => {
            (TargetKind::Ingress, namespace, name)
        }
        Vertex::Route { namespace, kind, name } if kind == "HTTPRoute" => {
            (TargetKind::HttpRoute, namespace, name)
        }
        _ => return None,
    };
    let is_valid = [&namespace, &name].iter().all(|name| dns1123_subdomain(name, false).is_empty());
    is_valid.then_some(Target { kind, namespace, name })
}

async fn list_nodes(client: &HttpClient) -> Result<Vec<Node>, String> {
    let late = |_| format!("cannot list nodes: no answer within {} s", TIMEOUT.as_secs());
    timeout(TIMEOUT, agents::nodes(client)).await.map_err(late)?.map_err(|error| error.to_string())
}

async fn ask(client: &HttpClient, node: String) -> (String, Answer) {
    let answer = in_time(TIMEOUT, agents::read(client, &node, "/skep/edges")).await;
    (node, answer)
}

/// Asks all nodes for their last seconds, in intervals of at least `step` seconds.
pub(super) async fn history(client: &HttpClient, pods: &Mutex<Pods>, seconds: u32, step: u32) -> History {
    let mut history = History::default();
    let nodes = list_nodes(client).await.map_err(|error| history.problems.push(error)).unwrap_or_default();
    let ranges: Vec<_> = nodes.iter().flat_map(|node| node.pod_ranges.iter().copied()).collect();
    let ask = |Node { name, is_lost, .. }| async move {
        let limit = if is_lost { agents::PATIENCE } else { TIMEOUT };
        (in_time(limit, agents::history(client, &name, seconds, step)).await, name)
    };
    let mut answers = futures::stream::iter(nodes).map(ask).buffered(crate::AT_ONCE);
    while let Some((answer, node)) = answers.next().await {
        let answer = answer.map_err(|failure| failure.message.trim().to_owned());
        history.add(&node, answer, Known { pods: &pods.lock(), ranges: &ranges });
    }
    history
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_of_large_clusters_are_asked_less_often() {
        assert_eq!([0, 19_999, 40_000, 10_000_000].map(intervals), [1, 1, 3, 5]);
    }

    #[test]
    fn causes_are_searched_only_for_objects_with_valid_names() {
        for id in
            ["workload/shop/web", "service/shop/web", "route/shop/Ingress/web", "route/shop/HTTPRoute/web"]
        {
            assert!(
                target(id).is_some_and(|target| target.namespace == "shop" && target.name == "web"),
                "{id}"
            );
        }
        for id in
            ["", "outside/client", "route/shop/TCPRoute/web", "service/shop/../secrets/x", "service/a?b/web"]
        {
            assert_eq!(target(id), None, "{id}");
        }
    }
}
