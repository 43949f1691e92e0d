//! Annotates nodes with the time for which their agents may cache Secrets and ConfigMaps. It grows with the cluster, so that the
//! requests of all nodes together do not.

use crate::Context;
use crate::reconcile::{ignore_missing, work_with};
use crate::runtime::{Key, Outcome, Queue};
use parking_lot::Mutex;
use serde_json::json;
use skep_client::{Change, Client, Informer, Patch, WriteOptions};
use skep_object::well_known::CACHE_TTL;
use skep_views::collections::NODES;
use skep_views::{Node, View};
use std::sync::Arc;

/// Fewest and most nodes, and the time in seconds. The ranges overlap, so that a node more or less does not change it back and forth.
const STEPS: [(usize, usize, u32); 5] =
    [(0, 100, 0), (90, 500, 15), (450, 1000, 30), (900, 2000, 60), (1800, usize::MAX, 300)];

/// The step for a number of nodes, from the one before.
fn next_step(mut step: usize, nodes: usize) -> usize {
    while nodes > STEPS[step].1 {
        step += 1;
    }
    while nodes < STEPS[step].0 {
        step -= 1;
    }
    step
}

struct Controller {
    client: Arc<dyn Client>,
    nodes: Informer,
    step: Mutex<usize>,
    queue: Queue,
}

impl Controller {
    fn node_changed(&self, change: &Change) {
        if change.old.is_some() == change.new.is_some() {
            change.new.iter().map(|node| Key::of(node)).for_each(|key| self.queue.add(key));
            return;
        }
        let mut step = self.step.lock();
        let next = next_step(*step, self.nodes.count());
        if std::mem::replace(&mut *step, next) == next {
            change.new.iter().map(|node| Key::of(node)).for_each(|key| self.queue.add(key));
        } else {
            self.nodes.list().iter().map(|node| Key::of(node)).for_each(|key| self.queue.add(key));
        }
    }

    async fn reconcile(&self, key: &Key) -> Outcome {
        let Some(node) = self.nodes.get("", &key.name) else { return Ok(None) };
        let wanted = STEPS[*self.step.lock()].2.to_string();
        if Node::of(&node).metadata.annotation(CACHE_TTL) != Some(wanted.as_str()) {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {CACHE_TTL: wanted}}}));
            let target = NODES.object(key.name.as_str());
            ignore_missing(self.client.patch(&target, &patch, &WriteOptions::default()).await)?;
        }
        Ok(None)
    }
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let controller = Arc::new(Controller {
        client: context.client("ttl-controller"),
        nodes: context.informers.nodes.clone(),
        step: Mutex::new(0),
        queue: Queue::default(),
    });
    let updated = controller.clone();
    controller.nodes.add_event_handler(move |change| updated.node_changed(change));
    let queue = controller.queue.clone();
    work_with("ttl", &queue, 5, &controller, |it, key| async move { it.reconcile(&key).await });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;

    #[test]
    fn the_time_changes_only_when_the_cluster_has_changed_much() {
        let mut step = 0;
        for (nodes, seconds) in
            [(1, 0), (100, 0), (101, 15), (95, 15), (89, 0), (5000, 300), (1900, 300), (1500, 60), (0, 0)]
        {
            step = next_step(step, nodes);
            assert_eq!(STEPS[step].2, seconds, "{nodes} nodes");
        }
    }

    #[tokio::test]
    async fn a_new_node_changes_the_time_of_all_in_a_cluster_that_has_grown() {
        let api = Api::start();
        let put = |n: usize| api.put("nodes", json!({"metadata": {"name": format!("n{n}")}}));
        let nodes: Vec<_> = (0..101).map(put).collect();
        let controller = Controller {
            client: api.clone(),
            nodes: api.informer("nodes").await,
            step: Mutex::new(0),
            queue: Queue::default(),
        };
        controller.node_changed(&Change { old: None, new: nodes.last().cloned() });
        assert_eq!(STEPS[*controller.step.lock()].2, 15);
    }

    #[tokio::test]
    async fn nodes_get_the_annotation() {
        let api = Api::start();
        api.put("nodes", json!({"metadata": {"name": "n1", "annotations": {"a": "b"}}}));
        let controller = Controller {
            client: api.clone(),
            nodes: api.informer("nodes").await,
            step: Mutex::new(2),
            queue: Queue::default(),
        };
        controller.reconcile(&Key::new("", "n1")).await.unwrap();
        let node = api.get(&NODES.object("n1")).await.unwrap().value();
        assert_eq!(node["metadata"]["annotations"], json!({"a": "b", CACHE_TTL: "30"}));
    }
}
