//! Who has an address: pods, nodes and Services, as far as this node knows them. Its own pods are known exactly; those of other nodes only
//! by EndpointSlices, which have their names. Pure: no clock or I/O.

use crate::workload::workload;
use skep_agent_common::pod_view::PodView;
use skep_agent_common::subnets::{pod_cidrs, subnet, tunnel_address};
use skep_client::Change;
use skep_client::PodCidrs;
use skep_dataplane::k8s;
use skep_object::Object;
use skep_object::well_known::SERVICE_NAME;
use skep_reports::{Peer, ServiceName, workload_by_pod_name};
use skep_views::endpoints::Endpoint;
use skep_views::{EndpointSlice, NodeDetails, Service, View as _};
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// A pod, and the workload that it belongs to.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PodName {
    pub(super) namespace: Box<str>,
    pub(super) name: Box<str>,
    pub(super) workload: Box<str>,
}

/// Who has an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// A pod with a network of its own.
    Pod(Arc<PodName>),
    /// A node, or a pod in its network.
    Node(Arc<str>),
    /// A pod whose name is not known: of another node, and without a Service. Also what has no address.
    NamelessPod,
    /// A Service, instead of one of its endpoints.
    Service(Arc<ServiceName>),
    /// Something outside the cluster.
    Outside,
}

impl Owner {
    /// As reports have it.
    pub(super) fn peer(&self, address: IpAddr) -> Peer {
        // A call that was refused has no server, and its socket may not have had an address yet.
        if address.is_unspecified() {
            return Peer::default();
        }
        let peer = Peer { address: address.to_string(), ..Peer::default() };
        match self {
            Self::Pod(pod) => Peer {
                namespace: pod.namespace.to_string(),
                pod: pod.name.to_string(),
                workload: pod.workload.to_string(),
                ..peer
            },
            Self::Node(name) => Peer { node: name.to_string(), ..peer },
            Self::Service(service) => {
                Peer { namespace: service.namespace.clone(), service: service.name.clone(), ..peer }
            }
            Self::NamelessPod | Self::Outside => peer,
        }
    }
}

/// A pod of this node.
struct OwnPod {
    addresses: Vec<IpAddr>,
    name: Arc<PodName>,
    /// Its addresses may belong to other pods already.
    has_ended: bool,
    is_deleted: bool,
}

/// What is known of the cluster.
pub(super) struct Names {
    /// The cluster's ranges of pods.
    pub(super) ranges: PodCidrs,
    /// Pods of this node by namespace and name.
    own: BTreeMap<(Box<str>, Box<str>), OwnPod>,
    own_addresses: HashMap<IpAddr, Arc<PodName>>,
    nodes: HashMap<IpAddr, Arc<str>>,
    /// Pods in EndpointSlices, with the number of slices that have the address.
    endpoints: HashMap<IpAddr, (Arc<PodName>, u32)>,
    /// ClusterIPs.
    services: HashMap<IpAddr, Arc<ServiceName>>,
    /// Endpoints of the Service `default/kubernetes`, by the name of their EndpointSlice.
    api_servers: BTreeMap<Box<str>, Vec<SocketAddr>>,
}

impl OwnPod {
    /// `None` for a pod without addresses of its own.
    fn read(object: &Object) -> Option<Self> {
        let PodView { spec, status }: PodView = object.read().ok()?;
        let addresses: Vec<IpAddr> = status.addresses().collect();
        if addresses.is_empty() || spec.host_network == Some(true) {
            return None;
        }
        let meta = object.meta();
        let name = PodName {
            namespace: meta.namespace.clone(),
            name: meta.name.clone(),
            workload: workload(meta).into(),
        };
        Some(Self { addresses, name: Arc::new(name), has_ended: status.has_ended(), is_deleted: false })
    }
}

/// The addresses of a Node, and those of its end of the tunnel in these ranges of pods.
fn node_addresses(node: &Object, ranges: &PodCidrs) -> Vec<IpAddr> {
    let node = NodeDetails::decode(node);
    let pods = pod_cidrs(&node).into_iter().filter(|pods| ranges.any(|range| range.contains(pods)));
    node.ips().chain(pods.map(|pods| tunnel_address(&pods))).collect()
}

