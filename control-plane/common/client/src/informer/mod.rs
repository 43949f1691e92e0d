//! Shared informers: local caches of a collection that are kept up to date by a watch.
//!
//! An informer holds the [`Arc<Object>`]s that the client returns. In process these are the watch cache's own, so an object is in
//! memory only once regardless of the number of informers.

mod objects;

use crate::{Client, Collection, CollectionUpdate, Follower, ListOptions, WatchEvent};
use objects::{CONTROLLER, METADATA, Objects};
pub use objects::{Indexer, Term, required_labels};
use parking_lot::Mutex;
use skep_object::{LabelSelector, Meta, Object};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use tokio::sync::{mpsc, watch};

/// A change of an object; at least one of `old` and `new` is set.
#[derive(Clone, Debug)]
pub struct Change {
    /// The previous version; none for a new object.
    pub old: Option<Arc<Object>>,
    /// The current version; none for a deleted object.
    pub new: Option<Arc<Object>>,
}

impl Change {
    /// The newer of the two versions.
    pub fn latest(&self) -> Option<&Arc<Object>> {
        self.new.as_ref().or(self.old.as_ref())
    }
}

#[derive(Default)]
struct View {
    objects: Objects,
    subscribers: Vec<mpsc::UnboundedSender<Change>>,
    /// The revision up to which it is complete.
    reached: u64,
}

impl View {
    fn publish(&mut self, change: Change) -> Change {
        self.subscribers.retain(|s| s.send(change.clone()).is_ok());
        change
    }

    fn put(&mut self, object: Arc<Object>) -> Option<Change> {
        let old = self.objects.insert(&object);
        let differs = old.as_ref().is_none_or(|old| old.revision() != object.revision());
        differs.then(|| self.publish(Change { old, new: Some(object) }))
    }

    fn remove(&mut self, object: &Object) -> Option<Change> {
        let (namespace, name) = key(object);
        let old = self.objects.remove(namespace, name)?;
        Some(self.publish(Change { old: Some(old), new: None }))
    }

    /// Replaces all objects by those of a new list.
    fn replace(&mut self, mut items: Vec<Arc<Object>>) -> Vec<Change> {
        items.sort_by(|a, b| key(a).cmp(&key(b)));
        let is_listed = |object: &Object| items.binary_search_by(|item| key(item).cmp(&key(object))).is_ok();
        let deleted: Vec<Arc<Object>> = self.objects.all().filter(|o| !is_listed(o)).cloned().collect();
        let mut changes: Vec<Change> = deleted.iter().filter_map(|object| self.remove(object)).collect();
        changes.extend(items.into_iter().filter_map(|object| self.put(object)));
        changes
    }
}

fn key(object: &Object) -> (&str, &str) {
    (&object.meta().namespace, &object.meta().name)
}

/// Called with every change by the informer's task.
type EventHandler = Box<dyn Fn(&Change) + Send + Sync>;

struct Shared {
    view: Mutex<View>,
    /// Locked while the handlers run.
    handlers: Mutex<Vec<EventHandler>>,
    synced: watch::Sender<bool>,
}

/// A local cache of a collection; clones share it. It stops when the last clone is dropped.
///
/// ```
/// use skep_client::{Client, Collection, Informer};
///
/// async fn print_changed_nodes(client: std::sync::Arc<dyn Client>) -> Informer {
///     let nodes = Informer::all(client, Collection::core("nodes"));
///     nodes.add_event_handler(|change| println!("{:?}", change.latest().map(|node| &node.meta().name)));
///     nodes.synced().await;
///     nodes
/// }
/// ```
#[derive(Clone)]
pub struct Informer {
    shared: Arc<Shared>,
}

