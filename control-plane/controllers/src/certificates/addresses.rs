//! Index of the addresses that Nodes report, so that a node gets no certificate for another node's address.

use super::nodes::normalize;
use jiff::Timestamp;
use parking_lot::Mutex;
use skep_client::Change;
use skep_object::Object;
use skep_views::{Node, View};
use std::collections::{BTreeSet, HashMap};

/// Creation time and name of a Node, so that the oldest comes first.
type Reporter = (Option<Timestamp>, String);

/// By address, the Nodes that report it.
#[derive(Default)]
pub(super) struct NodeAddresses(Mutex<HashMap<String, BTreeSet<Reporter>>>);

impl NodeAddresses {
    /// Applies a change of a Node.
    pub(super) fn update(&self, change: &Change) {
        let (old, new) = (change.old.as_deref().map(entries), change.new.as_deref().map(entries));
        if old == new {
            return;
        }
        let mut index = self.0.lock();
        for (address, node) in old.into_iter().flatten() {
            if let Some(nodes) = index.get_mut(&address) {
                nodes.remove(&node);
                if nodes.is_empty() {
                    index.remove(&address);
                }
            }
        }
        for (address, node) in new.into_iter().flatten() {
            index.entry(address).or_default().insert(node);
        }
    }

    /// The Nodes that reported an address before `node` was created, oldest first.
    pub(super) fn older(&self, address: &str, node: &str) -> Vec<String> {
        let index = self.0.lock();
        let nodes = index.get(address).into_iter().flatten().map(|(_, name)| name);
        nodes.take_while(|name| *name != node).cloned().collect()
    }
}

/// The addresses that a Node reports.
fn entries(object: &Object) -> Vec<(String, Reporter)> {
    let view = Node::of(object);
    let node = (view.metadata.creation_timestamp, object.meta().name.to_string());
    view.status.addresses.iter().map(|address| (normalize(&address.address), node.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::sync::Arc;

    fn node(name: &str, created: &str, address: &str) -> Arc<Object> {
        let tree = json!({"apiVersion": "v1", "kind": "Node",
            "metadata": {"name": name, "creationTimestamp": created},
            "status": {"addresses": [{"type": "InternalIP", "address": address}]}});
        Arc::new(Object::from_value(tree, 1, &[]).unwrap())
    }

    #[test]
    fn an_address_belongs_to_the_oldest_node_that_reports_it() {
        let index = NodeAddresses::default();
        let first = node("b", "2026-01-01T00:00:00Z", "fd00:0::1");
        let second = node("a", "2026-01-02T00:00:00Z", "FD00::1");
        for new in [&second, &first] {
            index.update(&Change { old: None, new: Some(new.clone()) });
        }
        assert_eq!(index.older("fd00::1", "a"), ["b"]);
        assert_eq!(index.older("fd00::1", "b"), [""; 0]);
        assert_eq!(index.older("fd00::2", "a"), [""; 0]);

        let moved = node("b", "2026-01-01T00:00:00Z", "fd00::2");
        index.update(&Change { old: Some(first), new: Some(moved.clone()) });
        assert_eq!(index.older("fd00::1", "a"), [""; 0]);
        assert_eq!(index.older("fd00::2", "a"), ["b"]);
        index.update(&Change { old: Some(moved), new: None });
        assert_eq!(index.older("fd00::2", "a"), [""; 0]);
    }
}
