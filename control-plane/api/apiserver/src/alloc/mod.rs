//! Allocation of ClusterIPs and NodePorts. Each allocation is one key in the store, written and removed in the Service's own
//! transaction, so two Services never hold the same address or port. Each address also has an IPAddress object; an address
//! whose IPAddress object was created by someone else is not allocated.

mod plan;
mod ports;
mod range;
#[cfg(test)]
mod tests;

pub use plan::{Claim, Plan, plan};
pub use ports::PortRange;
pub use range::{CidrError, Pools, Ranges, ServiceRange};

use bytes::Bytes;
use serde_json::{Value, json};
use skep_macros::dyn_async;
use skep_object::well_known::OF_SERVICES;
use skep_object::{GroupResource, Object, Status};
use skep_registry::cache::Caches;
use skep_registry::hooks::{TxnExtras, TxnHook, WriteRequest};
use skep_registry::registry::meta;
use skep_store::{Compare, Op};
use skep_views::View as _;
use skep_views::service::ServiceCidr;
use std::net::IpAddr;
use std::sync::Arc;

/// Allocates addresses and node ports of Services.
pub struct Services {
    caches: Arc<Caches>,
    ranges: Ranges,
    ports: PortRange,
}

impl Services {
    /// A transaction hook that allocates addresses from `ranges` and the ServiceCIDR objects, and node ports from `ports`.
    pub fn new(caches: Arc<Caches>, ranges: Ranges, ports: PortRange) -> Self {
        Services { caches, ranges, ports }
    }

    fn pools(&self) -> Pools {
        let objects = self.caches.peek_all(&GroupResource::new("networking.k8s.io", "servicecidrs"), None);
        let objects: Vec<_> = objects.iter().map(|object| ServiceCidr::decode(object)).collect();
        Pools::new(&self.ranges, &objects)
    }
}

impl Claim {
    /// The key in the store.
    fn key(&self) -> Bytes {
        match self {
            Claim::Ip(ip) => format!("/claims/clusterip/{ip}"),
            Claim::Port(port) => format!("/claims/nodeport/{port}"),
        }
        .into()
    }
}

/// The key of a claim's IPAddress object; none for a port.
fn address_key(claim: &Claim) -> Option<Bytes> {
    let Claim::Ip(ip) = claim else { return None };
    let resource = GroupResource::new("networking.k8s.io", "ipaddresses");
    Some(skep_registry::cache::store_key(&resource, "", &ip.to_string()).into())
}

/// The IPAddress object of a Service's address.
fn address(ip: IpAddr, (namespace, name): (&str, &str), now: jiff::Timestamp) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "IPAddress",
        "metadata": {
            "name": ip.to_string(), "uid": uuid::Uuid::new_v4().to_string(),
            "creationTimestamp": skep_object::time::rfc3339(now),
            "labels": {"ipaddress.kubernetes.io/ip-family": range::family(ip), OF_SERVICES.0: OF_SERVICES.1},
        },
        "spec": {"parentRef": {
            "group": "", "resource": "services", "namespace": namespace, "name": name,
        }},
    })
}

/// The keys and values that record the claims of the Service with this namespace and name.
fn records(claims: &[Claim], service: (&str, &str)) -> Result<Vec<(Bytes, Bytes)>, Status> {
    let mut records = Vec::new();
    for claim in claims {
        records.push((claim.key(), format!("{}/{}", service.0, service.1).into()));
        if let (Claim::Ip(ip), Some(key)) = (claim, address_key(claim)) {
            let object = address(*ip, service, jiff::Timestamp::now());
            records.push((key, Object::canonical(object).map_err(Status::internal)?));
        }
    }
    Ok(records)
}

/// The keys and values that a store needs beside a Service which has its addresses and node ports already.
pub fn records_of(service: &Value) -> Result<Vec<(Bytes, Bytes)>, Status> {
    let [namespace, name] = ["namespace", "name"].map(|key| meta::text(service, key));
    records(&plan::allocations_of(service), (namespace, name))
}

#[dyn_async]
impl TxnHook for Services {
    async fn extra_ops(
        &self,
        request: &WriteRequest<'_>,
        new: Option<&mut Value>,
        old: Option<&Object>,
        attempt: u32,
    ) -> Result<TxnExtras, Status> {
        if !request.subresource.is_empty() && new.is_some() {
            return Ok(TxnExtras::default());
        }
        let seed = uuid::Uuid::new_v4().as_u128() as u64 ^ u64::from(attempt);
        let old = old.map(Object::value);
        let store = self.caches.store();
        let held = |key: &Bytes| store.get(key).is_some();
        let taken = |claim: &Claim| held(&claim.key()) || address_key(claim).as_ref().is_some_and(held);
        let plan = match new {
            Some(new) => {
                let for_dry_run = request.dry_run.then(|| self.ports.for_dry_run());
                let ports = for_dry_run.as_ref().unwrap_or(&self.ports);
                let plan = plan(new, old.as_ref(), &self.pools(), ports, seed, taken)
                    .map_err(|errors| Status::invalid(&request.resource.gvk, request.name, &errors))?;
                // Validation reports duplicates in a new Service; like upstream, an update reports them before that.
                if let Some(port) = plan::duplicate_node_port(new).filter(|_| old.is_some()) {
                    let why = format!("duplicate nodePort: {port}");
                    return Err(Status { code: 500, ..Status::new(skep_object::Reason::Unknown, why) });
                }
                plan
            }
            None => Plan {
                claim: Vec::new(),
                release: old.as_ref().map(plan::allocations_of).unwrap_or_default(),
            },
        };
        let mut extras = TxnExtras::default();
        for (key, value) in records(&plan.claim, (request.namespace, request.name))? {
            extras.compare.push(Compare::Absent(key.clone()));
            extras.ops.push(Op::Put { key, value });
        }
        for claim in &plan.release {
            extras.ops.push(Op::Delete { key: claim.key() });
            extras.ops.extend(address_key(claim).map(|key| Op::Delete { key }));
        }
        Ok(extras)
    }
}
