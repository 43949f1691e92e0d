//! Addresses for Services of type LoadBalancer: those of AddressPools, or of the nodes, whose dataplane serves them. Changes only
//! addresses that it wrote itself, so that it can run beside other load balancer controllers.

mod model;
mod plan;
mod request;

use crate::Context;
use crate::reconcile::{ignore_missing, work_with};
use crate::runtime::{CACHE_RETRY, Key, ObservedWrites, Outcome, Queue, concerns, enqueue};
use jiff::Timestamp;
use model::{
    Cluster, MANAGER, Node, POOL_MANAGER, Service, addresses_of_node, nodes_of_endpoints, reported_ports,
};
use parking_lot::Mutex;
use plan::{Decision, Plan, Problem, Usage, plan};
use serde_json::{Value, json};
use skep_client::{Client, Collection, Informer, Patch, Recorder, Reference, WriteOptions};
use skep_object::load_balancer::{NodePorts, PORTS, render_ports};
use skep_object::well_known::SERVICE_NAME;
use skep_object::{Object, Status};
use skep_pools::{EgressPolicy, Pool};
use skep_views::View;
use skep_views::collections::{NODES, SERVICES};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

/// The largest count in a pool's status, which clients in all languages read exactly.
const MAX_COUNT: u128 = (1 << 53) - 1;

/// Which addresses Services of type LoadBalancer get, besides those of pools.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LoadBalancer {
    /// None: another controller may assign some.
    #[default]
    Off,
    /// Those of the nodes.
    Nodes,
}

impl FromStr for LoadBalancer {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "off" => Ok(LoadBalancer::Off),
            "nodes" => Ok(LoadBalancer::Nodes),
            _ => Err("expected off or nodes".to_owned()),
        }
    }
}

/// The Services that matter, read when they change, with their revisions.
type Services = Arc<Mutex<BTreeMap<Key, (u64, Service)>>>;

struct Controller {
    client: Arc<dyn Client>,
    services: Informer,
    slices: Informer,
    nodes: Informer,
    pools: Informer,
    egress_policies: Informer,
    events: Recorder,
    mode: LoadBalancer,
    uses_pools: bool,
    server_addresses: Vec<IpAddr>,
    known: Services,
    /// The problems that events name already.
    reported: Mutex<HashMap<Key, Problem>>,
    /// The reserved addresses in pools that events name already.
    reported_overlaps: Mutex<BTreeSet<IpAddr>>,
    writes: ObservedWrites,
}

/// Notes a change of a Service; returns whether it matters for the addresses of any.
fn note(services: &Services, old: Option<&Object>, new: Option<&Object>) -> bool {
    let Some(latest) = new.or(old) else { return false };
    let new = new.map(|object| (object.revision(), Service::read(&object.value())));
    let new = new.filter(|(_, service)| service.matters());
    let mut services = services.lock();
    let key = Key::of(latest);
    // A version may be delivered twice, and must keep its promises.
    if matches!((services.get(&key), &new), (Some(old), Some(new)) if old.0 == new.0) {
        return false;
    }
    let differs = |old: Option<&(u64, Service)>| old.map(|old| &old.1) != new.as_ref().map(|new| &new.1);
    let matters = differs(services.get(&key));
    match new {
        Some(new) => drop(services.insert(key, new)),
        None => drop(services.remove(&key)),
    }
    matters
}

/// Whether the addresses of the Service depend on its endpoints.
fn follows_endpoints(services: &Services, slice: &Object) -> bool {
    let Some(name) = slice.meta().labels.get(SERVICE_NAME) else { return false };
    let key = Key::new(&slice.meta().namespace, name);
    services.lock().get(&key).is_some_and(|(_, service)| service.is_balanced && service.is_local)
}

