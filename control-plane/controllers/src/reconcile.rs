//! What the reconcile functions of controllers share: their start, writes whose failure may not matter, and events.

use crate::runtime::{Key, ObservedWrites, Outcome, Queue, work};
use serde_json::Value;
use skep_client::{Client, Collection, Recorder, Reference, WriteOptions};
use skep_object::{Object, Status};
use std::sync::Arc;

/// Starts workers as [`work`] does. Each reconcile gets a clone of the controller.
pub(crate) fn work_with<C, Fut>(
    name: &'static str,
    queue: &Queue,
    workers: usize,
    controller: &Arc<C>,
    reconcile: impl Fn(Arc<C>, Key) -> Fut + Send + Sync + 'static,
) where
    C: Send + Sync + 'static,
    Fut: Future<Output = Outcome> + Send + 'static,
{
    let controller = controller.clone();
    work(name, queue, workers, move |key| reconcile(controller.clone(), key));
}

/// The result of a write, which is not needed if its object is gone.
pub(crate) fn ignore_missing<T>(result: Result<T, Status>) -> Result<(), Status> {
    match result {
        Err(status) if !status.is_not_found() => Err(status),
        _ => Ok(()),
    }
}

/// Like [`ignore_missing`], and also ignores a conflict, after which the informer's next event causes another attempt.
pub(crate) fn ignore_races<T>(result: Result<T, Status>) -> Result<(), Status> {
    match result {
        Err(status) if status.is_conflict() => Ok(()),
        result => ignore_missing(result),
    }
}

/// Records a write, unless its object is gone.
pub(crate) fn record_write(
    writes: &ObservedWrites,
    key: &Key,
    result: Result<Arc<Object>, Status>,
) -> Result<(), Status> {
    ignore_missing(result.map(|written| writes.record(key, written.revision())))
}

/// Writes the status of a controller's own objects.
pub(crate) struct StatusWriter {
    client: Arc<dyn Client>,
    collection: Collection,
    pub(crate) writes: ObservedWrites,
}

impl StatusWriter {
    pub(crate) fn new(client: Arc<dyn Client>, collection: Collection) -> Self {
        StatusWriter { client, collection, writes: ObservedWrites::default() }
    }

    /// Writes the status that the tree of an object has.
    pub(crate) async fn write(&self, key: &Key, tree: Value) -> Result<(), Status> {
        let target = self.collection.item(&key.namespace, &key.name).sub("status");
        record_write(&self.writes, key, self.client.update(&target, tree, &WriteOptions::default()).await)
    }

    /// Replaces the status of an object, unless it has this one.
    pub(crate) async fn replace(&self, key: &Key, mut tree: Value, status: Value) -> Result<(), Status> {
        if tree["status"] == status {
            return Ok(());
        }
        tree["status"] = status;
        self.write(key, tree).await
    }
}

/// Records the events of a plan: whether each is a warning, its reason and its message.
pub(crate) fn record_events(recorder: &Recorder, about: &Reference, events: &[(bool, &'static str, String)]) {
    for (is_warning, reason, message) in events {
        match is_warning {
            true => recorder.warning(about, reason, message),
            false => recorder.normal(about, reason, message),
        }
    }
}
