//! Devices of pods: which ones claims have, what the claims of a pod require, and the writes that allocate and reserve them.

mod extended;
mod readiness;

use crate::core::devices::{
    AllocatedClaim, AllocatedDevice, Allocation, ClaimRequest, Definitions, DeviceNeeds, DevicesInUse, Pools,
    allocated_devices, release, reserve,
};
use crate::core::model::Pod;
use crate::core::plugins::filter::Plugin;
use crate::{Scheduler, State};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_api::compiling::{self, MAX_COMPILED};
use skep_api::expressions::devices::{Compilation, DeviceCompiler};
use skep_client::follow::BACKOFF;
use skep_client::{Change, Client, Informer, ListOptions, Patch, Target, WriteOptions};
use skep_object::device_claims::{
    ADMIN_ACCESS, FINALIZER, PodClaim, allocation, has_room, is_extended_claim, is_reserved_for,
};
use skep_object::{Meta, Object, Status};
use skep_views::collections::{DEVICE_CLASSES, DEVICE_TAINT_RULES, RESOURCE_CLAIMS, RESOURCE_SLICES};
use skep_views::{DeviceTaintRule, View};
use std::collections::HashMap;
use std::sync::Arc;

/// How often a write is tried if others change the claim meanwhile.
const ATTEMPTS: usize = 5;
/// The revision of an allocation that is not written yet.
const UNWRITTEN: u64 = u64::MAX;

/// The objects that describe devices, and compiled selectors.
pub(crate) struct DeviceSources {
    claims: Informer,
    classes: Informer,
    slices: Informer,
    rules: Informer,
    compiler: Arc<dyn DeviceCompiler>,
    selectors: Mutex<Selectors>,
}

/// Compiled selectors with their sizes, which together are at most the budget of one object.
#[derive(Default)]
struct Selectors {
    by_text: HashMap<String, (Compilation, usize)>,
    bytes: usize,
}

impl Selectors {
    /// Compiles a selector within the current budget, to which a known one is charged as well.
    fn compile(&mut self, compiler: &dyn DeviceCompiler, text: &str) -> Compilation {
        if let Some((known, bytes)) = self.by_text.get(text) {
            compiling::charge(*bytes).map_err(|why| why.to_string())?;
            return known.clone();
        }
        let (compiled, bytes) = compiling::measured(|| compiler.compile(text));
        // For another pod, the budget may suffice.
        compiling::charge(0).map_err(|why| why.to_string())?;
        if self.bytes + bytes > MAX_COMPILED {
            *self = Selectors::default();
        }
        self.bytes += bytes;
        self.by_text.insert(text.to_owned(), (compiled.clone(), bytes));
        compiled
    }
}

impl DeviceSources {
    pub(crate) fn start(client: &Arc<dyn Client>, compiler: Arc<dyn DeviceCompiler>) -> Self {
        let all = |collection| Informer::all(client.clone(), collection);
        DeviceSources {
            claims: all(RESOURCE_CLAIMS),
            classes: all(DEVICE_CLASSES),
            slices: all(RESOURCE_SLICES),
            rules: all(DEVICE_TAINT_RULES),
            compiler,
            selectors: Mutex::default(),
        }
    }

    pub(crate) async fn synced(&self, client: &dyn Client) {
        for informer in [&self.claims, &self.classes, &self.slices] {
            informer.synced().await;
        }
        tokio::select! {
            biased;
            () = self.rules.synced() => {}
            () = rules_are_not_served(client) => {}
        }
    }
}

/// Completes if the API server has no DeviceTaintRules, as during an upgrade until all servers know them. Their informer keeps trying.
async fn rules_are_not_served(client: &dyn Client) {
    let (one, mut delays) = (ListOptions { limit: 1, ..ListOptions::default() }, BACKOFF.delays());
    while !client.list(&DEVICE_TAINT_RULES, &one).await.is_err_and(|status| status.is_not_found()) {
        tokio::time::sleep(delays.failed()).await;
    }
}

/// The devices of all claims. Those for a pod count from the decision on.
#[derive(Default)]
pub(crate) struct Devices {
    pools: Pools,
    in_use: Arc<DevicesInUse>,
    /// Devices by uid of the claim.
    by_claim: HashMap<Box<str>, Vec<AllocatedDevice>>,
    /// Claims whose allocation has not been seen yet: their uids, with the revision of the write.
    written: HashMap<Box<str>, u64>,
    /// Uids of pods that wait until the claims that were created for them are known.
    waiting: Vec<Box<str>>,
}

