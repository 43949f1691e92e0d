//! The Endpoints controller, for Services with a selector. Endpoints are the older form of EndpointSlices: one object per Service,
//! with addresses of its first family only.

use crate::Context;
use crate::changes::Changes;
use crate::endpointslice::enqueue_services_of_pods;
use crate::reconcile::{ignore_missing, work_with};
use crate::runtime::{CACHE_RETRY, Key, ObservedWrites, Outcome, Queue, enqueue, enqueue_objects};
use crate::services::{addresses, endpoint_labels, hostname, port_numbers, ports_of, target_ref};
use crate::subsets::{self, Address, Subset, repack, truncate};
use crate::trigger_times::{self, TriggerTimes};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_client::{Client, DeleteOptions, Informer, WriteOptions};
use skep_object::json::list;
use skep_object::{Object, well_known};
use skep_views::collections::ENDPOINTS;
use skep_views::{PodObject, ServiceObject};
use std::collections::{BTreeMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

const MANAGED_BY: (&str, &str) = (well_known::ENDPOINTS_MANAGED_BY, "endpoint-controller");
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";

/// The result of a round.
#[derive(Clone, Copy)]
struct Settled {
    /// The revisions of the Service and of the Endpoints.
    revisions: (u64, Option<u64>),
    /// The [`Packed::digest`] of the addresses in the Endpoints.
    digest: u64,
}

struct Controller {
    client: Arc<dyn Client>,
    services: Informer,
    endpoints: Informer,
    pods: Informer,
    writes: ObservedWrites,
    times: TriggerTimes,
    /// By the names of pods.
    changes: Changes<Settled>,
    /// Deleted Services: their Endpoints are deleted too, whoever created them.
    gone: Arc<Mutex<HashSet<Key>>>,
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let informers = &context.informers;
    let controller = Arc::new(Controller {
        client: context.client("endpoint-controller"),
        services: informers.services.clone(),
        endpoints: informers.endpoints.clone(),
        pods: informers.pods.clone(),
        writes: ObservedWrites::default(),
        times: TriggerTimes::default(),
        changes: Changes::default(),
        gone: Arc::default(),
    });
    let queue = Queue::default();
    let gone = controller.gone.clone();
    enqueue(&controller.services, &queue, move |change| {
        let key = change.latest().map(|service| Key::of(service));
        if change.new.is_none() {
            gone.lock().extend(key.clone());
        }
        key.into_iter().collect()
    });
    enqueue_objects(&controller.endpoints, &queue);
    let noted = controller.clone();
    enqueue_services_of_pods(&controller.pods, &controller.services, &queue, move |key, pod, change| {
        noted.changes.note(key, pod);
        noted.times.note(key, change);
    });
    work_with("endpoints", &queue, 5, &controller, |it, key| async move { it.reconcile(&key).await });
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Outcome {
        if !self.writes.observed(key, &self.endpoints) {
            return Ok(Some(CACHE_RETRY));
        }
        let endpoints = ENDPOINTS.within(&*key.namespace);
        let present = self.endpoints.get(&key.namespace, &key.name);
        let Some(object) = self.services.get(&key.namespace, &key.name) else {
            let gone = self.gone.lock().contains(key);
            let ours =
                |e: &Arc<Object>| e.meta().labels.get(MANAGED_BY.0).is_some_and(|m| **m == *MANAGED_BY.1);
            if present.is_some_and(|present| gone || ours(&present)) {
                let target = endpoints.object(&*key.name);
                ignore_missing(self.client.delete(&target, &DeleteOptions::default()).await)?;
            }
            self.gone.lock().remove(key);
            self.times.forget(key);
            self.changes.forget(key);
            return Ok(None);
        };
        self.gone.lock().remove(key);
        let service = ServiceObject::new(object.clone());
        if !service.selects_pods() {
            self.changes.forget(key);
            return Ok(None);
        }
        let mut revisions = (object.revision(), present.as_ref().map(|present| present.revision()));
        let since = self.changes.take(key).filter(|(last, _)| last.revisions == revisions);
        if let Some((last, _)) = since.as_ref().filter(|(_, changed)| changed.is_empty()) {
            self.changes.settle(key, *last);
            return Ok(None);
        }
        let pods = PodObject::all(self.pods.selected(&key.namespace, &service.label_selector()));
        let trigger = self.times.next(key, &object);
        let packed = Packed::new(&service, &pods);
        let (digest, last) = (packed.digest(), since.map(|(last, _)| last.digest));
        if last != Some(digest)
            && let Some(mut new) = desired(&service, &packed, present.map(|old| old.value()), last.is_some())
        {
            trigger_times::annotate(&mut new, trigger);
            let options = WriteOptions::default();
            let written = match revisions.1 {
                None => self.client.create(&endpoints, new, &options).await?,
                Some(_) => self.client.update(&endpoints.object(&*key.name), new, &options).await?,
            };
            self.writes.record(key, written.revision());
            revisions.1 = Some(written.revision());
        }
        self.changes.settle(key, Settled { revisions, digest });
        Ok(None)
    }
}

/// The desired object; `None` if it is up to date. `differs` says that the addresses of the old one are known to be others.
fn desired(service: &ServiceObject, packed: &Packed<'_>, old: Option<Value>, differs: bool) -> Option<Value> {
    let mut labels = endpoint_labels(service);
    labels.insert(MANAGED_BY.0.into(), MANAGED_BY.1.into());
    let existed = old.is_some();
    let mut tree = old.unwrap_or_else(|| {
        let meta = service.meta();
        json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": meta.name, "namespace": meta.namespace}})
    });
    let metadata = &mut tree["metadata"];
    let before = metadata.clone();
    metadata["labels"] = labels.into();
    match (packed.truncated, &mut metadata["annotations"]) {
        (true, annotations) => annotations[OVER_CAPACITY] = "truncated".into(),
        (false, Value::Object(annotations)) => drop(annotations.remove(OVER_CAPACITY)),
        (false, _) => drop(metadata.as_object_mut()?.remove("annotations")),
    }
    let keeps_metadata = existed && *metadata == before;
    let new = packed.trees();
    // A different order alone causes no write.
    if differs || repack(&subsets::read(&tree)) != repack(&new) {
        tree["subsets"] = new.into_iter().map(Subset::value).collect();
    } else if keeps_metadata {
        return None;
    }
    if list(&tree, "/subsets").is_empty() {
        tree.as_object_mut()?.remove("subsets");
    }
    Some(tree)
}

/// The address of a pod. Only those that are written become JSON.
#[derive(Clone, Copy)]
struct PodAddress<'a> {
    ip: &'a str,
    hostname: Option<&'a str>,
    pod: &'a PodObject,
}

