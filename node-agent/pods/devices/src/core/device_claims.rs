//! The ResourceClaims of pods on this node: what the agent keeps on disk about them, and the devices that containers get. Source: kubelet
//! `cm/dra`.

use super::dra_plugin::{Claim, ClaimedDevice};
use k8s_openapi::api::core::v1::{Container, Pod, PodExtendedResourceClaimStatus, PodSpec};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_object::device_claims::{PodClaim, pod_claims};
use skep_views::devices::ResourceClaim;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// Current format version of [`ClaimsRecord`].
pub const FORMAT: u32 = 1;

/// Checkpoint of all claims that drivers were asked to prepare.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClaimsRecord {
    /// Format version.
    pub format: u32,
    /// The boot of the machine in which drivers have prepared the claims; empty in records of earlier versions.
    #[serde(default)]
    pub boot: String,
    /// The claims by uid.
    pub claims: BTreeMap<String, PreparedClaim>,
}

impl Default for ClaimsRecord {
    fn default() -> Self {
        Self { format: FORMAT, boot: String::new(), claims: BTreeMap::new() }
    }
}

/// A claim that drivers were asked to prepare.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct PreparedClaim {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its devices by driver.
    pub drivers: BTreeMap<String, Vec<ClaimedDevice>>,
    /// Uids of the pods that use it.
    pub pods: BTreeSet<String>,
    /// Whether all drivers have prepared it.
    pub is_ready: bool,
}

/// What a container gets by one reference to a claim.
#[derive(Debug, Clone, PartialEq)]
pub struct ClaimUse<'a> {
    /// Name of the claim in the pod's spec; with `/REQUEST`, if the container refers to one of its requests. The claim for extended
    /// resources has none.
    pub reference: Option<String>,
    /// The claim.
    pub claim: &'a PreparedClaim,
    /// The devices with their drivers.
    pub devices: Vec<(&'a str, &'a ClaimedDevice)>,
}

/// The claim that the scheduler has created for the extended resources of a pod.
fn extended_claim(pod: &Pod) -> Option<&PodExtendedResourceClaimStatus> {
    pod.status.as_ref()?.extended_resource_claim_status.as_ref()
}

/// The pod without the extended resources that it gets by a claim, since no device plugin of this node provides them.
pub fn without_claimed_resources(pod: &Pod) -> Cow<'_, Pod> {
    let Some(claim) = extended_claim(pod) else { return Cow::Borrowed(pod) };
    let mut own = pod.clone();
    let Some(spec) = &mut own.spec else { return Cow::Borrowed(pod) };
    for c in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
        let Some(resources) = &mut c.resources else { continue };
        for mapping in claim.request_mappings.iter().filter(|mapping| mapping.container_name == c.name) {
            for amounts in [&mut resources.requests, &mut resources.limits].into_iter().flatten() {
                amounts.remove(&mapping.resource_name);
            }
        }
    }
    Cow::Owned(own)
}

/// The claims of a pod.
pub fn claims_of(pod: &Pod) -> Vec<PodClaim> {
    let has_claims = |spec: &&PodSpec| spec.resource_claims.is_some() || extended_claim(pod).is_some();
    let Some(spec) = pod.spec.as_ref().filter(has_claims) else { return Vec::new() };
    let tree = |part: serde_json::Result<Value>| part.unwrap_or_default();
    pod_claims(&tree(serde_json::to_value(spec)), &tree(serde_json::to_value(&pod.status)))
}

impl PreparedClaim {
    /// Reads a claim that a pod uses; its drivers have no devices yet. The error says why the pod may not use it.
    pub fn read(claim: &ResourceClaim, pod: &str, is_own: bool) -> Result<Self, String> {
        let name = claim.metadata.name.as_str();
        if is_own && !claim.metadata.owner_references.iter().any(|owner| owner.uid == pod) {
            return Err(format!("ResourceClaim {name} was not created for this pod"));
        }
        if !claim.status.users.iter().any(|user| user.uid == pod) {
            return Err(format!(
                "the pod is not allowed to use ResourceClaim {name}: it is not reserved for the pod"
            ));
        }
        let Some(devices) = claim.status.allocation.as_ref().and_then(|all| all.results.as_ref()) else {
            return Err(format!("ResourceClaim {name} has no devices"));
        };
        Ok(PreparedClaim {
            namespace: claim.metadata.namespace.to_string(),
            name: name.to_owned(),
            drivers: devices.iter().map(|device| (device.driver.to_string(), Vec::new())).collect(),
            ..Self::default()
        })
    }