impl Devices {
    fn set(&mut self, claim: &str, devices: Vec<AllocatedDevice>) {
        if devices.is_empty() && !self.by_claim.contains_key(claim) {
            return;
        }
        let in_use = Arc::make_mut(&mut self.in_use);
        self.by_claim.remove(claim).iter().flatten().for_each(|device| in_use.remove(device));
        devices.iter().for_each(|device| in_use.add(device));
        if !devices.is_empty() {
            self.by_claim.insert(claim.into(), devices);
        }
    }

    /// Applies a version of a claim, unless it is older than the allocation that was written.
    fn observe(&mut self, claim: &Object) {
        let uid = &claim.meta().uid;
        if self.written.get(uid).is_none_or(|written| claim.revision() >= *written) {
            self.written.remove(uid);
            let tree = claim.value();
            let devices = allocated_devices(&tree);
            if !devices.is_empty() && is_extended_claim(&tree) {
                // Until now, the uid of its pod stood for it.
                if let Some(pod) = claim.meta().controller() {
                    self.written.remove(&pod.uid);
                    self.set(&pod.uid, Vec::new());
                }
            }
            self.set(uid, devices);
        }
    }

    fn apply(&mut self, change: &Change) {
        let is_replaced =
            |old: &Object| change.new.as_ref().is_none_or(|new| new.meta().uid != old.meta().uid);
        if let Some(old) = change.old.as_ref().filter(|old| is_replaced(old)) {
            self.written.remove(&old.meta().uid);
            self.set(&old.meta().uid, Vec::new());
        }
        if let Some(new) = &change.new {
            self.observe(new);
        }
    }

    /// Assumes that claims have these devices.
    pub(crate) fn assume(&mut self, allocations: &[Allocation]) {
        for allocation in allocations {
            self.written.insert(allocation.uid.clone(), UNWRITTEN);
            self.set(&allocation.uid, allocation.devices.clone());
        }
    }

    /// Ends the assumption about a claim: from `revision` on, its object counts. `claim` is the version that is known.
    fn settle(&mut self, uid: &str, revision: u64, claim: Option<&Object>) {
        let earlier = self.written.get(uid).copied().filter(|written| *written != UNWRITTEN);
        self.written.insert(uid.into(), revision.max(earlier.unwrap_or(0)));
        match claim.filter(|claim| *claim.meta().uid == *uid) {
            Some(claim) => self.observe(claim),
            None => {
                self.written.remove(uid);
                self.set(uid, Vec::new());
            }
        }
    }
}

impl State {
    /// Applies a change of a claim, and schedules the pods that waited for it to be known.
    fn device_claim_changed(&mut self, change: &Change) {
        let Some(claim) = change.latest() else { return };
        let uid = change.old.as_ref().unwrap_or(claim).meta().uid.clone();
        self.change_devices(&uid, Some(claim), |devices| devices.apply(change));
        for uid in std::mem::take(&mut self.devices.waiting) {
            // Another change may have woken it before.
            if !self.assumed.contains_key(&uid) {
                self.queue.activate(&uid);
            }
        }
    }

    /// Applies a change of a DeviceTaintRule. A new rule, or a new status, helps no pod.
    fn taint_rule_changed(&mut self, change: &Change) {
        let Some(name) = change.latest().map(|rule| &rule.meta().name) else { return };
        if self.devices.pools.apply_rule(name, change.new.as_deref().map(DeviceTaintRule::of)) {
            self.queue.retry_for(&[Plugin::DynamicResources], |_, _| true);
        }
    }

    /// Changes what is known about the devices of a claim, and retries the pods that use it. If one of them is free now, it may help all
    /// pods.
    fn change_devices(&mut self, uid: &str, claim: Option<&Object>, change: impl FnOnce(&mut Devices)) {
        let before = self.devices.by_claim.get(uid).cloned().unwrap_or_default();
        change(&mut self.devices);
        let after = self.devices.by_claim.get(uid).map_or(&[][..], Vec::as_slice);
        let is_freed = before.iter().any(|device| !after.contains(device));
        let is_used = |pod: &Pod| claim.is_some_and(|claim| uses(pod, claim.meta()));
        self.queue.retry_for(&[Plugin::DynamicResources], |pod, _| is_freed || is_used(pod));
    }
}

