//! A worker whose container runtime does not answer.

use super::*;
use crate::pressure::NodePressure;
use crate::workers::checkpoints::Allocations;
use crate::workers::host_files::Paths;
use crate::workers::user_namespaces::UserNamespaces;
use serde_json::json;
use skep_pods_api_client::Api;
use skep_pods_devices::claims::DeviceClaims;
use skep_pods_devices::core::assignment::Inventory;
use skep_pods_devices::manager::Assignments;
use skep_pods_images::{Images, PullSettings};
use skep_pods_lifecycle::pod::admit::NodeView;
use skep_pods_lifecycle::pod::sandbox::Node;
use skep_pods_plugins::grpc::{HttpRequest, listen, serve, unary};
use skep_pods_plugins::messages::{InfoRequest, PluginInfo};
use skep_pods_runtime::cri::Runtime;
use skep_pods_volumes::Volumes;
use std::path::Path;

/// The dependencies of a node in this directory, whose runtime has the socket `cri.sock` there.
fn context(dir: &Path) -> Context {
    let rt = Runtime::new(dir.join("cri.sock").to_str().unwrap()).unwrap();
    let api = Api::new(skep_memory_api::Api::start(), "n");
    let node = Arc::new(Node { data_dir: dir.into(), log_dir: dir.join("logs"), ..Node::default() });
    Context {
        images: Images::new(rt.clone(), api.clone(), dir, PullSettings::default()),
        host_files: Paths::new(None),
        volumes: Volumes::new(api.clone(), node.clone()),
        network: None,
        cgroups: Arc::default(),
        services: Arc::new(|_| None),
        endpoint_removal: Arc::new(|_, _| Box::pin(async {})),
        node_view: Arc::new(NodeView::default),
        allocations: Allocations::open(&dir.join("pods")),
        machine: Arc::default(),
        user_namespaces: UserNamespaces::new(&node),
        assignments: Assignments::open(dir, Inventory::default()),
        device_claims: DeviceClaims::open(dir, api.clone()),
        probes: Arc::default(),
        counters: Arc::default(),
        pressure: NodePressure::default(),
        running_changed: Arc::default(),
        log_writes: Default::default(),
        shutdown: tokio::sync::watch::channel(false).1,
        began: Instant::now(),
        rt,
        api,
        node,
    }
}

#[tokio::test(start_paused = true)]
async fn containers_are_lost_only_when_the_runtime_says_so() {
    let dir = tempfile::tempdir().unwrap();
    let running = json!({"name": "c", "containerID": "containerd://c0", "state": {"running": {}}});
    let pod = json!({
        "metadata": {"name": "p", "namespace": "d", "uid": "u"},
        "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]},
        "status": {"phase": "Running", "containerStatuses": [running]},
    });
    let pod: Arc<Pod> = Arc::new(serde_json::from_value(pod).unwrap());
    let snapshot = Arc::new(parking_lot::RwLock::new(PodSnapshot { pod: pod.clone(), ..Default::default() }));
    let phase = || snapshot.read().pod.status.clone().unwrap().phase.unwrap();
    let (tx, rx) = mpsc::unbounded_channel();
    tokio::spawn(Worker::new(context(dir.path()), pod, tx, rx, snapshot.clone()).run());
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(phase(), "Running");

    // An empty message is also an empty list.
    let nothing = |request: HttpRequest| unary(request, |_: InfoRequest| Ok(PluginInfo::default()));
    tokio::spawn(serve(listen(&dir.path().join("cri.sock")).unwrap(), nothing));
    for _ in 0..1000 {
        if phase() == "Failed" {
            return;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    panic!("the worker has not asked the runtime again");
}

#[tokio::test(start_paused = true)]
async fn a_change_that_could_not_be_read_is_read_again() {
    let dir = tempfile::tempdir().unwrap();
    let (tx, rx) = mpsc::unbounded_channel();
    let mut worker = Worker::new(context(dir.path()), Arc::default(), tx, rx, Arc::default());
    worker.has_observed = true;
    worker.read_runtime().await;
    worker.read_runtime().await;
    for _ in 0..2 {
        tokio::time::sleep(Duration::from_secs(60)).await;
        let message = worker.rx.try_recv().unwrap();
        assert!(matches!(message, Message::ReadAgain) && worker.rx.is_empty());
        worker.handle_message(message).await;
    }
}
