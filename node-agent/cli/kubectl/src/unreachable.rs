//! Which machines do not answer the probes of which nodes, from the reports of all nodes. Pure: no clock or I/O.

use jiff::Timestamp;
use skep_base::cidr::{self, IpNet};
use skep_diagnosis::listed;
use skep_reports::UnreachablePeer;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of machines in the table.
const MAX_ROWS: usize = 10;

/// What a node says about one machine, with the name of that node.
pub(crate) type Finding<'a> = (&'a str, &'a UnreachablePeer);

/// A machine whose backends are excluded.
#[derive(Debug, Default)]
pub(crate) struct Exclusion<'a> {
    /// Its name, or its address.
    pub(crate) node: &'a str,
    /// The nodes that exclude it.
    by: BTreeSet<&'a str>,
    /// When the first of them did so.
    since: Option<Timestamp>,
    /// [`UnreachablePeer::backends`] of the findings.
    backends: BTreeSet<&'static str>,
    ranges: BTreeSet<&'a str>,
}

impl Exclusion<'_> {
    /// The nodes that exclude it, in a few words.
    pub(crate) fn by(&self) -> String {
        listed(&self.by)
    }

    /// When the first of them did so, in whole seconds.
    pub(crate) fn since(&self) -> String {
        self.since.map_or("?".to_owned(), |since| format!("{since:.0}"))
    }

    /// The excluded addresses.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = IpNet> {
        self.ranges.iter().filter_map(|range| cidr::parse(range))
    }
}

/// The excluded machines, first those that most nodes exclude.
pub(crate) fn exclusions<'a>(findings: impl Iterator<Item = Finding<'a>>) -> Vec<Exclusion<'a>> {
    let mut by_name = BTreeMap::new();
    for (node, peer) in findings {
        let Some(since) = &peer.excluded_since else { continue };
        let one = by_name.entry(&peer.node).or_insert(Exclusion { node: &peer.node, ..Exclusion::default() });
        one.by.insert(node);
        one.since = one.since.into_iter().chain(since.parse().ok()).min();
        one.backends.insert(peer.backends());
        one.ranges.extend(peer.ranges.iter().map(String::as_str));
    }
    let mut all: Vec<_> = by_name.into_values().collect();
    all.sort_by_key(|one| Reverse(one.by.len()));
    all
}

/// The heading, and one row for each excluded machine.
pub(crate) fn rows(exclusions: &[Exclusion<'_>]) -> Vec<Vec<String>> {
    let mut rows = vec![["UNREACHABLE", "BACKENDS", "SINCE", "EXCLUDED BY"].map(str::to_owned).to_vec()];
    for one in exclusions.iter().take(MAX_ROWS) {
        let backends = Vec::from_iter(one.backends.iter().rev().copied()).join(", ");
        rows.push(vec![one.node.to_owned(), backends, one.since(), one.by()]);
    }
    if exclusions.len() > MAX_ROWS {
        rows.push(vec![format!("{} more", exclusions.len() - MAX_ROWS)]);
    }
    rows
}

/// The note about machines that have never answered a probe, if there are any.
pub(crate) fn never_answered<'a>(findings: impl Iterator<Item = Finding<'a>>) -> Option<String> {
    let silent = findings.filter(|(_, peer)| !peer.is_excluded());
    let (nodes, peers): (BTreeSet<_>, BTreeSet<_>) = silent.map(|(node, peer)| (node, &*peer.node)).unzip();
    (!peers.is_empty()).then(|| {
        format!(
            "{} never got an answer to probes of {}. If such a machine is lost, its backends are not excluded. Allow ICMP echo \
             between the machines.",
            listed(&nodes),
            listed(&peers)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::lines;

    fn peer(node: &str, is_host: bool, second: Option<usize>) -> UnreachablePeer {
        let excluded_since = second.map(|second| format!("2026-01-01T00:00:{second:02}.25Z"));
        UnreachablePeer { node: node.into(), is_host, excluded_since, ..UnreachablePeer::default() }
    }

    fn names(count: usize) -> Vec<String> {
        (0..count).map(|number| format!("node-{number:02}")).collect()
    }

    #[test]
    fn a_machine_has_one_row_however_many_nodes_exclude_it() {
        let (nodes, late, early) = (names(100), peer("lost", false, Some(9)), peer("lost", true, Some(7)));
        let (server, silent) = (peer("192.0.2.1", true, Some(30)), peer("silent", false, None));
        let others = [("node-50", &early), ("a", &server), ("b", &server), ("a", &silent)];
        let findings = nodes.iter().map(|node| (node.as_str(), &late)).chain(others);
        let expected = [
            "UNREACHABLE   BACKENDS     SINCE                  EXCLUDED BY",
            "lost          pods, host   2026-01-01T00:00:07Z   node-00, node-01 and 98 more",
            "192.0.2.1     host         2026-01-01T00:00:30Z   a and b\n",
        ];
        assert_eq!(lines(&rows(&exclusions(findings))), expected.join("\n"));
    }

    #[test]
    fn the_table_stays_short_if_a_node_excludes_all_others() {
        let peers: Vec<_> = names(100).iter().map(|node| peer(node, false, Some(1))).collect();
        let rows = rows(&exclusions(peers.iter().map(|peer| ("alone", peer))));
        assert_eq!((rows.len(), &*rows[1][3], &*rows[11][0]), (12, "alone", "90 more"));
    }

    #[test]
    fn machines_that_never_answered_share_one_note() {
        let (lost, silent) = (peer("lost", false, Some(1)), peer("silent", false, None));
        assert_eq!(never_answered([("a", &lost)].into_iter()), None);
        let findings = [("a", &silent), ("b", &silent), ("c", &silent), ("d", &lost)];
        let note = never_answered(findings.into_iter()).unwrap();
        assert!(note.starts_with("a, b and c never got an answer to probes of silent. "), "{note}");
    }
}
