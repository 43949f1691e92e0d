//! Volumes of running pods, with an API server and a CSI driver in memory.

use super::*;
use crate::REFRESHES;
use crate::core::csi::Capabilities;
use crate::core::csi::messages::{
    NodeExpandVolumeRequest, NodeExpandVolumeResponse, NodePublishVolumeRequest, NodeUnpublishVolumeRequest,
};
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Container, EmptyDirVolumeSource};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_memory_api::{Api as Server, Script};
use skep_pods_api_client::Api;
use skep_pods_lifecycle::pod::sandbox::Node;
use skep_pods_plugins::grpc::rpc::{Call, Empty};
use skep_pods_plugins::grpc::{HttpRequest, HttpResponse, listen, serve, unary, unknown};
use skep_pods_plugins::messages::Plugin;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::sync::Arc;
use tempfile::TempDir;

/// The sizes to which the driver was asked to enlarge a volume.
type Expansions = Arc<Mutex<Vec<i64>>>;

/// The size that a volume can have at most.
const LIMIT: i64 = 3 << 30;

async fn respond(expansions: Expansions, request: HttpRequest) -> HttpResponse {
    match request.uri().path() {
        NodePublishVolumeRequest::PATH => {
            unary(request, |volume: NodePublishVolumeRequest| publish(Path::new(&volume.target_path))).await
        }
        NodeUnpublishVolumeRequest::PATH => {
            unary(request, |_: NodeUnpublishVolumeRequest| Ok(Empty {})).await
        }
        NodeExpandVolumeRequest::PATH => {
            unary(request, move |volume: NodeExpandVolumeRequest| {
                let size = volume.capacity_range.map_or(0, |range| range.required_bytes);
                expansions.lock().push(size);
                if size > LIMIT {
                    return Err(tonic::Status::internal("no space left"));
                }
                Ok(NodeExpandVolumeResponse { capacity_bytes: size })
            })
            .await
        }
        _ => unknown(&request),
    }
}

/// Makes a volume with one file that only its owner can use.
fn publish(target: &Path) -> Result<Empty, tonic::Status> {
    let file = target.join("file");
    let written = fs::create_dir_all(target).and_then(|()| fs::write(&file, ""));
    let done = written.and_then(|()| fs::set_permissions(&file, Permissions::from_mode(0o600)));
    done.map(|()| Empty {}).map_err(|error| tonic::Status::internal(error.to_string()))
}

/// A node with the driver `d`, and a pod that has the volume `data`.
struct World {
    api: Arc<Server>,
    volumes: Volumes,
    expansions: Expansions,
    pod: Pod,
    dir: TempDir,
}

impl World {
    /// `driver` is the spec of the CSIDriver, and `volume` the source of the pod's volume, from `claim` if that is not empty.
    fn start(driver: Value, mut volume: Value, claim: &str) -> Self {
        let api = Server::scripted(Script { reads_overlap: true, ..Script::default() });
        let dir = tempfile::tempdir().unwrap();
        api.put("csidrivers", json!({"metadata": {"name": "d"}, "spec": driver}));
        api.put("nodes", json!({"metadata": {"name": "n"}}));
        let node = Node { name: "n".into(), data_dir: dir.path().into(), ..Node::default() };
        let volumes = Volumes::new(Api::new(api.clone(), "n"), Arc::new(node));
        let (expansions, socket) = (Expansions::default(), dir.path().join("csi.sock"));
        let of_driver = expansions.clone();
        tokio::spawn(serve(listen(&socket).unwrap(), move |request| respond(of_driver.clone(), request)));
        let capabilities = Capabilities { expands: true, ..Capabilities::default() };
        let plugin =
            Plugin { name: "d".into(), endpoint: socket.clone(), registration: socket, versions: Vec::new() };
        volumes.drivers.add_unregistered(plugin, capabilities);
        let csi = CsiRecord {
            driver: "d".into(),
            handle: "h".into(),
            is_attached: false,
            staging: None,
            is_mounted: true,
        };
        let claimed =
            ClaimedVolume { claim: claim.into(), is_ready: true, csi: Some(csi), ..ClaimedVolume::default() };
        volumes.claims.put("u", "data", claimed).unwrap();
        volume["name"] = "data".into();
        // The group of this process, so that the test needs no root.
        let group = fs::metadata(dir.path()).unwrap().gid();
        let pod = json!({
            "metadata": {"namespace": "default", "name": "p", "uid": "u"},
            "spec": {"containers": [], "securityContext": {"fsGroup": group}, "volumes": [volume]},
        });
        Self { api, volumes, expansions, pod: serde_json::from_value(pod).unwrap(), dir }
    }

    /// With a claim that several nodes can use, and its PersistentVolume.
    fn with_claim() -> Self {
        let volume = json!({"persistentVolumeClaim": {"claimName": "c"}});
        Self::start(json!({"attachRequired": false, "volumeLifecycleModes": ["Persistent"]}), volume, "c")
    }

