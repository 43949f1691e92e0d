//! The workload of a pod.

use skep_object::Meta;
use skep_reports::Workload;

/// The label with the hash in the name of a Deployment's ReplicaSet (apps/v1 `DefaultDeploymentUniqueLabelKey`).
const TEMPLATE_HASH: &str = "pod-template-hash";

/// The name of the workload that a pod belongs to.
pub(crate) fn workload(pod: &Meta) -> &str {
    let controller = pod.controller().map(|owner| (&*owner.kind, &*owner.name));
    let template_hash = pod.labels.get(TEMPLATE_HASH).map(|hash| &**hash);
    Workload::of_pod(&pod.name, controller, template_hash).name
}
