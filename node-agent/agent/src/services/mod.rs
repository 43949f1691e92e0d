//! Applies Services and EndpointSlices to the dataplane, and provides the Service environment variables of
//! containers.

mod budget;
mod dns_port;
mod host_ports;
mod lookup;
mod reserved;
mod shortage;

use crate::announce::Addresses;
use crate::capacity::NodeEvents;
use crate::dataplane::DataplaneHandle;
use crate::health_checks::HealthChecks;
use crate::status::{AgentStatus, CompletedSync, Subject};
use budget::{Budget, FREE_PORTS, slice_cost};
use dns_port::DnsPort;
use host_ports::PodPorts;
use jiff::Timestamp;
use reserved::Machines;
use skep_client::compact::{Kind, Mirror};
use skep_client::{Change, Collection, HttpClient, Informer};
use skep_dataplane::k8s::{self, NodeTopology};
use skep_dataplane::{ServiceSpec, ServiceView};
use skep_object::Object;
use skep_object::well_known::{SERVICE_NAME, ZONE};
use skep_pods_lifecycle::pod::env;
use skep_views::{EndpointSlice, ServiceObject, SliceObject, View as _};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// Informers that the dataplane's view is computed from. Those for the whole cluster have only the fields that [`Kind::reduce`] keeps.
#[derive(Clone)]
pub(crate) struct Informers {
    /// Services of the cluster.
    pub(crate) services: Informer,
    /// Their EndpointSlices.
    pub(crate) slices: Informer,
    /// Nodes of the cluster.
    pub(crate) nodes: Informer,
    /// The complete object of this node; its labels contain its zone.
    pub(crate) node: Informer,
    /// Pods of this node.
    pub(crate) pods: Informer,
    /// The source of `services`.
    pub(crate) service_mirror: Mirror,
    /// The source of `slices`.
    pub(crate) slice_mirror: Mirror,
}

impl Informers {
    /// Starts informers for all Services, EndpointSlices and nodes, and for `node` and its pods.
    pub(crate) fn start(client: &HttpClient, node: &str) -> Self {
        let all = |kind| Mirror::start(client.clone(), kind);
        let own = |resource, field: &str| {
            Informer::start(
                Arc::new(client.clone()),
                Collection::core(resource),
                "",
                &format!("{field}={node}"),
            )
        };
        let (service_mirror, slice_mirror) = (all(Kind::Services), all(Kind::Slices));
        Informers {
            services: service_mirror.informer().clone(),
            slices: slice_mirror.informer().clone(),
            nodes: all(Kind::Nodes).informer().clone(),
            node: own("nodes", "metadata.name"),
            pods: own("pods", "spec.nodeName"),
            service_mirror,
            slice_mirror,
        }
    }

    /// Waits until every list is complete.
    pub(crate) async fn synced(&self) {
        for informer in [&self.services, &self.slices, &self.nodes, &self.node, &self.pods] {
            informer.synced().await;
        }
    }

    /// The node's zone; empty if it has none.
    fn zone(&self, node: &str) -> String {
        let own = self.node.get("", node);
        own.and_then(|own| own.meta().labels.get(ZONE).map(ToString::to_string)).unwrap_or_default()
    }

    /// A Service and its slices.
    fn objects(&self, (namespace, name): &Key) -> Option<(ServiceObject, Vec<Arc<Object>>)> {
        let service = ServiceObject::read(&self.services.get(namespace, name)?).ok()?;
        Some((service, self.slices.labelled(namespace, SERVICE_NAME, name)))
    }
}

/// The dataplane's configuration of a Service; `None` if there is nothing to configure.
fn spec(service: &ServiceObject, slices: &[Arc<Object>], node: NodeTopology<'_>) -> Option<ServiceSpec> {
    let slices: Vec<SliceObject> = slices.iter().filter_map(|slice| SliceObject::read(slice).ok()).collect();
    k8s::service_spec(service, &slices, node).or_else(|| k8s::headless_spec(service, &slices, node))
}

/// When a Service was created, and what it costs of the [`Budget`].
fn cost(service: &ServiceObject, slices: &[Arc<Object>], node: NodeTopology<'_>) -> (u64, usize) {
    let ports = service.spec.ports.len();
    let Some(bare) = (ports > FREE_PORTS).then(|| spec(service, &[], node)).flatten() else { return (0, 0) };
    // Headless Services take nothing from the others.
    let created = if bare.cluster_ips.is_empty() { u64::MAX } else { bare.created };
    (created, slices.iter().map(|slice| slice_cost(&EndpointSlice::decode(slice), ports)).sum())
}

/// Namespace and name of a Service.
type Key = (Box<str>, Box<str>);

/// Dataplane configuration of all Services. Only Services that changed, or whose slices changed, are computed
/// again.
#[derive(Default)]
struct Specs {
    known: BTreeMap<Key, Arc<ServiceSpec>>,
    /// Services that have changed since they were computed.
    stale: BTreeSet<Key>,
    /// Whether a Service has `externalIPs`, so that the addresses of all nodes matter.
    has_external_ips: bool,
    /// The machines, with the Service of the API servers that they were read from; none after a change of a node.
    machines: Option<(Option<Arc<ServiceSpec>>, Machines)>,
}