/// `None` for an invalid slice.
fn read_slice(slice: &Object) -> Option<EndpointSlice> {
    slice.read::<EndpointSlice>().ok().filter(|slice| !slice.has_invalid_port())
}

/// The pods of an EndpointSlice by address.
fn slice_pods(slice: &Object) -> Vec<(IpAddr, Box<str>)> {
    let endpoints = read_slice(slice).unwrap_or_default().endpoints.into_iter();
    let pods = endpoints.filter(|endpoint| endpoint.target.kind == "Pod");
    pods.filter_map(|pod| Some((pod.ip()?, pod.target.name.into()))).collect()
}

/// The endpoints of an EndpointSlice, if it belongs to the Service `default/kubernetes`.
fn api_servers(slice: &Object) -> Option<Vec<SocketAddr>> {
    let meta = slice.meta();
    if &*meta.namespace != "default" || &**meta.labels.get(SERVICE_NAME)? != "kubernetes" {
        return None;
    }
    let EndpointSlice { endpoints, ports, .. } = read_slice(slice)?;
    let port = ports.first()?.number()?;
    Some(endpoints.iter().filter_map(Endpoint::ip).map(|ip| SocketAddr::new(ip, port)).collect())
}

/// A pod of which only the name is known.
fn remote_pod(namespace: &str, name: Box<str>) -> Arc<PodName> {
    let workload = workload_by_pod_name(&name).into();
    Arc::new(PodName { namespace: namespace.into(), name, workload })
}

fn cluster_ips(service: &Object) -> Vec<IpAddr> {
    service.read::<Service>().map(|service| k8s::cluster_ips(&service)).unwrap_or_default()
}

impl Names {
    /// Nothing is known but the ranges of pods.
    pub(super) fn new(ranges: impl Into<PodCidrs>) -> Self {
        Names {
            ranges: ranges.into(),
            own: BTreeMap::new(),
            own_addresses: HashMap::new(),
            nodes: HashMap::new(),
            endpoints: HashMap::new(),
            services: HashMap::new(),
            api_servers: BTreeMap::new(),
        }
    }

    /// Who has an address.
    pub(super) fn owner(&self, address: IpAddr) -> Owner {
        if let Some(pod) = self.own_addresses.get(&address) {
            return Owner::Pod(pod.clone());
        }
        if let Some(node) = self.nodes.get(&address) {
            return Owner::Node(node.clone());
        }
        if let Some((pod, _)) = self.endpoints.get(&address) {
            return Owner::Pod(pod.clone());
        }
        if let Some(service) = self.services.get(&address) {
            return Owner::Service(service.clone());
        }
        let is_pod = address.is_unspecified() || self.ranges.any(|range| range.contains(&address));
        if !is_pod {
            return Owner::Outside;
        }
        // A node checks the others from the first IPv4 address of its range, the one before its end of the tunnel.
        let range = subnet(address, 32).filter(|_| address.is_ipv4());
        let node = range.and_then(|range| self.nodes.get(&tunnel_address(&range)));
        node.map_or(Owner::NamelessPod, |node| Owner::Node(node.clone()))
    }

    /// Who has an address, as reports have it.
    pub(super) fn peer(&self, address: IpAddr) -> Peer {
        self.owner(address).peer(address)
    }

    /// The addresses of all nodes.
    pub(super) fn node_addresses(&self) -> BTreeSet<IpAddr> {
        self.nodes.keys().copied().collect()
    }

    /// Addresses and ports of the API servers.
    pub(super) fn api_servers(&self) -> Vec<SocketAddr> {
        self.api_servers.values().flatten().copied().collect()
    }

    /// The Service with a ClusterIP.
    pub(super) fn service(&self, address: IpAddr) -> Option<&Arc<ServiceName>> {
        self.services.get(&address)
    }

