//! The client of a candidate.

use crate::{
    Client, Collection, DeleteOptions, ListOptions, ObjectList, Patch, Target, WatchOptions, WatchStream,
    WriteOptions,
};
use serde_json::Value;
use skep_macros::dyn_async;
use skep_object::{Object, Status};
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::Instant;

/// A client that reads at any time, and writes only while its candidate holds the Lease.
pub(super) struct LeaderClient {
    pub(super) client: Arc<dyn Client>,
    /// Until when the candidate holds the Lease.
    pub(super) held_until: watch::Receiver<Option<Instant>>,
}

impl LeaderClient {
    fn check(&self) -> Result<(), Status> {
        match *self.held_until.borrow() {
            Some(until) if Instant::now() < until => Ok(()),
            _ => Err(Status::unavailable("another program holds the leader lease")),
        }
    }
}

#[dyn_async]
impl Client for LeaderClient {
    async fn get(&self, target: &Target) -> Result<Arc<Object>, Status> {
        self.client.get(target).await
    }

    async fn list(&self, collection: &Collection, options: &ListOptions) -> Result<ObjectList, Status> {
        self.client.list(collection, options).await
    }

    async fn watch(&self, collection: &Collection, options: &WatchOptions) -> Result<WatchStream, Status> {
        self.client.watch(collection, options).await
    }

    async fn create(
        &self,
        collection: &Collection,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        self.check()?;
        self.client.create(collection, body, options).await
    }

    async fn create_subresource(
        &self,
        target: &Target,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        self.check()?;
        self.client.create_subresource(target, body, options).await
    }

    async fn update(
        &self,
        target: &Target,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        self.check()?;
        self.client.update(target, body, options).await
    }

    async fn patch(
        &self,
        target: &Target,
        patch: &Patch,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        self.check()?;
        self.client.patch(target, patch, options).await
    }

    async fn delete(&self, target: &Target, options: &DeleteOptions) -> Result<Option<Arc<Object>>, Status> {
        self.check()?;
        self.client.delete(target, options).await
    }

    async fn delete_collection(
        &self,
        collection: &Collection,
        selectors: &ListOptions,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        self.check()?;
        self.client.delete_collection(collection, selectors, options).await
    }
}
