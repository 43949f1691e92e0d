//! Allocation of cluster addresses and node ports to Services (`pkg/registry/core/service/storage`).

use super::{Spec, is_external, text_field};
use crate::{keep_keys, same_key};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Whether a Service has cluster addresses: every type except for `ExternalName`. The address of a headless Service is `None`.
pub fn needs_cluster_ip(spec: &Spec) -> bool {
    text_field(spec, "type") != "ExternalName"
}

/// Whether the ports of a Service need node ports.
pub fn needs_node_ports(spec: &Spec) -> bool {
    match text_field(spec, "type") {
        "NodePort" => true,
        "LoadBalancer" => spec.get("allocateLoadBalancerNodePorts") != Some(&Value::Bool(false)),
        _ => false,
    }
}

/// Whether the ports of a Service can have node ports, allocated or requested.
fn may_have_node_ports(spec: &Spec) -> bool {
    matches!(text_field(spec, "type"), "NodePort" | "LoadBalancer")
}

/// Whether a Service needs a node port for health checks.
pub fn needs_health_check_port(spec: &Spec) -> bool {
    text_field(spec, "type") == "LoadBalancer" && text_field(spec, "externalTrafficPolicy") == "Local"
}

pub(super) fn ips(spec: &Spec) -> &[Value] {
    spec.get("clusterIPs").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

/// Synchronizes `clusterIP` and `clusterIPs`, for clients that set only one of them.
pub(super) fn normalize(spec: &mut Spec, before: Option<&Spec>) {
    let ip = text_field(spec, "clusterIP").to_owned();
    let Some(before) = before else {
        if !ip.is_empty() && ips(spec).is_empty() {
            spec.insert("clusterIPs".into(), json!([ip]));
        }
        return;
    };
    let was = text_field(before, "clusterIP");
    if !ips(before).is_empty() && ips(spec).is_empty() && ip == was {
        spec.insert("clusterIPs".into(), ips(before).into());
    }
    if ip != was && ips(spec) == ips(before) {
        if ip.is_empty() {
            spec.remove("clusterIPs");
        } else {
            spec.insert("clusterIPs".into(), json!([ip]));
        }
    }
}

/// Copies allocated values that an update omits, so that clients can write without reading first.
pub(super) fn fill_in(spec: &mut Spec, before: &Spec) {
    if needs_cluster_ip(before) && needs_cluster_ip(spec) {
        if text_field(spec, "clusterIP").is_empty() {
            keep_keys(spec, before, &["clusterIP"]);
        }
        if ips(spec).is_empty() {
            keep_keys(spec, before, &["clusterIPs"]);
        }
    }
    if needs_node_ports(before) && needs_node_ports(spec) {
        node_ports(spec, before);
    }
    let is_unset = |spec: &Spec| spec.get("healthCheckNodePort").and_then(Value::as_i64).unwrap_or(0) == 0;
    if needs_health_check_port(before) && needs_health_check_port(spec) && is_unset(spec) {
        keep_keys(spec, before, &["healthCheckNodePort"]);
    }
}

fn ports(spec: &Spec) -> impl Iterator<Item = &Spec> {
    spec.get("ports").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_object)
}

fn node_port(port: &Spec) -> i64 {
    port.get("nodePort").and_then(Value::as_i64).unwrap_or(0)
}

/// Ports keep their node ports by name, unless another port uses them.
fn node_ports(spec: &mut Spec, before: &Spec) {
    let taken: BTreeSet<i64> = ports(spec).map(node_port).filter(|p| *p != 0).collect();
    let by_name: BTreeMap<_, i64> = ports(before).map(|p| (text_field(p, "name"), node_port(p))).collect();
    let list = spec.get_mut("ports").and_then(Value::as_array_mut);
    for port in list.into_iter().flatten().filter_map(Value::as_object_mut) {
        if node_port(port) != 0 {
            continue;
        }
        let name = text_field(port, "name");
        let was = by_name.get(name).copied().unwrap_or(0);
        if was != 0 && !taken.contains(&was) {
            port.insert("nodePort".into(), was.into());
        }
    }
}

/// Releases values that the new type does not need, unless the client changed them explicitly.
pub(super) fn release_unneeded_fields(spec: &mut Spec, before: &Spec) {
    if needs_cluster_ip(before) && !needs_cluster_ip(spec) {
        if same_key(spec, before, "clusterIP") && same_key(spec, before, "clusterIPs") {
            spec.remove("clusterIP");
            spec.remove("clusterIPs");
        }
        drop_same(spec, before, "ipFamilies");
        drop_same(spec, before, "ipFamilyPolicy");
    }
    if may_have_node_ports(before) && !may_have_node_ports(spec) {
        // The ports may change at the same time, as long as there is no new node port.
        let had: BTreeSet<i64> = ports(before).map(node_port).collect();
        let none_new = ports(spec).map(node_port).all(|port| port == 0 || had.contains(&port));
        let list = spec.get_mut("ports").and_then(Value::as_array_mut);
        for port in list.into_iter().flatten().filter_map(Value::as_object_mut).filter(|_| none_new) {
            port.remove("nodePort");
        }
    }
    if needs_health_check_port(before) && !needs_health_check_port(spec) {
        drop_same(spec, before, "healthCheckNodePort");
    }
    if text_field(before, "type") == "LoadBalancer" && text_field(spec, "type") != "LoadBalancer" {
        drop_same(spec, before, "allocateLoadBalancerNodePorts");
        drop_same(spec, before, "loadBalancerClass");
    }
    if is_external(before) && !is_external(spec) {
        drop_same(spec, before, "externalTrafficPolicy");
    }
}

fn drop_same(spec: &mut Spec, before: &Spec, field: &str) {
    if same_key(spec, before, field) {
        spec.remove(field);
    }
}
