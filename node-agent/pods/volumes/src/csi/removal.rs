//! Unmounts CSI volumes: for the pod, and for the node after the last pod.

use super::turns::Step;
use crate::core::csi::messages::{NodeUnpublishVolumeRequest, NodeUnstageVolumeRequest};
use crate::core::csi::{CsiRecord, layout};
use crate::core::persistent::ClaimedVolume;
use crate::drivers::Driver;
use crate::records::is_only_staged;
use crate::{TearDownError, Volumes};
use skep_pods_plugins::grpc::CallError;
use std::io::{Error, ErrorKind};
use std::path::Path;

impl Volumes {
    /// Asks the drivers to unmount the volumes of a pod. Returns whether it had any. After an error,
    /// the volumes of other drivers are unmounted nevertheless, so that other nodes can have them.
    pub(crate) async fn release_csi(&self, uid: &str) -> Result<bool, TearDownError> {
        let (mut has_any, mut failed) = (false, None);
        for (name, claimed) in self.claims.of_pod(uid) {
            let Some(record) = &claimed.csi else { continue };
            has_any = true;
            if !record.is_mounted {
                continue;
            }
            let work = self.unmount(uid, &name, &claimed, record);
            let done = self.turns.run(&record.unique_name(), Step::TearDown, work).await;
            if let Err(failure) = done
                && matches!(failed, None | Some(TearDownError::Driver { is_repeated: true, .. }))
            {
                failed = Some(TearDownError::Driver {
                    volume: name,
                    why: failure.why,
                    is_repeated: failure.is_repeated,
                });
            }
        }
        failed.map_or(Ok(has_any), Err)
    }

    async fn unmount(
        &self,
        uid: &str,
        name: &str,
        claimed: &ClaimedVolume,
        record: &CsiRecord,
    ) -> Result<(), String> {
        let driver = self.drivers.get(&record.driver)?;
        let failed = |error: CallError| format!("the CSI driver {}: {error}", record.driver);
        let unrecorded = |error: Error| format!("cannot record that the volume is unmounted: {error}");
        let is_of_pod = !is_only_staged(claimed);
        if is_of_pod {
            let (volume_id, target_path) = (record.handle.clone(), text(&claimed.path));
            driver.call(NodeUnpublishVolumeRequest { volume_id, target_path }).await.map_err(failed)?;
            if claimed.is_block {
                // The driver has to remove the device itself.
                claimed.path.parent().into_iter().for_each(remove_if_empty);
            }
        }
        let is_last = self.claims.mounted_for_others(uid, name, record).is_empty();
        if let Some(staging) = &record.staging
            && is_last
            && let Err(error) = unstage(&driver, record, staging, claimed.is_block).await
        {
            if !is_of_pod {
                return Err(failed(error));
            }
            // The pod need not wait for this.
            tracing::warn!(volume = %record.handle, driver = %record.driver, %error, "cannot unstage a CSI volume; trying again later");
            self.claims.put_staged(record, claimed.is_block).map_err(unrecorded)?;
        }
        self.refused_sizes.forget(&record.unique_name());
        if is_last {
            self.sizes.forget(&record.unique_name());
        }
        let unmounted = self.claims.change(uid, name, |claimed| {
            claimed.is_ready = false;
            if let Some(record) = &mut claimed.csi {
                (record.is_mounted, record.is_attached) = (false, false);
            }
        });
        unmounted.map_err(unrecorded)
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Asks a driver to take a volume from this node.
async fn unstage(
    driver: &Driver,
    record: &CsiRecord,
    staging: &Path,
    is_block: bool,
) -> Result<(), CallError> {
    let (volume_id, staging_target_path) = (record.handle.clone(), text(staging));
    driver.call(NodeUnstageVolumeRequest { volume_id, staging_target_path }).await?;
    remove_staging(staging, is_block);
    Ok(())
}

/// Removes the directory where a volume was staged, unless the driver has left something there.
pub(super) fn remove_staging(staging: &Path, is_block: bool) {
    remove_if_empty(staging);
    if !is_block && !staging.exists() {
        let _ = std::fs::remove_file(staging.with_file_name(layout::DATA_FILE));
        staging.parent().into_iter().for_each(remove_if_empty);
    }
}

/// Removes a directory in which the driver has left nothing.
fn remove_if_empty(directory: &Path) {
    if let Err(error) = std::fs::remove_dir(directory)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::debug!(directory = %directory.display(), %error, "cannot remove the directory of a CSI volume");
    }
}