fn address_pools() -> Collection {
    Collection::of(skep_pools::GROUP, skep_pools::VERSION, skep_pools::POOLS)
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let (client, informers) = (context.client(crate::LOAD_BALANCER), &context.informers);
    let controller = Arc::new(Controller {
        services: informers.services.clone(),
        slices: informers.endpoint_slices.clone(),
        nodes: informers.nodes.clone(),
        pools: informers.of(&address_pools()),
        egress_policies: informers.of(&Collection::of(
            skep_pools::GROUP,
            skep_pools::VERSION,
            skep_pools::EGRESS_POLICIES,
        )),
        events: Recorder::start(client.clone(), crate::LOAD_BALANCER, ""),
        client,
        mode: context.config.load_balancer,
        uses_pools: context.config.uses_pools,
        server_addresses: context.config.server_addresses.clone(),
        known: Services::default(),
        reported: Mutex::default(),
        reported_overlaps: Mutex::default(),
        writes: ObservedWrites::default(),
    });
    // All Services share the pools and the ports of the nodes, so there is one key for all. Other keys have the names of nodes.
    let all = || vec![Key::new("", "")];
    let queue = Queue::default();
    let mode = controller.mode;
    enqueue(&controller.nodes, &queue, move |change| {
        let nodes = change.new.iter().filter(|node| question(mode, node).is_some());
        nodes.map(|node| Key::of(node)).collect()
    });
    let known = controller.known.clone();
    enqueue(&controller.services, &queue, move |change| {
        if note(&known, change.old.as_deref(), change.new.as_deref()) { all() } else { Vec::new() }
    });
    enqueue(&controller.pools, &queue, move |_| all());
    enqueue(&controller.egress_policies, &queue, move |_| all());
    let pools = controller.pools.clone();
    enqueue(&controller.nodes, &queue, move |change| {
        if pools.count() > 0 && concerns(change, addresses_of_node) { all() } else { Vec::new() }
    });
    let (pools, egress, waiting) =
        (controller.pools.clone(), controller.egress_policies.clone(), queue.clone());
    tokio::spawn(async move {
        pools.synced().await;
        egress.synced().await;
        all().into_iter().for_each(|key| waiting.add(key));
    });
    if mode == LoadBalancer::Nodes {
        enqueue(&controller.nodes, &queue, move |change| {
            // Each time, all nodes are read.
            if concerns(change, Node::read) { all() } else { Vec::new() }
        });
        let known = controller.known.clone();
        enqueue(&controller.slices, &queue, move |change| {
            let matters = change.latest().is_some_and(|slice| follows_endpoints(&known, slice));
            if matters { all() } else { Vec::new() }
        });
    }
    work_with("load-balancer", &queue, 1, &controller, |it, key| async move {
        if key.name.is_empty() { it.reconcile().await } else { it.ask(&key.name).await }
    });
}

/// The change of a node's annotation with which it is asked for its ports, or not any more; `None` if it is right.
fn question(mode: LoadBalancer, node: &Object) -> Option<Value> {
    match (mode, reported_ports(node)) {
        (LoadBalancer::Nodes, None) => Some(render_ports(&NodePorts::new()).into()),
        (LoadBalancer::Off, Some(_)) => Some(Value::Null),
        _ => None,
    }
}

impl Controller {
    /// Asks a node which ports are free, or stops that.
    async fn ask(&self, name: &str) -> Outcome {
        let Some(node) = self.nodes.get("", name) else { return Ok(None) };
        let Some(text) = question(self.mode, &node) else { return Ok(None) };
        // The node may have answered since, so the version that was read is a precondition.
        let patch = Patch::Merge(json!({"metadata": {
            "resourceVersion": node.revision().to_string(), "annotations": {PORTS: text},
        }}));
        let target = NODES.object(name);
        ignore_missing(self.client.patch(&target, &patch, &WriteOptions::default()).await).map(|()| None)
    }

    async fn reconcile(&self) -> Outcome {
        let all = Key::new("", "");
        if !self.writes.observed(&all, &self.services) {
            return Ok(Some(CACHE_RETRY));
        }
        let knows_pools = self.pools.is_synced() && self.egress_policies.is_synced();
        let services = {
            let known = self.known.lock();
            if self.pools.count() == 0 && !known.values().any(|(_, service)| service.is_balanced) {
                return Ok(None);
            }
            known.clone()
        };
        let revisions: BTreeMap<Key, u64> =
            services.iter().map(|(key, (revision, _))| (key.clone(), *revision)).collect();
        let services: BTreeMap<Key, Service> =
            services.into_iter().map(|(key, (_, service))| (key, service)).collect();
        let mut cluster = self.cluster(&services);
        self.report_overlaps(&cluster);
        for policy in self.egress_policies.list().iter().filter_map(|policy| EgressPolicy::of(policy)) {
            let owner = |ip: &IpAddr| (*ip, format!("the EgressPolicy {}", policy.name));
            cluster.reserved.extend(policy.addresses.iter().map(owner));
        }
        let Plan { nodes, pools, usage } = plan(self.mode, &services, &cluster);
        // Otherwise Services would lose their addresses at the start.
        let pools = pools.iter().filter(|_| knows_pools).map(|decision| (decision, POOL_MANAGER));
        let decisions: Vec<_> = nodes.iter().map(|decision| (decision, MANAGER)).chain(pools).collect();
        let problems: HashMap<&Key, &Problem> =
            decisions.iter().filter_map(|(now, _)| Some((&now.service, now.problem.as_ref()?))).collect();
        self.reported.lock().retain(|key, problem| problems.get(key).is_some_and(|now| **now == *problem));
        let (mut next, mut failed) = (None::<Duration>, None);
        for (decision, manager) in decisions {
            if let Some(delay) = self.report(decision) {
                next = Some(next.map_or(delay, |next| next.min(delay)));
            }
            let Some(addresses) = &decision.write else { continue };
            let revision = revisions.get(&decision.service).copied().unwrap_or_default();
            match self.write(&decision.service, revision, addresses, manager).await {
                Ok(written) => {
                    self.writes.record(&all, written.revision());
                    let before = services.get(&decision.service).map_or(&[][..], Service::pool_addresses);
                    before
                        .iter()
                        .filter(|ip| !addresses.contains(ip))
                        .for_each(|ip| self.report_loss(&written, *ip));
                }
                Err(status) if status.is_not_found() => {}
                Err(status) => failed = Some(status),
            }
        }
        for usage in &usage {
            failed = self.write_usage(usage).await.err().or(failed);
        }
        failed.map_or(Ok(next), Err)
    }

