//! An in-memory API for tests of controllers. It stores objects as written, without schemas or defaults, and can refuse writes.

use async_trait::async_trait;
use futures::StreamExt;
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_client::{
    Client, Collection, DeleteOptions, Informer, ListOptions, ObjectList, Patch, Target, WatchEvent,
    WatchOptions, WatchStream, WriteOptions,
};
use skep_object::{GroupResource, Object, Status};
use skep_views::{Decoded, View};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// An object that is not stored.
pub(crate) fn object_of(tree: &Value) -> Arc<Object> {
    Arc::new(Object::from_wire(tree.clone()).unwrap())
}

/// An object that is not stored, with its view.
pub(crate) fn decoded<V: View>(tree: &Value) -> Decoded<V> {
    Decoded::new(object_of(tree))
}

/// Sets a field of the [`skep_object::Meta`], and keeps the view with all assignments to it.
pub(crate) fn set_meta<V>(of: &mut Decoded<V>, field: &str, value: impl Into<Value>) {
    let mut metadata = of.object.value()["metadata"].take();
    metadata[field] = value.into();
    of.object = object_of(&json!({"metadata": metadata}));
}

/// Resource, namespace and name.
type ObjectKey = (String, String, String);

#[derive(Default)]
struct State {
    revision: u64,
    objects: BTreeMap<ObjectKey, Arc<Object>>,
    /// All changes, with resource and revision.
    log: Vec<(String, u64, WatchEvent)>,
    refused: BTreeSet<(&'static str, ObjectKey)>,
    stalled: BTreeSet<(&'static str, ObjectKey)>,
    /// The errors of lists, by API version.
    failing: BTreeMap<&'static str, Status>,
}

pub(crate) struct Api {
    state: Arc<Mutex<State>>,
    changed: watch::Sender<()>,
}

fn key(target: &Target) -> ObjectKey {
    let collection = &target.collection;
    let namespace = collection.namespace.clone().unwrap_or_default();
    (collection.resource.to_string(), namespace, target.name.clone())
}

fn merge(into: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *into = patch.clone();
        return;
    };
    if !into.is_object() {
        *into = json!({});
    }
    for (key, value) in patch {
        if value.is_null() {
            into.as_object_mut().unwrap().remove(key);
        } else {
            merge(&mut into[key], value);
        }
    }
}

impl State {
    fn put(&mut self, key: ObjectKey, mut tree: Value) -> Arc<Object> {
        if tree["metadata"]["uid"].is_null() {
            tree["metadata"]["uid"] = key.2.as_str().into();
        }
        self.revision += 1;
        let object = Arc::new(Object::from_value(tree, self.revision, &[]).unwrap());
        let old = self.objects.insert(key.clone(), object.clone());
        let event = if old.is_some() { WatchEvent::Modified } else { WatchEvent::Added };
        self.log.push((key.0, self.revision, event(object.clone())));
        object
    }

    fn remove(&mut self, key: &ObjectKey) {
        if let Some(old) = self.objects.remove(key) {
            self.revision += 1;
            let last = Arc::new(old.at_revision(self.revision));
            self.log.push((key.0.clone(), self.revision, WatchEvent::Deleted(last)));
        }
    }

    /// The object of a request, if its preconditions hold and the request is not refused.
    fn writable(
        &self,
        verb: &'static str,
        key: &ObjectKey,
        uid: Option<&str>,
        revision: Option<&str>,
    ) -> Result<Arc<Object>, Status> {
        let resource = GroupResource::new("", key.0.clone());
        if self.refused.contains(&(verb, key.clone())) {
            return Err(Status::internal("refused by the test"));
        }
        let object = self.objects.get(key).ok_or_else(|| Status::not_found(&resource, &key.2))?;
        if uid.is_some_and(|uid| *uid != *object.meta().uid) {
            return Err(Status::conflict(
                &resource,
                &key.2,
                "Precondition failed: UID in precondition differs",
            ));
        }
        let stale = revision.is_some_and(|revision| *revision != object.revision().to_string());
        if stale { Err(Status::stale(&resource, &key.2)) } else { Ok(object.clone()) }
    }
}

impl Api {
    pub(crate) fn start() -> Arc<Self> {
        Arc::new(Api { state: Arc::default(), changed: watch::channel(()).0 })
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.send_replace(());
        result
    }

    /// Writes an object as another client; the uid defaults to its name.
    pub(crate) fn put(&self, resource: &str, tree: Value) -> Arc<Object> {
        let text = |tree: &Value, key: &str| tree["metadata"][key].as_str().unwrap_or_default().to_owned();
        let key = (resource.to_owned(), text(&tree, "namespace"), text(&tree, "name"));
        self.change(|state| state.put(key, tree))
    }

    /// Refuses requests of this verb (`create`, `update`, `patch`, `delete`) for an object in namespace `d`.
    pub(crate) fn refuse(&self, verb: &'static str, resource: &str, name: &str) {
        self.change(|state| state.refused.insert((verb, (resource.into(), "d".into(), name.into()))));
    }

    /// Answers all lists in this version of any group with an error.
    pub(crate) fn fail_lists(&self, version: &'static str, status: Status) {
        self.change(|state| state.failing.insert(version, status));
    }

    /// Never answers these requests.
    pub(crate) fn stall(&self, verb: &'static str, resource: &str, name: &str) {
        self.change(|state| state.stalled.insert((verb, (resource.into(), "d".into(), name.into()))));
    }

    async fn answers(&self, verb: &'static str, target: &Target) {
        let stalled = self.state.lock().stalled.contains(&(verb, key(target)));
        if stalled {
            futures::future::pending::<()>().await;
        }
    }

