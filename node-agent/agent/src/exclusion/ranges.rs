//! Which addresses belong to which machine, and where that machine is probed. Pure: no clock or I/O.
//!
//! A node counts as two machines, because its pods and its own address are reached on different paths. Its pods are probed at the first
//! address of their IPv4 CIDR. Beside another CNI plugin, which may assign any address, the EndpointSlices tell where pods run, and the
//! node's own address is probed for them.

use crate::routes::PodRanges;
use skep_client::Change;
use skep_dataplane::Network;
use skep_object::Object;
use skep_views::{EndpointSlice, NodeDetails, View as _};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

/// The machine of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    pub(super) probe: Ipv4Addr,
    /// Name of the node; otherwise the address.
    pub(super) name: String,
    /// Whether the probes go to the machine's own address.
    pub(super) is_host: bool,
}

impl Owner {
    /// A machine of which only the address is known.
    pub(super) fn at(probe: Ipv4Addr) -> Self {
        Self { probe, name: probe.to_string(), is_host: true }
    }
}

/// The addresses of a slice, with their nodes.
fn endpoints(slice: &Object) -> impl Iterator<Item = (IpAddr, Box<str>)> {
    let all = slice.read::<EndpointSlice>().unwrap_or_default().endpoints.into_iter();
    all.filter_map(|endpoint| Some((endpoint.ip()?, endpoint.node_name?.into())))
}

fn ipv4(address: &IpAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(address) = address { Some(*address) } else { None }
}

/// What the API says about other machines.
#[derive(Default)]
pub(super) struct Ranges {
    /// Name of this node.
    own: String,
    /// The addresses of all nodes.
    nodes: BTreeMap<Box<str>, Vec<IpAddr>>,
    /// The addresses of the API servers, which need not be nodes.
    pub(super) servers: Vec<IpAddr>,
    pub(super) pods: PodRanges,
    /// The node of each endpoint, and how often it is listed. Empty with Skep's own pod network.
    endpoints: BTreeMap<IpAddr, (Box<str>, usize)>,
}

impl Ranges {
    pub(super) fn new(own: &str) -> Self {
        Self { own: own.to_owned(), ..Self::default() }
    }

    /// Applies a change of a Node object; returns whether it matters.
    pub(super) fn node_changed(&mut self, change: &Change) -> bool {
        let Some(node) = &change.new else {
            return change.latest().and_then(|node| self.nodes.remove(&node.meta().name)).is_some();
        };
        let addresses = NodeDetails::decode(node).ips_in_cluster();
        self.nodes.insert(node.meta().name.clone(), addresses.clone()) != Some(addresses)
    }

    /// Applies a change of an EndpointSlice; returns the addresses whose owners may differ now.
    pub(super) fn slice_changed(&mut self, change: &Change) -> Vec<IpAddr> {
        let mut changed = Vec::new();
        for (address, node) in change.new.iter().flat_map(|slice| endpoints(slice)) {
            let known = self.endpoints.entry(address).or_default();
            changed.extend((known.0 != node).then_some(address));
            *known = (node, known.1 + 1);
        }
        for (address, _) in change.old.iter().flat_map(|slice| endpoints(slice)) {
            match self.endpoints.get_mut(&address) {
                Some((_, count)) if *count > 1 => *count -= 1,
                _ => changed.extend(self.endpoints.remove(&address).map(|_| address)),
            }
        }
        changed
    }

    /// Another node by its own address.
    fn host(&self, name: &str) -> Option<Owner> {
        let probe = self.nodes.get(name).filter(|_| name != self.own)?.iter().find_map(ipv4)?;
        Some(Owner { name: name.to_owned(), ..Owner::at(probe) })
    }

    /// The owner of an address that [`Ranges::slice_changed`] has returned. `None` leaves the address as it is: it is a machine's own.
    pub(super) fn of_endpoint(&self, address: IpAddr, was: Option<Ipv4Addr>) -> Option<Option<Owner>> {
        let is_host = was.is_some_and(|probe| address == probe);
        (!is_host).then(|| self.endpoints.get(&address).and_then(|(node, _)| self.host(node)))
    }

