//! API client: the [`Client`] trait, implemented in process and over HTTPS, and the shared informers, work queues and event recorder
//! built on it.
//!
//! Resources are identified by group, version and plural name. Bodies are JSON trees or typed structures, and results are shared
//! [`Object`]s: in process these are the ones in the watch cache.

pub mod compact;
pub mod election;
pub mod events;
pub mod follow;
pub mod informer;
pub mod metrics;
pub mod net;
pub mod node_keys;
pub mod options;
pub mod placement;
pub mod pod_cidrs;
pub mod queue;
pub mod release;
pub mod request;
pub mod servers;
pub mod text;
pub mod traffic_paths;
pub mod typed;

pub use events::{Recorder, Reference, Severity};
pub use follow::{CollectionUpdate, Follower};
pub use informer::{Change, Indexer, Informer, Term, required_labels};
pub use net::{Config, ConfigError, Credentials, HttpClient, Overrides, SERVICE_ACCOUNT};
pub use options::{DeleteOptions, ListOptions, Patch, Propagation, WatchOptions, WriteOptions};
pub use pod_cidrs::PodCidrs;
pub use queue::WorkQueue;
pub use request::{Answer, AnswerFuture, Request};
pub use servers::KnownServers;
pub use skep_object::{Collection, Target};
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
/// An implementation provides only [`Client::request`]. Callers use the verbs, which are written in terms of it.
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
    /// Carries out a request. The variants of [`Request`] say which answer each of them must get.
    async fn request(&self, request: Request<'_>) -> Result<Answer, Status>;

    /// Reads an object or a subresource of one.
    fn get<'a>(&'a self, target: &'a Target) -> AnswerFuture<'a, Arc<Object>> {
        AnswerFuture::new(self.request(Request::Get(target)), Answer::into_object)
    }

    /// Lists a collection.
    fn list<'a>(
        &'a self,
        collection: &'a Collection,
        options: &'a ListOptions,
    ) -> AnswerFuture<'a, ObjectList> {
        AnswerFuture::new(self.request(Request::List(collection, options)), Answer::into_list)
    }

    /// Watches a collection.
    fn watch<'a>(
        &'a self,
        collection: &'a Collection,
        options: &'a WatchOptions,
    ) -> AnswerFuture<'a, WatchStream> {
        AnswerFuture::new(self.request(Request::Watch(collection, options)), Answer::into_watch)
    }

    /// Creates an object; `apiVersion`, `kind` and `metadata.namespace` may be left out of the body.
    fn create<'a>(
        &'a self,
        collection: &'a Collection,
        body: Value,
        options: &'a WriteOptions,
    ) -> AnswerFuture<'a, Arc<Object>> {
        AnswerFuture::new(self.request(Request::Create(collection, body, options)), Answer::into_object)
    }

    /// Posts to a subresource of an object: `binding`, `token`, `eviction`.
    fn create_subresource<'a>(
        &'a self,
        target: &'a Target,
        body: Value,
        options: &'a WriteOptions,
    ) -> AnswerFuture<'a, Arc<Object>> {
        AnswerFuture::new(
            self.request(Request::CreateSubresource(target, body, options)),
            Answer::into_object,
        )
    }

    /// Replaces an object, or its subresource. A `metadata.resourceVersion` in the body is a precondition.
    fn update<'a>(
        &'a self,
        target: &'a Target,
        body: Value,
        options: &'a WriteOptions,
    ) -> AnswerFuture<'a, Arc<Object>> {
        AnswerFuture::new(self.request(Request::Update(target, body, options)), Answer::into_object)
    }

    /// Patches an object, or its subresource.
    fn patch<'a>(
        &'a self,
        target: &'a Target,
        patch: &'a Patch,
        options: &'a WriteOptions,
    ) -> AnswerFuture<'a, Arc<Object>> {
        AnswerFuture::new(self.request(Request::Patch(target, patch, options)), Answer::into_object)
    }

    /// Deletes an object. Returns the object if its deletion is pending (grace period, finalizers), none if it is deleted.
    fn delete<'a>(
        &'a self,
        target: &'a Target,
        options: &'a DeleteOptions,
    ) -> AnswerFuture<'a, Option<Arc<Object>>> {
        AnswerFuture::new(self.request(Request::Delete(target, options)), Answer::into_deletion)
    }

    /// Deletes all objects of a collection that match the selectors.
    fn delete_collection<'a>(
        &'a self,
        collection: &'a Collection,
        selectors: &'a ListOptions,
        options: &'a DeleteOptions,
    ) -> AnswerFuture<'a, ()> {
        AnswerFuture::new(
            self.request(Request::DeleteCollection(collection, selectors, options)),
            Answer::into_deleted,
        )
    }
}
