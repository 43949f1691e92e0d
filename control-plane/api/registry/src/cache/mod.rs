//! The watch cache: all objects of all resources, which share the store's buffers, and the recent changes.
//!
//! One task watches the store and applies each change to the [`Cache`] of its resource; [`Caches::reached`] is the revision up to
//! which all caches are complete. The resource table is changed together with the caches, by [`Caches::change_table`]. A watcher
//! is a position in a cache's recent changes and has no queue of its own; if it falls behind, it gets an error, never a gap. One that
//! selects objects by namespace, name or the value of a field is only woken by changes of such objects.
//!
//! At a start, the recent changes are filled from the history of the store, so that watches continue over a restart.

mod budget;
mod change;
mod feed;
mod index;
mod live;
mod parallel;
mod resource;
#[cfg(test)]
mod tests;
mod triggers;
mod watcher;

pub use change::{Change, frame_into, protobuf_frame_into};
pub use index::{CachedIndex, Index};
pub(crate) use live::Live;
pub use parallel::map_in_parallel;
pub use resource::{Cache, RECENT, View};
pub(crate) use triggers::{Property, Trigger};
pub use watcher::{Lagged, Watcher};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use skep_api::{Resource, ResourceTable};
use skep_object::{GroupResource, Object, ObjectError, Status};
use skep_store::{KeyValue, ProgressHandle, Store, StoreError};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// Key prefix of all objects in the store.
pub const REGISTRY: &str = "/registry/";

/// How long a read waits for the caches to reach a revision.
const FRESH_TIMEOUT: Duration = Duration::from_secs(3);
/// After this delay without the awaited revision, a progress notification is requested from the store.
const PROGRESS_DELAY: Duration = Duration::from_millis(10);

/// The resource table and the caches of all stored resources.
pub struct Caches {
    store: Store,
    live: RwLock<Arc<Live>>,
    /// Notified of every change of the table.
    table_changed: watch::Sender<()>,
    /// Serializes changes of the table.
    changing: Mutex<()>,
    /// Held while store events are applied, and while caches are added or removed.
    feeding: Mutex<()>,
    reached: watch::Sender<u64>,
    progress: Mutex<Option<ProgressHandle>>,
    /// Revision of the last definition of a custom resource that the table includes. The largest one while nothing follows the
    /// definitions, so that no request waits for that.
    defined: watch::Sender<u64>,
    /// See [`Caches::common_minor`].
    common_minor: AtomicU8,
}

/// `/registry/GROUP/PLURAL/`, with `core` for the core group.
pub fn prefix_of(resource: &GroupResource) -> String {
    let group = if resource.group.is_empty() { "core" } else { &resource.group };
    [REGISTRY, group, "/", &resource.resource, "/"].concat()
}

/// The key of an object below its resource's prefix: `NAMESPACE/NAME`, or `NAME`.
pub fn local_key(namespace: &str, name: &str) -> String {
    if namespace.is_empty() { name.to_owned() } else { [namespace, "/", name].concat() }
}

/// The key of an object in the store.
pub fn store_key(resource: &GroupResource, namespace: &str, name: &str) -> String {
    prefix_of(resource) + &local_key(namespace, name)
}

impl Caches {
    /// Loads all objects and starts watching the store. Must be called within a tokio runtime.
    pub async fn start(store: Store, table: ResourceTable) -> Result<Arc<Caches>, StoreError> {
        let this = Arc::new(Caches {
            live: RwLock::new(Arc::new(Live::new(table, store.history_bytes()))),
            store,
            table_changed: watch::channel(()).0,
            changing: Mutex::default(),
            feeding: Mutex::default(),
            reached: watch::channel(0).0,
            progress: Mutex::default(),
            defined: watch::channel(u64::MAX).0,
            common_minor: AtomicU8::new(u8::MAX),
        });
        let watcher = this.load(feed::Past::Refilled)?;
        tokio::spawn(feed::follow(Arc::downgrade(&this), watcher, this.store.history_bytes()));
        Ok(this)
    }

    /// The underlying store.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The current resource table.
    pub fn table(&self) -> ResourceTable {
        self.live.read().table.clone()
    }

    /// The minor version of Kubernetes that all servers of the cluster implement; writes drop the fields of later ones. It is the largest
    /// number until one is set.
    pub fn common_minor(&self) -> u8 {
        self.common_minor.load(Ordering::Relaxed)
    }

    /// Sets [`common_minor`](Self::common_minor).
    pub fn set_common_minor(&self, minor: u8) {
        self.common_minor.store(minor, Ordering::Relaxed);
    }

    /// A row of the current resource table.
    pub fn row(&self, group: &str, version: &str, plural: &str) -> Option<Arc<Resource>> {
        self.live.read().table.get(group, version, plural).cloned()
    }

    /// Whether the table still contains this row, or one that serves the same objects in the same way.
    pub fn is_served(&self, row: &Arc<Resource>) -> bool {
        let live = self.live.read();
        live.table.get(&row.gvk.group, &row.gvk.version, &row.plural).is_some_and(|found| {
            let id = |row: &Resource| row.stored.as_ref().map(|stored| stored.id());
            Arc::ptr_eq(found, row) || (id(found).is_some() && id(found) == id(row))
        })
    }

    /// Subscribes to changes of the table.
    pub fn table_changes(&self) -> watch::Receiver<()> {
        self.table_changed.subscribe()
    }

    /// Revision of the last definition of a custom resource that the table includes; sent again with each update of the table.
    pub fn defined(&self) -> &watch::Sender<u64> {
        &self.defined
    }

