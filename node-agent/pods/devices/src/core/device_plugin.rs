//! Messages of the device plugin API, `v1beta1` of `k8s.io/kubelet/pkg/apis/deviceplugin`.

use serde::{Deserialize, Serialize};
use skep_pods_plugins::grpc::rpc::{Call, Empty};
use std::collections::BTreeMap;

/// Version of the API.
pub const VERSION: &str = "v1beta1";
/// Health of a device that can be used.
pub const HEALTHY: &str = "Healthy";

/// Asks a plugin which further methods it wants to be called.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct OptionsRequest {}

impl Call for OptionsRequest {
    const PATH: &'static str = "/v1beta1.DevicePlugin/GetDevicePluginOptions";
    type Answer = DevicePluginOptions;
}

/// Methods that a plugin wants to be called.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct DevicePluginOptions {
    /// Call `PreStartContainer`.
    #[prost(bool, tag = "1")]
    pub pre_start_required: bool,
    /// Call `GetPreferredAllocation`.
    #[prost(bool, tag = "2")]
    pub get_preferred_allocation_available: bool,
}

/// Announces the resource of a plugin to the agent.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RegisterRequest {
    /// Version of the API that the plugin uses.
    #[prost(string, tag = "1")]
    pub version: String,
    /// Name of the plugin's socket, which is beside the agent's.
    #[prost(string, tag = "2")]
    pub endpoint: String,
    /// The resource, such as `example.com/gpu`.
    #[prost(string, tag = "3")]
    pub resource_name: String,
    /// Further methods of the plugin.
    #[prost(message, optional, tag = "4")]
    pub options: Option<DevicePluginOptions>,
}

impl Call for RegisterRequest {
    const PATH: &'static str = "/v1beta1.Registration/Register";
    type Answer = Empty;
}

/// Asks a plugin for its devices. It answers by a stream, with a list after each change.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct ListAndWatchRequest {}

impl Call for ListAndWatchRequest {
    const PATH: &'static str = "/v1beta1.DevicePlugin/ListAndWatch";
    type Answer = ListAndWatchResponse;
}

/// All devices of a plugin.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ListAndWatchResponse {
    /// The devices.
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<Device>,
}

/// A device.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Device {
    /// Its id.
    #[prost(string, tag = "1")]
    pub id: String,
    /// `Healthy` or `Unhealthy`.
    #[prost(string, tag = "2")]
    pub health: String,
    /// Where it is, if the plugin knows.
    #[prost(message, optional, tag = "3")]
    pub topology: Option<TopologyInfo>,
}

/// Place of a device.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TopologyInfo {
    /// Its NUMA nodes.
    #[prost(message, repeated, tag = "1")]
    pub nodes: Vec<NumaNode>,
}

/// A NUMA node.
#[derive(Clone, PartialEq, prost::Message)]
pub struct NumaNode {
    /// Its number.
    #[prost(int64, tag = "1")]
    pub id: i64,
}

/// Asks a plugin which of the free devices it would choose.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PreferredAllocationRequest {
    /// One for each container.
    #[prost(message, repeated, tag = "1")]
    pub container_requests: Vec<ContainerPreferredAllocationRequest>,
}

impl Call for PreferredAllocationRequest {
    const PATH: &'static str = "/v1beta1.DevicePlugin/GetPreferredAllocation";
    type Answer = PreferredAllocationResponse;
}

/// Devices from which a plugin chooses for a container.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ContainerPreferredAllocationRequest {
    /// All candidates.
    #[prost(string, repeated, tag = "1")]
    pub available_device_ids: Vec<String>,
    /// Those that the choice must include.
    #[prost(string, repeated, tag = "2")]
    pub must_include_device_ids: Vec<String>,
    /// Number of devices to choose.
    #[prost(int32, tag = "3")]
    pub allocation_size: i32,
}

/// The devices that a plugin would choose.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PreferredAllocationResponse {
    /// One for each container.
    #[prost(message, repeated, tag = "1")]
    pub container_responses: Vec<DeviceIds>,
}

/// Ids of devices.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DeviceIds {
    /// The ids.
    #[prost(string, repeated, tag = "1")]
    pub ids: Vec<String>,
}

