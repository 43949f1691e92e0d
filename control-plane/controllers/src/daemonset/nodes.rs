//! The nodes as plans need them. A rollout reconciles a DaemonSet for nearly every change of its pods, and decoding all nodes takes
//! longer than the plan.

use super::model::Node;
use crate::index::Index;
use skep_client::{Change, Informer, typed};
use std::sync::Arc;

/// All decoded nodes, which follow an informer.
pub(super) struct Nodes {
    decoded: Index<Arc<Vec<Node>>>,
    /// Holding the informer keeps it running.
    _informer: Informer,
}

impl Nodes {
    pub(super) fn follow(nodes: &Informer) -> Self {
        Nodes { decoded: Index::follow(nodes, Arc::default(), apply), _informer: nodes.clone() }
    }

    /// All nodes, by name.
    pub(super) fn all(&self) -> Arc<Vec<Node>> {
        self.decoded.read(Arc::clone)
    }
}

fn apply(nodes: &mut Arc<Vec<Node>>, change: &Change) {
    let Some(latest) = change.latest() else { return };
    let new: Option<Node> = change.new.as_ref().and_then(|node| typed::decode(node).ok());
    let at = nodes.binary_search_by(|node| node.metadata.name.cmp(&latest.meta().name));
    match (at, new) {
        // Most changes are of the status.
        (Ok(at), Some(new)) if nodes[at] == new => {}
        (Ok(at), Some(new)) => Arc::make_mut(nodes)[at] = new,
        (Ok(at), None) => _ = Arc::make_mut(nodes).remove(at),
        (Err(at), Some(new)) => Arc::make_mut(nodes).insert(at, new),
        (Err(_), None) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use serde_json::{Value, json};
    use skep_object::Object;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn nodes_that_join_later_are_known() {
        let api = Api::start();
        let nodes = Nodes::follow(&api.informer("nodes").await);
        api.put("nodes", json!({"metadata": {"name": "a"}}));
        let joined = async {
            while nodes.all().is_empty() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), joined).await.unwrap();
    }

    #[test]
    fn only_changes_that_matter_to_plans_replace_the_list() {
        let node = |name: &str, zone: &str, status: Value| {
            let metadata = json!({"name": name, "labels": {"zone": zone}});
            let tree = json!({"metadata": metadata, "status": status});
            Some(Arc::new(Object::from_value(tree, 1, &[]).unwrap()))
        };
        let mut nodes = Arc::default();
        for name in ["b", "a", "c"] {
            apply(&mut nodes, &Change { old: None, new: node(name, "x", json!({})) });
        }
        let before = nodes.clone();
        apply(&mut nodes, &Change { old: None, new: node("b", "x", json!({"phase": "Running"})) });
        assert!(Arc::ptr_eq(&before, &nodes));
        apply(&mut nodes, &Change { old: None, new: node("b", "y", json!({})) });
        apply(&mut nodes, &Change { old: node("a", "x", json!({})), new: None });
        let zones = |nodes: &[Node]| -> Vec<String> {
            nodes.iter().map(|n| format!("{} {}", n.metadata.name, n.metadata.labels["zone"])).collect()
        };
        assert_eq!(zones(&nodes), ["b y", "c x"]);
        assert_eq!(zones(&before), ["a x", "b x", "c x"], "a reconcile keeps its list");
    }
}
