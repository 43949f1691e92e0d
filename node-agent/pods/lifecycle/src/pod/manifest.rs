//! Pods from manifest files on the node, called static pods.
//! Source: kubelet `config/common.go`, `config/file_linux.go`.

use super::rules::terminal_phase;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use skep_object::decode::Format;
use skep_object::pod::refs;

/// Annotation with the source of a pod: `file` for static pods, `api` for others.
pub const SOURCE: &str = "kubernetes.io/config.source";
/// Annotation with the time at which a static pod was read.
const SEEN: &str = "kubernetes.io/config.seen";
/// Annotation with the hash of a static pod, which is its uid.
const HASH: &str = "kubernetes.io/config.hash";

/// Endings of files that editors and copying programs leave behind or have not finished.
const UNFINISHED: [&str; 6] = ["~", ".swp", ".swo", ".swx", ".tmp", ".part"];

/// Does with a pod what the API server does with a new one: defaults and validation. It gets the pod, its duplicate fields, the time,
/// and a function to call between the two steps. The error says what is invalid.
pub type Admit =
    fn(&mut Value, &[String], Timestamp, &dyn Fn(&mut Value) -> Result<(), String>) -> Result<(), String>;

/// Whether a file in the directory for manifests is one, going by its name.
pub fn is_manifest(name: &str) -> bool {
    !name.starts_with(['.', '#']) && !UNFINISHED.iter().any(|end| name.ends_with(end))
}

/// Marks a pod from the API server as such: otherwise its author could pass it off as a static pod, which preempts others. Drops
/// `managedFields`, which nobody on the node reads and which need more memory than the rest of the pod.
pub fn adopt_api_pod(pod: &mut Pod) {
    pod.metadata.managed_fields = None;
    if let Some(source) = pod.metadata.annotations.as_mut().and_then(|all| all.get_mut(SOURCE)) {
        "api".clone_into(source);
    }
}

/// The priority of the classes that every cluster has. Others are only known to the API server.
fn priority(class: &str) -> Option<i64> {
    match class {
        "system-node-critical" => Some(2_000_001_000),
        "system-cluster-critical" => Some(2_000_000_000),
        _ => None,
    }
}

/// The uid of a static pod. It depends on the contents, so that a changed file replaces the pod, but not on defaults, so that a new
/// version of the agent keeps it.
fn uid(tree: &Value, file: &str, node: &str) -> String {
    let text = format!("{node}\n{file}\n{tree}");
    let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    digest.as_ref().iter().take(16).map(|byte| format!("{byte:02x}")).collect()
}

/// Reads the pod in a manifest, JSON or YAML, with all defaults. The error says what is wrong with the file.
pub fn read(text: &[u8], file: &str, node: &str, now: Timestamp, admit: Admit) -> Result<Pod, String> {
    let decoded = skep_object::decode(text, Format::Yaml).map_err(|error| error.to_string())?;
    let mut tree = decoded.value;
    if tree["apiVersion"] != "v1" || tree["kind"] != "Pod" {
        return Err("a manifest must have one object, with \"apiVersion: v1\" and \"kind: Pod\"".to_owned());
    }
    let uid = uid(&tree, file, node);
    admit(&mut tree, &decoded.duplicates, now, &|tree| complete(tree, &uid, node, now))?;
    if let Some(kind) = refs::first_dependency(&tree)? {
        return Err(format!(
            "static pods may not reference {kind}: put the values into the manifest, or use a hostPath volume"
        ));
    }
    serde_json::from_value(tree).map_err(|error| error.to_string())
}

/// Sets what the API server and the scheduler decide for other pods.
fn complete(tree: &mut Value, uid: &str, node: &str, now: Timestamp) -> Result<(), String> {
    let metadata = &mut tree["metadata"];
    let name = metadata["name"].as_str().filter(|name| !name.is_empty()).ok_or("metadata.name is missing")?;
    let name = format!("{name}-{}", node.to_lowercase());
    metadata["name"] = name.into();
    metadata["uid"] = uid.into();
    if metadata["namespace"].as_str().is_none_or(str::is_empty) {
        metadata["namespace"] = "default".into();
    }
    let annotations = &mut metadata["annotations"];
    if let Some(given) = annotations.as_object_mut() {
        given.remove(refs::MIRROR);
    }
    annotations[SOURCE] = "file".into();
    annotations[SEEN] = now.to_string().into();
    annotations[HASH] = uid.into();

    let spec = &mut tree["spec"];
    spec["nodeName"] = node.into();
    if let Some(priority) = spec["priorityClassName"].as_str().and_then(priority) {
        spec["priority"] = priority.into();
    }
    // Otherwise a taint of the node would end the pod's API object.
    let tolerates_all = json!({"operator": "Exists", "effect": "NoExecute"});
    match spec["tolerations"].as_array_mut() {
        Some(given) if given.contains(&tolerates_all) => {}
        Some(given) => given.push(tolerates_all),
        None => spec["tolerations"] = json!([tolerates_all]),
    }
    Ok(())
}

