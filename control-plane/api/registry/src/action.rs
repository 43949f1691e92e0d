//! Requests whose body is not stored.

use crate::request::{RequestInfo, UserInfo};
use serde_json::Value;
use skep_api::Resource;
use skep_macros::dyn_async;
use skep_object::Status;
use skep_store::Term;
use std::sync::Arc;

/// A post whose body has been read, checked against the schema of its kind and defaulted.
pub struct ActionRequest<'a> {
    /// The user.
    pub user: &'a UserInfo,
    /// Attributes of the request.
    pub info: &'a RequestInfo,
    /// Row of the resource.
    pub resource: &'a Arc<Resource>,
    /// The body.
    pub body: Value,
    /// Whether this is a dry run.
    pub dry_run: bool,
    /// Field manager, for `managedFields`.
    pub manager: &'a str,
    /// The term of the leader, if one of its actors posts.
    pub term: Option<Term>,
    /// The registry, to read and change objects.
    pub registry: &'a crate::registry::Registry,
}

/// Handles a POST whose body is not stored: reviews, `token`, `binding`, `eviction`.
#[dyn_async]
pub trait Action: Send + Sync + 'static {
    /// The response body, sent with 201.
    async fn perform(&self, request: ActionRequest<'_>) -> Result<Value, Status>;
}
