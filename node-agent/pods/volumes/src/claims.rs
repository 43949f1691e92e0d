//! Volumes that use a PersistentVolumeClaim, also those of ephemeral volumes.

use super::attach::{attach, group, is_in_place, path};
use super::csi::PodVolume;
use super::local::Filling;
use super::{Volumes, device_links};
use crate::core::csi::layout;
use crate::core::persistent::{ClaimReference, ClaimedVolume, PersistentVolume, Source, check_mode};
use crate::core::views::Claim;
use k8s_openapi::api::core::v1::{Pod, Volume};
use skep_pods_lifecycle::pod::admit::{NodeView, is_critical};
use skep_pods_lifecycle::pod::sandbox::id;
use std::io;

/// The error of a pod that has to wait for a volume. The first part is upstream's.
const IN_USE: &str = "volume uses the ReadWriteOncePod access mode and is already in use by another pod; this pod starts when that \
                      pod has ended";

/// Why a claim's volume is not available to a pod.
pub(super) enum ClaimError {
    /// The claim has no volume that the pod can use, or not yet.
    Unusable(String),
    /// The volume cannot be attached or mounted.
    Failed(String),
}

impl From<String> for ClaimError {
    fn from(why: String) -> Self {
        Self::Failed(why)
    }
}

fn unrecorded(error: io::Error) -> String {
    format!("cannot record the claim: {error}")
}

impl Volumes {
    /// Whether a pod on this node uses a PersistentVolume, or has not released it yet.
    pub fn uses(&self, persistent_volume: &str) -> bool {
        self.claims.is_used(persistent_volume)
    }

    /// The groups that the PersistentVolumes of a pod ask for.
    pub fn groups(&self, uid: &str) -> Vec<u32> {
        self.claims.of_pod(uid).into_iter().filter_map(|(_, claimed)| claimed.group).collect()
    }

    /// Makes a claim's volume available to the pod. Does nothing if that was done before, by this process or an earlier one.
    pub(super) async fn set_up_claim(
        &self,
        pod: &Pod,
        v: &Volume,
        reference: ClaimReference,
    ) -> Result<(), ClaimError> {
        let uid = id(pod).uid;
        if self.claims.get(uid, &v.name).is_some_and(|claimed| claimed.is_ready && is_in_place(&claimed)) {
            return Ok(());
        }
        let volume = self.resolve(pod, v, &reference).await.map_err(ClaimError::Unusable)?;
        let claimed = self.claimed(uid, &reference, &volume);
        let is_stopped =
            |filling: &Filling| filling.is_over_limit() && !claimed.read_only && !is_critical(pod);
        if let Some(filling) = self.local.filling(&volume.name).filter(is_stopped) {
            return Err(ClaimError::Failed(filling.to_string()));
        }
        // The scheduler has checked this too, but not for pods that name their node.
        if volume.is_exclusive && !self.claims.reserve(uid, &v.name, &claimed).map_err(unrecorded)? {
            return Err(ClaimError::Failed(IN_USE.into()));
        }
        if volume.is_block {
            let linked = device_links::create(&self.node.pod_dir(uid), &volume, &claimed.path);
            linked.map_err(|error| format!("cannot create the link to its device: {error}"))?;
        }
        if let Some(volume) = csi_volume(v, &claimed, &volume) {
            return Ok(self.set_up_csi(pod, &volume).await?);
        }
        // Recorded first, so that the volume counts as used from now on.
        let record = |claimed: ClaimedVolume| self.claims.put(uid, &v.name, claimed).map_err(unrecorded);
        record(claimed.clone())?;
        let (group, work, locks) = (group(pod), claimed.clone(), self.node.data_dir.join("disks"));
        let attached = tokio::task::spawn_blocking(move || attach(&volume, &work, group, &locks)).await;
        attached.map_err(|error| error.to_string())??;
        Ok(record(ClaimedVolume { is_ready: true, ..claimed })?)
    }

    /// What is to be recorded for a claim.
    fn claimed(&self, uid: &str, reference: &ClaimReference, volume: &PersistentVolume) -> ClaimedVolume {
        let (path, is_mounted) = match volume.source {
            Source::Csi(_) if volume.is_block => {
                (layout::device_path(&self.node.data_dir, &volume.name, uid), false)
            }
            _ => path(volume, &self.node.pod_dir(uid).join("volumes")),
        };
        ClaimedVolume {
            claim: reference.name.clone(),
            volume: volume.name.clone(),
            path,
            is_mounted,
            is_block: volume.is_block,
            read_only: reference.read_only,
            has_variable_size: volume.has_variable_size,
            group: volume.group,
            ..ClaimedVolume::default()
        }
    }

    /// The CSI volume of a claim.
    pub(super) async fn csi_of_claim(
        &self,
        pod: &Pod,
        v: &Volume,
        reference: &ClaimReference,
    ) -> Result<PodVolume, String> {
        let volume = self.resolve(pod, v, reference).await?;
        let claimed = self.claimed(id(pod).uid, reference, &volume);
        csi_volume(v, &claimed, &volume).ok_or_else(|| format!("PV {} is no CSI volume", volume.name))
    }

    /// Finds the PersistentVolume of a claim.
    async fn resolve(
        &self,
        pod: &Pod,
        v: &Volume,
        reference: &ClaimReference,
    ) -> Result<PersistentVolume, String> {
        let namespace = id(pod).namespace;
        let failed = |why: String| format!("error processing PVC {namespace}/{}: {why}", reference.name);
        let claim = self.api.claim::<Claim>(namespace, &reference.name).await;
        let claim =
            claim.map_err(|e| failed(format!("failed to fetch PVC from API server: {}", e.message)))?;
        let name = reference.check(pod, &claim).map_err(failed)?;
        let volume = self.api.persistent_volume(name).await;
        let volume = volume
            .map_err(|e| failed(format!("failed to fetch PV {name} from API server: {}", e.message)))?;
        let node = self.api.get_node().await.map_err(|e| failed(e.message.clone()))?;
        let node = NodeView::read(&node.unwrap_or_default());
        let volume = PersistentVolume::read(&volume, &claim, &node).map_err(failed)?;
        if let Some(spec) = &pod.spec {
            check_mode(spec, &v.name, volume.is_block)?;
        }
        Ok(volume)
    }
}

fn csi_volume(v: &Volume, claimed: &ClaimedVolume, volume: &PersistentVolume) -> Option<PodVolume> {
    let Source::Csi(source) = &volume.source else { return None };
    Some(PodVolume {
        name: v.name.clone(),
        claimed: claimed.clone(),
        source: (**source).clone(),
        options: volume.mount_options.clone(),
    })
}