    fn cluster(&self, services: &BTreeMap<Key, Service>) -> Cluster {
        let pools =
            self.pools.list().iter().filter(|_| self.uses_pools).filter_map(|pool| Pool::of(pool)).collect();
        let mut cluster = Cluster { pools, ..Cluster::default() };
        if !cluster.pools.is_empty() {
            for node in self.nodes.list() {
                let owner = |ip| (ip, format!("the node {}", node.meta().name));
                cluster.reserved.extend(addresses_of_node(&node).into_iter().map(owner));
            }
            cluster
                .reserved
                .extend(self.server_addresses.iter().map(|ip| (*ip, plan::API_SERVER.to_owned())));
        }
        if self.mode == LoadBalancer::Nodes {
            cluster.nodes = self.nodes.list().iter().filter_map(|node| Node::read(node)).collect();
            for (key, _) in services.iter().filter(|(_, service)| service.is_balanced && service.is_local) {
                let slices = self.slices.labelled(&key.namespace, SERVICE_NAME, &key.name);
                cluster.endpoints.insert(key.clone(), nodes_of_endpoints(slices));
            }
        }
        cluster
    }

    /// Records an event for each address of a pool that a node or the API server has got since the pool was accepted.
    fn report_overlaps(&self, cluster: &Cluster) {
        let mut reported = self.reported_overlaps.lock();
        let before = std::mem::take(&mut *reported);
        for (ip, owner) in &cluster.reserved {
            let pool = cluster.pools.iter().find(|pool| pool.contains(*ip));
            let Some(pool) = pool.and_then(|pool| self.pools.get("", &pool.name)) else { continue };
            reported.insert(*ip);
            if !before.contains(ip) {
                let message = format!(
                    "{ip} belongs to {owner}, so no further Service gets it: remove it from the pool, or give the node another address"
                );
                self.events.warning(
                    &Reference::to("network.skep.dev/v1", "AddressPool", &pool),
                    "AddressInUse",
                    message,
                );
            }
        }
    }

    fn report_loss(&self, service: &Object, ip: IpAddr) {
        let message = format!(
            "{ip} was released after a change of the Service, of its pool, or of another user of the address"
        );
        self.events.normal(&Reference::to("v1", "Service", service), "AddressReleased", message);
    }

    /// Records an event about a new problem; returns the delay if it is too early for that.
    fn report(&self, Decision { service, problem, .. }: &Decision) -> Option<Duration> {
        let problem = problem.as_ref()?;
        let object = self.services.get(&service.namespace, &service.name)?;
        let created = skep_views::Service::of(&object).metadata.creation_timestamp?;
        let age = Duration::try_from(Timestamp::now().duration_since(created)).unwrap_or_default();
        let delay = problem.report_in(age)?;
        if !delay.is_zero() {
            return Some(delay);
        }
        if self.reported.lock().insert(service.clone(), problem.clone()).is_none() {
            let about = Reference::to("v1", "Service", &object);
            self.events.warning(&about, "NoLoadBalancerAddress", problem.to_string());
        }
        None
    }

    /// Writes the addresses of a Service, unless it has changed since `revision`.
    async fn write(
        &self,
        key: &Key,
        revision: u64,
        addresses: &[IpAddr],
        manager: &str,
    ) -> Result<Arc<Object>, Status> {
        // A write may succeed although it reports an error, so nobody else gets the addresses before the next version is known.
        if manager == POOL_MANAGER
            && let Some((_, service)) = self.known.lock().get_mut(key).filter(|(known, _)| *known == revision)
        {
            service.promise(addresses);
        }
        let list: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip.to_string()})).collect();
        let ingress = if list.is_empty() { Value::Null } else { list.into() };
        let patch = Patch::Merge(json!({
            "metadata": {"resourceVersion": revision.to_string()},
            "status": {"loadBalancer": {"ingress": ingress}},
        }));
        let target = SERVICES.within(key.namespace.as_str()).object(key.name.as_str()).sub("status");
        let options = WriteOptions { field_manager: Some(manager.to_owned()), ..WriteOptions::default() };
        self.client.patch(&target, &patch, &options).await
    }

    /// Writes the status of a pool, if it differs.
    async fn write_usage(&self, usage: &Usage) -> Result<(), Status> {
        let [assigned, available] =
            [usage.assigned, usage.available].map(|count| count.min(MAX_COUNT) as u64);
        let status = json!({"assigned": assigned, "available": available});
        if self.pools.get("", &usage.pool).is_none_or(|pool| pool.value()["status"] == status) {
            return Ok(());
        }
        let target = address_pools().object(usage.pool.as_str()).sub("status");
        let patch = Patch::Merge(json!({"status": status}));
        ignore_missing(self.client.patch(&target, &patch, &WriteOptions::default()).await)
    }
}

#[cfg(test)]
mod tests;
