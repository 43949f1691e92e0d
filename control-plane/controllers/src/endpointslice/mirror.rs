//! Mirroring of Endpoints to EndpointSlices, from the Endpoints and the existing slices. Pure: no clock or I/O.

use super::plan::{Group, Plan, Slice, group_of, identity, same_list, updated};
use crate::objects::controller_reference;
use crate::subsets::{MAX, read, repack};
use serde_json::{Value, json};
use skep_object::well_known;
use skep_object::well_known::{SERVICE_NAME, SKIP_MIRROR, SLICE_MANAGED_BY};
use skep_views::{FromTree, Header, TextMap};
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

pub(super) const MANAGED_BY: &str = "endpointslicemirroring-controller.k8s.io";
const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";
/// Annotations that describe the Endpoints object itself and are not copied.
const OWN_ANNOTATIONS: &[&str] = &[well_known::LAST_CHANGE_TRIGGER_TIME, well_known::LAST_APPLIED];

/// The actions to take, and the addresses left out.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Mirror {
    pub(super) plan: Plan,
    /// Number of invalid addresses.
    pub(super) invalid: usize,
    /// Number of all addresses left out, invalid ones included.
    pub(super) skipped: usize,
}

/// Whether Endpoints are mirrored: not if they are a leader election lock or have the label that disables it.
pub(super) fn should_mirror(endpoints: &Value) -> bool {
    let meta = Header::from_tree(endpoints).metadata;
    meta.labels.get(SKIP_MIRROR) != Some("true") && meta.annotations.get(LEADER).is_none()
}

/// Computes the slices: one for each subset and family.
pub(super) fn mirror(endpoints: &Value, slices: &[Slice]) -> Mirror {
    let mut out = Mirror::default();
    let mut desired: BTreeMap<Group, BTreeMap<String, Value>> = BTreeMap::new();
    for subset in repack(&read(endpoints)) {
        let ports = Value::from(subset.ports.iter().map(port).collect::<Vec<Value>>()).to_string();
        let all = subset.ready.iter().map(|a| (a, true)).chain(subset.not_ready.iter().map(|a| (a, false)));
        let mut room = MAX;
        for (address, ready) in all {
            if room == 0 {
                out.skipped += 1;
                continue;
            }
            match endpoint(address, ready) {
                Some((family, endpoint)) => {
                    room -= 1;
                    desired
                        .entry((family.to_owned(), ports.clone()))
                        .or_default()
                        .insert(identity(&endpoint), endpoint);
                }
                None => {
                    out.invalid += 1;
                    out.skipped += 1;
                }
            }
        }
    }
    let mut present: HashMap<Group, Vec<&Slice>> = HashMap::new();
    for slice in slices {
        present.entry(group_of(&slice.tree)).or_default().push(slice);
    }
    for (group, addresses) in desired {
        let new = slice(endpoints, &group, addresses.into_values().collect());
        let mut existing = present.remove(&group).unwrap_or_default().into_iter();
        match existing.next() {
            None => out.plan.create.push(new),
            Some(old) if same(&old.tree, &new) => {}
            Some(old) => {
                let tree = updated(&old.tree, &new, &["labels", "annotations", "ownerReferences"]);
                out.plan.update.push((old.name.clone(), tree));
            }
        }
        out.plan.delete.extend(existing.map(|slice| slice.name.clone()));
    }
    out.plan.delete.extend(present.into_values().flatten().map(|slice| slice.name.clone()));
    out.plan.delete.sort();
    out
}

/// A port in the format of EndpointSlices, which always has a name.
fn port(port: &Value) -> Value {
    let mut out = port.clone();
    if out["name"].is_null() {
        out["name"] = "".into();
    }
    out
}

