//! The EndpointSlices of a Service: a pure function of it, its pods and the existing slices.

use crate::changes::Names;
use crate::objects::controller_reference;
use crate::services::{addresses, endpoint_labels, hostname, ports_of, target_ref};
use crate::trigger_times;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_object::json::list;
use skep_object::well_known;
use skep_views::{PodObject, ServiceObject};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// `maxEndpointsPerSlice`.
pub(super) const MAX: usize = 100;
pub(super) const MANAGED_BY: &str = "endpointslice-controller.k8s.io";

/// An existing EndpointSlice.
#[derive(Clone, Debug)]
pub(crate) struct Slice {
    pub(crate) name: String,
    pub(crate) tree: Value,
}

/// The changes to write.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Plan {
    pub(crate) create: Vec<Value>,
    pub(crate) update: Vec<(String, Value)>,
    pub(crate) delete: Vec<String>,
}

/// The zones of the nodes that exist, by name.
pub(super) type Zones = HashMap<String, Option<String>>;

/// Endpoints that share slices: address family and ports.
pub(super) type Group = (String, String);

/// Endpoints by family and ports, and by what identifies them; a family without endpoints has an empty group.
pub(super) type Desired = BTreeMap<Group, BTreeMap<String, Value>>;

impl Plan {
    /// Annotates the slices with the time of the change that caused them, or removes that of an earlier one.
    pub(super) fn set_trigger_time(&mut self, at: Option<Timestamp>) {
        for tree in self.create.iter_mut().chain(self.update.iter_mut().map(|(_, tree)| tree)) {
            trigger_times::annotate(tree, at);
        }
    }
}

/// Computes the changes. Endpoints stay in their slice, and existing slices are filled before new ones are created.
pub(super) fn plan(service: &ServiceObject, desired: &Desired, slices: &[Slice]) -> Plan {
    let mut out = Plan::default();
    if !service.selects_pods() {
        return out; // like upstream, keep the slices, since the endpoints are managed by others now
    }
    let mut left: BTreeMap<&Group, BTreeMap<&String, &Value>> =
        desired.iter().map(|(group, endpoints)| (group, endpoints.iter().collect())).collect();
    let mut kept: Vec<(&Slice, Group, Vec<&Value>)> = Vec::new();
    for slice in slices {
        // A slice of a deleted Service with the same name, which the garbage collector would delete later.
        if !owned(slice, service) {
            out.delete.push(slice.name.clone());
            continue;
        }
        let group = group_of(&slice.tree);
        let Some(mine) = left.get_mut(&group) else {
            out.delete.push(slice.name.clone());
            continue;
        };
        let present = slice.tree["endpoints"].as_array().into_iter().flatten();
        let stay: Vec<&Value> = present.filter_map(|old| mine.remove(&identity(old))).collect();
        kept.push((slice, group, stay));
    }
    for (group, missing) in left {
        let mut missing: Vec<&Value> = missing.into_values().collect();
        for (_, _, endpoints) in kept.iter_mut().filter(|(_, g, _)| g == group) {
            let room = MAX.saturating_sub(endpoints.len()).min(missing.len());
            endpoints.extend(missing.drain(..room));
        }
        for chunk in missing.chunks(MAX) {
            out.create.push(slice(service, group, chunk));
        }
    }
    let mut filled: HashMap<Group, bool> = HashMap::new();
    for (old, group, endpoints) in kept {
        let has_slice = filled.entry(group.clone()).or_insert(false);
        // An empty slice is kept only as the placeholder of a Service without endpoints.
        let placeholder = desired.get(&group).is_some_and(BTreeMap::is_empty) && !*has_slice;
        if endpoints.is_empty() && !placeholder {
            out.delete.push(old.name.clone());
            continue;
        }
        *has_slice = true;
        // Family and ports are those of the group.
        let labels = labels(service);
        let same = list(&old.tree, "/endpoints").iter().eq(endpoints.iter().copied());
        if !same || old.tree["metadata"]["labels"] != labels {
            let others = old.tree.as_object().into_iter().flatten().filter(|(key, _)| *key != "endpoints");
            let mut tree: Value = others.map(|(key, value)| (key.clone(), value.clone())).collect();
            tree["endpoints"] = endpoints.into_iter().cloned().collect();
            tree["metadata"]["labels"] = labels;
            out.update.push((old.name.clone(), tree));
        }
    }
    for (group, endpoints) in desired {
        let has_slice = filled.get(group).copied().unwrap_or(false);
        if endpoints.is_empty() && !has_slice {
            out.create.push(slice(service, group, &[]));
        }
    }
    out
}

