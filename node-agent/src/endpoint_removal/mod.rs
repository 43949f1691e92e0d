//! Waits until no node sends new connections to a pod that is being deleted, so that its containers can be stopped without losing
//! requests.
//!
//! The EndpointSlices of the pod's Services say that it is not ready any more. Each node applies them to its Service maps on its own;
//! the revision of the slices is what the other agents are asked for.

mod agents;
mod plan;

use agents::Agents;
use plan::EndpointSlice;
use skep_client::Informer;
use skep_object::Object;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// Waits for the removal of endpoints; clones share the connections to other agents.
#[derive(Clone)]
pub(crate) struct EndpointRemoval {
    slices: Informer,
    /// The revision that the Service maps of this node have reached.
    applied: watch::Receiver<u64>,
    agents: Arc<Agents>,
}

fn read(slice: &Object) -> EndpointSlice {
    slice.read().unwrap_or_default()
}

impl EndpointRemoval {
    /// `nodes` are all nodes of the cluster, of which `own` is this one. `kubeconfig` has the credentials for their agents.
    pub(crate) fn new(
        slices: Informer,
        applied: watch::Receiver<u64>,
        nodes: Informer,
        own: &str,
        kubeconfig: PathBuf,
    ) -> Self {
        Self { slices, applied, agents: Arc::new(Agents::new(nodes, own, kubeconfig)) }
    }

    /// Waits until no node sends new connections to a pod. Returns at once if no Service has it.
    pub(crate) async fn wait(self, namespace: String, uid: String) {
        self.slices.synced().await;
        let in_namespace = self.slices.namespace(&namespace);
        // A namespace may have thousands of slices, and to decode one takes much longer than to search its text.
        let has_uid = |slice: &Object| String::from_utf8_lossy(slice.body()).contains(&uid);
        let is_listing = |slice: &Arc<Object>| {
            plan::follows_pods(&slice.meta().labels) && has_uid(slice) && read(slice).lists(&uid)
        };
        let listing: Vec<Arc<Object>> = in_namespace.into_iter().filter(is_listing).collect();
        if listing.is_empty() {
            return;
        }
        let Some(revision) = self.removed(&listing, &uid).await else { return };
        self.agents.applied(revision).await;
    }

    /// Waits until these slices have no ready endpoint of the pod, and the Service maps of this node contain that. Returns their highest
    /// revision; `None` when the agent ends.
    async fn removed(&self, listing: &[Arc<Object>], uid: &str) -> Option<u64> {
        let mut applied = self.applied.clone();
        loop {
            let reached = *applied.borrow_and_update();
            let current = listing.iter().filter_map(|slice| {
                let meta = slice.meta();
                self.slices.get(&meta.namespace, &meta.name)
            });
            let current: Vec<(u64, EndpointSlice)> =
                current.map(|slice| (slice.revision(), read(&slice))).collect();
            if let Some(revision) = plan::removal(&current, uid).filter(|revision| *revision <= reached) {
                return Some(revision);
            }
            applied.changed().await.ok()?;
        }
    }
}
