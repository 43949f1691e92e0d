//! The exclusions of nodes, from the logs of the agents. Unlike their metrics, the logs outlast a restart.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result};

use crate::cluster::program::{AGENT, process_name};
use crate::cluster::{Config, Node};

const EXCLUDED: &str = "excluded an unreachable node";
const REACHABLE: &str = "a node is reachable again";

/// An agent has excluded the addresses behind a probe, or has taken them back.
#[derive(Debug, PartialEq)]
pub(super) struct Change {
    pub(super) node: String,
    probe: String,
    pub(super) excludes: bool,
}

/// All changes of a node's agents so far.
pub(super) fn read(config: &Config, node: &Node) -> Result<Vec<Change>> {
    let log = config.log(&process_name(AGENT.name, node));
    let bytes = fs::read(&log).with_context(|| log.display().to_string())?;
    Ok(parse(&String::from_utf8_lossy(&bytes)))
}

fn parse(log: &str) -> Vec<Change> {
    let change = |line: &str| {
        let field = |name: &str| {
            let value = line.split_whitespace().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
            value.unwrap_or_default().trim_matches('"').to_owned()
        };
        let excludes = line.contains(EXCLUDED);
        (excludes || line.contains(REACHABLE)).then(|| Change {
            node: field("node"),
            probe: field("probe"),
            excludes,
        })
    };
    log.lines().filter_map(change).collect()
}

/// The highest number of changes that one probe has caused.
pub(super) fn most_of_a_probe(changes: &[Change]) -> usize {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    changes.iter().for_each(|change| *counts.entry(&change.probe).or_default() += 1);
    counts.into_values().max().unwrap_or(0)
}

/// Whether the last change that concerns a node has excluded it.
pub(super) fn is_excluded(changes: &[Change], node: &str) -> bool {
    changes.iter().rfind(|change| change.node == node).is_some_and(|change| change.excludes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_read_by_node_and_probe() {
        let changes = parse(
            "T  WARN skep_agent: excluded an unreachable node node=\"node-3\" probe=10.244.2.1\n\
             T  INFO skep_agent: started node=node-1\n\
             T  WARN skep_agent: excluded an unreachable node probe=10.244.1.1 node=node-2\n\
             T  INFO skep_agent: a node is reachable again node=node-3 probe=10.244.2.1\n",
        );
        assert_eq!((changes.len(), most_of_a_probe(&changes), most_of_a_probe(&[])), (3, 2, 0));
        assert_eq!(
            ["node-1", "node-2", "node-3"].map(|node| is_excluded(&changes, node)),
            [false, true, false]
        );
        assert!(is_excluded(&changes[..1], "node-3"));
    }
}
