//! StorageVersionMigrations: writes all objects of a resource again, so that they are stored in its current storage version.
//!
//! The API server stores an object after an empty patch only if the stored form changes. So a migration can be repeated at any point, and
//! another leader continues it from its status alone.

mod plan;
#[cfg(test)]
mod tests;

use crate::runtime::{Key, Outcome, Queue, concerns, enqueue, work};
use crate::{Context, ManagedResource};
use futures::{StreamExt, TryStreamExt};
use jiff::Timestamp;
use plan::Migration;
use serde_json::{Value, json};
use skep_client::{Client, ClientExt, Collection, ListOptions, Patch, WriteOptions};
use skep_object::{GroupResource, Object, Status};
use skep_views::collections::{CUSTOM_RESOURCE_DEFINITIONS, STORAGE_VERSION_MIGRATIONS};
use skep_views::{FromTree, View, WithTree};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Name of the service account.
const NAME: &str = "storage-version-migrator-controller";
/// Number of objects in a page of a list, and between two checks that the migration still exists.
const PAGE: usize = 500;
/// Number of objects that are written at the same time.
const CONCURRENT_WRITES: usize = 4;
/// Interval between the checks for an unknown resource.
const UNKNOWN_RETRY: Duration = Duration::from_secs(2);
/// How long one attempt waits for the API server to serve the latest version of a definition.
const DEFINITION_TIMEOUT: Duration = Duration::from_secs(30);

struct Controller {
    client: Arc<dyn Client>,
    resources: watch::Receiver<Vec<ManagedResource>>,
    served_definitions: watch::Receiver<u64>,
}

/// The result of an attempt, unless it ends with an error that may pass.
enum Progress {
    Succeeded,
    /// With the cause and the remedy.
    Failed(String),
    /// The resource is not served yet.
    Waiting,
    /// The migration was deleted or ended by another client.
    Cancelled,
}

/// Starts the controller. Its keys are resources, with the group as the namespace, so that each has one migration at a time.
pub(crate) fn start(context: &Context) {
    let controller = Arc::new(Controller {
        client: context.client(NAME),
        resources: context.config.resources.clone(),
        served_definitions: context.config.served_definitions.clone(),
    });
    context.when_served(STORAGE_VERSION_MIGRATIONS, move |migrations| {
        let queue = Queue::default();
        enqueue(&migrations, &queue, |change| {
            // The controller's own reports of errors must not end its backoff.
            let state =
                |migration: &Object| (migration.meta().uid.clone(), Migration::decode(migration).has_ended());
            let versions = change.old.iter().chain(&change.new).filter(|_| concerns(change, state));
            versions.map(|migration| key_of(&Migration::decode(migration))).collect()
        });
        work("storage-version-migrator", &queue, 2, move |key| {
            // The informer stops with its last clone.
            let _ = &migrations;
            let controller = controller.clone();
            async move { controller.reconcile(&key).await }
        });
    });
}

fn key_of(migration: &Migration) -> Key {
    Key::new(&migration.resource.group, &migration.resource.plural)
}

