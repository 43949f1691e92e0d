//! Which volumes containers use, and paths and options of their mounts. Source: kubelet `GetPodVolumeNames`, `makeMounts`,
//! `getNestedMountpoints`.

use super::env::{Budget, TooLarge};
use super::spec::ephemeral;
use k8s_openapi::api::core::v1::{Container, PodSpec, VolumeMount};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Why a mount has no valid `subPath` (`CreateContainerConfigError`).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SubPathError {
    /// These variables are missing or empty. Without them, the container would get more of the volume than its part.
    #[error("missing value for {0}")]
    Missing(String),
    /// The path is absolute.
    #[error("error SubPath `{0}` must not be an absolute path")]
    Absolute(String),
    /// The path contains `..`.
    #[error("unable to provision SubPath `{0}`: must not contain '..'")]
    Backstep(String),
    /// The path is too long.
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
}

/// The part of its volume that a mount selects, if any.
pub fn sub_path(
    m: &VolumeMount,
    vars: &BTreeMap<String, String>,
    budget: &mut Budget,
) -> Result<Option<String>, SubPathError> {
    let mut missing = BTreeSet::new();
    let value = |name: &str| {
        let found = vars.get(name).filter(|value| !value.is_empty());
        missing.extend(found.is_none().then(|| name.to_owned()));
        found
    };
    let path = match m.sub_path_expr.as_deref().unwrap_or_default() {
        "" => m.sub_path.clone().unwrap_or_default(),
        expression => budget.expand_by(expression, value)?,
    };
    if !missing.is_empty() {
        Err(SubPathError::Missing(Vec::from_iter(missing).join(", ")))
    } else if path.starts_with('/') {
        Err(SubPathError::Absolute(path))
    } else if path.split('/').any(|part| part == "..") {
        Err(SubPathError::Backstep(path))
    } else {
        Ok(Some(path).filter(|path| !path.is_empty()))
    }
}

/// A path in a container, from its root and without `.`, `..` and needless slashes.
pub(super) fn absolute(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/').filter(|part| !matches!(*part, "" | ".")) {
        match part {
            ".." => _ = parts.pop(),
            name => parts.push(name),
        }
    }
    format!("/{}", parts.join("/"))
}

/// Where the runtime mounts a volume. The API accepts relative paths.
pub fn container_path(m: &VolumeMount) -> String {
    if m.mount_path.starts_with('/') { m.mount_path.clone() } else { absolute(&m.mount_path) }
}

/// The paths within a volume at which containers mount something else.
pub fn nested_mount_points(spec: &PodSpec, volume: &str) -> BTreeSet<PathBuf> {
    let regular = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let of_debuggers = spec.ephemeral_containers.iter().flatten().map(|e| &e.volume_mounts);
    let mut found = BTreeSet::new();
    for mounts in regular.map(|c| &c.volume_mounts).chain(of_debuggers).flatten() {
        for own in mounts.iter().filter(|m| m.name == volume).map(|m| absolute(&m.mount_path)) {
            let below = |m: &VolumeMount| {
                Some(Path::new(&absolute(&m.mount_path)).strip_prefix(&own).ok()?.to_owned())
            };
            let all: BTreeSet<PathBuf> =
                mounts.iter().filter_map(below).filter(|path| path != Path::new("")).collect();
            // A mount within another one needs its directory there.
            found.extend(
                all.iter().filter(|path| !path.ancestors().skip(1).any(|outer| all.contains(outer))).cloned(),
            );
        }
    }
    found
}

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
    fn a_sub_path_needs_all_its_variables_and_stays_in_the_volume() {
        let vars =
            [("A", "a"), ("EMPTY", ""), ("UP", "..")].map(|(name, value)| (name.into(), value.into())).into();
        for (expression, expected) in [
            ("", Ok(None)),
            ("$(A)/$$(B)/..b", Ok(Some("a/$(B)/..b"))),
            ("$(EMPTY)", Err("missing value for EMPTY")),
            ("$(Z)/$(A)/$(B)/$(Z)", Err("missing value for B, Z")),
            ("/$(A)", Err("error SubPath `/a` must not be an absolute path")),
            ("a/$(UP)/b", Err("unable to provision SubPath `a/../b`: must not contain '..'")),
        ] {
            let mount = VolumeMount { sub_path_expr: Some(expression.into()), ..VolumeMount::default() };
            let found = sub_path(&mount, &vars, &mut Budget::of("paths")).map_err(|error| error.to_string());
            assert_eq!(found.as_ref().map(Option::as_deref).map_err(String::as_str), expected);
        }
    }

    #[test]
    fn a_relative_mount_path_begins_at_the_root() {
        let of =
            |path: &str| container_path(&VolumeMount { mount_path: path.into(), ..VolumeMount::default() });
        assert_eq!(["data", "./a//b/", "../a", "/a/"].map(of), ["/data", "/a/b", "/a", "/a/"]);
    }

    #[test]
    fn mount_points_of_all_containers_are_within_the_volume() {
        let mounts = |own: &str, others: &[&str]| {
            let others = others.iter().map(|path| json!({"name": "other", "mountPath": path}));
            let all = Vec::from_iter(others.chain([json!({"name": "v", "mountPath": own})]));
            json!([{"name": "c", "volumeMounts": all}])
        };
        let spec = json!({
            "containers": mounts("/a/", &["/a/b/c/", "/a/b/c/d", "/ab", "/a/../out"]),
            "initContainers": mounts("x", &["/x/i", "/a/not"]), "ephemeralContainers": mounts("/x", &["/x/e"])});
        let found = nested_mount_points(&serde_json::from_value(spec).unwrap(), "v");
        assert_eq!(found, ["b/c", "e", "i"].map(PathBuf::from).into());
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