impl Address for PodAddress<'_> {
    fn ip_and_uid(&self) -> (&str, &str) {
        (self.ip, &self.pod.meta().uid)
    }
}

impl Hash for PodAddress<'_> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.ip_and_uid(), self.hostname, &self.pod.spec.node_name).hash(hasher);
    }
}

impl PodAddress<'_> {
    fn tree(&self) -> Value {
        let mut out = json!({"ip": self.ip});
        out["targetRef"] = target_ref(self.pod);
        if !self.pod.spec.node_name.is_empty() {
            out["nodeName"] = self.pod.spec.node_name.as_str().into();
        }
        if let Some(hostname) = self.hostname {
            out["hostname"] = hostname.into();
        }
        out
    }
}

/// The subsets of a Service.
struct Packed<'a> {
    subsets: Vec<Subset<PodAddress<'a>>>,
    /// Whether addresses were left out.
    truncated: bool,
}

impl<'a> Packed<'a> {
    fn new(service: &ServiceObject, pods: &'a [PodObject]) -> Self {
        let publishes_all = service.spec.publish_not_ready_addresses;
        let needs_ports = !(service.spec.ports.is_empty() && service.headless());
        let mut by_ports = BTreeMap::new();
        for pod in pods.iter().filter(|pod| !pod.is_finished() && (!pod.meta().deleting() || publishes_all)) {
            let Some(ip) = addresses(pod, service.family()).first().copied() else { continue };
            let new = || Subset::new(endpoint_ports(ports_of(service, pod)));
            let address = PodAddress { ip, hostname: hostname(service, pod), pod };
            let subset = by_ports.entry(port_numbers(service, pod)).or_insert_with(new);
            subset.add(address, pod.is_ready() || publishes_all);
        }
        let all: Vec<_> =
            by_ports.into_values().filter(|subset| !subset.ports.is_empty() || !needs_ports).collect();
        let mut subsets = repack(&all);
        let truncated = truncate(&mut subsets);
        Packed { subsets, truncated }
    }

