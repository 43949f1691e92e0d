//! Static pods: pods from manifests on the node, which run without the API server. Their API objects are mirror pods.

mod manifests;
mod mirrors;
mod notifications;
pub mod plan;

use crate::workers::pod_removals::PodRemovals;
use crate::workers::{Handle, Origin, Pods};
use k8s_openapi::api::core::v1::Pod;
pub use manifests::Manifests;
pub(super) use mirrors::await_mirror;
use skep_client::Severity;
use skep_pods_lifecycle::pod::admit::is_static;
use skep_pods_lifecycle::pod::sandbox::{PodId, id};
use std::sync::Arc;

/// Reason of the events about invalid manifests.
const INVALID: &str = "InvalidManifest";

/// Whether a static pod has to wait: one of these pods has its name, or something of an earlier one with its uid is being removed.
fn waits(pod: &Pod, pods: impl IntoIterator<Item = Arc<Pod>>, removals: &PodRemovals) -> bool {
    let PodId { namespace, name, uid } = id(pod);
    removals.contains(uid)
        || pods.into_iter().any(|other| (id(&other).namespace, id(&other).name) == (namespace, name))
}

impl Pods {
    /// The pods in the manifests. Reports new errors.
    pub(crate) fn read_manifests(&self, manifests: &mut Manifests) -> Vec<Arc<Pod>> {
        let (pods, errors) = manifests.read();
        for error in errors {
            tracing::warn!(%error, "cannot use the manifest of a static pod");
            self.cx.api.node_event(Severity::Warning, INVALID, error);
        }
        pods
    }

    /// Ends static pods that are not in the manifests any more, and starts new ones. One that replaces another waits for its end.
    pub(crate) async fn follow_manifests(&self, wanted: Vec<Arc<Pod>>) {
        let is_removed = |uid: &str, h: &Handle| {
            is_static(&h.pod) && !h.ended && !wanted.iter().any(|pod| id(pod).uid == uid)
        };
        let removed: Vec<String> = {
            let workers = self.workers.lock();
            workers.iter().filter(|(uid, h)| is_removed(uid, h)).map(|(uid, _)| uid.clone()).collect()
        };
        for uid in removed {
            tracing::info!(%uid, "the manifest of a static pod was removed or changed");
            self.end(&uid);
        }
        for pod in wanted {
            let waits = waits(&pod, self.workers.lock().values().map(|h| h.pod.clone()), &self.removals);
            if !waits {
                self.apply_pod(pod, Origin::New).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_static_pod_waits_until_nothing_is_left_of_an_earlier_one() {
        let pod = |name: &str, uid: &str| -> Arc<Pod> {
            let metadata = json!({"namespace": "d", "name": name, "uid": uid});
            Arc::new(serde_json::from_value(json!({"metadata": metadata})).unwrap())
        };
        let removals = PodRemovals::default();
        assert!(!waits(&pod("a", "1"), [pod("b", "2")], &removals));
        assert!(
            waits(&pod("a", "1"), [pod("a", "2")], &removals),
            "the pod of the former manifest still ends"
        );
        let removal = removals.begin("1");
        assert!(removals.begin("1").is_none(), "it goes on already");
        assert!(waits(&pod("a", "1"), [], &removals), "its directory would be removed");
        assert!(!waits(&pod("a", "3"), [], &removals));
        drop(removal);
        assert!(!waits(&pod("a", "1"), [], &removals));
    }
}