    /// All ranges.
    pub(super) fn all(&self) -> BTreeMap<Network, Owner> {
        let mut all = BTreeMap::new();
        let endpoints = self.endpoints.iter().map(|(address, (node, _))| (*address, self.host(node)));
        let servers = self.servers.iter().map(|address| (*address, ipv4(address).map(Owner::at)));
        // Each IPv4 address is probed itself, so a node that claims the address of another one changes nothing.
        let nodes = self.nodes.iter().flat_map(|(name, addresses)| {
            addresses.iter().map(|address| {
                let owner = |host: Owner| Owner { probe: ipv4(address).unwrap_or(host.probe), ..host };
                (*address, self.host(name).map(owner))
            })
        });
        for (address, owner) in endpoints.chain(servers).chain(nodes) {
            all.extend(owner.map(|owner| (Network::host(address), owner)));
        }
        for address in self.nodes.get(&*self.own).into_iter().flatten() {
            all.remove(&Network::host(*address));
        }
        for (name, ranges) in &self.pods {
            let Some(probe) = ranges.iter().find_map(|range| ipv4(&range.addr())) else { continue };
            let owner = Owner { probe, name: name.clone(), is_host: false };
            let network =
                |range: &skep_base::cidr::IpNet| Network { addr: range.addr(), prefix: range.prefix_len() };
            all.extend(ranges.iter().map(|range| (network(range), owner.clone())));
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use std::sync::Arc;

    fn change(old: Option<Value>, new: Option<Value>) -> Change {
        let object = |value| Arc::new(Object::from_value(value, 1, &[]).unwrap());
        Change { old: old.map(object), new: new.map(object) }
    }

    fn node(name: &str, addresses: &[&str]) -> Option<Value> {
        let addresses: Value =
            addresses.iter().map(|one| json!({"type": "InternalIP", "address": one})).collect();
        Some(
            json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": {"addresses": addresses}}),
        )
    }

    fn slice(endpoints: &[(&str, &str)]) -> Option<Value> {
        let endpoint = |(address, node): &(&str, &str)| json!({"addresses": [address], "nodeName": node});
        let endpoints: Value = endpoints.iter().map(endpoint).collect();
        Some(
            json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": {"name": "s"}, "endpoints": endpoints}),
        )
    }

    fn cluster() -> Ranges {
        let mut ranges = Ranges::new("a");
        for node in [node("a", &["192.0.2.1"]), node("b", &["2001:db8::2", "192.0.2.2"])] {
            assert!(ranges.node_changed(&change(None, node.clone())));
            assert!(!ranges.node_changed(&change(node.clone(), node)));
        }
        ranges
    }

    fn lines(ranges: &Ranges) -> Vec<String> {
        let line = |(range, owner): (Network, Owner)| format!("{range} {} {}", owner.name, owner.probe);
        ranges.all().into_iter().map(line).collect()
    }

    #[test]
    fn pods_addresses_and_servers_of_other_machines_have_ranges() {
        let mut ranges = cluster();
        ranges.servers = ["192.0.2.1", "192.0.2.2", "192.0.2.9"].map(|text| text.parse().unwrap()).into();
        ranges.pods.insert(
            "b".to_owned(),
            ["fd00:2::/64", "10.244.2.0/24"].map(|text| text.parse().unwrap()).into(),
        );
        let expected = [
            "10.244.2.0/24 b 10.244.2.0",
            "192.0.2.2/32 b 192.0.2.2",
            "192.0.2.9/32 192.0.2.9 192.0.2.9",
            "2001:db8::2/128 b 192.0.2.2",
            "fd00:2::/64 b 10.244.2.0",
        ];
        assert_eq!(lines(&ranges), expected);
        ranges.node_changed(&change(None, node("c", &["192.0.2.3", "192.0.2.2", "192.0.2.1"])));
        assert_eq!(lines(&ranges)[1..3], ["192.0.2.2/32 c 192.0.2.2", "192.0.2.3/32 c 192.0.2.3"]);
        assert!(ranges.node_changed(&change(node("c", &[]), None)));
        assert_eq!(lines(&ranges), expected);
    }

    #[test]
    fn endpoints_belong_to_their_nodes_while_any_slice_lists_them() {
        let (mut ranges, pod, host) = (cluster(), "10.9.0.5".parse().unwrap(), Ipv4Addr::new(192, 0, 2, 2));
        let one = slice(&[("10.9.0.5", "b")]);
        let both =
            slice(&[("10.9.0.5", "b"), ("10.9.0.6", "a"), ("10.9.0.7", "gone"), ("name.example", "b")]);
        assert_eq!(ranges.slice_changed(&change(None, one.clone())), [pod]);
        assert_eq!(ranges.slice_changed(&change(None, both.clone())).len(), 2);
        assert_eq!(lines(&ranges)[..2], ["10.9.0.5/32 b 192.0.2.2", "192.0.2.2/32 b 192.0.2.2"]);
        assert!(ranges.slice_changed(&change(one.clone(), one.clone())).is_empty());
        assert!(!ranges.slice_changed(&change(both, None)).contains(&pod));
        assert_eq!(ranges.of_endpoint(pod, None), Some(ranges.host("b")));
        assert_eq!(ranges.slice_changed(&change(one, None)), [pod]);
        assert_eq!(ranges.of_endpoint(pod, Some(host)), Some(None));
        assert_eq!(
            ranges.of_endpoint(host.into(), Some(host)),
            None,
            "a pod in the host's network has ended"
        );
    }
}
