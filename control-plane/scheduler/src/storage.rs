//! Retries pods with claims after changes of the objects that decide about their volumes.

use crate::core::claims::size;
use crate::core::plugins::filter::Plugin;
use crate::{Scheduler, State};
use serde_json::Value;
use skep_client::Change;
use skep_object::Object;
use skep_object::volume::class_of;
use skep_views::storage::StorageCapacity;
use skep_views::{PersistentVolume, View};
use std::sync::Arc;

impl State {
    /// Applies a change of a PersistentVolume. Only one that is free may help pods with other claims than its own.
    pub(crate) fn volume_changed(&mut self, change: &Change) {
        self.volumes.apply(change);
        let claim = |volume: &Arc<Object>| {
            let claim = &PersistentVolume::of(volume).spec.claim_ref;
            claim.as_ref().map(|claim| (claim.namespace.clone(), claim.name.clone()))
        };
        let [old, new] = [&change.old, &change.new].map(|volume| volume.as_ref().map(claim));
        if new == Some(None) {
            return self.retry_claims();
        }
        for (namespace, name) in [old, new].into_iter().flatten().flatten() {
            self.retry_users(&namespace, &name);
        }
    }

    /// Called after a change of a StorageClass or CSIDriver.
    pub(crate) fn provisioning_changed(&mut self, change: &Change) {
        if change.new.is_some() {
            self.retry_claims();
        }
        // A driver may no longer be needed on the node.
        if change.old.is_some() {
            self.queue.retry_for(&[Plugin::NodeVolumeLimits], |_, _| true);
        }
    }

    /// Called after a change of a CSIStorageCapacity. Retries the pods with a claim that fits now, but did not before. `find` takes the
    /// namespace and name of a claim.
    fn capacity_changed(&mut self, change: &Change, find: impl Fn(&str, &str) -> Option<Value>) {
        let Some(key) = change.latest().map(|capacity| capacity.meta().key()) else { return };
        let capacity = change.new.as_deref().map(StorageCapacity::decode);
        self.cluster.capacities.set(key, capacity.as_ref());
        let Some(capacity) = capacity else { return };
        let old = change.old.as_ref().and_then(|capacity| StorageCapacity::decode(capacity).largest_volume());
        let new = capacity.largest_volume();
        if new <= old {
            return;
        }
        let fits_now = |claim: Value| {
            let size = Some(size(&claim));
            capacity.class == class_of(&claim) && old < size && size <= new
        };
        self.queue.retry_for(&[Plugin::VolumeBinding], |pod, _| {
            pod.claims.iter().any(|name| find(&pod.meta.namespace, name).is_some_and(fits_now))
        });
    }

    /// Called after a change of a PersistentVolumeClaim, which matters to the pods that use it.
    pub(crate) fn claim_changed(&mut self, change: &Change) {
        if let Some(claim) = change.new.as_ref().map(|claim| claim.meta()) {
            self.retry_users(&claim.namespace, &claim.name);
        }
    }

    /// Retries the pods that use a claim and have no node because of their volumes.
    pub(crate) fn retry_users(&mut self, namespace: &str, claim: &str) {
        let plugins = [Plugin::VolumeBinding, Plugin::NodeVolumeLimits, Plugin::VolumeRestrictions];
        self.queue.retry_for(&plugins, |pod, _| {
            *pod.meta.namespace == *namespace && pod.claims.iter().any(|name| name == claim)
        });
    }

    /// Retries the pods that have no node because of their volumes.
    pub(crate) fn retry_claims(&mut self) {
        self.queue.retry_for(&[Plugin::VolumeBinding], |_, _| true);
    }
}

impl Scheduler {
    pub(crate) fn capacity_changed(&self, change: &Change) {
        let claim = |namespace: &str, name: &str| Some(self.claims.get(namespace, name)?.value());
        self.state.lock().capacity_changed(change, claim);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::model::Pod;
    use crate::tests::{is_woken, with_waiting};
    use serde_json::json;

    fn object(tree: Value) -> Option<Arc<Object>> {
        Some(Arc::new(Object::from_value(tree, 1, &[]).unwrap()))
    }

    /// A pod with the claim `data` waits, which this plugin has rejected.
    fn state(plugin: Plugin) -> State {
        let mut pod = Pod { claims: vec!["data".to_owned()], ..Pod::default() };
        pod.meta.namespace = "d".into();
        with_waiting(pod, &[plugin])
    }

    #[tokio::test(start_paused = true)]
    async fn a_volume_with_a_claim_wakes_only_the_pods_that_use_it() {
        let volume = |claim: &str| {
            let reference = json!({"namespace": "d", "name": claim});
            let reference = if claim.is_empty() { Value::Null } else { reference };
            object(json!({"metadata": {"name": "v"}, "spec": {"claimRef": reference}}))
        };
        for (old, new, expected) in [
            (None, volume(""), true),
            (None, volume("data"), true),
            (None, volume("other"), false),
            (volume(""), volume("other"), false),
            (volume("other"), volume(""), true),
            (volume("data"), None, true),
            (volume("other"), None, false),
        ] {
            let mut state = state(Plugin::VolumeBinding);
            let change = Change { old, new };
            state.volume_changed(&change);
            assert_eq!(is_woken(&state), expected, "{change:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn storage_wakes_only_the_pods_that_it_may_help() {
        for (name, plugin, expected) in [
            ("data", Plugin::VolumeBinding, true),
            ("data", Plugin::NodeVolumeLimits, true),
            ("data", Plugin::NodeResourcesFit, false),
            ("other", Plugin::VolumeBinding, false),
        ] {
            let mut state = state(plugin);
            let claim = object(json!({"metadata": {"name": name, "namespace": "d"}}));
            state.claim_changed(&Change { old: None, new: claim });
            assert_eq!(is_woken(&state), expected, "{name} {plugin:?}");
        }
        let capacity = |size: &str| {
            object(json!({"metadata": {"name": "c"}, "storageClassName": "fast", "capacity": size}))
        };
        for (old, new, (class, size), expected) in [
            (None, capacity("1Gi"), ("fast", "1Gi"), true),
            (capacity("1Gi"), capacity("2Gi"), ("fast", "2Gi"), true),
            (capacity("1Gi"), capacity("2Gi"), ("fast", "1Gi"), false),
            (capacity("1Gi"), capacity("2Gi"), ("fast", "3Gi"), false),
            (capacity("1Gi"), capacity("2Gi"), ("slow", "2Gi"), false),
            (capacity("2Gi"), capacity("1Gi"), ("fast", "1Gi"), false),
            (capacity("1Gi"), None, ("fast", "1Gi"), false),
        ] {
            let mut state = state(Plugin::VolumeBinding);
            let resources = json!({"requests": {"storage": size}});
            let claim = json!({"spec": {"storageClassName": class, "resources": resources}});
            let find =
                |namespace: &str, name: &str| ((namespace, name) == ("d", "data")).then(|| claim.clone());
            state.capacity_changed(&Change { old, new }, find);
            assert_eq!(is_woken(&state), expected, "{claim}");
        }
    }
}
