//! Nodes.

use super::columns::{AGE, Field, NAME, Text, TextOr, Whole, string, text_or};
use super::pod::EFFECTS;
use super::pod::annotations::as_field;
use serde_json::{Value, json};
use skep_api::{Column, Context, Strategy};
use skep_object::validation::{At, Errors, resources, text};
use skep_object::{FieldError, json};
use std::collections::BTreeSet;

/// Annotations with JSON, from the time before `spec.taints`.
const TAINTS: &str = "scheduler.alpha.kubernetes.io/taints";
const AVOID_PODS: &str = "scheduler.alpha.kubernetes.io/preferAvoidPods";

/// Nodes.
#[derive(Debug, Default)]
pub struct Node;

/// Synchronizes `podCIDR` with the first of `podCIDRs`; if both are set and differ, `podCIDR` wins.
fn sync_pod_cidrs(object: &mut Value) {
    let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) else { return };
    let one =
        spec.get("podCIDR").and_then(Value::as_str).filter(|range| !range.is_empty()).map(str::to_owned);
    let first = spec.get("podCIDRs").and_then(|all| all.get(0)).and_then(Value::as_str).map(str::to_owned);
    match (one, first) {
        (Some(one), first) if first.as_ref() != Some(&one) => {
            spec.insert("podCIDRs".into(), json!([one]));
        }
        (None, Some(first)) => {
            spec.insert("podCIDR".into(), first.into());
        }
        _ => {}
    }
}

/// Removes `configSource`, which can no longer be set, unless the old object has it.
fn drop_config_source(new: &mut Value, old: Option<&Value>) {
    let was_set =
        old.and_then(|old| old.pointer("/spec/configSource")).is_some_and(|source| !source.is_null());
    if let Some(spec) = new.get_mut("spec").and_then(Value::as_object_mut).filter(|_| !was_set) {
        spec.remove("configSource");
    }
}

impl Strategy for Node {
    fn default(&self, object: &mut Value) {
        sync_pod_cidrs(object);
        let status = object.get_mut("status").and_then(Value::as_object_mut);
        if let Some(status) = status.filter(|s| s.get("allocatable").is_none_or(Value::is_null))
            && let Some(capacity) = status.get("capacity").cloned()
        {
            status.insert("allocatable".into(), capacity);
        }
    }

    /// Keeps the status, because a node registers together with its status.
    fn prepare_create(&self, object: &mut Value, _context: &Context<'_>) {
        drop_config_source(object, None);
        super::keep_in(object, &Value::Null, "status", &["config"]);
    }

    fn prepare_status_update(&self, new: &mut Value, old: &Value) {
        super::keep(new, old, &["spec"]);
        // As `configSource`, it can no longer be set.
        if old.pointer("/status/config").is_none() {
            super::keep_in(new, old, "status", &["config"]);
        }
    }

    fn prepare_update(&self, new: &mut Value, old: &Value) {
        super::keep(new, old, &["status"]);
        drop_config_source(new, Some(old));
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let (metadata, spec) = (root.get("metadata"), root.get("spec"));
        annotations(&mut errors, &metadata.get("annotations"));
        // Upstream reports these two fields below `metadata`.
        taints(&mut errors, &metadata.get("taints").with_value(spec.get("taints").value()));
        let swap = object.pointer("/status/nodeInfo/swap/capacity").and_then(Value::as_i64);
        if let Some(bytes) = swap.filter(|bytes| *bytes <= 0) {
            let path = "metadata.nodeSwapStatus.capacity";
            errors.push(FieldError::invalid(path, bytes.into(), "must be greater than zero"));
        }
        let cidrs = spec.get("podCIDRs");
        for cidr in cidrs.items() {
            errors.text(&cidr, text::cidr(cidr.text()));
        }
        let ipv6_count = cidrs.texts().filter(|cidr| cidr.contains(':')).count();
        if cidrs.len() > 2 || (cidrs.len() == 2 && ipv6_count != 1) {
            errors.invalid(&cidrs, "may specify no more than one CIDR for each IP family");
        }
        amounts(&mut errors, &root);
        declared_features(&mut errors, &root);
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let (new, old) = (At::root(new), At::root(old));
        addresses(&mut errors, &new);
        let (new, old) = (new.get("spec"), old.get("spec"));
        for (field, shown) in [("podCIDRs", "podCIDR"), ("providerID", "providerID")] {
            let (is, was) = (new.get(field), old.get(field));
            if !was.is_empty() && is.json() != was.json() {
                let why = format!("node updates may not change {shown} except from \"\" to valid");
                errors.forbidden(&is, why);
            }
        }
        let id = new.get("externalID");
        if id.text() != old.get("externalID").text() {
            errors.forbidden(&id, "may not be updated");
        }
        errors.done()
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(new);
        annotations(&mut errors, &root.get("metadata").get("annotations"));
        amounts(&mut errors, &root);
        declared_features(&mut errors, &root);
        addresses(&mut errors, &root);
        errors.done()
    }