/// The address family and endpoint of an address; `None` if it is invalid.
fn endpoint(address: &Value, ready: bool) -> Option<(&'static str, Value)> {
    let ip: IpAddr = address["ip"].as_str()?.parse().ok()?;
    let mut out = json!({"addresses": [ip.to_string()], "conditions": {"ready": ready}});
    for key in ["targetRef", "nodeName", "hostname"] {
        if let Some(value) = address.get(key).filter(|v| !v.is_null() && **v != "") {
            out[key] = value.clone();
        }
    }
    Some((if ip.is_ipv4() { "IPv4" } else { "IPv6" }, out))
}

fn slice(endpoints: &Value, (family, ports): &Group, addresses: Vec<Value>) -> Value {
    let meta = Header::from_tree(endpoints).metadata;
    let own = [(SERVICE_NAME, &*meta.name), (SLICE_MANAGED_BY, MANAGED_BY)];
    let labels: BTreeMap<&str, &str> = meta.labels.iter().chain(own).collect();
    let annotations: TextMap =
        meta.annotations.iter().filter(|(key, _)| !OWN_ANNOTATIONS.contains(key)).collect();
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {
            "generateName": format!("{}-", meta.name), "namespace": meta.namespace,
            "labels": labels, "annotations": annotations,
            "ownerReferences": [controller_reference("v1", "Endpoints", &meta.name, &meta.uid)],
        },
        "addressType": family,
        "ports": serde_json::from_str::<Value>(ports).unwrap_or_default(),
        "endpoints": addresses,
    })
}

