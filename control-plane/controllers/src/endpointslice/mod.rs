//! The EndpointSlice controller, for Services with a selector. A round rebuilds the endpoints of the pods that have changed since the last
//! one, and reads only the slices that these need.

mod mirror;
pub(crate) mod mirroring;
mod plan;
mod scope;
mod topology;

use crate::Context;
use crate::changes::Changes;
use crate::reconcile::work_with;
use crate::runtime::{CACHE_RETRY, Key, ObservedWrites, Outcome, Queue, concerns, enqueue, enqueue_objects};
use crate::selectors::Selectors;
use crate::trigger_times::TriggerTimes;
use parking_lot::Mutex;
use plan::{Desired, MANAGED_BY, Zones, desired_endpoints, keep_unchanged, plan, waits_for_node};
pub(crate) use plan::{Plan, Slice, updated};
use scope::is_managed_by;
pub(crate) use scope::{Revisions, Scope};
use skep_client::{Change, Client, Informer, Recorder, Reference};
use skep_object::well_known::{SERVICE_NAME, ZONE};
use skep_object::{LabelSelector, Object, well_known};
use skep_views::{PodObject, Service, ServiceObject, View};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use topology::{Capacity, set_hints, shares};

/// Annotations that request topology hints; the first is deprecated and takes precedence.
const TOPOLOGY_MODE: [&str; 2] = [well_known::TOPOLOGY_AWARE_HINTS, well_known::TOPOLOGY_MODE];
/// Delay before a Service with a pod on an unknown node is reconciled again.
const NODE_RETRY: Duration = Duration::from_secs(1);

/// What the slices of a Service were planned from, apart from its pods.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Basis {
    /// The revision of the Service.
    service: u64,
    zone_changes: u64,
}

struct Controller {
    client: Arc<dyn Client>,
    services: Informer,
    slices: Informer,
    pods: Informer,
    nodes: Informer,
    writes: ObservedWrites,
    times: TriggerTimes,
    /// By the names of pods.
    changes: Changes<(Basis, Revisions)>,
    /// How often a node was deleted or has changed its zone.
    zone_changes: AtomicU64,
    events: Recorder,
    capacities: Mutex<HashMap<Box<str>, Capacity>>,
    /// Services whose endpoints have topology hints by annotation.
    hinted: Mutex<HashSet<Key>>,
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let informers = &context.informers;
    let client = context.client("endpointslice-controller");
    let controller = Arc::new(Controller {
        events: Recorder::start(client.clone(), "endpoint-slice-controller", ""),
        client,
        services: informers.services.clone(),
        slices: informers.endpoint_slices.clone(),
        pods: informers.pods.clone(),
        nodes: informers.nodes.clone(),
        writes: ObservedWrites::default(),
        times: TriggerTimes::default(),
        changes: Changes::default(),
        zone_changes: AtomicU64::new(0),
        capacities: Mutex::default(),
        hinted: Mutex::default(),
    });
    let queue = Queue::default();
    enqueue_objects(&controller.services, &queue);
    let noted = controller.clone();
    enqueue_services_of_pods(&controller.pods, &controller.services, &queue, move |key, pod, change| {
        noted.changes.note(key, pod);
        noted.times.note(key, change);
    });
    enqueue_services_of_slices(&controller.slices, &queue, MANAGED_BY);
    let updated = controller.clone();
    enqueue(&controller.nodes, &queue, move |change| updated.node_changed(change));
    work_with("endpointslice", &queue, 5, &controller, |it, key| async move { it.reconcile(&key).await });
}

/// Queues the Services that select a changed pod, before or after the change, if it affects their endpoints. Before that, `note` gets
/// each Service with the name of the pod.
pub(crate) fn enqueue_services_of_pods(
    pods: &Informer,
    services: &Informer,
    queue: &Queue,
    note: impl Fn(&Key, &str, &Change) + Send + Sync + 'static,
) {
    let selectors = Selectors::follow(services, service_selector);
    enqueue(pods, queue, move |change: &Change| {
        let affected = selectors.affected(change);
        if !affected.is_empty()
            && let (Some(old), Some(new)) = (&change.old, &change.new)
            && same_endpoint(&PodObject::new(old.clone()), &PodObject::new(new.clone()))
        {
            return Vec::new();
        }
        if let Some(pod) = change.latest() {
            affected.iter().for_each(|key| note(key, &pod.meta().name, change));
        }
        affected
    });
}

/// The selector of a Service whose endpoints are managed.
fn service_selector(service: &Object) -> Option<LabelSelector> {
    let service = Service::of(service);
    service.selects_pods().then(|| service.label_selector())
}

/// Whether two versions of a pod result in the same endpoint.
fn same_endpoint(old: &PodObject, new: &PodObject) -> bool {
    let state = |pod: &PodObject| (pod.is_ready(), pod.is_finished(), pod.meta().deleting());
    let name =
        |pod: &PodObject| (pod.spec.hostname.clone(), pod.spec.subdomain.clone(), pod.spec.node_name.clone());
    state(old) == state(new)
        && name(old) == name(new)
        && old.meta().uid == new.meta().uid
        && old.meta().labels == new.meta().labels
        && old.status.pod_ip == new.status.pod_ip
        && old.status.pod_ips == new.status.pod_ips
}

