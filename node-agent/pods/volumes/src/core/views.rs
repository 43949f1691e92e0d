//! What a node reads of claims and attachments. It needs more fields than the shared views, which servers keep in memory.

use skep_views::{Condition, ObjectMeta, Text, TextMap, VolumePhase, views};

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
}