    fn warnings(&self, new: &Value, _old: Option<&Value>) -> Vec<String> {
        let root = At::root(new);
        let spec = root.get("spec");
        let mut warnings = Vec::new();
        if spec.get("configSource").present() {
            warnings.push("spec.configSource: the feature is removed".to_owned());
        }
        if !spec.get("externalID").is_empty() {
            warnings
                .push("spec.externalID: this field is deprecated, and is unused by Kubernetes".to_owned());
        }
        warnings.extend(spec.get("podCIDRs").items().filter_map(|at| crate::warnings::cidr(&at)));
        warnings
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    string("Status", "The status of the node", Whole(|node| state(&At::root(node)).into())),
    string("Roles", "The roles of the node", Whole(|node| text_or(&roles(&At::root(node)), "<none>"))),
    AGE,
    string("Version", "Version reported by the node agent.", Text("/status/nodeInfo/kubeletVersion")),
    string("Internal-IP", "Internal address.", Whole(|node| address_cell(node, "InternalIP"))).wide(),
    string("External-IP", "External address.", Whole(|node| address_cell(node, "ExternalIP"))).wide(),
    string("OS-Image", "Operating system of the node.", TextOr("/status/nodeInfo/osImage", "<unknown>"))
        .wide(),
    string(
        "Kernel-Version",
        "Kernel of the node, and its architecture.",
        Field("/status/nodeInfo", kernel_cell),
    )
    .wide(),
    string(
        "Container-Runtime",
        "Container runtime of the node, and its version.",
        TextOr("/status/nodeInfo/containerRuntimeVersion", "<unknown>"),
    )
    .wide(),
];

fn address_cell(node: &Value, kind: &str) -> Value {
    let found = json::list(node, "/status/addresses").iter().find(|a| json::text(a, "type") == kind);
    found.map_or("<none>", |a| json::text(a, "address")).into()
}

fn kernel_cell(info: &At<'_, '_>) -> Value {
    let kernel = match info.get("kernelVersion").text() {
        "" => "<unknown>",
        version => version,
    };
    match info.get("architecture").text() {
        "" => kernel.into(),
        architecture => format!("{kernel} ({architecture})").into(),
    }
}

fn annotations(errors: &mut Errors, all: &At<'_, '_>) {
    let (listed, avoided) = (all.get(TAINTS), all.get(AVOID_PODS));
    if !listed.is_empty() {
        match as_field(listed.text(), "io.k8s.api.core.v1.NodeSpec", "taints") {
            Ok(spec) => taints(errors, &listed.with_value(spec.get("taints"))),
            Err(why) => errors.push(FieldError::invalid(all.path(), TAINTS.into(), why)),
        }
    }
    if !avoided.is_empty() {
        match avoided_pods(avoided.text()) {
            Ok(list) => {
                avoided.with_value(Some(&list)).items().for_each(|entry| pod_signature(errors, &entry))
            }
            Err(why) => {
                errors.push(FieldError::invalid(all.path().child("AvoidPods"), AVOID_PODS.into(), why))
            }
        }
    }
}

/// The list in the annotation [`AVOID_PODS`], or null.
fn avoided_pods(json: &str) -> Result<Value, String> {
    let fields: Option<serde_json::Map<String, Value>> =
        serde_json::from_str(json).map_err(|why| why.to_string())?;
    let list = fields.and_then(|mut fields| fields.remove("preferAvoidPods")).unwrap_or_default();
    if list.is_array() || list.is_null() { Ok(list) } else { Err("preferAvoidPods must be a list".into()) }
}

/// Validates an entry of [`AVOID_PODS`]. Upstream writes its fields with capital letters.
fn pod_signature(errors: &mut Errors, entry: &At<'_, '_>) {
    let (signature, path) = (entry.get("podSignature"), entry.path().child("PodSignature"));
    let owner = signature.get("podController");
    if !owner.present() {
        errors.push(FieldError::required(path, ""));
    } else if !owner.get("controller").is_true() {
        let path = path.child("PodController").child("Controller");
        errors.push(FieldError::invalid(path, false.into(), "must point to a controller"));
    }
}

fn taints(errors: &mut Errors, at: &At<'_, '_>) {
    let mut seen = BTreeSet::new();
    for taint in at.items() {
        let (key, value, effect) = (taint.get("key"), taint.get("value"), taint.get("effect"));
        errors.text(&key, text::qualified_name(key.text()));
        let wrong = text::label_value(value.text());
        if !wrong.is_empty() {
            errors.invalid(&value, wrong.join(";"));
        }
        errors.one_of(&effect, EFFECTS);
        if !seen.insert((key.text(), effect.text())) {
            let mut twice = FieldError::duplicate(taint.path(), taint.json());
            twice.detail = "taints must be unique by key and effect pair".into();
            errors.push(twice);
        }
    }
}

fn amounts(errors: &mut Errors, root: &At<'_, '_>) {
    let status = root.get("status");
    for field in ["capacity", "allocatable"] {
        let list = status.get(field);
        for (name, _) in list.entries() {
            resources::amount(errors, &list.get(name), name);
        }
    }
}

fn declared_features(errors: &mut Errors, root: &At<'_, '_>) {
    let status = root.get("status");
    let mut last = None;
    for feature in status.get("declaredFeatures").items() {
        let name = feature.text();
        match last.replace(name) {
            Some(last) if last == name => errors.duplicate(&feature),
            Some(last) if last > name => errors.invalid(&feature, "list must be sorted alphabetically"),
            _ => {}
        }
        if !is_feature(name) {
            errors.invalid(&feature, "must be a name such as Feature or Feature/part");
        }
    }
}

fn is_feature(name: &str) -> bool {
    let is_part = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_alphabetic()) && part.bytes().all(|b| b.is_ascii_alphanumeric())
    };
    name.len() <= 253 && name.starts_with(|c: char| c.is_ascii_uppercase()) && name.split('/').all(is_part)
}