impl Specs {
    fn service_changed(&mut self, change: &Change) {
        self.stale.extend(change.latest().map(|service| key(service)));
    }

    fn slice_changed(&mut self, change: &Change) {
        let service = |slice: &Arc<Object>| {
            let meta = slice.meta();
            Some((meta.namespace.clone(), meta.labels.get(SERVICE_NAME)?.clone()))
        };
        self.stale.extend([&change.old, &change.new].into_iter().flatten().filter_map(service));
    }

    /// Computes changed Services again; returns whether any result differs.
    fn read(&mut self, informers: &Informers, budget: &mut Budget, node: NodeTopology<'_>) -> bool {
        let (mut changed, mut costly) = (false, BTreeMap::new());
        for key in std::mem::take(&mut self.stale) {
            let objects = informers.objects(&key);
            let (created, cost) =
                objects.as_ref().map_or((0, 0), |(service, slices)| cost(service, slices, node));
            budget.set(&key, created, cost);
            if cost > 0 {
                costly.insert(key, objects);
            } else {
                changed |= self.set(key, objects.and_then(|(service, slices)| spec(&service, &slices, node)));
            }
        }
        for key in budget.decide() {
            costly.entry(key).or_insert_with_key(|key| informers.objects(key));
        }
        for (key, objects) in costly {
            let is_refused = budget.refuses(&key);
            let spec = objects
                .and_then(|(service, slices)| spec(&service, if is_refused { &[] } else { &slices }, node));
            changed |= self.set(key, spec.map(|spec| ServiceSpec { is_refused, ..spec }));
        }
        changed
    }

    /// Sets or removes a Service; returns whether that is a change.
    fn set(&mut self, key: Key, spec: Option<ServiceSpec>) -> bool {
        if self.known.get(&key).map(|known| &**known) == spec.as_ref() {
            return false;
        }
        match spec {
            Some(spec) => drop(self.known.insert(key, Arc::new(spec))),
            None => drop(self.known.remove(&key)),
        }
        true
    }

    /// The addresses at which `skep-dns` should listen on this node.
    fn dns_addresses(&self, slices: &Informer) -> BTreeSet<SocketAddr> {
        let (namespace, name) = (dns_port::NAMESPACE, dns_port::NAME);
        let service = self.known.get(&(namespace.into(), name.into())).map(|service| &**service);
        dns_port::addresses(service, &slices.labelled(namespace, SERVICE_NAME, name))
    }

    /// Withholds the reserved ports of machines from Services with `externalIPs`; returns whether any result differs.
    fn withhold(&mut self, nodes: &Informer) -> bool {
        self.has_external_ips = self.known.values().any(|spec| !spec.external_ips.is_empty());
        if !self.has_external_ips {
            return false;
        }
        let api = self.known.get(&("default".into(), "kubernetes".into())).cloned();
        self.machines.take_if(|(known, _)| *known != api);
        let (_, machines) =
            self.machines.get_or_insert_with(|| (api.clone(), Machines::find(nodes, api.as_deref())));
        self.known.values_mut().fold(false, |changed, spec| machines.withhold(spec) | changed)
    }
}

fn key(object: &Object) -> Key {
    (object.meta().namespace.clone(), object.meta().name.clone())
}

/// Settings of [`follow`].
pub(crate) struct Scope {
    /// Name of the node.
    pub(crate) node: String,
    /// Whether to serve the host ports of pods. Other CNI plugins do that themselves.
    pub(crate) host_ports: bool,
}

/// Who learns of the updates of [`follow`].
pub(crate) struct Outputs {
    /// Notified after each update.
    pub(crate) synced: Arc<Notify>,
    /// The revision up to which the maps contain all EndpointSlices.
    pub(crate) applied: watch::Sender<u64>,
    /// They follow the Services in the maps.
    pub(crate) addresses: Addresses,
}

