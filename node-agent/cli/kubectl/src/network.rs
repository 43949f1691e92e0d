//! What `status`, `trace` and `why` ask about the network between nodes.

use crate::agents::{self, Failure, Node};
use crate::output;
use crate::period::Period;
use futures::future::{Either, select};
use futures::{Stream, StreamExt as _, stream};
use serde::de::DeserializeOwned;
use skep_client::HttpClient;
use skep_diagnosis::{LossyPath, lossy_paths};
use skep_reports::{
    Events, FlowHistory, HistoryQuery, NodeReport, Peer, Timeline, TraceStep, UnreachablePeer,
};
use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

/// Number of nodes that are asked which others do not answer their probes, and the time limit for their answers.
const WITNESSES: usize = 3;
const WITNESS_LIMIT: Duration = Duration::from_secs(5);
/// Seconds before now in which packet loss is looked for.
const LOSS_SECONDS: u32 = 60;
/// Time limit for the figures of all nodes.
const LOSS_LIMIT: Duration = Duration::from_secs(3);
/// Maximum number of warnings about packet loss.
const MAX_PATHS: usize = 5;
const LOSS_REMEDY: &str = "check the links, the MTU and the load of these nodes";

/// Like [`agents::read`], but does not wait long for a node that is known to be lost.
pub(crate) async fn read<T: DeserializeOwned>(
    client: &HttpClient,
    node: &str,
    path: &str,
) -> Result<T, Failure> {
    match select(pin!(agents::read(client, node, path)), pin!(sign_of_loss(client, node))).await {
        Either::Left((answer, _)) => answer,
        Either::Right((None, answer)) => answer.await,
        Either::Right((Some(sign), _)) => {
            Err(Failure::new(format!("no answer, and {sign}; check the machine and its network")))
        }
    }
}

/// Why a node that has been silent for some time will not answer.
async fn sign_of_loss(client: &HttpClient, node: &str) -> Option<String> {
    tokio::time::sleep(agents::PATIENCE).await;
    let nodes = agents::nodes(client).await.ok()?;
    if nodes.iter().any(|one| one.name == node && one.is_lost) {
        return Some("the node is NotReady".to_owned());
    }
    let others = nodes.into_iter().filter(|other| other.name != node && !other.is_lost);
    let all = exclusions(client, others.map(|other| other.name).collect());
    let (witness, _) = pin!(all.filter(|(_, excluded)| std::future::ready(excluded == node))).next().await?;
    Some(format!("{witness} cannot reach it either"))
}

/// Asks the first of these nodes which others they exclude. Each item is a witness and an excluded node.
pub(crate) fn exclusions(
    client: &HttpClient,
    witnesses: Vec<String>,
) -> impl Stream<Item = (String, String)> {
    let ask = move |witness: String| async move {
        let report = agents::read::<NodeReport>(client, &witness, agents::STATUS);
        let report = agents::in_time(WITNESS_LIMIT, report).await.unwrap_or_default();
        let excluded = report.unreachable.into_iter().filter(UnreachablePeer::is_excluded);
        stream::iter(excluded.map(move |peer| (witness.clone(), peer.node)))
    };
    stream::iter(witnesses).take(WITNESSES).map(ask).buffer_unordered(WITNESSES).flatten()
}

/// Packet loss between nodes in the last minute.
#[derive(Debug, Default)]
pub(crate) struct Loss {
    /// The worst one first.
    paths: Vec<LossyPath>,
    /// The nodes without figures, with the reason.
    unknown: Vec<(String, String)>,
}

impl Loss {
    /// Asks the nodes with these names, or all if there is none.
    pub(crate) async fn read(client: &HttpClient, names: &[String]) -> Self {
        let deadline = tokio::time::Instant::now() + LOSS_LIMIT;
        let nodes = match agents::nodes(client).await {
            Ok(nodes) => nodes,
            Err(error) => {
                return Self::of(
                    &[],
                    names.iter().map(|name| (name.clone(), Err(error.to_string()))).collect(),
                );
            }
        };
        let query = HistoryQuery { events: Events::None, ..Period::last(LOSS_SECONDS).query(LOSS_SECONDS) };
        let path = &format!("/skep/flows?{query}");
        let ask = async |node: &Node| {
            let timeline =
                match tokio::time::timeout_at(deadline, agents::read(client, &node.name, path)).await {
                    Ok(Ok(FlowHistory { timeline: Some(timeline), .. })) => Ok(timeline),
                    Ok(Ok(_)) => Err(agents::NO_FIGURES.to_owned()),
                    Ok(Err(failure)) => Err(failure.message),
                    Err(_) => Err(agents::late(LOSS_LIMIT).message),
                };
            (node.name.clone(), timeline)
        };
        // A single node has no path to another one.
        let asked =
            nodes.iter().filter(|node| nodes.len() > 1 && (names.is_empty() || names.contains(&node.name)));
        Self::of(&nodes, stream::iter(asked).map(ask).buffered(crate::AT_ONCE).collect().await)
    }

