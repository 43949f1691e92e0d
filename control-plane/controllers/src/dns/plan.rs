//! The Service `kube-dns` and its EndpointSlices: a pure function of the nodes.

use super::ClusterDns;
use crate::changes::Names;
use crate::endpointslice::{Plan, Slice, updated};
use crate::objects::{controller_reference, set_label};
use serde_json::{Value, json};
use skep_object::Object;
use skep_object::well_known::{SERVICE_NAME, SLICE_MANAGED_BY, ZONE};
use skep_views::{FromTree, Header, Service, Text, View};
use std::collections::BTreeMap;
use std::net::IpAddr;

pub(super) const NAMESPACE: &str = "kube-system";
/// The name that clients and tools know.
pub(super) const NAME: &str = "kube-dns";
pub(super) const MANAGED_BY: &str = "cluster-dns-controller.skep";
/// The labels of the CoreDNS deployment.
const LABELS: [(&str, &str); 3] =
    [("k8s-app", NAME), ("kubernetes.io/cluster-service", "true"), ("kubernetes.io/name", "CoreDNS")];
/// Maximum number of endpoints per EndpointSlice, as in upstream's controller.
const MAX: usize = 100;

/// The fields that endpoints need of a node. Its readiness is ignored: the DNS server outlives the agent and only serves its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Node {
    name: String,
    uid: String,
    zone: Option<String>,
    addresses: Vec<IpAddr>,
}

/// The nodes to plan.
#[derive(Clone, Copy)]
pub(super) struct Nodes<'a> {
    pub(super) read: &'a [Node],
    /// If only these were read, the endpoints of all others stay as they are.
    pub(super) changed: Option<&'a Names>,
}

/// What to do with the Service.
#[derive(Debug, PartialEq)]
pub(super) enum ServiceAction {
    Keep,
    Create(Value),
    Update(Value),
}

/// The actions to take.
#[derive(Debug, PartialEq)]
pub(super) struct DnsPlan {
    pub(super) service: ServiceAction,
    /// A problem that an administrator has to solve.
    pub(super) warning: Option<String>,
    pub(super) slices: Plan,
}

impl Node {
    /// Reads a node; `None` if it has no usable address.
    pub(super) fn of(node: &Object) -> Option<Self> {
        let addresses = skep_views::Node::of(node).addresses_in_cluster();
        let meta = node.meta();
        let zone = meta.labels.get(ZONE).map(|zone| zone.to_string());
        (!addresses.is_empty()).then(|| Node {
            name: meta.name.to_string(),
            uid: meta.uid.to_string(),
            zone,
            addresses,
        })
    }

    /// The node's endpoint in an address family.
    fn endpoint(&self, family: &str) -> Option<Value> {
        let address = self.addresses.iter().find(|ip| ip.is_ipv4() == (family == "IPv4"))?;
        let mut out = json!({
            "addresses": [address.to_string()],
            "conditions": {"ready": true, "serving": true, "terminating": false},
            "nodeName": self.name,
            "targetRef": {"kind": "Node", "name": self.name, "uid": self.uid},
        });
        if let Some(zone) = &self.zone {
            out["zone"] = zone.as_str().into();
        }
        Some(out)
    }
}

fn service_ports(dns: &ClusterDns) -> Value {
    json!([
        {"name": "dns", "port": 53, "protocol": "UDP", "targetPort": dns.port},
        {"name": "dns-tcp", "port": 53, "protocol": "TCP", "targetPort": dns.port},
    ])
}

fn service(dns: &ClusterDns) -> Value {
    let labels: BTreeMap<&str, &str> = LABELS.into();
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": labels},
        "spec": {
            "type": "ClusterIP", "clusterIP": dns.address.to_string(), "internalTrafficPolicy": "Local",
            "ports": service_ports(dns),
        },
    })
}

