//! Limits the translation of Service addresses to the node's own sockets and those of its pods, so that other clusters in containers on
//! this machine keep theirs.

use crate::addresses;
use crate::dataplane::DataplaneHandle;
use crate::role::Role;
use crate::status::{AgentStatus, Subject};
use skep_agent_common::pods_cgroup::find;
use skep_client::Informer;
use skep_dataplane::SocketScope;
use skep_pod_interfaces::Network;
use skep_pods::cgroup::Cgroups;
use skep_views::{PodDetails, View as _};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Interval between searches: the kubelet creates the cgroup when it starts.
const PERIOD: Duration = Duration::from_secs(30);
/// Interval between searches for pods of another CNI plugin.
const STRAYS_PERIOD: Duration = Duration::from_secs(2);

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

/// Skep's pod network beside a kubelet, with all its pods attached.
pub(crate) struct OwnNetwork {
    pub(crate) network: Network,
    /// Its CNI configuration.
    pub(crate) config: PathBuf,
    /// The pods of this node.
    pub(crate) pods: Informer,
}

impl OwnNetwork {
    /// Whether the runtime may give a new pod to another plugin.
    fn has_rival(&self) -> bool {
        !self.config.exists() || self.network.conflicting_config().is_some()
    }

    /// The pods that have no sandbox in this network, by their UIDs, and whether their status shows one elsewhere.
    async fn missing_pods(&self) -> BTreeMap<String, bool> {
        let mut missing = BTreeMap::new();
        for pod in self.pods.list() {
            let meta = pod.meta();
            if self.network.sandbox(&meta.namespace, &meta.name).await.is_none() {
                missing
                    .insert(meta.uid.to_string(), !addresses::of_pod(&PodDetails::decode(&pod)).is_empty());
            }
        }
        missing
    }
}

/// The pods that another CNI plugin may have connected. The status alone does not tell: it still shows the sandbox of a pod that has just
/// left Skep's network.
#[derive(Default)]
struct Strays {
    /// Whether new pods have got Skep's network since the last check.
    is_closed: bool,
    /// Pods from before that, which were not seen in Skep's network, and whether they were connected at the last check.
    pods: BTreeMap<String, bool>,
}

impl Strays {
    /// Whether there are any; `None` until the next check if their status may be outdated. For the arguments, see [`OwnNetwork`].
    fn exist(&mut self, has_rival: bool, mut missing: BTreeMap<String, bool>) -> Option<bool> {
        if std::mem::replace(&mut self.is_closed, !has_rival) && !has_rival {
            missing.retain(|uid, _| self.pods.contains_key(uid));
        }
        let before = std::mem::replace(&mut self.pods, missing);
        let connected: Vec<&String> = self.pods.iter().filter_map(|(uid, is)| is.then_some(uid)).collect();
        if has_rival || connected.iter().any(|uid| before.get(*uid) == Some(&true)) {
            return Some(true);
        }
        connected.is_empty().then_some(false)
    }
}

/// Limits the translation to the node's own sockets and the pods of its kubelet, whichever CNI plugin made their network. `mount` is where
/// cgroup2 is mounted. While the kubelet has no cgroup for pods, it is not limited: an earlier agent may have known others.
///
/// That cgroup also contains clusters inside pods. So while all pods are in the `own` network, only their network namespaces count.
pub(crate) async fn follow_kubelet(
    dataplane: DataplaneHandle,
    mount: PathBuf,
    own: Option<OwnNetwork>,
    status: AgentStatus,
) {
    let (mut strays, mut applied) = (Strays::default(), None::<(bool, Instant)>);
    if let Some(own) = &own {
        own.pods.synced().await;
    }
    loop {
        let has_strays = match &own {
            Some(own) => strays.exist(own.has_rival(), own.missing_pods().await),
            None => Some(true),
        };
        if let Some(has_strays) = has_strays
            && applied.is_none_or(|(had, at)| had != has_strays || at.elapsed() >= PERIOD)
        {
            let scope = if has_strays { of_kubelet(mount.clone()).await } else { SocketScope::AttachedPods };
            apply(&dataplane, scope, &status).await;
            applied = Some((has_strays, Instant::now()));
        }
        tokio::time::sleep(if own.is_some() { STRAYS_PERIOD } else { PERIOD }).await;
    }
}

async fn of_kubelet(mount: PathBuf) -> SocketScope {
    let pods = tokio::task::spawn_blocking(move || find(&mount)).await.ok().flatten();
    pods.map_or(SocketScope::All, SocketScope::Cgroup)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exist(strays: &mut Strays, has_rival: bool, missing: &[(&str, bool)]) -> Option<bool> {
        strays.exist(has_rival, missing.iter().map(|(uid, is)| ((*uid).to_owned(), *is)).collect())
    }

    #[test]
    fn the_cgroup_counts_only_until_the_last_pod_of_a_former_plugin_is_gone() {
        let strays = &mut Strays::default();
        assert_eq!(exist(strays, true, &[]), Some(true), "the next pod is the other plugin's");
        assert_eq!(exist(strays, false, &[("old", true), ("pulling", false)]), None);
        assert_eq!(exist(strays, false, &[("old", true), ("pulling", false)]), Some(true));
        assert_eq!(exist(strays, false, &[("pulling", false)]), Some(false));
        assert_eq!(exist(strays, false, &[("pulling", true)]), None, "its status came late");
        assert_eq!(exist(strays, false, &[("pulling", true)]), Some(true));
        assert_eq!(exist(strays, false, &[]), Some(false));
        assert_eq!(exist(strays, true, &[]), Some(true), "another plugin was installed");
    }

    #[test]
    fn pods_that_leave_the_network_do_not_widen_the_scope() {
        let strays = &mut Strays::default();
        assert_eq!(exist(strays, false, &[("starting", false)]), Some(false));
        assert_eq!(exist(strays, false, &[]), Some(false));
        for _ in 0..3 {
            assert_eq!(exist(strays, false, &[("starting", true), ("new", true)]), Some(false));
        }
    }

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
}
