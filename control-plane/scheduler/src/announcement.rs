//! Names the future node of a pod in its status while its volumes and devices are prepared. Autoscalers then keep that node, and people
//! see what the pod waits for.

use crate::Scheduler;
use crate::core::devices::Allocation;
use crate::core::model::Pod;
use serde_json::{Value, json};

/// Whether volumes or devices must be prepared before a pod is bound.
pub(crate) fn needs_preparation(pod: &Pod, devices: &[Allocation]) -> bool {
    !pod.claim_states.unbound().is_empty() || !pod.device_claims.is_empty() || !devices.is_empty()
}

/// The change of a pod's status before it is prepared for its node; `None` if there is nothing to prepare, or nothing to change.
fn announcement(pod: &Pod, node: &str, devices: &[Allocation]) -> Option<Value> {
    let patch = json!({"metadata": {"uid": pod.meta.uid}, "status": {"nominatedNodeName": node}});
    (needs_preparation(pod, devices) && pod.nominated != node).then_some(patch)
}

impl Scheduler {
    /// Sets `nominatedNodeName`, unless the pod is bound at once. The API server removes it with the binding.
    pub(crate) async fn announce_node(&self, pod: &Pod, node: &str, devices: &[Allocation]) {
        let Some(patch) = announcement(pod, node, devices) else { return };
        // The pod can be bound without it.
        if let Err(status) = self.patch_status(pod, patch).await {
            tracing::debug!(pod = pod.meta.key(), %status, "cannot set the pod's nominatedNodeName");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::claims::{ClaimState, ClaimStates};
    use crate::core::plugins::zone::VolumeZones;
    use skep_object::Meta;

    #[test]
    fn the_node_is_announced_if_the_pod_has_to_be_prepared_for_it() {
        let with_claim = |state: ClaimState| Pod {
            claim_states: ClaimStates(vec![("c".into(), state)]),
            ..Pod::default()
        };
        let bound = ClaimState::Bound(None, VolumeZones::default());
        let waiting = with_claim(ClaimState::Unbound(Vec::new()));
        let spec = json!({"resourceClaims": [{"name": "gpu", "resourceClaimName": "gpu"}]});
        let with_device = Pod::from_tree(Meta::default(), &json!({"spec": spec}));
        for (pod, is_announced) in [
            (Pod::default(), false),
            (with_claim(bound), false),
            (waiting.clone(), true),
            (Pod { nominated: "n".into(), ..waiting.clone() }, false),
            (Pod { nominated: "other".into(), ..waiting }, true),
            (with_device, true),
        ] {
            let node = announcement(&pod, "n", &[]).map(|patch| patch["status"]["nominatedNodeName"].clone());
            assert_eq!(node, is_announced.then(|| "n".into()), "{pod:?}");
        }
    }
}