/// The Service with corrected fields; `None` if all are correct. Fields that this controller does not manage are kept.
fn corrected(dns: &ClusterDns, present: &Value) -> Option<Value> {
    let mut tree = present.clone();
    for (key, value) in LABELS {
        set_label(&mut tree, key, value);
    }
    tree["spec"]["internalTrafficPolicy"] = "Local".into();
    let wanted = service_ports(dns);
    let compared_fields =
        |port: &Value| ["name", "port", "protocol", "targetPort"].map(|key| port[key].clone());
    let all =
        |ports: &Value| -> Vec<_> { ports.as_array().into_iter().flatten().map(compared_fields).collect() };
    if all(&tree["spec"]["ports"]) != all(&wanted) {
        tree["spec"]["ports"] = wanted;
    }
    (tree != *present).then_some(tree)
}

/// Computes the plan.
pub(super) fn plan(dns: &ClusterDns, present: Option<&Value>, slices: &[Slice], nodes: Nodes<'_>) -> DnsPlan {
    let mut out = DnsPlan { service: ServiceAction::Keep, warning: None, slices: Plan::default() };
    let Some(present) = present else {
        out.service = ServiceAction::Create(service(dns));
        return out;
    };
    let Service { spec, .. } = Service::from_tree(present);
    if spec.selector.is_some_and(|labels| !labels.is_empty()) {
        out.warning = Some(format!(
            "the Service {NAMESPACE}/{NAME} has a selector and is not managed: start skep-server with --cluster-dns= to keep it, or \
             delete it to have it recreated"
        ));
        out.slices.delete = slices.iter().map(|slice| slice.name.clone()).collect();
        return out;
    }
    if let Some(tree) = corrected(dns, present) {
        out.service = ServiceAction::Update(tree);
    }
    let address = spec.cluster_ip.as_str();
    if address != dns.address.to_string() {
        out.warning = Some(format!(
            "the Service {NAMESPACE}/{NAME} has the cluster IP {address} instead of {}: delete it to have it recreated, since a \
             cluster IP cannot be changed",
            dns.address
        ));
    }
    let mut families: Vec<&str> = spec.ip_families.iter().map(Text::as_str).collect();
    if families.is_empty() {
        families.push(if dns.address.is_ipv4() { "IPv4" } else { "IPv6" });
    }
    let foreign = slices.iter().filter(|s| !families.iter().any(|family| s.tree["addressType"] == *family));
    out.slices.delete.extend(foreign.map(|slice| slice.name.clone()));
    let uid = Header::from_tree(present).metadata.uid;
    for family in families {
        let of_family: Vec<&Slice> = slices.iter().filter(|s| s.tree["addressType"] == family).collect();
        distribute(dns, &uid, family, &of_family, nodes, &mut out.slices);
    }
    out
}

/// Keeps endpoints in their slices, and fills existing slices before creating new ones.
fn distribute(
    dns: &ClusterDns,
    service_uid: &str,
    family: &str,
    slices: &[&Slice],
    nodes: Nodes<'_>,
    out: &mut Plan,
) {
    let mut missing: BTreeMap<&str, Value> =
        nodes.read.iter().filter_map(|node| Some((node.name.as_str(), node.endpoint(family)?))).collect();
    let mut kept: Vec<(&Slice, Vec<Value>)> = Vec::new();
    for slice in slices {
        let present = slice.tree["endpoints"].as_array().into_iter().flatten();
        let stay = present.filter_map(|old| {
            let name = old["nodeName"].as_str()?;
            let is_read = nodes.changed.is_none_or(|changed| changed.contains(name));
            if is_read { missing.remove(name) } else { Some(old.clone()) }
        });
        kept.push((slice, stay.take(MAX).collect()));
    }
    let mut missing: Vec<Value> = missing.into_values().collect();
    for (_, endpoints) in &mut kept {
        let room = MAX.saturating_sub(endpoints.len()).min(missing.len());
        endpoints.extend(missing.drain(..room));
    }
    for (old, endpoints) in kept {
        if endpoints.is_empty() {
            out.delete.push(old.name.clone());
            continue;
        }
        let new = slice(dns, service_uid, family, endpoints);
        let same = ["endpoints", "ports"].iter().all(|key| old.tree[*key] == new[*key])
            && ["labels", "ownerReferences"].iter().all(|k| old.tree["metadata"][*k] == new["metadata"][*k]);
        if !same {
            out.update.push((old.name.clone(), updated(&old.tree, &new, &["labels", "ownerReferences"])));
        }
    }
    out.create.extend(missing.chunks(MAX).map(|chunk| slice(dns, service_uid, family, chunk.to_vec())));
}