/// Whether an annotation of a Service requests topology hints.
fn requests_hints(service: &Service) -> bool {
    matches!(TOPOLOGY_MODE.iter().find_map(|name| service.metadata.annotation(name)), Some("Auto" | "auto"))
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Outcome {
        if !self.writes.observed(key, &self.slices) {
            return Ok(Some(CACHE_RETRY));
        }
        let Some(object) = self.services.get(&key.namespace, &key.name) else {
            self.times.forget(key);
            self.changes.forget(key);
            self.hinted.lock().remove(key);
            return Ok(None);
        };
        let service = ServiceObject::new(object.clone());
        if !service.selects_pods() {
            self.changes.forget(key);
            return Ok(None);
        }
        let basis =
            Basis { service: object.revision(), zone_changes: self.zone_changes.load(Ordering::SeqCst) };
        let since = self.changes.take(key).filter(|((last, _), _)| *last == basis);
        let since = since.map(|((_, slices), changed)| (slices, changed));
        let scope = Scope::new(&self.slices, key, MANAGED_BY, since);
        let pods = PodObject::all(match &scope.changed {
            Some(changed) => {
                let pods = changed.iter().filter_map(|name| self.pods.get(&key.namespace, name));
                pods.filter(|pod| service.selects(&pod.meta().labels)).collect()
            }
            None => self.pods.selected(&key.namespace, &service.label_selector()),
        });
        let zones = self.zones(&pods);
        let mut desired = desired_endpoints(&service, &pods, &zones);
        if let Some(changed) = &scope.changed {
            keep_unchanged(&mut desired, changed, &scope.slices, &scope.elsewhere);
        }
        self.set_hints(key, &object, &mut desired, &scope.slices);
        let mut plan = plan(&service, &desired, &scope.slices);
        if object.meta().deleting() {
            // Its deletion may wait for that of its slices.
            plan.create.clear();
        }
        plan.set_trigger_time(self.times.next(key, &object));
        let slices = scope.apply(&*self.client, key, plan, &self.writes).await.inspect_err(|status| {
            if !status.is_conflict() {
                let message =
                    format!("Error updating Endpoint Slices for Service {}: {status}", object.meta().key());
                let about = Reference::to("v1", "Service", &object);
                self.events.warning(&about, "FailedToUpdateEndpointSlices", message);
            }
        })?;
        let waits = pods.iter().any(|pod| !pod.is_finished() && waits_for_node(&service, pod, &zones));
        // A node that appears gives endpoints their zone, and the topology hint of an endpoint depends on all others.
        let lacks_node = |pod: &PodObject| {
            !pod.spec.node_name.is_empty()
                && !pod.is_finished()
                && !zones.contains_key(pod.spec.node_name.as_str())
        };
        let is_complete = !waits && !pods.iter().any(lacks_node);
        if is_complete && !requests_hints(&service) && !object.meta().deleting() {
            self.changes.settle(key, (basis, slices));
        }
        Ok(waits.then_some(NODE_RETRY))
    }

    /// Updates the capacity of a node. If its zone changes, or whether it counts, returns the Services with topology hints.
    fn node_changed(&self, change: &Change) -> Vec<Key> {
        let Some(latest) = change.latest() else { return Vec::new() };
        let name = &latest.meta().name;
        if change.old.is_some() && concerns(change, |node| node.meta().labels.get(ZONE).cloned()) {
            self.zone_changes.fetch_add(1, Ordering::SeqCst);
        }
        let new = change.new.as_ref().and_then(|node| Capacity::read(node));
        let zone = new.as_ref().map(|new| new.zone.clone());
        let mut capacities = self.capacities.lock();
        let old = match new {
            Some(new) => capacities.insert(name.clone(), new),
            None => capacities.remove(name),
        };
        drop(capacities);
        if old.map(|old| old.zone) == zone {
            return Vec::new();
        }
        self.hinted.lock().iter().cloned().collect()
    }

    /// Sets topology hints if an annotation of the Service requests them.
    fn set_hints(&self, key: &Key, service: &Object, desired: &mut Desired, slices: &[Slice]) {
        let families: BTreeSet<String> = desired.keys().map(|(family, _)| family.clone()).collect();
        let about = Reference::to("v1", "Service", service);
        let disabled = |why: &str, family: &str| {
            let message = format!("{why}, addressType: {family}");
            self.events.warning(&about, "TopologyAwareHintsDisabled", message);
        };
        if !requests_hints(&Service::of(service)) {
            if self.hinted.lock().remove(key) {
                families.iter().for_each(|family| disabled("Topology Aware Hints has been disabled", family));
            }
            return;
        }
        let shares = shares(self.capacities.lock().values());
        for family in &families {
            match set_hints(desired, family, slices, shares.as_ref()) {
                Ok(()) => {
                    if self.hinted.lock().insert(key.clone()) {
                        let message = format!("Topology Aware Hints has been enabled, addressType: {family}");
                        self.events.normal(&about, "TopologyAwareHintsEnabled", message);
                    }
                }
                Err(why) => {
                    self.hinted.lock().remove(key);
                    disabled(&why, family);
                }
            }
        }
    }

    /// The zones of the nodes of these pods.
    fn zones(&self, pods: &[PodObject]) -> Zones {
        let names: HashSet<&str> = pods.iter().map(|pod| pod.spec.node_name.as_str()).collect();
        let nodes = names.into_iter().filter_map(|name| self.nodes.get("", name));
        nodes
            .map(|n| (n.meta().name.to_string(), n.meta().labels.get(ZONE).map(|zone| zone.to_string())))
            .collect()
    }
}

