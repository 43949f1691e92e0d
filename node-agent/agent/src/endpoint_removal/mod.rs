//! Waits until no node sends new connections to a pod that is being deleted, so that its containers can be stopped without losing
//! requests.
//!
//! The EndpointSlices of the pod's Services say that it is not ready any more. Each node applies them to its Service maps and its
//! gateway on its own; the revision of the slices is what the API server is asked for, to which agents report theirs. Nodes that no server
//! vouches for are asked directly.

mod agents;
mod applied;
mod plan;
mod servers;

pub(crate) use applied::Applied;
pub(crate) use servers::report;

use crate::services::Informers;
use agents::Agents;
use skep_client::Indexer;
use skep_client::{HttpClient, Informer};
use skep_object::Object;
use skep_object::well_known::GATEWAY_MANAGED;
use skep_object::well_known::SERVICE_NAME;
use skep_views::EndpointSlice;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// Finds the copies that the gateway's controller makes of EndpointSlices, in the namespaces of Gateways.
const COPIES: Indexer = Indexer {
    name: "copies",
    terms: |slice, add| {
        if slice.meta().labels.get(GATEWAY_MANAGED.0).is_some_and(|manager| **manager == *GATEWAY_MANAGED.1) {
            add(GATEWAY_MANAGED);
        }
    },
};

/// Waits for the removal of endpoints; clones share the connections to other agents.
#[derive(Clone)]
pub(crate) struct EndpointRemoval {
    client: HttpClient,
    slices: Informer,
    nodes: Informer,
    /// Whether the API server serves compact watches, and so collects reports.
    is_compact: watch::Receiver<bool>,
    applied: Applied,
    agents: Arc<Agents>,
}

fn read(slice: &Object) -> EndpointSlice {
    slice.read().unwrap_or_default()
}

impl EndpointRemoval {
    /// `own` is the name of this node. `kubeconfig` has the credentials for other agents and servers than that of `client`.
    pub(crate) fn new(
        client: HttpClient,
        informers: &Informers,
        applied: Applied,
        own: &str,
        kubeconfig: PathBuf,
    ) -> Self {
        Self {
            client,
            slices: informers.slices.clone(),
            nodes: informers.nodes.clone(),
            is_compact: informers.slice_mirror.is_compact(),
            applied,
            agents: Arc::new(Agents::new(own, kubeconfig)),
        }
    }

    /// Waits until no node sends new connections to a pod. Returns at once if no Service has it.
    pub(crate) async fn wait(self, namespace: String, uid: String) {
        self.slices.synced().await;
        let mut slices = self.slices.namespace(&namespace);
        slices.retain(|slice| plan::follows_pods(&slice.meta().labels));
        slices.extend(self.slices.all_indexed(&COPIES, GATEWAY_MANAGED));
        // A namespace may have thousands of slices, and to decode one takes much longer than to search its text.
        let is_listing = |slice: &Arc<Object>| slice.contains(&uid) && plan::lists(&read(slice), &uid);
        let listing: Vec<Arc<Object>> = slices.into_iter().filter(is_listing).collect();
        if listing.is_empty() {
            return;
        }
        let Some(revision) = self.removed(&listing, &uid).await else { return };
        let (unconfirmed, _) =
            tokio::join!(servers::unconfirmed(self.servers(), revision), self.applied.reached(revision));
        let nodes = match unconfirmed {
            Some(names) => names.iter().filter_map(|name| self.nodes.get("", name)).collect(),
            None => self.nodes.list(),
        };
        self.agents.applied(&nodes, revision).await;
    }

    /// The API servers that are asked for the reports of agents.
    fn servers(&self) -> Vec<HttpClient> {
        if !*self.is_compact.borrow() {
            return Vec::new();
        }
        let mut all =
            skep_client::servers::addresses(&self.slices.labelled("default", SERVICE_NAME, "kubernetes"));
        if all.len() < 2 || self.nodes.count() <= servers::FEW {
            all.clear();
        }
        // Its own one in any case, which it may reach only through a load balancer.
        self.agents.clients(all).into_iter().chain([self.client.clone()]).collect()
    }

    /// Waits until these slices have no ready endpoint of the pod, and the Service maps of this node contain that. Returns their highest
    /// revision; `None` when the agent ends.
    async fn removed(&self, listing: &[Arc<Object>], uid: &str) -> Option<u64> {
        let mut applied = self.applied.maps.clone();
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
