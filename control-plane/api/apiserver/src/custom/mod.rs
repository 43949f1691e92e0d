//! Serves CustomResourceDefinitions: maintains their rows in the resource table and their status, and deletes their objects when
//! they are deleted.
//!
//! Every server updates its resource table after each change of the definitions. The leader also updates their status, after its
//! table, so a definition is `Established` only once its resources are served. A table may be a moment behind the definitions;
//! requests wait for it ([`catch_up`](crate::gate::catch_up)).

mod conditions;
mod convert;
mod finalize;
mod review;
mod rows;
#[cfg(test)]
pub(crate) mod tests;

use crate::gate::catch_up::definitions;
use crate::server::ApiServer;
use conditions::UsedNames;
use parking_lot::Mutex;
use rows::ServedRows;
use serde_json::Value;
use skep_api::custom::rules::Compiler;
use skep_api::custom::{Compilation, Names, Outline};
use skep_api::{Resource, ResourceTable};
use skep_client::{Client, Collection, WriteOptions};
use skep_dial::webhook::Webhooks;
use skep_dial::{Dialer, Services};
use skep_kinds::custom::CustomResourceDefinition;
use skep_object::{GroupResource, Object, Status};
use skep_registry::cache::{Caches, Lagged, Watcher};
use skep_store::{StoreError, Term};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Delay before a retry.
const RETRY: Duration = Duration::from_millis(500);

fn collection() -> Collection {
    Collection::of("apiextensions.k8s.io", "v1", "customresourcedefinitions")
}

/// A version of a definition, with the names that it uses in its group.
struct DefinitionVersion {
    object: Arc<Object>,
    group: String,
    names: Names,
}

impl DefinitionVersion {
    fn read(object: Arc<Object>, tree: &Value) -> Self {
        DefinitionVersion { object, group: conditions::group(tree), names: conditions::accepted_names(tree) }
    }
}

/// The last processed version of a definition.
struct DefinitionState {
    version: Arc<DefinitionVersion>,
    rows: Option<ServedRows>,
}

/// The definitions and their rows in the resource table.
struct CustomResources {
    caches: Arc<Caches>,
    compilation: Compilation,
    webhooks: Arc<Webhooks>,
    /// By the name of the definition.
    known: Mutex<BTreeMap<String, Arc<DefinitionState>>>,
}

/// The definitions that a server serves.
#[derive(Clone)]
pub struct Definitions {
    resources: Arc<CustomResources>,
    server: Weak<ApiServer>,
}

/// Serves all existing definitions, and follows changes in the background. `compiler` compiles the CEL rules of their schemas and the
/// expressions of built-in kinds; `dialer` connects to conversion webhooks. Those of aggregated API
/// servers are only reached if the aggregator is already attached.
pub async fn start(
    server: &Arc<ApiServer>,
    compiler: Arc<dyn Compiler>,
    dialer: Dialer,
) -> Result<Definitions, StoreError> {
    let caches = server.registry().caches().clone();
    caches.change_table(|table| with_rules(table, &compiler))?;
    server.registry().compile_with(compiler.clone());
    let cache = caches.cache(&definitions());
    let watcher = cache.map(|cache| cache.view_and_watch(caches.reached(), "").1);
    let webhooks = Webhooks::new(Services::new(caches.clone()), dialer);
    let webhooks = Arc::new(match server.aggregator.get() {
        Some(aggregator) => webhooks.with_aggregator(aggregator.clone()),
        None => webhooks,
    });
    let compilation = compilation(compiler);
    let resources = Arc::new(CustomResources { caches, compilation, webhooks, known: Mutex::default() });
    let server = Arc::downgrade(server);
    if let Some(watcher) = watcher {
        resources.clone().serve().await?;
        tokio::spawn(resources.clone().follow(watcher, server.clone()));
    }
    Ok(Definitions { resources, server })
}

fn compilation(compiler: Arc<dyn Compiler>) -> Compilation {
    Compilation { compiler, run_blocking: |work| skep_registry::registry::large::blocking(work) }
}

impl Definitions {
    /// Updates the status of the definitions, and deletes the objects of those that are being deleted, until the future is dropped.
    /// `client` needs full permissions; `term` is that of the leader, if this is one of its actors.
    pub async fn maintain(self, client: Arc<dyn Client>, term: Option<Term>) {
        self.controller(client, term).run().await;
    }

    fn controller(self, client: Arc<dyn Client>, term: Option<Term>) -> StatusController {
        let Definitions { resources, server } = self;
        let (finalizing, settled) = (Arc::default(), Mutex::default());
        StatusController { resources, client, server, term, finalizing, settled }
    }
}