    /// Sets a field in the spec of the PersistentVolume.
    fn set_in_volume(&self, field: &str, value: Value) {
        let mut volume = self.api.named("persistentvolumes", "pv").value();
        volume["spec"][field] = value;
        self.api.put("persistentvolumes", volume);
    }

    /// Writes claim and volume: the size of the volume, the size that the claim requests, and the claim's status.
    fn resize(&self, size: &str, requested: &str, mut status: Value) {
        status["phase"] = "Bound".into();
        let modes = ["ReadWriteMany"];
        self.api.put(
            "persistentvolumes",
            json!({"metadata": {"name": "pv"}, "spec": {
                "capacity": {"storage": size}, "accessModes": modes, "claimRef": {"uid": "1"},
                "csi": {"driver": "d", "volumeHandle": "h"},
            }}),
        );
        self.api.put(
            "persistentvolumeclaims",
            json!({
                "metadata": {"namespace": "default", "name": "c", "uid": "1"}, "status": status,
                "spec": {"volumeName": "pv", "accessModes": modes, "resources": {"requests": {"storage": requested}}},
            }),
        );
    }
}

#[tokio::test]
async fn new_files_of_a_refreshed_volume_get_the_group_of_the_pod() {
    let driver =
        json!({"volumeLifecycleModes": ["Ephemeral"], "requiresRepublish": true, "fsGroupPolicy": "File"});
    let world = World::start(driver, json!({"csi": {"driver": "d"}}), "");
    world.volumes.refresh_csi(&world.pod).await;
    let file = world.dir.path().join("pods/u/volumes/kubernetes.io~csi/data/mount/file");
    assert_eq!(fs::metadata(file).unwrap().mode() & 0o777, 0o660);
}

#[tokio::test]
async fn a_volume_that_cannot_be_refreshed_is_reported() {
    let driver = json!({"volumeLifecycleModes": ["Ephemeral"], "requiresRepublish": true});
    let world = World::start(driver, json!({"csi": {"driver": "d"}}), "");
    let volume = world.dir.path().join("pods/u/volumes/kubernetes.io~csi/data");
    fs::create_dir_all(&volume).unwrap();
    // The driver cannot create its directory.
    fs::write(volume.join("mount"), "").unwrap();
    world.volumes.refresh_csi(&world.pod).await;
    let event = world.api.events(1).await.remove(0);
    let message = event["message"].as_str().unwrap();
    assert!(
        message.starts_with("MountVolume.SetUp failed for volume \"data\" : the CSI driver d: "),
        "{message}"
    );
    assert_eq!(event["reason"], "FailedMount");
}

#[tokio::test]
async fn the_block_device_of_a_pod_has_a_link_until_the_pod_ends() {
    let world = World::with_claim();
    world.resize("1Gi", "1Gi", json!({"capacity": {"storage": "1Gi"}}));
    world.set_in_volume("volumeMode", "Block".into());
    let mut pod = world.pod.clone();
    pod.metadata.uid = Some("v".into());
    let devices = json!([{"name": "data", "devicePath": "/dev/data"}]);
    let container: Container =
        serde_json::from_value(json!({"name": "c", "volumeDevices": devices})).unwrap();
    world.volumes.set_up(&pod, Some(&container), &[]).await.unwrap();
    let link = world.dir.path().join("pods/v/volumeDevices/kubernetes.io~csi/pv");
    let device = world.dir.path().join("plugins/kubernetes.io/csi/volumeDevices/publish/pv/v");
    assert_eq!(fs::read_link(&link).unwrap(), device);
    world.volumes.tear_down("v").await.unwrap();
    assert!(fs::symlink_metadata(&link).is_err());
}

#[tokio::test]
async fn a_missing_driver_does_not_keep_the_volumes_of_other_drivers() {
    let world = World::with_claim();
    let csi = |driver: &str| CsiRecord {
        driver: driver.into(),
        handle: "h".into(),
        is_attached: true,
        staging: None,
        is_mounted: true,
    };
    for (name, driver) in [("a", "missing"), ("data", "d")] {
        let claimed = ClaimedVolume { path: "/p".into(), csi: Some(csi(driver)), ..ClaimedVolume::default() };
        world.volumes.claims.put("u", name, claimed).unwrap();
    }
    let error = world.volumes.tear_down("u").await.unwrap_err().to_string();
    assert!(error.contains("driver name missing not found"), "{error}");
    assert_eq!(world.volumes.claims.attached(), ["kubernetes.io/csi/missing^h"]);
}

