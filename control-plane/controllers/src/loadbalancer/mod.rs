//! Addresses for Services of type LoadBalancer: those of the nodes, whose dataplane serves them. Changes only addresses that it wrote
//! itself, so that it can run beside other load balancer controllers.

mod model;
mod plan;

use crate::Context;
use crate::runtime::{Key, Outcome, Queue, concerns, enqueue, work};
use jiff::Timestamp;
use model::{Cluster, MANAGER, Node, Service, nodes_of_endpoints, reported_ports};
use parking_lot::Mutex;
use plan::{Decision, Problem, plan};
use serde_json::{Value, json};
use skep_client::{Client, Informer, Patch, Recorder, Reference, WriteOptions};
use skep_object::load_balancer::{NodePorts, PORTS, render_ports};
use skep_object::well_known::SERVICE_NAME;
use skep_object::{Object, Status};
use skep_views::View;
use skep_views::collections::{NODES, SERVICES};
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

/// Which addresses Services of type LoadBalancer get.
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

/// All Services, read when they change, with their revisions.
type Services = Arc<Mutex<BTreeMap<Key, (u64, Service)>>>;

struct Controller {
    client: Arc<dyn Client>,
    services: Informer,
    slices: Informer,
    nodes: Informer,
    events: Recorder,
    mode: LoadBalancer,
    known: Services,
    /// The problems that events name already.
    reported: Mutex<HashMap<Key, Problem>>,
}

/// Notes a change of a Service; returns whether it matters for the addresses of any.
fn note(services: &Services, old: Option<&Object>, new: Option<&Object>) -> bool {
    let Some(latest) = new.or(old) else { return false };
    let new = new.map(|object| (object.revision(), Service::read(&object.value())));
    let mut services = services.lock();
    let key = Key::of(latest);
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

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let (client, informers) = (context.client(crate::LOAD_BALANCER), &context.informers);
    let controller = Arc::new(Controller {
        services: informers.services.clone(),
        slices: informers.endpoint_slices.clone(),
        nodes: informers.nodes.clone(),
        events: Recorder::start(client.clone(), crate::LOAD_BALANCER, ""),
        client,
        mode: context.config.load_balancer,
        known: Services::default(),
        reported: Mutex::default(),
    });
    // All Services share the ports of the nodes, so there is one key for all. Other keys have the names of nodes.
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
    work("load-balancer", &queue, 1, move |key| {
        let controller = controller.clone();
        async move {
            if key.name.is_empty() { controller.reconcile().await } else { controller.ask(&key.name).await }
        }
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
        match self.client.patch(&target, &patch, &WriteOptions::default()).await {
            Err(status) if !status.is_not_found() => Err(status),
            _ => Ok(None),
        }
    }

    async fn reconcile(&self) -> Outcome {
        let services = {
            let known = self.known.lock();
            if !known.values().any(|(_, service)| service.is_balanced) {
                return Ok(None);
            }
            known.clone()
        };
        let revisions: BTreeMap<Key, u64> =
            services.iter().map(|(key, (revision, _))| (key.clone(), *revision)).collect();
        let services: BTreeMap<Key, Service> =
            services.into_iter().map(|(key, (_, service))| (key, service)).collect();
        let decisions = plan(self.mode, &services, &self.cluster(&services));
        let problems: HashMap<&Key, &Problem> =
            decisions.iter().filter_map(|now| Some((&now.service, now.problem.as_ref()?))).collect();
        self.reported.lock().retain(|key, problem| problems.get(key).is_some_and(|now| **now == *problem));
        let (mut next, mut failed) = (None::<Duration>, None);
        for decision in &decisions {
            if let Some(delay) = self.report(decision) {
                next = Some(next.map_or(delay, |next| next.min(delay)));
            }
            let revision = revisions.get(&decision.service).copied().unwrap_or_default();
            if let Some(addresses) = &decision.write
                && let Err(status) = self.write(&decision.service, revision, addresses).await
            {
                failed = Some(status);
            }
        }
        failed.map_or(Ok(next), Err)
    }

    fn cluster(&self, services: &BTreeMap<Key, Service>) -> Cluster {
        if self.mode == LoadBalancer::Off {
            return Cluster::default();
        }
        let local = services.iter().filter(|(_, service)| service.is_balanced && service.is_local);
        let endpoints = local.map(|(key, _)| {
            let slices = self.slices.labelled(&key.namespace, SERVICE_NAME, &key.name);
            (key.clone(), nodes_of_endpoints(slices))
        });
        Cluster {
            nodes: self.nodes.list().iter().filter_map(|node| Node::read(node)).collect(),
            endpoints: endpoints.collect(),
        }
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
    async fn write(&self, key: &Key, revision: u64, addresses: &[IpAddr]) -> Result<(), Status> {
        let list: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip.to_string()})).collect();
        let ingress = if list.is_empty() { Value::Null } else { list.into() };
        let patch = Patch::Merge(json!({
            "metadata": {"resourceVersion": revision.to_string()},
            "status": {"loadBalancer": {"ingress": ingress}},
        }));
        let target = SERVICES.within(key.namespace.as_str()).object(key.name.as_str()).sub("status");
        let options = WriteOptions { field_manager: Some(MANAGER.to_owned()), ..WriteOptions::default() };
        match self.client.patch(&target, &patch, &options).await {
            Err(status) if !status.is_not_found() => Err(status),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
