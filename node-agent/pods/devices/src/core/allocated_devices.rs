//! Devices of containers with their health, for the status of pods (`allocatedResourcesStatus`).
//! Source: kubelet `UpdateAllocatedResourcesStatus`, KEP-4680.

use super::assignment::{Inventory, PodAssignments};
use super::device_claims::ClaimsRecord;
use super::device_health::HealthReports;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, ResourceHealth, ResourceStatus};
use skep_pods_lifecycle::pod::observed::AllocatedDevices;
use std::collections::BTreeSet;

/// Devices that plugins offer.
pub fn of_plugins(assigned: &PodAssignments, inventory: &Inventory) -> AllocatedDevices {
    let mut out = AllocatedDevices::new();
    for (container, assigned) in assigned {
        for (resource, devices) in &assigned.devices {
            let known = inventory.devices.get(resource).filter(|_| !inventory.ended.contains(resource));
            let health = |id: &String| match known.and_then(|known| known.get(id)) {
                Some(device) if device.healthy => "Healthy",
                Some(_) => "Unhealthy",
                None => "Unknown",
            };
            let device = |id: &String| ResourceHealth {
                resource_id: id.clone(),
                health: Some(health(id).to_owned()),
                message: None,
            };
            let status = ResourceStatus {
                name: resource.clone(),
                resources: Some(devices.ids.iter().map(device).collect()),
            };
            out.entry(container.clone()).or_default().push(status);
        }
    }
    out
}

/// Adds the devices of a pod's ResourceClaims.
pub fn add_claimed(
    out: &mut AllocatedDevices,
    pod: &Pod,
    claims: &ClaimsRecord,
    reports: &HealthReports,
    now: Timestamp,
) {
    for c in pod.spec.iter().flat_map(|spec| &spec.containers) {
        for used in claims.uses(pod, c) {
            let Some(reference) = used.reference else { continue };
            let mut ids = BTreeSet::new();
            let mut resources = Vec::new();
            for (driver, device) in used.devices {
                let name = || format!("{driver}/{}/{}", device.pool, device.device);
                let id = device.cdi_devices.first().cloned().unwrap_or_else(name);
                // Several devices may share a CDI device.
                if ids.insert(id.clone()) {
                    let (health, message) = reports.of(driver, &device.pool, &device.device, now);
                    let health = Some(health.to_owned());
                    resources.push(ResourceHealth { resource_id: id, health, message });
                }
            }
            if !resources.is_empty() {
                let status =
                    ResourceStatus { name: format!("claim:{reference}"), resources: Some(resources) };
                out.entry(c.name.clone()).or_default().push(status);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::assignment::{AssignedDevices, Assignment};
    use super::super::device_claims::PreparedClaim;
    use super::super::devices::Device;
    use super::super::dra_plugin::ClaimedDevice;
    use super::*;
    use serde_json::json;
    use std::collections::BTreeMap;

    fn shown(all: &AllocatedDevices, container: &str) -> Vec<String> {
        let statuses = all.get(container).into_iter().flatten();
        let devices = statuses.flat_map(|status| {
            let devices = status.resources.iter().flatten();
            devices.map(move |device| {
                let health = device.health.as_deref().unwrap_or_default();
                format!("{} {} {health}", status.name, device.resource_id)
            })
        });
        devices.collect()
    }

    #[test]
    fn devices_of_plugins_are_reported_with_their_health() {
        let known = [("0", true), ("1", false)];
        let known = known.map(|(id, healthy)| (id.to_owned(), Device { healthy, nodes: 0 }));
        let inventory = Inventory {
            devices: BTreeMap::from([("x.y/gpu".to_owned(), BTreeMap::from(known))]),
            ..Inventory::default()
        };
        let ids = ["0", "1", "2"].map(str::to_owned).to_vec();
        let gpus = AssignedDevices { ids, ..AssignedDevices::default() };
        let devices = BTreeMap::from([("x.y/gpu".to_owned(), gpus)]);
        let assigned = Assignment { devices, ..Assignment::default() };
        let all = of_plugins(&PodAssignments::from([("a".to_owned(), assigned)]), &inventory);
        assert_eq!(shown(&all, "a"), ["x.y/gpu 0 Healthy", "x.y/gpu 1 Unhealthy", "x.y/gpu 2 Unknown"]);
    }

    #[test]
    fn devices_of_claims_are_reported_by_request() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"uid": "a"}, "spec": {
            "resourceClaims": [{"name": "gpu", "resourceClaimName": "c"}],
            "containers": [
                {"name": "one", "resources": {"claims": [{"name": "gpu", "request": "big"}]}},
                {"name": "all", "resources": {"claims": [{"name": "gpu"}]}},
                {"name": "none"}]}}))
        .unwrap();
        let device = |request: &str, name: &str, cdi: &[&str]| ClaimedDevice {
            requests: vec![request.to_owned()],
            pool: "p".into(),
            device: name.to_owned(),
            cdi_devices: cdi.iter().map(|&name| name.to_owned()).collect(),
            ..ClaimedDevice::default()
        };
        let devices =
            vec![device("big", "x", &["v/g=0"]), device("big", "y", &["v/g=0"]), device("small", "z", &[])];
        let mut record = ClaimsRecord::default();
        record.join("u", &PreparedClaim { name: "c".into(), ..PreparedClaim::default() }, "a");
        record.complete("u", [("d".to_owned(), devices)].into());
        let mut all = AllocatedDevices::new();
        add_claimed(&mut all, &pod, &record, &HealthReports::default(), Timestamp::UNIX_EPOCH);
        assert_eq!(shown(&all, "one"), ["claim:gpu/big v/g=0 Unknown"]);
        assert_eq!(shown(&all, "all"), ["claim:gpu v/g=0 Unknown", "claim:gpu d/p/z Unknown"]);
        assert!(shown(&all, "none").is_empty());
    }
}
