//! Follows the health of devices that drivers of ResourceClaims report.

use super::DeviceClaims;
use crate::core::allocated_devices::add_claimed;
use crate::core::device_health::WatchHealthRequest;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use skep_pods_host::clock::steady;
use skep_pods_lifecycle::pod::observed::AllocatedDevices;
use skep_pods_plugins::grpc::{CallError, Client};
use skep_pods_plugins::messages::Plugin;
use std::time::Duration;
use tonic::Code;

/// Pause before a driver is asked again.
const RETRY: Duration = Duration::from_secs(5);

impl DeviceClaims {
    /// Keeps the health of a driver's devices up to date, until the driver is gone or does not know it.
    pub(super) async fn follow_health(self, plugin: Plugin) {
        loop {
            match self.watch_health(&plugin).await {
                Err(error) if error.code == Code::Unimplemented => return,
                Err(error) => {
                    tracing::debug!(driver = %plugin.name, %error, "cannot watch the health of devices; retrying");
                }
                Ok(()) => {}
            }
            self.forget_health(&plugin);
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn watch_health(&self, plugin: &Plugin) -> Result<(), CallError> {
        let client = Client::new(plugin.endpoint.clone())?;
        let mut reports = client.stream(WatchHealthRequest {}).await?;
        while let Some(report) = reports.message().await? {
            self.0.health.lock().update(&plugin.name, report, steady());
            self.0.health_changed.notify_one();
        }
        Ok(())
    }

    pub(super) fn forget_health(&self, plugin: &Plugin) {
        // While a driver is updated, its next instance may already report.
        if self.driver(&plugin.name).is_ok_and(|latest| latest.plugin != *plugin) {
            return;
        }
        self.0.health.lock().forget(&plugin.name);
        self.0.health_changed.notify_one();
    }

    /// Waits until the health of devices may have changed.
    pub async fn health_changed(&self) {
        self.0.health_changed.notified().await;
    }

    /// Adds the devices that the containers of a pod have by ResourceClaims.
    pub fn add_devices(&self, devices: &mut AllocatedDevices, pod: &Pod, now: Timestamp) {
        if pod.spec.as_ref().is_some_and(|spec| spec.resource_claims.is_some()) {
            self.read(|claims| add_claimed(devices, pod, claims, &self.0.health.lock(), now));
        }
    }
}