    /// The claim in messages to drivers.
    pub fn message(&self, uid: &str) -> Claim {
        Claim { namespace: self.namespace.clone(), uid: uid.to_owned(), name: self.name.clone() }
    }
}

impl ClaimsRecord {
    /// Has all claims prepared again if the machine has booted since: drivers keep files for the container runtime in `/var/run`.
    pub fn adopt(&mut self, boot: &str) {
        if self.boot != boot {
            self.claims.values_mut().for_each(|claim| claim.is_ready = false);
            self.boot = boot.to_owned();
        }
    }

    fn find(&self, pod: &str, name: &str) -> Option<&PreparedClaim> {
        self.claims.values().find(|claim| claim.name == name && claim.pods.contains(pod))
    }

    /// Whether a pod can use its claim of that name.
    pub fn is_ready(&self, pod: &str, name: &str) -> bool {
        self.find(pod, name).is_some_and(|claim| claim.is_ready)
    }

    /// Refuses a new claim while a deleted claim of the same name is still prepared, because both may have the same devices.
    pub fn check_replaced(&self, uid: &str, claim: &PreparedClaim) -> Result<(), String> {
        let is_namesake =
            |other: &PreparedClaim| (&other.namespace, &other.name) == (&claim.namespace, &claim.name);
        match self.claims.iter().find(|(_, other)| is_namesake(other)) {
            // The first part is worded as the kubelet's.
            Some((old, _)) if !self.claims.contains_key(uid) => Err(format!(
                "old ResourceClaim with same name {} and different UID {old} still exists; this pod waits until its drivers have released it",
                claim.name
            )),
            _ => Ok(()),
        }
    }

    /// Adds a pod to the users of a claim. Returns whether the claim is ready.
    pub fn join(&mut self, uid: &str, claim: &PreparedClaim, pod: &str) -> bool {
        let known = self.claims.entry(uid.to_owned()).or_insert_with(|| claim.clone());
        known.pods.insert(pod.to_owned());
        known.is_ready
    }

    /// Records the devices of a claim.
    pub fn complete(&mut self, uid: &str, drivers: BTreeMap<String, Vec<ClaimedDevice>>) {
        if let Some(claim) = self.claims.get_mut(uid) {
            claim.drivers = drivers;
            claim.is_ready = true;
        }
    }

    /// Removes a pod from the users of a claim. Its last user stays until the drivers have ended the use; then, the claim is returned.
    pub fn leave(&mut self, uid: &str, pod: &str) -> Option<PreparedClaim> {
        let claim = self.claims.get_mut(uid)?;
        if claim.pods.iter().any(|other| other != pod) {
            claim.pods.remove(pod);
            return None;
        }
        // After a failure, the drivers may have done it in part.
        claim.is_ready = false;
        Some(claim.clone())
    }

    /// The uids of a pod's claims.
    pub fn of_pod(&self, pod: &str) -> Vec<String> {
        let own = self.claims.iter().filter(|(_, claim)| claim.pods.contains(pod));
        own.map(|(uid, _)| uid.clone()).collect()
    }

    /// The uids of all pods with claims.
    pub fn pods(&self) -> BTreeSet<String> {
        self.claims.values().flat_map(|claim| claim.pods.iter().cloned()).collect()
    }

