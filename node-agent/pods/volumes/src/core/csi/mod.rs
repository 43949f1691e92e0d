//! CSI volumes: what a volume and its driver ask for, and what the agent remembers of a mounted one.
//! Source: `pkg/volume/csi`.

pub mod attachment;
pub mod expansion;
pub mod layout;
pub mod messages;
pub mod node_info;
pub mod request;

use k8s_openapi::api::core::v1::{CSIVolumeSource, Pod};
use layout::sha256;
use messages::{NodeGetCapabilitiesResponse, rpc};
use serde::{Deserialize, Serialize};
use skep_pods_lifecycle::pod::sandbox::{PodId, id};
use skep_views::storage::CsiDriverSpec;
use skep_views::volume_details::Spec;
use skep_views::{CsiDriver, Reference};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// The type of plugins that are CSI drivers.
pub const PLUGIN: &str = "CSIPlugin";

/// Namespace and name of a Secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretName {
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
}

/// A volume of a CSI driver, from a PersistentVolume or from a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CsiSource {
    /// Name of the driver.
    pub driver: String,
    /// The driver's name for the volume.
    pub handle: String,
    /// Type of the file system; empty for the driver's default.
    pub fs_type: String,
    /// Attributes for the driver.
    pub attributes: BTreeMap<String, String>,
    /// Access modes; empty for inline volumes.
    pub access_modes: Vec<String>,
    /// Size, as a quantity; empty for inline volumes.
    pub capacity: String,
    /// Secret for `NodeStageVolume`.
    pub stage_secret: Option<SecretName>,
    /// Secret for `NodePublishVolume`.
    pub publish_secret: Option<SecretName>,
    /// Secret for `NodeExpandVolume`.
    pub expand_secret: Option<SecretName>,
    /// Whether it is an inline volume, which begins and ends with its pod.
    pub is_inline: bool,
}

impl CsiSource {
    /// Reads the spec of a PersistentVolume; `None` unless its type is `csi`.
    pub fn of_volume(spec: &Spec) -> Option<Self> {
        let csi = spec.csi.as_ref()?;
        let secret = |Reference { namespace, name, .. }: &Reference| {
            (!name.is_empty())
                .then(|| SecretName { namespace: namespace.to_string(), name: name.to_string() })
        };
        Some(Self {
            driver: csi.driver.clone(),
            handle: csi.handle.clone(),
            fs_type: csi.fs_type.clone(),
            attributes: csi.attributes.iter().map(|(key, value)| (key.into(), value.into())).collect(),
            access_modes: spec.access_modes.to_vec(),
            capacity: spec.capacity.clone(),
            stage_secret: secret(&csi.stage_secret),
            publish_secret: secret(&csi.publish_secret),
            expand_secret: secret(&csi.expand_secret),
            is_inline: false,
        })
    }

    /// The inline volume of a pod with this name.
    pub fn inline(pod: &Pod, volume: &str, source: &CSIVolumeSource) -> Self {
        let PodId { namespace, uid, .. } = id(pod);
        let secret = source.node_publish_secret_ref.as_ref();
        Self {
            driver: source.driver.clone(),
            handle: format!("csi-{}", sha256(&format!("{uid}{volume}"))),
            fs_type: source.fs_type.clone().unwrap_or_default(),
            attributes: source.volume_attributes.clone().unwrap_or_default(),
            publish_secret: secret
                .map(|secret| SecretName { namespace: namespace.to_owned(), name: secret.name.clone() }),
            is_inline: true,
            ..Self::default()
        }
    }
}

/// What the CSIDriver object says of a driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DriverPolicy {
    /// Its spec; the default one without an object.
    pub spec: CsiDriverSpec,
    /// Whether there is an object.
    exists: bool,
}

impl DriverPolicy {
    /// Reads a CSIDriver, which may be missing.
    pub fn read(driver: Option<CsiDriver>) -> Self {
        Self { exists: driver.is_some(), spec: driver.unwrap_or_default().spec }
    }

    /// Checks that the driver supports persistent or inline volumes.
    pub fn check_mode(&self, source: &CsiSource) -> Result<(), String> {
        let mode = if source.is_inline { "Ephemeral" } else { "Persistent" };
        let why = match self.exists.then_some(&self.spec.modes) {
            None if !source.is_inline => return Ok(()),
            None => "no CSIDriver object".to_owned(),
            Some(modes) if modes.iter().any(|one| one == mode) => return Ok(()),
            Some(modes) => format!("only supports {modes:?}"),
        };
        Err(format!("volume mode {mode:?} not supported by driver {} ({why})", source.driver))
    }

    /// Whether the driver has to be asked for its maximum number of volumes. `age` is the time since it was asked; `None` if its last answer
    /// has proved wrong.
    pub fn is_limit_due(&self, age: Option<Duration>) -> bool {
        self.spec.limit_seconds.is_some_and(|period| age.is_none_or(|age| age.as_secs() >= period))
    }

    /// Whether the agent gives a volume to the pod's `fsGroup`, if the driver cannot do that itself.
    pub fn changes_group(&self, source: &CsiSource, read_only: bool) -> bool {
        let single = |mode: &String| mode == "ReadWriteOnce" || mode == "ReadWriteOncePod";
        match self.spec.group_policy.as_str() {
            _ if read_only => false,
            "None" => false,
            "File" => true,
            _ if source.fs_type.is_empty() => false,
            _ => source.is_inline || source.access_modes.iter().any(single),
        }
    }
}

/// The optional calls that a driver supports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// It stages volumes before it publishes them.
    pub stages: bool,
    /// It knows how full volumes are.
    pub measures: bool,
    /// It enlarges file systems.
    pub expands: bool,
    /// It distinguishes one and several writers on a node.
    pub counts_writers: bool,
    /// It gives volumes to a group.
    pub sets_group: bool,
}

impl Capabilities {
    /// Reads a driver's answer.
    pub fn read(answer: &NodeGetCapabilitiesResponse) -> Self {
        let has =
            |kind: i32| answer.capabilities.iter().any(|one| one.rpc.is_some_and(|rpc| rpc.kind == kind));
        Self {
            stages: has(rpc::STAGE_UNSTAGE_VOLUME),
            measures: has(rpc::GET_VOLUME_STATS),
            expands: has(rpc::EXPAND_VOLUME),
            counts_writers: has(rpc::SINGLE_NODE_MULTI_WRITER),
            sets_group: has(rpc::VOLUME_MOUNT_GROUP),
        }
    }
}

/// What the agent remembers of a pod's CSI volume, to undo what its driver has done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CsiRecord {
    /// Name of the driver.
    pub driver: String,
    /// The driver's name for the volume.
    pub handle: String,
    /// Whether it must stay attached to the node.
    pub is_attached: bool,
    /// Where the driver stages it; `None` if it does not.
    pub staging: Option<PathBuf>,
    /// Whether the driver was asked to mount it, so that it also has to unmount it.
    pub is_mounted: bool,
}

impl CsiRecord {
    /// The volume's name in the status of nodes.
    pub fn unique_name(&self) -> String {
        layout::unique_name(&self.driver, &self.handle)
    }

    /// Whether it is the same volume, of this or another pod.
    pub fn is_same(&self, other: &Self) -> bool {
        self.driver == other.driver && self.handle == other.handle
    }
}

#[cfg(test)]
mod tests;