/// The table with a strategy for CustomResourceDefinitions that compiles their rules.
fn with_rules(table: &ResourceTable, compiler: &Arc<dyn Compiler>) -> ResourceTable {
    let resource = definitions();
    let found = table.rows().filter(|row| row.group_resource() == resource);
    let rows = found.map(|row| Resource {
        strategy: Arc::new(CustomResourceDefinition::new(compiler.clone())),
        ..Resource::clone(row)
    });
    table.with(rows)
}

impl CustomResources {
    /// Updates the resource table after each change, until the server is dropped.
    async fn follow(self: Arc<Self>, mut watcher: Watcher, server: Weak<ApiServer>) {
        loop {
            // Later changes trigger another round.
            if let Err(Lagged) = drain(&mut watcher) {
                let Some(cache) = self.caches.cache(&definitions()) else { return };
                watcher = cache.view_and_watch(0, "").1;
            }
            if server.strong_count() == 0 {
                return;
            }
            let is_complete = self.clone().serve().await.unwrap_or_else(|why| {
                tracing::error!(error = %why, "cannot update the served custom resources; retrying");
                false
            });
            tokio::select! {
                _ = watcher.wait() => {}
                () = tokio::time::sleep(RETRY), if !is_complete => {}
            }
        }
    }

    /// Updates the resource table; returns whether that is complete.
    async fn serve(self: Arc<Self>) -> Result<bool, StoreError> {
        // Loading objects would block the runtime.
        let serve = move || {
            let last = self.caches.changed(&definitions());
            self.serve_now()?;
            self.caches.defined().send_replace(last);
            Ok::<(), StoreError>(())
        };
        match tokio::task::spawn_blocking(serve).await {
            Ok(done) => done.map(|()| true),
            Err(why) => {
                tracing::error!(error = %why, "updating the served custom resources panicked; retrying");
                Ok(false)
            }
        }
    }

    fn serve_now(&self) -> Result<(), StoreError> {
        let mut known = self.known.lock();
        let table = self.caches.table();
        let built_in: HashSet<GroupResource> = table
            .rows()
            .filter(|row| row.custom.is_none())
            .flat_map(|row| [row.group_resource(), row.stored_in()])
            .collect();
        let mut changed = false;
        let mut now = BTreeMap::new();
        for object in self.caches.peek_all(&definitions(), None) {
            let name = object.meta().name.to_string();
            let before = known.get(&name);
            let unchanged = before.filter(|known| known.version.object.revision() == object.revision());
            if let Some(unchanged) = unchanged {
                now.insert(name, unchanged.clone());
                continue;
            }
            let outline = Outline::of(&object);
            let rows = before.and_then(|known| known.rows.as_ref());
            let new = rows::served_rows(&outline, rows, &self.compilation, &self.webhooks);
            // Built-in resources cannot be redefined.
            let new = new.filter(|new| new.served.iter().all(|row| !built_in.contains(&row.stored_in())));
            changed |= match (rows, &new) {
                (None, None) => false,
                (Some(old), Some(new)) => !old.is_same(new),
                _ => true,
            };
            let version = Arc::new(DefinitionVersion::read(object.clone(), &outline.tree));
            now.insert(name, Arc::new(DefinitionState { version, rows: new }));
        }
        changed |= known.iter().any(|(name, known)| known.rows.is_some() && !now.contains_key(name));
        if changed {
            let rows = now.values().filter_map(|state| state.rows.as_ref());
            // As upstream, a built-in version of a group has no custom resources.
            let built_in = table.rows().filter(|row| row.custom.is_none());
            let taken: HashSet<_> = built_in.map(|row| row.gvk.group_version()).collect();
            let custom = rows
                .flat_map(|rows| &rows.served)
                .filter(|row| !taken.contains(&row.gvk.group_version()))
                .cloned();
            self.caches.change_table(|table| {
                let built_in = table.rows().filter(|row| row.custom.is_none()).cloned();
                ResourceTable::from_shared(built_in.chain(custom))
            })?;
        }
        // Not before the table has the rows: after an error, the next attempt must find the same changes.
        *known = now;
        Ok(())
    }

    /// All definitions, sorted by name, and whether their resources are served.
    fn all(&self) -> Vec<(Arc<DefinitionVersion>, bool)> {
        let known = self.known.lock();
        known.values().map(|known| (known.version.clone(), known.rows.is_some())).collect()
    }

    /// The row of a definition's storage version, by which its objects are deleted.
    fn stored_row(&self, name: &str) -> Option<Arc<Resource>> {
        self.known.lock().get(name)?.rows.as_ref()?.stored.clone()
    }
}

/// Updates the status of definitions.
struct StatusController {
    resources: Arc<CustomResources>,
    client: Arc<dyn Client>,
    server: Weak<ApiServer>,
    term: Option<Term>,
    /// Names of the definitions whose objects are being deleted.
    finalizing: Arc<Mutex<HashSet<String>>>,
    /// Definitions whose status is up to date and does not depend on others: their revision, and whether their resources were served.
    settled: Mutex<HashMap<Box<str>, (u64, bool)>>,
}

