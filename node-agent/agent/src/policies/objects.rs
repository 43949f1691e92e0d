//! Reads policies and EndpointSlices. Pure: no clock or I/O.

use serde_json::Value;
use skep_object::{LabelSelector, Object};
use skep_policy::Server;
use skep_policy::api::{NetworkPeer, NetworkPolicy};
use skep_views::service::Port;
use skep_views::{EndpointSlice, View as _};
use std::net::IpAddr;

/// The label of the cluster's DNS Service, which its EndpointSlices have, too.
const DNS_LABEL: (&str, &str) = ("k8s-app", "kube-dns");

/// Namespaces whose pods a policy treats by their labels or by the names of their ports.
pub(super) enum PeerScope {
    /// That of the policy.
    Own,
    /// Those with these labels.
    Selected(LabelSelector),
    /// All.
    All,
}

/// Where a NetworkPolicy needs to know other pods.
pub(super) fn peer_scopes(NetworkPolicy { spec, .. }: &NetworkPolicy) -> Vec<PeerScope> {
    if spec.egress.iter().flat_map(|rule| rule.ports.iter()).any(|port| port.first.is_string()) {
        return vec![PeerScope::All];
    }
    let scope = |peer: &NetworkPeer| match (&*peer.namespaces, &*peer.pods) {
        (Value::Null, Value::Null) => None,
        (Value::Null, _) => Some(PeerScope::Own),
        (namespaces, _) => {
            let selector = LabelSelector::from_structure(Some(namespaces));
            Some(
                selector
                    .filter(|selector| !selector.is_everything())
                    .map_or(PeerScope::All, PeerScope::Selected),
            )
        }
    };
    let sources = spec.ingress.iter().flat_map(|rule| rule.from.iter());
    sources.chain(spec.egress.iter().flat_map(|rule| rule.to.iter())).filter_map(scope).collect()
}

/// The DNS servers of an EndpointSlice that are processes of the node with these addresses, instead of pods with their own.
pub(super) fn dns_servers(slice: &Object, node: &[IpAddr]) -> Option<Vec<Server>> {
    let meta = slice.meta();
    if *meta.namespace != *"kube-system"
        || meta.labels.get(DNS_LABEL.0).is_none_or(|app| **app != *DNS_LABEL.1)
    {
        return None;
    }
    let slice = EndpointSlice::decode(slice);
    // Not the port for metrics.
    let ports = slice.ports.iter().filter(|port| port.name.starts_with("dns"));
    let ports: Vec<u16> = ports.filter_map(Port::number).collect();
    let own = slice.ips().filter(|address| node.contains(address));
    Some(own.flat_map(|address| ports.iter().map(move |port| Server { address, port: *port })).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_views::FromTree as _;

    #[test]
    fn other_pods_are_needed_only_for_selectors_and_named_ports() {
        let cidr = json!([{"ipBlock": {"cidr": "10.0.0.0/8"}}]);
        for (spec, expected) in [
            (json!({"podSelector": {}}), false),
            (json!({"podSelector": {}, "ingress": [{"from": cidr, "ports": [{"port": "web"}]}]}), false),
            (json!({"podSelector": {}, "egress": [{"to": cidr, "ports": [{"port": 80}]}]}), false),
            (json!({"podSelector": {}, "egress": [{"to": cidr}, {"ports": [{"port": "web"}]}]}), true),
            (json!({"podSelector": {}, "ingress": [{}, {"from": [{"podSelector": {}}]}]}), true),
            (json!({"podSelector": {}, "egress": [{"to": [{"namespaceSelector": {}}]}]}), true),
        ] {
            assert_eq!(
                !peer_scopes(&NetworkPolicy::from_tree(&json!({"spec": spec}))).is_empty(),
                expected,
                "{spec}"
            );
        }
    }

    #[test]
    fn dns_servers_of_the_node_are_those_with_its_address() {
        let slice = |namespace: &str, app: &str| {
            let tree = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
                "metadata": {"namespace": namespace, "name": "kube-dns-1", "labels": {"k8s-app": app}},
                "endpoints": [{"addresses": ["192.0.2.1"]}, {"addresses": ["192.0.2.2"]}, {"addresses": ["10.244.0.5"]}],
                "ports": [{"name": "dns", "port": 10053}, {"name": "metrics", "port": 9153}]});
            Object::from_value(tree, 1, &[]).unwrap()
        };
        let node: [IpAddr; 2] = ["192.0.2.2".parse().unwrap(), "2001:db8::2".parse().unwrap()];
        let expected = vec![Server { address: node[0], port: 10_053 }];
        assert_eq!(dns_servers(&slice("kube-system", "kube-dns"), &node), Some(expected));
        assert_eq!(dns_servers(&slice("kube-system", "web"), &node), None);
        assert_eq!(dns_servers(&slice("default", "kube-dns"), &node), None, "other users may write there");
    }
}
