//! An API server in memory that only reads. It permits nodes what Skep's does: they may read their own pods, and the PodPeers of all.

use async_trait::async_trait;
use futures::StreamExt;
use parking_lot::Mutex;
use serde_json::Value;
use skep_client::{
    Client, Collection, DeleteOptions, ListOptions, ObjectList, Patch, Target, WatchEvent, WatchOptions,
    WatchStream, WriteOptions,
};
use skep_object::{Object, Reason, Status};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;

/// The node whose pods may be read.
const NODE: &str = "n1";

#[derive(Default)]
struct Store {
    revision: u64,
    /// By resource, namespace and name.
    objects: BTreeMap<(String, String), Arc<Object>>,
    /// All changes, with their resource.
    log: Vec<(String, WatchEvent)>,
    refused: BTreeMap<&'static str, Reason>,
    /// How often each resource was listed.
    lists: BTreeMap<String, usize>,
}

#[derive(Clone)]
pub(super) struct Api {
    store: Arc<Mutex<Store>>,
    changed: watch::Sender<()>,
}

impl Store {
    /// Whether a collection may be read with this field selector.
    fn permit(&self, collection: &Collection, fields: &str) -> Result<(), Status> {
        match self.refused.get(&*collection.resource).filter(|_| fields.is_empty()) {
            Some(reason) => Err(Status::new(*reason, format!("{} is refused", collection.resource))),
            None => Ok(()),
        }
    }
}

fn is_selected(object: &Object, namespace: Option<&str>, fields: &str) -> bool {
    namespace.is_none_or(|namespace| *object.meta().namespace == *namespace)
        && (fields.is_empty() || object.value()["spec"]["nodeName"] == NODE)
}

impl Api {
    /// Without ClusterNetworkPolicies, as most clusters are.
    pub(super) fn start() -> Self {
        let api = Api { store: Arc::default(), changed: watch::channel(()).0 };
        api.refuse("clusternetworkpolicies", Some(Reason::NotFound));
        api.refuse("pods", Some(Reason::Forbidden));
        api
    }

    /// Refuses to read all objects of a resource, or permits it again.
    pub(super) fn refuse(&self, resource: &'static str, reason: Option<Reason>) {
        let refused = &mut self.store.lock().refused;
        refused.remove(resource);
        refused.extend(reason.map(|reason| (resource, reason)));
    }

    /// How often all objects of a resource were listed.
    pub(super) fn lists(&self, resource: &str) -> usize {
        self.store.lock().lists.get(resource).copied().unwrap_or_default()
    }

    pub(super) fn put(&self, resource: &str, mut tree: Value) {
        tree["apiVersion"] = "v1".into();
        tree["kind"] = resource.into();
        let store = &mut *self.store.lock();
        store.revision += 1;
        let object = Arc::new(Object::from_value(tree, store.revision, &[]).unwrap());
        store.objects.insert((resource.to_owned(), object.meta().key()), object.clone());
        store.log.push((resource.to_owned(), WatchEvent::Modified(object)));
        self.changed.send_replace(());
    }

    pub(super) fn delete(&self, resource: &str, key: &str) {
        let store = &mut *self.store.lock();
        let object = store.objects.remove(&(resource.to_owned(), key.to_owned())).unwrap();
        store.revision += 1;
        let last = Arc::new(object.at_revision(store.revision));
        store.log.push((resource.to_owned(), WatchEvent::Deleted(last)));
        self.changed.send_replace(());
    }
}

fn unexpected<T>() -> Result<T, Status> {
    Err(Status::internal("unexpected request"))
}

#[async_trait]
impl Client for Api {
    async fn list(&self, collection: &Collection, options: &ListOptions) -> Result<ObjectList, Status> {
        let store = &mut *self.store.lock();
        store.permit(collection, &options.field_selector)?;
        if options.field_selector.is_empty() {
            *store.lists.entry(collection.resource.to_string()).or_default() += 1;
        }
        let of_resource = store.objects.iter().filter(|((resource, _), _)| *resource == collection.resource);
        let items = of_resource.map(|(_, object)| object.clone());
        Ok(ObjectList {
            items: items
                .filter(|object| {
                    is_selected(object, collection.namespace.as_deref(), &options.field_selector)
                })
                .collect(),
            revision: store.revision,
            continue_token: None,
        })
    }

    async fn watch(&self, collection: &Collection, options: &WatchOptions) -> Result<WatchStream, Status> {
        self.store.lock().permit(collection, &options.field_selector)?;
        let (resource, fields) = (collection.resource.to_string(), options.field_selector.clone());
        let (from, namespace) = (options.revision.unwrap_or_default(), collection.namespace.clone());
        let start = (self.store.clone(), self.changed.subscribe(), 0);
        let events = futures::stream::unfold(start, move |(store, mut changed, mut at)| {
            let (resource, namespace, fields) = (resource.clone(), namespace.clone(), fields.clone());
            async move {
                loop {
                    changed.borrow_and_update();
                    let next = {
                        let store = store.lock();
                        let mut later = store.log.iter().enumerate().skip(at);
                        later.find_map(|(place, (of, event))| {
                            let (WatchEvent::Modified(object) | WatchEvent::Deleted(object)) = event else {
                                return None;
                            };
                            let matches = *of == resource && object.revision() > from;
                            (matches && is_selected(object, namespace.as_deref(), &fields))
                                .then(|| (place, event.clone()))
                        })
                    };
                    if let Some((place, event)) = next {
                        at = place + 1;
                        return Some((Ok(event), (store, changed, at)));
                    }
                    changed.changed().await.ok()?;
                }
            }
        });
        Ok(events.boxed())
    }

    async fn get(&self, _: &Target) -> Result<Arc<Object>, Status> {
        unexpected()
    }

    async fn create(&self, _: &Collection, _: Value, _: &WriteOptions) -> Result<Arc<Object>, Status> {
        unexpected()
    }

    async fn create_subresource(
        &self,
        _: &Target,
        _: Value,
        _: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        unexpected()
    }

    async fn update(&self, _: &Target, _: Value, _: &WriteOptions) -> Result<Arc<Object>, Status> {
        unexpected()
    }

    async fn patch(&self, _: &Target, _: &Patch, _: &WriteOptions) -> Result<Arc<Object>, Status> {
        unexpected()
    }

    async fn delete(&self, _: &Target, _: &DeleteOptions) -> Result<Option<Arc<Object>>, Status> {
        unexpected()
    }

    async fn delete_collection(
        &self,
        _: &Collection,
        _: &ListOptions,
        _: &DeleteOptions,
    ) -> Result<(), Status> {
        unexpected()
    }
}
