//! Defaults of pods that depend on other fields (`pkg/apis/core/v1/defaults.go`); all others are in the schema.

use serde_json::{Map, Value, json};
use skep_object::pod::amounts::{self, Part};
use skep_object::validation::At;

const GRACE: &str = "terminationGracePeriodSeconds";
const CONTAINERS: [&str; 3] = ["containers", "initContainers", "ephemeralContainers"];

/// Defaults of a pod spec in a Pod or a template.
pub(crate) fn spec(spec: &mut Value) {
    let Some(map) = spec.as_object_mut() else { return };
    mirror_service_account(map);
    drop_empty_overhead(map);
    for field in CONTAINERS {
        each(map.get_mut(field), |container| {
            let image = container.get("image").and_then(Value::as_str).unwrap_or_default();
            let policy = pull_policy(image);
            set_if_empty(container, "imagePullPolicy", policy);
        });
    }
    each(map.get_mut("volumes"), |volume| {
        if volume.iter().all(|(key, value)| key == "name" || value.is_null()) {
            volume.insert("emptyDir".into(), json!({}));
        }
        if let Some(image) = volume.get_mut("image").and_then(Value::as_object_mut) {
            let policy = pull_policy(image.get("reference").and_then(Value::as_str).unwrap_or_default());
            set_if_empty(image, "pullPolicy", policy);
        }
    });
}

/// Decoding keeps an empty overhead for the admission of new pods; it is never stored.
pub(super) fn drop_empty_overhead(spec: &mut Map<String, Value>) {
    if spec.get("overhead").and_then(Value::as_object).is_some_and(Map::is_empty) {
        spec.remove("overhead");
    }
}

/// Defaults of Pods but not of templates.
pub(super) fn pod(spec: &mut Value) {
    let Some(map) = spec.as_object_mut() else { return };
    if map.get("enableServiceLinks").is_none_or(Value::is_null) {
        map.insert("enableServiceLinks".into(), true.into());
    }
    // Templates keep a negative grace period, which causes a warning.
    if map.get(GRACE).and_then(Value::as_i64).is_some_and(|seconds| seconds < 0) {
        map.insert(GRACE.into(), 1.into());
    }
    let host_network = map.get("hostNetwork") == Some(&Value::Bool(true));
    for field in ["containers", "initContainers"] {
        each(map.get_mut(field), |container| {
            if let Some(resources) = container.get_mut("resources").and_then(Value::as_object_mut) {
                requests_from_limits(resources);
            }
            if host_network {
                each(container.get_mut("ports"), |port| {
                    let number = port.get("containerPort").cloned().unwrap_or(0.into());
                    if port.get("hostPort").and_then(Value::as_i64).unwrap_or(0) == 0 {
                        port.insert("hostPort".into(), number);
                    }
                });
            }
        });
    }
}

/// Completes the pod-level resources of a pod that has any. This follows admission, which may add containers.
///
/// A missing request is that of the containers, or else the pod's limit. A missing limit is that of the containers if each has one,
/// and at least the request.
pub(super) fn pod_resources(pod: &mut Value) {
    let root = At::root(pod);
    let spec = root.get("spec");
    let given = |part: &str| amounts::amounts(spec.get("resources").get(part).value());
    let (mut requests, mut limits) = (given("requests"), given("limits"));
    if requests.is_empty() && limits.is_empty() {
        return;
    }
    let [requested, limited] = [Part::Requests, Part::Limits].map(|part| amounts::of_containers(&spec, part));
    for (name, amount) in limited.iter().filter(|(name, _)| name.starts_with("hugepages-")) {
        if !requests.contains_key(name) {
            limits.entry(name.clone()).or_insert(*amount);
        }
    }
    let overcommittable = requested.iter().filter(|(name, _)| matches!(name.as_str(), "cpu" | "memory"));
    for (name, amount) in overcommittable.chain(limits.iter().filter(|(name, _)| amounts::is_pod_level(name)))
    {
        requests.entry(name.clone()).or_insert(*amount);
    }
    for (name, request) in requests.iter().filter(|(name, _)| amounts::is_pod_level(name)) {
        let is_limited = |container: At<'_, '_>| container.get("resources").get("limits").get(name).present();
        let all_limited = CONTAINERS.iter().all(|field| spec.get(field).items().all(is_limited));
        if let Some(sum) = limited.get(name).filter(|_| all_limited) {
            limits.entry(name.clone()).or_insert(if request > sum { *request } else { *sum });
        }
    }
    for (part, amounts) in [("requests", requests), ("limits", limits)] {
        for (name, amount) in amounts {
            pod["spec"]["resources"][part][name] = amount.to_string().into();
        }
    }
}

fn each(list: Option<&mut Value>, mut change: impl FnMut(&mut Map<String, Value>)) {
    for item in list.and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(map) = item.as_object_mut() {
            change(map);
        }
    }
}

fn set_if_empty(map: &mut Map<String, Value>, key: &str, value: &str) {
    if map.get(key).and_then(Value::as_str).unwrap_or_default().is_empty() {
        map.insert(key.into(), value.into());
    }
}

/// `serviceAccount` is the deprecated name of `serviceAccountName`; both are always set.
fn mirror_service_account(spec: &mut Map<String, Value>) {
    let text = |key: &str| spec.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
    let (name, old) = (text("serviceAccountName"), text("serviceAccount"));
    let name = if name.is_empty() { old } else { name };
    if !name.is_empty() {
        spec.insert("serviceAccountName".into(), name.as_str().into());
        spec.insert("serviceAccount".into(), name.into());
    }
}

