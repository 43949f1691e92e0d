//! Keeps the maximum numbers of volumes in the CSINode up to date, for drivers whose CSIDriver asks for that
//! (`nodeAllocatableUpdatePeriodSeconds`). Source: `pkg/volume/csi/csi_node_updater.go`.

use super::{Driver, DriverRegistration};
use crate::core::csi::DriverPolicy;
use crate::core::csi::messages::{NodeGetInfoRequest, NodeGetInfoResponse};
use skep_client::{Collection, Informer};
use skep_views::{CsiDriver, View};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Interval between looks at the CSIDrivers.
const CHECK: Duration = Duration::from_secs(5);
/// Time limit for a driver's answer, for which the other drivers wait.
const LIMIT: Duration = Duration::from_secs(10);

impl DriverRegistration {
    /// Asks drivers for their maximum as often as their CSIDrivers say.
    pub(super) async fn keep_limits(self: Arc<Self>) {
        let mut policies = None;
        loop {
            sleep(CHECK).await;
            let drivers = self.drivers.all();
            if drivers.is_empty() {
                // Most nodes have no driver, and need no watch.
                policies = None;
                continue;
            }
            let policies = policies.get_or_insert_with(|| {
                let all = Collection::of("storage.k8s.io", "v1", "csidrivers");
                Informer::all(self.api.client().clone(), all)
            });
            for driver in &drivers {
                let policy = policies.get("", &driver.plugin.name).as_deref().map(CsiDriver::decode);
                let age = driver.asked.map(|asked| asked.elapsed());
                if DriverPolicy::read(policy).is_limit_due(age)
                    && let Err(error) = self.update_limit(driver).await
                {
                    tracing::warn!(driver = %driver.plugin.name, %error, "cannot update the maximum number of volumes; retrying");
                }
            }
        }
    }

    async fn update_limit(&self, driver: &Driver) -> Result<(), String> {
        let reported = self.report_limit(driver).await;
        // After an error, the next attempt follows after the same time.
        let info = reported.as_ref().unwrap_or(&driver.info).clone();
        self.drivers.update(&driver.plugin, info);
        reported.map(|_| ())
    }

    /// Writes the driver's present maximum to the CSINode; returns what the driver knows of this node.
    async fn report_limit(&self, driver: &Driver) -> Result<NodeGetInfoResponse, String> {
        let answer = driver.call_within(LIMIT, NodeGetInfoRequest {}).await;
        let answer = answer.map_err(|error| format!("the driver does not answer: {error}"))?;
        // Nothing else may change while the driver is registered.
        let info =
            NodeGetInfoResponse { max_volumes_per_node: answer.max_volumes_per_node, ..driver.info.clone() };
        if info != driver.info {
            self.report(&driver.plugin.name, Some(&info)).await?;
        }
        Ok(info)
    }
}
