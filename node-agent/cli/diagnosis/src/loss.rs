//! Packet loss, by the retransmissions between pairs of nodes.

use crate::course::{Sums, share};
use skep_reports::{Measure, Peer, Timeline};
use std::collections::BTreeMap;
use std::fmt;

/// Healthy networks repeat fewer segments than this share.
const SHARE: f64 = 0.02;
/// Fewer retransmissions than these prove nothing.
pub(crate) const FEWEST: f64 = 15.0;
/// Lost segments delay their calls by at least these seconds on average.
const LEAST_DELAY: f64 = 0.03;

/// Whether at least `fewest` segments were sent again, and more of all than in a healthy network. All three are counts, or all are rates.
#[must_use]
pub fn suggests_loss(resent: f64, segments: f64, fewest: f64) -> bool {
    resent >= fewest.max(SHARE * segments)
}

/// Two nodes between whose pods many segments were sent again.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LossyPath {
    /// In alphabetical order.
    pub nodes: [String; 2],
    /// Segments that were sent again, in both directions.
    pub retransmitted: u64,
    /// About the number of all segments.
    pub segments: u64,
}

impl fmt::Display for LossyPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LossyPath { nodes: [one, other], retransmitted, segments } = self;
        let percent = 100.0 * *retransmitted as f64 / (*segments).max(1) as f64;
        write!(f, "{percent:.0} % of the TCP segments between {one} and {other}")?;
        write!(f, " were sent again ({retransmitted} of {segments})")
    }
}

/// The traffic between two nodes.
#[derive(Default)]
struct Path {
    connections: Sums,
    at_clients: Sums,
    at_servers: Sums,
}

impl Path {
    /// TCP also repeats a segment whose acknowledgement is only late. That costs no time, which shows if both sides have timed the calls.
    fn is_lossy(&self) -> bool {
        let Path { connections: Sums { resent, segments, seconds, .. }, at_clients, at_servers } = self;
        let has_times = at_clients.timed > 0.0 && at_servers.timed >= 0.5 * at_clients.timed;
        let delay = at_clients.busy - at_servers.busy + seconds;
        let is_harmless = has_times && delay.abs() < LEAST_DELAY * resent;
        suggests_loss(*resent, *segments, FEWEST) && !is_harmless
    }

    fn is_clean(&self) -> bool {
        let Sums { resent, segments, .. } = self.connections;
        segments >= 200.0 && resent < SHARE / 2.0 * segments
    }
}

/// Traffic by pair of nodes.
#[derive(Default)]
pub(crate) struct Paths(BTreeMap<[String; 2], Path>);

impl Paths {
    pub(crate) fn add(&mut self, mut nodes: [String; 2], measure: Measure, sums: &Sums) {
        nodes.sort();
        let path = self.0.entry(nodes).or_default();
        match measure {
            Measure::Connections => path.connections.add(sums),
            Measure::ClientTurns => path.at_clients.add(sums),
            Measure::Calls | Measure::ServerTurns => path.at_servers.add(sums),
            _ => {}
        }
    }

    /// Whether the retransmissions between two nodes tell something about the network. A node that lacks CPU acknowledges late, and
    /// then its pods also repeat segments to each other, where no network lies between them.
    pub(crate) fn is_beyond_load(&self, nodes: &[String; 2]) -> bool {
        let share = |Path { connections, .. }: &Path| share(connections.resent, connections.segments);
        let within = nodes.iter().filter_map(|node| self.0.get(&[node.clone(), node.clone()]));
        let within =
            within.filter(|path| path.connections.resent >= FEWEST / 3.0).map(share).fold(0.0, f64::max);
        self.0.get(nodes).is_none_or(|path| share(path) >= 3.0 * within)
    }

    /// The worst one first. Traffic within a node crosses no network.
    pub(crate) fn lossy(&self) -> Vec<LossyPath> {
        let lossy = self.0.iter().filter(|(nodes, path)| nodes[0] != nodes[1] && path.is_lossy());
        let mut paths = Vec::from_iter(lossy.map(|(nodes, Path { connections, .. })| LossyPath {
            nodes: nodes.clone(),
            retransmitted: connections.resent as u64,
            segments: connections.segments.max(connections.resent) as u64,
        }));
        paths.sort_by_key(|path| std::cmp::Reverse(path.retransmitted));
        paths
    }

    /// The one node that is on all lossy paths. Of a single pair, that is the node whose partner has a busy path without loss.
    pub(crate) fn shared_node(&self) -> Option<String> {
        let lossy = self.lossy();
        let mut shared = lossy.first()?.nodes.to_vec();
        shared.retain(|node| lossy.iter().all(|path| path.nodes.contains(node)));
        if shared.len() > 1 {
            let clean = || self.0.iter().filter(|([one, other], path)| one != other && path.is_clean());
            shared.retain(|node| !clean().any(|(nodes, _)| nodes.contains(node)));
        }
        shared.pop().filter(|_| shared.is_empty())
    }
}