fn owned(slice: &Slice, service: &ServiceObject) -> bool {
    list(&slice.tree, "/metadata/ownerReferences")
        .iter()
        .any(|owner| owner["uid"] == *service.meta().uid && owner["kind"] == "Service")
}

/// Whether a pod with an address is not an endpoint yet because its node is unknown.
pub(super) fn waits_for_node(service: &ServiceObject, pod: &PodObject, zones: &Zones) -> bool {
    let has_address = !pod.status.pod_ip.is_empty() || !pod.status.pod_ips.is_empty();
    has_address
        && !service.spec.publish_not_ready_addresses
        && !zones.contains_key(pod.spec.node_name.as_str())
}

/// The desired endpoints of a Service.
pub(super) fn desired_endpoints(service: &ServiceObject, pods: &[PodObject], zones: &Zones) -> Desired {
    let mut out = Desired::new();
    let families: Vec<String> = match &*service.spec.ip_families {
        [] => vec!["IPv4".into()],
        families => families.iter().map(ToString::to_string).collect(),
    };
    for family in families {
        let mut any = false;
        for pod in pods.iter().filter(|p| service.selects(&p.meta().labels) && !p.is_finished()) {
            let addresses = addresses(pod, &family);
            if addresses.is_empty() || waits_for_node(service, pod, zones) {
                continue;
            }
            any = true;
            let endpoint = endpoint(service, pod, &addresses, zones);
            let ports = Value::from(ports_of(service, pod)).to_string();
            out.entry((family.clone(), ports)).or_default().insert(identity(&endpoint), endpoint);
        }
        if !any {
            out.entry((family, "[]".into())).or_default();
        }
    }
    out
}

/// Extends the endpoints of the `changed` pods to those that some slices should have: all other endpoints in these slices stay as they
/// are. `elsewhere` has the families of the Service's other slices, which need no placeholder.
pub(super) fn keep_unchanged(
    desired: &mut Desired,
    changed: &Names,
    slices: &[Slice],
    elsewhere: &BTreeSet<String>,
) {
    for slice in slices {
        let is_kept = |old: &&Value| !changed.contains(old["targetRef"]["name"].as_str().unwrap_or_default());
        let kept = list(&slice.tree, "/endpoints").iter().filter(is_kept);
        let mut kept = kept.map(|old| (identity(old), old.clone())).peekable();
        if kept.peek().is_some() {
            desired.entry(group_of(&slice.tree)).or_default().extend(kept);
        }
    }
    let mut filled = elsewhere.clone();
    filled.extend(desired.iter().filter(|(_, all)| !all.is_empty()).map(|((family, _), _)| family.clone()));
    desired.retain(|(family, _), endpoints| !endpoints.is_empty() || !filled.contains(family));
}

fn endpoint(service: &ServiceObject, pod: &PodObject, addresses: &[&str], zones: &Zones) -> Value {
    let (serving, terminating) = (pod.is_ready(), pod.meta().deleting());
    let ready = service.spec.publish_not_ready_addresses || (serving && !terminating);
    let mut out = json!({
        "addresses": addresses,
        "conditions": {"ready": ready, "serving": serving, "terminating": terminating},
        "targetRef": target_ref(pod),
    });
    if !pod.spec.node_name.is_empty() {
        out["nodeName"] = pod.spec.node_name.as_str().into();
    }
    let zone = zones.get(pod.spec.node_name.as_str()).and_then(Option::as_deref);
    if let Some(zone) = zone {
        out["zone"] = zone.into();
    }
    if let Some(hints) = hints(service, pod, zone).filter(|_| ready) {
        out["hints"] = hints;
    }
    if let Some(hostname) = hostname(service, pod) {
        out["hostname"] = hostname.into();
    }
    out
}

/// Topology hints of a ready endpoint, by the Service's `trafficDistribution` (KEP-4444, KEP-3015).
fn hints(service: &ServiceObject, pod: &PodObject, zone: Option<&str>) -> Option<Value> {
    let same_node = match service.spec.traffic_distribution.as_deref()? {
        "PreferClose" | "PreferSameZone" => false,
        "PreferSameNode" => true,
        _ => return None,
    };
    let mut out = serde_json::Map::new();
    if let Some(zone) = zone {
        out.insert("forZones".into(), json!([{"name": zone}]));
    }
    if same_node && !pod.spec.node_name.is_empty() {
        out.insert("forNodes".into(), json!([{"name": pod.spec.node_name}]));
    }
    (!out.is_empty()).then_some(Value::Object(out))
}

/// Identifies an endpoint by its pod and addresses.
pub(super) fn identity(endpoint: &Value) -> String {
    format!("{}|{}", endpoint["targetRef"]["uid"].as_str().unwrap_or_default(), endpoint["addresses"])
}