    /// The devices of a container, by the claims to which it refers.
    pub fn uses(&self, pod: &Pod, c: &Container) -> Vec<ClaimUse<'_>> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let entries = claims_of(pod);
        let mut wanted: Vec<(Option<&str>, &str, &str)> = Vec::new();
        for one in c.resources.iter().flat_map(|resources| resources.claims.iter().flatten()) {
            let entry = entries.iter().find(|entry| entry.entry == one.name);
            let claim = entry.and_then(|entry| entry.claim.as_deref());
            wanted.extend(
                claim.map(|claim| (Some(&*one.name), claim, one.request.as_deref().unwrap_or_default())),
            );
        }
        if let Some(claim) = extended_claim(pod) {
            let own = claim.request_mappings.iter().filter(|mapping| mapping.container_name == c.name);
            wanted.extend(own.map(|mapping| (None, &*claim.resource_claim_name, &*mapping.request_name)));
        }
        let used =
            wanted.into_iter().filter_map(|(entry, claim, request)| {
                let claim = self.find(uid, claim)?;
                // Drivers may name the alternative that was chosen: `request/alternative`.
                let is_for = |name: &String| name.split('/').next() == Some(request);
                let is_used = |device: &ClaimedDevice| {
                    request.is_empty() || device.requests.is_empty() || device.requests.iter().any(is_for)
                };
                let mut devices = Vec::new();
                for (driver, all) in &claim.drivers {
                    devices.extend(
                        all.iter().filter(|device| is_used(device)).map(|device| (driver.as_str(), device)),
                    );
                }
                let reference = entry.map(|entry| {
                    if request.is_empty() { entry.to_owned() } else { format!("{entry}/{request}") }
                });
                Some(ClaimUse { reference, claim, devices })
            });
        used.collect()
    }

    /// The CDI devices of a container, by the claims to which it refers.
    pub fn cdi_devices(&self, pod: &Pod, c: &Container) -> Vec<String> {
        let used = self.uses(pod, c);
        let devices = used.iter().flat_map(|used| &used.devices);
        let mut all: Vec<String> =
            devices.flat_map(|(_, device)| device.cdi_devices.iter().cloned()).collect();
        let mut known = BTreeSet::new();
        all.retain(|device| known.insert(device.clone()));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_views::FromTree;

    fn claim() -> Value {
        json!({"metadata": {"name": "c", "namespace": "n", "uid": "u"}, "status": {
            "reservedFor": [{"resource": "pods", "uid": "a"}],
            "allocation": {"devices": {"results": [{"driver": "d"}, {"driver": "d"}, {"driver": "e"}]}}}})
    }

    #[test]
    fn pods_use_only_claims_that_are_reserved_for_them() {
        let read = PreparedClaim::read(&ResourceClaim::from_tree(&claim()), "a", false).unwrap();
        assert_eq!(read.drivers.keys().collect::<Vec<_>>(), ["d", "e"]);
        assert!(
            PreparedClaim::read(&ResourceClaim::from_tree(&claim()), "b", false)
                .unwrap_err()
                .contains("not reserved")
        );
        assert!(
            PreparedClaim::read(&ResourceClaim::from_tree(&claim()), "a", true)
                .unwrap_err()
                .contains("was not created for")
        );
        let mut free = claim();
        free["status"]["allocation"] = Value::Null;
        assert!(
            PreparedClaim::read(&ResourceClaim::from_tree(&free), "a", false)
                .unwrap_err()
                .contains("has no devices")
        );
    }

    #[test]
    fn drivers_end_the_use_of_a_claim_after_its_last_pod() {
        let mut record = ClaimsRecord::default();
        let read = PreparedClaim::read(&ResourceClaim::from_tree(&claim()), "a", false).unwrap();
        assert!(!record.join("u", &read, "a"));
        assert!(!record.is_ready("a", "c"));
        record.complete("u", read.drivers.clone());
        assert!(record.is_ready("a", "c") && !record.is_ready("b", "c"));
        assert!(record.join("u", &read, "b"), "it is prepared once");
        assert_eq!(record.leave("u", "a"), None);
        assert_eq!(record.leave("u", "b").map(|claim| claim.name), Some("c".into()));
        assert_eq!(record.of_pod("b"), ["u"], "until the drivers have answered");
        assert!(!record.join("u", &read, "d"), "it has to be prepared again");
    }

    #[test]
    fn a_claim_waits_for_the_release_of_the_one_that_it_replaces() {
        let (mut record, read) = (
            ClaimsRecord::default(),
            PreparedClaim::read(&ResourceClaim::from_tree(&claim()), "a", false).unwrap(),
        );
        record.join("u", &read, "a");
        assert_eq!(record.check_replaced("u", &read), Ok(()));
        assert!(record.check_replaced("v", &read).unwrap_err().contains("different UID u"));
        assert_eq!(record.check_replaced("v", &PreparedClaim { namespace: "m".into(), ..read }), Ok(()));
    }

    #[test]
    fn claims_are_prepared_again_after_a_boot() {
        // As an earlier version has written it.
        let mut record: ClaimsRecord =
            serde_json::from_value(json!({"format": FORMAT, "claims": {}})).unwrap();
        record.adopt("first");
        let read = PreparedClaim::read(&ResourceClaim::from_tree(&claim()), "a", false).unwrap();
        record.join("u", &read, "a");
        record.complete("u", read.drivers.clone());
        record.adopt("first");
        assert!(record.is_ready("a", "c"), "the agent has restarted");
        record.adopt("second");
        assert!(!record.is_ready("a", "c"));
        assert_eq!(record.of_pod("a"), ["u"], "drivers have to end its use");
    }

    #[test]
    fn containers_get_the_devices_of_the_requests_that_they_name() {
        let device = |requests: &[&str], cdi: &str| ClaimedDevice {
            requests: requests.iter().map(|&name| name.to_owned()).collect(),
            cdi_devices: vec![cdi.to_owned()],
            ..ClaimedDevice::default()
        };
        let devices = vec![device(&["big/one"], "x=1"), device(&["small"], "x=2"), device(&[], "x=3")];
        let mut record = ClaimsRecord::default();
        record.join("u", &PreparedClaim::read(&ResourceClaim::from_tree(&claim()), "a", false).unwrap(), "a");
        record.complete("u", [("d".to_owned(), devices)].into());
        let of = |claims: Value| {
            let pod = serde_json::from_value(json!({"metadata": {"uid": "a"}, "spec": {
                "containers": [], "resourceClaims": [{"name": "gpu", "resourceClaimName": "c"}]}}));
            let c = serde_json::from_value(json!({"name": "c", "resources": {"claims": claims}}));
            record.cdi_devices(&pod.unwrap(), &c.unwrap())
        };
        assert_eq!(of(json!([{"name": "gpu"}])), ["x=1", "x=2", "x=3"]);
        assert_eq!(of(json!([{"name": "gpu", "request": "big"}])), ["x=1", "x=3"]);
        let both = json!([{"name": "gpu", "request": "big"}, {"name": "gpu", "request": "small"}]);
        assert_eq!(of(both), ["x=1", "x=3", "x=2"]);
        assert!(of(json!([{"name": "other"}])).is_empty() && of(json!([])).is_empty());
        let resources =
            json!({"requests": {"example.com/gpu": "1", "cpu": "1"}, "limits": {"example.com/gpu": "1"}});
        let mapping =
            json!({"containerName": "c", "resourceName": "example.com/gpu", "requestName": "small"});
        let pod: Pod = serde_json::from_value(json!({"metadata": {"uid": "a"},
            "spec": {"containers": [{"name": "c", "resources": resources}, {"name": "d"}]},
            "status": {"extendedResourceClaimStatus": {"resourceClaimName": "c", "requestMappings": [mapping]}}}))
        .unwrap();
        let containers = &pod.spec.as_ref().unwrap().containers;
        assert_eq!(record.cdi_devices(&pod, &containers[0]), ["x=2", "x=3"]);
        assert!(record.cdi_devices(&pod, &containers[1]).is_empty());
        assert!(claims_of(&pod)[0].is_own());
        let plain = serde_json::to_value(without_claimed_resources(&pod).into_owned()).unwrap();
        let left = &plain["spec"]["containers"][0]["resources"];
        assert_eq!((&left["requests"], &left["limits"]), (&json!({"cpu": "1"}), &json!({})));
    }
}
