//! Keeps the status of objects that the server itself maintains up to date.

use skep_client::{Client, Collection, Informer, Patch, WriteOptions};
use skep_object::Object;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Delay for batching changes.
const GATHER: Duration = Duration::from_millis(50);
/// Delay before a retry.
const RETRY: Duration = Duration::from_secs(1);

/// What to do about the status of an object.
#[derive(Debug)]
pub(crate) enum StatusUpdate {
    /// Nothing, until the object itself changes.
    Final,
    /// Nothing, until this or another object changes.
    None,
    /// Apply this patch.
    Patch(Patch),
}

/// Patches the status of each object of a collection as `status_update` says, whenever one of them or of `others` changes.
pub(crate) async fn run(
    client: Arc<dyn Client>,
    collection: Collection,
    others: &[&Informer],
    options: &WriteOptions,
    status_update: impl Fn(&Object) -> StatusUpdate + Send + Sync,
) {
    let objects = Informer::all(client.clone(), collection.clone());
    let changed_notify = Arc::new(Notify::new());
    for informer in others.iter().copied().chain([&objects]) {
        informer.synced().await;
        let changed_notify = changed_notify.clone();
        informer.add_event_handler(move |_| changed_notify.notify_one());
    }
    // Objects that need no update until they change themselves, by name and revision.
    let mut settled: HashMap<Box<str>, u64> = HashMap::new();
    loop {
        tokio::time::sleep(GATHER).await;
        let mut failed = false;
        let all = objects.list();
        for object in &all {
            let name = &object.meta().name;
            if settled.get(name) == Some(&object.revision()) {
                continue;
            }
            let patch = match status_update(object) {
                StatusUpdate::Patch(patch) => patch,
                StatusUpdate::None => continue,
                StatusUpdate::Final => {
                    settled.insert(name.clone(), object.revision());
                    continue;
                }
            };
            let target = collection.object(&**name).sub("status");
            if let Err(status) = client.patch(&target, &patch, options).await
                && !status.is_not_found()
            {
                tracing::debug!(%name, resource = %collection.resource, %status, "cannot update a status condition; retrying");
                failed = true;
            }
        }
        if settled.len() > all.len() {
            settled.clear(); // Some of these objects no longer exist.
        }
        tokio::select! {
            () = changed_notify.notified() => {}
            () = tokio::time::sleep(RETRY), if failed => {}
        }
    }
}
