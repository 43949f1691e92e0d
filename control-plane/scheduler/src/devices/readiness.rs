//! Waits for devices that need time after their allocation.

use super::claim_names;
use crate::Scheduler;
use crate::core::devices::{Allocation, Readiness, has_binding_conditions, readiness};
use crate::core::model::Pod;
use skep_object::Status;
use skep_object::device_claims::allocation;
use skep_views::collections::RESOURCE_CLAIMS;
use std::time::Duration;

/// Interval between checks of a claim.
const PERIOD: Duration = Duration::from_secs(1);

impl Scheduler {
    /// Waits until the drivers have made the devices of a pod ready. A claim whose devices fail loses them if nobody else uses it.
    pub(crate) async fn wait_for_devices(
        &self,
        pod: &Pod,
        node: &str,
        allocations: &[Allocation],
    ) -> Result<(), Status> {
        let has_conditions = |name: &&str| match allocations.iter().find(|new| new.claim == **name) {
            Some(new) => has_binding_conditions(&new.status),
            None => {
                let claim = self.devices.claims.get(&pod.meta.namespace, name);
                claim.is_some_and(|claim| allocation(&claim.value()).is_some_and(has_binding_conditions))
            }
        };
        let extended = allocations.iter().filter(|new| new.extended.is_some()).map(|new| new.claim.as_str());
        let names = claim_names(pod).into_iter().chain(extended);
        let slow: Vec<&str> = names.filter(has_conditions).collect();
        if slow.is_empty() {
            return Ok(());
        }
        let about = crate::reference(pod);
        let message = format!("waiting for binding conditions for device on node {node}");
        self.events(pod).normal(&about, "BindingConditionsPending", message);
        for name in slow {
            if let Err(why) = self.wait_for_claim(&pod.meta.namespace, name).await? {
                self.release_claim(pod, name, true).await;
                return Err(Status::unavailable(why));
            }
        }
        Ok(())
    }

    /// Waits for the devices of a claim. The inner error says why they will not be ready.
    async fn wait_for_claim(&self, namespace: &str, name: &str) -> Result<Result<(), String>, Status> {
        loop {
            // The informer may not know the allocation yet.
            let claim = self.client.get(&RESOURCE_CLAIMS.item(namespace, name)).await?;
            match readiness(&claim.value(), jiff::Timestamp::now()) {
                Readiness::Ready => return Ok(Ok(())),
                Readiness::Failed(why) => return Ok(Err(why)),
                Readiness::Pending => tokio::time::sleep(PERIOD).await,
            }
        }
    }
}
