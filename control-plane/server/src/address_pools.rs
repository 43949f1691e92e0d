//! Keeps AddressPools apart from each other, and from the addresses of nodes, pods, Services and the API servers.

use crate::flags::Serve;
use serde_json::Value;
use skep_base::cidr;
use skep_client::pod_cidrs::{CONFIG_MAP, NAMESPACE, added, items};
use skep_macros::dyn_async;
use skep_object::{GroupResource, Object, Status};
use skep_pools::{Pool, Range};
use skep_registry::cache::Caches;
use skep_registry::hooks::{TxnExtras, TxnHook, WriteRequest};
use skep_views::service::ServiceCidr;
use skep_views::{FromTree, View};
use std::net::IpAddr;
use std::sync::Arc;

/// Addresses, and who uses them.
type Used = (Range, String);

/// The hook for writes of AddressPools and ServiceCIDRs.
pub(crate) struct Overlaps {
    caches: Arc<Caches>,
    /// What the server's flags name.
    fixed: Vec<Used>,
}

fn cidrs<'a>(list: impl IntoIterator<Item = &'a str>, user: &str) -> Vec<Used> {
    list.into_iter()
        .filter_map(cidr::parse)
        .map(|net| (net.into(), format!("the {user} CIDR {net}")))
        .collect()
}

/// The ranges of all pools but one.
pub(crate) fn of_pools(caches: &Caches, except: &str) -> Vec<Used> {
    let objects = caches.peek_all(&GroupResource::new(skep_pools::GROUP, skep_pools::POOLS), None);
    let mut used = Vec::new();
    for pool in objects.iter().filter_map(|pool| Pool::of(pool)).filter(|pool| pool.name != except) {
        used.extend(
            pool.ranges.iter().map(|range| (*range, format!("{range} of the AddressPool {}", pool.name))),
        );
    }
    used
}

/// Refuses ranges that overlap used addresses. Those within the `old` ranges pass, so that a conflict does not prevent other changes.
pub(crate) fn check(new: &[Range], old: &[Range], used: impl FnOnce() -> Vec<Used>) -> Result<(), String> {
    let is_new =
        |range: &&Range| !old.iter().any(|old| old.contains(range.first) && old.contains(range.last));
    let new: Vec<&Range> = new.iter().filter(is_new).collect();
    let used = if new.is_empty() { Vec::new() } else { used() };
    for range in new {
        if let Some((_, user)) = used.iter().find(|(other, _)| other.overlaps(range)) {
            return Err(format!("{range} overlaps {user}: choose addresses that nothing else uses"));
        }
    }
    Ok(())
}

impl Overlaps {
    pub(crate) fn new(caches: Arc<Caches>, flags: &Serve, advertise: IpAddr) -> Self {
        let mut fixed = cidrs(items(&flags.cluster_cidr), "pod");
        fixed.extend(cidrs(items(&flags.service_cluster_ip_range), "Service"));
        let servers = flags.api_address.iter().chain([&advertise]);
        fixed.extend(servers.map(|ip| ((*ip).into(), format!("the API server's address {ip}"))));
        Overlaps { caches, fixed }
    }

    /// All that the pool with this name must not overlap.
    fn used(&self, pool: &str) -> Vec<Used> {
        let mut used = [self.fixed.clone(), of_pools(&self.caches, pool)].concat();
        for range in self.caches.peek_all(&GroupResource::new("networking.k8s.io", "servicecidrs"), None) {
            used.extend(cidrs(ServiceCidr::decode(&range).cidrs(), "Service"));
        }
        let maps = self.caches.peek_all(&GroupResource::new("", "configmaps"), Some(NAMESPACE));
        if let Some(settings) = maps.iter().find(|map| &*map.meta().name == CONFIG_MAP) {
            used.extend(cidrs(items(added(&settings.value())), "pod"));
        }
        for node in self.caches.peek_all(&GroupResource::new("", "nodes"), None) {
            let (view, name) = (skep_views::Node::of(&node), &node.meta().name);
            let own =
                ["InternalIP", "ExternalIP"].into_iter().flat_map(|kind| view.reachable_addresses(kind));
            used.extend(own.map(|ip| (ip.into(), format!("the address {ip} of the node {name}"))));
        }
        used
    }
}

#[dyn_async]
impl TxnHook for Overlaps {
    async fn extra_ops(
        &self,
        request: &WriteRequest<'_>,
        new: Option<&mut Value>,
        old: Option<&Object>,
        _attempt: u32,
    ) -> Result<TxnExtras, Status> {
        let is_pool = request.resource.plural == skep_pools::POOLS;
        // An invalid object is refused later.
        let ranges = |object: &Value| match is_pool {
            true => Pool::parse(object).map(|pool| pool.ranges).unwrap_or_default(),
            false => {
                ServiceCidr::from_tree(object).cidrs().filter_map(cidr::parse).map(Range::from).collect()
            }
        };
        let new = new.as_deref().map(ranges).unwrap_or_default();
        let old = old.map(|old| ranges(&old.value())).unwrap_or_default();
        check(&new, &old, || if is_pool { self.used(request.name) } else { of_pools(&self.caches, "") })
            .map_err(|why| Status::forbidden(&request.resource.group_resource(), request.name, why))?;
        Ok(TxnExtras::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_ranges_are_refused_for_an_overlap() {
        let ranges = |list: &str| items(list).map(|text| text.parse().unwrap()).collect::<Vec<Range>>();
        let check = |new, old| check(&ranges(new), &ranges(old), || cidrs(["10.244.0.0/16"], "pod"));
        check("10.243.255.1-10.243.255.255, fd00::/64", "").unwrap();
        check("10.244.0.5", "10.244.0.1-10.244.0.9").unwrap();
        let why = check("10.0.0.1, 10.243.255.1-10.244.0.0", "10.0.0.1").unwrap_err();
        assert!(why.starts_with("10.243.255.1-10.244.0.0 overlaps the pod CIDR 10.244.0.0/16"), "{why}");
    }
}
