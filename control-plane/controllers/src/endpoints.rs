//! The Endpoints controller, for Services with a selector. Endpoints are the older form of EndpointSlices: one object per Service,
//! with addresses of its first family only.

use crate::Context;
use crate::endpointslice::enqueue_services_of_pods;
use crate::runtime::{CACHE_RETRY, Key, ObservedWrites, Outcome, Queue, enqueue, enqueue_objects, work};
use crate::services::{addresses, endpoint_labels, hostname, ports_of, target_ref};
use crate::subsets::{self, Subset, repack, truncate};
use crate::trigger_times::{self, TriggerTimes};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_client::{Client, DeleteOptions, Informer, WriteOptions};
use skep_object::{Object, Status, well_known};
use skep_views::collections::ENDPOINTS;
use skep_views::{PodObject, ServiceObject};
use std::collections::HashSet;
use std::sync::Arc;

const MANAGED_BY: (&str, &str) = (well_known::ENDPOINTS_MANAGED_BY, "endpoint-controller");
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";

struct Controller {
    client: Arc<dyn Client>,
    services: Informer,
    endpoints: Informer,
    pods: Informer,
    writes: ObservedWrites,
    times: TriggerTimes,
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
    enqueue_services_of_pods(&controller.pods, &controller.services, &queue);
    work("endpoints", &queue, 5, move |key| {
        let controller = controller.clone();
        async move { controller.reconcile(&key).await }
    });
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
                ignore_missing(self.client.delete(&target, &DeleteOptions::default()).await.map(|_| ()))?;
            }
            self.gone.lock().remove(key);
            self.times.forget(key);
            return Ok(None);
        };
        self.gone.lock().remove(key);
        let service = ServiceObject::new(object.clone());
        if !service.selects_pods() {
            return Ok(None);
        }
        let candidates = self.pods.namespace(&key.namespace);
        let pods = PodObject::all(candidates.into_iter().filter(|pod| service.selects(&pod.meta().labels)));
        let trigger = self.times.next(key, &object, &pods);
        let old = present.map(|e| e.value());
        let Some(mut new) = desired(&service, &pods, old.as_ref()) else { return Ok(None) };
        trigger_times::annotate(&mut new, trigger);
        let options = WriteOptions::default();
        let written = match old {
            None => self.client.create(&endpoints, new, &options).await?,
            Some(_) => self.client.update(&endpoints.object(&*key.name), new, &options).await?,
        };
        self.writes.record(key, written.revision());
        Ok(None)
    }
}

fn ignore_missing(result: Result<(), Status>) -> Result<(), Status> {
    result.or_else(|status| if status.is_not_found() { Ok(()) } else { Err(status) })
}

/// The desired object; `None` if it is up to date.
fn desired(service: &ServiceObject, pods: &[PodObject], old: Option<&Value>) -> Option<Value> {
    let (new, truncated) = subsets(service, pods);
    let mut labels = endpoint_labels(service);
    labels.insert(MANAGED_BY.0.into(), MANAGED_BY.1.into());
    let labels = Value::Object(labels);
    let mut tree = old.cloned().unwrap_or_else(|| {
        let meta = service.meta();
        json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": meta.name, "namespace": meta.namespace}})
    });
    tree["metadata"]["labels"] = labels;
    match (truncated, tree["metadata"]["annotations"].as_object_mut()) {
        (true, _) => tree["metadata"]["annotations"][OVER_CAPACITY] = "truncated".into(),
        (false, Some(annotations)) => {
            annotations.remove(OVER_CAPACITY);
        }
        (false, None) => {
            tree["metadata"].as_object_mut()?.remove("annotations");
        }
    }
    // A different order alone causes no write.
    if repack(&subsets::read(&tree)) != repack(&subsets::read(&json!({"subsets": new}))) {
        tree["subsets"] = new.into();
    }
    if tree["subsets"].as_array().is_none_or(Vec::is_empty) {
        tree.as_object_mut()?.remove("subsets");
    }
    (old != Some(&tree)).then_some(tree)
}

/// The subsets, and whether they were truncated.
fn subsets(service: &ServiceObject, pods: &[PodObject]) -> (Vec<Value>, bool) {
    let family = service.family();
    let included = |p: &&PodObject| {
        !p.is_finished() && (!p.meta().deleting() || service.spec.publish_not_ready_addresses)
    };
    let pod_subset = |pod: &PodObject| -> Option<Subset> {
        let ip = addresses(pod, family).into_iter().next()?;
        let ports = ports_of(service, pod);
        if ports.is_empty() && !(service.spec.ports.is_empty() && service.headless()) {
            return None;
        }
        let mut address = json!({"ip": ip, "targetRef": target_ref(pod)});
        if !pod.spec.node_name.is_empty() {
            address["nodeName"] = pod.spec.node_name.as_str().into();
        }
        if let Some(hostname) = hostname(service, pod) {
            address["hostname"] = hostname.into();
        }
        let mut out = Subset { ports: endpoint_ports(ports), ..Subset::default() };
        let open = pod.is_ready() || service.spec.publish_not_ready_addresses;
        if open { &mut out.ready } else { &mut out.not_ready }.push(address);
        Some(out)
    };
    let all: Vec<Subset> = pods.iter().filter(included).filter_map(pod_subset).collect();
    let mut packed = repack(&all);
    let truncated = truncate(&mut packed);
    (packed.into_iter().map(Subset::value).collect(), truncated)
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
