//! Changes of a claim's status: a pod that is bound reserves its claims, and releases them if that fails.

use super::allocation::Allocation;
use super::inventory::DeviceId;
use super::usage::AllocatedDevice;
use serde_json::{Value, json};
use skep_object::Meta;
use skep_object::device_claims::{allocation, is_reserved_for, users};
use skep_object::json::is_deleting;
use skep_views::devices::{GrantedDevice, ResourceClaim};
use skep_views::{FromTree, Header, ObjectMeta};

/// What a claim keeps from others.
pub fn allocated_devices(claim: &Value) -> Vec<AllocatedDevice> {
    let claim = ResourceClaim::from_tree(claim);
    let device = |result: &GrantedDevice| {
        let [driver, pool, device] =
            [&result.driver, &result.pool, &result.device].map(|name| name.as_str().into());
        let consumed = result.consumed.iter().map(|(name, amount)| (name.to_string(), *amount));
        let is_share = result.share.as_ref().is_some_and(|id| !id.is_empty());
        AllocatedDevice { id: DeviceId { driver, pool, device }, share: is_share.then(|| consumed.collect()) }
    };
    claim.granted().iter().filter(|result| !result.admin_access).map(device).collect()
}

fn status(claim: &mut Value) -> Option<&mut serde_json::Map<String, Value>> {
    let status = claim.as_object_mut()?.entry("status").or_insert_with(|| json!({}));
    if status.is_null() {
        *status = json!({});
    }
    status.as_object_mut()
}

/// Reserves a claim for a pod, and allocates these devices for it unless it has some already. Returns whether that changes the claim.
pub fn reserve(claim: &mut Value, pod: &Meta, devices: Option<&Allocation>) -> Result<bool, String> {
    let ObjectMeta { name, uid, .. } = Header::from_tree(claim).metadata;
    let failed = |why: &str| Err(format!("claim {name} {why} in the meantime"));
    if is_deleting(claim) {
        return failed("got deleted");
    }
    match (devices, allocation(claim).is_some()) {
        (Some(devices), _) if *devices.uid != *uid => return failed("got replaced"),
        (Some(_), true) => return failed("got allocated elsewhere"),
        (None, false) => return failed("lost its devices"),
        (None, true) if is_reserved_for(claim, &pod.uid) => return Ok(false),
        _ => {}
    }
    let mut users = users(claim).to_vec();
    users.push(json!({"resource": "pods", "name": pod.name, "uid": pod.uid}));
    let Some(status) = status(claim) else { return failed("became invalid") };
    if let Some(devices) = devices {
        status.insert("allocation".into(), devices.status.clone());
    }
    status.insert("reservedFor".into(), users.into());
    Ok(true)
}

/// Ends the use of a claim by a pod. With `deallocates`, its devices are free if nobody else uses it. Returns whether that changes the
/// claim.
pub fn release(claim: &mut Value, pod: &str, deallocates: bool) -> bool {
    let before = users(claim).len();
    let mut users = users(claim).to_vec();
    users.retain(|user| user.get("uid").is_none_or(|uid| uid != pod));
    let frees_devices = deallocates && users.is_empty() && allocation(claim).is_some();
    let is_changed = frees_devices || users.len() != before;
    if let Some(status) = status(claim).filter(|_| is_changed) {
        if frees_devices {
            status.remove("allocation");
        }
        status.insert("reservedFor".into(), users.into());
    }
    is_changed
}