fn slice(dns: &ClusterDns, service_uid: &str, family: &str, endpoints: Vec<Value>) -> Value {
    let mut labels: BTreeMap<&str, &str> = LABELS.into();
    labels.extend([(SERVICE_NAME, NAME), (SLICE_MANAGED_BY, MANAGED_BY)]);
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {
            "generateName": format!("{NAME}-"), "namespace": NAMESPACE, "labels": labels,
            "ownerReferences": [controller_reference("v1", "Service", NAME, service_uid)],
        },
        "addressType": family,
        "ports": [
            {"name": "dns", "port": dns.port, "protocol": "UDP"},
            {"name": "dns-tcp", "port": dns.port, "protocol": "TCP"},
        ],
        "endpoints": endpoints,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::object_of;

    fn plan(dns: &ClusterDns, present: Option<&Value>, slices: &[Slice], read: &[Node]) -> DnsPlan {
        super::plan(dns, present, slices, Nodes { read, changed: None })
    }

    fn dns() -> ClusterDns {
        ClusterDns { address: "10.96.0.10".parse().unwrap(), port: 10053 }
    }

    fn node(number: usize) -> Value {
        json!({
            "metadata": {"name": format!("n{number:03}"), "uid": format!("u{number}"),
                "labels": {"topology.kubernetes.io/zone": "a"}},
            "status": {"addresses": [
                {"type": "Hostname", "address": "n"},
                {"type": "InternalIP", "address": format!("192.0.2.{number}")},
                {"type": "InternalIP", "address": format!("2001:db8::{number}")}]},
        })
    }

    fn nodes(numbers: impl IntoIterator<Item = usize>) -> Vec<Node> {
        numbers.into_iter().map(|number| Node::of(&object_of(&node(number))).unwrap()).collect()
    }

    /// The Service as the API server returns it.
    fn stored() -> Value {
        let mut tree = service(&dns());
        tree["metadata"]["uid"] = "s1".into();
        tree["spec"]["ipFamilies"] = json!(["IPv4"]);
        tree["spec"]["sessionAffinity"] = "None".into();
        tree
    }

    fn made(plan: &DnsPlan) -> Vec<Slice> {
        let named = plan.slices.create.iter().enumerate();
        named.map(|(n, tree)| Slice { name: format!("s-{n}"), tree: tree.clone() }).collect()
    }

    fn sizes(trees: &[Value]) -> Vec<usize> {
        trees.iter().map(|tree| tree["endpoints"].as_array().unwrap().len()).collect()
    }

    #[test]
    fn the_dns_service_is_created_and_corrected() {
        let first = plan(&dns(), None, &[], &nodes([1]));
        assert_eq!(first.service, ServiceAction::Create(service(&dns())));
        assert!(first.slices.create.is_empty(), "EndpointSlices need the Service's uid");
        assert_eq!(plan(&dns(), Some(&stored()), &[], &[]).service, ServiceAction::Keep);

        let mut modified = stored();
        modified["spec"]["internalTrafficPolicy"] = "Cluster".into();
        modified["spec"]["ports"].as_array_mut().unwrap().pop();
        modified["metadata"]["labels"] = json!({"mine": "too"});
        modified["metadata"]["annotations"] = json!({"a": "b"});
        let ServiceAction::Update(tree) = plan(&dns(), Some(&modified), &[], &[]).service else { panic!() };
        assert_eq!(tree["spec"], stored()["spec"]);
        assert_eq!(tree["metadata"]["annotations"], json!({"a": "b"}));
        assert_eq!(tree["metadata"]["labels"]["k8s-app"], "kube-dns");
        assert_eq!(tree["metadata"]["labels"]["mine"], "too");
    }

    #[test]
    fn a_dns_service_with_a_selector_is_not_managed() {
        let slices = made(&plan(&dns(), Some(&stored()), &[], &nodes([1])));
        let mut theirs = stored();
        theirs["spec"]["selector"] = json!({"k8s-app": "kube-dns"});
        let plan = plan(&dns(), Some(&theirs), &slices, &nodes([1]));
        assert_eq!((plan.service, plan.slices.delete), (ServiceAction::Keep, vec!["s-0".to_owned()]));
        assert!(plan.warning.unwrap().contains("--cluster-dns="));
    }

    #[test]
    fn a_different_cluster_ip_causes_a_warning() {
        let mut other = stored();
        other["spec"]["clusterIP"] = "10.96.0.99".into();
        let plan = plan(&dns(), Some(&other), &[], &nodes([1]));
        assert_eq!((plan.service, plan.slices.create.len()), (ServiceAction::Keep, 1));
        assert!(plan.warning.unwrap().contains("10.96.0.99"));
    }

    #[test]
    fn every_node_is_an_endpoint() {
        let plan = plan(&dns(), Some(&stored()), &[], &nodes([1, 2]));
        let slice = &plan.slices.create[0];
        assert_eq!(slice["addressType"], "IPv4");
        assert_eq!(slice["endpoints"][1]["addresses"], json!(["192.0.2.2"]));
        assert_eq!(slice["endpoints"][1]["nodeName"], "n002");
        assert_eq!(slice["endpoints"][1]["zone"], "a");
        assert_eq!(slice["ports"][0], json!({"name": "dns", "port": 10053, "protocol": "UDP"}));
        assert_eq!(slice["metadata"]["ownerReferences"][0]["uid"], "s1");
        let loopback = json!({"metadata": {"name": "l", "uid": "l"},
            "status": {"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}]}});
        assert_eq!(Node::of(&object_of(&loopback)), None);
        assert_eq!(Node::of(&object_of(&json!({"metadata": {"name": "x", "uid": "x"}}))), None);
    }

    #[test]
    fn dual_stack_services_have_slices_of_both_families() {
        let mut dual = stored();
        dual["spec"]["ipFamilies"] = json!(["IPv4", "IPv6"]);
        let both = plan(&dns(), Some(&dual), &[], &nodes([1]));
        assert_eq!(both.slices.create[1]["endpoints"][0]["addresses"], json!(["2001:db8::1"]));
        let one = plan(&dns(), Some(&stored()), &made(&both), &nodes([1]));
        assert_eq!((one.slices.delete, one.slices.update.len()), (vec!["s-1".to_owned()], 0));
    }

    #[test]
    fn endpoints_stay_in_their_slices() {
        let first = plan(&dns(), Some(&stored()), &[], &nodes(0..250));
        assert_eq!(sizes(&first.slices.create), [100, 100, 50]);
        let slices = made(&first);
        let same = plan(&dns(), Some(&stored()), &slices, &nodes(0..250));
        assert!(
            same.slices.create.is_empty() && same.slices.update.is_empty() && same.slices.delete.is_empty()
        );
        // One node is removed and one added: it takes the free place in the first slice.
        let changed = plan(&dns(), Some(&stored()), &slices, &nodes((1..250).chain([250])));
        assert_eq!(changed.slices.update.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), ["s-0"]);
        assert!(changed.slices.create.is_empty() && changed.slices.delete.is_empty());
        let none = plan(&dns(), Some(&stored()), &slices, &[]);
        assert_eq!(none.slices.delete.len(), 3);
        let moved = ClusterDns { port: 5353, ..dns() };
        assert_eq!(plan(&moved, Some(&stored()), &slices, &nodes(0..250)).slices.update.len(), 3);
    }
}