    fn of(nodes: &[Node], answers: Vec<(String, Result<Timeline, String>)>) -> Self {
        let node_of = |peer: &Peer| {
            if !peer.node.is_empty() {
                return Some(peer.node.clone());
            }
            let address: IpAddr = peer.address.parse().ok()?;
            let has_it = |node: &&Node| node.pod_ranges.iter().any(|range| range.contains(&address));
            nodes.iter().find(has_it).map(|node| node.name.clone())
        };
        let timelines = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
        Self {
            paths: lossy_paths(timelines, node_of, LOSS_SECONDS),
            unknown: answers.into_iter().filter_map(|(node, answer)| Some((node, answer.err()?))).collect(),
        }
    }

    /// The sentences for `status`.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let sentence = |path| format!("Packets are lost: in the last minute, {path}; {LOSS_REMEDY}.");
        let more = self.paths.len().saturating_sub(MAX_PATHS);
        let rest = (more > 0).then(|| format!("Packets are lost between {more} more pairs of nodes."));
        self.paths.iter().take(MAX_PATHS).map(sentence).chain(rest).collect()
    }

    /// The step of a connection between two nodes, if packets are lost there.
    pub(crate) fn step(&self, nodes: &[String]) -> Option<TraceStep> {
        let path = self.paths.iter().find(|path| path.nodes.iter().all(|node| nodes.contains(node)))?;
        Some(TraceStep::unknown("packet loss", format!("in the last minute, {path}"), LOSS_REMEDY))
    }

    /// Expects no figures of a node.
    pub(crate) fn leave_out(&mut self, node: &str) {
        self.unknown.retain(|(name, _)| name != node);
    }

    /// The step of a connection whose nodes were not all checked.
    pub(crate) fn unknown_step(&self) -> Option<TraceStep> {
        let (node, why) = self.unknown.first()?;
        let finding = format!("packet loss was not checked on {node} ({})", why.trim());
        Some(TraceStep::unknown("packet loss", finding, format!("see `kubectl skep status {node}`")))
    }

    /// Whether all nodes were checked.
    pub(crate) fn is_complete(&self) -> bool {
        self.unknown.is_empty()
    }

    /// Says on the standard error which nodes were not checked.
    pub(crate) fn print_unknown(&self) {
        let Some((node, why)) = self.unknown.first() else { return };
        let others = match self.unknown.len() - 1 {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let text = format!("Packet loss was not checked on {node}{others}: {}.", why.trim());
        eprintln!("{}", output::fill("Unknown: ", &output::printable_line(&text)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_reports::{Figures, Interval, Measure, Subject};

    #[test]
    fn a_node_without_figures_is_unknown_unless_it_is_left_out() {
        let mut loss = Loss::of(&[], vec![("a".into(), Err("late".into()))]);
        assert!(!loss.is_complete() && loss.unknown_step().unwrap().finding.contains("on a (late)"));
        loss.leave_out("a");
        assert!(loss.is_complete() && loss.unknown_step().is_none());
    }

    #[test]
    fn loss_is_shown_for_its_pair_of_nodes_although_another_node_is_silent() {
        let nodes =
            [("a", "10.0.1.0/24"), ("b", "10.0.2.0/24"), ("c", "10.0.3.0/24")].map(|(name, range)| Node {
                name: name.into(),
                pod_ranges: vec![range.parse().unwrap()],
                ..Node::default()
            });
        let at = |address: &str| Peer { address: address.into(), ..Peer::default() };
        let to = |server| Subject {
            measure: Measure::Connections,
            client: at("10.0.1.5"),
            server: at(server),
            ..Subject::default()
        };
        let resent = |retransmitted| Figures { segments: 1000, retransmitted, ..Figures::default() };
        let figures = vec![(0, resent(200)), (1, resent(1)), (2, resent(200))];
        let timeline = Timeline {
            subjects: ["10.0.2.5", "10.0.3.5", "10.0.1.6"].map(to).into(),
            intervals: vec![Interval { from: 15.0, figures, ..Interval::default() }],
            ..Timeline::default()
        };
        let loss = Loss::of(&nodes, vec![("a".into(), Ok(timeline)), ("b".into(), Err("no answer".into()))]);
        let warnings = loss.warnings();
        assert!(warnings.len() == 1 && warnings[0].contains("between a and b"), "{warnings:?}");
        assert_eq!(
            [["b", "a"], ["a", "c"]].map(|pair| loss.step(&pair.map(String::from)).is_some()),
            [true, false]
        );
        assert_eq!(loss.unknown, [("b".to_owned(), "no answer".to_owned())]);
    }
}
