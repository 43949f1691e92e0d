//! CSI volumes of pods: the agent asks their drivers to mount and unmount them.

mod attachment;
mod context;
mod removal;
mod stats;
#[cfg(test)]
mod tests;
mod turns;
mod upkeep;

use super::attach::{Group, group, is_in_place};
use super::{Volumes, ownership};
use crate::core::csi::expansion::did_nothing;
use crate::core::csi::request::{Mount, Texts};
use crate::core::csi::{CsiRecord, CsiSource, DriverPolicy, layout};
use crate::core::persistent::ClaimedVolume;
use crate::drivers::Driver;
pub(super) use attachment::InUse;
use k8s_openapi::api::core::v1::{CSIVolumeSource, Pod, Volume};
use removal::remove_staging;
use skep_pods_host::record::write;
use skep_pods_lifecycle::pod::sandbox::id;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use turns::Step;
pub(super) use turns::Turns;
pub(super) use upkeep::{RefusedSizes, Sizes};

/// A CSI volume that a pod needs.
#[derive(Debug, Clone)]
pub(super) struct PodVolume {
    /// Name of the pod's volume.
    pub(super) name: String,
    /// The claim, if it has one, and where containers find the volume.
    pub(super) claimed: ClaimedVolume,
    /// The volume.
    pub(super) source: CsiSource,
    /// Options for `mount`.
    pub(super) options: Vec<String>,
}

impl PodVolume {
    /// Its name in paths.
    fn path_name(&self) -> &str {
        if self.source.is_inline { &self.name } else { &self.claimed.volume }
    }
}

/// What is needed to ask the driver of a volume for it.
struct Setup {
    driver: Driver,
    policy: DriverPolicy,
    mount: Mount,
    record: CsiRecord,
}

/// Why a volume was not published.
struct PublishError {
    why: String,
    /// Whether the driver has certainly done nothing.
    is_final: bool,
}

/// The reason why the driver was not even asked.
impl From<String> for PublishError {
    fn from(why: String) -> Self {
        Self { why, is_final: true }
    }
}

impl Volumes {
    /// Makes an inline volume available to its pod, unless that was done before.
    pub(super) async fn set_up_inline(
        &self,
        pod: &Pod,
        v: &Volume,
        source: &CSIVolumeSource,
    ) -> Result<(), String> {
        let known = self.claims.get(id(pod).uid, &v.name);
        if known.is_some_and(|claimed| claimed.is_ready && is_in_place(&claimed)) {
            return Ok(());
        }
        self.set_up_csi(pod, &self.inline(pod, v, source)).await
    }

    fn inline(&self, pod: &Pod, v: &Volume, source: &CSIVolumeSource) -> PodVolume {
        let volumes = self.node.pod_dir(id(pod).uid).join("volumes");
        let claimed = ClaimedVolume {
            path: layout::mount_path(&volumes, &v.name),
            is_mounted: true,
            read_only: source.read_only == Some(true),
            ..ClaimedVolume::default()
        };
        let source = CsiSource::inline(pod, &v.name, source);
        PodVolume { name: v.name.clone(), claimed, source, options: Vec::new() }
    }

    /// Makes a CSI volume available to a pod.
    pub(super) async fn set_up_csi(&self, pod: &Pod, volume: &PodVolume) -> Result<(), String> {
        let mut prepared = self.prepare(pod, volume).await?;
        // Recorded first, so that the volume stays attached from now on.
        self.record(pod, volume, &prepared.record, false)?;
        if prepared.record.is_attached {
            let attachment = self.wait_until_attached(pod, &prepared.record).await?;
            prepared.record.is_attached = attachment.is_some();
            prepared.mount.attachment = attachment.unwrap_or_default();
        }
        let name = prepared.record.unique_name();
        let done = self.turns.run(&name, Step::SetUp, self.mount(pod, volume, &mut prepared)).await;
        done.map_err(|failure| failure.why)
    }

    /// Finds the driver, and what it has to know.
    async fn prepare(&self, pod: &Pod, volume: &PodVolume) -> Result<Setup, String> {
        let source = &volume.source;
        let driver = self.drivers.get(&source.driver)?;
        let policy = self.driver_policy(&source.driver).await?;
        policy.check_mode(source)?;
        let is_block = volume.claimed.is_block;
        let staging = layout::staging_path(&self.node.data_dir, source, volume.path_name(), is_block);
        let before = self.claims.get(id(pod).uid, &volume.name).and_then(|claimed| claimed.csi);
        let record = CsiRecord {
            driver: source.driver.clone(),
            handle: source.handle.clone(),
            is_attached: policy.spec.attaches() && !source.is_inline,
            staging: Some(staging).filter(|_| driver.capabilities.stages && !source.is_inline),
            is_mounted: before.is_some_and(|before| before.is_mounted),
        };
        let mount = Mount {
            source: source.clone(),
            capabilities: driver.capabilities,
            is_block,
            read_only: volume.claimed.read_only,
            options: volume.options.clone(),
            group: group(pod).map(|group| group.id),
            attachment: Texts::new(),
        };
        Ok(Setup { driver, policy, mount, record })
    }

