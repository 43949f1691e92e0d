//! Translates addresses of Services in the packets of pods in a service mesh, not in their sockets: netfilter in such a pod redirects
//! connections to a proxy, which chooses by the Service's address.

mod mode;

use crate::dataplane::DataplaneHandle;
use mode::Mode;
use parking_lot::Mutex;
use skep_client::{Change, Informer, Recorder, Reference};
use std::sync::Arc;

/// Tells the dataplane where Services are translated for each pod of this node; clones share it.
#[derive(Clone)]
pub(crate) struct ServiceTranslation {
    dataplane: DataplaneHandle,
    pods: Informer,
    /// Locked from reading a pod until the dataplane knows its mode, so that the newest one is written last.
    turn: Arc<Mutex<()>>,
}

impl ServiceTranslation {
    /// `pods` are those of this node.
    pub(crate) fn new(dataplane: DataplaneHandle, pods: Informer) -> Self {
        Self { dataplane, pods, turn: Arc::default() }
    }

    /// Sets the mode of a pod that is attached. One that the API server has not sent yet keeps its mode until [`Self::follow`] sees it.
    ///
    /// # Errors
    /// When the kernel cannot do that.
    pub(crate) fn apply(&self, namespace: &str, name: &str) -> Result<(), String> {
        let _turn = self.turn.lock();
        let Some(mode) = self.pods.get(namespace, name).and_then(|pod| Mode::of(&pod)) else { return Ok(()) };
        self.dataplane.0.translate_by_packet(namespace, name, mode.by_packet).map_err(|e| e.to_string())
    }

    /// Applies changes of annotations until the watch ends, and reports what is wrong with them by events.
    pub(crate) async fn follow(self, events: Recorder) {
        let mut changes = self.pods.subscribe();
        while let Some(change) = changes.recv().await {
            self.pod_changed(&change, &events);
        }
    }

    fn pod_changed(&self, change: &Change, events: &Recorder) {
        let Some(pod) = &change.new else { return };
        let Some(mode) = Mode::of(pod) else { return };
        if change.old.as_ref().and_then(|old| Mode::of(old)).as_ref() == Some(&mode) {
            return;
        }
        let failure = self.apply(&pod.meta().namespace, &pod.meta().name).err().map(|error| {
            format!("Services are translated in the pod's sockets, so a proxy in the pod does not see their addresses: {error}")
        });
        if let Some(why) = mode.problem.or(failure) {
            events.warning(&Reference::to("v1", "Pod", pod), "ServiceTranslationNotApplied", why);
        }
    }
}
