//! Volumes, their attachments to nodes, and the pods that need them, reduced to what the attach-detach controller reads.

use super::super::protect::may_have_claims;
use super::super::text;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use skep_client::Reference;
use skep_object::Object;
use std::fmt::Write;

/// What the names of CSI volumes in a node's status begin with.
const PLUGIN: &str = "kubernetes.io/csi/";
/// What the names of attachments begin with; a SHA-256 follows.
const ATTACHMENT: &str = "csi-";

/// The name of the VolumeAttachment for a volume and a node. CSI drivers compute it as well.
fn attachment_name(handle: &str, driver: &str, node: &str) -> String {
    let hash = digest(&SHA256, format!("{handle}{driver}{node}").as_bytes());
    let mut name = ATTACHMENT.to_owned();
    for byte in hash.as_ref() {
        // Writing to a string cannot fail.
        let _ = write!(name, "{byte:02x}");
    }
    name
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
    pub(super) fn read(volume: &Value) -> Option<Self> {
        let modes = volume.pointer("/spec/accessModes").and_then(Value::as_array);
        let shared = |mode: &Value| mode == "ReadWriteMany" || mode == "ReadOnlyMany";
        Some(Volume {
            name: text(volume, "/metadata/name").to_owned(),
            driver: volume.pointer("/spec/csi/driver")?.as_str()?.to_owned(),
            handle: text(volume, "/spec/csi/volumeHandle").to_owned(),
            shared: modes.is_none_or(|modes| modes.is_empty() || modes.iter().any(shared)),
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
        let tree = object.value();
        Some(Attachment {
            node: text(&tree, "/spec/nodeName").to_owned(),
            volume: text(&tree, "/spec/source/persistentVolumeName").to_owned(),
            attached: tree.pointer("/status/attached").is_some_and(|attached| attached == true),
            deleting: object.meta().deleting(),
            error: text(&tree, "/status/attachError/message").to_owned(),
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

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodView {
    spec: SpecView,
    status: StatusView,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SpecView {
    node_name: String,
    volumes: Option<Vec<VolumeView>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct VolumeView {
    name: String,
    persistent_volume_claim: Option<ClaimView>,
    ephemeral: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClaimView {
    claim_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct StatusView {
    phase: String,
    container_statuses: Option<Vec<ContainerView>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ContainerView {
    state: StateView,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StateView {
    waiting: Option<IgnoredAny>,
    terminated: Option<IgnoredAny>,
}

impl User {
    /// Reads a pod; `None` if it has no node or no claims, or no longer runs.
    pub(super) fn read(pod: &Object) -> Option<Self> {
        if !may_have_claims(pod) {
            return None;
        }
        let PodView { spec, status } = pod.read().ok()?;
        let claim = |volume: VolumeView| match (volume.persistent_volume_claim, volume.ephemeral) {
            (Some(claim), _) => Some(PodClaim { name: claim.claim_name, ephemeral: false }),
            (None, Some(_)) => {
                Some(PodClaim { name: format!("{}-{}", pod.meta().name, volume.name), ephemeral: true })
            }
            (None, None) => None,
        };
        let claims: Vec<PodClaim> = spec.volumes.into_iter().flatten().filter_map(claim).collect();
        let stopped = |container: &ContainerView| {
            container.state.waiting.is_some() || container.state.terminated.is_some()
        };
        let ended = matches!(status.phase.as_str(), "Succeeded" | "Failed")
            || (pod.meta().deleting() && status.container_statuses.iter().flatten().all(stopped));
        if spec.node_name.is_empty() || claims.is_empty() || ended {
            return None;
        }
        Some(User { node: spec.node_name, claims, pod: Reference::to("v1", "Pod", pod) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn names_are_those_that_csi_drivers_and_kubelets_compute() {
        let volume = json!({"metadata": {"name": "pv"}, "spec": {"accessModes": ["ReadWriteOnce"],
            "csi": {"driver": "d.example.com", "volumeHandle": "vol^1"}}});
        let volume = Volume::read(&volume).unwrap();
        assert!(!volume.shared);
        assert_eq!(volume.unique_name(), "kubernetes.io/csi/d.example.com^vol^1");
        assert_eq!(attachment_of(&volume.unique_name(), "n1"), Some(volume.attachment("n1")));
        // The SHA-256 of "abc".
        assert_eq!(
            attachment_name("a", "b", "c"),
            "csi-ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
        assert_eq!(attachment_of("kubernetes.io/iscsi/x", "n1"), None);
        assert_eq!(Volume::read(&json!({"spec": {"nfs": {}}})), None);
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