/// Updates the Service maps and the health check ports at each change, once all informers have synced.
pub(crate) async fn follow(
    dataplane: DataplaneHandle,
    informers: Informers,
    Scope { node, host_ports: has_host_ports }: Scope,
    status: AgentStatus,
    Outputs { synced, applied, addresses }: Outputs,
    events: NodeEvents,
) {
    let (mut services, mut slices) = (informers.services.subscribe(), informers.slices.subscribe());
    let (mut nodes, mut pods) = (informers.nodes.subscribe(), informers.pods.subscribe());
    let (mut own, mut progress) = (informers.node.subscribe(), informers.slice_mirror.reached());
    informers.synced().await;
    let mut checks = HealthChecks::new(status.clone());
    let (mut specs, mut ports, mut zone) = (Specs::default(), PodPorts::default(), String::new());
    let mut budget = Budget::new(dataplane.0.config().map_scale);
    let mut view = ServiceView::default();
    let mut done = None;
    let (mut dns, mut is_dns_changed) = (DnsPort::new(), false);
    loop {
        // Before the changes are read, so that none up to this revision is missing.
        let reached = *progress.borrow_and_update();
        while let Ok(change) = services.try_recv() {
            specs.service_changed(&change);
        }
        while let Ok(change) = slices.try_recv() {
            specs.slice_changed(&change);
        }
        while let Ok(change) = pods.try_recv() {
            ports.changed(&change);
        }
        while nodes.try_recv().is_ok() {
            specs.machines = None;
        }
        while own.try_recv().is_ok() {}
        let was = std::mem::replace(&mut zone, informers.zone(&node));
        if was != zone {
            specs.stale.extend(informers.services.list().iter().map(|service| key(service)));
        }
        let is_changed = specs.read(&informers, &mut budget, NodeTopology { name: &node, zone: &zone })
            | specs.withhold(&informers.nodes);
        is_dns_changed |= dns.check(&specs.dns_addresses(&informers.slices));
        if std::mem::take(&mut is_dns_changed) || is_changed {
            view.services = specs.known.values().map(|service| dns.guard(service)).collect();
            status.set_problems(Subject::DnsPort, dns.problems());
        }
        if has_host_ports {
            view.host_ports = ports.list();
        }
        let mut retry = None;
        if done.as_ref() != Some(&view) {
            status.queued(Instant::now(), Timestamp::now());
            status.set_problems(Subject::HealthChecks, checks.sync(&view).await);
            addresses.prepare_for(&view).await;
            match sync(&dataplane, &view, &status, &events).await {
                Ok(()) => {
                    done = Some(view.clone());
                    addresses.set_services(view.clone());
                    synced.notify_one();
                }
                Err(error) => {
                    tracing::error!(error, "cannot apply Service changes; retrying");
                    status.set_problems(
                        Subject::Services,
                        vec![format!("cannot apply Service changes: {error}")],
                    );
                    retry = Some(Duration::from_secs(1));
                }
            }
        }
        if retry.is_none() {
            applied.send_if_modified(|known| std::mem::replace(known, reached) != reached);
        }
        let machines_changed = async {
            while nodes.recv().await.is_some() {
                specs.machines = None;
                if specs.has_external_ips {
                    return true;
                }
            }
            false
        };
        tokio::select! {
            change = services.recv() => if let Some(change) = change { specs.service_changed(&change) } else { return },
            change = slices.recv() => if let Some(change) = change { specs.slice_changed(&change) } else { return },
            result = progress.changed() => if result.is_err() { return },
            is_open = machines_changed => if !is_open { return },
            change = own.recv() => if change.is_none() { return },
            change = pods.recv() => if let Some(change) = change { ports.changed(&change) } else { return },
            () = dns.changed() => is_dns_changed = true,
            problems = checks.retry() => status.set_problems(Subject::HealthChecks, problems),
            () = tokio::time::sleep(retry.unwrap_or(Duration::from_secs(600))) => {}
        }
        // Changes usually come in groups.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

async fn sync(
    dataplane: &DataplaneHandle,
    view: &ServiceView,
    status: &AgentStatus,
    events: &NodeEvents,
) -> Result<(), String> {
    let withheld: Vec<String> = view.services.iter().flat_map(|service| reserved::explain(service)).collect();
    let over_budget = shortage::explain_budget(view);
    let (dataplane, view) = (dataplane.clone(), view.clone());
    let began = Instant::now();
    let report = tokio::task::spawn_blocking(move || dataplane.0.sync_services(&view)).await;
    let report = report.map_err(|e| e.to_string())?.map_err(|error| {
        if error.is_full() {
            events.services_full(format!("Service changes are not applied: {error}"));
        }
        error.to_string()
    })?;
    tracing::debug!(?report, "services synced");
    for conflict in &report.conflicts {
        tracing::warn!("address conflict: {conflict} is already used by another Service");
    }
    let missing: Vec<String> = shortage::explain(&report.shortage).into_iter().chain(over_budget).collect();
    if !missing.is_empty() {
        events.services_full(missing.join(". "));
    }
    status.set_problems(Subject::Services, missing);
    let claimed = |conflict| format!("address conflict: {conflict} is already used by another Service");
    status.set_problems(Subject::Conflicts, report.conflicts.iter().map(claimed).chain(withheld).collect());
    status.synced(CompletedSync { at: Timestamp::now(), took: began.elapsed(), report });
    Ok(())
}

/// The Services for environment variables of containers: those of a namespace, if one is given, and the API server's.
pub(crate) fn environment(services: &Informer, namespace: Option<&str>) -> Vec<env::ServiceView> {
    let near = namespace.map(|namespace| services.namespace(namespace)).unwrap_or_default();
    let near = near.into_iter().chain(services.get("default", "kubernetes"));
    near.filter_map(|service| service_view(&ServiceObject::read(&service).ok()?)).collect()
}

fn service_view(service: &ServiceObject) -> Option<env::ServiceView> {
    let (meta, ip) = (service.meta(), k8s::cluster_ips(service).first()?.to_string());
    let ports = service.spec.ports.iter();
    let ports = ports.filter_map(|p| Some((p.name.to_string(), p.protocol().to_owned(), p.port?))).collect();
    Some(env::ServiceView { namespace: meta.namespace.to_string(), name: meta.name.to_string(), ip, ports })
}
