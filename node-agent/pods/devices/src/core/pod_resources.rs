//! Messages of the pod resources API, `v1` of `k8s.io/kubelet/pkg/apis/podresources`, and their contents.

use super::alignment::{NodeMask, node_bit, nodes};
use super::assignment::{Assignment, Inventory, PodAssignments};
use super::device_claims::{ClaimUse, ClaimsRecord};
use super::device_plugin::{CdiDevice, NumaNode, TopologyInfo};
use super::dra_plugin::ClaimedDevice;
use super::memory::MemoryTable;
use k8s_openapi::api::core::v1::{Container, Pod};
use skep_pods_host::machine::cpu_set::CpuSet;
use skep_pods_lifecycle::pod::rules::is_sidecar;
use skep_pods_lifecycle::pod::sandbox::{PodId, id};
use skep_pods_plugins::grpc::rpc::Call;

/// A method of the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// Lists all pods.
    List,
    /// Finds one pod.
    Get,
    /// Lists what containers can get at all.
    Allocatable,
}

impl Method {
    /// The method with this path. Many exporters of GPU metrics list the pods by version `v1alpha1`, whose messages have a part of the
    /// fields of `v1`.
    pub fn of(path: &str) -> Option<Self> {
        match path {
            ListPodResourcesRequest::PATH | "/v1alpha1.PodResourcesLister/List" => Some(Self::List),
            GetPodResourcesRequest::PATH => Some(Self::Get),
            AllocatableResourcesRequest::PATH => Some(Self::Allocatable),
            _ => None,
        }
    }
}

/// Asks for all pods.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct ListPodResourcesRequest {}

impl Call for ListPodResourcesRequest {
    const PATH: &'static str = "/v1.PodResourcesLister/List";
    type Answer = ListPodResourcesResponse;
}

/// All pods.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ListPodResourcesResponse {
    /// The pods.
    #[prost(message, repeated, tag = "1")]
    pub pod_resources: Vec<PodResources>,
}

/// Asks for one pod.
#[derive(Clone, PartialEq, prost::Message)]
pub struct GetPodResourcesRequest {
    /// Name of the pod.
    #[prost(string, tag = "1")]
    pub pod_name: String,
    /// Its namespace.
    #[prost(string, tag = "2")]
    pub pod_namespace: String,
}

impl Call for GetPodResourcesRequest {
    const PATH: &'static str = "/v1.PodResourcesLister/Get";
    type Answer = GetPodResourcesResponse;
}

/// One pod.
#[derive(Clone, PartialEq, prost::Message)]
pub struct GetPodResourcesResponse {
    /// The pod.
    #[prost(message, optional, tag = "1")]
    pub pod_resources: Option<PodResources>,
}

/// Asks for what containers can get at all.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct AllocatableResourcesRequest {}

impl Call for AllocatableResourcesRequest {
    const PATH: &'static str = "/v1.PodResourcesLister/GetAllocatableResources";
    type Answer = AllocatableResourcesResponse;
}

/// What containers can get at all.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AllocatableResourcesResponse {
    /// Healthy devices.
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<ContainerDevices>,
    /// CPUs that containers can have for themselves.
    #[prost(int64, repeated, tag = "2")]
    pub cpu_ids: Vec<i64>,
    /// Memory of NUMA nodes that containers can have for themselves.
    #[prost(message, repeated, tag = "3")]
    pub memory: Vec<ContainerMemory>,
}

/// What the containers of a pod have for themselves.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PodResources {
    /// Name of the pod.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its namespace.
    #[prost(string, tag = "2")]
    pub namespace: String,
    /// Its containers.
    #[prost(message, repeated, tag = "3")]
    pub containers: Vec<ContainerResources>,
}

/// What a container has for itself.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ContainerResources {
    /// Name of the container.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its devices.
    #[prost(message, repeated, tag = "2")]
    pub devices: Vec<ContainerDevices>,
    /// Its CPUs.
    #[prost(int64, repeated, tag = "3")]
    pub cpu_ids: Vec<i64>,
    /// Its memory, if that comes from certain NUMA nodes.
    #[prost(message, repeated, tag = "4")]
    pub memory: Vec<ContainerMemory>,
    /// Its devices of ResourceClaims.
    #[prost(message, repeated, tag = "5")]
    pub dynamic_resources: Vec<DynamicResource>,
}

/// Memory of one type.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ContainerMemory {
    /// `memory`, or huge pages such as `hugepages-2Mi`.
    #[prost(string, tag = "1")]
    pub memory_type: String,
    /// Number of bytes.
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// The NUMA nodes that have it.
    #[prost(message, optional, tag = "3")]
    pub topology: Option<TopologyInfo>,
}