    fn record(
        &self,
        pod: &Pod,
        volume: &PodVolume,
        record: &CsiRecord,
        is_ready: bool,
    ) -> Result<(), String> {
        let claimed = ClaimedVolume { csi: Some(record.clone()), is_ready, ..volume.claimed.clone() };
        let written = self.claims.put(id(pod).uid, &volume.name, claimed);
        written.map_err(|error| format!("cannot record the volume: {error}"))
    }

    /// Stages the volume for the node, unless another pod has it already, and publishes it for the pod.
    async fn mount(&self, pod: &Pod, volume: &PodVolume, prepared: &mut Setup) -> Result<(), String> {
        let was_mounted = prepared.record.is_mounted;
        prepared.record.is_mounted = true;
        self.record(pod, volume, &prepared.record, false)?;
        let (driver, record) = (&prepared.driver, &prepared.record);
        // For a driver that has nothing to undo, so that the pod can end without it.
        let record_unmounted =
            || self.record(pod, volume, &CsiRecord { is_mounted: false, ..record.clone() }, false);
        if let Some(staging) = &record.staging {
            let others = self.claims.mounted_for_others(id(pod).uid, &volume.name, record);
            if !others.iter().any(|other| other.is_ready && is_in_place(other)) {
                let secrets = self.csi_secrets(volume.source.stage_secret.as_ref()).await?;
                create_directory(staging)?;
                if !volume.claimed.is_block {
                    write_data(staging, &layout::staging_data(&volume.source))?;
                }
                if let Err(error) = driver.call(prepared.mount.stage(staging, secrets)).await {
                    if !was_mounted && did_nothing(error.code) {
                        remove_staging(staging, volume.claimed.is_block);
                        record_unmounted()?;
                    }
                    return Err(format!("cannot stage the volume on this node: {error}"));
                }
                let known = self.claims.forget_staged(record);
                known.map_err(|error| format!("cannot record that the volume is staged: {error}"))?;
            }
        }
        if let Err(error) = self.publish(pod, volume, prepared).await {
            if !was_mounted && error.is_final && record.staging.is_none() {
                record_unmounted()?;
            }
            return Err(error.why);
        }
        self.expand(pod, volume, prepared).await?;
        self.record(pod, volume, &prepared.record, true)
    }

    /// Asks the driver to mount the volume for the pod, or to refresh what is mounted, and gives the files to the pod's group.
    async fn publish(&self, pod: &Pod, volume: &PodVolume, prepared: &Setup) -> Result<(), PublishError> {
        let (attributes, secrets) = self.csi_context(pod, volume, &prepared.policy).await?;
        let target = &volume.claimed.path;
        if let Some(parent) = target.parent() {
            create_directory(parent)?;
        }
        if !volume.claimed.is_block {
            write_data(target, &layout::pod_data(&volume.source, volume.path_name(), &self.node.name))?;
        }
        let staging = prepared.record.staging.as_deref();
        let request = prepared.mount.publish(staging, target, secrets, attributes);
        let published = prepared.driver.call(request).await;
        published.map_err(|error| PublishError {
            why: format!("the CSI driver {}: {error}", volume.source.driver),
            is_final: did_nothing(error.code),
        })?;
        let changes_group = !volume.claimed.is_block
            && !prepared.driver.capabilities.sets_group
            && prepared.policy.changes_group(&volume.source, volume.claimed.read_only);
        match group(pod) {
            Some(group) if changes_group => {
                give_to_group(target, group).await.map_err(|why| PublishError { why, is_final: false })
            }
            _ => Ok(()),
        }
    }
}

async fn give_to_group(volume: &Path, group: Group) -> Result<(), String> {
    let path = volume.to_owned();
    let work = move || ownership::set_group(&path, group.id, group.only_on_mismatch);
    let done = tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?;
    done.map_err(|error| format!("cannot give the volume to fsGroup {}: {error}", group.id))
}

/// Creates a directory that only root can enter.
fn create_directory(path: &Path) -> Result<(), String> {
    let created = DirBuilder::new().recursive(true).mode(0o750).create(path);
    created.map_err(|error| format!("cannot create {}: {error}", path.display()))
}

/// Writes the file with the names of a volume beside its mount point.
fn write_data(mount_point: &Path, data: &serde_json::Value) -> Result<(), String> {
    let file = mount_point.with_file_name(layout::DATA_FILE);
    write(&file, data).map_err(|error| format!("cannot write {}: {error}", file.display()))
}
