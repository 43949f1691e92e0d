//! PersistentVolumes, their claims, classes, drivers and attachments.

use crate::accounts::WantedToken;
use crate::pod::FieldRequirement;
use crate::{Decoded, Metadata, Text, TextMap};
use serde_json::Value;
use skep_object::Quantity;
use skep_object::volume::CLASS_ANNOTATION;

/// A PersistentVolume with its view.
pub type VolumeObject = Decoded<PersistentVolume>;

/// A PersistentVolumeClaim with its view.
pub type ClaimObject = Decoded<PersistentVolumeClaim>;

strings! {
    /// The phase of a volume or of a claim.
    pub enum VolumePhase { Pending, Available, Bound, Released, Failed, Lost }
}

views! {
    /// A PersistentVolume.
    pub struct PersistentVolume: View {
        metadata: Metadata = "metadata",
        spec: VolumeSpec = "spec",
        phase: VolumePhase = "status" / "phase",
    }

    /// The spec of a PersistentVolume.
    pub struct VolumeSpec {
        access_modes: Box<[Text]> = "accessModes",
        claim_ref: Option<ClaimReference> = "claimRef",
        csi: Option<CsiSource> = "csi",
        reclaim_policy: Text = "persistentVolumeReclaimPolicy",
        storage_class_name: Text = "storageClassName",
        volume_attributes_class_name: Text = "volumeAttributesClassName",
        volume_mode: Text = "volumeMode",
    }

    /// The claim that a volume is bound to or reserved for.
    pub struct ClaimReference {
        namespace: Text = "namespace",
        name: Text = "name",
        /// Empty while the volume is only reserved.
        uid: Text = "uid",
    }

    /// The storage behind a CSI volume.
    pub struct CsiSource {
        driver: Option<Text> = "driver",
        volume_handle: Text = "volumeHandle",
    }

    /// A PersistentVolumeClaim.
    pub struct PersistentVolumeClaim: View {
        metadata: Metadata = "metadata",
        spec: ClaimSpec = "spec",
        status: ClaimStatus = "status",
    }

    /// The spec of a PersistentVolumeClaim.
    pub struct ClaimSpec {
        requested: Option<Quantity> = "resources" / "requests" / "storage",
        storage_class_name: Text = "storageClassName",
        volume_attributes_class_name: Text = "volumeAttributesClassName",
        volume_mode: Text = "volumeMode",
        volume_name: Text = "volumeName",
    }

    /// The status of a PersistentVolumeClaim.
    pub struct ClaimStatus {
        phase: VolumePhase = "phase",
        capacity: Option<Quantity> = "capacity" / "storage",
        current_attributes_class: Text = "currentVolumeAttributesClassName",
        target_attributes_class: Text = "modifyVolumeStatus" / "targetVolumeAttributesClassName",
    }

    /// A StorageClass.
    pub struct StorageClass: View {
        name: Text = "metadata" / "name",
        provisioner: Text = "provisioner",
        volume_binding_mode: Text = "volumeBindingMode",
        parameters: TextMap = "parameters",
        reclaim_policy: Text = "reclaimPolicy",
        mount_options: Option<Box<[Text]>> = "mountOptions",
        allows_growth: Option<bool> = "allowVolumeExpansion",
        topologies: Box<[Topology]> = "allowedTopologies",
    }

    /// Nodes for which a StorageClass can provision volumes.
    pub struct Topology {
        /// They have no operator.
        expressions: Box<[FieldRequirement]> = "matchLabelExpressions",
    }

    /// A CSIStorageCapacity.
    pub struct StorageCapacity: View {
        name: String = "metadata" / "name",
        class: String = "storageClassName",
        capacity: Option<Quantity> = "capacity",
        maximum: Option<Quantity> = "maximumVolumeSize",
        nodes: Value = "nodeTopology",
    }

    /// A CSIDriver.
    pub struct CsiDriver: View {
        spec: CsiDriverSpec = "spec",
    }

    /// The spec of a CSIDriver.
    pub struct CsiDriverSpec {
        attach_required: Option<bool> = "attachRequired",
        storage_capacity: bool = "storageCapacity",
        /// Whether pods with its volumes need a node on which it runs.
        is_needed_on_node: bool = "preventPodSchedulingIfMissing",
        /// Whose group volumes get: `File`, `None`, or by default `ReadWriteOnceWithFSType`.
        group_policy: Text = "fsGroupPolicy",
        /// How often it is asked again for its maximum number of volumes on a node; `None` for never.
        limit_seconds: Option<u64> = "nodeAllocatableUpdatePeriodSeconds",
        wants_pod: bool = "podInfoOnMount",
        republishes: bool = "requiresRepublish",
        has_secret_tokens: bool = "serviceAccountTokenInSecrets",
        tokens: Box<[WantedToken]> = "tokenRequests",
        modes: Box<[String]> = "volumeLifecycleModes",
    }

    /// A CSINode.
    pub struct CsiNode: View {
        metadata: CsiNodeMeta = "metadata",
        /// Each is a [`DriverEntry`]. They stay trees, since they are written back.
        drivers: Box<[Value]> = "spec" / "drivers",
    }

    /// The metadata of a CSINode.
    pub struct CsiNodeMeta {
        /// Only in a tree, as in [`ObjectMeta`](crate::ObjectMeta).
        resource_version: Text = "resourceVersion",
        /// They stay trees, since all their fields are compared.
        owners: Box<[Value]> = "ownerReferences",
    }

    /// The entry of a driver in a CSINode.
    pub struct DriverEntry {
        name: Text = "name",
        node_id: Text = "nodeID",
        topology_keys: Box<[Text]> = "topologyKeys",
        limit: Option<i64> = "allocatable" / "count",
    }

    /// A VolumeAttachment.
    pub struct VolumeAttachment: View {
        spec: AttachmentSpec = "spec",
        status: AttachmentStatus = "status",
    }

    /// The spec of a VolumeAttachment.
    pub struct AttachmentSpec {
        attacher: Text = "attacher",
        node_name: Text = "nodeName",
        volume_name: Text = "source" / "persistentVolumeName",
    }

    /// The status of a VolumeAttachment.
    pub struct AttachmentStatus {
        attached: bool = "attached",
        attach_error: Text = "attachError" / "message",
    }
}

