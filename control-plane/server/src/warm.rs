//! Decodes the views that scheduler and controllers need of all objects, before these start.
//!
//! Views are kept with the objects of the watch cache, so they outlive a term. A server that does not lead keeps them up to date, and a new
//! leader only has to build its indexes.

use skep_client::Collection;
use skep_object::{GroupResource, Object};
use skep_registry::cache::{Cache, Caches, map_in_parallel};
use skep_views::collections::{DEPLOYMENTS, NODES, PODS, REPLICA_SETS, SERVICES};
use skep_views::{Node, Pod, Service, View, Workload};
use std::sync::Arc;
use tokio::task::{JoinSet, spawn_blocking, yield_now};

/// Decodes a view of an object and keeps it with the object.
type Decode = fn(&Object);

/// The views of the controllers.
const VIEWS: &[(Collection, Decode)] = &[
    (PODS, |pod| drop(Pod::of(pod))),
    (NODES, |node| drop(Node::of(node))),
    (SERVICES, |service| drop(Service::of(service))),
    (REPLICA_SETS, |set| drop(Workload::of(set))),
    (DEPLOYMENTS, |deployment| drop(Workload::of(deployment))),
];

/// Number of changes that are decoded before other tasks may run.
const BATCH: usize = 64;

fn views(caches: &Caches) -> Vec<(Arc<Cache>, Decode)> {
    let of = |(collection, decode): &(Collection, Decode)| {
        let resource =
            GroupResource::new(collection.group_version.group.clone(), collection.resource.clone());
        Some((caches.cache(&resource)?, *decode))
    };
    VIEWS.iter().chain(skep_scheduler::VIEWS).filter_map(of).collect()
}

/// Decodes the views that are missing, on all cores.
pub(crate) async fn decode_all(caches: &Caches) {
    for (cache, decode) in views(caches) {
        decode_each(cache.view(0, "", "", 0).items, decode).await;
    }
}

async fn decode_each(objects: Vec<Arc<Object>>, decode: Decode) {
    // After a panic, the views are decoded when they are needed.
    let _ = spawn_blocking(move || map_in_parallel(&objects, |object| decode(object))).await;
}

/// Decodes the views of all objects and of their later versions, until the result is dropped.
pub(crate) fn keep_decoded(caches: &Caches) -> JoinSet<()> {
    views(caches).into_iter().map(|(cache, decode)| follow(cache, decode)).collect()
}

async fn follow(cache: Arc<Cache>, decode: Decode) {
    loop {
        let (view, mut watcher) = cache.view_and_watch(0, "");
        decode_each(view.items, decode).await;
        while let Ok(changes) = watcher.take(BATCH) {
            let latest = changes.iter().filter_map(|change| cache.get(&change.object.meta().key()));
            latest.for_each(|object| decode(&object));
            if changes.len() == BATCH {
                yield_now().await;
            } else if watcher.wait().await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_registry::cache::store_key;
    use skep_store::{Config, Op, Store, Txn};
    use skep_testing::wait;

    #[tokio::test]
    async fn existing_objects_and_later_versions_are_decoded() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(Config::new(dir.path())).await.unwrap();
        let pods = GroupResource::new("", "pods");
        let put = async |name: &str| {
            let value = Object::canonical(serde_json::json!({"metadata": {"namespace": "d", "name": name}}));
            let op = Op::Put { key: store_key(&pods, "d", name).into(), value: value.unwrap() };
            store.txn(Txn { compare: Vec::new(), ops: vec![op] }).await.unwrap();
        };
        put("a").await;
        let caches = Caches::start(store.clone(), skep_kinds::table()).await.unwrap();
        static DECODED: std::sync::Mutex<Vec<u64>> = std::sync::Mutex::new(Vec::new());
        let record = |pod: &Object| DECODED.lock().unwrap().push(pod.revision());
        tokio::spawn(follow(caches.cache(&pods).unwrap(), record));
        for (revision, next) in [(1, "b"), (2, "a"), (3, "c")] {
            wait::until("the pod is decoded", async || DECODED.lock().unwrap().contains(&revision)).await;
            put(next).await;
        }
        decode_all(&caches).await;
        let pod = caches.peek(&pods, "d", "a").unwrap();
        pod.derived(|_| -> Pod { panic!("the view is missing") });
    }
}