    /// A hash of all that the Endpoints show. Beyond their capacity, a change of a pod may leave it as it is.
    fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.truncated.hash(&mut hasher);
        for Subset { ready, not_ready, ports } in &self.subsets {
            (ready, not_ready, ports).hash(&mut hasher);
        }
        hasher.finish()
    }

    fn trees(&self) -> Vec<Subset> {
        let trees = |all: &[PodAddress<'_>]| all.iter().map(PodAddress::tree).collect();
        let subset = |of: &Subset<PodAddress<'_>>| Subset {
            ready: trees(&of.ready),
            not_ready: trees(&of.not_ready),
            ports: of.ports.clone(),
        };
        self.subsets.iter().map(subset).collect()
    }
}

/// Ports in the format of Endpoints, without empty names.
fn endpoint_ports(mut ports: Vec<Value>) -> Vec<Value> {
    for port in ports.iter_mut().filter_map(Value::as_object_mut) {
        if port.get("name").is_some_and(|n| n == "") {
            port.remove("name");
        }
    }
    ports
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::decoded;

    fn desired(service: &ServiceObject, pods: &[PodObject], old: Option<&Value>) -> Option<Value> {
        super::desired(service, &Packed::new(service, pods), old.cloned(), false)
    }

    #[test]
    fn beyond_the_capacity_only_visible_changes_count() {
        let spec = json!({"selector": {"a": "b"}, "clusterIP": "None"});
        let service: ServiceObject = decoded(&json!({"spec": spec}));
        let pod = |n: usize| -> PodObject {
            let ip = format!("10.0.{}.{}", n / 250, n % 250);
            decoded(&json!({"status": {"podIP": ip, "conditions": [{"type": "Ready", "status": "True"}]}}))
        };
        let pods: Vec<PodObject> = (0..1002).map(pod).collect();
        let digest = |pods: &[PodObject]| Packed::new(&service, pods).digest();
        assert_eq!(digest(&pods), digest(&pods[..1001]));
        assert_ne!(digest(&pods), digest(&pods[..1000]), "the annotation is removed");
        assert_ne!(digest(&pods), digest(&pods[1..]));
    }

    #[test]
    fn ready_and_unready_addresses_share_a_subset() {
        let service: ServiceObject = serde_json::from_value(json!({
            "metadata": {"name": "s", "namespace": "d"},
            "spec": {"selector": {"a": "b"}, "clusterIP": "10.96.0.5", "ports": [{"protocol": "TCP", "port": 80, "targetPort": 8080}]},
        }))
        .unwrap();
        let pod = |n: u8, ready: bool| -> PodObject {
            serde_json::from_value(json!({
                "metadata": {"name": format!("p{n}"), "namespace": "d", "uid": format!("u{n}"), "labels": {"a": "b"}},
                "spec": {"nodeName": "n"},
                "status": {"phase": "Running", "podIP": format!("10.244.0.{n}"), "conditions": [{"type": "Ready", "status": if ready {"True"} else {"False"}}]},
            }))
            .unwrap()
        };
        let pods = [pod(2, true), pod(3, false)];
        let tree = desired(&service, &pods, None).unwrap();
        assert_eq!(tree["subsets"][0]["addresses"][0]["ip"], "10.244.0.2");
        assert_eq!(tree["subsets"][0]["notReadyAddresses"][0]["ip"], "10.244.0.3");
        assert_eq!(tree["subsets"][0]["ports"], json!([{"port": 8080, "protocol": "TCP"}]));
        assert_eq!(tree["metadata"]["labels"]["endpoints.kubernetes.io/managed-by"], "endpoint-controller");
        assert!(desired(&service, &pods, Some(&tree)).is_none());
        let gone = desired(&service, &[], Some(&tree)).unwrap();
        assert!(gone.get("subsets").is_none());
    }
}
