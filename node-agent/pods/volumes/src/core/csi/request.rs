//! Requests to a CSI driver.

use super::messages::{
    AccessMode, CapacityRange, MountVolume, NodeExpandVolumeRequest, NodePublishVolumeRequest,
    NodeStageVolumeRequest, VolumeCapability, mode,
};
use super::{Capabilities, CsiSource};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Map, Value, json};
use skep_pods_lifecycle::pod::sandbox::{PodId, id};
use skep_pods_plugins::grpc::rpc::Empty;
use std::collections::BTreeMap;
use std::path::Path;

/// The attribute, or the secret, with the tokens of the pod's service account.
pub const TOKENS: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// Texts by name.
pub type Texts = BTreeMap<String, String>;

/// A volume as a pod uses it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// The volume.
    pub source: CsiSource,
    /// What the driver supports.
    pub capabilities: Capabilities,
    /// Whether the pod gets a block device.
    pub is_block: bool,
    /// Whether the pod may only read it.
    pub read_only: bool,
    /// Options for `mount`.
    pub options: Vec<String>,
    /// The pod's `fsGroup`.
    pub group: Option<u32>,
    /// What attaching returned.
    pub attachment: Texts,
}

impl Mount {
    fn capability(&self, group: Option<u32>) -> VolumeCapability {
        let first = self.source.access_modes.first().map_or("ReadWriteOnce", String::as_str);
        let access_mode = Some(AccessMode { mode: access_mode(first, self.capabilities) });
        if self.is_block {
            return VolumeCapability { block: Some(Empty {}), mount: None, access_mode };
        }
        let group = group.filter(|_| self.capabilities.sets_group);
        let mount = MountVolume {
            fs_type: self.source.fs_type.clone(),
            mount_flags: self.options.clone(),
            volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
        };
        VolumeCapability { block: None, mount: Some(mount), access_mode }
    }

    /// Asks to make the volume available to the node, in the directory `staging`.
    pub fn stage(&self, staging: &Path, secrets: Texts) -> NodeStageVolumeRequest {
        NodeStageVolumeRequest {
            volume_id: self.source.handle.clone(),
            publish_context: self.attachment.clone(),
            staging_target_path: text(staging),
            volume_capability: Some(self.capability(self.group)),
            secrets,
            volume_context: self.source.attributes.clone(),
        }
    }

    /// Asks to make the volume available to the pod, at `target`. `attributes` are added to those of the volume.
    pub fn publish(
        &self,
        staging: Option<&Path>,
        target: &Path,
        secrets: Texts,
        attributes: Texts,
    ) -> NodePublishVolumeRequest {
        let mut context = self.source.attributes.clone();
        context.extend(attributes);
        NodePublishVolumeRequest {
            volume_id: self.source.handle.clone(),
            publish_context: self.attachment.clone(),
            staging_target_path: staging.map(text).unwrap_or_default(),
            target_path: text(target),
            volume_capability: Some(self.capability(self.group)),
            readonly: self.read_only,
            secrets,
            volume_context: context,
        }
    }

    /// Asks to enlarge the file system to `bytes`.
    pub fn expand(
        &self,
        staging: Option<&Path>,
        target: &Path,
        bytes: i64,
        secrets: Texts,
    ) -> NodeExpandVolumeRequest {
        NodeExpandVolumeRequest {
            volume_id: self.source.handle.clone(),
            volume_path: text(target),
            capacity_range: Some(CapacityRange { required_bytes: bytes, limit_bytes: 0 }),
            staging_target_path: staging.map(text).unwrap_or_default(),
            volume_capability: Some(self.capability(None)),
            secrets,
        }
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn access_mode(name: &str, capabilities: Capabilities) -> i32 {
    match name {
        "ReadWriteOnce" if capabilities.counts_writers => mode::SINGLE_NODE_MULTI_WRITER,
        "ReadWriteOncePod" if capabilities.counts_writers => mode::SINGLE_NODE_SINGLE_WRITER,
        "ReadWriteOnce" | "ReadWriteOncePod" => mode::SINGLE_NODE_WRITER,
        "ReadOnlyMany" => mode::MULTI_NODE_READER_ONLY,
        "ReadWriteMany" => mode::MULTI_NODE_MULTI_WRITER,
        _ => mode::UNKNOWN,
    }
}

/// The attributes with the name of the pod, for drivers that want them.
pub fn pod_attributes(pod: &Pod, is_inline: bool) -> Texts {
    let PodId { namespace, name, uid } = id(pod);
    let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
    let attributes = [
        ("pod.name", name),
        ("pod.namespace", namespace),
        ("pod.uid", uid),
        ("serviceAccount.name", account.unwrap_or_default()),
        ("ephemeral", if is_inline { "true" } else { "false" }),
    ];
    attributes.map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.to_owned())).into()
}

/// The value of [`TOKENS`]: tokens with their expiry, by audience.
pub fn tokens_text(tokens: &[(String, String, Timestamp)]) -> String {
    let entry = |(audience, token, expires): &(String, String, Timestamp)| {
        let expires = expires.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        (audience.clone(), json!({"token": token, "expirationTimestamp": expires}))
    };
    Value::Object(tokens.iter().map(entry).collect::<Map<_, _>>()).to_string()
}