/// A static pod with the status that it had before the agent restarted, so that its containers stay ready until they are probed. One that
/// has ended begins anew.
pub fn resume(pod: Pod, former: Option<&Pod>) -> Pod {
    let status = former.and_then(|former| former.status.as_ref());
    match status.filter(|status| !terminal_phase(status.phase.as_deref())) {
        Some(status) => Pod { status: Some(status.clone()), ..pod },
        None => pod,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &[u8], file: &str, node: &str, now: Timestamp) -> Result<Pod, String> {
        super::read(text, file, node, now, skep_kinds::pod::admit_static)
    }
    use crate::pod::admit::{is_critical, is_static};
    use k8s_openapi::api::core::v1::PodStatus;

    const WEB: &str = "apiVersion: v1\nkind: Pod\nmetadata:\n  name: web\nspec:\n  priorityClassName: system-node-critical\n  \
                       containers:\n  - name: c\n    image: i\n";

    fn parse(text: &str) -> Result<Pod, String> {
        read(text.as_bytes(), "/m/web.yaml", "node-1", Timestamp::UNIX_EPOCH)
    }

    #[test]
    fn static_pod_gets_name_uid_and_defaults() {
        let pod = parse(WEB).unwrap();
        assert_eq!(pod.metadata.name.as_deref(), Some("web-node-1"));
        assert_eq!(pod.metadata.namespace.as_deref(), Some("default"));
        let annotations = pod.metadata.annotations.clone().unwrap();
        assert_eq!(annotations.get(HASH), pod.metadata.uid.as_ref());
        assert_eq!(annotations[SOURCE], "file");
        assert!(is_static(&pod) && is_critical(&pod));
        let spec = pod.spec.unwrap();
        assert_eq!((spec.node_name.as_deref(), spec.priority), (Some("node-1"), Some(2_000_001_000)));
        assert_eq!(spec.restart_policy.as_deref(), Some("Always"));
        assert_eq!(spec.tolerations.unwrap()[0].effect.as_deref(), Some("NoExecute"));
        assert_eq!(spec.containers[0].image_pull_policy.as_deref(), Some("Always"), "the tag is latest");
    }

    #[test]
    fn only_changed_contents_change_the_uid() {
        let uid = |text: &str| parse(text).unwrap().metadata.uid.unwrap();
        assert_eq!(uid(WEB).len(), 32);
        assert_eq!(uid(WEB), uid(&format!("# a comment\n{WEB}")));
        assert_ne!(uid(WEB), uid(&WEB.replace("image: i", "image: j")));
        let json = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"},
            "spec": {"containers": [{"name": "c", "image": "i"}]}});
        assert_ne!(uid(WEB), uid(&json.to_string()));
    }

    #[test]
    fn errors_of_a_manifest_name_the_cause() {
        let changed = |from: &str, to: &str| WEB.replace(from, to);
        for (text, words) in [
            ("a: [".to_owned(), "YAML"),
            (String::new(), "kind: Pod"),
            ("apiVersion: v1\nkind: Service\n".to_owned(), "kind: Pod"),
            (changed("  name: web", "  labels: {}"), "metadata.name"),
            (changed("name: c", "name: C!"), "spec.containers[0].name"),
            (changed("image: i", "image: 3"), "image"),
            (format!("{WEB}  serviceAccountName: a\n"), "may not reference serviceaccounts"),
            (
                format!("{WEB}  volumes: [{{name: v, configMap: {{name: m}}}}]\n"),
                "may not reference configmaps",
            ),
        ] {
            let error = parse(&text).unwrap_err();
            assert!(error.contains(words), "{text}: {error}");
        }
    }

    #[test]
    fn static_pod_keeps_its_status_unless_it_has_ended() {
        let phase = |former: Option<&str>| {
            let former = former.map(|phase| Pod {
                status: Some(PodStatus { phase: Some(phase.to_owned()), ..PodStatus::default() }),
                ..Pod::default()
            });
            resume(parse(WEB).unwrap(), former.as_ref()).status.and_then(|status| status.phase)
        };
        let new = phase(None);
        assert_eq!(phase(Some("Running")).as_deref(), Some("Running"));
        assert_ne!(new.as_deref(), Some("Running"));
        assert_eq!((phase(Some("Failed")), phase(Some("Succeeded"))), (new.clone(), new));
    }

    #[test]
    fn files_of_editors_are_no_manifests() {
        for name in [".web.yaml", ".web.yaml.swp", "web.yaml~", "#web.yaml#", "web.yaml.tmp", "web.swp"] {
            assert!(!is_manifest(name), "{name}");
        }
        assert!(is_manifest("web.yaml") && is_manifest("web.json") && is_manifest("web"));
    }

    #[test]
    fn pod_of_a_user_cannot_pass_as_static() {
        let mut pod = parse(WEB).unwrap();
        pod.metadata.managed_fields = Some(Vec::new());
        adopt_api_pod(&mut pod);
        assert!(!is_static(&pod) && pod.metadata.managed_fields.is_none());
    }
}