    /// The cache of a resource ([`Resource::stored_in`]); none if it is not stored.
    pub fn cache(&self, resource: &GroupResource) -> Option<Arc<Cache>> {
        self.live.read().caches.get(resource).cloned()
    }

    /// The revision up to which all caches are complete.
    pub fn reached(&self) -> u64 {
        *self.reached.borrow()
    }

    /// The cached version of an object.
    pub fn peek(&self, resource: &GroupResource, namespace: &str, name: &str) -> Option<Arc<Object>> {
        self.cache(resource)?.get(&local_key(namespace, name))
    }

    /// All cached objects of a resource, in one namespace or in all.
    pub fn peek_all(&self, resource: &GroupResource, namespace: Option<&str>) -> Vec<Arc<Object>> {
        self.cache(resource)
            .map(|cache| cache.view(0, namespace.unwrap_or_default(), "", 0).items)
            .unwrap_or_default()
    }

    /// Revision of the last cached change of a resource, for users that derive data from its objects.
    pub fn changed(&self, resource: &GroupResource) -> u64 {
        self.cache(resource).map_or(0, |cache| cache.last_change())
    }

    /// The latest stored version of an object; the cache's own object if that is up to date.
    pub fn latest(&self, row: &Resource, namespace: &str, name: &str) -> Result<Option<Arc<Object>>, Status> {
        let key = store_key(&row.stored_in(), namespace, name);
        match self.store.get(key.as_bytes()) {
            Some(kv) => self.object(row, &kv).map(Some),
            None => Ok(None),
        }
    }

    /// Decodes a stored version, or returns the cache's own object of that version.
    pub fn object(&self, row: &Resource, kv: &KeyValue) -> Result<Arc<Object>, Status> {
        let cache = self.cache(&row.stored_in());
        if let Some(found) = cache.and_then(|cache| cache.find(&kv.key, kv.mod_revision)) {
            return Ok(found);
        }
        decode(row, kv.value.clone(), kv.mod_revision).map(Arc::new).map_err(Status::internal)
    }

    /// An object that somebody refers to. If this server lacks it, another one may have created it a moment ago: then the answer waits
    /// for the latest state.
    pub async fn expected(
        &self,
        row: &Resource,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Object>>, Status> {
        match self.latest(row, namespace, name)? {
            Some(found) => Ok(Some(found)),
            None => {
                self.confirm().await?;
                self.latest(row, namespace, name)
            }
        }
    }

    /// Waits until the store of this server contains everything that was acknowledged before the call, by whichever server. Returns its
    /// revision. A single server has everything at once; several need a quorum, without which this fails.
    pub async fn confirm(&self) -> Result<u64, Status> {
        self.store.barrier().await.map_err(store_status)
    }

    /// As [`Caches::confirm`], for the caches.
    pub async fn fresh(&self) -> Result<u64, Status> {
        let revision = self.confirm().await?;
        self.wait(revision).await?;
        Ok(revision)
    }

    /// Waits until the caches contain everything that the store of this server does.
    pub async fn settled(&self) -> Result<(), Status> {
        self.wait(self.store.revision()).await
    }

    /// Waits until the caches have reached `revision`; 504 after a timeout.
    pub async fn wait(&self, revision: u64) -> Result<(), Status> {
        if self.reached() >= revision {
            return Ok(());
        }
        let mut reached = self.reached.subscribe();
        let arrive = async {
            loop {
                match tokio::time::timeout(PROGRESS_DELAY, reached.wait_for(|at| *at >= revision)).await {
                    Ok(_) => return,
                    // Transactions without changes produce no event.
                    Err(_) => {
                        if let Some(progress) = &*self.progress.lock() {
                            progress.request();
                        }
                    }
                }
            }
        };
        match tokio::time::timeout(FRESH_TIMEOUT, arrive).await {
            Ok(()) => Ok(()),
            Err(_) => Err(too_large(revision, self.reached())),
        }
    }
}

/// Decodes stored bytes. Selectable fields are only read if the object is served in its stored version.
pub(crate) fn decode(row: &Resource, value: Bytes, revision: u64) -> Result<Object, ObjectError> {
    let fields: Vec<&str> = match &row.stored {
        None => row.selectable_fields.iter().map(AsRef::as_ref).collect(),
        Some(_) => Vec::new(),
    };
    Object::from_stored(value, revision, &fields)
}

/// 504: a resource version that the server has not reached (`NewTooLargeResourceVersionError`).
pub fn too_large(requested: u64, current: u64) -> Status {
    let mut status =
        Status::timeout(format!("Timeout: Too large resource version: {requested}, current: {current}"));
    let cause = skep_object::StatusCause {
        reason: "ResourceVersionTooLarge".into(),
        message: "Too large resource version".into(),
        field: String::new(),
    };
    status.details = Some(Box::new(skep_object::status::StatusDetails {
        causes: vec![cause],
        retry_after_seconds: 1,
        ..Default::default()
    }));
    status
}

/// 503 for a write of an actor whose term as the leader is over.
pub(crate) fn deposed() -> Status {
    Status::unavailable(
        "this server does not lead the cluster any more, so the write of its controller was refused",
    )
}

/// Converts a store error into the response to a client.
pub fn store_status(error: StoreError) -> Status {
    match error {
        StoreError::Compacted(_) => Status::expired(
            "The provided continue parameter is too old to display a consistent list result. You can start a new list \
             without the continue parameter.",
        ),
        StoreError::FutureRevision { requested, current } => too_large(requested, current),
        error if error.is_temporary() => Status::unavailable(error.to_string()),
        other => Status::internal(other),
    }
}
