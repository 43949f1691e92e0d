//! Validates changes of the pod CIDRs that are added to the cluster, which every node applies at once.

use crate::address_pools;
use crate::flags::Serve;
use serde_json::Value;
use skep_base::cidr::{self, IpNet};
use skep_client::pod_cidrs::{ADDED, CONFIG_MAP, MAX_ADDED, NAMESPACE, added, items};
use skep_macros::dyn_async;
use skep_object::{GroupResource, Object, Status};
use skep_pools::Range;
use skep_registry::cache::Caches;
use skep_registry::hooks::{TxnExtras, TxnHook, WriteRequest};
use skep_views::service::ServiceCidr;
use skep_views::{Node, View};
use std::sync::Arc;

/// Unspecified, loopback, link-local, multicast and IPv4-mapped addresses.
const RESERVED: [&str; 7] =
    ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/64", "fe80::/10", "ff00::/8"];

/// The hook for writes of ConfigMaps.
pub(crate) struct AddedCidrs {
    caches: Arc<Caches>,
    cluster: Cluster,
}

/// The settings that added CIDRs must agree with.
#[derive(Clone)]
struct Cluster {
    /// `--cluster-cidr`.
    pods: String,
    /// `--service-cluster-ip-range`, and the CIDRs of ServiceCIDR objects.
    services: String,
    /// Prefix lengths of a node's CIDR for IPv4 and IPv6.
    masks: (u8, u8),
}

/// What a Node uses.
struct NodeAddresses {
    name: String,
    own: Vec<IpNet>,
    pods: Vec<IpNet>,
}

impl NodeAddresses {
    fn of(node: &Object) -> Self {
        let Node { spec, status, .. } = Node::decode(node);
        let own = status.addresses.iter().filter_map(|one| one.address.parse().ok());
        NodeAddresses {
            name: node.meta().name.to_string(),
            own: own.map(|address: std::net::IpAddr| address.into()).collect(),
            pods: spec.pod_cidrs.iter().filter_map(|one| cidr::parse(one)).collect(),
        }
    }
}

fn parsed(list: &str) -> Vec<IpNet> {
    items(list).filter_map(cidr::parse).collect()
}

impl Cluster {
    /// Checks a change of the list of added CIDRs.
    fn check(&self, old: &str, new: &str, nodes: &[NodeAddresses]) -> Result<(), String> {
        if items(new).count() > MAX_ADDED {
            return Err(format!("at most {MAX_ADDED} CIDRs can be added: use larger ones"));
        }
        let (old, mut all) = (parsed(old), parsed(&self.pods));
        for text in items(new) {
            let net = cidr::parse_exact(text).ok_or_else(|| {
                format!("{text:?} is not a CIDR without host bits: write a list such as 10.128.0.0/11,10.160.0.0/16")
            })?;
            if let Some(other) = all.iter().find(|other| cidr::overlap(other, &net)) {
                return Err(format!("{net} overlaps the pod CIDR {other}: choose another CIDR"));
            }
            if !old.contains(&net) {
                self.check_new(net, nodes)?;
            }
            all.push(net);
        }
        let is_removed = |pods: &&IpNet| {
            old.iter().any(|net| net.contains(*pods)) && !all.iter().any(|net| net.contains(*pods))
        };
        match nodes.iter().find_map(|node| Some((&node.name, node.pods.iter().find(is_removed)?))) {
            Some((name, pods)) => Err(format!(
                "node {name} uses {pods}: before you remove a CIDR, drain and delete the nodes that use it"
            )),
            None => Ok(()),
        }
    }

    /// Checks a CIDR that the cluster does not have yet.
    fn check_new(&self, net: IpNet, nodes: &[NodeAddresses]) -> Result<(), String> {
        if !parsed(&self.pods).iter().any(|first| first.max_prefix_len() == net.max_prefix_len()) {
            return Err(format!("{net} must be of an IP family of --cluster-cidr {}", self.pods));
        }
        if skep_controllers::check_cluster_cidr(&net.to_string(), self.masks).is_err() {
            let mask = if net.addr().is_ipv4() { self.masks.0 } else { self.masks.1 };
            let shortest = mask.saturating_sub(16).max(1);
            return Err(format!(
                "{net} must have a prefix length from {shortest} to {mask}, since each node gets a /{mask}"
            ));
        }
        let overlapping = |others: &[IpNet]| others.iter().copied().find(|other| cidr::overlap(other, &net));
        let of_node = |node: &NodeAddresses| {
            overlapping(&node.own).map(|own| format!("the address {} of node {}", own.addr(), node.name))
        };
        let conflict = overlapping(&parsed(&self.services))
            .map(|other| format!("the Service CIDR {other}"))
            .or_else(|| {
                overlapping(&parsed(&RESERVED.join(",")))
                    .map(|other| format!("the reserved addresses {other}"))
            })
            .or_else(|| nodes.iter().find_map(of_node));
        conflict.map_or(Ok(()), |other| Err(format!("{net} overlaps {other}: choose another CIDR")))
    }
}

