//! ResourceQuota: usage is charged to the quotas of a namespace in the transaction that writes the object, and released in the
//! one that deletes it, so concurrent writes cannot exceed a quota.

use super::forbidden;
use bytes::Bytes;
use serde_json::Value;
use skep_object::device_claims::GROUP;
use skep_object::pod::amounts::Amounts;
use skep_object::quota::charge::Change;
use skep_object::quota::devices::Related;
use skep_object::quota::usage::has_devices;
use skep_object::{GroupResource, Object, Status};
use skep_registry::cache::{Caches, local_key, prefix_of, store_status};
use skep_registry::hooks::{TxnExtras, WriteRequest};
use skep_store::{Compare, KeyValue, Op, prefix_end};

fn quotas() -> GroupResource {
    GroupResource::new("", "resourcequotas")
}

/// The stored quotas of a namespace.
fn of_namespace(caches: &Caches, namespace: &str) -> Result<Vec<KeyValue>, Status> {
    let prefix = format!("{}{namespace}/", prefix_of(&quotas()));
    let (from, to) = (prefix.as_bytes(), prefix_end(prefix.as_bytes()));
    Ok(caches.store().range(from, &to, 0, None).map_err(store_status)?.kvs)
}

/// The extended resources that a new ResourceClaim uses.
fn extended(caches: &Caches, namespace: &str, claim: &Value, now: jiff::Timestamp) -> Amounts {
    let classes = caches.peek_all(&GroupResource::new(GROUP, "deviceclasses"), None);
    let pod = |name: &str| caches.peek(&GroupResource::new("", "pods"), namespace, name);
    let present = caches.peek_all(&GroupResource::new(GROUP, "resourceclaims"), Some(namespace));
    Related { classes: &classes, pod: &pod, now }.added(claim, &present)
}

/// The quota updates for the object's transaction; 403 if a quota would be exceeded.
pub(crate) fn charge(
    caches: &Caches,
    request: &WriteRequest<'_>,
    new: Option<&Value>,
    old: Option<&Object>,
) -> Result<TxnExtras, Status> {
    let mut extras = TxnExtras::default();
    if !request.resource.namespaced() || request.namespace.is_empty() {
        return Ok(extras);
    }
    let resource = request.resource.group_resource();
    // A quota does not count writes to itself.
    let itself = format!("{}{}", prefix_of(&quotas()), local_key(request.namespace, request.name));
    let own = |kv: &KeyValue| resource == quotas() && kv.key == itself.as_bytes();
    let mut stored = of_namespace(caches, request.namespace)?;
    stored.retain(|kv| !own(kv));
    if stored.is_empty() {
        return Ok(extras);
    }
    let trees: Vec<Value> = stored
        .iter()
        .map(|kv| serde_json::from_slice(&kv.value))
        .collect::<Result<_, _>>()
        .map_err(Status::internal)?;
    let (old, now) = (old.map(Object::value), jiff::Timestamp::now());
    let new_claim = new.filter(|_| old.is_none() && has_devices(&resource));
    let change = Change {
        resource: &resource,
        subresource: request.subresource,
        old: old.as_ref(),
        new,
        extended: &new_claim.map(|claim| extended(caches, request.namespace, claim, now)).unwrap_or_default(),
        now,
    };
    let charged =
        skep_object::quota::charge::charge(&trees, &change).map_err(|refusal| forbidden(request, refusal))?;
    for updated in charged {
        let Some(kv) = stored.get(updated.index) else { continue };
        let value: Bytes = Object::canonical(updated.quota).map_err(Status::internal)?;
        extras.compare.push(Compare::ModRevision(kv.key.clone(), kv.mod_revision));
        extras.ops.push(Op::Put { key: kv.key.clone(), value });
    }
    Ok(extras)
}
