//! The dataplane as the pod network uses it.

use crate::policies::Policies;
use crate::service_translation::ServiceTranslation;
use skep_dataplane::{Dataplane, PodAttachment};
use skep_macros::dyn_async;
use skep_pod_interfaces::Attachment;
use std::sync::Arc;

/// The interfaces of this node's pods, with what the pods' annotations and network policies say about them.
pub(crate) struct PodInterfaces {
    pub(crate) dataplane: Arc<Dataplane>,
    pub(crate) policies: Policies,
    pub(crate) translation: ServiceTranslation,
}

impl PodInterfaces {
    /// Tells the policies that an interface has changed. After an error it may have changed, too.
    fn changed(&self, result: skep_dataplane::Result<()>) -> Result<(), String> {
        self.policies.interface_changed();
        result.map_err(|e| e.to_string())
    }
}

#[dyn_async]
impl skep_pod_interfaces::Dataplane for PodInterfaces {
    fn attach(&self, a: &Attachment) -> Result<(), String> {
        let pod = PodAttachment {
            ifindex: a.ifindex,
            addresses: a.addresses.clone(),
            uid: a.uid.clone(),
            namespace: a.namespace.clone(),
            name: a.name.clone(),
        };
        let attached = self.dataplane.attach_pod(&pod);
        let addressed = attached.and_then(|_| self.dataplane.set_pod_mac(a.ifindex, a.pod_mac));
        self.changed(addressed.and_then(|()| self.dataplane.add_namespace(a.ifindex, &a.netns)))?;
        // The pod works without it, and an event says why it is missing.
        if let Err(error) = self.translation.apply(&a.namespace, &a.name) {
            tracing::warn!(pod = %a.name, namespace = %a.namespace, error, "cannot translate Services in the pod's packets");
        }
        Ok(())
    }

    fn detach(&self, ifindex: u32) -> Result<(), String> {
        self.changed(self.dataplane.detach_pod(ifindex).map(|_| ()))
    }

    fn detach_gone(&self) -> Result<(), String> {
        self.changed(self.dataplane.detach_gone())
    }

    fn queue(&self, ifindex: u32, queued: bool) -> Result<(), String> {
        self.dataplane.set_rate_limited(ifindex, queued).map_err(|e| e.to_string())
    }

    async fn wait_for_policies(&self, ifindex: u32) -> Result<(), String> {
        self.policies.wait_for(ifindex).await
    }
}
