//! An API server in memory. It stores objects as written, without schemas or defaults, records requests, and can refuse them.
//!
//! Resources are told apart by their plural name alone. Label selectors and limits are ignored, and every patch is a merge patch.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "invalid input is a mistake of the test, which has to fail"
)]

use futures::StreamExt;
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_client::{
    Answer, Client, Collection, DeleteOptions, Informer, ListOptions, ObjectList, Patch, Request, Target,
    WatchEvent, WatchOptions, WatchStream,
};
use skep_macros::dyn_async;
use skep_object::{GroupResource, Object, Reason, Status};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Responses that the stored objects cannot produce. Once they are used up, requests get the stored objects.
#[derive(Default)]
pub struct Script {
    /// The responses to the first lists.
    pub lists: VecDeque<Result<ObjectList, Status>>,
    /// The events of the first watches, which end after them.
    pub watches: VecDeque<Vec<Result<WatchEvent, Status>>>,
    /// The time from the start of each of these watches to its first event.
    pub silence: Duration,
    /// Whether other tasks run while an object is read, so that their requests overlap.
    pub reads_overlap: bool,
}

/// What clients have requested, in order.
#[derive(Clone, Default)]
pub struct Requests {
    /// How often an object was read.
    pub reads: usize,
    /// The continue token of each list.
    pub listed_from: Vec<Option<String>>,
    /// The revision after which each watch has started.
    pub watched_from: Vec<Option<u64>>,
    /// When each watch has started.
    pub watched_at: Vec<Instant>,
    /// The bodies of patches.
    pub patches: Vec<Value>,
}

/// Resource, namespace and name.
type ObjectKey = (String, String, String);