/// The deprecated annotation takes precedence over the field.
fn class<'a>(metadata: &'a Metadata, field: &'a str) -> &'a str {
    metadata.annotation(CLASS_ANNOTATION).unwrap_or(field)
}

fn mode(field: &str) -> &str {
    if field.is_empty() { "Filesystem" } else { field }
}

impl PersistentVolume {
    /// The name of the StorageClass; empty if there is none.
    pub fn class(&self) -> &str {
        class(&self.metadata, &self.spec.storage_class_name)
    }

    /// `Filesystem` or `Block`.
    pub fn mode(&self) -> &str {
        mode(&self.spec.volume_mode)
    }

    /// Namespace, name and uid of the claim; empty where they are missing.
    pub fn claim(&self) -> (&str, &str, &str) {
        self.spec.claim_ref.as_ref().map_or(("", "", ""), |claim| (&claim.namespace, &claim.name, &claim.uid))
    }
}

impl PersistentVolumeClaim {
    /// The name of the StorageClass; empty if there is none.
    pub fn class(&self) -> &str {
        class(&self.metadata, &self.spec.storage_class_name)
    }

    /// `Filesystem` or `Block`.
    pub fn mode(&self) -> &str {
        mode(&self.spec.volume_mode)
    }
}

impl StorageClass {
    /// Whether claims are bound only when their first pod has a node.
    pub fn waits_for_consumer(&self) -> bool {
        self.volume_binding_mode == "WaitForFirstConsumer"
    }
}

impl CsiDriverSpec {
    /// Whether volumes are attached to the node before they are mounted, which is the default.
    pub fn attaches(&self) -> bool {
        self.attach_required != Some(false)
    }
}

impl StorageCapacity {
    /// The size of the largest volume that can be provisioned. As upstream, the maximum size of a volume takes precedence over the
    /// total capacity.
    pub fn largest_volume(&self) -> Option<Quantity> {
        self.maximum.or(self.capacity)
    }
}
