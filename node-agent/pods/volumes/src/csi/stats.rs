//! How full CSI volumes are, as far as their drivers know.

use crate::core::csi::CsiRecord;
use crate::core::csi::messages::{NodeGetVolumeStatsRequest, unit};
use crate::core::persistent::ClaimedVolume;
use crate::{VolumeUsage, Volumes};
use std::path::PathBuf;
use std::time::Duration;

/// Time limit for the answer: whoever asks for metrics does not wait long.
const LIMIT: Duration = Duration::from_secs(2);

impl Volumes {
    /// Asks a driver how full a volume is.
    pub(crate) async fn csi_usage(&self, claimed: &ClaimedVolume, record: &CsiRecord) -> Option<VolumeUsage> {
        let driver = self.drivers.get(&record.driver).ok().filter(|driver| driver.capabilities.measures)?;
        let text = |path: &PathBuf| path.to_string_lossy().into_owned();
        let request = NodeGetVolumeStatsRequest {
            volume_id: record.handle.clone(),
            volume_path: text(&claimed.path),
            staging_target_path: record.staging.as_ref().map(text).unwrap_or_default(),
        };
        let answer = match driver.call_within(LIMIT, request).await {
            Ok(answer) => answer,
            Err(error) => {
                tracing::debug!(volume = %claimed.volume, %error, "cannot ask how full a volume is");
                return None;
            }
        };
        let mut usage = VolumeUsage::default();
        let number = |value: i64| u64::try_from(value).unwrap_or(0);
        for row in &answer.usage {
            match row.unit {
                unit::BYTES => {
                    (usage.capacity, usage.available, usage.used) =
                        (number(row.total), number(row.available), number(row.used));
                }
                unit::INODES => {
                    (usage.inodes, usage.inodes_free) = (number(row.total), number(row.available));
                }
                _ => {}
            }
        }
        Some(usage)
    }
}
