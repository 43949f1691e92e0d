//! How often pods have reached their CPU limits, which makes their requests slow.

use crate::cgroups;
use crate::workload::workload;
use parking_lot::Mutex;
use skep_agent_common::{pod_view, pods_cgroup};
use skep_client::Informer;
use skep_object::pod::refs::MIRROR;
use skep_reports::{Peer, ThrottlingReport};
use std::fs;
use std::os::unix::fs::DirEntryExt as _;
use std::path::{Path, PathBuf};

/// Reads the cgroups of a node's pods.
pub struct Throttling {
    pods: Informer,
    /// The node's cgroup in the hierarchy of version 2.
    node: PathBuf,
    /// The mount points of that hierarchy, and of the one with the CPU controller.
    mounts: (PathBuf, PathBuf),
    /// The cgroup of all pods in the latter, once it was found.
    all: Mutex<Option<PathBuf>>,
}

/// The throttled periods of a pod's cgroup and of those of its containers, by their inode numbers.
fn periods(pod: &Path, inode: u64) -> impl Iterator<Item = (u64, u64)> {
    let entries = fs::read_dir(pod).into_iter().flatten().flatten();
    let containers = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    containers.map(|entry| (entry.path(), entry.ino())).chain([(pod.to_owned(), inode)]).filter_map(
        |(cgroup, inode)| {
            let stat = fs::read_to_string(cgroup.join("cpu.stat")).ok()?;
            let periods = stat.lines().find_map(|line| line.strip_prefix("nr_throttled ")?.parse().ok())?;
            (periods > 0).then_some((inode, periods))
        },
    )
}

impl Throttling {
    /// `node` is the node's cgroup below `unified`; `cpu` is where the CPU controller is mounted.
    #[must_use]
    pub fn new(pods: Informer, node: &Path, unified: &Path, cpu: &Path) -> Self {
        Throttling {
            pods,
            node: node.to_owned(),
            mounts: (unified.to_owned(), cpu.to_owned()),
            all: Mutex::default(),
        }
    }

    /// Blocks for some milliseconds.
    pub(crate) fn read(&self) -> Vec<ThrottlingReport> {
        let (pods, mut all) = (self.pods.list(), self.all.lock());
        if all.is_none() && !pods.is_empty() {
            let (unified, cpu) = &self.mounts;
            *all =
                pods_cgroup::find(&self.node).and_then(|all| Some(cpu.join(all.strip_prefix(unified).ok()?)));
        }
        // The cgroup of a static pod is not named after its API object.
        let uid = |pod: &skep_object::Object| pod_view::annotations(pod).ok()?.remove(MIRROR);
        let uids =
            pods.iter().map(|pod| (uid(pod).unwrap_or_else(|| pod.meta().uid.clone()), pod.meta())).collect();
        let mut reports = Vec::new();
        for (cgroup, (meta, inode)) in all.iter().flat_map(|all| cgroups::of_pods(all, &uids)) {
            reports.extend(periods(&cgroup, inode).map(|(inode, periods)| {
                let (namespace, pod, workload) =
                    (meta.namespace.to_string(), meta.name.to_string(), workload(meta).to_owned());
                ThrottlingReport {
                    pod: Peer { namespace, pod, workload, ..Peer::default() },
                    cgroup: inode as u32,
                    periods,
                }
            }));
        }
        reports
    }
}