impl StatusController {
    async fn run(self) {
        let mut served = self.resources.caches.defined().subscribe();
        loop {
            // Later changes trigger another round.
            served.mark_unchanged();
            let failed = self.settle().await;
            tokio::select! {
                changed = served.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(RETRY), if failed => {}
            }
        }
    }

    /// The definitions whose status may be outdated: those that have changed, and those that wait for names of others.
    fn outdated<'a>(
        &self,
        all: &'a [(Arc<DefinitionVersion>, bool)],
    ) -> Vec<&'a (Arc<DefinitionVersion>, bool)> {
        let mut settled = self.settled.lock();
        if settled.len() > all.len() {
            settled.clear(); // Some of these definitions no longer exist.
        }
        let is_settled = |version: &DefinitionVersion, ready: bool| {
            settled.get(&version.object.meta().name) == Some(&(version.object.revision(), ready))
        };
        all.iter().filter(|(version, ready)| !is_settled(version, *ready)).collect()
    }

    /// Updates every outdated status; returns whether an update failed.
    async fn settle(&self) -> bool {
        let mut failed = false;
        let all = self.resources.all();
        for (version, _) in &all {
            let meta = version.object.meta();
            if meta.deleting()
                && meta.finalizers.iter().any(|finalizer| **finalizer == *conditions::FINALIZER)
            {
                self.finalize(&meta.name);
            }
        }
        // Names accepted in this round are in use for the definitions that follow.
        let mut newly_accepted: Vec<(&str, Names)> = Vec::new();
        for (version, ready) in self.outdated(&all) {
            let definition = Outline::of(&version.object).tree;
            let waits = conditions::waits_for_names(&definition);
            let others =
                all.iter().map(|(other, _)| other).filter(|other| waits && !Arc::ptr_eq(other, version));
            let others = others.map(|other| (other.group.as_str(), &other.names));
            let in_use = others.chain(newly_accepted.iter().map(|(group, names)| (*group, names)));
            let in_group = in_use.filter(|(group, _)| *group == version.group).map(|(_, names)| names);
            let taken = UsedNames::of(in_group);
            let settle =
                |definition: &Value| conditions::settle(definition, &taken, *ready, jiff::Timestamp::now());
            // The schemas are checked whenever the status changes. Updates cannot make them non-structural.
            match settle(&definition).and_then(|_| settle(&version.object.value())) {
                Some(new) => {
                    newly_accepted.push((version.group.as_str(), conditions::accepted_names(&new)));
                    failed |= self.write_status(new).await.is_err();
                }
                None if waits => {}
                None => {
                    let object = &version.object;
                    self.settled.lock().insert(object.meta().name.clone(), (object.revision(), *ready));
                }
            }
            // Checking the schemas of many definitions takes long.
            tokio::task::yield_now().await;
        }
        failed
    }

    /// Writes a status. Conflicts and deletions are ignored, because they trigger another round.
    async fn write_status(&self, new: Value) -> Result<(), Status> {
        let name = skep_registry::registry::meta::text(&new, "name").to_owned();
        let target = collection().object(&name).sub("status");
        match self.client.update(&target, new, &WriteOptions::default()).await {
            Err(status) if !status.is_conflict() && !status.is_not_found() => {
                tracing::warn!(name, %status, "cannot update the status of a CustomResourceDefinition; retrying");
                Err(status)
            }
            _ => Ok(()),
        }
    }

    /// Starts deleting the objects of a definition, unless that is already running.
    fn finalize(&self, name: &str) {
        let name = name.to_owned();
        if !self.finalizing.lock().insert(name.clone()) {
            return;
        }
        let finalizer = finalize::Finalizer {
            client: self.client.clone(),
            server: self.server.clone(),
            resources: self.resources.clone(),
            term: self.term,
        };
        let running = self.finalizing.clone();
        tokio::spawn(async move {
            finalizer.run(&name).await;
            running.lock().remove(&name);
        });
    }
}

/// Skips all pending changes; their content is read from the cache.
fn drain(watcher: &mut Watcher) -> Result<(), Lagged> {
    const BATCH: usize = 256;
    while watcher.take(BATCH)?.len() == BATCH {}
    Ok(())
}

impl CustomResources {
    /// The remaining objects of a definition, at most `limit` (0 means all).
    fn remaining(&self, row: &Resource, limit: usize) -> Result<Vec<Arc<Object>>, Status> {
        let prefix = skep_registry::cache::prefix_of(&row.stored_in());
        let end = skep_store::prefix_end(prefix.as_bytes());
        let read = self.caches.store().range(prefix.as_bytes(), &end, limit, None);
        let read = read.map_err(skep_registry::cache::store_status)?;
        read.kvs.iter().map(|kv| self.caches.object(row, kv)).collect()
    }
}