/// The pairs of nodes with enough retransmissions in the last `seconds` for a warning, the worst one first. Traffic with a peer for which
/// `node_of` has no node is left out.
pub fn lossy_paths<'a>(
    timelines: impl IntoIterator<Item = &'a Timeline>,
    node_of: impl Fn(&Peer) -> Option<String>,
    seconds: impl Into<f64>,
) -> Vec<LossyPath> {
    let (mut paths, seconds) = (Paths::default(), seconds.into());
    for (interval, subject, figures) in timelines.into_iter().flat_map(Timeline::samples) {
        if interval.until < seconds
            && let (Some(client), Some(server)) = (node_of(&subject.client), node_of(&subject.server))
        {
            paths.add([client, server], subject.measure, &Sums::of(subject.measure, figures));
        }
    }
    paths.lossy()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_reports::{Figures, Interval, Subject};

    fn timeline(client: &str, server: &str, until: f64, figures: Figures) -> Timeline {
        let [client, server] = [client, server].map(|node| Peer { node: node.into(), ..Peer::default() });
        Timeline {
            subjects: vec![Subject { measure: Measure::Connections, client, server, ..Subject::default() }],
            intervals: vec![Interval {
                from: until + 15.0,
                until,
                figures: vec![(0, figures)],
                ..Interval::default()
            }],
            ..Timeline::default()
        }
    }

    #[test]
    fn only_recent_and_frequent_retransmissions_of_data_are_loss() {
        let sent = |retransmitted, segments| Figures { retransmitted, segments, ..Figures::default() };
        let timelines = [
            timeline("b", "a", 0.0, sent(40, 1000)),
            timeline("a", "b", 0.0, sent(60, 0)),
            timeline("a", "old", 90.0, sent(100, 1000)),
            timeline("a", "busy", 0.0, sent(100, 100_000)),
            timeline("a", "quiet", 0.0, sent(3, 10)),
            timeline("a", "denied", 0.0, Figures { count: 50, errors: 50, ..sent(300, 350) }),
            timeline("a", "full", 0.0, Figures { count: 50, timed: 50, seconds: 45.0, ..sent(50, 500) }),
        ];
        let paths = lossy_paths(&timelines, |peer| Some(peer.node.clone()), 60);
        let expected = ["10 % of the TCP segments between a and b were sent again (100 of 1000)"];
        assert_eq!(Vec::from_iter(paths.iter().map(ToString::to_string)), expected);
    }

    #[test]
    fn retransmissions_that_cost_no_time_are_no_loss() {
        let is_lossy = |busy| {
            let connections = Sums { resent: 100.0, segments: 1000.0, ..Sums::default() };
            let calls = |busy| Sums { timed: 100.0, busy, ..Sums::default() };
            Path { connections, at_clients: calls(busy), at_servers: calls(1.0) }.is_lossy()
        };
        assert_eq!([1.1, 21.0].map(is_lossy), [false, true]);
    }

    #[test]
    fn retransmissions_that_also_happen_within_a_node_are_no_loss() {
        let is_loss = |between, within| {
            let mut paths = Paths::default();
            for (other, resent) in [("b", between), ("a", within)] {
                let sums = Sums { resent, segments: 1000.0, ..Sums::default() };
                paths.add(["a", other].map(str::to_owned), Measure::Connections, &sums);
            }
            paths.lossy().iter().any(|path| paths.is_beyond_load(&path.nodes))
        };
        let cases = [(0.0, 100.0), (40.0, 30.0), (200.0, 30.0), (40.0, 0.0)];
        assert_eq!(cases.map(|(between, within)| is_loss(between, within)), [false, false, true, true]);
    }

    #[test]
    fn a_node_is_named_only_if_the_paths_tell_it_from_its_partner() {
        let shared = |all: &[(&str, &str, f64)]| {
            let mut paths = Paths::default();
            for &(a, b, resent) in all {
                let sums = Sums { resent, segments: 1000.0, ..Sums::default() };
                paths.add([a, b].map(str::to_owned), Measure::Connections, &sums);
            }
            paths.shared_node()
        };
        assert_eq!(shared(&[("a", "b", 99.0), ("a", "a", 0.0)]), None);
        assert_eq!(shared(&[("a", "b", 99.0), ("c", "b", 99.0)]).as_deref(), Some("b"));
        assert_eq!(shared(&[("a", "b", 99.0), ("c", "b", 0.0)]).as_deref(), Some("a"));
        assert_eq!(shared(&[("a", "b", 99.0), ("c", "d", 99.0)]), None);
    }
}
