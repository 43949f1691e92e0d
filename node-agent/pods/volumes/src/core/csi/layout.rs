//! Names and paths of CSI volumes. Drivers and their controllers compute some of them as well.

use super::CsiSource;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// The SHA-256 of a text, in hexadecimal.
pub fn sha256(text: &str) -> String {
    digest(&SHA256, text.as_bytes()).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The name of a volume in the status of nodes.
pub fn unique_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

/// The name of the VolumeAttachment for a volume and a node.
pub fn attachment_name(driver: &str, handle: &str, node: &str) -> String {
    format!("csi-{}", sha256(&format!("{handle}{driver}{node}")))
}

/// The file with the names of a volume, beside its mount point. Some drivers read it.
pub const DATA_FILE: &str = "vol_data.json";

/// Content of [`DATA_FILE`] where a pod has the volume.
pub fn pod_data(source: &CsiSource, volume: &str, node: &str) -> Value {
    json!({
        "specVolID": volume, "volumeHandle": source.handle, "driverName": source.driver, "nodeName": node,
        "attachmentID": attachment_name(&source.driver, &source.handle, node),
        "volumeLifecycleMode": if source.is_inline { "Ephemeral" } else { "Persistent" },
    })
}

/// Content of [`DATA_FILE`] where the volume is staged.
pub fn staging_data(source: &CsiSource) -> Value {
    json!({"volumeHandle": source.handle, "driverName": source.driver})
}

fn plugin_dir(root: &Path) -> PathBuf {
    root.join("plugins/kubernetes.io/csi")
}

/// Where a driver stages a PersistentVolume. `root` is the agent's data directory.
pub fn staging_path(root: &Path, source: &CsiSource, volume: &str, is_block: bool) -> PathBuf {
    if is_block {
        return plugin_dir(root).join("volumeDevices/staging").join(volume);
    }
    plugin_dir(root).join(&source.driver).join(sha256(&source.handle)).join("globalmount")
}

/// Where a driver puts the block device for a pod.
pub fn device_path(root: &Path, volume: &str, uid: &str) -> PathBuf {
    plugin_dir(root).join("volumeDevices/publish").join(volume).join(uid)
}

/// Where a driver mounts a volume for a pod. `volumes` is the directory of the pod's volumes.
pub fn mount_path(volumes: &Path, volume: &str) -> PathBuf {
    volumes.join("kubernetes.io~csi").join(volume).join("mount")
}