/// The name of a resource in messages, which is also that of its definition.
fn name_of(key: &Key) -> String {
    GroupResource::new(key.namespace.clone(), key.name.clone()).to_string()
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Outcome {
        let Some(mut migration) = self.current(key).await? else {
            // The migration may have been deleted while it ran.
            return self.end_definition(key, false).await.map(|()| None);
        };
        if !migration.is_running() {
            migration = self.write(plan::running(&migration.tree, None, Timestamp::now())).await?;
        }
        let failure = match self.migrate(key, &mut migration).await {
            Ok(Progress::Succeeded) => None,
            Ok(Progress::Failed(why)) => Some(why),
            Ok(Progress::Waiting) => {
                self.report(&migration, &format!("the resource {} is not served", name_of(key))).await?;
                return Ok(Some(UNKNOWN_RETRY));
            }
            Ok(Progress::Cancelled) => return Ok(Some(Duration::ZERO)),
            Err(status) => {
                if !status.is_conflict() {
                    self.report(&migration, &status.message).await?;
                }
                return Err(status);
            }
        };
        // First the definition, so that its stored versions are up to date when a client sees the success.
        self.end_definition(key, failure.is_none()).await?;
        self.write(plan::ended(&migration.tree, failure.as_deref(), Timestamp::now())).await?;
        Ok(None)
    }

    /// The migration of a resource to work on. Asks the API server, since the informer may not have seen the last write.
    async fn current(&self, key: &Key) -> Result<Option<WithTree<Migration>>, Status> {
        let all = self.client.list(&STORAGE_VERSION_MIGRATIONS, &ListOptions::default()).await?.items;
        Ok(plan::current(
            all.iter().map(|one| WithTree::<Migration>::from(one.value())).filter(|one| key_of(one) == *key),
        ))
    }

    async fn write(&self, migration: Value) -> Result<WithTree<Migration>, Status> {
        let name = Migration::from_tree(&migration).metadata.name;
        let target = STORAGE_VERSION_MIGRATIONS.object(&*name).sub("status");
        Ok(self.client.update(&target, migration, &WriteOptions::default()).await?.value().into())
    }

    fn collection(&self, key: &Key) -> Option<Collection> {
        // Both groups of Events have the same objects.
        let group =
            if key.namespace == "events.k8s.io" && key.name == "events" { "" } else { &key.namespace };
        let resources = self.resources.borrow();
        let mut all = resources.iter().map(|resource| &resource.collection);
        all.find(|one| one.group_version.group == group && one.resource == key.name).cloned()
    }

    /// Names the error after which the migration is tried again.
    async fn report(&self, migration: &WithTree<Migration>, error: &str) -> Result<(), Status> {
        let reported = plan::running(&migration.tree, Some(error), Timestamp::now());
        if reported != migration.tree {
            self.write(reported).await?;
        }
        Ok(())
    }

    async fn migrate(&self, key: &Key, migration: &mut WithTree<Migration>) -> Result<Progress, Status> {
        let Some(collection) = self.collection(key) else {
            if migration.may_wait(Timestamp::now()) {
                return Ok(Progress::Waiting);
            }
            return Ok(Progress::Failed(format!(
                "resource does not exist in discovery, or has no stored objects: {}; create a migration with a group and \
                 a plural name that `kubectl api-resources --verbs=list,watch,patch` shows",
                name_of(key)
            )));
        };
        let definition = self.definition(key).await?;
        if let Some(definition) = &definition {
            self.await_served(definition).await?;
        }
        let checkpoint = match migration.checkpoint() {
            Some(checkpoint) => checkpoint,
            None => self.begin(&collection, definition.as_deref(), migration).await?,
        };
        match self.rewrite_all(key, &collection, checkpoint, migration).await {
            Err(status) if !plan::is_temporary(&status) => Ok(Progress::Failed(format!(
                "migration encountered unhandled error: {status}; remove the cause, then create a new migration"
            ))),
            result => result,
        }
    }

    /// Waits until the API server writes in the storage version of this definition. Until then, empty patches would change nothing.
    async fn await_served(&self, definition: &Object) -> Result<(), Status> {
        let mut served = self.served_definitions.clone();
        let updated = served.wait_for(|served| *served >= definition.revision());
        if matches!(tokio::time::timeout(DEFINITION_TIMEOUT, updated).await, Ok(Ok(_))) {
            return Ok(());
        }
        Err(Status::unavailable("the API server does not serve the latest version of the definition yet"))
    }

    /// Marks the definition, and records the checkpoint.
    async fn begin(
        &self,
        collection: &Collection,
        definition: Option<&Object>,
        migration: &mut WithTree<Migration>,
    ) -> Result<u64, Status> {
        if let Some(definition) = definition {
            let name = &migration.metadata.name;
            let patch = plan::definition_begun(definition.value(), name, Timestamp::now());
            self.patch_definition(definition, patch).await?;
        }
        let one = ListOptions { limit: 1, ..ListOptions::default() };
        let checkpoint = self.client.list(collection, &one).await?.revision;
        let mut recorded = migration.tree.clone();
        recorded["status"]["resourceVersion"] = checkpoint.to_string().into();
        *migration = self.write(recorded).await?;
        Ok(checkpoint)
    }

    async fn rewrite_all(
        &self,
        key: &Key,
        collection: &Collection,
        checkpoint: u64,
        migration: &mut WithTree<Migration>,
    ) -> Result<Progress, Status> {
        for page in self.written_until(collection, checkpoint).await?.chunks(PAGE) {
            let writes: Vec<_> = page.iter().map(|object| self.rewrite(collection, object)).collect();
            futures::stream::iter(writes).buffer_unordered(CONCURRENT_WRITES).try_collect::<()>().await?;
            match self.current(key).await? {
                Some(now) if now.metadata.uid == migration.metadata.uid => *migration = now,
                _ => return Ok(Progress::Cancelled),
            }
        }
        Ok(Progress::Succeeded)
    }

    /// The objects that were not written after a revision. All pages are read before the first write, since a continue token expires.
    async fn written_until(&self, collection: &Collection, revision: u64) -> Result<Vec<Key>, Status> {
        let (mut keys, mut options) = (Vec::new(), ListOptions { limit: PAGE, ..ListOptions::default() });
        loop {
            let page = self.client.list(collection, &options).await?;
            keys.extend(page.items.iter().filter(|one| one.revision() <= revision).map(|one| Key::of(one)));
            options.continue_token = page.continue_token;
            if options.continue_token.is_none() {
                return Ok(keys);
            }
        }
    }

    async fn rewrite(&self, collection: &Collection, object: &Key) -> Result<(), Status> {
        let target = collection.item(&object.namespace, &object.name);
        match self.client.patch(&target, &Patch::Merge(json!({})), &WriteOptions::default()).await {
            Err(status) if !status.is_missing(&object.name) => {
                Err(Status { message: format!("{}: {status}", target.path()), ..status })
            }
            _ => Ok(()),
        }
    }

    async fn definition(&self, key: &Key) -> Result<Option<Arc<Object>>, Status> {
        let name = name_of(key);
        // No definition has another name, and a request for one could be refused.
        if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(&byte))
            || key.namespace.is_empty()
        {
            return Ok(None);
        }
        self.client.find(&CUSTOM_RESOURCE_DEFINITIONS.object(name)).await
    }

    async fn end_definition(&self, key: &Key, is_success: bool) -> Result<(), Status> {
        let Some(definition) = self.definition(key).await? else { return Ok(()) };
        match plan::definition_ended(definition.value(), is_success, Timestamp::now()) {
            Some(patch) => self.patch_definition(&definition, patch).await,
            None => Ok(()),
        }
    }

    async fn patch_definition(&self, definition: &Object, patch: Value) -> Result<(), Status> {
        let target = CUSTOM_RESOURCE_DEFINITIONS.object(&*definition.meta().name).sub("status");
        self.client.patch(&target, &Patch::Merge(patch), &WriteOptions::default()).await.map(|_| ())
    }
}
