//! Limits of pods for disk: `ephemeral-storage` of containers, and `sizeLimit` of an emptyDir.

use super::PodUsage;
use k8s_openapi::api::core::v1::{Container, Pod};
use skep_object::Quantity;
use skep_object::quantity::QuantityFormat;
use skep_pods_lifecycle::pod::admit::is_critical;
use skep_pods_lifecycle::pod::resources::{total_limit, units};
use skep_pods_lifecycle::pod::rules::is_sidecar;

const RESOURCE: &str = "ephemeral-storage";

/// A limit that a pod exceeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Excess {
    /// Its name in metrics.
    pub signal: &'static str,
    /// Message in the status of the pod.
    pub message: String,
}

fn limit(container: &Container) -> Option<i64> {
    let limits = container.resources.as_ref()?.limits.as_ref()?;
    limits.get(RESOURCE).and_then(units).filter(|bytes| *bytes > 0)
}

/// Size limits of the pod's emptyDirs, by name of the volume. With `medium: Memory` the file system enforces them.
fn volume_limits(pod: &Pod) -> impl Iterator<Item = (&str, i64)> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| {
        let source = volume.empty_dir.as_ref().filter(|source| source.medium.as_deref() != Some("Memory"))?;
        let bytes = units(source.size_limit.as_ref()?).filter(|bytes| *bytes > 0)?;
        Some((volume.name.as_str(), bytes))
    })
}

/// Whether the pod can be evicted because of a limit, so that its disk usage has to be measured. Critical pods stay.
pub fn has_limits(pod: &Pod) -> bool {
    let mut containers =
        pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let any = volume_limits(pod).next().is_some() || containers.any(|container| limit(container).is_some());
    any && !is_critical(pod)
}

/// The first limit that the pod exceeds. `separate`: writable layers are not on the node's own file system.
pub fn exceeded(pod: &Pod, usage: &PodUsage, separate: bool) -> Option<Excess> {
    let above = |used: u64, limit: i64| i64::try_from(used).unwrap_or(i64::MAX) > limit;
    let text = |bytes: i64| Quantity::new(bytes, QuantityFormat::BinarySi).to_string();
    for (name, most) in volume_limits(pod) {
        if usage.volumes.get(name).is_some_and(|used| above(used.bytes, most)) {
            let message = format!("Usage of EmptyDir volume {name:?} exceeds the limit {:?}. ", text(most));
            return Some(Excess { signal: "emptydirfs.limit", message });
        }
    }
    let spec = pod.spec.as_ref()?;
    let total = total_limit(spec, RESOURCE);
    if total > 0 && above(usage.disk().bytes, total) {
        let total = text(total);
        let message =
            format!("Pod ephemeral local storage usage exceeds the total limit of containers {total}. ");
        return Some(Excess { signal: "ephemeralpodfs.limit", message });
    }
    usage.containers.iter().find_map(|one| {
        let sidecars = spec.init_containers.iter().flatten().filter(|container| is_sidecar(container));
        let container =
            spec.containers.iter().chain(sidecars).find(|container| container.name == one.name)?;
        let layer = if separate { 0 } else { one.layer.bytes };
        let most = limit(container).filter(|most| above(one.logs.bytes.saturating_add(layer), *most))?;
        let message =
            format!("Container {} exceeded its local ephemeral storage limit {:?}. ", one.name, text(most));
        Some(Excess { signal: "ephemeralcontainerfs.limit", message })
    })
}

#[cfg(test)]
mod tests {
    use super::super::{ContainerUsage, DiskUsage};
    use super::*;
    use serde_json::json;

    fn pod() -> Pod {
        let container =
            |name: &str, limit: &str| json!({"name": name, "resources": {"limits": {RESOURCE: limit}}});
        serde_json::from_value(json!({"spec": {
            "containers": [container("a", "10Mi"), container("b", "20Mi")],
            "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "5Mi"}}, {"name": "w", "emptyDir": {}},
                {"name": "m", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}}]}}))
        .unwrap()
    }

    fn mib(size: u64) -> DiskUsage {
        DiskUsage { bytes: size << 20, inodes: 1 }
    }

    /// Usage in MiB: layer and logs of the first container, the limited volume and the other one.
    fn usage([layer, logs, limited, other]: [u64; 4]) -> PodUsage {
        let container = ContainerUsage { name: "a".into(), memory: 0, layer: mib(layer), logs: mib(logs) };
        let volumes =
            [("v", limited), ("w", other), ("m", 9)].map(|(name, size)| (name.to_owned(), mib(size)));
        PodUsage { containers: vec![container], volumes: volumes.into(), ..PodUsage::default() }
    }

    #[test]
    fn each_limit_has_its_message() {
        let signal = |sizes, separate| exceeded(&pod(), &usage(sizes), separate).map(|excess| excess.signal);
        assert_eq!(signal([5, 5, 5, 6], false), None);
        assert_eq!(signal([0, 0, 6, 0], false), Some("emptydirfs.limit"));
        assert_eq!(signal([0, 0, 0, 22], false), Some("ephemeralpodfs.limit"));
        assert_eq!(signal([6, 5, 0, 0], false), Some("ephemeralcontainerfs.limit"));
        assert_eq!(signal([6, 5, 0, 0], true), None, "the layer is on another file system");
        let hosts = PodUsage { other: mib(31), ..PodUsage::default() };
        assert_eq!(exceeded(&pod(), &hosts, true).map(|excess| excess.signal), Some("ephemeralpodfs.limit"));
        let message = |sizes| exceeded(&pod(), &usage(sizes), false).unwrap().message;
        assert_eq!(message([0, 0, 6, 0]), "Usage of EmptyDir volume \"v\" exceeds the limit \"5Mi\". ");
        assert!(message([0, 0, 0, 22]).ends_with("total limit of containers 30Mi. "));
        assert_eq!(
            message([6, 5, 0, 0]),
            "Container a exceeded its local ephemeral storage limit \"10Mi\". "
        );
    }

    #[test]
    fn a_sidecar_has_its_own_limit() {
        let mut pod = pod();
        let spec = pod.spec.as_mut().unwrap();
        let sidecar = Container { restart_policy: Some("Always".into()), ..spec.containers.remove(0) };
        spec.init_containers = Some(vec![sidecar]);
        let signal = |sizes| exceeded(&pod, &usage(sizes), false).map(|excess| excess.signal);
        assert_eq!([[5, 5, 0, 0], [6, 5, 0, 0]].map(signal), [None, Some("ephemeralcontainerfs.limit")]);
    }

    #[test]
    fn only_limited_pods_are_measured() {
        assert!(has_limits(&pod()));
        let mut critical = pod();
        critical.spec.as_mut().unwrap().priority = Some(2_000_000_000);
        assert!(!has_limits(&critical));
        let free =
            json!({"spec": {"containers": [{"name": "c"}], "volumes": [{"name": "w", "emptyDir": {}}]}});
        assert!(!has_limits(&serde_json::from_value(free).unwrap()));
    }
}
