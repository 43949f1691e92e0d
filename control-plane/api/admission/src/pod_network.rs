//! Objects for parts of the network that the settings `pod-network` and `service-proxy` leave to other programs.

use crate::is;
use skep_object::{Object, Status};
use skep_registry::hooks::{Operation, WriteRequest};
use skep_views::{ConfigMap, View as _};
use std::sync::Arc;

/// Warns of a network policy that Skep does not enforce, and refuses to create an object of its own kinds that no node would use. `settings`
/// finds the ConfigMap with the settings of the cluster.
pub(crate) fn check(
    request: &WriteRequest<'_>,
    settings: impl Fn() -> Result<Option<Arc<Object>>, Status>,
    warnings: &mut Vec<String>,
) -> Result<(), Status> {
    let has = |name: &str, value: &str| {
        Ok::<_, Status>(settings()?.is_some_and(|map| ConfigMap::decode(&map).data.get(name) == Some(value)))
    };
    if is(request, "networking.k8s.io", "networkpolicies")
        || is(request, "policy.networking.k8s.io", "clusternetworkpolicies")
    {
        let text = "pod-network is external: this policy has an effect only if the CNI plugin enforces it, which Flannel does not";
        warnings.extend(has("pod-network", "external")?.then(|| text.to_owned()));
    } else if ["egresspolicies", "nodepolicies"].iter().any(|plural| is(request, "network.skep.dev", plural))
        && request.operation == Operation::Create
        && has("pod-network", "external")?
    {
        let why =
            "pod-network is external, so no node enforces this kind: use the policies of the CNI plugin";
        return Err(Status::forbidden(&request.resource.group_resource(), request.name, why));
    } else if ["addresspools", "bgppeers"].iter().any(|plural| is(request, "network.skep.dev", plural))
        && request.operation == Operation::Create
        && has("service-proxy", "off")?
    {
        let why = "service-proxy is off, so no node announces addresses: use the load balancers of the CNI plugin, or set \
                   service-proxy to on";
        return Err(Status::forbidden(&request.resource.group_resource(), request.name, why));
    }
    Ok(())
}