/// Queues the Service of each changed EndpointSlice that `manager` manages.
pub(crate) fn enqueue_services_of_slices(slices: &Informer, queue: &Queue, manager: &'static str) {
    enqueue(slices, queue, move |change| {
        let slice = change.latest().filter(|slice| is_managed_by(slice, manager));
        let service =
            slice.and_then(|s| Some(Key::new(&s.meta().namespace, s.meta().labels.get(SERVICE_NAME)?)));
        service.into_iter().collect()
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use serde_json::Value;
    use serde_json::json;
    use skep_views::pod::ContainerStatus;

    #[test]
    fn only_changes_that_affect_endpoints_are_queued() {
        let pod = |extra: Value| -> PodObject {
            let mut value = json!({
                "metadata": {"name": "p", "uid": "u", "labels": {"app": "web"}}, "spec": {"nodeName": "n"},
                "status": {"phase": "Running", "podIP": "10.0.0.2", "podIPs": [{"ip": "10.0.0.2"}],
                    "conditions": [{"type": "Ready", "status": "True"}]},
            });
            if let Some(map) = extra.as_object() {
                for (pointer, new) in map {
                    *value.pointer_mut(pointer).unwrap() = new.clone();
                }
            }
            serde_json::from_value(value).unwrap()
        };
        let plain = pod(json!({}));
        let mut restarted = plain.clone();
        restarted.status.container_statuses =
            [ContainerStatus { restart_count: 3, ..Default::default() }].into();
        assert!(same_endpoint(&plain, &restarted));
        for change in [
            json!({"/metadata/labels/app": "other"}),
            json!({"/status/conditions/0/status": "False"}),
            json!({"/status/phase": "Failed"}),
            json!({"/status/podIPs/0/ip": "10.0.0.3"}),
            json!({"/metadata/uid": "v"}),
        ] {
            assert!(!same_endpoint(&plain, &pod(change.clone())), "{change}");
        }
    }

    async fn controller(api: &Arc<Api>) -> Controller {
        Controller {
            client: api.clone(),
            services: api.informer("services").await,
            slices: api.informer("endpointslices").await,
            pods: api.informer("pods").await,
            nodes: api.informer("nodes").await,
            writes: ObservedWrites::default(),
            times: TriggerTimes::default(),
            changes: Changes::default(),
            zone_changes: AtomicU64::new(0),
            events: Recorder::start(api.clone(), "test", ""),
            capacities: Mutex::default(),
            hinted: Mutex::default(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_service_says_why_its_slices_are_missing() {
        let api = Api::start();
        let spec = json!({"selector": {"app": "web"}, "clusterIP": "None"});
        api.put("services", json!({"metadata": {"name": "s", "namespace": "d"}, "spec": spec}));
        // The name is generated.
        api.refuse("create", "endpointslices", "");
        assert!(controller(&api).await.reconcile(&Key::new("d", "s")).await.is_err());
        let events = api.events(1).await;
        assert_eq!(events[0]["reason"], "FailedToUpdateEndpointSlices");
        assert_eq!(events[0]["involvedObject"]["kind"], "Service");
    }

    #[tokio::test(start_paused = true)]
    async fn a_deleting_service_gets_no_new_slices() {
        let api = Api::start();
        let metadata = json!({
            "name": "s", "namespace": "d", "deletionTimestamp": "2026-01-01T00:00:00Z",
            "finalizers": ["foregroundDeletion"],
        });
        let spec = json!({"selector": {"app": "web"}, "clusterIP": "None"});
        api.put("services", json!({"metadata": metadata, "spec": spec}));
        controller(&api).await.reconcile(&Key::new("d", "s")).await.unwrap();
        assert_eq!(api.names("endpointslices"), [""; 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_nodes_of_the_pods_are_read() {
        let api = Api::start();
        for (name, labels) in [("n1", json!({ZONE: "z"})), ("n2", json!({})), ("n3", json!({ZONE: "z"}))] {
            api.put("nodes", json!({"metadata": {"name": name, "labels": labels}}));
        }
        let pods = ["n1", "n1", "n2", "gone", ""].map(|node| -> PodObject {
            serde_json::from_value(json!({"spec": {"nodeName": node}})).unwrap()
        });
        let zones = Zones::from([("n1".into(), Some("z".into())), ("n2".into(), None)]);
        assert_eq!(controller(&api).await.zones(&pods), zones);
    }
}
