//! Asks the nodes for their traffic, but only while a page is open.

use super::graph::Graph;
use super::history::{Course, History, time_line};
use super::traffic::Traffic;
use super::vertex::{Known, Vertex};
use crate::agents::{Failure, Node, Viewer, in_time};
use crate::past::Past;
use crate::period::{self, HOUR, MINUTE, Period};
use crate::pods::Pods;
use crate::why::{self, Target, TargetKind};
use anyhow::Context as _;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use skep_base::cidr::IpNet;
use skep_object::names::dns1123_subdomain;
use skep_reports::{Events, HistoryQuery, TrafficReport};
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

/// The least time for which the past of the nodes is used again. It is multiplied as [`INTERVAL`], by [`intervals`].
const HISTORY_INTERVAL: Duration = Duration::from_secs(20);

/// Number of searches for a cause that run at once. Each asks all nodes.
const SEARCHES: usize = 2;

/// Number of intervals between two requests to a node, for this number of edges.
fn intervals(edges: usize) -> usize {
    (1 + edges / EDGES).min(MAX_INTERVALS)
}

/// The report of a node, or why there is none.
type Answer = Result<TrafficReport, Failure>;

/// Something about a period, and when it is outdated. It is locked while the nodes are asked, so that all pages share one request.
type Kept<T> = tokio::sync::Mutex<Option<(Period, Instant, T)>>;

/// When the figures of a period are asked for again. A long period costs the nodes more, and changes less.
fn expiry(period: Period, history: &History) -> Instant {
    let factor =
        if period.seconds > HOUR && history.problems.is_empty() { 15 } else { intervals(history.size()) };
    Instant::now() + HISTORY_INTERVAL * factor as u32
}

/// The traffic of the cluster, shared by the pages and by what asks the nodes.
pub(super) struct Cluster {
    viewer: Viewer,
    pods: Arc<Mutex<Pods>>,
    traffic: Mutex<Traffic>,
    start: Instant,
    /// When a page last asked.
    visited: Mutex<Option<Instant>>,
    /// Notified when a page asks after a while without any.
    opened: Notify,
    /// Whether all nodes were asked since then.
    is_complete: watch::Sender<bool>,
    /// That of the last time line.
    history: Kept<History>,
    /// That of the last period that a page has shown, with the words for the page.
    recorded: Kept<(Traffic, String, Vec<String>)>,
    searches: Semaphore,
}

impl Cluster {
    pub(super) fn new(viewer: Viewer, pods: Arc<Mutex<Pods>>) -> Self {
        Cluster {
            viewer,
            pods,
            traffic: Mutex::default(),
            start: Instant::now(),
            visited: Mutex::default(),
            opened: Notify::new(),
            is_complete: watch::channel(false).0,
            history: Kept::default(),
            recorded: Kept::default(),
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
        let mut graph = Graph::of(&self.traffic.lock(), selected, self.now());
        graph.notes.extend(self.viewer.limitation());
        graph
    }

    /// The same for a past period.
    pub(super) async fn past_graph(&self, selected: &str, period: Period) -> Graph {
        let mut kept = self.recorded.lock().await;
        let fresh = kept.take().filter(|(of, until, _)| *of == period && *until > Instant::now());
        let (.., (traffic, text, notes)) = kept.insert(match fresh {
            Some(fresh) => fresh,
            None => {
                let query = period.query(if period.seconds > HOUR { period.seconds } else { MINUTE });
                let (history, ranges) = history(&self.viewer, &self.pods, &query).await;
                let mut traffic =
                    Traffic::recorded(&history, Known { pods: &self.pods.lock(), ranges: &ranges });
                traffic.error = history.problems.first().filter(|_| traffic.nodes.is_empty()).cloned();
                let text =
                    history.past.extent().map(|(from, until)| period::text(from, until)).unwrap_or_default();
                (period, expiry(period, &history), (traffic, text, history.past.gaps(period.seconds)))
            }
        });
        let mut graph = Graph::of(traffic, selected, 0.0);
        (graph.period, graph.notes) =
            (Some(text.clone()), notes.iter().cloned().chain(self.viewer.limitation()).collect());
        graph
    }

    /// The data for a page's time line of about this length and end.
    pub(super) async fn course(
        &self,
        selected: &str,
        namespaces: &[&str],
        length: u32,
        end: Option<u32>,
    ) -> Course {
        let (period, step) = time_line(length, end);
        let mut kept = self.history.lock().await;
        let fresh = kept.take().filter(|(of, until, _)| *of == period && *until > Instant::now());
        let (.., history) = kept.insert(match fresh {
            Some(fresh) => fresh,
            None => {
                let query = HistoryQuery { events: Events::None, ..period.query(step) };
                let (new, _) = history(&self.viewer, &self.pods, &query).await;
                (period, expiry(period, &new), new)
            }
        });
        history.course(selected.parse().ok().as_ref(), namespaces, (period, step))
    }

    /// The answer of `kubectl skep why` for a vertex.
    pub(super) async fn why(
        &self,
        selected: &str,
        period: Option<Period>,
    ) -> anyhow::Result<skep_diagnosis::Answer> {
        let target = target(selected).context("select a workload, a Service, an Ingress or an HTTPRoute")?;
        let _permit = self.searches.acquire().await?;
        why::incident(&self.viewer, &target, period).await
    }

    fn now(&self) -> f64 {
        self.start.elapsed().as_secs_f64()
    }

    fn is_visited(&self) -> bool {
        self.visited.lock().is_some_and(|at| at.elapsed() <= CLOSED)
    }

    /// Asks the nodes for ever.
    pub(super) async fn observe(&self) {
        let viewer = &self.viewer;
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
                            answers.push(ask(viewer, node.name.clone()).boxed_local());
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
        let answer = list_nodes(&self.viewer).await;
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

async fn list_nodes(viewer: &Viewer) -> Result<Vec<Node>, String> {
    let late = |_| format!("cannot list nodes: no answer within {} s", TIMEOUT.as_secs());
    timeout(TIMEOUT, viewer.nodes()).await.map_err(late)?.map_err(|error| error.to_string())
}

async fn ask(viewer: &Viewer, node: String) -> (String, Answer) {
    let answer = in_time(TIMEOUT, viewer.edges(&node)).await;
    (node, answer)
}

/// Asks all nodes for their past. Returns it with the ranges of pods.
pub(super) async fn history(
    viewer: &Viewer,
    pods: &Mutex<Pods>,
    query: &HistoryQuery,
) -> (History, Vec<IpNet>) {
    let nodes = match list_nodes(viewer).await {
        Ok(nodes) => nodes,
        Err(error) => {
            let mut history = History::default();
            history.problems.push(error);
            return (history, Vec::new());
        }
    };
    let ranges: Vec<_> = nodes.iter().flat_map(|node| node.pod_ranges.iter().copied()).collect();
    let mut past = Past::fetch(viewer, &nodes, query).await;
    let pods = pods.lock();
    past.add_names(&pods);
    past.retain(&query.filter);
    (History::of(past, Known { pods: &pods, ranges: &ranges }), ranges)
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
