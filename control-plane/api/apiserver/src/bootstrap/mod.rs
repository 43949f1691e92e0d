//! The initial objects of a cluster, created and reconciled at every start.

mod flow_control;
mod objects;
mod reconcile;
#[cfg(test)]
mod tests;

pub(crate) use flow_control::maintain as maintain_flow_control;

use crate::administrators;
use futures::future::try_join_all;
use futures::{TryStreamExt, stream};
use serde_json::Value;
use skep_auth::authz::defaults;
use skep_client::{Client, ClientExt, Collection, DeleteOptions, ListOptions, Target, WriteOptions};
use skep_object::{GroupResource, Status};
use skep_registry::cache::{Caches, store_key};
use skep_store::Store;
use skep_views::service::ServiceCidr;
use skep_views::{ConfigMap, FromTree as _, Header, Text};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// Settings that the initial objects contain.
#[derive(Clone, Debug)]
pub struct Config {
    /// Address at which pods and nodes reach this server.
    pub advertise: IpAddr,
    /// Port of this server.
    pub port: u16,
    /// ClusterIP of the `kubernetes` Service.
    pub service_ip: IpAddr,
    /// The Service CIDRs, one per IP family: `10.96.0.0/16`.
    pub service_ranges: Vec<String>,
    /// The cluster CA, in PEM.
    pub ca_pem: String,
    /// Settings that all machines of the cluster share, by name: the data of ConfigMap `kube-system/skep-config`.
    pub settings: BTreeMap<String, String>,
}

/// The default role that metrics-server and Prometheus Adapter also install, with rules of their own.
pub(crate) const METRICS_READER: &str = "system:aggregated-metrics-reader";
/// Number of objects that are reconciled concurrently.
const CONCURRENCY: usize = 64;

/// Creates or reconciles all objects: namespaces, priority classes, default roles and bindings, flow control, the Service CIDR,
/// and the `kubernetes` Service. `client` needs full permissions.
pub async fn run(client: &Arc<dyn Client>, config: &Config) -> Result<(), Status> {
    let namespaces = Collection::core("namespaces");
    // Concurrent writes share one sync of the log.
    try_join_all(
        objects::NAMESPACES.map(|name| ensure(client, &namespaces, objects::namespace(name), |_| None)),
    )
    .await?;
    let roles = defaults::all().map_err(Status::internal)?;
    restore_public_binding(client, &roles).await?;
    stream::iter(roles.into_iter().map(Ok::<_, Status>))
        .try_for_each_concurrent(CONCURRENCY, |default| async move {
            let collection = Collection::of(defaults::GROUP, "v1", default.resource);
            if name_of(&default.object) == METRICS_READER {
                return ensure_replaceable(client, &collection, &default.object).await;
            }
            update_or_recreate(client, &collection, &default.object, reconcile::rbac).await
        })
        .await?;
    ensure(client, &administrators::bindings(), administrators::new_binding(), |_| None).await?;
    let classes = Collection::of("scheduling.k8s.io", "v1", "priorityclasses");
    try_join_all(
        objects::priority_classes().into_iter().map(|class| ensure(client, &classes, class, |_| None)),
    )
    .await?;
    flow_control::ensure_all(client).await?;
    service_range(client, &config.service_ranges).await?;
    ensure_fields(client, objects::kubernetes(config)).await
}

/// Creates a missing binding `system:public-info-viewer` with the subjects and annotations of `system:discovery`, as upstream. If an
/// administrator has turned updates of that one off, anonymous users so do not get their rights back.
async fn restore_public_binding(client: &Arc<dyn Client>, all: &[defaults::Default]) -> Result<(), Status> {
    const RESOURCE: &str = "clusterrolebindings";
    let bindings = Collection::of(defaults::GROUP, "v1", RESOURCE);
    let Some(discovery) = client.find(&bindings.item("", "system:discovery")).await? else { return Ok(()) };
    let public = all.iter().find(|default| {
        default.resource == RESOURCE && name_of(&default.object) == "system:public-info-viewer"
    });
    let Some(public) = public else { return Ok(()) };
    ensure(client, &bindings, reconcile::like(public.object.clone(), &discovery.value()), |_| None).await
}

/// Creates a missing role whose rules an add-on may replace: they are never restored, and a server-side apply meets no conflict.
async fn ensure_replaceable(
    client: &Arc<dyn Client>,
    roles: &Collection,
    role: &Value,
) -> Result<(), Status> {
    ensure(client, roles, role.clone(), |_| None).await?;
    ensure(client, roles, role.clone(), reconcile::release_rules).await
}

/// Whether the initial objects exist, as far as this server knows: the last one does.
pub fn is_complete(caches: &Caches) -> bool {
    caches.peek(&GroupResource::new("", "configmaps"), "kube-system", objects::SETTINGS).is_some()
}

