//! Messages of the Container Storage Interface 1.x that an agent sends and reads. Where only one of several fields may be set, they are
//! separate optional fields here, which are encoded in the same way.

use prost::Message;
use skep_pods_plugins::grpc::rpc::{Call, Empty};
use std::collections::BTreeMap;

/// Asks a driver what it calls this node.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct NodeGetInfoRequest {}

impl Call for NodeGetInfoRequest {
    const PATH: &'static str = "/csi.v1.Node/NodeGetInfo";
    type Answer = NodeGetInfoResponse;
}

/// What a driver knows of this node.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeGetInfoResponse {
    /// The driver's name for the node.
    #[prost(string, tag = "1")]
    pub node_id: String,
    /// Maximum number of volumes; 0 for no maximum.
    #[prost(int64, tag = "2")]
    pub max_volumes_per_node: i64,
    /// Where the node is.
    #[prost(message, optional, tag = "3")]
    pub accessible_topology: Option<Topology>,
}

/// A place from which volumes can be reached.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Topology {
    /// Labels.
    #[prost(btree_map = "string, string", tag = "1")]
    pub segments: BTreeMap<String, String>,
}

/// Asks a driver which calls it supports.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct NodeGetCapabilitiesRequest {}

impl Call for NodeGetCapabilitiesRequest {
    const PATH: &'static str = "/csi.v1.Node/NodeGetCapabilities";
    type Answer = NodeGetCapabilitiesResponse;
}

/// The calls that a driver supports.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeGetCapabilitiesResponse {
    /// One for each capability.
    #[prost(message, repeated, tag = "1")]
    pub capabilities: Vec<NodeServiceCapability>,
}

/// A capability of a driver.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct NodeServiceCapability {
    /// The call.
    #[prost(message, optional, tag = "1")]
    pub rpc: Option<Rpc>,
}

/// A call that a driver supports.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Rpc {
    /// One of the constants in [`rpc`].
    #[prost(int32, tag = "1")]
    pub kind: i32,
}

/// Values of [`Rpc::kind`].
pub mod rpc {
    /// `NodeStageVolume` and `NodeUnstageVolume`.
    pub const STAGE_UNSTAGE_VOLUME: i32 = 1;
    /// `NodeGetVolumeStats`.
    pub const GET_VOLUME_STATS: i32 = 2;
    /// `NodeExpandVolume`.
    pub const EXPAND_VOLUME: i32 = 3;
    /// The access modes for one or several writers on one node.
    pub const SINGLE_NODE_MULTI_WRITER: i32 = 5;
    /// The driver gives volumes to a group itself.
    pub const VOLUME_MOUNT_GROUP: i32 = 6;
}

/// How a volume is used.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct VolumeCapability {
    /// Set for a block device.
    #[prost(message, optional, tag = "1")]
    pub block: Option<Empty>,
    /// Set for a file system.
    #[prost(message, optional, tag = "2")]
    pub mount: Option<MountVolume>,
    /// Who uses it.
    #[prost(message, optional, tag = "3")]
    pub access_mode: Option<AccessMode>,
}

/// How a file system is mounted.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct MountVolume {
    /// Its type; empty for the driver's default.
    #[prost(string, tag = "1")]
    pub fs_type: String,
    /// Options for `mount`.
    #[prost(string, repeated, tag = "2")]
    pub mount_flags: Vec<String>,
    /// The group that may read and write it.
    #[prost(string, tag = "3")]
    pub volume_mount_group: String,
}

/// Who uses a volume.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct AccessMode {
    /// One of the constants in [`mode`].
    #[prost(int32, tag = "1")]
    pub mode: i32,
}

/// Values of [`AccessMode::mode`].
pub mod mode {
    /// Unknown.
    pub const UNKNOWN: i32 = 0;
    /// One node, which may write.
    pub const SINGLE_NODE_WRITER: i32 = 1;
    /// Several nodes, which only read.
    pub const MULTI_NODE_READER_ONLY: i32 = 3;
    /// Several nodes, which may write.
    pub const MULTI_NODE_MULTI_WRITER: i32 = 5;
    /// One pod, which may write.
    pub const SINGLE_NODE_SINGLE_WRITER: i32 = 6;
    /// Several pods of one node, which may write.
    pub const SINGLE_NODE_MULTI_WRITER: i32 = 7;
}

/// Makes a volume available to the node.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeStageVolumeRequest {
    /// The volume's handle.
    #[prost(string, tag = "1")]
    pub volume_id: String,
    /// What attaching returned.
    #[prost(btree_map = "string, string", tag = "2")]
    pub publish_context: BTreeMap<String, String>,
    /// The directory for it.
    #[prost(string, tag = "3")]
    pub staging_target_path: String,
    /// How it is used.
    #[prost(message, optional, tag = "4")]
    pub volume_capability: Option<VolumeCapability>,
    /// Secrets.
    #[prost(btree_map = "string, string", tag = "5")]
    pub secrets: BTreeMap<String, String>,
    /// Attributes of the volume.
    #[prost(btree_map = "string, string", tag = "6")]
    pub volume_context: BTreeMap<String, String>,
}

impl Call for NodeStageVolumeRequest {
    const PATH: &'static str = "/csi.v1.Node/NodeStageVolume";
    type Answer = Empty;
}

/// Undoes [`NodeStageVolumeRequest`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeUnstageVolumeRequest {
    /// The volume's handle.
    #[prost(string, tag = "1")]
    pub volume_id: String,
    /// The directory.
    #[prost(string, tag = "2")]
    pub staging_target_path: String,
}

impl Call for NodeUnstageVolumeRequest {
    const PATH: &'static str = "/csi.v1.Node/NodeUnstageVolume";
    type Answer = Empty;
}

