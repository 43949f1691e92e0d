//! A CSI driver for tests, whose volumes are directories of this machine. It has no controller: PersistentVolumes are made by hand.
//!
//! `csi-driver NAME REGISTRATION ENDPOINT DATA`: its name, the sockets by which it registers and where it serves, and the directory with
//! the volumes. Each call is a line in the file `calls` there.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use skep_pods_plugins::grpc::rpc::{Call, Empty};
use skep_pods_plugins::grpc::{self, HttpRequest, HttpResponse, unary};
use skep_pods_plugins::messages::{InfoRequest, RegistrationStatus};
use skep_pods_volumes::core::csi::messages::{
    NodeGetCapabilitiesRequest, NodeGetCapabilitiesResponse, NodeGetInfoRequest, NodeGetInfoResponse,
    NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse, NodePublishVolumeRequest, NodeServiceCapability,
    NodeStageVolumeRequest, NodeUnpublishVolumeRequest, NodeUnstageVolumeRequest, Rpc, Topology, VolumeUsage,
    rpc, unit,
};
use skep_tests::drivers::Driver;
use tonic::Status;

fn main() -> anyhow::Result<()> {
    Driver::run(respond)
}

async fn respond(driver: Arc<Driver>, request: HttpRequest) -> HttpResponse {
    match request.uri().path() {
        InfoRequest::PATH => {
            unary(request, move |_: InfoRequest| Ok(driver.plugin("CSIPlugin", "1.0.0"))).await
        }
        RegistrationStatus::PATH => {
            unary(request, move |status: RegistrationStatus| {
                driver.log(&format!("registered {} {}", status.plugin_registered, status.error))?;
                Ok(Empty {})
            })
            .await
        }
        NodeGetInfoRequest::PATH => unary(request, move |_: NodeGetInfoRequest| Ok(node(&driver))).await,
        NodeGetCapabilitiesRequest::PATH => {
            unary(request, |_: NodeGetCapabilitiesRequest| Ok(capabilities())).await
        }
        NodeStageVolumeRequest::PATH => {
            unary(request, move |volume: NodeStageVolumeRequest| stage(&driver, &volume)).await
        }
        NodeUnstageVolumeRequest::PATH => {
            unary(request, move |volume: NodeUnstageVolumeRequest| unstage(&driver, &volume)).await
        }
        NodePublishVolumeRequest::PATH => {
            unary(request, move |volume: NodePublishVolumeRequest| publish(&driver, &volume)).await
        }
        NodeUnpublishVolumeRequest::PATH => {
            unary(request, move |volume: NodeUnpublishVolumeRequest| unpublish(&driver, &volume)).await
        }
        NodeGetVolumeStatsRequest::PATH => unary(request, |_: NodeGetVolumeStatsRequest| Ok(stats())).await,
        _ => grpc::unknown(&request),
    }
}

fn capabilities() -> NodeGetCapabilitiesResponse {
    let kinds = [rpc::STAGE_UNSTAGE_VOLUME, rpc::GET_VOLUME_STATS];
    let capability = |kind| NodeServiceCapability { rpc: Some(Rpc { kind }) };
    NodeGetCapabilitiesResponse { capabilities: kinds.map(capability).to_vec() }
}

/// Numbers that no file system has.
fn stats() -> NodeGetVolumeStatsResponse {
    let bytes = VolumeUsage { available: 300, total: 1000, used: 700, unit: unit::BYTES };
    let inodes = VolumeUsage { available: 4, total: 10, used: 6, unit: unit::INODES };
    NodeGetVolumeStatsResponse { usage: vec![bytes, inodes] }
}

fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

fn node(driver: &Driver) -> NodeGetInfoResponse {
    let segments = [(format!("{}/place", driver.name), "here".to_owned())].into();
    NodeGetInfoResponse {
        node_id: "this-machine".into(),
        max_volumes_per_node: 7,
        accessible_topology: Some(Topology { segments }),
    }
}

/// The directory of a volume.
fn volume(driver: &Driver, id: &str) -> Result<PathBuf, Status> {
    let path = driver.data.join(id);
    fs::create_dir_all(&path).map_err(internal)?;
    Ok(path)
}

fn stage(driver: &Driver, request: &NodeStageVolumeRequest) -> Result<Empty, Status> {
    driver.log(&format!("stage {}", request.volume_id))?;
    bind(&volume(driver, &request.volume_id)?, Path::new(&request.staging_target_path), false)
}

fn unstage(driver: &Driver, request: &NodeUnstageVolumeRequest) -> Result<Empty, Status> {
    driver.log(&format!("unstage {}", request.volume_id))?;
    unmount(Path::new(&request.staging_target_path))
}

fn publish(driver: &Driver, request: &NodePublishVolumeRequest) -> Result<Empty, Status> {
    let pod = request.volume_context.get("csi.storage.k8s.io/pod.name").map_or("", String::as_str);
    driver.log(&format!("publish {} {pod}", request.volume_id))?;
    if request.volume_context.contains_key("refuse") {
        return Err(Status::invalid_argument("this volume cannot be used"));
    }
    let target = Path::new(&request.target_path);
    fs::create_dir_all(target).map_err(internal)?;
    match request.staging_target_path.as_str() {
        "" => bind(&volume(driver, &request.volume_id)?, target, request.readonly),
        staging => bind(Path::new(staging), target, request.readonly),
    }
}

fn unpublish(driver: &Driver, request: &NodeUnpublishVolumeRequest) -> Result<Empty, Status> {
    driver.log(&format!("unpublish {}", request.volume_id))?;
    let target = Path::new(&request.target_path);
    unmount(target)?;
    match fs::remove_dir(target) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(internal(error)),
        _ => Ok(Empty {}),
    }
}

fn bind(source: &Path, target: &Path, read_only: bool) -> Result<Empty, Status> {
    let none = None::<&str>;
    // A repeated call finds the mount of the first one.
    unmount(target)?;
    mount(Some(source), target, none, MsFlags::MS_BIND, none).map_err(internal)?;
    if read_only {
        let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
        mount(none, target, none, flags, none).map_err(internal)?;
    }
    Ok(Empty {})
}

fn unmount(target: &Path) -> Result<Empty, Status> {
    match umount2(target, MntFlags::empty()) {
        Ok(()) | Err(nix::errno::Errno::EINVAL | nix::errno::Errno::ENOENT) => Ok(Empty {}),
        Err(error) => Err(internal(error)),
    }
}