/// Lets a plugin prepare devices before each start of a container.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PreStartContainerRequest {
    /// Ids of the devices.
    #[prost(string, repeated, tag = "1")]
    pub ids: Vec<String>,
}

impl Call for PreStartContainerRequest {
    const PATH: &'static str = "/v1beta1.DevicePlugin/PreStartContainer";
    type Answer = Empty;
}

/// Asks a plugin what containers need to use devices.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AllocateRequest {
    /// One for each container.
    #[prost(message, repeated, tag = "1")]
    pub container_requests: Vec<DeviceIds>,
}

impl Call for AllocateRequest {
    const PATH: &'static str = "/v1beta1.DevicePlugin/Allocate";
    type Answer = AllocateResponse;
}

/// What containers need to use their devices.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AllocateResponse {
    /// One for each container.
    #[prost(message, repeated, tag = "1")]
    pub container_responses: Vec<ContainerAllocateResponse>,
}

/// What a container needs to use its devices.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerAllocateResponse {
    /// Environment variables.
    #[prost(btree_map = "string, string", tag = "1")]
    pub envs: BTreeMap<String, String>,
    /// Files and directories of the host.
    #[prost(message, repeated, tag = "2")]
    pub mounts: Vec<Mount>,
    /// Device files of the host.
    #[prost(message, repeated, tag = "3")]
    pub devices: Vec<DeviceSpec>,
    /// Annotations for the container runtime.
    #[prost(btree_map = "string, string", tag = "4")]
    pub annotations: BTreeMap<String, String>,
    /// Devices of the Container Device Interface.
    #[prost(message, repeated, tag = "5")]
    pub cdi_devices: Vec<CdiDevice>,
}

/// A file or directory of the host.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
pub struct Mount {
    /// Path in the container.
    #[prost(string, tag = "1")]
    pub container_path: String,
    /// Path on the host.
    #[prost(string, tag = "2")]
    pub host_path: String,
    /// Whether the container cannot write to it.
    #[prost(bool, tag = "3")]
    pub read_only: bool,
}

/// A device file of the host.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
pub struct DeviceSpec {
    /// Path in the container.
    #[prost(string, tag = "1")]
    pub container_path: String,
    /// Path on the host.
    #[prost(string, tag = "2")]
    pub host_path: String,
    /// Permissions: `r`, `w` and `m` for creating device files.
    #[prost(string, tag = "3")]
    pub permissions: String,
}

/// A device of the Container Device Interface.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
pub struct CdiDevice {
    /// Its full name, such as `vendor.com/gpu=0`.
    #[prost(string, tag = "1")]
    pub name: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;

    #[test]
    fn messages_have_the_field_numbers_of_the_api() {
        // Each field is its number and type, its length, and its value.
        let request = b"\x0a\x07v1beta1\x12\x06a.sock\x1a\x05x.y/z\x22\x02\x08\x01";
        let request = RegisterRequest::decode(&request[..]).unwrap();
        assert_eq!((request.version.as_str(), request.endpoint.as_str()), (VERSION, "a.sock"));
        assert_eq!(request.resource_name, "x.y/z");
        assert!(request.options.is_some_and(|options| options.pre_start_required));

        let response = b"\x0a\x12\x0a\x01a\x12\x07Healthy\x1a\x04\x0a\x02\x08\x01";
        let response = ListAndWatchResponse::decode(&response[..]).unwrap();
        assert_eq!((response.devices[0].id.as_str(), response.devices[0].health.as_str()), ("a", HEALTHY));
        assert_eq!(response.devices[0].topology.as_ref().map(|place| place.nodes[0].id), Some(1));

        let response = b"\x0a\x06\x0a\x01K\x12\x01V\x12\x04\x0a\x02/m\x1a\x04\x1a\x02rw*\x05\x0a\x03a=b";
        let response = ContainerAllocateResponse::decode(&response[..]).unwrap();
        assert_eq!(response.envs["K"], "V");
        assert_eq!(response.mounts[0].container_path, "/m");
        assert_eq!(response.devices[0].permissions, "rw");
        assert_eq!(response.cdi_devices[0].name, "a=b");
    }
}
