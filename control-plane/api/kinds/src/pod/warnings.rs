//! Warnings about pods and pod templates (`pkg/api/pod/warnings.go`).

use super::annotations::{APP_ARMOR, SECCOMP_CONTAINER, SECCOMP_POD, profile};
use crate::warnings::{address, fraction, old_key, old_keys, old_label};
use skep_object::budget::MAX_MESSAGES;
use skep_object::validation::{At, same, text};
use std::collections::{BTreeMap, BTreeSet};

/// Deprecated volume types, with their warnings.
const OLD_VOLUMES: [(&str, &str); 9] = [
    ("photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
    ("gitRepo", "deprecated in v1.11, and disabled by default in v1.33+"),
    ("scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ("storageos", "deprecated in v1.22, non-functional in v1.25+"),
    ("quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("rbd", "deprecated in v1.28, non-functional in v1.31+"),
];

/// Deprecated annotations that fields have replaced.
const OLD_ANNOTATIONS: [(&str, &str); 3] = [
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        "non-functional in v1.16+; use the \"priorityClassName\" field instead",
    ),
    ("security.alpha.kubernetes.io/sysctls", "non-functional in v1.11+; use the \"sysctls\" field instead"),
    (
        "security.alpha.kubernetes.io/unsafe-sysctls",
        "non-functional in v1.11+; use the \"sysctls\" field instead",
    ),
];

const NO_SELECTOR: &str = "a null labelSelector results in matching no pod";

/// Warnings about a pod or pod template.
pub(crate) fn pod(object: &At<'_, '_>) -> Vec<String> {
    let (metadata, spec) = (object.get("metadata"), object.get("spec"));
    let mut warnings = Vec::new();
    placement(&mut warnings, &spec);
    let annotations = metadata.get("annotations");
    for (name, why) in OLD_ANNOTATIONS {
        if annotations.get(name).present() {
            warnings.push(format!("{}: {why}", annotations.key(name).path()));
        }
    }
    volumes(&mut warnings, &spec);
    spec.get("volumes").items().for_each(|volume| super::overlaps::warn(&mut warnings, &volume));
    duplicates(&mut warnings, &spec.get("hostAliases"), "ip");
    let secrets = spec.get("imagePullSecrets");
    duplicates(&mut warnings, &secrets, "name");
    for secret in secrets.items().filter(|secret| secret.get("name").text().is_empty()) {
        warnings.push(format!("{}: invalid empty name \"\"", secret.path().child("name")));
    }
    for resource in ["memory", "ephemeral-storage"] {
        amount(&mut warnings, &spec.get("overhead"), resource);
    }
    profiles(&mut warnings, &annotations, &spec, object.get("status").present());
    containers(&mut warnings, &spec);
    ports(&mut warnings, &spec);
    let grace = spec.get("terminationGracePeriodSeconds");
    if grace.int().is_some_and(|seconds| seconds < 0) {
        warnings.push(format!(
            "{}: must be >= 0; negative values are invalid and will be treated as 1",
            grace.path()
        ));
    }
    affinity(&mut warnings, &spec.get("affinity"));
    warnings.extend(spec.get("dnsConfig").get("nameservers").items().flat_map(|at| address(&at)));
    for alias in spec.get("hostAliases").items() {
        warnings.extend(address(&alias.get("ip")));
    }
    warnings
}

/// Warns about fractional byte quantities.
fn amount(warnings: &mut Vec<String>, amounts: &At<'_, '_>, resource: &str) {
    warnings.extend(fraction(&amounts.key(resource)));
}

fn placement(warnings: &mut Vec<String>, spec: &At<'_, '_>) {
    let selector = spec.get("nodeSelector");
    for (name, at) in selector.entries() {
        if let Some(why) = old_label(name) {
            warnings.push(format!("{}: {why}", at.path()));
        }
    }
    let affinity = spec.get("affinity");
    let affinity = affinity.get("nodeAffinity");
    let required = affinity.get("requiredDuringSchedulingIgnoredDuringExecution");
    required.get("nodeSelectorTerms").items().for_each(|term| warnings.extend(old_keys(&term)));
    let preferred = affinity.get("preferredDuringSchedulingIgnoredDuringExecution");
    for term in preferred.items() {
        let preference = term.get("preference");
        warnings.extend(old_keys(&preference));
        preference.get("matchExpressions").items().for_each(|one| label_values(warnings, &one.get("values")));
    }
    let constraints = spec.get("topologySpreadConstraints");
    for constraint in constraints.items() {
        warnings.extend(old_key(&constraint.get("topologyKey")));
        let selector = constraint.get("labelSelector");
        if !selector.present() {
            warnings.push(format!("{}: {NO_SELECTOR}", selector.path()));
        }
    }
}

/// Warns about values that no label can have. Validation accepts them in a preferred node affinity.
fn label_values(warnings: &mut Vec<String>, values: &At<'_, '_>) {
    for value in values.items() {
        if warnings.len() >= MAX_MESSAGES {
            return;
        }
        for why in text::label_value(value.text()) {
            warnings.push(format!("{}: {} is invalid, {why}", value.path(), value.text()));
        }
    }
}

/// Warns about the annotations for seccomp and AppArmor. In a pod, unlike a template, the latter were copied to the fields before.
fn profiles(warnings: &mut Vec<String>, annotations: &At<'_, '_>, spec: &At<'_, '_>, is_pod: bool) {
    let has = |owner: &At<'_, '_>, field: &str| owner.get("securityContext").get(field).present();
    let seccomp = |owner: &At<'_, '_>, key: &str| {
        (annotations.get(key).present() && !has(owner, "seccompProfile")).then(|| {
            format!(
                "{}: non-functional in v1.27+; use the \"seccompProfile\" field instead",
                annotations.key(key).path()
            )
        })
    };
    warnings.extend(seccomp(spec, SECCOMP_POD));
    let context = spec.get("securityContext");
    let of_pod = context.get("appArmorProfile");
    each_container(spec, |container| {
        let name = container.get("name").text().to_owned();
        warnings.extend(seccomp(container, &format!("{SECCOMP_CONTAINER}{name}")));
        let key = format!("{APP_ARMOR}{name}");
        let annotation = annotations.key(&key);
        let is_that_of_pod = of_pod.present() && same(profile(annotation.text()).as_ref(), of_pod.value());
        if annotation.present() && (is_pod || !has(container, "appArmorProfile")) && !is_that_of_pod {
            warnings.push(format!(
                "{}: deprecated since v1.30; use the \"appArmorProfile\" field instead",
                annotation.path()
            ));
        }
    });
}

fn volumes(warnings: &mut Vec<String>, spec: &At<'_, '_>) {
    let volumes = spec.get("volumes");
    for volume in volumes.items() {
        for (index, (field, why)) in OLD_VOLUMES.into_iter().enumerate() {
            // Upstream reports this between `glusterfs` and `cephfs`.
            if index == 7 {
                let claim = volume.get("ephemeral");
                let claim = claim.get("volumeClaimTemplate");
                let claim = claim.get("spec");
                amount(warnings, &claim.get("resources").get("requests"), "storage");
            }
            let at = volume.get(field);
            if at.present() {
                warnings.push(format!("{}: {why}", at.path()));
            }
        }
    }
}

/// Warns about items that have the same value in a field.
fn duplicates(warnings: &mut Vec<String>, list: &At<'_, '_>, field: &str) {
    let mut seen = BTreeSet::new();
    for item in list.items() {
        let at = item.get(field);
        if !seen.insert(at.text()) {
            warnings.push(format!("{}: duplicate {field} {:?}", at.path(), at.text()));
        }
    }
}

fn each_container(spec: &At<'_, '_>, mut visit: impl FnMut(&At<'_, '_>)) {
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        spec.get(list).items().for_each(|container| visit(&container));
    }
}

fn containers(warnings: &mut Vec<String>, spec: &At<'_, '_>) {
    each_container(spec, |container| {
        let resources = container.get("resources");
        for resource in ["memory", "ephemeral-storage"] {
            for list in ["limits", "requests"] {
                amount(warnings, &resources.get(list), resource);
            }
        }
        let mut seen = BTreeSet::new();
        for variable in container.get("env").items() {
            let name = variable.get("name").text().to_owned();
            let reference = format!("$({name})");
            if seen.insert(name.clone()) {
                continue;
            }
            let value = variable.get("value").text().to_owned();
            let bad =
                variable.get("valueFrom").present() || value == reference || !value.contains(&reference);
            if bad {
                warnings.push(format!(
                    "{}: hides previous definition of {name:?}, which may be dropped when using apply",
                    variable.path()
                ));
            }
        }
    });
}

/// A port of a container.
struct Port {
    path: String,
    address: String,
    host: i64,
}

fn ports(warnings: &mut Vec<String>, spec: &At<'_, '_>) {
    let mut all: BTreeMap<(i64, String), Vec<Port>> = BTreeMap::new();
    let mut names: BTreeMap<String, String> = BTreeMap::new();
    let mut duplicate_names = Vec::new();
    each_container(spec, |container| {
        for at in container.get("ports").items() {
            let text = |field: &str| at.get(field).text().to_owned();
            let number = |field: &str| at.get(field).int().unwrap_or(0);
            let port =
                Port { path: at.path().to_string(), address: text("hostIP"), host: number("hostPort") };
            let (inner, protocol, name) = (number("containerPort"), text("protocol"), text("name"));
            if !port.address.is_empty() && port.host == 0 {
                warnings.push(format!(
                    "{}: hostIP set without hostPort: {{Name:{name} HostPort:0 ContainerPort:{inner} Protocol:{protocol} \
                     HostIP:{}}}",
                    port.path, port.address
                ));
            }
            let others = all.entry((inner, protocol)).or_default();
            // A response has room for fewer warnings.
            for other in others.iter().take(MAX_MESSAGES.saturating_sub(warnings.len())) {
                let one_is_open = port.address.is_empty() != other.address.is_empty();
                let what = if port.address == other.address && port.host == other.host {
                    "duplicate"
                } else if port.host == 0 || other.host == 0 {
                    "overlapping"
                } else if port.host == other.host && one_is_open {
                    "dangerously ambiguous"
                } else {
                    continue;
                };
                warnings.push(format!("{}: {what} port definition with {}", port.path, other.path));
            }
            if !name.is_empty() {
                match names.get(&name) {
                    Some(other) => duplicate_names.push(format!(
                        "{}: duplicate port name {name:?} with {other}, services and probes that select ports by name will use \
                         {other}",
                        port.path
                    )),
                    None => drop(names.insert(name, port.path.clone())),
                }
            }
            others.push(port);
        }
    });
    warnings.append(&mut duplicate_names);
}

fn affinity(warnings: &mut Vec<String>, at: &At<'_, '_>) {
    for kind in ["podAffinity", "podAntiAffinity"] {
        let rules = at.get(kind);
        for term in rules.get("requiredDuringSchedulingIgnoredDuringExecution").items() {
            no_selector(warnings, &term);
        }
        for weighted in rules.get("preferredDuringSchedulingIgnoredDuringExecution").items() {
            no_selector(warnings, &weighted.get("podAffinityTerm"));
        }
    }
}

fn no_selector(warnings: &mut Vec<String>, term: &At<'_, '_>) {
    let selector = term.get("labelSelector");
    if !selector.present() {
        warnings.push(format!("{}: {NO_SELECTOR}", selector.path()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn deprecated_and_duplicate_fields_cause_warnings() {
        let object = json!({"spec": {
            "nodeSelector": {"beta.kubernetes.io/os": "linux"},
            "volumes": [{"name": "a", "gitRepo": {}}, {"name": "b", "emptyDir": {}}],
            "imagePullSecrets": [{"name": "a"}, {"name": "a"}, {"name": ""}],
            "containers": [
                {"name": "c", "ports": [{"name": "http", "containerPort": 80, "protocol": "TCP"}],
                    "resources": {"limits": {"memory": "100m"}},
                    "env": [{"name": "A", "value": "1"}, {"name": "A", "value": "$(A)2"}, {"name": "A", "value": "3"}]},
                {"name": "d", "ports": [{"name": "http", "containerPort": 80, "protocol": "TCP"}]}]}});
        let expected = [
            "spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use \"kubernetes.io/os\" instead",
            "spec.volumes[0].gitRepo: deprecated in v1.11, and disabled by default in v1.33+",
            "spec.imagePullSecrets[1].name: duplicate name \"a\"",
            "spec.imagePullSecrets[2].name: invalid empty name \"\"",
            "spec.containers[0].resources.limits[memory]: fractional byte value \"100m\" is invalid, must be an integer",
            "spec.containers[0].env[2]: hides previous definition of \"A\", which may be dropped when using apply",
            "spec.containers[1].ports[0]: duplicate port definition with spec.containers[0].ports[0]",
            "spec.containers[1].ports[0]: duplicate port name \"http\" with spec.containers[0].ports[0], services and probes \
             that select ports by name will use spec.containers[0].ports[0]",
        ];
        assert_eq!(pod(&At::root(&object)), expected);
    }

    #[test]
    fn annotations_of_profiles_and_overlapping_paths_cause_warnings() {
        let items = ["a", "ab", "a/b", "c/d", "c/"].map(|path| json!({"path": path}));
        let object = json!({
            "metadata": {"annotations": {SECCOMP_POD: "unconfined", format!("{APP_ARMOR}c"): "unconfined"}},
            "spec": {"containers": [{"name": "c"}], "volumes": [{"name": "v", "configMap": {"name": "m", "items": items}}]},
        });
        let expected = [
            r#"volume "v" (ConfigMap "m"): overlapping paths: "a/b" with "a""#,
            r#"volume "v" (ConfigMap "m"): overlapping paths: "c" with "c/d""#,
            r#"metadata.annotations[seccomp.security.alpha.kubernetes.io/pod]: non-functional in v1.27+; use the "seccompProfile" field instead"#,
            r#"metadata.annotations[container.apparmor.security.beta.kubernetes.io/c]: deprecated since v1.30; use the "appArmorProfile" field instead"#,
        ];
        assert_eq!(pod(&At::root(&object)), expected);
    }
}
