//! Cgroup paths of pods for both cgroup drivers.
//! Source: kubelet `cm/cgroup_manager_linux.go` (`ToSystemd`, `ToCgroupfs`), runc `ExpandSlice`.

use super::admit;
use super::resources::{CgroupSettings, Qos, qos, shares};
use super::sandbox::Node;
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;
use skep_views::{FromTree, Text, views};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// Cgroup driver. The agent has to use the same one as the container runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Driver {
    /// Runtime and agent write to the cgroup file system directly.
    #[default]
    Cgroupfs,
    /// systemd manages cgroups: a pod is a slice, a container a scope.
    Systemd,
}

impl fmt::Display for Driver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cgroupfs => "cgroupfs",
            Self::Systemd => "systemd",
        })
    }
}

impl FromStr for Driver {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "cgroupfs" => Ok(Self::Cgroupfs),
            "systemd" => Ok(Self::Systemd),
            _ => Err(format!("unknown cgroup driver {text:?}; use cgroupfs or systemd")),
        }
    }
}

views! {
    /// The runtimes in containerd's configuration.
    struct Containerd {
        runtimes: Runtimes = "containerd",
    }

    struct Runtimes {
        default_name: Option<Text> = "defaultRuntimeName",
        by_name: BTreeMap<Text, Runtime> = "runtimes",
    }

    struct Runtime {
        kind: Text = "runtimeType",
        uses_systemd: bool = "options" / "SystemdCgroup",
    }
}

impl Driver {
    /// The driver according to containerd's configuration: the options of its default runtime. Needed for
    /// versions before 2.0, which report it nowhere else; a missing option means false.
    pub fn of_containerd(config: &Value) -> Option<Self> {
        let runtimes = Containerd::from_tree(config).runtimes;
        let runtime = runtimes.by_name.get(runtimes.default_name.as_ref()?)?;
        let is_runc = runtime.kind.starts_with("io.containerd.runc.");
        is_runc.then_some(if runtime.uses_systemd { Self::Systemd } else { Self::Cgroupfs })
    }
}

const SLICE: &str = ".slice";

/// The unit name at the end of a path, if it is a slice.
pub fn slice(path: &str) -> Option<&str> {
    path.rsplit('/').next().filter(|name| name.len() > SLICE.len() && name.ends_with(SLICE))
}

/// Path of a slice: `a-b` is `/a.slice/a-b.slice`.
fn expand(name: &str) -> String {
    let ends = name.match_indices('-').map(|(at, _)| at).chain([name.len()]);
    ends.map(|end| format!("/{}{SLICE}", &name[..end])).collect()
}

/// Path relative to the node's root cgroup `root`.
fn below(driver: Driver, root: &str, parts: &[&str]) -> String {
    match driver {
        Driver::Cgroupfs => format!("{}/{}", root.trim_end_matches('/'), parts.join("/")),
        Driver::Systemd => {
            let node = slice(root).map(|name| name.trim_end_matches(SLICE).to_owned());
            // A dash separates levels of the hierarchy.
            let parts = parts.iter().map(|part| part.replace('-', "_"));
            expand(&node.into_iter().chain(parts).collect::<Vec<_>>().join("-"))
        }
    }
}

/// Cgroup of a QoS class, for a node with the root cgroup `root`.
pub fn of_class(driver: Driver, root: &str, class: Qos) -> String {
    match class {
        Qos::Guaranteed => below(driver, root, &["kubepods"]),
        Qos::Burstable => below(driver, root, &["kubepods", "burstable"]),
        Qos::BestEffort => below(driver, root, &["kubepods", "besteffort"]),
    }
}

/// Cgroup of a pod, which is also the cgroup parent of its containers.
pub fn of_pod(driver: Driver, root: &str, class: Qos, uid: &str) -> String {
    let pod = format!("pod{uid}");
    match class {
        Qos::Guaranteed => below(driver, root, &["kubepods", &pod]),
        Qos::Burstable => below(driver, root, &["kubepods", "burstable", &pod]),
        Qos::BestEffort => below(driver, root, &["kubepods", "besteffort", &pod]),
    }
}