impl Informer {
    /// Starts to list and watch `collection`, restricted by label and field selector (empty for none).
    pub fn start(
        client: Arc<dyn Client>,
        collection: Collection,
        label_selector: &str,
        field_selector: &str,
    ) -> Self {
        let Informer { shared } = Informer::fed();
        let list = ListOptions {
            label_selector: label_selector.to_owned(),
            field_selector: field_selector.to_owned(),
            ..ListOptions::default()
        };
        tokio::spawn(run(Follower::new(client, collection, list), Arc::downgrade(&shared)));
        Informer { shared }
    }

    /// An informer without a watch of its own, whose updates come from [`Informer::apply`].
    pub(crate) fn fed() -> Self {
        let synced = watch::channel(false).0;
        Informer { shared: Arc::new(Shared { view: Mutex::default(), handlers: Mutex::default(), synced }) }
    }

    /// Applies an update, after which the cache is complete up to the revision `reached`.
    pub(crate) fn apply(&self, update: CollectionUpdate, reached: u64) {
        self.shared.apply(update, reached);
    }

    /// All objects of a collection.
    pub fn all(client: Arc<dyn Client>, collection: Collection) -> Self {
        Informer::start(client, collection, "", "")
    }

    /// Whether the initial list is complete.
    pub fn is_synced(&self) -> bool {
        *self.shared.synced.borrow()
    }

    /// Waits until the initial list is complete.
    pub async fn synced(&self) {
        let mut receiver = self.shared.synced.subscribe();
        // Cannot fail, because `self` has the sender.
        let _ = receiver.wait_for(|synced| *synced).await;
    }

    /// The revision up to which the cache is complete: a write at revision `r` is visible once `reached() >= r`, and its change has been
    /// sent to all subscribers.
    pub fn reached(&self) -> u64 {
        self.shared.view.lock().reached
    }

    /// The object of a namespace (empty for cluster-scoped) and name.
    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<Object>> {
        self.shared.view.lock().objects.get(namespace, name).cloned()
    }

    /// All objects, by namespace and name.
    pub fn list(&self) -> Vec<Arc<Object>> {
        self.shared.view.lock().objects.all().cloned().collect()
    }

    /// Number of objects.
    pub fn count(&self) -> usize {
        self.shared.view.lock().objects.count()
    }

    /// The objects of a namespace, by name.
    pub fn namespace(&self, namespace: &str) -> Vec<Arc<Object>> {
        self.shared.view.lock().objects.in_namespace(namespace).cloned().collect()
    }

    /// The objects of a namespace that have a term of an index, by name.
    pub fn indexed(&self, namespace: &str, indexer: &Indexer, term: Term<'_>) -> Vec<Arc<Object>> {
        self.shared.view.lock().objects.indexed(Some(namespace), indexer, term)
    }

    /// The objects of all namespaces that have a term of an index, by namespace and name.
    pub fn all_indexed(&self, indexer: &Indexer, term: Term<'_>) -> Vec<Arc<Object>> {
        self.shared.view.lock().objects.indexed(None, indexer, term)
    }

    /// The objects of a namespace whose `label` has this value, by name. Like the following lookups, it uses an index.
    pub fn labelled(&self, namespace: &str, label: &str, value: &str) -> Vec<Arc<Object>> {
        self.indexed(namespace, &METADATA, (label, value))
    }

    /// The objects of a namespace that a selector matches, by name. It visits those with the rarest of the required labels.
    pub fn selected(&self, namespace: &str, selector: &LabelSelector) -> Vec<Arc<Object>> {
        self.shared.view.lock().objects.selected(namespace, selector, false)
    }

    /// The objects of a namespace whose controller has this uid, by name.
    pub fn controlled(&self, namespace: &str, uid: &str) -> Vec<Arc<Object>> {
        self.indexed(namespace, &METADATA, (CONTROLLER, uid))
    }

    /// The objects of a namespace that a selector matches and that have no controller, by name.
    pub fn adoptable(&self, namespace: &str, selector: &LabelSelector) -> Vec<Arc<Object>> {
        self.shared.view.lock().objects.selected(namespace, selector, true)
    }