/// Makes a volume available to a pod.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodePublishVolumeRequest {
    /// The volume's handle.
    #[prost(string, tag = "1")]
    pub volume_id: String,
    /// What attaching returned.
    #[prost(btree_map = "string, string", tag = "2")]
    pub publish_context: BTreeMap<String, String>,
    /// Where it was staged; empty if the driver does not stage volumes.
    #[prost(string, tag = "3")]
    pub staging_target_path: String,
    /// The directory or device for the pod, which the driver creates.
    #[prost(string, tag = "4")]
    pub target_path: String,
    /// How it is used.
    #[prost(message, optional, tag = "5")]
    pub volume_capability: Option<VolumeCapability>,
    /// Whether the pod may only read it.
    #[prost(bool, tag = "6")]
    pub readonly: bool,
    /// Secrets.
    #[prost(btree_map = "string, string", tag = "7")]
    pub secrets: BTreeMap<String, String>,
    /// Attributes of the volume and of the pod.
    #[prost(btree_map = "string, string", tag = "8")]
    pub volume_context: BTreeMap<String, String>,
}

impl Call for NodePublishVolumeRequest {
    const PATH: &'static str = "/csi.v1.Node/NodePublishVolume";
    type Answer = Empty;
}

/// Undoes [`NodePublishVolumeRequest`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeUnpublishVolumeRequest {
    /// The volume's handle.
    #[prost(string, tag = "1")]
    pub volume_id: String,
    /// The directory or device, which the driver removes.
    #[prost(string, tag = "2")]
    pub target_path: String,
}

impl Call for NodeUnpublishVolumeRequest {
    const PATH: &'static str = "/csi.v1.Node/NodeUnpublishVolume";
    type Answer = Empty;
}

/// Asks how full a volume is.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeGetVolumeStatsRequest {
    /// The volume's handle.
    #[prost(string, tag = "1")]
    pub volume_id: String,
    /// Where a pod has it.
    #[prost(string, tag = "2")]
    pub volume_path: String,
    /// Where it was staged.
    #[prost(string, tag = "3")]
    pub staging_target_path: String,
}

impl Call for NodeGetVolumeStatsRequest {
    const PATH: &'static str = "/csi.v1.Node/NodeGetVolumeStats";
    type Answer = NodeGetVolumeStatsResponse;
}

/// How full a volume is.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeGetVolumeStatsResponse {
    /// One for each unit.
    #[prost(message, repeated, tag = "1")]
    pub usage: Vec<VolumeUsage>,
}

/// Numbers in one unit.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct VolumeUsage {
    /// What can still be used.
    #[prost(int64, tag = "1")]
    pub available: i64,
    /// The volume's size.
    #[prost(int64, tag = "2")]
    pub total: i64,
    /// What is used.
    #[prost(int64, tag = "3")]
    pub used: i64,
    /// One of the constants in [`mod@unit`].
    #[prost(int32, tag = "4")]
    pub unit: i32,
}

/// Values of [`VolumeUsage::unit`].
pub mod unit {
    /// Bytes.
    pub const BYTES: i32 = 1;
    /// Inodes.
    pub const INODES: i32 = 2;
}

/// Enlarges the file system of a volume that has grown.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NodeExpandVolumeRequest {
    /// The volume's handle.
    #[prost(string, tag = "1")]
    pub volume_id: String,
    /// Where a pod has it.
    #[prost(string, tag = "2")]
    pub volume_path: String,
    /// The new size.
    #[prost(message, optional, tag = "3")]
    pub capacity_range: Option<CapacityRange>,
    /// Where it was staged.
    #[prost(string, tag = "4")]
    pub staging_target_path: String,
    /// How it is used.
    #[prost(message, optional, tag = "5")]
    pub volume_capability: Option<VolumeCapability>,
    /// Secrets.
    #[prost(btree_map = "string, string", tag = "6")]
    pub secrets: BTreeMap<String, String>,
}

impl Call for NodeExpandVolumeRequest {
    const PATH: &'static str = "/csi.v1.Node/NodeExpandVolume";
    type Answer = NodeExpandVolumeResponse;
}

/// The size after an expansion.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct NodeExpandVolumeResponse {
    /// Bytes; 0 if unknown.
    #[prost(int64, tag = "1")]
    pub capacity_bytes: i64,
}

/// A size.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct CapacityRange {
    /// Minimum in bytes.
    #[prost(int64, tag = "1")]
    pub required_bytes: i64,
    /// Maximum in bytes; 0 for none.
    #[prost(int64, tag = "2")]
    pub limit_bytes: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_have_the_numbers_of_the_specification() {
        let capability = VolumeCapability {
            mount: Some(MountVolume { volume_mount_group: "7".into(), ..MountVolume::default() }),
            access_mode: Some(AccessMode { mode: mode::SINGLE_NODE_MULTI_WRITER }),
            ..VolumeCapability::default()
        };
        assert_eq!(capability.encode_to_vec(), b"\x12\x03\x1a\x017\x1a\x02\x08\x07");
        let publish = NodePublishVolumeRequest {
            volume_id: "v".into(),
            staging_target_path: "s".into(),
            target_path: "t".into(),
            readonly: true,
            volume_context: [("k".to_owned(), "x".to_owned())].into(),
            ..NodePublishVolumeRequest::default()
        };
        assert_eq!(publish.encode_to_vec(), b"\x0a\x01v\x1a\x01s\x22\x01t\x30\x01\x42\x06\x0a\x01k\x12\x01x");
        let answer = NodeGetCapabilitiesResponse::decode(&b"\x0a\x04\x0a\x02\x08\x01"[..]).unwrap();
        assert_eq!(answer.capabilities[0].rpc, Some(Rpc { kind: rpc::STAGE_UNSTAGE_VOLUME }));
    }
}