/// Cgroup settings of all pods together: what the system has for itself is theirs neither in CPU time, when CPUs are busy, nor in
/// memory. `processors`: how many are reserved.
pub fn of_all_pods(node: &Node, processors: usize) -> CgroupSettings {
    let cpu = node.cpu_milli.saturating_sub(node.reserved.cpu(processors));
    let memory = node.memory.saturating_sub(node.reserved.memory);
    CgroupSettings { shares: shares(cpu), memory, ..CgroupSettings::default() }
}

/// Cgroup settings of the QoS classes.
pub type Weights = [(Qos, CgroupSettings); 2];

/// CPU weights of the QoS cgroups relative to Guaranteed pods: the sum of requests for Burstable pods, the
/// minimum for BestEffort pods.
pub fn weights<'a>(pods: impl Iterator<Item = &'a Pod>) -> Weights {
    let burstable = pods.filter(|pod| pod.spec.as_ref().is_some_and(|spec| qos(spec) == Qos::Burstable));
    let requested = burstable.filter_map(|pod| admit::requests(pod, false).get("cpu").copied());
    let requested = requested.fold(0, i64::saturating_add);
    let weight = |milli| CgroupSettings { shares: shares(milli), ..CgroupSettings::default() };
    [(Qos::Burstable, weight(requested)), (Qos::BestEffort, weight(0))]
}

/// The controllers that a cgroup has but does not pass on to its children, from its files `cgroup.controllers` and
/// `cgroup.subtree_control`. Only these need a write: each one waits until the kernel has removed all deleted cgroups below.
pub fn disabled_controllers<'a>(available: &'a str, enabled: &str) -> Vec<&'a str> {
    let is_disabled = |name: &&str| !enabled.split_whitespace().any(|other| other == *name);
    available.split_whitespace().filter(is_disabled).collect()
}

/// Uid of the pod with a cgroup directory of that name.
pub fn uid(driver: Driver, directory: &str) -> Option<String> {
    match driver {
        Driver::Cgroupfs => directory.strip_prefix("pod").map(str::to_owned),
        Driver::Systemd => {
            let last = directory.strip_suffix(SLICE)?.rsplit('-').next()?;
            last.strip_prefix("pod").map(|uid| uid.replace('_', "-"))
        }
    }
    .filter(|uid| !uid.is_empty())
}