/// Whether the fields managed by this controller are equal.
fn same(old: &Value, new: &Value) -> bool {
    let addresses = |tree: &Value| -> BTreeMap<String, Value> {
        let all = tree["endpoints"].as_array().into_iter().flatten();
        all.map(|endpoint| (identity(endpoint), endpoint.clone())).collect()
    };
    let metadata = |tree: &Value| {
        let meta = Header::from_tree(tree).metadata;
        (meta.labels, meta.annotations, meta.owner_references.first().map(|owner| owner.uid.clone()))
    };
    addresses(old) == addresses(new)
        && same_list(&old["ports"], &new["ports"])
        && metadata(old) == metadata(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(subsets: Value) -> Value {
        json!({
            "metadata": {"name": "s", "namespace": "d", "uid": "u", "labels": {"l": "1"}, "annotations": {
                "a": "1", "endpoints.kubernetes.io/last-change-trigger-time": "2026-01-01T00:00:00Z"}},
            "subsets": subsets,
        })
    }

    fn one(ips: &[&str], port: u16) -> Value {
        let addresses: Vec<Value> = ips.iter().map(|ip| json!({"ip": ip})).collect();
        json!({"addresses": addresses, "ports": [{"port": port, "protocol": "TCP"}]})
    }

    fn created(mirror: &Mirror) -> Vec<Slice> {
        let all = mirror.plan.create.iter().enumerate();
        all.map(|(n, tree)| Slice { name: format!("s-{n}"), tree: tree.clone() }).collect()
    }

    #[test]
    fn a_slice_has_the_addresses_ports_and_labels_of_the_endpoints() {
        let mirror = mirror(&endpoints(json!([one(&["10.1.2.3"], 80)])), &[]);
        let [slice] = mirror.plan.create.as_slice() else { panic!("{mirror:?}") };
        assert_eq!(slice["ports"], json!([{"name": "", "port": 80, "protocol": "TCP"}]));
        assert_eq!(slice["endpoints"], json!([{"addresses": ["10.1.2.3"], "conditions": {"ready": true}}]));
        assert_eq!(slice["addressType"], "IPv4");
        assert_eq!(
            slice["metadata"]["labels"],
            json!({"l": "1", "kubernetes.io/service-name": "s", "endpointslice.kubernetes.io/managed-by": MANAGED_BY})
        );
        assert_eq!(slice["metadata"]["annotations"], json!({"a": "1"}));
        assert_eq!(slice["metadata"]["ownerReferences"][0]["kind"], "Endpoints");
        assert_eq!((mirror.invalid, mirror.skipped), (0, 0));
    }

    #[test]
    fn families_and_ports_have_separate_slices() {
        let both = endpoints(json!([one(&["10.1.2.3", "fd00::1", "wrong"], 80), one(&["10.1.2.4"], 81)]));
        let first = mirror(&both, &[]);
        let kinds: Vec<(&str, i64)> = first
            .plan
            .create
            .iter()
            .map(|s| (s["addressType"].as_str().unwrap(), s["ports"][0]["port"].as_i64().unwrap()))
            .collect();
        assert_eq!(kinds, [("IPv4", 80), ("IPv4", 81), ("IPv6", 80)]);
        assert_eq!((first.invalid, first.skipped), (1, 1));
        let together = endpoints(json!([one(&["10.1.2.3"], 80), one(&["10.1.2.3"], 81)]));
        assert_eq!(mirror(&together, &[]).plan.create.len(), 1, "subsets with the same address are merged");
    }

    #[test]
    fn unchanged_endpoints_cause_no_write() {
        let all = endpoints(json!([one(&["10.1.2.3", "10.1.2.4"], 80)]));
        let slices = created(&mirror(&all, &[]));
        assert_eq!(mirror(&all, &slices), Mirror::default());
        let reordered = endpoints(json!([one(&["10.1.2.4", "10.1.2.3"], 80)]));
        assert_eq!(mirror(&reordered, &slices), Mirror::default());
    }

    #[test]
    fn changes_update_the_existing_slice() {
        let slices = created(&mirror(&endpoints(json!([one(&["10.1.2.3"], 80)])), &[]));
        let next = mirror(&endpoints(json!([one(&["10.2.3.4"], 80)])), &slices);
        assert_eq!(next.plan.update[0].1["endpoints"][0]["addresses"], json!(["10.2.3.4"]));
        assert!(next.plan.create.is_empty() && next.plan.delete.is_empty());
        let mut labelled = endpoints(json!([one(&["10.1.2.3"], 80)]));
        labelled["metadata"]["labels"]["m"] = "2".into();
        assert_eq!(mirror(&labelled, &slices).plan.update[0].1["metadata"]["labels"]["m"], "2");
        let twice = [slices[0].clone(), Slice { name: "z".into(), ..slices[0].clone() }];
        let again = mirror(&endpoints(json!([one(&["10.1.2.3"], 80)])), &twice);
        assert_eq!(again.plan, Plan { delete: vec!["z".into()], ..Plan::default() });
        assert_eq!(mirror(&endpoints(json!([])), &slices).plan.delete, ["s-0"]);
    }

    #[test]
    fn a_subset_is_truncated_to_a_thousand_addresses_ready_ones_first() {
        let ips: Vec<String> = (0..1005).map(|n| format!("10.0.{}.{}", n / 250, n % 250)).collect();
        let address = |ip: &String| json!({"ip": ip});
        let subset = json!({
            "notReadyAddresses": ips[..10].iter().map(address).collect::<Vec<_>>(),
            "addresses": ips[10..].iter().map(address).collect::<Vec<_>>(),
            "ports": [{"port": 80, "protocol": "TCP"}],
        });
        let mirror = mirror(&endpoints(json!([subset])), &[]);
        let all = mirror.plan.create[0]["endpoints"].as_array().unwrap();
        let ready = all.iter().filter(|e| e["conditions"]["ready"] == true).count();
        assert_eq!((all.len(), ready, mirror.skipped, mirror.invalid), (1000, 995, 5, 0));
    }

    #[test]
    fn locks_and_endpoints_with_the_skip_label_are_not_mirrored() {
        assert!(should_mirror(&endpoints(json!([]))));
        assert!(!should_mirror(&json!({"metadata": {"labels": {SKIP_MIRROR: "true"}}})));
        assert!(!should_mirror(&json!({"metadata": {"annotations": {LEADER: "{}"}}})));
    }
}