/// The settings that all machines of the cluster share, as far as this server knows; empty before there are any.
pub fn settings(store: &Store) -> BTreeMap<String, String> {
    let key = store_key(&GroupResource::new("", "configmaps"), "kube-system", objects::SETTINGS);
    let map = store.get(key.as_bytes()).and_then(|kv| serde_json::from_slice::<ConfigMap>(&kv.value).ok());
    map.unwrap_or_default().data.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Sets the endpoints of the `kubernetes` Service to the addresses of these servers, and removes all others. Without any, they stay.
pub(crate) async fn set_endpoints(
    client: &Arc<dyn Client>,
    servers: &BTreeSet<SocketAddr>,
) -> Result<(), Status> {
    if servers.is_empty() {
        return Ok(());
    }
    let endpoints = objects::endpoints(servers);
    let names: BTreeSet<Text> = endpoints.iter().map(|(_, object)| name_of(object)).collect();
    ensure_fields(client, endpoints).await?;
    let slices = Collection::of("discovery.k8s.io", "v1", "endpointslices").within("default");
    let selector = format!("{}={}", skep_object::well_known::SERVICE_NAME, objects::SERVICE);
    for slice in client.list(&slices, &ListOptions::labels(selector)).await?.items {
        let name = &*slice.meta().name;
        if names.contains(name) || !objects::is_for_port(name) {
            continue;
        }
        match client.delete(&slices.object(name), &DeleteOptions::default()).await {
            Err(status) if !status.is_not_found() => return Err(status),
            _ => {}
        }
    }
    Ok(())
}

/// Creates objects, or sets the given fields of those that exist.
async fn ensure_fields(client: &Arc<dyn Client>, objects: Vec<(Collection, Value)>) -> Result<(), Status> {
    for (collection, desired) in objects {
        update_or_recreate(client, &collection, &desired, reconcile::fields).await?;
    }
    Ok(())
}

/// Reconciles the ServiceCIDR and marks it as ready.
async fn service_range(client: &Arc<dyn Client>, cidrs: &[String]) -> Result<(), Status> {
    let ranges = Collection::of("networking.k8s.io", "v1", "servicecidrs");
    let desired = objects::service_range(cidrs);
    ensure(client, &ranges, desired.clone(), |have| reconcile::second_range(have, &desired)).await?;
    let Some(mut have) = find(client, &ranges, &desired).await? else { return Ok(()) };
    let has_conditions = !ServiceCidr::from_tree(&have).conditions.is_empty();
    let (stored, given) = (&have["spec"]["cidrs"], &desired["spec"]["cidrs"]);
    if stored != given {
        tracing::warn!(
            "the cluster's Services have addresses in {stored}, but service-cluster-ip-range is {given}, so pods may not reach this \
             server: restore the former value"
        );
    }
    if has_conditions || stored != given {
        return Ok(());
    }
    have["status"]["conditions"] = objects::range_ready(&skep_object::time::rfc3339(jiff::Timestamp::now()));
    let target = target_of(&ranges, &have).sub("status");
    match client.update(&target, have, &WriteOptions::default()).await {
        Err(status) if !status.is_conflict() => Err(status),
        _ => Ok(()),
    }
}

fn name_of(object: &Value) -> Text {
    Header::from_tree(object).metadata.name
}

fn target_of(collection: &Collection, object: &Value) -> Target {
    let metadata = Header::from_tree(object).metadata;
    collection.item(&metadata.namespace, &metadata.name)
}

async fn find(
    client: &Arc<dyn Client>,
    collection: &Collection,
    object: &Value,
) -> Result<Option<Value>, Status> {
    Ok(client.find(&target_of(collection, object)).await?.map(|found| found.value()))
}

/// Creates the object if it does not exist; otherwise updates it if `change` returns a new version.
async fn ensure(
    client: &Arc<dyn Client>,
    collection: &Collection,
    desired: Value,
    change: impl Fn(Value) -> Option<Value>,
) -> Result<(), Status> {
    let (target, options) = (target_of(collection, &desired), WriteOptions::default());
    // Retried after concurrent writes.
    for _ in 0..5 {
        let done = match find(client, collection, &desired).await? {
            None => client.create(&target.collection, desired.clone(), &options).await.map(drop),
            Some(have) => match change(have) {
                None => return Ok(()),
                Some(changed) => client.update(&target, changed, &options).await.map(drop),
            },
        };
        match done {
            Err(status) if status.is_conflict() || status.is_already_exists() => {}
            other => return other,
        }
    }
    Err(Status::internal(format!(
        "cannot update {} {}, because other clients change it at the same time",
        collection.resource, target.name
    )))
}

/// As [`ensure`], but first deletes an object that differs in an immutable field.
async fn update_or_recreate(
    client: &Arc<dyn Client>,
    collection: &Collection,
    desired: &Value,
    change: fn(Value, &Value) -> Option<Value>,
) -> Result<(), Status> {
    if reconcile::needs_recreation(&find(client, collection, desired).await?, desired) {
        match client.delete(&target_of(collection, desired), &DeleteOptions::default()).await {
            Err(status) if !status.is_not_found() => return Err(status),
            _ => {}
        }
    }
    ensure(client, collection, desired.clone(), |have| change(have, desired)).await
}