#[tokio::test]
async fn a_pod_that_waits_for_its_claim_names_the_missing_volumes() {
    let world = World::with_claim();
    let claim = json!({"metadata": {"namespace": "default", "name": "c"}, "status": {"phase": "Pending"}});
    world.api.put("persistentvolumeclaims", claim);
    let mut pod = world.pod.clone();
    let scratch =
        Volume { name: "a".into(), empty_dir: Some(EmptyDirVolumeSource::default()), ..Volume::default() };
    pod.spec.as_mut().unwrap().volumes.as_mut().unwrap().push(scratch);
    let mounts = json!([{"name": "data", "mountPath": "/data"}, {"name": "a", "mountPath": "/a"}]);
    let container: Container = serde_json::from_value(json!({"name": "c", "volumeMounts": mounts})).unwrap();
    let error = world.volumes.set_up(&pod, Some(&container), &[]).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "Unable to attach or mount volumes: unmounted volumes=[a data], unattached volumes=[], failed to process volumes=[data]: \
         error processing PVC default/c: PVC is not bound"
    );
}

#[tokio::test]
async fn a_volume_for_one_pod_cannot_be_mounted_for_another() {
    let world = World::with_claim();
    world.resize("1Gi", "1Gi", json!({"capacity": {"storage": "1Gi"}}));
    let modes = json!(["ReadWriteOncePod"]);
    world.set_in_volume("accessModes", modes);
    world.volumes.claims.change("u", "data", |claimed| claimed.volume = "pv".into()).unwrap();
    let mut pod = world.pod.clone();
    pod.metadata.uid = Some("v".into());
    let mounts = json!([{"name": "data", "mountPath": "/data"}]);
    let container: Container = serde_json::from_value(json!({"name": "c", "volumeMounts": mounts})).unwrap();
    let error = world.volumes.set_up(&pod, Some(&container), &[]).await.unwrap_err().to_string();
    let expected = "MountVolume.SetUp failed for volume \"data\" : volume uses the ReadWriteOncePod access mode and is \
                    already in use by another pod";
    assert!(error.starts_with(expected), "{error}");
}

#[tokio::test]
async fn a_running_pod_gives_up_an_attachment_that_its_driver_no_longer_needs() {
    let world = World::with_claim();
    world.resize("1Gi", "1Gi", json!({"capacity": {"storage": "1Gi"}}));
    let attach = |claimed: &mut ClaimedVolume| claimed.csi.as_mut().unwrap().is_attached = true;
    world.volumes.claims.change("u", "data", attach).unwrap();
    world.volumes.try_report_in_use().await;
    world.volumes.refresh_csi(&world.pod).await;
    let in_use = |names: &[&str]| json!({"status": {"volumesInUse": names}});
    assert_eq!(world.api.requests().patches, [in_use(&["kubernetes.io/csi/d^h"]), in_use(&[])]);
}

#[tokio::test]
async fn a_volume_grows_here_after_another_node_has_enlarged_it() {
    let world = World::with_claim();
    for size in ["1Gi", "2Gi", "2Gi"] {
        world.resize(size, size, json!({"capacity": {"storage": size}}));
        world.volumes.refresh_csi(&world.pod).await;
    }
    assert_eq!(*world.expansions.lock(), [2_i64 << 30]);
    assert!(world.api.requests().patches.is_empty(), "the claim has its size");
}

#[tokio::test]
async fn a_claim_can_go_back_to_a_smaller_size_after_failures() {
    let world = World::with_claim();
    let failed = json!({
        "capacity": {"storage": "1Gi"}, "allocatedResourceStatuses": {"storage": "NodeResizeInProgress"},
        "conditions": [{"type": "NodeResizeError", "status": "True"}],
    });
    world.resize("4Gi", "2Gi", failed);
    world.volumes.refresh_csi(&world.pod).await;
    assert_eq!(*world.expansions.lock(), [4_i64 << 30]);
    let infeasible = json!({"status": {"allocatedResourceStatuses": {"storage": "NodeResizeInfeasible"}}});
    assert_eq!(world.api.requests().patches, [infeasible]);
}

#[tokio::test]
async fn many_pods_refresh_a_config_map_with_few_requests() {
    let world = World::with_claim();
    world.api.put(
        "configmaps",
        json!({"metadata": {"namespace": "default", "name": "c"}, "data": {"key": "value"}}),
    );
    let pods = world.dir.path().join("pods");
    let volume = |uid: &str| pods.join(uid).join("volumes/kubernetes.io~configmap/v");
    let pod = |number: usize| -> Pod {
        let uid = format!("u{number}");
        fs::create_dir_all(volume(&uid)).unwrap();
        let spec = json!({"containers": [], "volumes": [{"name": "v", "configMap": {"name": "c"}}]});
        let metadata = json!({"namespace": "default", "uid": uid});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    };
    let all: Vec<Pod> = (0..100).map(pod).collect();
    join_all(all.iter().map(|pod| world.volumes.refresh(pod, &[]))).await;
    assert_eq!(fs::read_to_string(volume("u99").join("key")).unwrap(), "value");
    let reads = world.api.requests().reads;
    assert!(reads <= REFRESHES, "{reads}");
}
