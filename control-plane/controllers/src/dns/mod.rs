//! The cluster DNS controller: the Service `kube-dns` and its EndpointSlices, whose endpoints are the nodes' DNS servers.

mod plan;

use crate::Context;
use crate::changes::Changes;
use crate::endpointslice::{Revisions, Scope, enqueue_services_of_slices};
use crate::reconcile::work_with;
use crate::runtime::{CACHE_RETRY, Key, ObservedWrites, Outcome, Queue, concerns, enqueue};
use parking_lot::Mutex;
use plan::{DnsPlan, MANAGED_BY, NAME, NAMESPACE, Node, Nodes, ServiceAction, plan};
use skep_client::{Client, Informer, WriteOptions};
use skep_views::collections::SERVICES;
use std::net::IpAddr;
use std::sync::Arc;

/// Address of the cluster DNS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterDns {
    /// Cluster IP of the Service.
    pub address: IpAddr,
    /// Port of the DNS servers on their nodes.
    pub port: u16,
}

struct Controller {
    client: Arc<dyn Client>,
    services: Informer,
    slices: Informer,
    nodes: Informer,
    dns: ClusterDns,
    writes: ObservedWrites,
    /// By the names of nodes, with the revisions of the Service and of its slices.
    changes: Changes<(Option<u64>, Revisions)>,
    /// The last warning, so that it is logged only once.
    last_warning: Mutex<Option<String>>,
}

/// Starts the controller, if the cluster has its own DNS.
pub(crate) fn start(context: &Context) {
    let Some(dns) = context.config.cluster_dns.clone() else { return };
    let informers = &context.informers;
    let controller = Arc::new(Controller {
        client: context.client(crate::CLUSTER_DNS),
        services: informers.services.clone(),
        slices: informers.endpoint_slices.clone(),
        nodes: informers.nodes.clone(),
        dns,
        writes: ObservedWrites::default(),
        changes: Changes::default(),
        last_warning: Mutex::default(),
    });
    let queue = Queue::default();
    let dns_service = || vec![Key::new(NAMESPACE, NAME)];
    // Queued at the start, since a cluster without nodes has no event that would create the Service.
    queue.add(Key::new(NAMESPACE, NAME));
    let noted = controller.clone();
    enqueue(&controller.nodes, &queue, move |change| {
        let Some(node) = change.latest().filter(|_| concerns(change, Node::of)) else { return Vec::new() };
        noted.changes.note(&Key::new(NAMESPACE, NAME), &node.meta().name);
        dns_service()
    });
    enqueue(&controller.services, &queue, move |change| {
        let ours = change.latest().filter(|s| *s.meta().name == *NAME && *s.meta().namespace == *NAMESPACE);
        ours.map_or_else(Vec::new, |_| dns_service())
    });
    enqueue_services_of_slices(&controller.slices, &queue, MANAGED_BY);
    work_with("cluster-dns", &queue, 1, &controller, |it, key| async move { it.reconcile(&key).await });
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Outcome {
        if !self.writes.observed(key, &self.slices) {
            return Ok(Some(CACHE_RETRY));
        }
        let service = self.services.get(NAMESPACE, NAME);
        let revision = service.as_ref().map(|service| service.revision());
        let since = self.changes.take(key).filter(|((last, _), _)| *last == revision);
        let since = since.map(|((_, slices), changed)| (slices, changed));
        let scope = Scope::new(&self.slices, key, MANAGED_BY, since);
        let nodes = match &scope.changed {
            Some(changed) => changed.iter().filter_map(|name| self.nodes.get("", name)).collect(),
            None => self.nodes.list(),
        };
        let nodes: Vec<Node> = nodes.iter().filter_map(|node| Node::of(node)).collect();
        let present = service.map(|service| service.value());
        let nodes = Nodes { read: &nodes, changed: scope.changed.as_ref() };
        let DnsPlan { service, warning, slices } = plan(&self.dns, present.as_ref(), &scope.slices, nodes);
        self.warn_once(warning);
        let options = WriteOptions::default();
        let services = SERVICES.within(NAMESPACE);
        match service {
            ServiceAction::Keep => {}
            // The EndpointSlices are created after the Service is seen, since they refer to its uid.
            ServiceAction::Create(tree) => drop(self.client.create(&services, tree, &options).await?),
            ServiceAction::Update(tree) => {
                self.client.update(&services.object(NAME), tree, &options).await?;
            }
        }
        let slices = scope.apply(&*self.client, key, slices, &self.writes).await?;
        self.changes.settle(key, (revision, slices));
        Ok(None)
    }

    fn warn_once(&self, warning: Option<String>) {
        let mut last = self.last_warning.lock();
        if let Some(warning) = &warning
            && last.as_ref() != Some(warning)
        {
            tracing::warn!("cluster DNS: {warning}");
        }
        *last = warning;
    }
}
