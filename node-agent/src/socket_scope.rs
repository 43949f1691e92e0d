//! Limits the translation of Service addresses to the node's own sockets and those of its pods, so that other clusters in containers on
//! this machine keep theirs.

use crate::dataplane::DataplaneHandle;
use crate::role::Role;
use crate::status::{AgentStatus, Subject};
use skep_dataplane::SocketScope;
use skep_pods::cgroup::Cgroups;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Interval between searches: the kubelet creates the cgroup when it starts.
const PERIOD: Duration = Duration::from_secs(30);
/// Levels below the root at which a machine's kubelet has the cgroup of its pods, depending on its option `cgroupRoot`. Those of clusters
/// in containers are deeper.
const DEPTH: usize = 2;

/// How the agent knows the sockets of pods.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PodSockets {
    /// It makes the network of all pods.
    Attached,
    /// By the kubelet's cgroups in this hierarchy, since another CNI plugin may have made the network of some pods.
    Kubelet(PathBuf),
    /// It does not, so Services are translated for all sockets.
    Unknown,
}

/// How an agent knows the sockets of pods. `has_root` says whether `--cgroup-root` is set.
pub(crate) fn pod_sockets(role: Role, has_root: bool, cgroups: &Cgroups) -> PodSockets {
    // With --cgroup-root, the eBPF programs see only this node's sockets. With cgroup v1, they do not see which cgroup a pod is in.
    let visible = !has_root && cgroups.pure_v2();
    match (role, cgroups.unified().filter(|_| visible)) {
        (Role::Node, _) | (Role::Network, None) => PodSockets::Attached,
        (Role::Network | Role::Services, Some(mount)) => PodSockets::Kubelet(mount.to_owned()),
        (Role::Services, None) => PodSockets::Unknown,
    }
}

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
pub(crate) fn find(mount: &Path) -> Option<PathBuf> {
    let own = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    above(&own, mount).filter(|dir| dir.is_dir()).or_else(|| below(mount))
}

/// Sets for which sockets Services are translated, and reports a failure as a problem of the node.
pub(crate) async fn apply(dataplane: &DataplaneHandle, scope: SocketScope, status: &AgentStatus) {
    let problem = match dataplane.set_socket_scope(scope.clone()).await {
        Ok(changed) => {
            if changed {
                tracing::info!(?scope, "changed the scope of socket-level Service translation");
            }
            None
        }
        Err(error) => Some(format!("cannot set the scope of socket-level Service translation: {error}")),
    };
    status.set_problems(Subject::SocketScope, problem.into_iter().collect());
}

/// Limits the translation to the node's own sockets and those of attached pods, if all running ones are.
pub(crate) async fn limit_to_attached(dataplane: &DataplaneHandle, all_attached: bool, status: &AgentStatus) {
    let scope = if all_attached { SocketScope::AttachedPods } else { SocketScope::All };
    apply(dataplane, scope, status).await;
    if !all_attached {
        let problem = "not all pods have their eBPF programs, so Services are also translated for containers outside the cluster; the \
                       agent's log has the cause, and a restart of the agent tries again";
        status.set_problems(Subject::SocketScope, vec![problem.to_owned()]);
    }
}

/// Limits the translation to the node's own sockets and the pods of its kubelet, whichever CNI plugin made their network. `mount` is where
/// cgroup2 is mounted. While the kubelet has no cgroup for pods, it is not limited: an earlier agent may have known others.
pub(crate) async fn follow_kubelet(dataplane: DataplaneHandle, mount: PathBuf, status: AgentStatus) {
    loop {
        let at = mount.clone();
        let pods = tokio::task::spawn_blocking(move || find(&at)).await.ok().flatten();
        apply(&dataplane, pods.map_or(SocketScope::All, SocketScope::Cgroup), &status).await;
        tokio::time::sleep(PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_of_another_cni_plugin_keep_their_services() {
        let unified = Cgroups::parse("cgroup2 /sys/fs/cgroup cgroup2 rw 0 0\n");
        let hybrid = Cgroups::parse(
            "cgroup2 /sys/fs/cgroup/unified cgroup2 rw 0 0\nm /sys/fs/cgroup/memory cgroup rw,memory 0 0\n",
        );
        let kubelet = || PodSockets::Kubelet("/sys/fs/cgroup".into());
        assert_eq!(pod_sockets(Role::Services, false, &unified), kubelet());
        assert_eq!(pod_sockets(Role::Network, false, &unified), kubelet());
        assert_eq!(pod_sockets(Role::Services, false, &hybrid), PodSockets::Unknown);
        assert_eq!(pod_sockets(Role::Services, true, &unified), PodSockets::Unknown);
        assert_eq!(pod_sockets(Role::Network, true, &unified), PodSockets::Attached);
        assert_eq!(pod_sockets(Role::Node, false, &unified), PodSockets::Attached);
    }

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
