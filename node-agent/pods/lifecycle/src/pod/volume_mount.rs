//! Which volumes containers use, and options of their mounts. Source: kubelet `GetPodVolumeNames`, `resolveRecursiveReadOnly`.

use super::spec::ephemeral;
use k8s_openapi::api::core::v1::{Container, PodSpec, VolumeMount};

/// Whether a container uses a volume of its pod, as a directory or as a block device.
pub fn uses(c: &Container, volume: &str) -> bool {
    let is_mounted = c.volume_mounts.iter().flatten().any(|m| m.name == volume);
    is_mounted || c.volume_devices.iter().flatten().any(|d| d.name == volume)
}

/// Whether any container of a pod uses a volume.
pub fn is_used(spec: &PodSpec, volume: &str) -> bool {
    let mut regular = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mut debuggers = spec.ephemeral_containers.iter().flatten().map(ephemeral);
    regular.any(|c| uses(c, volume)) || debuggers.any(|c| uses(&c, volume))
}

/// How a mount asks to be read-only with everything that is mounted below it; `None` if it does not.
fn mode(m: &VolumeMount) -> Option<&str> {
    m.recursive_read_only.as_deref().filter(|mode| !matches!(*mode, "" | "Disabled"))
}

/// Whether a mount of the container asks to be read-only with everything below it.
pub fn any_recursive(c: &Container) -> bool {
    c.volume_mounts.iter().flatten().any(|m| mode(m).is_some())
}

/// Whether a mount becomes read-only with everything below it; `supported` says whether the runtime can do that.
pub fn recursive_read_only(m: &VolumeMount, supported: bool) -> Result<bool, String> {
    let Some(mode) = mode(m) else { return Ok(false) };
    let propagation = m.mount_propagation.as_deref().filter(|propagation| *propagation != "None");
    let why = if m.read_only != Some(true) {
        "it is not read-only".to_owned()
    } else if let Some(propagation) = propagation {
        format!("it is not compatible with propagation {propagation:?}")
    } else if supported || mode == "IfPossible" {
        return Ok(supported);
    } else {
        "it is not supported by the runtime".to_owned()
    };
    Err(format!(
        "failed to resolve recursive read-only mode: volume {:?} requested recursive read-only mode, but {why}",
        m.name
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn resolve(mode: &str, fields: Value, supported: bool) -> Result<bool, String> {
        let mut mount = json!({"name": "v", "mountPath": "/v", "readOnly": true, "recursiveReadOnly": mode});
        mount.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        recursive_read_only(&serde_json::from_value(mount).unwrap(), supported)
    }

    #[test]
    fn a_volume_that_only_a_debugger_uses_is_not_skipped() {
        let spec = json!({
            "containers": [{"name": "c", "volumeMounts": [{"name": "a", "mountPath": "/a"}]}],
            "initContainers": [{"name": "i", "volumeDevices": [{"name": "b", "devicePath": "/b"}]}],
            "ephemeralContainers": [{"name": "e", "volumeMounts": [{"name": "d", "mountPath": "/d"}]}]});
        let spec: PodSpec = serde_json::from_value(spec).unwrap();
        let used = ["a", "b", "d", "unused"].map(|volume| is_used(&spec, volume));
        assert_eq!(used, [true, true, true, false]);
        assert!(uses(&spec.containers[0], "a") && !uses(&spec.containers[0], "d"));
    }

    #[test]
    fn required_read_only_trees_need_support_of_the_runtime() {
        for (mode, supported, expected) in [
            ("Disabled", true, Some(false)),
            ("IfPossible", false, Some(false)),
            ("IfPossible", true, Some(true)),
            ("Enabled", true, Some(true)),
            ("Enabled", false, None),
        ] {
            assert_eq!(resolve(mode, json!({}), supported).ok(), expected, "{mode} {supported}");
        }
        let error = resolve("Enabled", json!({}), false).unwrap_err();
        assert!(error.ends_with("but it is not supported by the runtime"), "{error}");
        assert!(resolve("Enabled", json!({"readOnly": false}), true).is_err());
        assert!(resolve("IfPossible", json!({"mountPropagation": "Bidirectional"}), true).is_err());
        assert_eq!(resolve("Enabled", json!({"mountPropagation": "None"}), true), Ok(true));
    }
}