/// Missing requests default to the limits.
fn requests_from_limits(resources: &mut Map<String, Value>) {
    let limits = match resources.get("limits").and_then(Value::as_object) {
        Some(limits) if !limits.is_empty() => limits.clone(),
        _ => return,
    };
    let requests = resources.entry("requests").or_insert_with(|| json!({}));
    if requests.is_null() {
        *requests = json!({});
    }
    if let Some(requests) = requests.as_object_mut() {
        for (name, limit) in limits {
            requests.entry(name).or_insert(limit);
        }
    }
}

/// Images with the tag `latest` or without tag are always pulled, since they may change. Images with a digest and invalid
/// references are not.
pub(crate) fn pull_policy(image: &str) -> &'static str {
    if image.contains('@') {
        return "IfNotPresent";
    }
    // A colon before the last slash belongs to a port.
    let (name, tag) = match image.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, tag),
        _ => (image, "latest"),
    };
    if tag == "latest" && is_repository(name) { "Always" } else { "IfNotPresent" }
}

/// Whether an image name without tag and digest is valid: a path, after a registry's host if the first part looks like one.
fn is_repository(name: &str) -> bool {
    let is_host = |part: &str| {
        part.contains(['.', ':']) || part == "localhost" || part.contains(|c: char| c.is_ascii_uppercase())
    };
    let path = match name.split_once('/') {
        Some((host, path)) if is_host(host) => path,
        _ => name,
    };
    // A name without a slash stands for `library/NAME`.
    let length = path.len() + if name.contains('/') { 0 } else { "library/".len() };
    length <= 255 && path.split('/').all(is_path_part)
}

/// Lower case letters and digits, separated by `.`, `_`, `__` or any number of `-`.
fn is_path_part(part: &str) -> bool {
    let alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let separators = part.split(alphanumeric).filter(|between| !between.is_empty());
    part.starts_with(alphanumeric)
        && part.ends_with(alphanumeric)
        && separators.into_iter().all(|j| matches!(j, "." | "_" | "__") || j.bytes().all(|b| b == b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_pull_policy_defaults_by_tag() {
        for (image, policy) in [
            ("web", "Always"),
            ("web:latest", "Always"),
            ("registry:5000/web", "Always"),
            ("registry:5000/web:1.2", "IfNotPresent"),
            ("web:1", "IfNotPresent"),
            ("web@sha256:0123", "IfNotPresent"),
            ("web:latest@sha256:0123", "IfNotPresent"),
            ("Registry/a__b/c--d.e", "Always"),
            ("registry/Web", "IfNotPresent"),
            ("Web", "IfNotPresent"),
            ("Not_Valid!", "IfNotPresent"),
            ("a..b:latest", "IfNotPresent"),
        ] {
            assert_eq!(pull_policy(image), policy, "{image}");
        }
    }

    #[test]
    fn pod_level_resources_are_completed_from_the_containers() {
        let both = |requests: Value, limits: Value| json!({"requests": requests, "limits": limits});
        let cpu = |amount: &str| json!({"cpu": amount});
        let limited = both(cpu("1"), cpu("2"));
        let pages = json!({"cpu": "1", "hugepages-2Mi": "4Mi"});
        for (given, containers, completed) in [
            (json!({}), json!([limited]), json!({})),
            (json!({"limits": cpu("5")}), json!([{}]), both(cpu("5"), cpu("5"))),
            (json!({"limits": cpu("5")}), json!([limited, limited]), both(cpu("2"), cpu("5"))),
            (json!({"requests": cpu("3")}), json!([limited, limited]), both(cpu("3"), cpu("4"))),
            (json!({"requests": cpu("3")}), json!([limited]), both(cpu("3"), cpu("3"))),
            (json!({"requests": cpu("3")}), json!([limited, {}]), json!({"requests": cpu("3")})),
            (
                json!({"requests": {"memory": "1Gi"}}),
                json!([limited]),
                both(json!({"cpu": "1", "memory": "1Gi"}), cpu("2")),
            ),
            (json!({"limits": cpu("1")}), json!([{"limits": pages}, {}]), both(pages.clone(), pages.clone())),
        ] {
            let containers: Value =
                containers.as_array().unwrap().iter().map(|r| json!({"resources": r})).collect();
            let mut pod = json!({"spec": {"resources": given, "containers": containers}});
            pod_resources(&mut pod);
            assert_eq!(pod["spec"]["resources"], completed, "{pod}");
        }
    }

    #[test]
    fn negative_grace_periods_become_one_second_except_in_templates() {
        for (written, stored) in [(-1, 1), (-30, 1), (0, 0), (30, 30)] {
            let mut value = json!({"containers": [], GRACE: written});
            spec(&mut value);
            assert_eq!(value[GRACE], written);
            pod(&mut value);
            assert_eq!(value[GRACE], stored);
        }
    }

    #[test]
    fn defaults_depend_on_other_pod_fields() {
        let mut value = json!({
            "hostNetwork": true, "serviceAccount": "robot",
            "volumes": [{"name": "a"}, {"name": "b", "secret": {"secretName": "s"}}],
            "containers": [{
                "name": "c", "image": "web:1", "ports": [{"containerPort": 80}],
                "resources": {"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m"}},
            }],
        });
        spec(&mut value);
        pod(&mut value);
        let once = value.clone();
        spec(&mut value);
        pod(&mut value);
        assert_eq!(value, once, "defaults are idempotent");
        assert_eq!(value["serviceAccountName"], "robot");
        assert_eq!(value["volumes"][0]["emptyDir"], json!({}));
        assert!(value["volumes"][1].get("emptyDir").is_none());
        let container = &value["containers"][0];
        assert_eq!(container["imagePullPolicy"], "IfNotPresent");
        assert_eq!(container["ports"][0]["hostPort"], 80);
        assert_eq!(container["resources"]["requests"], json!({"cpu": "500m", "memory": "1Gi"}));
        assert_eq!(value["enableServiceLinks"], true);
    }
}
