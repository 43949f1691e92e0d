//! Finds the cgroup that contains all pods of this machine.

use std::path::{Path, PathBuf};

/// Levels below the root at which a machine's kubelet has the cgroup of its pods, depending on its option `cgroupRoot`. Those of clusters
/// in containers are deeper.
const DEPTH: usize = 2;

/// Whether a kubelet gives this name to the cgroup of its pods: `kubepods`, or with systemd `kubepods.slice`, after the names of the
/// slices above it.
fn is_of_pods(name: &str) -> bool {
    let name = name.strip_suffix(".slice").unwrap_or(name);
    name == "kubepods" || name.ends_with("-kubepods")
}

fn has_pods(dir: &Path) -> bool {
    dir.file_name().and_then(|name| name.to_str()).is_some_and(is_of_pods)
}

/// The cgroup of all pods that a process belongs to. `processes` is its `/proc/PID/cgroup`, `mount` where cgroup2 is mounted.
fn above(processes: &str, mount: &Path) -> Option<PathBuf> {
    let own = mount.join(processes.lines().find_map(|line| line.strip_prefix("0::/"))?);
    own.ancestors().find(|dir| has_pods(dir)).map(Path::to_owned)
}

/// The first such cgroup below `root`.
fn below(root: &Path) -> Option<PathBuf> {
    let mut level = vec![root.to_owned()];
    for _ in 0..DEPTH {
        let entries = level.iter().filter_map(|dir| std::fs::read_dir(dir).ok()).flatten().flatten();
        let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let mut next: Vec<PathBuf> = directories.map(|entry| entry.path()).collect();
        next.sort();
        if let Some(found) = next.iter().find(|dir| has_pods(dir)) {
            return Some(found.clone());
        }
        level = next;
    }
    None
}

/// The cgroup of the pods of this machine's kubelet: the one around this agent if it runs in a pod, or else the first one in the
/// hierarchy.
pub fn find(mount: &Path) -> Option<PathBuf> {
    let own = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    above(&own, mount).filter(|dir| dir.is_dir()).or_else(|| below(mount))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_in_a_pod_finds_the_pods_of_its_own_kubelet() {
        let of = |own: &str| above(&format!("1:cpu:/x/kubepods\n0::{own}\n"), Path::new("/mnt"));
        let pod =
            "kubelet.slice/kubelet-kubepods.slice/kubelet-kubepods-besteffort.slice/cri-containerd-1.scope";
        let inner = PathBuf::from("/mnt/kubepods/pod1/2/kubelet.slice/kubelet-kubepods.slice");
        assert_eq!(of(&format!("/kubepods/pod1/2/{pod}")), Some(inner), "not of the one around it");
        assert_eq!(of("/kubepods/burstable/pod1/3"), Some("/mnt/kubepods".into()));
        assert_eq!(of("/system.slice/kubepods-like.service"), None);
        assert_eq!(of("/"), None);
    }

    #[test]
    fn pods_of_a_cluster_in_a_container_are_not_found() {
        let root = tempfile::tempdir().unwrap();
        let make = |path: &str| std::fs::create_dir_all(root.path().join(path)).unwrap();
        make("docker/1/kubelet/kubepods");
        make("system.slice/docker-2.scope/kubelet.slice/kubelet-kubepods.slice");
        assert_eq!(below(root.path()), None);
        make("kubelet.slice/kubelet-kubepods.slice/kubelet-kubepods-besteffort.slice");
        assert_eq!(below(root.path()), Some(root.path().join("kubelet.slice/kubelet-kubepods.slice")));
        make("kubepods.slice");
        assert_eq!(below(root.path()), Some(root.path().join("kubepods.slice")), "the highest one");
    }
}
