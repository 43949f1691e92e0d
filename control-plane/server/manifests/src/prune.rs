//! Deletes objects that were removed from the folder, if the folder has created them and no data would be deleted with them.

use crate::folder::Content;
use crate::record::{Address, address, target};
use serde_json::json;
use skep_api::ResourceTable;
use skep_client::{
    Client, ClientExt as _, Collection, DeleteOptions, ListOptions, Patch, Propagation, Target, WriteOptions,
};
use skep_object::json::{annotation, text};
use skep_object::{GroupVersion, Object, Status};
use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

/// Annotation of the objects that the folder has created, with the path of their file within it.
pub(crate) const MANIFEST: &str = "skep.dev/manifest";
/// How often and at which interval a StatefulSet is read until its controller has seen a change.
const OBSERVATION: (usize, Duration) = (50, Duration::from_millis(100));

/// What has become of a removed object.
pub(crate) enum Pruned {
    /// It is gone, or not the folder's.
    Done,
    /// It stays while its file is skipped, or the whole folder has no file.
    Skipped,
    /// It stays for a reason that somebody has to remove.
    Refused(String),
}

/// One round of pruning.
pub(crate) struct Pruner<'a> {
    client: &'a dyn Client,
    table: ResourceTable,
    content: &'a Content,
    /// The result of [`Self::find_owners`], once it was needed.
    owners: Option<HashMap<Box<str>, String>>,
}

fn claims() -> Collection {
    Collection::core("persistentvolumeclaims")
}

impl<'a> Pruner<'a> {
    pub(crate) fn new(client: &'a dyn Client, table: ResourceTable, content: &'a Content) -> Self {
        Pruner { client, table, content, owners: None }
    }

    /// Deletes an object, but no later one with its name.
    pub(crate) async fn prune(&mut self, uid: &str, address: &Address) -> Result<Pruned, Status> {
        let target = target(address);
        let found = self.client.find(&target).await?;
        let Some(object) = found.filter(|found| *found.meta().uid == *uid) else { return Ok(Pruned::Done) };
        let tree = object.value();
        let Some(file) = annotation(&tree, MANIFEST) else {
            tracing::warn!(
                object = target.path(),
                "keeping an object that was removed from the manifests, because they may not have created it"
            );
            return Ok(Pruned::Done);
        };
        if self.content.skipped.contains(file) {
            return Ok(Pruned::Skipped);
        }
        if let Some(empty) = self.content.empty_subfolders.iter().find(|dir| Path::new(file).starts_with(dir))
        {
            return Ok(Pruned::Refused(format!(
                "the subfolder {} has no manifest: fill or remove that subfolder",
                empty.display()
            )));
        }
        if self.content.digest.is_empty() {
            return Ok(Pruned::Skipped);
        }
        if let Some(blank) = &self.content.blank {
            return Ok(Pruned::Refused(format!("{blank} has no object: fill or remove that file")));
        }
        if address[0] == "apps" && address[2] == "statefulsets" {
            self.release_claims(&target, &object).await?;
            self.owners = None;
        }
        if self.owners.is_none() {
            self.owners = Some(self.find_owners().await?);
        }
        if let Some(owned) = self.owners.as_ref().and_then(|owners| owners.get(uid)) {
            return Ok(Pruned::Refused(format!(
                "{owned} would be deleted with it: use `kubectl delete`, with --cascade=orphan to keep the data"
            )));
        }
        let (uid, propagation) = (Some(uid.to_owned()), Some(Propagation::Background));
        match self
            .client
            .delete(&target, &DeleteOptions { uid, propagation, ..DeleteOptions::default() })
            .await
        {
            Ok(_) => tracing::info!(
                object = target.path(),
                "deleted an object that was removed from the manifests"
            ),
            Err(status) if status.is_not_found() || status.is_conflict() => {}
            Err(status) => return Err(status),
        }
        Ok(Pruned::Done)
    }

    /// Ends the ownership of a StatefulSet for its claims. Its controller would restore that until it has seen another policy, so the
    /// claims keep their owner if the controller does not answer.
    async fn release_claims(&self, target: &Target, set: &Object) -> Result<(), Status> {
        let (meta, options) = (set.meta(), WriteOptions::default());
        if text(&set.value(), "/spec/persistentVolumeClaimRetentionPolicy/whenDeleted") == "Delete" {
            let spec = json!({"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Retain"}});
            self.client
                .patch(target, &Patch::Merge(json!({"metadata": {"uid": meta.uid}, "spec": spec})), &options)
                .await?;
        }
        if !self.is_observed(target).await? {
            return Ok(());
        }
        let release = Patch::Strategic(
            json!({"metadata": {"ownerReferences": [{"$patch": "delete", "uid": meta.uid}]}}),
        );
        let claims = claims().within(&*meta.namespace);
        for claim in self.client.list(&claims, &ListOptions::default()).await?.items {
            if claim.meta().owner_references.iter().any(|owner| owner.uid == meta.uid) {
                self.client.patch(&claims.object(&*claim.meta().name), &release, &options).await?;
            }
        }
        Ok(())
    }

    /// Waits a while for the controller of an object to see its latest change.
    async fn is_observed(&self, target: &Target) -> Result<bool, Status> {
        for _ in 0..OBSERVATION.0 {
            let object = self.client.get(target).await?;
            if object.value()["status"]["observedGeneration"] == object.meta().generation {
                return Ok(true);
            }
            tokio::time::sleep(OBSERVATION.1).await;
        }
        Ok(false)
    }

    /// The UIDs of all direct and indirect owners of objects that are never deleted, each with the path of such an object. What a pod
    /// owns is temporary.
    async fn find_owners(&self) -> Result<HashMap<Box<str>, String>, Status> {
        let definitions = Collection::of("apiextensions.k8s.io", "v1", "customresourcedefinitions");
        let (mut owners, mut pending) = (HashMap::new(), Vec::new());
        for kept in
            [claims(), Collection::core("persistentvolumes"), Collection::core("namespaces"), definitions]
        {
            for object in self.client.list(&kept, &ListOptions::default()).await?.items {
                pending.push((kept.item(&object.meta().namespace, &object.meta().name).path(), object));
            }
        }
        while let Some((path, object)) = pending.pop() {
            for owner in &object.meta().owner_references {
                let (group, kind) = (GroupVersion::parse(&owner.api_version).group, &*owner.kind);
                if (&*group, kind) == ("", "Pod") || owners.insert(owner.uid.clone(), path.clone()).is_some()
                {
                    continue;
                }
                let row = self.table.rows().find(|row| row.gvk.group == group && row.gvk.kind == kind);
                let Some(row) = row else { continue };
                let found =
                    self.client.find(&target(&address(row, &object.meta().namespace, &owner.name))).await?;
                pending.extend(found.map(|found| (path.clone(), found)));
            }
        }
        Ok(owners)
    }
}