/// Devices of one ResourceClaim.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DynamicResource {
    /// Name of the claim.
    #[prost(string, tag = "2")]
    pub claim_name: String,
    /// Its namespace.
    #[prost(string, tag = "3")]
    pub claim_namespace: String,
    /// Its devices.
    #[prost(message, repeated, tag = "4")]
    pub claim_resources: Vec<ClaimResource>,
}

/// A device of a ResourceClaim.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ClaimResource {
    /// Names of the Container Device Interface.
    #[prost(message, repeated, tag = "1")]
    pub cdi_devices: Vec<CdiDevice>,
    /// The driver.
    #[prost(string, tag = "2")]
    pub driver_name: String,
    /// Pool of the device.
    #[prost(string, tag = "3")]
    pub pool_name: String,
    /// Its name in the pool.
    #[prost(string, tag = "4")]
    pub device_name: String,
    /// Which share of the device it is, if several claims use it.
    #[prost(string, optional, tag = "5")]
    pub share_id: Option<String>,
}

/// Devices of one resource.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ContainerDevices {
    /// The resource.
    #[prost(string, tag = "1")]
    pub resource_name: String,
    /// Ids of the devices.
    #[prost(string, repeated, tag = "2")]
    pub device_ids: Vec<String>,
    /// Where they are, if known.
    #[prost(message, optional, tag = "3")]
    pub topology: Option<TopologyInfo>,
}

fn numbers(cpus: &CpuSet) -> Vec<i64> {
    cpus.numbers().map(i64::from).collect()
}

fn topology(mask: NodeMask) -> Option<TopologyInfo> {
    let nodes: Vec<NumaNode> = nodes(mask).map(|node| NumaNode { id: i64::from(node) }).collect();
    (!nodes.is_empty()).then_some(TopologyInfo { nodes })
}

/// One entry for each device, since devices of a resource can be on different NUMA nodes.
fn device(resource: &str, device: &str, mask: NodeMask) -> ContainerDevices {
    ContainerDevices {
        resource_name: resource.to_owned(),
        device_ids: vec![device.to_owned()],
        topology: topology(mask),
    }
}

fn memory(kind: &str, size: u64, mask: NodeMask) -> ContainerMemory {
    ContainerMemory { memory_type: kind.to_owned(), size, topology: topology(mask) }
}

fn devices(assigned: &Assignment, inventory: &Inventory) -> Vec<ContainerDevices> {
    let all = assigned.devices.iter().flat_map(|(resource, devices)| {
        let known = inventory.devices.get(resource);
        devices.ids.iter().map(move |id| {
            let mask = known.and_then(|known| known.get(id)).map_or(0, |device| device.nodes);
            device(resource, id, mask)
        })
    });
    all.collect()
}

fn claimed(used: ClaimUse<'_>) -> DynamicResource {
    let device = |(driver, device): (&str, &ClaimedDevice)| ClaimResource {
        cdi_devices: device.cdi_devices.iter().map(|name| CdiDevice { name: name.clone() }).collect(),
        driver_name: driver.to_owned(),
        pool_name: device.pool.clone(),
        device_name: device.device.clone(),
        share_id: device.share_id.clone(),
    };
    DynamicResource {
        claim_name: used.claim.name.clone(),
        claim_namespace: used.claim.namespace.clone(),
        claim_resources: used.devices.into_iter().map(device).collect(),
    }
}

/// What a pod has; init containers that end are left out.
pub fn of_pod(
    pod: &Pod,
    assigned: &PodAssignments,
    inventory: &Inventory,
    claims: &ClaimsRecord,
) -> PodResources {
    let PodId { namespace, name, .. } = id(pod);
    let spec = pod.spec.iter();
    let containers = spec.flat_map(|spec| {
        spec.init_containers.iter().flatten().filter(|c| is_sidecar(c)).chain(&spec.containers)
    });
    let none = Assignment::default();
    let container = |c: &Container| {
        let assigned = assigned.get(&c.name).unwrap_or(&none);
        let own = &assigned.memory;
        ContainerResources {
            name: c.name.clone(),
            devices: devices(assigned, inventory),
            cpu_ids: numbers(&assigned.cpus),
            memory: own.sizes.iter().map(|(kind, size)| memory(kind, *size, own.nodes)).collect(),
            dynamic_resources: claims.uses(pod, c).into_iter().map(claimed).collect(),
        }
    };
    PodResources {
        name: name.to_owned(),
        namespace: namespace.to_owned(),
        containers: containers.map(container).collect(),
    }
}