    /// The names of all objects of a resource.
    pub(crate) fn names(&self, resource: &str) -> Vec<String> {
        let state = self.state.lock();
        state.objects.keys().filter(|key| key.0 == resource).map(|key| key.2.clone()).collect()
    }

    /// All objects of a resource.
    pub(crate) fn all(&self, resource: &str) -> Vec<Arc<Object>> {
        let state = self.state.lock();
        state.objects.iter().filter(|(key, _)| key.0 == resource).map(|(_, object)| object.clone()).collect()
    }

    /// Deletes an object as another client.
    pub(crate) fn remove(&self, resource: &str, object: &Object) {
        let meta = object.meta();
        self.change(|state| {
            state.remove(&(resource.into(), meta.namespace.to_string(), meta.name.to_string()))
        });
    }

    /// All events, once there are as many as `number`.
    pub(crate) async fn events(&self, number: usize) -> Vec<Value> {
        while self.names("events").len() < number {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let state = self.state.lock();
        state.objects.iter().filter(|(key, _)| key.0 == "events").map(|(_, event)| event.value()).collect()
    }

    /// The revision of a resource's last change.
    pub(crate) fn last(&self, resource: &str) -> u64 {
        let state = self.state.lock();
        state.log.iter().rev().find(|(of, ..)| of == resource).map_or(0, |(_, revision, _)| *revision)
    }

    /// A synced informer of a resource of the core group.
    pub(crate) async fn informer(self: &Arc<Self>, resource: &'static str) -> Informer {
        let informer = Informer::all(self.clone(), Collection::core(resource));
        informer.synced().await;
        informer
    }
}

#[async_trait]
impl Client for Api {
    async fn get(&self, target: &Target) -> Result<Arc<Object>, Status> {
        self.state.lock().writable("get", &key(target), None, None)
    }

    async fn list(&self, collection: &Collection, _: &ListOptions) -> Result<ObjectList, Status> {
        let state = self.state.lock();
        if let Some(status) = state.failing.get(&*collection.group_version.version) {
            return Err(status.clone());
        }
        let items = state.objects.iter().filter(|(key, _)| key.0 == collection.resource);
        Ok(ObjectList {
            items: items.map(|(_, object)| object.clone()).collect(),
            revision: state.revision,
            continue_token: None,
        })
    }

    async fn watch(&self, collection: &Collection, options: &WatchOptions) -> Result<WatchStream, Status> {
        let (resource, from) = (collection.resource.to_string(), options.revision.unwrap_or(0));
        let begin = (self.state.clone(), self.changed.subscribe(), 0);
        let events = futures::stream::unfold(begin, move |(state, mut changed, mut seen)| {
            let resource = resource.clone();
            async move {
                loop {
                    changed.borrow_and_update();
                    let next = {
                        let state = state.lock();
                        let mut log = state.log.iter().enumerate().skip(seen);
                        seen = state.log.len();
                        log.find(|(_, (of, revision, _))| *of == resource && *revision > from)
                            .map(|(at, (_, _, event))| (at, event.clone()))
                    };
                    if let Some((at, event)) = next {
                        seen = at + 1;
                        return Some((Ok(event), (state, changed, seen)));
                    }
                    changed.changed().await.ok()?;
                }
            }
        });
        Ok(events.boxed())
    }

    async fn create(
        &self,
        to: &Collection,
        mut body: Value,
        _: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        let target = to.object(body["metadata"]["name"].as_str().unwrap_or_default());
        let mut key = key(&target);
        let exists = self.state.lock().writable("create", &key, None, None);
        match exists {
            Ok(_) => Err(Status::already_exists(&GroupResource::new("", key.0), &key.2)),
            Err(status) if status.is_not_found() => Ok(self.change(|state| {
                if let Some(prefix) = body["metadata"]["generateName"].as_str().filter(|_| key.2.is_empty()) {
                    key.2 = format!("{prefix}{}", state.revision);
                    body["metadata"]["name"] = key.2.as_str().into();
                    body["metadata"]["namespace"] = key.1.as_str().into();
                }
                state.put(key, body)
            })),
            Err(status) => Err(status),
        }
    }

    async fn create_subresource(
        &self,
        target: &Target,
        _: Value,
        _: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        self.get(target).await
    }

    async fn update(&self, target: &Target, body: Value, _: &WriteOptions) -> Result<Arc<Object>, Status> {
        self.change(|state| {
            let key = key(target);
            let (uid, revision) =
                (body["metadata"]["uid"].as_str(), body["metadata"]["resourceVersion"].as_str());
            state.writable("update", &key, uid, revision)?;
            Ok(state.put(key, body))
        })
    }

    async fn patch(&self, target: &Target, patch: &Patch, _: &WriteOptions) -> Result<Arc<Object>, Status> {
        self.answers("patch", target).await;
        self.change(|state| {
            let (key, patch) = (key(target), patch.body());
            let (uid, revision) =
                (patch["metadata"]["uid"].as_str(), patch["metadata"]["resourceVersion"].as_str());
            let mut tree = state.writable("patch", &key, uid, revision)?.value();
            merge(&mut tree, patch);
            Ok(state.put(key, tree))
        })
    }

    async fn delete(&self, target: &Target, options: &DeleteOptions) -> Result<Option<Arc<Object>>, Status> {
        self.answers("delete", target).await;
        self.change(|state| {
            let (key, revision) = (key(target), options.revision.map(|revision| revision.to_string()));
            state.writable("delete", &key, options.uid.as_deref(), revision.as_deref())?;
            state.remove(&key);
            Ok(None)
        })
    }

    async fn delete_collection(
        &self,
        _: &Collection,
        _: &ListOptions,
        _: &DeleteOptions,
    ) -> Result<(), Status> {
        Err(Status::method_not_allowed())
    }
}
