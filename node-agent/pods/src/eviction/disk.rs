//! Measures the directories and logs of pods: one pod after the other, on a thread of its own, and each at most once a minute.

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use skep_pods_host::disk_usage::{DiskUsage, sum, tree};
use skep_pods_lifecycle::pod::sandbox::{Node, PodId, id};
use skep_pods_volumes::mounts_below;
use std::collections::{BTreeMap, HashMap};
use std::fs::DirEntry;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Interval between two measurements of a pod.
const INTERVAL: Duration = Duration::from_secs(60);
/// How long the caller waits for measurements. Those of large volumes are ready at a later call.
const PATIENCE: Duration = Duration::from_secs(1);
/// Directories of volumes whose contents count as ephemeral storage of the pod.
const EPHEMERAL: [&str; 3] =
    ["kubernetes.io~empty-dir", "kubernetes.io~configmap", "kubernetes.io~downward-api"];
/// The parts of a pod's directory in which volumes are mounted. One of the node's own file system would look like the pod's files.
const OF_VOLUMES: [&str; 2] = ["volumes", "volume-subpaths"];

/// Disk usage of a pod's files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PodFiles {
    /// By name of the volume.
    pub(crate) volumes: BTreeMap<String, DiskUsage>,
    /// By name of the container.
    pub(crate) logs: BTreeMap<String, DiskUsage>,
    /// The rest of the pod's directory. Containers can write to its `/etc/hosts` and termination messages.
    pub(crate) other: DiskUsage,
}

type FilesByPod = HashMap<String, (Instant, PodFiles)>;

/// The last measurements by uid.
#[derive(Default)]
pub(crate) struct Meter {
    measured: Arc<Mutex<FilesByPod>>,
    task: Option<JoinHandle<()>>,
}

impl Meter {
    /// Measures those of the pods whose turn it is, and forgets all others.
    pub(crate) async fn measure(&mut self, node: &Arc<Node>, pods: &[Arc<Pod>]) {
        if !self.is_idle().await {
            return;
        }
        let due: Vec<Arc<Pod>> = {
            let mut measured = self.measured.lock();
            measured.retain(|uid, _| pods.iter().any(|pod| id(pod).uid == uid));
            let is_recent =
                |pod: &Pod| measured.get(id(pod).uid).is_some_and(|(at, _)| at.elapsed() < INTERVAL);
            pods.iter().filter(|pod| !is_recent(pod)).cloned().collect()
        };
        if due.is_empty() {
            return;
        }
        let (node, measured) = (node.clone(), self.measured.clone());
        self.task = Some(tokio::task::spawn_blocking(move || {
            for pod in due {
                let files = pod_files(&node, &pod);
                measured.lock().insert(id(&pod).uid.to_owned(), (Instant::now(), files));
            }
        }));
        self.is_idle().await;
    }

    /// Waits a moment for the task that measures. Returns whether none runs.
    async fn is_idle(&mut self) -> bool {
        if let Some(task) = &mut self.task {
            if tokio::time::timeout(PATIENCE, task).await.is_err() {
                return false;
            }
            self.task = None;
        }
        true
    }

    /// The last measurement of a pod.
    pub(crate) fn files(&self, uid: &str) -> Option<PodFiles> {
        self.measured.lock().get(uid).map(|(_, files)| files.clone())
    }
}

fn device(path: &Path) -> Option<u64> {
    std::fs::symlink_metadata(path).ok().map(|meta| meta.dev())
}

fn entries(folder: &Path) -> impl Iterator<Item = DirEntry> {
    std::fs::read_dir(folder).into_iter().flatten().flatten()
}

fn pod_files(node: &Node, pod: &Pod) -> PodFiles {
    let PodId { namespace, name, uid } = id(pod);
    let dir = node.pod_dir(uid).canonicalize().unwrap_or_else(|_| node.pod_dir(uid));
    let mounts = &mounts_below(&dir);
    let below = |folder: PathBuf, except: &[&str]| {
        let device = device(&folder);
        let measure = move |entry: DirEntry| {
            let name =
                entry.file_name().into_string().ok().filter(|name| !except.contains(&name.as_str()))?;
            Some((name, tree(&entry.path(), Some(device?), mounts)))
        };
        entries(&folder).filter_map(measure).collect::<BTreeMap<String, DiskUsage>>()
    };
    let volumes = dir.join("volumes");
    PodFiles {
        volumes: EPHEMERAL.into_iter().flat_map(|kind| below(volumes.join(kind), &[])).collect(),
        logs: below(node.pod_logs(namespace, name, uid), &[]),
        other: sum(below(dir, &OF_VOLUMES).into_values()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn write(path: &Path, kib: usize) {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, vec![1u8; kib << 10]).unwrap();
    }

    #[tokio::test]
    async fn volumes_and_logs_are_measured_by_name() {
        let dir = tempfile::tempdir().unwrap();
        let node = Node { data_dir: dir.path().into(), log_dir: dir.path().join("logs"), ..Node::default() };
        let node = Arc::new(node);
        let pod = json!({"metadata": {"name": "p", "namespace": "d", "uid": "u"}});
        let pod: Arc<Pod> = Arc::new(serde_json::from_value(pod).unwrap());
        write(&node.pod_dir("u").join("volumes/kubernetes.io~empty-dir/v/file"), 64);
        write(&node.pod_dir("u").join("volumes/kubernetes.io~secret/s/file"), 64);
        write(&node.pod_logs("d", "p", "u").join("c/0.log"), 32);
        write(&node.pod_dir("u").join("etc-hosts"), 200);
        write(&node.termination_file("u", "c", 0), 400);
        write(&node.pod_dir("u").join("volume-subpaths/v/c/0/file"), 800);
        let mut meter = Meter::default();
        meter.measure(&node, std::slice::from_ref(&pod)).await;
        while !meter.is_idle().await {}
        let files = meter.files("u").unwrap();
        assert_eq!(files.volumes.keys().collect::<Vec<_>>(), ["v"]);
        assert!(files.volumes["v"].bytes >= 64 << 10 && files.logs["c"].bytes >= 32 << 10, "{files:?}");
        assert!((600 << 10..664 << 10).contains(&files.other.bytes), "{files:?}");
        meter.measure(&node, &[]).await;
        assert_eq!(meter.files("u"), None);
    }
}
