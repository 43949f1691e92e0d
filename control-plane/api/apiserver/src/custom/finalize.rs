//! Finalization of a CustomResourceDefinition: deletes its objects, then removes the finalizer.

use super::conditions::{self, Cleanup, FINALIZER};
use super::{CustomResources, collection};
use crate::server::ApiServer;
use serde_json::json;
use skep_api::Resource;
use skep_client::{Client, DeleteOptions, Patch, WriteOptions};
use skep_object::Status;
use skep_object::conditions::{changed, is_true};
use skep_registry::hooks::Origin;
use skep_registry::registry::Call;
use skep_registry::request::UserInfo;
use skep_store::Term;
use skep_views::{Header, View as _};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Interval at which remaining objects are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time after which remaining objects are reported and deleted again.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before a retry.
const RETRY: Duration = Duration::from_secs(1);

pub(super) struct Finalizer {
    pub(super) client: Arc<dyn Client>,
    pub(super) server: Weak<ApiServer>,
    pub(super) resources: Arc<CustomResources>,
    pub(super) term: Option<Term>,
}

impl Finalizer {
    /// Runs until the definition is deleted.
    pub(super) async fn run(&self, name: &str) {
        loop {
            match self.attempt(name).await {
                Ok(true) => return,
                Ok(false) => {}
                Err(status) if status.is_not_found() => return,
                Err(status) => {
                    tracing::warn!(name, %status, "cannot delete the objects of a deleted CustomResourceDefinition yet; retrying")
                }
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// One attempt; returns whether the finalizer has been removed.
    async fn attempt(&self, name: &str) -> Result<bool, Status> {
        let target = collection().object(name);
        let definition = self.client.get(&target).await?.value();
        if !conditions::is_finalizing(&definition) {
            return Ok(true);
        }
        if let (true, Some(row)) = (is_true(&definition, "Established"), self.resources.stored_row(name)) {
            self.write_condition(name, &Cleanup::Running).await?;
            if let Err(why) = self.delete_all(&row).await {
                self.write_condition(name, &Cleanup::Failed(why.message.clone())).await?;
                return Err(why);
            }
            let gone = async {
                while !self.resources.remaining(&row, 1)?.is_empty() {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                Ok::<_, Status>(())
            };
            match tokio::time::timeout(TIMEOUT, gone).await {
                Ok(gone) => gone?,
                Err(late) => {
                    self.write_condition(name, &Cleanup::Remaining(late.to_string())).await?;
                    return Ok(false);
                }
            }
        }
        self.remove_finalizer(name).await
    }

    /// Deletes every object.
    async fn delete_all(&self, row: &Arc<Resource>) -> Result<(), Status> {
        let Some(server) = self.server.upgrade() else { return Ok(()) };
        let user = UserInfo::new("system:apiserver", &["system:masters"]);
        for object in self.resources.remaining(row, 0)? {
            let meta = object.meta();
            let call = Call {
                user: &user,
                row,
                subresource: "",
                namespace: &meta.namespace,
                name: &meta.name,
                dry_run: false,
                manager: "",
                origin: Origin::Server,
                term: self.term,
            };
            match server.registry().delete(&call, &DeleteOptions::default(), &mut Vec::new()).await {
                Err(status) if !status.is_not_found() => return Err(status),
                _ => {}
            }
        }
        Ok(())
    }

    /// Writes the `Terminating` condition. After a conflict, the next attempt writes it.
    async fn write_condition(&self, name: &str, progress: &Cleanup) -> Result<(), Status> {
        let target = collection().object(name);
        let definition = self.client.get(&target).await?.value();
        let Some(definition) = changed(&definition, &progress.condition(), jiff::Timestamp::now()) else {
            return Ok(());
        };
        match self.client.update(&target.sub("status"), definition, &WriteOptions::default()).await {
            Err(status) if !status.is_conflict() => Err(status),
            _ => Ok(()),
        }
    }

    /// Removes the finalizer.
    async fn remove_finalizer(&self, name: &str) -> Result<bool, Status> {
        let target = collection().object(name);
        let definition = self.client.get(&target).await?;
        let finalizers = Header::decode(&definition).metadata.finalizers;
        let remaining: Vec<_> = finalizers.iter().filter(|f| **f != FINALIZER).collect();
        let patch = Patch::Merge(json!({"metadata": {
            "finalizers": remaining, "uid": &*definition.meta().uid, "resourceVersion": definition.revision().to_string(),
        }}));
        match self.client.patch(&target, &patch, &WriteOptions::default()).await {
            Ok(_) => Ok(true),
            Err(status) if status.is_conflict() => Ok(false),
            Err(status) => Err(status),
        }
    }
}
