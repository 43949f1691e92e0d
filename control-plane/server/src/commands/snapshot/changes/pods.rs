//! Pure: what changes for containers. They stay out of the swap space, and do not start without their devices and labels.

use super::{Change, Cluster, name_of};
use skep_views::pod_details::Container;
use skep_views::{NodeDetails, PodDetails};
use std::collections::HashSet;

pub(super) fn changes(cluster: &Cluster<'_>) -> Vec<Change> {
    let (mut swapping, mut without_cdi) = (Vec::new(), HashSet::new());
    for (meta, NodeDetails { status, .. }) in cluster.views("core/nodes") {
        swapping.extend(status.info.swap.map(|_| name_of(&meta)));
        without_cdi
            .extend(status.info.runtime_version.starts_with("containerd://1.6.").then(|| name_of(&meta)));
    }
    let (mut with_devices, mut labelled) = (Vec::new(), Vec::new());
    for (meta, PodDetails { spec, .. }) in cluster.views("core/pods") {
        let containers = || spec.init_containers.iter().chain(&spec.containers);
        if without_cdi.contains(spec.node_name.as_str()) && containers().any(has_devices) {
            with_devices.push(name_of(&meta));
        }
        if spec.selinux.is_some() || containers().any(|container| container.selinux.is_some()) {
            labelled.push(name_of(&meta));
        }
    }
    vec![
        Change::new(
            "On nodes without the setting swap-behavior, new containers use no swap space.",
            "To let Burstable pods swap, set `swap-behavior: LimitedSwap`.",
            swapping,
        ),
        Change::new(
            "With containerd 1.6, a container no longer starts if its driver gives it CDI devices.",
            "Upgrade containerd on the nodes of these pods, unless their driver works without CDI.",
            with_devices,
        ),
        Change::new(
            "On nodes that enforce SELinux, a container no longer starts without its seLinuxOptions.",
            "On such nodes, install container-selinux, and restart skep-containerd.",
            labelled,
        ),
    ]
}

/// Whether a container has a claim or an extended resource.
fn has_devices(Container { resources, .. }: &Container) -> bool {
    !resources.claims.is_empty() || resources.limits.iter().any(|(name, _)| name.contains('/'))
}

#[cfg(test)]
mod tests {
    use super::super::{of, stored};
    use super::*;
    use serde_json::json;

    #[test]
    fn nodes_with_swap_and_pods_with_devices_or_labels_are_named() {
        let node =
            |name, info| ("core/nodes", json!({"metadata": {"name": name}, "status": {"nodeInfo": info}}));
        let pod = |name, node, container| {
            let spec = json!({"nodeName": node, "containers": [container]});
            ("core/pods", json!({"metadata": {"namespace": "a", "name": name}, "spec": spec}))
        };
        let gpu = json!({"resources": {"limits": {"a.b/gpu": 1}}});
        let all = stored(&[
            node("old", json!({"containerRuntimeVersion": "containerd://1.6.20~ds1"})),
            node("new", json!({"containerRuntimeVersion": "containerd://2.1.4", "swap": {"capacity": 1}})),
            pod("plain", "old", json!({"resources": {"limits": {"cpu": 1}}})),
            pod("claims", "old", json!({"resources": {"claims": [{"name": "c"}]}})),
            pod("gpu", "old", gpu.clone()),
            pod("served", "new", gpu),
            pod("label", "new", json!({"securityContext": {"seLinuxOptions": {"level": "s0"}}})),
        ]);
        let subjects = Vec::from_iter(changes(&Cluster(&all)).iter().map(|change| change.subjects.join(" ")));
        assert_eq!(subjects, ["new", "a/claims a/gpu", "a/label"]);
        let is_listed = |former| of(former, &all).iter().any(|change| change.what.contains("swap"));
        assert_eq!(["0.4.2", "", "0.5.0"].map(is_listed), [true, true, false]);
    }
}