pub(super) fn group_of(slice: &Value) -> Group {
    let family = slice["addressType"].as_str().unwrap_or_default().to_owned();
    let ports = slice["ports"].as_array().cloned().unwrap_or_default();
    (family, Value::from(ports).to_string())
}

/// The old slice with the endpoints and ports of the new one, and with these fields of its metadata.
pub(crate) fn updated(old: &Value, new: &Value, metadata: &[&str]) -> Value {
    let mut out = old.clone();
    for key in ["endpoints", "ports"] {
        out[key] = new[key].clone();
    }
    for key in metadata {
        out["metadata"][key] = new["metadata"][key].clone();
    }
    out
}

/// Whether two lists are equal; absent and null lists are empty.
pub(super) fn same_list(a: &Value, b: &Value) -> bool {
    let empty = |v: &Value| v.is_null() || v.as_array().is_some_and(Vec::is_empty);
    a == b || (empty(a) && empty(b))
}

fn labels(service: &ServiceObject) -> Value {
    let mut labels = endpoint_labels(service);
    labels.insert(well_known::SERVICE_NAME.into(), (*service.meta().name).into());
    labels.insert(well_known::SLICE_MANAGED_BY.into(), MANAGED_BY.into());
    labels.into()
}

fn slice(service: &ServiceObject, (family, ports): &Group, endpoints: &[&Value]) -> Value {
    let meta = service.meta();
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {
            "generateName": format!("{}-", meta.name), "namespace": meta.namespace, "labels": labels(service),
            "ownerReferences": [controller_reference("v1", "Service", &meta.name, &meta.uid)],
        },
        "addressType": family,
        "ports": serde_json::from_str::<Value>(ports).unwrap_or_default(),
        "endpoints": endpoints,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::decoded;

    fn plan(service: &ServiceObject, pods: &[PodObject], slices: &[Slice], zones: &Zones) -> Plan {
        super::plan(service, &desired_endpoints(service, pods, zones), slices)
    }

    fn service(extra: &[(&str, Value)]) -> ServiceObject {
        let mut spec = json!({
            "selector": {"app": "web"}, "clusterIP": "10.96.0.9", "ipFamilies": ["IPv4"],
            "ports": [{"name": "http", "protocol": "TCP", "port": 80, "targetPort": "web"}],
        });
        for (key, value) in extra {
            spec[*key] = value.clone();
        }
        let meta = json!({"name": "s", "namespace": "d", "uid": "u", "labels": {"l": "1"}});
        serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap()
    }

    fn pod(n: usize, ready: bool, deleting: bool) -> PodObject {
        let mut value = json!({
            "metadata": {"name": format!("p{n}"), "namespace": "d", "uid": format!("u{n}"), "labels": {"app": "web"}},
            "spec": {"nodeName": "n1", "containers": [{"ports": [{"name": "web", "protocol": "TCP", "containerPort": 8080}]}]},
            "status": {"phase": "Running", "podIPs": [{"ip": format!("10.244.{}.{}", n / 250, n % 250)}],
                "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}]},
        });
        if deleting {
            value["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        }
        serde_json::from_value(value).unwrap()
    }

    /// The node of the pods, without a zone.
    fn nodes() -> Zones {
        Zones::from([("n1".into(), None)])
    }

    fn created(plan: &Plan) -> Vec<Slice> {
        let named = plan.create.iter().enumerate();
        named.map(|(n, tree)| Slice { name: format!("s-{n}"), tree: tree.clone() }).collect()
    }

    #[test]
    fn conditions_follow_readiness_and_deletion() {
        let pods = [pod(1, true, false), pod(2, false, false), pod(3, true, true)];
        let plan = plan(&service(&[]), &pods, &[], &Zones::from([("n1".into(), Some("z".into()))]));
        let slice = &plan.create[0];
        let conditions: Vec<_> =
            slice["endpoints"].as_array().unwrap().iter().map(|e| &e["conditions"]).collect();
        assert_eq!(
            conditions,
            [
                &json!({"ready": true, "serving": true, "terminating": false}),
                &json!({"ready": false, "serving": false, "terminating": false}),
                &json!({"ready": false, "serving": true, "terminating": true}),
            ]
        );
        assert_eq!(slice["ports"], json!([{"name": "http", "port": 8080, "protocol": "TCP"}]));
        assert_eq!(slice["endpoints"][0]["zone"], "z");
        assert_eq!(slice["metadata"]["labels"]["kubernetes.io/service-name"], "s");
        let open = service(&[("publishNotReadyAddresses", true.into())]);
        let plan = self::plan(&open, &pods, &[], &nodes());
        assert_eq!(plan.create[0]["endpoints"][1]["conditions"]["ready"], true);
    }

    #[test]
    fn unchanged_endpoints_cause_no_write() {
        let pods = [pod(1, true, false)];
        let first = plan(&service(&[]), &pods, &[], &nodes());
        assert_eq!(plan(&service(&[]), &pods, &created(&first), &nodes()), Plan::default());
        let empty = plan(&service(&[]), &[], &[], &nodes());
        assert_eq!(empty.create.len(), 1, "a Service without endpoints has one empty slice");
        assert_eq!(plan(&service(&[]), &[], &created(&empty), &nodes()), Plan::default());
    }

    #[test]
    fn slices_are_filled_and_endpoints_stay_in_their_slice() {
        let pods: Vec<PodObject> = (0..250).map(|n| pod(n, true, false)).collect();
        let first = plan(&service(&[]), &pods, &[], &nodes());
        assert_eq!(
            first.create.iter().map(|s| s["endpoints"].as_array().unwrap().len()).collect::<Vec<_>>(),
            [100, 100, 50]
        );
        let slices = created(&first);
        // One pod is removed and two are added: one takes the free place, the other goes to the slice with room.
        let mut changed = pods[1..].to_vec();
        changed.extend([pod(300, true, false), pod(301, true, false)]);
        let second = plan(&service(&[]), &changed, &slices, &nodes());
        assert!(second.create.is_empty() && second.delete.is_empty());
        assert!(second.update.len() <= 2, "{} slices written", second.update.len());
    }

    #[test]
    fn a_service_without_endpoints_keeps_an_empty_slice() {
        let first = plan(&service(&[]), &[pod(1, true, false)], &[], &nodes());
        let second = plan(&service(&[]), &[], &created(&first), &nodes());
        assert_eq!(second.create.len(), 1);
        assert_eq!(second.delete, ["s-0"]);
    }

    #[test]
    fn pods_on_unknown_nodes_are_endpoints_only_with_publish_not_ready_addresses() {
        let pods = [pod(1, true, false)];
        assert_eq!(plan(&service(&[]), &pods, &[], &Zones::new()).create[0]["endpoints"], json!([]));
        assert!(waits_for_node(&service(&[]), &pods[0], &Zones::new()));
        assert!(
            !waits_for_node(&service(&[]), &decoded(&json!({})), &Zones::new()),
            "it is not scheduled yet"
        );
        let open = service(&[("publishNotReadyAddresses", true.into())]);
        let plan = plan(&open, &pods, &[], &Zones::new());
        assert_eq!(plan.create[0]["endpoints"].as_array().unwrap().len(), 1);
    }

    #[test]
    fn ready_endpoints_have_hints_by_traffic_distribution() {
        let pods = [pod(1, true, false), pod(2, false, false)];
        let zones = Zones::from([("n1".into(), Some("z".into()))]);
        let hints = |distribution: &str, zones: &Zones| {
            let plan = plan(&service(&[("trafficDistribution", distribution.into())]), &pods, &[], zones);
            let endpoints = plan.create[0]["endpoints"].as_array().unwrap().clone();
            assert_eq!(endpoints[1]["hints"], Value::Null);
            endpoints[0]["hints"].clone()
        };
        let zone = json!({"forZones": [{"name": "z"}]});
        assert_eq!(hints("PreferClose", &zones), zone);
        assert_eq!(hints("PreferSameZone", &zones), zone);
        assert_eq!(hints("PreferSameZone", &nodes()), Value::Null);
        let both = json!({"forZones": [{"name": "z"}], "forNodes": [{"name": "n1"}]});
        assert_eq!(hints("PreferSameNode", &zones), both);
        assert_eq!(hints("PreferSameNode", &nodes()), json!({"forNodes": [{"name": "n1"}]}));
        // Hints are removed with the setting.
        let near = service(&[("trafficDistribution", "PreferClose".into())]);
        let first = plan(&near, &pods, &[], &zones);
        let second = plan(&service(&[]), &pods, &created(&first), &zones);
        assert_eq!(second.update[0].1["endpoints"][0]["hints"], Value::Null);
    }

    #[test]
    fn slices_of_a_deleted_service_with_the_same_name_are_deleted() {
        let pods = [pod(1, true, false)];
        let mut old = created(&plan(&service(&[]), &pods, &[], &nodes()));
        old[0].tree["metadata"]["ownerReferences"][0]["uid"] = "earlier".into();
        let second = plan(&service(&[]), &pods, &old, &nodes());
        assert_eq!((second.create.len(), second.delete), (1, vec!["s-0".to_owned()]));
    }

    #[test]
    fn slices_of_services_without_a_selector_are_not_changed() {
        let none = service(&[("selector", Value::Null)]);
        assert_eq!(plan(&none, &[pod(1, true, false)], &[], &nodes()), Plan::default());
    }
}