impl AddedCidrs {
    pub(crate) fn new(caches: Arc<Caches>, flags: &Serve) -> Self {
        let cluster = Cluster {
            pods: flags.cluster_cidr.clone(),
            services: flags.service_cluster_ip_range.clone(),
            masks: (flags.node_cidr_mask_size_ipv4, flags.node_cidr_mask_size_ipv6),
        };
        AddedCidrs { caches, cluster }
    }
}

#[dyn_async]
impl TxnHook for AddedCidrs {
    async fn extra_ops(
        &self,
        request: &WriteRequest<'_>,
        new: Option<&mut Value>,
        old: Option<&Object>,
        _attempt: u32,
    ) -> Result<TxnExtras, Status> {
        if (request.namespace, request.name) != (NAMESPACE, CONFIG_MAP) {
            return Ok(TxnExtras::default());
        }
        let old = old.map(Object::value).unwrap_or_default();
        let (old, new) = (added(&old), new.as_deref().map_or("", added));
        if old != new {
            let nodes = self.caches.peek_all(&GroupResource::new("", "nodes"), None);
            let nodes: Vec<_> = nodes.iter().map(|node| NodeAddresses::of(node)).collect();
            let mut cluster = self.cluster.clone();
            for range in self.caches.peek_all(&GroupResource::new("networking.k8s.io", "servicecidrs"), None)
            {
                cluster.services.extend(ServiceCidr::decode(&range).cidrs().flat_map(|cidr| [",", cidr]));
            }
            let [before, after] =
                [old, new].map(|list| parsed(list).into_iter().map(Range::from).collect::<Vec<_>>());
            let spares_pools =
                |()| address_pools::check(&after, &before, || address_pools::of_pools(&self.caches, ""));
            cluster.check(old, new, &nodes).and_then(spares_pools).map_err(|why| {
                Status::forbidden(
                    &GroupResource::new("", "configmaps"),
                    CONFIG_MAP,
                    format!("{ADDED}: {why}"),
                )
            })?;
        }
        Ok(TxnExtras::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn check(pods: &str, old: &str, new: &str) -> Result<(), String> {
        let node = json!({
            "metadata": {"name": "n1"}, "spec": {"podCIDRs": ["10.1.3.0/24"]},
            "status": {"addresses": [{"address": "n1"}, {"address": "192.0.2.7"}, {"address": "2001:db8::7"}]},
        });
        let cluster = Cluster { pods: pods.into(), services: "10.96.0.0/16".into(), masks: (24, 64) };
        cluster.check(old, new, &[NodeAddresses::of(&Object::from_value(node, 1, &[]).unwrap())])
    }

    const BOTH: &str = "10.244.0.0/16, fd00::/56";

    #[test]
    fn unusable_cidrs_are_refused_by_name() {
        check(BOTH, "", "10.128.0.0/11, fd01::/48,").unwrap();
        for (new, expected) in [
            ("10.224.0.0/11", "overlaps the pod CIDR 10.244.0.0/16"),
            ("10.2.0.0/16,10.2.1.0/24", "10.2.1.0/24 overlaps the pod CIDR 10.2.0.0/16"),
            ("10.96.0.0/12", "overlaps the Service CIDR 10.96.0.0/16"),
            ("192.0.0.0/16", "the address 192.0.2.7 of node n1"),
            ("2001:db8::/56", "the address 2001:db8::7 of node n1"),
            ("127.1.0.0/16", "reserved addresses 127.0.0.0/8"),
            ("10.2.0.0/25", "from 8 to 24"),
            ("fd02::/40", "from 48 to 64"),
            ("10.2.0.1/16", "without host bits"),
            (&"10.2.0.0/16,".repeat(65), "at most 64"),
        ] {
            let why = check(BOTH, "", new).unwrap_err();
            assert!(why.contains(expected), "{new}: {why}");
        }
        assert!(check("10.244.0.0/16", "", "fd01::/56").unwrap_err().contains("IP family"));
    }

    #[test]
    fn a_cidr_in_use_can_be_enlarged_but_not_removed() {
        for new in ["10.1.0.0/16", "10.0.0.0/12", "10.1.3.0/24"] {
            check(BOTH, "10.1.0.0/16,10.32.0.0/16", new).unwrap();
        }
        for new in ["", "10.32.0.0/16", "10.1.0.0/23"] {
            let why = check(BOTH, "10.1.0.0/16,10.32.0.0/16", new).unwrap_err();
            assert!(why.contains("node n1 uses 10.1.3.0/24"), "{new}: {why}");
        }
    }
}
