//! Evicts pods whose devices have got `NoExecute` taints that their claims do not tolerate (any longer).

use super::taints::{DeviceTaints, has_devices_of};
use super::{claims_of, has_claims, plan};
use crate::Context;
use crate::nodes::eviction::evict;
use crate::runtime::{Key, Outcome, Queue, enqueue, enqueue_objects, work};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;
use skep_client::{Change, Client, Informer, Recorder, Reference};
use skep_object::device_claims::users;
use skep_object::json::text;
use skep_views::collections::{RESOURCE_CLAIMS, RESOURCE_SLICES};
use skep_views::{Pod, View};
use std::sync::Arc;
use std::time::Duration;

/// Name of the service account.
const NAME: &str = "device-taint-eviction-controller";

struct Controller {
    client: Arc<dyn Client>,
    pods: Informer,
    claims: Informer,
    taints: Mutex<DeviceTaints>,
    events: Recorder,
}

impl Controller {
    /// The claims with devices of a pool whose taints have changed.
    fn slice_changed(&self, change: &Change) -> Vec<Key> {
        let Some(slice) = change.latest().map(|slice| slice.value()) else { return Vec::new() };
        let changed = self.taints.lock().apply(&slice, change.new.is_none());
        let Some(pool) = changed else { return Vec::new() };
        let affected = self.claims.filter(|claim| has_devices_of(&claim.value(), &pool));
        affected.iter().map(|claim| Key::of(claim)).collect()
    }

    /// The claims of a pod, which may have been bound after its devices got taints.
    fn pod_changed(&self, change: &Change) -> Vec<Key> {
        if self.taints.lock().is_empty() {
            return Vec::new();
        }
        let Some(pod) = change.new.as_ref().filter(|pod| has_claims(pod)) else { return Vec::new() };
        let names = claims_of(pod).into_iter().filter_map(|entry| entry.claim);
        names.map(|name| Key::new(&pod.meta().namespace, &name)).collect()
    }

    /// Evicts the pods of a claim, if it is time.
    async fn reconcile(&self, key: &Key) -> Outcome {
        let Some(claim) = self.claims.get(&key.namespace, &key.name) else { return Ok(None) };
        let claim = claim.value();
        let Some(at) = self.taints.lock().eviction(&claim) else { return Ok(None) };
        let left = at.as_second().saturating_sub(Timestamp::now().as_second());
        if let Some(left) = u64::try_from(left).ok().filter(|left| *left > 0) {
            return Ok(Some(Duration::from_secs(left)));
        }
        for user in users(&claim) {
            self.evict_user(&key.namespace, user).await?;
        }
        Ok(None)
    }

    async fn evict_user(&self, namespace: &str, user: &Value) -> Result<(), skep_object::Status> {
        let Some(pod) = self.pods.get(namespace, text(user, "/name")) else { return Ok(()) };
        let meta = pod.meta();
        let is_same = *meta.uid == *text(user, "/uid");
        let runs = !Pod::of(&pod).spec.node_name.is_empty() && !plan::is_done(&pod);
        if !is_same || !runs || meta.deleting() {
            return Ok(());
        }
        let about = Reference::to("v1", "Pod", &pod);
        self.events.normal(&about, "DeviceTaintManagerEviction", "Marking for deletion");
        let message = "Device Taint manager: deleting due to NoExecute taint";
        match evict(&*self.client, meta, "DeletionByDeviceTaintManager", message).await {
            Err(status) if !status.is_not_found() => Err(status),
            _ => Ok(()),
        }
    }
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let client = context.client(NAME);
    let controller = Arc::new(Controller {
        events: Recorder::start(client.clone(), NAME, ""),
        client,
        pods: context.informers.pods.clone(),
        claims: context.informers.of(&RESOURCE_CLAIMS),
        taints: Mutex::default(),
    });
    let queue = Queue::default();
    let slices = context.informers.of(&RESOURCE_SLICES);
    let handler = controller.clone();
    enqueue(&slices, &queue, move |change| handler.slice_changed(change));
    let handler = controller.clone();
    enqueue(&controller.pods, &queue, move |change| handler.pod_changed(change));
    enqueue_objects(&controller.claims, &queue);
    work(NAME, &queue, 2, move |key| {
        let controller = controller.clone();
        async move { controller.reconcile(&key).await }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use serde_json::json;

    #[tokio::test]
    async fn pods_with_tainted_devices_are_evicted() {
        let api = Api::start();
        let result = json!({"driver": "d", "pool": "p", "device": "0"});
        let users = ["here", "waiting"].map(|name| json!({"resource": "pods", "name": name, "uid": name}));
        let status = json!({"allocation": {"devices": {"results": [result]}}, "reservedFor": users});
        api.put("resourceclaims", json!({"metadata": {"name": "c", "namespace": "d"}, "status": status}));
        for (name, node) in [("here", "a"), ("waiting", ""), ("other", "a")] {
            let spec = json!({"nodeName": node, "resourceClaims": [{"name": "c", "resourceClaimName": "c"}]});
            api.put("pods", json!({"metadata": {"name": name, "namespace": "d"}, "spec": spec}));
        }
        let controller = Controller {
            client: api.clone(),
            pods: api.informer("pods").await,
            claims: api.informer("resourceclaims").await,
            taints: Mutex::default(),
            events: Recorder::start(api.clone(), "test", ""),
        };
        let pod = controller.pods.get("d", "here");
        let bound = || controller.pod_changed(&Change { old: None, new: pod.clone() });
        let slice = |taints: Value| {
            let spec =
                json!({"driver": "d", "pool": {"name": "p"}, "devices": [{"name": "0", "taints": taints}]});
            let new = Some(api.put("resourceslices", json!({"metadata": {"name": "s"}, "spec": spec})));
            controller.slice_changed(&Change { old: None, new })
        };
        assert_eq!((slice(json!([])), bound()), (vec![], vec![]));
        let affected = vec![Key::new("d", "c")];
        let taint = json!({"key": "broken", "effect": "NoExecute", "timeAdded": "2026-05-01T12:00:00Z"});
        assert_eq!((slice(json!([taint])), bound()), (affected.clone(), affected.clone()));
        controller.reconcile(&affected[0]).await.unwrap();
        assert_eq!(api.names("pods"), ["other", "waiting"]);
    }
}