    /// The objects that an owner controls or may adopt, by name.
    pub fn claimable(&self, owner: &Meta, selector: &LabelSelector) -> Vec<Arc<Object>> {
        // Under one lock, so that an object that is adopted meanwhile is found once.
        let objects = &mut self.shared.view.lock().objects;
        let mut found = objects.indexed(Some(&owner.namespace), &METADATA, (CONTROLLER, &owner.uid));
        let orphans = objects.selected(&owner.namespace, selector, true);
        if !orphans.is_empty() {
            found.extend(orphans);
            found.sort_by(|a, b| a.meta().name.cmp(&b.meta().name));
        }
        found
    }

    /// The objects that meet a condition.
    pub fn filter(&self, mut meets: impl FnMut(&Object) -> bool) -> Vec<Arc<Object>> {
        self.shared.view.lock().objects.all().filter(|o| meets(o)).cloned().collect()
    }

    /// Subscribes to all changes, after one "new" for each existing object.
    pub fn subscribe(&self) -> mpsc::UnboundedReceiver<Change> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut view = self.shared.view.lock();
        for object in view.objects.all() {
            let _ = sender.send(Change { old: None, new: Some(object.clone()) });
        }
        view.subscribers.push(sender);
        receiver
    }

    /// Calls `handler` with every change, after one "new" for each existing object. It runs in the informer's task, so it must be
    /// fast; unlike [`Informer::subscribe`], it needs no task of its own. A change during this call may be delivered twice.
    /// `handler` may read the informer, but must not add another handler to it.
    pub fn add_event_handler(&self, handler: impl Fn(&Change) + Send + Sync + 'static) {
        let mut handlers = self.shared.handlers.lock();
        for object in self.list() {
            handler(&Change { old: None, new: Some(object) });
        }
        handlers.push(Box::new(handler));
    }
}

impl Shared {
    /// Applies an update, after which the view is complete up to the revision `reached`.
    fn apply(&self, update: CollectionUpdate, reached: u64) {
        match update {
            // Without a limit, a list has one page.
            CollectionUpdate::Page { items, .. } => {
                let changes = self.change(reached, |view| view.replace(items));
                self.notify(&changes);
                self.synced.send_replace(true);
            }
            CollectionUpdate::Event(event) => {
                let change = self.change(reached, |view| match event {
                    WatchEvent::Added(object) | WatchEvent::Modified(object) => view.put(object),
                    WatchEvent::Deleted(object) => view.remove(&object),
                    WatchEvent::Bookmark { .. } => None,
                });
                self.notify(change.as_slice());
            }
        }
    }

    /// Changes the view, which is complete up to the revision `reached` then. Nobody sees one without the other.
    fn change<T>(&self, reached: u64, change: impl FnOnce(&mut View) -> T) -> T {
        let mut view = self.view.lock();
        view.reached = reached;
        change(&mut view)
    }

    /// Calls the handlers. A panic of one does not affect the others.
    fn notify(&self, changes: &[Change]) {
        let handlers = self.handlers.lock();
        for (change, handler) in
            changes.iter().flat_map(|change| handlers.iter().map(move |handler| (change, handler)))
        {
            if std::panic::catch_unwind(AssertUnwindSafe(|| handler(change))).is_err() {
                tracing::error!("an informer's event handler panicked");
            }
        }
    }
}

/// Keeps the view up to date until the last clone of the informer is dropped.
async fn run(mut follower: Follower, shared: Weak<Shared>) {
    loop {
        let update = tokio::select! {
            update = follower.next_update() => update,
            () = dropped(&shared) => return,
        };
        let Some(shared) = shared.upgrade() else { return };
        // After an error the follower tries again.
        if let Ok(update) = update {
            shared.apply(update, follower.reached());
        }
    }
}

/// Completes when the last clone of the informer is dropped, so that an idle watch ends too.
async fn dropped(shared: &Weak<Shared>) {
    let receiver = shared.upgrade().map(|shared| shared.synced.subscribe());
    if let Some(mut receiver) = receiver {
        while receiver.changed().await.is_ok() {}
    }
}
