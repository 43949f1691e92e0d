//! The CSI volumes of nodes and pods, from CSINodes, VolumeAttachments and claims.

use crate::core::model::Pod;
use crate::core::plugins::filter::Plugin;
use crate::core::plugins::limits::CsiVolume;
use crate::volumes::Volumes;
use crate::{Scheduler, State};
use serde_json::Value;
use skep_client::Change;
use skep_object::Object;
use skep_views::storage::{CsiNode, CsiSource, DriverEntry};
use skep_views::{ClaimObject, CsiDriver, FromTree, PersistentVolume, StorageClass, View, VolumeAttachment};
use std::collections::BTreeMap;

/// Begins the handles of volumes that are not provisioned yet; drivers choose others.
const UNBOUND: &str = "unbound:";

/// The driver and handle of a PersistentVolume; `None` if it is of another type.
fn csi_volume(volume: &Value) -> Option<CsiVolume> {
    let CsiSource { driver, volume_handle } = PersistentVolume::from_tree(volume).spec.csi?;
    let (driver, handle) = (driver?.to_string(), volume_handle.to_string());
    (!driver.is_empty() && !handle.is_empty()).then_some(CsiVolume { driver, handle })
}

/// The limits that a CSINode has.
fn limits(csi_node: &CsiNode) -> BTreeMap<String, usize> {
    let limit = |driver: DriverEntry| Some((driver.name.to_string(), usize::try_from(driver.limit?).ok()?));
    csi_node.drivers.iter().map(DriverEntry::from_tree).filter_map(limit).collect()
}

/// Node and volume of a VolumeAttachment.
fn attachment(object: &Object, volumes: &Volumes) -> Option<(String, CsiVolume)> {
    let spec = &VolumeAttachment::of(object).spec;
    let volume = csi_volume(volumes.get(&spec.volume_name)?)?;
    let attached = CsiVolume { driver: spec.attacher.to_string(), ..volume };
    (!spec.attacher.is_empty()).then(|| (spec.node_name.to_string(), attached))
}

impl State {
    /// Applies a change of a VolumeAttachment.
    fn attachment_changed(&mut self, change: &Change) {
        let Some(latest) = change.latest() else { return };
        let name = &latest.meta().name;
        if let Some((node, volume)) = self.attachments.remove(name) {
            self.cluster.change_csi(&node, |csi| {
                csi.attached.remove(&volume);
            });
        }
        let new = change.new.as_ref().and_then(|object| attachment(object, &self.volumes));
        if let Some((node, volume)) = new {
            self.cluster.change_csi(&node, |csi| {
                csi.attached.insert(volume.clone());
            });
            self.attachments.insert(name.clone(), (node, volume));
        }
    }
}

impl Scheduler {
    pub(crate) fn csi_node_changed(&self, change: &Change) {
        let Some(latest) = change.latest() else { return };
        let csi_node = change.new.as_deref().map(CsiNode::decode).unwrap_or_default();
        let limits = limits(&csi_node);
        let drivers =
            csi_node.drivers.iter().map(|driver| DriverEntry::from_tree(driver).name.to_string()).collect();
        let (mut state, mut is_changed) = (self.state.lock(), false);
        state.cluster.change_csi(&latest.meta().name, |csi| {
            is_changed = csi.limits != limits || csi.drivers != drivers;
            (csi.limits, csi.drivers) = (limits, drivers);
        });
        if is_changed {
            state.queue.retry_for(&[Plugin::NodeVolumeLimits], |_, _| true);
        }
    }

    pub(crate) fn attachment_changed(&self, change: &Change) {
        let mut state = self.state.lock();
        state.attachment_changed(change);
        if change.new.is_none() {
            state.queue.retry_for(&[Plugin::NodeVolumeLimits], |_, _| true);
        }
    }

    /// The CSI volumes of a pod's claims. One that is not provisioned yet counts for the provisioner of its class.
    pub(crate) fn csi_volumes(&self, pod: &Pod, volumes: &Volumes) -> Vec<CsiVolume> {
        let volume = |name: &String| {
            let claim = ClaimObject::new(self.claims.get(&pod.meta.namespace, name)?);
            if let Some(volume) = volumes.get(&claim.spec.volume_name) {
                return csi_volume(volume);
            }
            let class = self.storage_classes.get("", claim.class())?;
            let handle = format!("{UNBOUND}{}/{name}", pod.meta.namespace);
            Some(CsiVolume { driver: StorageClass::of(&class).provisioner.to_string(), handle })
        };
        pod.claims.iter().filter_map(volume).collect()
    }

    /// The drivers of a pod's volumes whose CSIDrivers demand a node on which they run.
    pub(crate) fn needed_drivers(&self, pod: &Pod) -> Vec<String> {
        let is_needed = |name: &&String| {
            self.csi_drivers.get("", name).is_some_and(|driver| CsiDriver::of(&driver).spec.is_needed_on_node)
        };
        pod.volumes.iter().map(|volume| &volume.driver).filter(is_needed).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn drivers_without_a_count_have_no_limit() {
        let csi_node = json!({"spec": {"drivers": [
            {"name": "a", "allocatable": {"count": 3}}, {"name": "b", "allocatable": {}}, {"name": "c"}]}});
        assert_eq!(limits(&CsiNode::from_tree(&csi_node)), BTreeMap::from([("a".to_owned(), 3)]));
        assert!(limits(&CsiNode::from_tree(&json!({"spec": {"drivers": null}}))).is_empty());
    }

    #[test]
    fn only_csi_volumes_count() {
        let volume = json!({"spec": {"csi": {"driver": "d", "volumeHandle": "h"}}});
        assert_eq!(csi_volume(&volume), Some(CsiVolume { driver: "d".into(), handle: "h".into() }));
        assert_eq!(csi_volume(&json!({"spec": {"nfs": {"server": "s"}}})), None);
    }
}