fn addresses(errors: &mut Errors, root: &At<'_, '_>) {
    let mut seen = BTreeSet::new();
    for address in root.get("status").get("addresses").items() {
        if !seen.insert((address.get("type").text(), address.get("address").text())) {
            errors.duplicate(&address);
        }
    }
}

fn state(root: &At<'_, '_>) -> String {
    let status = root.get("status");
    let list = status.get("conditions");
    let ready = list.items().filter(|c| c.get("type").text() == "Ready").last();
    let mut text = match ready {
        None => "Unknown".to_owned(),
        Some(condition) if condition.get("status").text() == "True" => "Ready".to_owned(),
        Some(_) => "NotReady".to_owned(),
    };
    if root.get("spec").get("unschedulable").is_true() {
        text.push_str(",SchedulingDisabled");
    }
    text
}

fn roles(root: &At<'_, '_>) -> String {
    let labels = root.get("metadata");
    let labels = labels.get("labels");
    let role = |(key, value): (&str, At<'_, '_>)| -> Option<String> {
        let role = match key.strip_prefix("node-role.kubernetes.io/") {
            Some(role) => role,
            None if key == "kubernetes.io/role" => value.text(),
            None => "",
        };
        (!role.is_empty()).then(|| role.to_owned())
    };
    labels.entries().filter_map(role).collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{messages, now};

    #[test]
    fn nodes_have_upstreams_table_cells() {
        let node = json!({
            "metadata": {
                "name": "n1", "creationTimestamp": "2026-05-01T11:00:00Z",
                "labels": {"node-role.kubernetes.io/worker": "", "kubernetes.io/role": "edge", "x": "y"},
            },
            "spec": {"unschedulable": true},
            "status": {
                "conditions": [{"type": "Ready", "status": "True"}],
                "addresses": [{"type": "InternalIP", "address": "10.0.0.1"}],
                "nodeInfo": {"kubeletVersion": "v1.36.0", "kernelVersion": "6.1", "architecture": "amd64",
                    "osImage": "Debian", "containerRuntimeVersion": "containerd://1.7"},
            },
        });
        assert_eq!(
            Node.cells(&node, now()),
            [
                "n1",
                "Ready,SchedulingDisabled",
                "edge,worker",
                "60m",
                "v1.36.0",
                "10.0.0.1",
                "<none>",
                "Debian",
                "6.1 (amd64)",
                "containerd://1.7"
            ]
        );
        let bare = json!({"metadata": {"name": "n1"}});
        assert_eq!(
            Node.cells(&bare, now()),
            [
                "n1",
                "Unknown",
                "<none>",
                "<unknown>",
                "",
                "<none>",
                "<none>",
                "<unknown>",
                "<unknown>",
                "<unknown>"
            ]
        );
        assert_eq!(Node.columns().len(), 10);
        let down = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
        assert_eq!(Node.cells(&down, now())[1], "NotReady");
    }

    #[test]
    fn invalid_nodes_are_rejected() {
        for (spec, wrong) in [
            (
                json!({"taints": [{"key": "a", "effect": "NoExecute"}, {"key": "a", "effect": "NoSchedule"}]}),
                "",
            ),
            (json!({"podCIDRs": ["10.244.0.0/24"]}), ""),
            (json!({"taints": [{"key": "a"}]}), "metadata.taints[0].effect: Required value"),
            (
                json!({"taints": [{"key": "a", "effect": "Never"}]}),
                "metadata.taints[0].effect: Unsupported value: \"Never\"",
            ),
            (json!({"taints": [{"effect": "NoExecute"}]}), "metadata.taints[0].key: Invalid value: \"\""),
            (
                json!({"taints": [{"key": "a", "effect": "NoExecute"}, {"key": "a", "effect": "NoExecute"}]}),
                "metadata.taints[1]: Duplicate value",
            ),
            (json!({"podCIDRs": ["10.244.0.0"]}), "spec.podCIDRs[0]: Invalid value"),
            (json!({"podCIDRs": ["10.0.0.0/24", "10.0.1.0/24"]}), "spec.podCIDRs: Invalid value"),
        ] {
            let text = messages(&Node.validate(&json!({"spec": spec})));
            assert!(text.starts_with(wrong) && text.is_empty() == wrong.is_empty(), "{spec}: {text}");
        }
        let bad = json!({"status": {"capacity": {"cpu": "-1"}}});
        assert!(messages(&Node.validate(&bad)).starts_with("status.capacity.cpu: Invalid value: \"-1\""));
    }

    #[test]
    fn declared_features_are_names_in_alphabetical_order() {
        let errors = |features: Value| {
            let node = json!({"status": {"declaredFeatures": features}});
            messages(&Node.validate_status_update(&node, &json!({})))
        };
        assert_eq!(errors(json!(skep_object::declared_features::OF_AGENT)), "");
        assert_eq!(errors(json!(["A", "B/part", "B/part/C1"])), "");
        for (features, wrong) in [
            (json!(["B", "A"]), "status.declaredFeatures[1]: Invalid value: \"A\": list must be sorted"),
            (json!(["A", "A"]), "status.declaredFeatures[1]: Duplicate value: \"A\""),
            (json!(["a"]), "status.declaredFeatures[0]: Invalid value: \"a\": must be a name"),
            (json!(["A/"]), "status.declaredFeatures[0]: Invalid value: \"A/\""),
            (json!(["A-b"]), "status.declaredFeatures[0]: Invalid value: \"A-b\""),
        ] {
            let found = errors(features.clone());
            assert!(found.starts_with(wrong), "{features}: {found}");
        }
    }

    #[test]
    fn immutable_node_fields_cannot_change() {
        let node = |provider: &str, cidr: &str| json!({"spec": {"providerID": provider, "podCIDRs": [cidr]}});
        assert_eq!(Node.validate_update(&node("a", "10.0.0.0/24"), &json!({})), []);
        let text = messages(&Node.validate_update(&node("b", "10.0.1.0/24"), &node("a", "10.0.0.0/24")));
        assert!(text.contains("spec.podCIDRs: Forbidden: node updates may not change podCIDR"), "{text}");
        assert!(
            text.contains("spec.providerID: Forbidden: node updates may not change providerID"),
            "{text}"
        );
    }

    #[test]
    fn the_swap_capacity_of_a_node_is_positive() {
        let check = |bytes: i64| {
            messages(&Node.validate(&json!({"status": {"nodeInfo": {"swap": {"capacity": bytes}}}})))
        };
        assert_eq!(check(1), "");
        assert_eq!(check(0), "metadata.nodeSwapStatus.capacity: Invalid value: 0: must be greater than zero");
    }

    #[test]
    fn the_json_in_annotations_of_nodes_is_validated() {
        let owned = |is_controller: bool| {
            json!({"preferAvoidPods": [{"podSignature": {"podController": {"controller": is_controller}}}]})
                .to_string()
        };
        let (controlled, uncontrolled) = (owned(true), owned(false));
        for (key, value, wrong) in [
            (TAINTS, "", ""),
            (TAINTS, r#"[{"key": "a", "effect": "NoSchedule"}]"#, ""),
            (TAINTS, r#"[{"key": "a"}]"#, "taints[0].effect: Required value"),
            (TAINTS, "a=b", "metadata.annotations: Invalid value"),
            (AVOID_PODS, controlled.as_str(), ""),
            (AVOID_PODS, uncontrolled.as_str(), "must point to a controller"),
            (AVOID_PODS, r#"{"preferAvoidPods": [{}]}"#, "[0].PodSignature: Required value"),
            (AVOID_PODS, "[]", "metadata.annotations.AvoidPods: Invalid value"),
        ] {
            let node = json!({"metadata": {"annotations": {key: value}}});
            for errors in [Node.validate(&node), Node.validate_status_update(&node, &json!({}))] {
                let text = messages(&errors);
                assert!(text.contains(wrong) && text.is_empty() == wrong.is_empty(), "{value}: {text}");
            }
        }
    }
}