/// Whether a claim is for a pod: one that it names, or that was created for its extended resources.
fn uses(pod: &Pod, claim: &Meta) -> bool {
    pod.meta.namespace == claim.namespace
        && (pod.device_claims.iter().any(|entry| entry.claim.as_deref() == Some(&*claim.name))
            || claim.controller().is_some_and(|owner| owner.uid == pod.meta.uid))
}

/// The names of a pod's claims, each once.
fn claim_names(pod: &Pod) -> Vec<&str> {
    let mut names: Vec<&str> = pod.device_claims.iter().filter_map(|claim| claim.claim.as_deref()).collect();
    names.sort_unstable();
    names.dedup();
    names
}

impl Scheduler {
    /// Follows the objects that describe devices.
    pub(crate) fn follow_devices(self: &Arc<Self>) {
        let sources = &self.devices;
        crate::on_change(&sources.claims, self, |scheduler, change| {
            scheduler.state.lock().device_claim_changed(change);
        });
        crate::on_change(&sources.classes, self, |scheduler, _| {
            // A class may provide an extended resource that no node has.
            scheduler.state.lock().queue.retry_if(|pod, plugin| match plugin {
                Plugin::DynamicResources => true,
                Plugin::NodeResourcesFit => !pod.extended.is_empty(),
                _ => false,
            });
        });
        crate::on_change(&sources.rules, self, |scheduler, change| {
            scheduler.state.lock().taint_rule_changed(change);
        });
        crate::on_change(&sources.slices, self, |scheduler, change| {
            let mut state = scheduler.state.lock();
            state.devices.pools.apply(change.old.as_ref(), change.new.as_ref());
            state.queue.retry_for(&[Plugin::DynamicResources], |_, _| true);
        });
    }

    /// Determines what the claims of a pod require. If one that was created for the pod is not known yet, the pod waits for it, and the
    /// result is `None`.
    pub(crate) fn device_needs(&self, pod: &Pod, devices: &mut Devices) -> Option<Arc<DeviceNeeds>> {
        // All its selectors are in use at once, so they have one budget.
        compiling::shared(|| self.read_device_needs(pod, devices))
    }

    fn read_device_needs(&self, pod: &Pod, devices: &mut Devices) -> Option<Arc<DeviceNeeds>> {
        let inventory = devices.pools.inventory();
        let mut needs = DeviceNeeds { inventory, in_use: devices.in_use.clone(), ..DeviceNeeds::default() };
        for name in claim_names(pod) {
            let is_entry = |entry: &&PodClaim| entry.claim.as_deref() == Some(name);
            let is_own =
                pod.device_claims.iter().find(is_entry).is_some_and(|entry| entry.template.is_some());
            let added = match self.devices.claims.get(&pod.meta.namespace, name) {
                Some(claim) => self.add_claim(&mut needs, pod, &claim, is_own, devices),
                None if is_own => {
                    devices.waiting.push(pod.meta.uid.clone());
                    return None;
                }
                None => Err(format!("resourceclaim {name:?} not found")),
            };
            if let Err(why) = added {
                needs.blocked = Some(why);
                return Some(Arc::new(needs));
            }
        }
        let added = self.define(pod, |definitions| self.add_extended_resources(&mut needs, pod, definitions));
        needs.blocked = added.err();
        Some(Arc::new(needs))
    }

