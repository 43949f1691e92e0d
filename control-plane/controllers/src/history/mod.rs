//! ControllerRevisions: the template history of StatefulSets and DaemonSets.

mod plan;

use crate::claim::{adoption, claim};
use crate::objects::{controlled_by, controller_reference};
use crate::reconcile::ignore_missing;
use crate::runtime::{Key, ObservedWrites};
use plan::{Latest, latest, new_revision, sort};
pub(crate) use plan::{Revision, data};
use serde_json::{Value, json};
use skep_client::{Client, DeleteOptions, Informer, Patch, Target, WriteOptions, typed};
use skep_object::{LabelSelector, Object, Status};
use skep_views::FromTree;
use skep_views::collections::CONTROLLER_REVISIONS;
use std::sync::Arc;

/// Maximum number of name collisions in one attempt; more than one is very unlikely.
const MAX_COLLISIONS: i64 = 8;

/// The owner of the revisions.
pub(crate) struct Owner<'a> {
    pub(crate) api_version: &'static str,
    pub(crate) kind: &'static str,
    pub(crate) object: &'a Object,
    /// The label with the hash of the revision's template.
    pub(crate) hash_label: &'static str,
    pub(crate) selector: &'a LabelSelector,
    pub(crate) template: &'a Value,
    /// `status.collisionCount`.
    pub(crate) collisions: i64,
}

/// The history after the current template was added.
pub(crate) struct Synced {
    /// The revision of the current template.
    pub(crate) update: Revision,
    /// All others, sorted by revision number.
    pub(crate) others: Vec<Revision>,
    /// The new collision count.
    pub(crate) collisions: i64,
}

/// Reads and writes ControllerRevisions.
pub(crate) struct History {
    client: Arc<dyn Client>,
    revisions: Informer,
    writes: ObservedWrites,
}

fn target(key: &Key, name: &str) -> Target {
    CONTROLLER_REVISIONS.item(&key.namespace, name)
}

impl History {
    pub(crate) fn new(client: Arc<dyn Client>, context: &crate::Context) -> Self {
        History {
            client,
            revisions: context.informers.of(&CONTROLLER_REVISIONS),
            writes: ObservedWrites::default(),
        }
    }

    /// Whether the informer has seen all writes for this key.
    pub(crate) fn observed(&self, key: &Key) -> bool {
        self.revisions.is_synced() && self.writes.observed(key, &self.revisions)
    }

    /// Adopts revisions and ensures that the current template has the highest revision number.
    pub(crate) async fn sync(&self, key: &Key, owner: &Owner<'_>) -> Result<Synced, Status> {
        let mut all = self.own(key, owner).await?;
        sort(&mut all);
        let mut collisions = owner.collisions;
        let update = match latest(&all, &data(owner.template)) {
            Latest::Known(at) => all.remove(at),
            Latest::Renumber(at, number) => {
                let known = all.remove(at);
                let patch = Patch::Merge(json!({"revision": number}));
                let name = target(key, known.name());
                let written = self.client.patch(&name, &patch, &WriteOptions::default()).await?;
                self.writes.record(key, written.revision());
                typed::decode(&written)?
            }
            Latest::Missing(number) => self.create(key, owner, number, &mut collisions).await?,
        };
        Ok(Synced { update, others: all, collisions })
    }

    /// Adopts matching revisions, and returns those of the owner. None is released, since a rollback may need it.
    async fn own(&self, key: &Key, owner: &Owner<'_>) -> Result<Vec<Revision>, Status> {
        let meta = owner.object.meta();
        let all = self.revisions.claimable(meta, owner.selector);
        let claims =
            claim(meta, all, |revision| revision.meta(), |found| owner.selector.matches(&found.labels));
        let owned = claims.owned.iter().chain(&claims.release);
        let mut own = owned.map(|revision| typed::decode(revision)).collect::<Result<Vec<_>, _>>()?;
        for revision in claims.adopt {
            let reference = controller_reference(owner.api_version, owner.kind, &key.name, &meta.uid);
            let patch = Patch::Strategic(adoption(revision.meta(), reference));
            let name = target(key, &revision.meta().name);
            let adopted = self.client.patch(&name, &patch, &WriteOptions::default()).await?;
            self.writes.record(key, adopted.revision());
            own.push(typed::decode(&adopted)?);
        }
        Ok(own)
    }

    /// Creates the revision of the current template. Its name contains the template's hash, so that a retry finds it. If another
    /// revision has that name, the collision count is raised, which changes the hash.
    async fn create(
        &self,
        key: &Key,
        owner: &Owner<'_>,
        number: i64,
        collisions: &mut i64,
    ) -> Result<Revision, Status> {
        let within = CONTROLLER_REVISIONS.within(&*key.namespace);
        let last = owner.collisions.saturating_add(MAX_COLLISIONS);
        loop {
            let body = new_revision(owner, number, *collisions);
            let wanted = Revision::from_tree(&body);
            match self.client.create(&within, body, &WriteOptions::default()).await {
                Ok(created) => {
                    self.writes.record(key, created.revision());
                    return typed::decode(&created);
                }
                Err(status) if status.is_already_exists() && *collisions < last => {
                    let found = self.client.get(&within.object(wanted.name())).await?;
                    let revision: Revision = typed::decode(&found)?;
                    if controlled_by(found.meta(), &owner.object.meta().uid) && revision.data == wanted.data {
                        return Ok(revision);
                    }
                    *collisions += 1;
                }
                Err(status) => return Err(status),
            }
        }
    }

    /// Sets the missing hash label of a revision to its name.
    pub(crate) async fn label(&self, key: &Key, label: &str, name: &str) -> Result<(), Status> {
        let patch = Patch::Merge(json!({"metadata": {"labels": {label: name}}}));
        let written = self.client.patch(&target(key, name), &patch, &WriteOptions::default()).await?;
        self.writes.record(key, written.revision());
        Ok(())
    }

    /// Deletes revisions that still exist.
    pub(crate) async fn delete(&self, key: &Key, names: &[String]) -> Result<(), Status> {
        for name in names {
            ignore_missing(self.client.delete(&target(key, name), &DeleteOptions::default()).await)?;
        }
        Ok(())
    }
}
