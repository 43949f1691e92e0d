//! The machines that nodes exclude, and which addresses are on them. Pure: no clock or I/O.

use crate::map::traffic::Traffic;
use crate::unreachable::exclusions;
use serde::Serialize;
use skep_base::cidr::IpNet;
use std::collections::{BTreeSet, HashMap};

/// An excluded machine in the page's data.
#[derive(Debug, Serialize)]
pub(super) struct Exclusion {
    node: String,
    /// The nodes that exclude it, in a few words.
    by: String,
    since: String,
}

/// The exclusions of all nodes that answer.
#[derive(Default)]
pub(super) struct Excluded<'a> {
    /// The machines.
    pub(super) rows: Vec<Exclusion>,
    /// Their names by range.
    ranges: HashMap<IpNet, &'a str>,
    /// The prefix lengths of those ranges.
    lengths: BTreeSet<u8>,
}

impl<'a> Excluded<'a> {
    pub(super) fn of(traffic: &'a Traffic) -> Self {
        let answering = traffic.nodes.iter().filter(|(_, node)| node.problem.is_none());
        let findings =
            answering.flat_map(|(name, node)| node.excluded.iter().map(|peer| (name.as_str(), peer)));
        let mut all = Self::default();
        for one in exclusions(findings) {
            all.ranges.extend(one.ranges().map(|range| (range.trunc(), one.node)));
            all.rows.push(Exclusion { node: one.node.to_owned(), by: one.by(), since: one.since() });
        }
        all.lengths = all.ranges.keys().map(IpNet::prefix_len).collect();
        all
    }

    /// The excluded machine that has this address.
    pub(super) fn node_of(&self, address: &str) -> Option<&'a str> {
        let range = |length: &u8| Some(IpNet::new(address.parse().ok()?, *length).ok()?.trunc());
        self.lengths.iter().rev().find_map(|length| self.ranges.get(&range(length)?).copied())
    }
}
