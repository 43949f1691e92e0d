//! PersistentVolumes, their claims, classes, drivers and attachments.

use crate::{Decoded, Metadata, Text};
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
        provisioner: Text = "provisioner",
        volume_binding_mode: Text = "volumeBindingMode",
    }

    /// A CSIDriver.
    pub struct CsiDriver: View {
        spec: CsiDriverSpec = "spec",
    }

    /// The spec of a CSIDriver.
    pub struct CsiDriverSpec {
        /// True if it is missing.
        attach_required: Option<bool> = "attachRequired",
        storage_capacity: bool = "storageCapacity",
        /// Whether pods with its volumes need a node on which it runs.
        is_needed_on_node: bool = "preventPodSchedulingIfMissing",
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
