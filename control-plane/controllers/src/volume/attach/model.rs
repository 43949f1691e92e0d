//! Volumes, their attachments to nodes, and the pods that need them, reduced to what the attach-detach controller reads.

use super::super::protect::has_claims;
use crate::objects::hex;
use ring::digest::{SHA256, digest};
use skep_client::Reference;
use skep_object::Object;
use skep_views::pod::{ContainerStatus, PodVolume};
use skep_views::{PersistentVolume, Pod, View, VolumeAttachment};

/// What the names of CSI volumes in a node's status begin with.
const PLUGIN: &str = "kubernetes.io/csi/";
/// What the names of attachments begin with; a SHA-256 follows.
const ATTACHMENT: &str = "csi-";

/// The name of the VolumeAttachment for a volume and a node. CSI drivers compute it as well.
fn attachment_name(handle: &str, driver: &str, node: &str) -> String {
    let hash = digest(&SHA256, format!("{handle}{driver}{node}").as_bytes());
    format!("{ATTACHMENT}{}", hex(hash.as_ref()))
}

/// The attachment that an entry of a node's `volumesAttached` or `volumesInUse` is about; `None` if it is no CSI volume.
pub(super) fn attachment_of(unique_name: &str, node: &str) -> Option<String> {
    let (driver, handle) = unique_name.strip_prefix(PLUGIN)?.split_once('^')?;
    Some(attachment_name(handle, driver, node))
}

/// The driver in the unique name of a CSI volume.
pub(super) fn driver_of(unique_name: &str) -> Option<&str> {
    Some(unique_name.strip_prefix(PLUGIN)?.split_once('^')?.0)
}

/// A CSI volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Volume {
    /// Name of the PersistentVolume.
    pub(super) name: String,
    pub(super) driver: String,
    pub(super) handle: String,
    /// Whether it may be attached to several nodes.
    pub(super) shared: bool,
}

impl Volume {
    /// Reads a PersistentVolume; `None` if it is of another type.
    pub(super) fn read(volume: &Object) -> Option<Self> {
        let spec = &PersistentVolume::of(volume).spec;
        let (csi, modes) = (spec.csi.as_ref()?, &spec.access_modes);
        Some(Volume {
            name: volume.meta().name.to_string(),
            driver: csi.driver.as_ref()?.to_string(),
            handle: csi.volume_handle.to_string(),
            shared: modes.is_empty()
                || modes.iter().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany"),
        })
    }

    /// Its name in the status of nodes.
    pub(super) fn unique_name(&self) -> String {
        format!("{PLUGIN}{}^{}", self.driver, self.handle)
    }

    /// The name of its attachment to a node.
    pub(super) fn attachment(&self, node: &str) -> String {
        attachment_name(&self.handle, &self.driver, node)
    }
}

/// A VolumeAttachment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Attachment {
    pub(super) node: String,
    /// Name of the PersistentVolume.
    pub(super) volume: String,
    pub(super) attached: bool,
    pub(super) deleting: bool,
    /// The driver's last error; empty if there is none.
    pub(super) error: String,
}

impl Attachment {
    /// Reads a VolumeAttachment; `None` if another client named it, which then manages it.
    pub(super) fn read(object: &Object) -> Option<Self> {
        let hash = object.meta().name.strip_prefix(ATTACHMENT)?;
        if hash.len() != 64 || !hash.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        let view = VolumeAttachment::of(object);
        Some(Attachment {
            node: view.spec.node_name.to_string(),
            volume: view.spec.volume_name.to_string(),
            attached: view.status.attached,
            deleting: object.meta().deleting(),
            error: view.status.attach_error.to_string(),
        })
    }
}

/// A claim that a pod uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PodClaim {
    pub(super) name: String,
    /// Whether it was created for an ephemeral volume, so that it must belong to the pod.
    pub(super) ephemeral: bool,
}

/// A pod that needs the volumes of its claims on its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct User {
    pub(super) node: String,
    pub(super) claims: Vec<PodClaim>,
    pub(super) pod: Reference,
}

impl User {
    /// Reads a pod; `None` if it has no node or no claims, or no longer runs.
    pub(super) fn read(pod: &Object) -> Option<Self> {
        if !has_claims(pod) {
            return None;
        }
        let view = Pod::of(pod);
        let claim = |volume: &PodVolume| PodClaim {
            name: volume.claim(&pod.meta().name),
            ephemeral: volume.claim_name.is_none(),
        };
        let claims: Vec<PodClaim> = view.spec.volumes.iter().map(claim).collect();
        let stopped = |container: &ContainerStatus| {
            container.state.waiting.is_some() || container.state.terminated.is_some()
        };
        let ended = view.is_finished()
            || (pod.meta().deleting() && view.status.container_statuses.iter().all(stopped));
        if view.spec.node_name.is_empty() || claims.is_empty() || ended {
            return None;
        }
        Some(User { node: view.spec.node_name.to_string(), claims, pod: Reference::to("v1", "Pod", pod) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::object_of;
    use serde_json::{Value, json};

    #[test]
    fn names_are_those_that_csi_drivers_and_kubelets_compute() {
        let volume = json!({"metadata": {"name": "pv"}, "spec": {"accessModes": ["ReadWriteOnce"],
            "csi": {"driver": "d.example.com", "volumeHandle": "vol^1"}}});
        let volume = Volume::read(&object_of(&volume)).unwrap();
        assert!(!volume.shared);
        assert_eq!(volume.unique_name(), "kubernetes.io/csi/d.example.com^vol^1");
        assert_eq!(attachment_of(&volume.unique_name(), "n1"), Some(volume.attachment("n1")));
        // The SHA-256 of "abc".
        assert_eq!(
            attachment_name("a", "b", "c"),
            "csi-ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
        assert_eq!(attachment_of("kubernetes.io/iscsi/x", "n1"), None);
        assert_eq!(Volume::read(&object_of(&json!({"spec": {"nfs": {}}}))), None);
    }

    #[test]
    fn pods_need_their_volumes_until_their_containers_have_stopped() {
        let pod = |deleted: bool, status: Value| {
            let deleted = if deleted { "2026-01-01T00:00:00Z".into() } else { Value::Null };
            let tree = json!({"metadata": {"name": "p", "namespace": "d", "uid": "u", "deletionTimestamp": deleted},
                "spec": {"nodeName": "n1", "volumes": [{"name": "a", "persistentVolumeClaim": {"claimName": "c"}},
                    {"name": "b", "ephemeral": {}}, {"name": "e", "emptyDir": {}}]}, "status": status});
            User::read(&Object::from_value(tree, 1, &[]).unwrap())
        };
        let running = json!({"containerStatuses": [{"state": {"running": {}}}]});
        let stopped = json!({"containerStatuses": [{"state": {"terminated": {"exitCode": 0}}}]});
        let names = |user: User| user.claims.into_iter().map(|claim| claim.name).collect::<Vec<_>>();
        assert_eq!(names(pod(false, json!({})).unwrap()), ["c", "p-b"]);
        assert!(pod(true, running).is_some() && pod(false, stopped.clone()).is_some());
        assert!(pod(true, stopped).is_none() && pod(false, json!({"phase": "Succeeded"})).is_none());
    }

    #[test]
    fn attachments_of_other_clients_are_ignored() {
        let read = |name: &str| {
            let tree = json!({"metadata": {"name": name}, "spec": {"nodeName": "n1"}});
            Attachment::read(&Object::from_value(tree, 1, &[]).unwrap())
        };
        assert!(read(&attachment_name("a", "b", "c")).is_some());
        assert!(read("csi-mine").is_none() && read("other").is_none());
    }
}