/// What containers can get at all.
pub fn allocatable(inventory: &Inventory) -> AllocatableResourcesResponse {
    let healthy = inventory.devices.iter().flat_map(|(resource, devices)| {
        let healthy = devices.iter().filter(|(_, found)| found.healthy);
        healthy.map(move |(id, found)| device(resource, id, found.nodes))
    });
    let blocks = inventory.memory.iter().flat_map(MemoryTable::blocks);
    AllocatableResourcesResponse {
        devices: healthy.collect(),
        cpu_ids: numbers(&inventory.assignable()),
        memory: blocks.map(|(node, kind, size)| memory(kind, size, node_bit(node))).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::assignment::AssignedDevices;
    use super::super::device_claims::PreparedClaim;
    use super::super::devices::Device;
    use super::super::memory::{AssignedMemory, ReservedMemory, Sizes};
    use super::*;
    use serde_json::json;
    use std::collections::BTreeMap;

    #[test]
    fn pods_are_listed_in_both_versions() {
        let of = |method: &str| Method::of(&format!("/{method}"));
        for version in ["v1", "v1alpha1"] {
            assert_eq!(of(&format!("{version}.PodResourcesLister/List")), Some(Method::List));
        }
        assert_eq!(of("v1.PodResourcesLister/Get"), Some(Method::Get));
        assert_eq!(of("v1.PodResourcesLister/GetAllocatableResources"), Some(Method::Allocatable));
        assert_eq!(of("v1alpha1.PodResourcesLister/Get"), None);
    }

    #[test]
    fn devices_processors_and_memory_are_listed_by_container() {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"name": "p", "namespace": "d", "uid": "u"},
            "spec": {
                "initContainers": [{"name": "init"}],
                "containers": [{"name": "a"}, {"name": "b", "resources": {"claims": [{"name": "gpu"}]}}],
                "resourceClaims": [{"name": "gpu", "resourceClaimName": "c"}],
            },
        }))
        .unwrap();
        let known = [("0", true, 0b10), ("1", false, 0)];
        let known = known.map(|(id, healthy, nodes)| (id.to_owned(), Device { healthy, nodes }));
        let sizes = |size: u64| Sizes::from([("memory".to_owned(), size)]);
        let machine = BTreeMap::from([(0, sizes(7)), (1, sizes(8))]);
        let inventory = Inventory {
            devices: BTreeMap::from([("x.y/gpu".to_owned(), BTreeMap::from(known))]),
            memory: MemoryTable::new(machine, &ReservedMemory::default()).ok(),
            ..Inventory::default()
        };
        let ids = vec!["0".to_owned(), "1".to_owned()];
        let gpus = AssignedDevices { ids, ..AssignedDevices::default() };
        let assigned = Assignment {
            cpus: "2-3".parse().unwrap(),
            devices: BTreeMap::from([("x.y/gpu".to_owned(), gpus)]),
            memory: AssignedMemory { nodes: 0b11, sizes: sizes(9) },
        };
        let mut claims = ClaimsRecord::default();
        let claim = PreparedClaim { name: "c".into(), namespace: "d".into(), ..PreparedClaim::default() };
        claims.join("1", &claim, "u");
        let device = ClaimedDevice {
            pool: "p".into(),
            cdi_devices: vec!["v/g=0".into()],
            share_id: Some("s".into()),
            ..ClaimedDevice::default()
        };
        claims.complete("1", [("driver".to_owned(), vec![device])].into());
        let assigned = PodAssignments::from([("a".to_owned(), assigned)]);
        let found = of_pod(&pod, &assigned, &inventory, &claims);
        assert!(found.containers[0].dynamic_resources.is_empty());
        let claimed = &found.containers[1].dynamic_resources[0];
        assert_eq!((claimed.claim_name.as_str(), claimed.claim_namespace.as_str()), ("c", "d"));
        let device = &claimed.claim_resources[0];
        assert_eq!((device.driver_name.as_str(), device.cdi_devices[0].name.as_str()), ("driver", "v/g=0"));
        assert_eq!(device.share_id.as_deref(), Some("s"));
        let names: Vec<&str> = found.containers.iter().map(|c| c.name.as_str()).collect();
        assert_eq!(names, ["a", "b"]);
        assert_eq!((&found.containers[0].cpu_ids, &found.containers[1].cpu_ids), (&vec![2, 3], &Vec::new()));
        let places: Vec<_> = found.containers[0].devices.iter().map(|one| &one.topology).collect();
        assert_eq!(places, [&Some(TopologyInfo { nodes: vec![NumaNode { id: 1 }] }), &None]);
        assert_eq!(found.containers[0].memory, [memory("memory", 9, 0b11)]);
        let allocatable = allocatable(&inventory);
        assert_eq!(allocatable.devices.len(), 1, "one is unhealthy");
        assert_eq!(allocatable.memory, [memory("memory", 7, 0b01), memory("memory", 8, 0b10)]);
    }
}
