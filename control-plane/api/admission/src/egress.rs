//! Refuses EgressPolicies whose address no node can hold, or that contradict other objects.

use super::{forbidden, is};
use serde_json::Value;
use skep_object::{Object, Status};
use skep_pools::{EGRESS_POLICIES, EgressPolicy, GROUP, POOLS, Pool};
use skep_registry::hooks::WriteRequest;
use skep_views::{Service, View as _};
use std::net::IpAddr;
use std::sync::Arc;

/// Checks a new or changed spec. `all` lists the objects of a group and resource.
pub(crate) fn check(
    request: &WriteRequest<'_>,
    new: &Value,
    old: Option<&Object>,
    all: impl Fn(&'static str, &'static str) -> Vec<Arc<Object>>,
) -> Result<(), Status> {
    if !is(request, GROUP, EGRESS_POLICIES) {
        return Ok(());
    }
    // An invalid object is refused by its kind.
    let Ok(policy) = EgressPolicy::parse(new) else { return Ok(()) };
    if old.and_then(EgressPolicy::of).is_some_and(|old| *old == policy) {
        return Ok(());
    }
    let pools = Vec::from_iter(all(GROUP, POOLS).iter().filter_map(|pool| Pool::of(pool)));
    let others =
        Vec::from_iter(all(GROUP, EGRESS_POLICIES).iter().filter_map(|other| EgressPolicy::of(other)));
    conflict(&policy, &pools, &others, &all("", "services"))
        .map_or(Ok(()), |why| Err(forbidden(request, why)))
}

/// The first reason against a policy, with its remedy.
fn conflict(
    policy: &EgressPolicy,
    pools: &[Arc<Pool>],
    others: &[Arc<EgressPolicy>],
    services: &[Arc<Object>],
) -> Option<String> {
    let others = || others.iter().filter(|other| other.name != policy.name);
    let of_address = |address: &IpAddr| {
        let has_it = |service: &&Arc<Object>| {
            Service::decode(service).ingress.iter().any(|entry| entry.ip.parse() == Ok(*address))
        };
        match (pools.iter().find(|pool| pool.contains(*address)), &policy.node) {
            (None, None) => Some(format!("{address} is in no AddressPool: add it to one, or set spec.nodeName if a node has it")),
            (Some(pool), Some(_)) => {
                Some(format!("{address} is in the AddressPool {}, whose addresses move: remove spec.nodeName", pool.name))
            }
            (Some(_), None) => services.iter().find(has_it).map(|service| {
                format!("the Service {} has the address {address}: choose another one of the pool", service.meta().key())
            }),
            (None, Some(_)) => others()
                .find(|other| other.addresses.contains(address) && other.node != policy.node)
                .map(|other| format!("the EgressPolicy {} expects {address} on another node: give both the same spec.nodeName", other.name)),
        }
    };
    policy.addresses.iter().find_map(of_address).or_else(|| {
        others().find_map(|other| {
            let (network, name) = (policy.contradicts(other)?, &other.name);
            Some(format!("the EgressPolicy {name} gives the same pods another address for {network}: let the two select different pods or networks"))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_address_needs_a_holder_and_has_one_purpose() {
        let policy = |name: &str, address: &str, node: &str| {
            let spec = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": name.get(..1)}},
                "addresses": [address], "nodeName": node});
            EgressPolicy::parse(&json!({"metadata": {"name": name}, "spec": spec})).unwrap()
        };
        let pool = json!({"metadata": {"name": "p"}, "spec": {"addresses": ["10.0.0.1-10.0.0.3"]}});
        let pools = [Arc::new(Pool::parse(&pool).unwrap())];
        let others = [policy("a", "10.0.0.1", ""), policy("b", "10.9.9.9", "n1")].map(Arc::new);
        let service = json!({"metadata": {"namespace": "d", "name": "web"}, "status": {"loadBalancer": {"ingress": [{"ip": "10.0.0.3"}]}}});
        let services = [Arc::new(Object::from_value(service, 1, &[]).unwrap())];
        for (new, expected) in [
            (policy("c", "10.0.0.1", ""), None),
            (policy("a", "10.0.0.2", ""), None),
            (policy("c", "10.9.9.9", "n1"), None),
            (
                policy("a2", "10.0.0.2", ""),
                Some("EgressPolicy a gives the same pods another address for 0.0.0.0/0"),
            ),
            (policy("c", "10.0.0.4", ""), Some("in no AddressPool")),
            (policy("c", "10.0.0.2", "n1"), Some("remove spec.nodeName")),
            (policy("c", "10.0.0.3", ""), Some("the Service d/web has")),
            (policy("c", "10.9.9.9", "n2"), Some("EgressPolicy b expects")),
        ] {
            let found = conflict(&new, &pools, &others, &services);
            assert!(
                found.is_some() == expected.is_some()
                    && found.iter().zip(expected).all(|(all, part)| all.contains(part)),
                "{found:?}"
            );
        }
    }
}
