//! Environment variables, and texts that refer to them.

use serde_json::{Value, json};
use skep_testing::Random;

use super::inputs::{LOGIN, SETTINGS};

/// Names of variables, of which some also come from the image, the runtime, a Service or `envFrom`.
const NAMES: [&str; 11] = [
    "A",
    "B",
    "C",
    "with.dot",
    "2 words",
    "IMAGE",
    "HOSTNAME",
    "plain",
    "P_plain",
    "KUBERNETES_PORT",
    "MY_WEB_SERVICE_HOST",
];
/// Parts of texts beside references. None begins with a digit, which could extend an address before it.
const PARTS: [&str; 14] =
    ["$$", "$$(A);", "$$$(B);", "$", "$(", ")", "$()", "$($(A));", "${A}", "xé", " ", "\n", "=", "\"\\"];
/// Fields of the pod for variables and files.
pub(super) const FIELDS: [&str; 6] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "metadata.labels['example.test/tier']",
    "metadata.labels['missing']",
    "metadata.annotations['Example.test/note']",
];
/// Fields that only variables can have. The API still accepts `spec.host`, the former name of `spec.nodeName`.
const OWN_FIELDS: [&str; 7] = [
    "spec.nodeName",
    "spec.host",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];

/// A text with references to variables, and with what resembles them.
pub(super) fn text(random: &mut Random) -> String {
    let count = random.below(6);
    let part = |_| {
        if random.one_in(2) { format!("$({});", random.pick(&NAMES)) } else { random.pick(&PARTS).to_owned() }
    };
    (0..count).map(part).collect()
}

/// The resources of a container.
pub(super) fn resources(random: &mut Random) -> Value {
    random.pick(&[
        json!({}),
        json!({}),
        json!({"requests": {"cpu": "3m", "memory": "1500k"}}),
        json!({"requests": {"cpu": "0.0025", "memory": "0"}, "limits": {"cpu": "1500m", "memory": "0"}}),
        json!({"requests": {"cpu": "10m", "memory": "1Mi", "ephemeral-storage": "1k"},
               "limits": {"cpu": "750m", "memory": "123456789", "ephemeral-storage": "0.5Gi"}}),
    ])
}

/// A `resourceFieldRef` to a container with these resources. A limit that it lacks is that of the node, which can only be recognized undivided.
pub(super) fn resource_field(random: &mut Random, resources: &Value) -> Value {
    let (kind, name) =
        (random.pick(&["limits", "requests"]), random.pick(&["cpu", "memory", "ephemeral-storage"]));
    let is_of_node = kind == "limits" && resources[kind][name].as_str().is_none_or(|limit| limit == "0");
    let divisor = match name {
        "cpu" if is_of_node => "1m",
        "cpu" => random.pick(&["0", "1", "1m"]),
        _ if is_of_node => "1",
        _ => random.pick(&["0", "1", "1k", "1Ki", "1M", "1Mi", "1Gi", "1Ei"]),
    };
    json!({"resource": format!("{kind}.{name}"), "divisor": divisor})
}

/// The field `env` of a container with these resources.
pub(super) fn env(random: &mut Random, resources: &Value) -> Vec<Value> {
    let one = |number: usize| {
        let name = random.pick(&NAMES);
        let from = match random.below(10) {
            0..=3 => return json!({"name": name, "value": text(random)}),
            4 | 5 => json!({"fieldRef": {"fieldPath": random.pick(&[&FIELDS[..], &OWN_FIELDS].concat())}}),
            6 => {
                let from = json!({"resourceFieldRef": resource_field(random, resources)});
                return json!({"name": format!("RESOURCE_{number}"), "valueFrom": from});
            }
            7 => json!({"configMapKeyRef": {"name": "settings", "key": random.pick(&SETTINGS)}}),
            8 => json!({"secretKeyRef": {"name": "login", "key": random.pick(&LOGIN)}}),
            _ => {
                let (kind, object) = (["configMapKeyRef", "secretKeyRef"], ["settings", "login", "missing"]);
                json!({random.pick(&kind): {"name": random.pick(&object), "key": random.pick(&["binary", "plain"]), "optional": true}})
            }
        };
        json!({"name": name, "valueFrom": from})
    };
    (0..10).map(one).collect()
}

/// The field `envFrom` of a container.
pub(super) fn env_from(random: &mut Random) -> Vec<Value> {
    let all = vec![
        json!({"configMapRef": {"name": "settings"}}),
        json!({"secretRef": {"name": "login"}}),
        json!({"configMapRef": {"name": "settings"}, "prefix": "P_"}),
        json!({"secretRef": {"name": "login", "optional": true}, "prefix": "P_"}),
        json!({"configMapRef": {"name": "empty"}}),
        json!({"configMapRef": {"name": "missing", "optional": true}}),
        json!({"secretRef": {"name": "missing", "optional": true}}),
    ];
    let count = random.below(4);
    random.sample(all, count)
}
