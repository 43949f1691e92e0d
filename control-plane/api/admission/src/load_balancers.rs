//! Keeps the addresses of load balancers with their Services.

use super::{access, forbidden, is};
use serde_json::Value;
use skep_auth::authz::rbac::Access;
use skep_object::{Object, Status};
use skep_pools::Pool;
use skep_registry::hooks::WriteRequest;
use skep_views::{FromTree as _, Service, View as _};
use std::collections::HashSet;
use std::sync::Arc;

/// The annotation of a pool that allows a change to take addresses from Services.
const RELEASE: &str = "network.skep.dev/release-addresses";

fn addresses(service: &Service) -> impl Iterator<Item = &str> {
    service.ingress.iter().map(|entry| &*entry.ip).filter(|ip| !ip.is_empty())
}

/// Rejects a new address in the status of a Service, unless the user may write those of all namespaces, as controllers of load balancers
/// may. The Service would get the traffic to that address (CVE-2020-8554).
pub(crate) fn check_status(
    request: &WriteRequest<'_>,
    new: &Value,
    old: Option<&Object>,
    allows: impl Fn(&Access<'_>) -> bool,
) -> Result<(), Status> {
    if !is(request, "", "services/status") {
        return Ok(());
    }
    let (new, old) = (Service::from_tree(new), old.map(Service::decode).unwrap_or_default());
    let before: HashSet<&str> = addresses(&old).collect();
    let may = |verb| allows(&access(verb, ["", "services", "status"], ["", ""]));
    match addresses(&new).find(|address| !before.contains(address)) {
        Some(address) if !may("update") && !may("patch") => Err(forbidden(
            request,
            format!(
                "only who may update services/status in all namespaces may add the address {address}; bind a ClusterRole for that"
            ),
        )),
        _ => Ok(()),
    }
}

/// Rejects a change of a pool that would take an address from a Service.
pub(crate) fn check_pool(
    request: &WriteRequest<'_>,
    new: &Value,
    old: Option<&Object>,
    services: impl FnOnce() -> Vec<Arc<Object>>,
) -> Result<(), Status> {
    if !is(request, "network.skep.dev", skep_pools::POOLS)
        || new["metadata"]["annotations"][RELEASE] == "true"
    {
        return Ok(());
    }
    let (Some(before), Ok(after)) = (old.and_then(Pool::of), Pool::parse(new)) else { return Ok(()) };
    if (&before.ranges, &before.namespaces) == (&after.ranges, &after.namespaces) {
        return Ok(());
    }
    for service in services() {
        let (meta, view) = (service.meta(), Service::decode(&service));
        let has = |pool: &Pool, address| pool.contains(address) && pool.admits(&meta.namespace);
        let mut own = addresses(&view).filter_map(|text| text.parse().ok());
        if let Some(address) = own.find(|address| has(&before, *address) && !has(&after, *address)) {
            let (namespace, name) = (&meta.namespace, &meta.name);
            let why = format!(
                "the Service {namespace}/{name} would lose its address {address}; keep that in the pool, or add the annotation {RELEASE}=true"
            );
            return Err(forbidden(request, why));
        }
    }
    Ok(())
}