    /// Calls `read` with what the claims of a pod refer to.
    fn define<T>(&self, pod: &Pod, read: impl FnOnce(&Definitions<'_>) -> T) -> T {
        read(&Definitions {
            class: &|name| self.devices.classes.get("", name).map(|class| class.value()),
            compile: &|text| self.devices.selectors.lock().compile(&*self.devices.compiler, text),
            admin_access: pod.namespace_labels.get(ADMIN_ACCESS).is_some_and(|value| **value == *"true"),
        })
    }

    /// Adds what a claim requires. `is_own` says whether it has to be one that was created for the pod.
    fn add_claim(
        &self,
        needs: &mut DeviceNeeds,
        pod: &Pod,
        claim: &Object,
        is_own: bool,
        devices: &Devices,
    ) -> Result<(), String> {
        let (meta, tree, uid) = (claim.meta(), claim.value(), &pod.meta.uid);
        if meta.deleting() {
            return Err(format!("resourceclaim {:?} is being deleted", meta.name));
        }
        if is_own && meta.controller().is_none_or(|owner| owner.uid != *uid) {
            let (claim, pod) = (meta.key(), pod.meta.key());
            return Err(format!("ResourceClaim {claim} was not created for pod {pod} (pod is not owner)"));
        }
        if allocation(&tree).is_some() {
            if !has_room(&tree) && !is_reserved_for(&tree, uid) {
                return Err("resourceclaim in use".to_owned());
            }
            needs.allocated.push(AllocatedClaim::read(&tree, uid));
            return Ok(());
        }
        if devices.written.contains_key(&meta.uid) {
            return Err(format!("resource claim {} is in the process of being allocated", meta.key()));
        }
        needs.requests.push(self.define(pod, |definitions| ClaimRequest::read(&tree, definitions))?);
        Ok(())
    }

    /// Allocates and reserves the claims of a pod before it is bound. A claim that is created for that gets its name.
    pub(crate) async fn reserve_devices(
        &self,
        pod: &Pod,
        allocations: &mut [Allocation],
    ) -> Result<(), Status> {
        for devices in allocations.iter_mut() {
            if let Some(extended) = devices.extended.clone() {
                self.create_extended_claim(pod, devices, &extended).await?;
            }
        }
        for name in claim_names(pod) {
            let devices = allocations.iter().find(|allocation| allocation.claim == name);
            let change = |claim: &mut Value| reserve(claim, &pod.meta, devices).map_err(Status::unavailable);
            let revision = self.change_claim(&pod.meta.namespace, name, change).await?;
            if let Some(devices) = devices {
                self.settle_devices(pod, devices, revision);
            }
        }
        Ok(())
    }

    /// Ends the use of its claims by a pod that was not bound. They keep their devices for the next attempt, unless the pod is gone.
    pub(crate) async fn release_devices(&self, pod: &Pod, allocations: &[Allocation], is_gone: bool) {
        for devices in allocations.iter().filter(|devices| devices.extended.is_some()) {
            self.delete_extended_claim(pod, &devices.claim).await;
            self.state.lock().change_devices(&devices.uid, None, |known| known.settle(&devices.uid, 0, None));
        }
        for name in claim_names(pod) {
            let devices = allocations.iter().find(|allocation| allocation.claim == name);
            let released = self.release_claim(pod, name, is_gone && devices.is_some()).await;
            if let Some(devices) = devices {
                self.settle_devices(pod, devices, released);
            }
        }
    }

    /// Ends the use of a claim by a pod; returns the revision, 0 if nothing was written.
    async fn release_claim(&self, pod: &Pod, name: &str, deallocates: bool) -> u64 {
        let change = |claim: &mut Value| Ok(release(claim, &pod.meta.uid, deallocates));
        let released = self.change_claim(&pod.meta.namespace, name, change).await;
        released.unwrap_or_else(|status| {
            if !status.is_not_found() {
                tracing::warn!(claim = name, pod = pod.meta.key(), %status, "cannot release a claim of a pod that was not bound");
            }
            0
        })
    }

    /// Frees the devices of a claim that only this pod uses, so that it can get others.
    pub(crate) async fn deallocate(self: Arc<Self>, pod: Arc<Pod>, claim: String) {
        self.release_claim(&pod, &claim, true).await;
    }

    fn settle_devices(&self, pod: &Pod, devices: &Allocation, revision: u64) {
        let mut state = self.state.lock();
        // Read while changes of claims wait for the state, so that none is missed.
        let claim = self.devices.claims.get(&pod.meta.namespace, &devices.claim);
        let claim = claim.as_deref();
        state.change_devices(&devices.uid, claim, |known| known.settle(&devices.uid, revision, claim));
    }

    /// Changes the status of a claim; returns the revision, 0 if `change` has nothing to do. A claim with devices gets the finalizer that
    /// keeps it until they are free.
    async fn change_claim(
        &self,
        namespace: &str,
        name: &str,
        change: impl Fn(&mut Value) -> Result<bool, Status> + Send + Sync,
    ) -> Result<u64, Status> {
        let target = RESOURCE_CLAIMS.item(namespace, name);
        let mut attempt = 1;
        loop {
            let mut claim = self.client.get(&target).await?.value();
            if !change(&mut claim)? {
                return Ok(0);
            }
            match self.write_claim(&target, claim).await {
                Err(status) if status.is_conflict() && attempt < ATTEMPTS => attempt += 1,
                written => return written,
            }
        }
    }

    async fn write_claim(&self, target: &Target, mut claim: Value) -> Result<u64, Status> {
        let options = WriteOptions::default();
        let finalizers = claim.pointer("/metadata/finalizers").and_then(Value::as_array);
        let mut finalizers = finalizers.cloned().unwrap_or_default();
        if allocation(&claim).is_some() && !finalizers.iter().any(|one| one == FINALIZER) {
            finalizers.push(FINALIZER.into());
            let version = &claim["metadata"]["resourceVersion"];
            let patch = json!({"metadata": {"resourceVersion": version, "finalizers": finalizers}});
            let mut written = self.client.patch(target, &Patch::Merge(patch), &options).await?.value();
            claim["metadata"] = written["metadata"].take();
        }
        self.client.update(&target.sub("status"), claim, &options).await.map(|claim| claim.revision())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::devices::DeviceId;
    use crate::tests::{is_woken, with_waiting};

    fn claim(revision: u64, device: Option<&str>) -> Arc<Object> {
        let results: Vec<Value> =
            device.iter().map(|name| json!({"driver": "d", "pool": "p", "device": name})).collect();
        let allocation = device.map(|_| json!({"devices": {"results": results}}));
        let tree = json!({"metadata": {"name": "c", "uid": "c"}, "status": {"allocation": allocation}});
        Arc::new(Object::from_value(tree, revision, &[]).unwrap())
    }

    fn assumed(device: &str) -> Allocation {
        let id = DeviceId { driver: "d".into(), pool: "p".into(), device: device.into() };
        let devices = vec![AllocatedDevice { id, share: None }];
        Allocation {
            claim: "c".into(),
            uid: "c".into(),
            devices,
            status: Value::Null,
            preference: 0,
            extended: None,
        }
    }

    fn names(devices: &Devices) -> Vec<&str> {
        devices.in_use.ids().map(|id| &*id.device).collect()
    }

    #[test]
    fn a_device_is_in_use_from_the_decision_on() {
        let mut devices = Devices::default();
        devices.apply(&Change { old: None, new: Some(claim(1, None)) });
        devices.assume(&[assumed("a")]);
        devices.apply(&Change { old: Some(claim(1, None)), new: Some(claim(2, None)) });
        assert_eq!(names(&devices), ["a"], "the allocation is not written yet");
        devices.settle("c", 4, Some(&claim(2, None)));
        devices.apply(&Change { old: Some(claim(2, None)), new: Some(claim(3, None)) });
        assert_eq!((names(&devices), devices.written.len()), (vec!["a"], 1), "older than the allocation");
        devices.apply(&Change { old: Some(claim(3, None)), new: Some(claim(4, Some("a"))) });
        assert_eq!((names(&devices), devices.written.len()), (vec!["a"], 0));
        devices.apply(&Change { old: Some(claim(4, Some("a"))), new: Some(claim(5, None)) });
        assert!(names(&devices).is_empty(), "the claim was deallocated");
    }

    #[tokio::test(start_paused = true)]
    async fn a_claim_wakes_the_pods_that_use_it_and_free_devices_wake_all() {
        let entry = PodClaim { claim: Some("c".to_owned()), ..PodClaim::default() };
        let user = Pod { device_claims: vec![entry], ..Pod::default() };
        for (pod, [old, new], expected) in [
            (Pod::default(), [None, Some("a")], false),
            (user, [None, Some("a")], true),
            (Pod::default(), [Some("a"), None], true),
            (Pod::default(), [Some("a"), Some("b")], true),
        ] {
            let mut state = with_waiting(pod, &[Plugin::DynamicResources]);
            let [old, new] = [claim(1, old), claim(2, new)];
            state.devices.apply(&Change { old: None, new: Some(old.clone()) });
            state.device_claim_changed(&Change { old: Some(old), new: Some(new) });
            assert_eq!(is_woken(&state), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_end_of_a_taint_wakes_pods() {
        let tree = json!({"metadata": {"name": "r"}, "spec": {"deviceSelector": {}, "taint": {"effect": "NoSchedule"}}});
        let rule = Some(Arc::new(Object::from_value(tree, 1, &[]).unwrap()));
        let mut state = with_waiting(Pod::default(), &[Plugin::DynamicResources]);
        state.taint_rule_changed(&Change { old: None, new: rule.clone() });
        state.taint_rule_changed(&Change { old: rule.clone(), new: rule.clone() });
        assert!(!is_woken(&state));
        state.taint_rule_changed(&Change { old: rule, new: None });
        assert!(is_woken(&state));
    }

    #[tokio::test(start_paused = true)]
    async fn the_scheduler_waits_for_rules_unless_they_are_not_served() {
        let (api, minute) = (skep_memory_api::Api::start(), std::time::Duration::from_secs(60));
        api.refuse_reads("devicetaintrules", Some(skep_object::Reason::ServiceUnavailable));
        let client: Arc<dyn Client> = api.clone();
        let sources = DeviceSources::start(&client, Arc::new(Costly));
        assert!(tokio::time::timeout(minute, sources.synced(&*client)).await.is_err());
        api.refuse_reads("devicetaintrules", Some(skep_object::Reason::NotFound));
        tokio::time::timeout(minute, sources.synced(&*client)).await.unwrap();
        api.refuse_reads("devicetaintrules", None);
        api.put("devicetaintrules", json!({"metadata": {"name": "r"}}));
        tokio::time::sleep(minute).await;
        assert_eq!(sources.rules.count(), 1);
    }

    #[test]
    fn the_claim_for_extended_resources_replaces_the_assumption_about_its_pod() {
        let mut devices = Devices::default();
        devices.assume(&[Allocation { uid: "pod".into(), ..assumed("a") }]);
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "pod", "controller": true});
        let results = json!([{"driver": "d", "pool": "p", "device": "a"}]);
        let tree = json!({
            "metadata": {"name": "c", "uid": "c", "ownerReferences": [owner],
                "annotations": {"resource.kubernetes.io/extended-resource-claim": "true"}},
            "status": {"allocation": {"devices": {"results": results}}},
        });
        let created = Arc::new(Object::from_value(tree, 2, &[]).unwrap());
        devices.apply(&Change { old: None, new: Some(created.clone()) });
        assert_eq!((names(&devices), devices.written.len(), devices.by_claim.len()), (vec!["a"], 0, 1));
        devices.apply(&Change { old: Some(created), new: None });
        assert!(names(&devices).is_empty());
    }

    #[test]
    fn a_device_is_free_again_if_its_allocation_fails() {
        let mut devices = Devices::default();
        devices.assume(&[assumed("a")]);
        devices.settle("c", 0, Some(&claim(1, None)));
        assert!(names(&devices).is_empty() && devices.written.is_empty());
        devices.assume(&[assumed("a")]);
        devices.settle("c", 0, None);
        assert!(names(&devices).is_empty() && devices.written.is_empty());
        devices.assume(&[assumed("a")]);
        devices.apply(&Change { old: Some(claim(1, None)), new: None });
        assert!(names(&devices).is_empty() && devices.written.is_empty(), "the claim was deleted");
    }

    /// A compiler whose selectors each take a quarter of the budget.
    #[derive(Debug)]
    struct Costly;

    impl DeviceCompiler for Costly {
        fn compile(&self, text: &str) -> Compilation {
            compiling::charge(MAX_COMPILED / 4).map_err(|why| why.to_string())?;
            Err(text.to_owned())
        }
    }

    #[test]
    fn selectors_are_limited_by_bytes_for_a_pod_and_in_the_cache() {
        let mut selectors = Selectors::default();
        let mut pod = |texts: &[&str]| {
            compiling::shared(|| {
                texts.iter().map(|text| selectors.compile(&Costly, text).unwrap_err()).collect::<Vec<_>>()
            })
        };
        assert_eq!(pod(&["a", "b", "c", "d"]), ["a", "b", "c", "d"]);
        assert_eq!(pod(&["a", "b", "c", "d", "e"])[4], compiling::Exceeded.to_string());
        assert_eq!(pod(&["e"]), ["e"]);
        assert_eq!((selectors.by_text.len(), selectors.bytes), (1, MAX_COMPILED / 4));
    }
}