/// Why pods cannot be placed below the root cgroup `root`.
pub fn root_problem(driver: Driver, root: &str) -> Option<String> {
    let fits = |name: &str| root == expand(name.trim_end_matches(SLICE));
    if driver == Driver::Cgroupfs || root == "/" || slice(root).is_some_and(fits) {
        return None;
    }
    Some(format!(
        "with the systemd cgroup driver --cgroup-root must be a slice, not {root}; use a path such as \
         /sys/fs/cgroup/node1.slice, or omit the flag"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const UID: &str = "0f4a1b2c-7d5e-4f60-8a9b-1c2d3e4f5a6b";

    #[test]
    fn same_cgroup_paths_as_the_kubelet() {
        let rows = [
            (Driver::Cgroupfs, "/", Qos::Guaranteed, "/kubepods/pod0f4a1b2c-7d5e-4f60-8a9b-1c2d3e4f5a6b"),
            (
                Driver::Cgroupfs,
                "/n1",
                Qos::BestEffort,
                "/n1/kubepods/besteffort/pod0f4a1b2c-7d5e-4f60-8a9b-1c2d3e4f5a6b",
            ),
            (
                Driver::Systemd,
                "/",
                Qos::Burstable,
                "/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod0f4a1b2c_7d5e_4f60_8a9b_1c2d3e4f5a6b.slice",
            ),
            (
                Driver::Systemd,
                "/",
                Qos::Guaranteed,
                "/kubepods.slice/kubepods-pod0f4a1b2c_7d5e_4f60_8a9b_1c2d3e4f5a6b.slice",
            ),
            (
                Driver::Systemd,
                "/a.slice/a-b.slice",
                Qos::Guaranteed,
                "/a.slice/a-b.slice/a-b-kubepods.slice/a-b-kubepods-pod0f4a1b2c_7d5e_4f60_8a9b_1c2d3e4f5a6b.slice",
            ),
        ];
        for (driver, root, class, path) in rows {
            assert_eq!(of_pod(driver, root, class, UID), path);
            let (parent, name) = path.rsplit_once('/').unwrap();
            assert_eq!(of_class(driver, root, class), parent);
            assert_eq!(uid(driver, name).as_deref(), Some(UID), "{name}");
            assert_eq!(slice(path), (driver == Driver::Systemd).then_some(name));
        }
    }

    #[test]
    fn cgroup_driver_from_containerd_configuration() {
        let driver = |kind: &str, options: Value| {
            let runtimes = json!({"runc": {"runtimeType": kind, "options": options}, "other": {}});
            Driver::of_containerd(
                &json!({"containerd": {"defaultRuntimeName": "runc", "runtimes": runtimes}}),
            )
        };
        let runc = "io.containerd.runc.v2";
        assert_eq!(driver(runc, json!({"SystemdCgroup": true})), Some(Driver::Systemd));
        assert_eq!(driver(runc, json!({"SystemdCgroup": false})), Some(Driver::Cgroupfs));
        assert_eq!(driver(runc, Value::Null), Some(Driver::Cgroupfs));
        assert_eq!(driver("io.containerd.runsc.v1", json!({})), None);
        assert_eq!(Driver::of_containerd(&Value::Null), None);
    }

    #[test]
    fn best_effort_pods_have_the_lowest_weight() {
        let pod = |resources: Value| -> Pod {
            serde_json::from_value(json!({"spec": {"containers": [{"name": "c", "resources": resources}]}}))
                .unwrap()
        };
        let all = json!({"cpu": "2", "memory": "1Gi"});
        let pods = [
            pod(json!({"requests": {"cpu": "500m"}})),
            pod(json!({"requests": {"cpu": "1", "memory": "1Gi"}})),
            pod(json!({})),
            pod(json!({"requests": all, "limits": all})),
        ];
        let of = |pods: &[Pod]| weights(pods.iter()).map(|(class, k)| (class, k.shares));
        assert_eq!(of(&pods), [(Qos::Burstable, 1536), (Qos::BestEffort, 2)]);
        assert_eq!(of(&[]), [(Qos::Burstable, 2), (Qos::BestEffort, 2)]);
    }

    #[test]
    fn pods_together_leave_the_system_what_is_reserved() {
        let reserved = "cpu=500m,memory=1Gi".parse().unwrap();
        let node = Node { cpu_milli: 4000, memory: 8 << 30, reserved, ..Node::default() };
        let of = |processors| {
            let all = of_all_pods(&node, processors);
            (all.shares, all.memory >> 30, all.quota)
        };
        assert_eq!((of(0), of(2)), ((3584, 7, 0), (2048, 7, 0)));
    }

    #[test]
    fn enabled_controllers_are_not_enabled_again() {
        let all = "cpuset cpu io memory pids\n";
        assert_eq!(disabled_controllers(all, "cpuset cpu\n"), ["io", "memory", "pids"]);
        assert_eq!(disabled_controllers(all, all), [""; 0]);
        assert_eq!(disabled_controllers("cpu", ""), ["cpu"]);
    }

    #[test]
    fn qos_cgroups_are_not_pods() {
        for name in ["burstable", "cgroup.procs", "pod"] {
            assert_eq!(uid(Driver::Cgroupfs, name), None, "{name}");
        }
        for name in
            ["kubepods-burstable.slice", "kubepods-besteffort.slice", "kubepods-pod.slice", "cgroup.procs"]
        {
            assert_eq!(uid(Driver::Systemd, name), None, "{name}");
        }
    }

    #[test]
    fn systemd_requires_a_slice_as_root_cgroup() {
        for root in ["/", "/a.slice", "/a.slice/a-b.slice"] {
            assert_eq!(root_problem(Driver::Systemd, root), None, "{root}");
        }
        for root in ["/skep/node1", "/a-b.slice", "/a.slice/b.slice", "/.slice"] {
            assert!(root_problem(Driver::Systemd, root).unwrap().contains(root), "{root}");
        }
        assert_eq!(root_problem(Driver::Cgroupfs, "/skep/node1"), None);
    }
}