#[derive(Default)]
struct State {
    revision: u64,
    objects: BTreeMap<ObjectKey, Arc<Object>>,
    /// All changes, with object and revision.
    log: Vec<(ObjectKey, u64, WatchEvent)>,
    refused: BTreeSet<(&'static str, ObjectKey)>,
    stalled: BTreeSet<(&'static str, ObjectKey)>,
    /// The errors of lists, by API version.
    failing: BTreeMap<&'static str, Status>,
    /// See [`Api::set_served`].
    unserved: BTreeSet<&'static str>,
    /// See [`Api::refuse_reads`].
    unreadable: BTreeMap<&'static str, Reason>,
    /// See [`Api::lists`].
    lists: BTreeMap<String, usize>,
    script: Script,
    requests: Requests,
}

/// The server, which is also its own [`Client`].
pub struct Api {
    state: Arc<Mutex<State>>,
    changed: watch::Sender<()>,
}

fn key(target: &Target) -> ObjectKey {
    let collection = &target.collection;
    let namespace = collection.namespace.clone().unwrap_or_default();
    (collection.resource.to_string(), namespace, target.name.clone())
}

/// Whether an object is in a collection and matches a field selector, whose terms have the form `path=text`.
fn is_selected(key: &ObjectKey, object: &Object, collection: &Collection, fields: &str) -> bool {
    let matches = |term: &str| {
        let parts =
            term.split_once('=').filter(|(path, text)| !path.ends_with('!') && !text.starts_with('='));
        let (path, text) = parts.expect("only `=` is supported in field selectors");
        let tree = object.value();
        path.split('.').fold(&tree, |tree, name| &tree[name]).as_str().unwrap_or_default() == text
    };
    key.0 == collection.resource
        && collection.namespace.as_ref().is_none_or(|namespace| *namespace == key.1)
        && fields.split_terminator(',').all(matches)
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
        self.log.push((key, self.revision, event(object.clone())));
        object
    }

    fn remove(&mut self, key: &ObjectKey) {
        if let Some(old) = self.objects.remove(key) {
            self.revision += 1;
            let last = Arc::new(old.at_revision(self.revision));
            self.log.push((key.clone(), self.revision, WatchEvent::Deleted(last)));
        }
    }

    /// Fails if a collection may not be read with this field selector.
    fn readable(&self, collection: &Collection, fields: &str) -> Result<(), Status> {
        match self.unreadable.get(&*collection.resource).filter(|_| fields.is_empty()) {
            Some(reason) => Err(Status::new(*reason, format!("{} is refused", collection.resource))),
            None => Ok(()),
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
    /// A server without objects.
    pub fn start() -> Arc<Self> {
        Self::scripted(Script::default())
    }

    /// A server without objects that follows a script.
    pub fn scripted(script: Script) -> Arc<Self> {
        let state = Arc::new(Mutex::new(State { script, ..State::default() }));
        Arc::new(Api { state, changed: watch::channel(()).0 })
    }

    /// The requests so far.
    pub fn requests(&self) -> Requests {
        self.state.lock().requests.clone()
    }

    /// How often the stored objects of a resource were listed without a field selector.
    pub fn lists(&self, resource: &str) -> usize {
        self.state.lock().lists.get(resource).copied().unwrap_or_default()
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.send_replace(());
        result
    }

    /// Writes an object as another client; the uid defaults to its name.
    pub fn put(&self, resource: &str, tree: Value) -> Arc<Object> {
        let text = |tree: &Value, key: &str| tree["metadata"][key].as_str().unwrap_or_default().to_owned();
        let key = (resource.to_owned(), text(&tree, "namespace"), text(&tree, "name"));
        self.change(|state| state.put(key, tree))
    }

    /// Refuses requests of this verb (`create`, `update`, `patch`, `delete`) for an object in namespace `d`.
    pub fn refuse(&self, verb: &'static str, resource: &str, name: &str) {
        self.change(|state| state.refused.insert((verb, (resource.into(), "d".into(), name.into()))));
    }

    /// Refuses lists and watches of a resource that have no field selector, or permits them again.
    pub fn refuse_reads(&self, resource: &'static str, reason: Option<Reason>) {
        self.change(|state| match reason {
            Some(reason) => state.unreadable.insert(resource, reason),
            None => state.unreadable.remove(resource),
        });
    }

    /// Answers all lists in this version of any group with an error.
    pub fn fail_lists(&self, version: &'static str, status: Status) {
        self.change(|state| state.failing.insert(version, status));
    }

    /// Answers reads of single objects in this version of any group as for an unknown path, or serves them again.
    pub fn set_served(&self, version: &'static str, is_served: bool) {
        self.change(
            |state| if is_served { state.unserved.remove(version) } else { state.unserved.insert(version) },
        );
    }

    /// Never answers these requests.
    pub fn stall(&self, verb: &'static str, resource: &str, name: &str) {
        self.change(|state| state.stalled.insert((verb, (resource.into(), "d".into(), name.into()))));
    }

    async fn answers(&self, verb: &'static str, target: &Target) {
        let stalled = self.state.lock().stalled.contains(&(verb, key(target)));
        if stalled {
            futures::future::pending::<()>().await;
        }
    }

    /// The names of all objects of a resource.
    pub fn names(&self, resource: &str) -> Vec<String> {
        let state = self.state.lock();
        state.objects.keys().filter(|key| key.0 == resource).map(|key| key.2.clone()).collect()
    }

    /// All objects of a resource.
    pub fn all(&self, resource: &str) -> Vec<Arc<Object>> {
        let state = self.state.lock();
        state.objects.iter().filter(|(key, _)| key.0 == resource).map(|(_, object)| object.clone()).collect()
    }

    /// The first object of a resource with this name, which must exist.
    pub fn named(&self, resource: &str, name: &str) -> Arc<Object> {
        self.all(resource)
            .into_iter()
            .find(|object| *object.meta().name == *name)
            .expect("no object has this name")
    }

    /// Deletes an object as another client.
    pub fn remove(&self, resource: &str, object: &Object) {
        let meta = object.meta();
        self.change(|state| {
            state.remove(&(resource.into(), meta.namespace.to_string(), meta.name.to_string()))
        });
    }

    /// All events, once there are as many as `number`.
    pub async fn events(&self, number: usize) -> Vec<Value> {
        skep_testing::wait::until("the events are recorded", async || self.names("events").len() >= number)
            .await;
        let state = self.state.lock();
        state.objects.iter().filter(|(key, _)| key.0 == "events").map(|(_, event)| event.value()).collect()
    }

    /// The revision of a resource's last change.
    pub fn last(&self, resource: &str) -> u64 {
        let state = self.state.lock();
        state.log.iter().rev().find(|(of, ..)| of.0 == resource).map_or(0, |(_, revision, _)| *revision)
    }

    /// A synced informer of a resource of the core group.
    pub async fn informer(self: &Arc<Self>, resource: &'static str) -> Informer {
        let informer = Informer::all(self.clone(), Collection::core(resource));
        informer.synced().await;
        informer
    }
}

#[dyn_async]
impl Client for Api {
    async fn request(&self, request: Request<'_>) -> Result<Answer, Status> {
        match request {
            Request::Get(target) | Request::CreateSubresource(target, ..) => {
                self.serve_get(target).await.map(Answer::Object)
            }
            Request::List(collection, options) => self.serve_list(collection, options).map(Answer::List),
            Request::Watch(collection, options) => {
                self.serve_watch(collection, options).await.map(Answer::Watch)
            }
            Request::Create(collection, body, _) => self.serve_create(collection, body).map(Answer::Object),
            Request::Update(target, body, _) => self.serve_update(target, body).map(Answer::Object),
            Request::Patch(target, patch, _) => self.serve_patch(target, patch).await.map(Answer::Object),
            Request::Delete(target, options) => {
                self.serve_delete(target, options).await.map(|()| Answer::Deleted)
            }
            Request::DeleteCollection(..) => Err(Status::method_not_allowed()),
        }
    }
}

impl Api {
    async fn serve_get(&self, target: &Target) -> Result<Arc<Object>, Status> {
        self.state.lock().requests.reads += 1;
        let overlaps = self.state.lock().script.reads_overlap;
        if overlaps {
            tokio::task::yield_now().await;
        }
        if self.state.lock().unserved.contains(&*target.collection.group_version.version) {
            return Err(Status::unknown_path());
        }
        self.state.lock().writable("get", &key(target), None, None)
    }

    fn serve_list(&self, collection: &Collection, options: &ListOptions) -> Result<ObjectList, Status> {
        let (mut state, fields) = (self.state.lock(), &options.field_selector);
        state.requests.listed_from.push(options.continue_token.clone());
        if let Some(response) = state.script.lists.pop_front() {
            return response;
        }
        if let Some(status) = state.failing.get(&*collection.group_version.version) {
            return Err(status.clone());
        }
        state.readable(collection, fields)?;
        *state.lists.entry(collection.resource.to_string()).or_default() += usize::from(fields.is_empty());
        let items = state.objects.iter().filter(|(key, object)| is_selected(key, object, collection, fields));
        Ok(ObjectList {
            items: items.map(|(_, object)| object.clone()).collect(),
            revision: state.revision,
            continue_token: None,
        })
    }

    async fn serve_watch(
        &self,
        collection: &Collection,
        options: &WatchOptions,
    ) -> Result<WatchStream, Status> {
        let (scripted, silence) = {
            let mut state = self.state.lock();
            state.requests.watched_from.push(options.revision);
            state.requests.watched_at.push(Instant::now());
            state.readable(collection, &options.field_selector)?;
            (state.script.watches.pop_front(), state.script.silence)
        };
        if let Some(events) = scripted {
            if !silence.is_zero() {
                tokio::time::sleep(silence).await;
            }
            return Ok(futures::stream::iter(events).boxed());
        }
        let (collection, fields) = (collection.clone(), options.field_selector.clone());
        let from = options.revision.unwrap_or(0);
        let begin = (self.state.clone(), self.changed.subscribe(), 0);
        let events = futures::stream::unfold(begin, move |(state, mut changed, mut seen)| {
            let (collection, fields) = (collection.clone(), fields.clone());
            async move {
                loop {
                    changed.borrow_and_update();
                    let next = {
                        let state = state.lock();
                        let mut log = state.log.iter().enumerate().skip(seen);
                        seen = state.log.len();
                        log.find(|(_, (key, revision, event))| match event {
                            WatchEvent::Added(object)
                            | WatchEvent::Modified(object)
                            | WatchEvent::Deleted(object) => {
                                *revision > from && is_selected(key, object, &collection, &fields)
                            }
                            WatchEvent::Bookmark { .. } => false,
                        })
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

    fn serve_create(&self, to: &Collection, mut body: Value) -> Result<Arc<Object>, Status> {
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

    fn serve_update(&self, target: &Target, body: Value) -> Result<Arc<Object>, Status> {
        self.change(|state| {
            let key = key(target);
            let (uid, revision) =
                (body["metadata"]["uid"].as_str(), body["metadata"]["resourceVersion"].as_str());
            state.writable("update", &key, uid, revision)?;
            Ok(state.put(key, body))
        })
    }

    async fn serve_patch(&self, target: &Target, patch: &Patch) -> Result<Arc<Object>, Status> {
        self.state.lock().requests.patches.push(patch.body().clone());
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

    async fn serve_delete(&self, target: &Target, options: &DeleteOptions) -> Result<(), Status> {
        self.answers("delete", target).await;
        self.change(|state| {
            let (key, revision) = (key(target), options.revision.map(|revision| revision.to_string()));
            state.writable("delete", &key, options.uid.as_deref(), revision.as_deref())?;
            state.remove(&key);
            Ok(())
        })
    }
}
