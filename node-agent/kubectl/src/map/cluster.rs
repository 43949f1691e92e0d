//! Asks the nodes for their traffic, but only while a page is open.

use super::graph::Graph;
use super::traffic::Traffic;
use super::vertex::Known;
use crate::agents::{self, Failure, Node};
use crate::pods::Pods;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use skep_client::HttpClient;
use skep_observe::TrafficReport;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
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

/// Number of intervals between two requests to a node, for this number of edges.
fn intervals(edges: usize) -> usize {
    (1 + edges / EDGES).min(MAX_INTERVALS)
}

/// The report of a node, or why there is none.
type Answer = Result<TrafficReport, Failure>;

/// The traffic of the cluster, shared by the pages and by what asks the nodes.
pub(super) struct Cluster {
    pods: Arc<Mutex<Pods>>,
    traffic: Mutex<Traffic>,
    start: Instant,
    /// When a page last asked.
    visited: Mutex<Option<Instant>>,
    /// Notified when a page asks after a while without any.
    opened: Notify,
    /// Whether all nodes were asked since then.
    is_complete: watch::Sender<bool>,
}

impl Cluster {
    pub(super) fn new(pods: Arc<Mutex<Pods>>) -> Self {
        Cluster {
            pods,
            traffic: Mutex::default(),
            start: Instant::now(),
            visited: Mutex::default(),
            opened: Notify::new(),
            is_complete: watch::channel(false).0,
        }
    }

    /// The data for a page.
    pub(super) async fn graph(&self, selected: &str) -> Graph {
        self.show(|traffic, now| Graph::of(traffic, selected, now)).await
    }

    /// Shows the traffic with the present time. The nodes are asked while this is called regularly.
    pub(super) async fn show<T>(&self, show: impl FnOnce(&Traffic, f64) -> T) -> T {
        let before = self.visited.lock().replace(Instant::now());
        if before.is_none_or(|at| at.elapsed() > CLOSED) {
            self.is_complete.send_replace(false);
            self.opened.notify_one();
        }
        let mut is_complete = self.is_complete.subscribe();
        let _ = timeout(FIRST_ANSWER, is_complete.wait_for(|complete| *complete)).await;
        show(&self.traffic.lock(), self.now())
    }

    fn now(&self) -> f64 {
        self.start.elapsed().as_secs_f64()
    }

    fn is_visited(&self) -> bool {
        self.visited.lock().is_some_and(|at| at.elapsed() <= CLOSED)
    }

    /// Asks the nodes for ever.
    pub(super) async fn observe(&self, client: &HttpClient) {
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
                        listed = self.list(client, &mut nodes).await.then(Instant::now);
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
    async fn list(&self, client: &HttpClient, nodes: &mut Vec<Node>) -> bool {
        let answer = timeout(TIMEOUT, agents::nodes(client)).await;
        let mut traffic = self.traffic.lock();
        traffic.error = match answer {
            Ok(Ok(list)) => {
                *nodes = list;
                traffic.retain(|name| nodes.iter().any(|node| node.name == name));
                None
            }
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some(format!("cannot list nodes: no answer within {} s", TIMEOUT.as_secs())),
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

async fn ask(client: &HttpClient, node: String) -> (String, Answer) {
    let report = agents::read(client, &node, "/skep/edges");
    let answer = timeout(TIMEOUT, report).await;
    let late = |_| Err(Failure::new(format!("no answer within {} s", TIMEOUT.as_secs())));
    let answer = answer.unwrap_or_else(late);
    (node, answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_of_large_clusters_are_asked_less_often() {
        assert_eq!([0, 19_999, 40_000, 10_000_000].map(intervals), [1, 1, 3, 5]);
    }
}