    /// Applies a change of a pod of this node.
    pub(super) fn pod_changed(&mut self, change: &Change) {
        let Some(latest) = change.latest() else { return };
        let key = (latest.meta().namespace.clone(), latest.meta().name.clone());
        match change.new.as_ref().map(|pod| OwnPod::read(pod)) {
            Some(Some(pod)) => drop(self.own.insert(key, pod)),
            Some(None) => drop(self.own.remove(&key)),
            // Its last connections may not have been read yet.
            None => {
                if let Some(pod) = self.own.get_mut(&key) {
                    pod.is_deleted = true;
                }
            }
        }
        self.index_own_pods();
    }

    /// Forgets pods that were deleted before all connections were read.
    pub(super) fn forget_deleted(&mut self) {
        let before = self.own.len();
        self.own.retain(|_, pod| !pod.is_deleted);
        if self.own.len() < before {
            self.index_own_pods();
        }
    }

    fn index_own_pods(&mut self) {
        let (ended, running): (Vec<&OwnPod>, Vec<&OwnPod>) =
            self.own.values().partition(|pod| pod.has_ended || pod.is_deleted);
        let addresses = |pod: &OwnPod| -> Vec<(IpAddr, Arc<PodName>)> {
            pod.addresses.iter().map(|address| (*address, pod.name.clone())).collect()
        };
        // Running pods come last, so they replace those that had their addresses before.
        self.own_addresses = ended.into_iter().chain(running).flat_map(addresses).collect();
    }

    /// Applies a change of a node.
    pub(super) fn node_changed(&mut self, change: &Change) {
        let Some(latest) = change.latest() else { return };
        let name = &latest.meta().name;
        if let Some(old) = &change.old {
            for address in node_addresses(old, &self.ranges) {
                // Another node may have the address now.
                if self.nodes.get(&address).is_some_and(|owner| **owner == **name) {
                    self.nodes.remove(&address);
                }
            }
        }
        if let Some(new) = &change.new {
            let owner: Arc<str> = (&**name).into();
            let addresses = node_addresses(new, &self.ranges).into_iter();
            self.nodes.extend(addresses.map(|address| (address, owner.clone())));
        }
    }

    /// Applies a change of an EndpointSlice.
    pub(super) fn slice_changed(&mut self, change: &Change) {
        if let Some(old) = change.old.as_ref().filter(|old| api_servers(old).is_some()) {
            self.api_servers.remove(&old.meta().name);
        }
        if let Some(new) = &change.new {
            self.api_servers.extend(api_servers(new).map(|servers| (new.meta().name.clone(), servers)));
            let namespace = &new.meta().namespace;
            for (address, name) in slice_pods(new) {
                self.add_endpoint(address, namespace, name);
            }
        }
        // Afterwards, so that what both versions have is not created again.
        for (address, _) in change.old.iter().flat_map(|old| slice_pods(old)) {
            if let Some((_, slices)) = self.endpoints.get_mut(&address) {
                *slices -= 1;
                if *slices == 0 {
                    self.endpoints.remove(&address);
                }
            }
        }
    }

    fn add_endpoint(&mut self, address: IpAddr, namespace: &str, name: Box<str>) {
        match self.endpoints.entry(address) {
            Entry::Occupied(mut known) => {
                let (pod, slices) = known.get_mut();
                *slices += 1;
                // The address may have another pod now.
                if pod.name != name || *pod.namespace != *namespace {
                    *pod = remote_pod(namespace, name);
                }
            }
            Entry::Vacant(free) => {
                free.insert((remote_pod(namespace, name), 1));
            }
        }
    }

    /// Applies a change of a Service.
    pub(super) fn service_changed(&mut self, change: &Change) {
        let Some(latest) = change.latest() else { return };
        let meta = latest.meta();
        let name = ServiceName { namespace: meta.namespace.to_string(), name: meta.name.to_string() };
        if let Some(old) = &change.old {
            for address in cluster_ips(old) {
                if self.services.get(&address).is_some_and(|service| **service == name) {
                    self.services.remove(&address);
                }
            }
        }
        if let Some(new) = &change.new {
            let name = Arc::new(name);
            self.services.extend(cluster_ips(new).into_iter().map(|address| (address, name.clone())));
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
