//! What a node reads of claims, volumes, drivers and attachments. It needs more fields than the shared views, which servers keep in memory.

use serde_json::Value;
use skep_views::{Condition, ObjectMeta, Reference, Text, TextMap, VolumePhase, views};

views! {
    /// A PersistentVolumeClaim.
    pub struct Claim: View {
        metadata: ObjectMeta = "metadata",
        spec: ClaimSpec = "spec",
        status: ClaimStatus = "status",
    }

    /// The spec of a PersistentVolumeClaim.
    pub struct ClaimSpec {
        access_modes: Box<[Text]> = "accessModes",
        requested: Text = "resources" / "requests" / "storage",
        volume_name: Text = "volumeName",
    }

    /// The status of a PersistentVolumeClaim.
    pub struct ClaimStatus {
        phase: VolumePhase = "phase",
        capacity: Text = "capacity" / "storage",
        resize_state: Text = "allocatedResourceStatuses" / "storage",
        conditions: Box<[Condition]> = "conditions",
    }

    /// A PersistentVolume.
    pub struct VolumeDetails {
        metadata: ObjectMeta = "metadata",
        spec: VolumeSpec = "spec",
    }

    /// The spec of a PersistentVolume.
    pub struct VolumeSpec {
        access_modes: Box<[String]> = "accessModes",
        capacity: String = "capacity" / "storage",
        claim: Option<Reference> = "claimRef",
        mount_options: Box<[String]> = "mountOptions",
        volume_mode: Text = "volumeMode",
        csi: Option<CsiSpec> = "csi",
        host_path: Option<PathSpec> = "hostPath",
        local: Option<PathSpec> = "local",
        nfs: Option<PathSpec> = "nfs",
    }

    /// A source that has a path. Each type of source has only some of the other fields.
    pub struct PathSpec {
        path: String = "path",
        fs_type: Option<String> = "fsType",
        kind: String = "type",
        server: String = "server",
        read_only: bool = "readOnly",
    }

    /// The source of a CSI volume.
    pub struct CsiSpec {
        driver: String = "driver",
        handle: String = "volumeHandle",
        fs_type: String = "fsType",
        attributes: TextMap = "volumeAttributes",
        stage_secret: Reference = "nodeStageSecretRef",
        publish_secret: Reference = "nodePublishSecretRef",
        expand_secret: Reference = "nodeExpandSecretRef",
    }

    /// A CSIDriver.
    pub struct DriverDetails: View {
        spec: DriverSpec = "spec",
    }

    /// The spec of a CSIDriver.
    pub struct DriverSpec {
        attaches: Option<bool> = "attachRequired",
        group_policy: Option<String> = "fsGroupPolicy",
        limit_seconds: Option<u64> = "nodeAllocatableUpdatePeriodSeconds",
        wants_pod: bool = "podInfoOnMount",
        republishes: bool = "requiresRepublish",
        has_secret_tokens: bool = "serviceAccountTokenInSecrets",
        tokens: Box<[TokenRequest]> = "tokenRequests",
        modes: Box<[String]> = "volumeLifecycleModes",
    }

    /// A token that a driver gets.
    pub struct TokenRequest {
        audience: String = "audience",
        seconds: Option<i64> = "expirationSeconds",
    }

    /// A VolumeAttachment.
    pub struct Attachment: View {
        deletion_timestamp: Text = "metadata" / "deletionTimestamp",
        status: AttachmentStatus = "status",
    }

    /// The status of a VolumeAttachment.
    pub struct AttachmentStatus {
        attached: bool = "attached",
        error: AttachError = "attachError",
        metadata: TextMap = "attachmentMetadata",
    }

    /// Why a volume is not attached.
    pub struct AttachError {
        message: Text = "message",
        code: Option<i32> = "errorCode",
    }

    /// The volumes in the status of a Node.
    pub struct NodeVolumes: View {
        status: VolumeLists = "status",
    }

    /// The volumes that are attached to a node, and those that it uses.
    pub struct VolumeLists {
        attached: Box<[Reference]> = "volumesAttached",
        in_use: Box<[String]> = "volumesInUse",
    }

    /// A CSINode.
    pub struct CsiNode {
        metadata: CsiNodeMeta = "metadata",
        /// The entries stay trees, since they are written back.
        drivers: Box<[Value]> = "spec" / "drivers",
    }

    /// The metadata of a CSINode.
    pub struct CsiNodeMeta {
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
}
