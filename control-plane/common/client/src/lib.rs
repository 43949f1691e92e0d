//! API client: the [`Client`] trait, implemented in process and over HTTPS, and the shared informers, work queues and event recorder
//! built on it.
//!
//! Resources are identified by group, version and plural name. Bodies are JSON trees or typed structures, and results are shared
//! [`Object`]s: in process these are the ones in the watch cache.

pub mod compact;
pub mod election;
pub mod events;
pub mod follow;
pub mod headers;
pub mod informer;
pub mod metrics;
pub mod net;
pub mod node_keys;
pub mod options;
pub mod placement;
pub mod pod_cidrs;
pub mod queue;
pub mod release;
pub mod servers;
pub mod target;
pub mod text;
pub mod typed;

pub use events::{Recorder, Reference, Severity};
pub use follow::{CollectionUpdate, Follower};
pub use informer::{Change, Indexer, Informer, Term, required_labels};
pub use net::{Config, ConfigError, Credentials, HttpClient, Overrides, SERVICE_ACCOUNT};
pub use options::{DeleteOptions, ListOptions, Patch, Propagation, WatchOptions, WriteOptions};
pub use pod_cidrs::PodCidrs;
pub use queue::WorkQueue;
pub use servers::KnownServers;
pub use target::{Collection, Target};
pub use typed::ClientExt;

use futures::stream::BoxStream;
use serde_json::Value;
use skep_macros::dyn_async;
use skep_object::{Object, Status};
use std::sync::Arc;

/// After this time, all new requests of a client use its changed kubeconfig.
pub const KUBECONFIG_INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);

/// The result of a list request: a consistent view of a collection, or a page of it.
#[derive(Clone, Debug, Default)]
pub struct ObjectList {
    /// The objects, by namespace and name.
    pub items: Vec<Arc<Object>>,
    /// The revision of the list, from which a watch can continue.
    pub revision: u64,
    /// The continue token of the next page; none on the last one.
    pub continue_token: Option<String>,
}

/// An event of a watch.
#[derive(Clone, Debug)]
pub enum WatchEvent {
    /// The object exists, or matches the selector now.
    Added(Arc<Object>),
    /// It changed.
    Modified(Arc<Object>),
    /// It was deleted, or no longer matches the selector; its last version, with the revision of the deletion.
    Deleted(Arc<Object>),
    /// All events up to this revision have been sent.
    Bookmark {
        /// The revision reached.
        revision: u64,
        /// Whether this ends the initial events of a watch with `send_initial_events`.
        initial_events_end: bool,
    },
}

/// A watch: events in revision order until it ends (the client resumes from the last revision) or fails. After an error with
/// [`Status::is_expired`] the client must list again.
pub type WatchStream = BoxStream<'static, Result<WatchEvent, Status>>;

/// The Kubernetes API for scheduler, controllers and agents. Implementations: in process (with the same request chain, except
/// authentication) and over HTTPS. Errors are the server's [`Status`], whose methods tell a missing object or a conflict from a failure.
///
/// ```
/// use skep_client::{Client, Collection, WriteOptions};
///
/// async fn create_once(client: &dyn Client) -> Result<(), skep_object::Status> {
///     let maps = Collection::core("configmaps").within("default");
///     let map = serde_json::json!({"metadata": {"name": "greeting"}, "data": {"text": "hello"}});
///     match client.create(&maps, map, &WriteOptions::default()).await {
///         Err(status) if !status.is_already_exists() => Err(status),
///         _ => Ok(()),
///     }
/// }
/// ```
#[dyn_async]
pub trait Client: Send + Sync + 'static {
    /// Reads an object or a subresource of one.
    async fn get(&self, target: &Target) -> Result<Arc<Object>, Status>;

    /// Lists a collection.
    async fn list(&self, collection: &Collection, options: &ListOptions) -> Result<ObjectList, Status>;

    /// Watches a collection.
    async fn watch(&self, collection: &Collection, options: &WatchOptions) -> Result<WatchStream, Status>;

    /// Creates an object; `apiVersion`, `kind` and `metadata.namespace` may be left out of the body.
    async fn create(
        &self,
        collection: &Collection,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status>;

    /// Posts to a subresource of an object: `binding`, `token`, `eviction`.
    async fn create_subresource(
        &self,
        target: &Target,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status>;

    /// Replaces an object, or its subresource. A `metadata.resourceVersion` in the body is a precondition.
    async fn update(
        &self,
        target: &Target,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status>;

    /// Patches an object, or its subresource.
    async fn patch(
        &self,
        target: &Target,
        patch: &Patch,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status>;

    /// Deletes an object. Returns the object if its deletion is pending (grace period, finalizers), none if it is deleted.
    async fn delete(&self, target: &Target, options: &DeleteOptions) -> Result<Option<Arc<Object>>, Status>;

    /// Deletes all objects of a collection that match the selectors.
    async fn delete_collection(
        &self,
        collection: &Collection,
        selectors: &ListOptions,
        options: &DeleteOptions,
    ) -> Result<(), Status>;
}
