//! Nodes and their leases.

use crate::decode::{Field, Mode, elements};
use crate::{ConditionStatus, Decoded, Metadata, Present, Text};
use serde::de::{MapAccess, SeqAccess};
use serde_json::Value;
use skep_object::node_addresses;
use skep_object::scheduling::{Quantities, quantities};
use skep_object::taint::Taint;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;

/// A node with its view.
pub type NodeObject = Decoded<Node>;

views! {
    /// A node.
    pub struct Node: View {
        metadata: Metadata = "metadata",
        spec: NodeSpec = "spec",
        status: NodeStatus = "status",
    }

    /// The spec of a node.
    pub struct NodeSpec {
        pod_cidr: Text = "podCIDR",
        pod_cidrs: Box<[Text]> = "podCIDRs",
        taints: Box<[Taint]> = "taints",
        unschedulable: bool = "unschedulable",
        provider_id: Text = "providerID",
        config_source: Option<Present> = "configSource",
    }

    /// The status of a node.
    pub struct NodeStatus {
        addresses: Box<[NodeAddress]> = "addresses",
        /// CPU in thousandths, other resources in their units.
        allocatable: Quantities = "allocatable",
        conditions: Box<[NodeCondition]> = "conditions",
        declared_features: Box<[Text]> = "declaredFeatures",
        images: Images = "images",
        machine_id: Text = "nodeInfo" / "machineID",
        /// The entries stay trees, since they are written back.
        volumes_attached: Box<[Value]> = "volumesAttached",
        volumes_in_use: Box<[Text]> = "volumesInUse",
    }

    /// An IP address or DNS name of a node.
    pub struct NodeAddress {
        kind: Text = "type",
        address: Text = "address",
    }

    /// A condition of a node.
    pub struct NodeCondition {
        kind: Text = "type",
        status: ConditionStatus = "status",
        /// By the node's clock, so only its changes matter.
        last_heartbeat_time: Option<Text> = "lastHeartbeatTime",
    }

    /// A Lease.
    pub struct Lease: View {
        /// By the holder's clock, so only its changes matter.
        renew_time: Option<Text> = "spec" / "renewTime",
    }

    /// An object of any kind that belongs to a node, such as a pod or a ResourceSlice.
    pub struct OfNode: View {
        node_name: Text = "spec" / "nodeName",
    }
}

fields!(Taint {
    key = "key",
    value = "value",
    effect = "effect",
    time_added = "timeAdded",
});

impl Field for Quantities {
    fn from_map<'de, A: MapAccess<'de>>(map: A, mode: Mode) -> Result<Option<Self>, A::Error> {
        Ok(Some(quantities(Value::from_map(map, mode)?.as_ref())))
    }
}

impl Node {
    /// The status of a condition; `None` if the node has never reported the condition.
    pub fn condition(&self, kind: &str) -> Option<ConditionStatus> {
        self.status
            .conditions
            .iter()
            .find(|condition| condition.kind == kind)
            .map(|condition| condition.status)
    }

    /// Whether the condition `Ready` is true.
    pub fn is_ready(&self) -> bool {
        self.condition("Ready") == Some(ConditionStatus::True)
    }

    /// Whether the node has a taint with this key.
    pub fn has_taint(&self, key: &str) -> bool {
        self.spec.taints.iter().any(|taint| taint.key == key)
    }

    /// The IP addresses of a type, such as `InternalIP`, without loopback and unspecified ones, at which others cannot reach the node.
    pub fn reachable_addresses(&self, kind: &str) -> Vec<IpAddr> {
        let of_kind = self.status.addresses.iter().filter(|address| address.kind == kind);
        let parsed = of_kind.filter_map(|address| address.address.parse::<IpAddr>().ok());
        parsed.filter(is_reachable).collect()
    }

    /// The reachable ones of [`node_addresses::in_cluster`].
    pub fn addresses_in_cluster(&self) -> Vec<IpAddr> {
        let all = self.status.addresses.iter().map(|one| (&*one.kind, &*one.address));
        node_addresses::in_cluster(all).into_iter().filter(is_reachable).collect()
    }
}

fn is_reachable(ip: &IpAddr) -> bool {
    !ip.is_loopback() && !ip.is_unspecified()
}

/// The hash of an image's name. A node has hundreds of names, which are long.
pub type ImageId = u64;

/// Hashes the name of an image; without a tag it means `latest`.
pub fn image_id(name: &str) -> ImageId {
    let mut hasher = DefaultHasher::new();
    if name.rfind(':') > name.rfind('/') {
        name.hash(&mut hasher);
    } else {
        format!("{name}:latest").hash(&mut hasher);
    }
    hasher.finish()
}

/// The sizes of a node's images in bytes, by each of their names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Images(pub Arc<HashMap<ImageId, i64>>);

#[derive(Default)]
struct Image {
    names: Box<[Text]>,
    size: i64,
}

fields!(Image {
    names = "names",
    size = "sizeBytes",
});

impl Field for Images {
    fn from_list<'de, A: SeqAccess<'de>>(list: A, mode: Mode) -> Result<Option<Self>, A::Error> {
        let images: Box<[Image]> = elements(list, mode, |_| true)?;
        let sizes =
            images.iter().flat_map(|image| image.names.iter().map(|name| (image_id(name), image.size)));
        Ok(Some(Images(Arc::new(sizes.collect()))))
    }
}
