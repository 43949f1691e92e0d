//! The client of a candidate.

use crate::{Answer, Client, Request};
use http::Method;
use skep_macros::dyn_async;
use skep_object::Status;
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
    async fn request(&self, request: Request<'_>) -> Result<Answer, Status> {
        if request.method() != Method::GET {
            self.check()?;
        }
        self.client.request(request).await
    }
}
