//! The resource metrics API (`metrics.k8s.io`): current CPU and memory usage of nodes and pods.
//!
//! Only a request makes the server ask agents, and only those of the nodes that it is about. Agents measure usage themselves, so one
//! answer is enough.

mod agents;
mod summary;
#[cfg(test)]
mod tests;

use crate::gate::Handlers;
use agents::Agents;
use jiff::Timestamp;
use skep_dial::Dialer;
use skep_kinds::metrics::{node_metrics, pod_metrics};
use skep_object::{GroupResource, Object, Status};
use skep_registry::cache::Caches;
use skep_registry::hooks::{Source, SourceObjects, SourceQuery};
use std::collections::BTreeSet;
use std::sync::Arc;

const GROUP: &str = "metrics.k8s.io";
/// Number of pods after which other tasks may run.
const YIELD_INTERVAL: usize = 256;

/// Registers the sources of NodeMetrics and PodMetrics. Must be called within a tokio runtime.
pub fn register(handlers: &mut Handlers, caches: Arc<Caches>, dialer: Dialer) {
    let agents = Arc::new(Agents::new(dialer));
    let nodes = NodeSource { caches: caches.clone(), agents: agents.clone() };
    handlers.source(GROUP, "nodes", Arc::new(nodes));
    handlers.source(GROUP, "pods", Arc::new(PodSource { caches, agents }));
}

struct NodeSource {
    caches: Arc<Caches>,
    agents: Arc<Agents>,
}

impl Source for NodeSource {
    fn objects<'a>(&'a self, query: SourceQuery<'a>) -> SourceObjects<'a> {
        Box::pin(async move {
            let mut nodes = self.caches.peek_all(&GroupResource::new("", "nodes"), None);
            nodes.retain(|node| query.selection.matches(node));
            let usage = self.agents.read(nodes.clone()).await;
            let now = Timestamp::now();
            let metrics = |node: &Arc<Object>| {
                let own = usage.get(&node.meta().name)?.node.as_ref()?;
                Some(node_metrics(node.meta(), own, now))
            };
            Ok(nodes.iter().filter_map(metrics).collect())
        })
    }
}

struct PodSource {
    caches: Arc<Caches>,
    agents: Arc<Agents>,
}

impl Source for PodSource {
    fn objects<'a>(&'a self, query: SourceQuery<'a>) -> SourceObjects<'a> {
        Box::pin(async move {
            let row = self.caches.row("", "v1", "pods").ok_or_else(Status::unknown_path)?;
            let index = |path: &str| {
                let found = row.selectable_fields.iter().position(|known| known == path);
                found.ok_or_else(|| Status::internal(format!("pods have no selectable field {path}")))
            };
            let (node_name, phase) = (index("spec.nodeName")?, index("status.phase")?);
            let mut pods = self.caches.peek_all(&GroupResource::new("", "pods"), Some(query.namespace));
            pods.retain(|pod| pod.field(phase) == "Running" && query.selection.matches(pod));
            let names: BTreeSet<&str> = pods.iter().map(|pod| pod.field(node_name)).collect();
            let resource = GroupResource::new("", "nodes");
            let nodes = names.into_iter().filter_map(|name| self.caches.peek(&resource, "", name)).collect();
            let usage = self.agents.read(nodes).await;
            let now = Timestamp::now();
            let mut metrics = Vec::new();
            for (at, pod) in pods.iter().enumerate() {
                if at % YIELD_INTERVAL == YIELD_INTERVAL - 1 {
                    tokio::task::yield_now().await;
                }
                let containers =
                    usage.get(pod.field(node_name)).and_then(|node| node.pods.get(&*pod.meta().key()));
                metrics.extend(containers.and_then(|containers| pod_metrics(pod.meta(), containers, now)));
            }
            Ok(metrics)
        })
    }
}
