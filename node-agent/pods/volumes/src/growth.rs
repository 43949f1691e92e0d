//! Volumes of type `local` whose claims request more. For CSI volumes, the drivers do this.

use super::{Volumes, disk};
use crate::core::csi::expansion::{Failure, begun, due, failed, finished, requested};
use crate::core::persistent::ClaimedVolume;
use crate::core::views::Claim;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use skep_pods_lifecycle::pod::sandbox::id;
use skep_views::{FromTree, VolumeDetails};
use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

/// Enlarges the file system of a disk. A directory has no size of its own, and containers see that of a device.
fn grow(source: &Path, claimed: &ClaimedVolume) -> Result<(), String> {
    let found = fs::metadata(source).map_err(|error| format!("cannot use {}: {error}", source.display()))?;
    if !claimed.is_block && found.file_type().is_block_device() {
        disk::grow(source, &claimed.path)
    } else {
        Ok(())
    }
}

fn may_grow(claimed: &ClaimedVolume) -> bool {
    claimed.is_ready && claimed.has_variable_size && claimed.can_grow()
}

impl Volumes {
    /// Whether [`Volumes::grow_local`] has to be called regularly for a pod.
    pub(super) fn has_variable_sizes(&self, uid: &str) -> bool {
        self.claims.of_pod(uid).iter().any(|(_, claimed)| may_grow(claimed))
    }

    /// Enlarges the local volumes of a pod; failures are retried at the next call.
    pub(super) async fn grow_local(&self, pod: &Pod) {
        for (name, claimed) in self.claims.of_pod(id(pod).uid) {
            if may_grow(&claimed)
                && let Err(error) = self.grow_volume(pod, claimed).await
            {
                tracing::debug!(volume = %name, %error, "cannot enlarge a local volume");
            }
        }
    }

    async fn grow_volume(&self, pod: &Pod, claimed: ClaimedVolume) -> Result<(), String> {
        let (namespace, name, volume_name) =
            (id(pod).namespace, claimed.claim.clone(), claimed.volume.clone());
        let claim =
            self.api.claim::<Claim>(namespace, &name).await.map_err(|status| status.message.clone())?;
        if due(&claim, requested(&claim)).is_none() {
            return Ok(());
        }
        let volume = self.api.persistent_volume(&volume_name).await;
        let spec = VolumeDetails::from_tree(&volume.map_err(|status| status.message.clone())?).spec;
        // An administrator enlarges the disk first, and then says so in the PersistentVolume.
        let capacity = spec.capacity.as_str();
        if due(&claim, capacity).is_none() {
            return Ok(());
        }
        if let Some(patch) = begun(&claim) {
            self.patch_claim(namespace, &name, patch).await?;
        }
        let source = spec.local.unwrap_or_default().path;
        let grown = tokio::task::spawn_blocking(move || grow(Path::new(&source), &claimed)).await;
        if let Err(error) = grown.map_err(|error| error.to_string()).flatten() {
            let why = format!("NodeExpandVolume failed for volume {volume_name:?} : {error}");
            self.api.warning(pod, None, "VolumeResizeFailed", why.as_str());
            let now = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
            if let Some(patch) = failed(&claim, &error, Failure::Final, &now) {
                self.patch_claim(namespace, &name, patch).await?;
            }
            return Err(why);
        }
        self.patch_claim(namespace, &name, finished(&claim, capacity)).await?;
        let message = format!("MountVolume.NodeExpandVolume succeeded for volume {volume_name:?} ");
        self.api.normal(pod, None, "FileSystemResizeSuccessful", message);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_needs_no_work_to_grow() {
        let dir = tempfile::tempdir().unwrap();
        let claimed = ClaimedVolume::default();
        assert_eq!(grow(dir.path(), &claimed), Ok(()));
        assert!(grow(&dir.path().join("missing"), &claimed).unwrap_err().starts_with("cannot use"));
    }
}
