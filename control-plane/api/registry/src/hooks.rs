//! Extension points of the generic server: authentication, authorization, admission, additional writes in an object's
//! transaction, and resources that are not stored.

use crate::request::{RequestInfo, UserInfo};
use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use jiff::Timestamp;
use rustls_pki_types::CertificateDer;
use serde_json::Value;
use skep_api::Resource;
use skep_client::DeleteOptions;
use skep_macros::dyn_async;
use skep_metrics::Exposition;
use skep_object::{Object, Status};
use skep_store::{Compare, Op};
use std::collections::HashMap;
use std::sync::Arc;

/// Reading or writing a body failed.
#[derive(Debug, thiserror::Error)]
#[error("the body ended early: {0}")]
pub struct BodyError(#[source] Box<dyn std::error::Error + Send + Sync>);

impl BodyError {
    /// Wraps the reason.
    pub fn new(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        BodyError(why.into())
    }
}

impl From<hyper::Error> for BodyError {
    fn from(why: hyper::Error) -> Self {
        BodyError::new(why)
    }
}

impl From<std::io::Error> for BodyError {
    fn from(why: std::io::Error) -> Self {
        BodyError::new(why)
    }
}

/// Body of requests and responses.
pub type Body = UnsyncBoxBody<Bytes, BodyError>;

/// A body that is completely in memory.
pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// Identity from the client certificate of a connection.
#[derive(Clone, Debug, Default)]
pub enum CertificateIdentity {
    /// The client sent no certificate.
    #[default]
    Absent,
    /// This user, until the certificate expires or its CA is replaced.
    User {
        /// The user.
        user: UserInfo,
        /// When the certificate expires.
        expires: Timestamp,
        /// The CA that has issued it.
        issuer: CertificateDer<'static>,
    },
    /// A front proxy, which names users in headers until the certificate expires.
    FrontProxy {
        /// When the certificate expires.
        expires: Timestamp,
        /// Its identity in requests that name no user.
        own: Box<CertificateIdentity>,
    },
    /// The certificate is invalid or names no user.
    Invalid,
}

/// The user that a request impersonates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImpersonatedUser {
    /// The user.
    pub user: UserInfo,
    /// The verb that allows to impersonate it in some requests only, such as `impersonate:user-info`; empty if all are allowed.
    pub constraint: String,
}

/// Authenticates requests.
#[dyn_async]
pub trait Authenticator: Send + Sync + 'static {
    /// Verifies a connection's certificate chain (leaf first; empty if the client sent none) and returns its identity. The client
    /// has proved that it has the key. Called once per connection.
    fn certificate_identity(&self, certificates: &[CertificateDer<'_>]) -> CertificateIdentity;

    /// The user of a request, from its headers and the connection's certificate. Without credentials this is the anonymous
    /// user; with invalid ones 401.
    async fn authenticate(
        &self,
        headers: &http::HeaderMap,
        certificate_identity: &CertificateIdentity,
    ) -> Result<UserInfo, Status>;

    /// The same for a request with this path, as anonymous requests may be limited to some paths.
    async fn authenticate_for(
        &self,
        headers: &http::HeaderMap,
        certificate_identity: &CertificateIdentity,
        _path: &str,
    ) -> Result<UserInfo, Status> {
        self.authenticate(headers, certificate_identity).await
    }

    /// The user that an authenticated user impersonates in a request; none without impersonation, 403 without the permission for it.
    async fn impersonate(
        &self,
        _user: &UserInfo,
        _headers: &http::HeaderMap,
        _info: &RequestInfo,
    ) -> Result<Option<ImpersonatedUser>, Status> {
        Ok(None)
    }

    /// Removes the configured headers in which front proxies name users, before a request is passed on.
    fn remove_identity(&self, _headers: &mut http::HeaderMap) {}

    /// Appends the metrics of authentication.
    fn expose(&self, _out: &mut Exposition) {}
}

/// What an [`Authorizer`] decides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The request is allowed, with a reason for the audit log (may be empty).
    Allow(String),
    /// The request is denied, with a reason for people (may be empty). It must reveal no more than the names of roles.
    Deny(String),
}

/// Authorizes requests.
#[dyn_async]
pub trait Authorizer: Send + Sync + 'static {
    /// Decides whether a user may send a request.
    async fn authorize(&self, user: &UserInfo, info: &RequestInfo) -> Decision;

    /// Whether a rule allows the user a request for a path by an entry that begins with `prefix`, and not just by a wider wildcard.
    fn names_path(&self, _user: &UserInfo, _info: &RequestInfo, _prefix: &str) -> bool {
        false
    }

    /// Appends the metrics of authorization.
    fn expose(&self, _out: &mut Exposition) {}
}

/// Operation of a request, as admission sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// A new object, or a post to a subresource.
    Create,
    /// A change, by update or patch.
    Update,
    /// A deletion.
    Delete,
    /// A connection to a subresource, such as `exec`.
    Connect,
}

impl Operation {
    /// The name in AdmissionReviews and webhook rules.
    pub fn as_str(self) -> &'static str {
        match self {
            Operation::Create => "CREATE",
            Operation::Update => "UPDATE",
            Operation::Delete => "DELETE",
            Operation::Connect => "CONNECT",
        }
    }
}

/// The origin of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin<'a> {
    /// A client, by a request with these query parameters.
    Client(&'a str),
    /// The server, to carry out a request that admission has already seen. Policies and webhooks do not see it again.
    Server,
}

/// A write as admission sees it.
#[derive(Clone, Copy, Debug)]
pub struct WriteRequest<'a> {
    /// The user who writes.
    pub user: &'a UserInfo,
    /// Row of the resource.
    pub resource: &'a Arc<Resource>,
    /// Subresource, or empty.
    pub subresource: &'a str,
    /// What the write does.
    pub operation: Operation,
    /// Namespace, or empty.
    pub namespace: &'a str,
    /// Name; empty for a create with `generateName`.
    pub name: &'a str,
    /// Name in the path of the request; empty for a POST to a collection.
    pub path_name: &'a str,
    /// Whether this is a dry run.
    pub dry_run: bool,
    /// Who causes the write.
    pub origin: Origin<'a>,
    /// Whether the client did not name the object: the server generated the name, or deletes a collection.
    pub unnamed: bool,
    /// Options of a deletion.
    pub deletion: Option<&'a DeleteOptions>,
}

/// Admission control.
#[dyn_async]
pub trait Admission: Send + Sync + 'static {
    /// Mutating step: changes the new object or rejects the write. Not called for deletions. Warnings are sent to the client.
    ///
    /// Returns whether a policy or webhook changed the object. Then the caller restores the fields that clients do not control, and
    /// removes the unknown fields of a custom resource.
    async fn admit(
        &self,
        request: &WriteRequest<'_>,
        new: &mut Value,
        old: Option<&Object>,
        warnings: &mut Vec<String>,
    ) -> Result<bool, Status>;

    /// Validating step: rejects the final object; `new` is none for a deletion. Warnings are sent to the client.
    async fn validate(
        &self,
        request: &WriteRequest<'_>,
        new: Option<&Value>,
        old: Option<&Object>,
        warnings: &mut Vec<String>,
    ) -> Result<(), Status>;

    /// Last step: further writes for the object's transaction, such as charges to quotas, or a rejection; `new` is none for a
    /// deletion. Called again for each attempt, and for dry runs, which discard the writes.
    async fn charge(
        &self,
        _request: &WriteRequest<'_>,
        _new: Option<&Value>,
        _old: Option<&Object>,
    ) -> Result<TxnExtras, Status> {
        Ok(TxnExtras::default())
    }

    /// Learns that an object was created or changed. Not called for dry runs.
    fn stored(&self, _request: &WriteRequest<'_>, _new: &Object, _old: Option<&Object>) {}

    /// Appends the metrics of admission.
    fn expose(&self, _out: &mut Exposition) {}
}

/// Conditions and operations added to an object's transaction.
#[derive(Clone, Debug, Default)]
pub struct TxnExtras {
    /// Additional conditions; if one fails, the whole write is retried, hooks included.
    pub compare: Vec<Compare>,
    /// Additional operations: on keys outside `/registry/`, or on other objects in their stored form
    /// ([`Object::canonical`](skep_object::Object::canonical)), which skip admission and validation.
    pub ops: Vec<Op>,
}

impl TxnExtras {
    /// The key of the first condition, which concurrent writes are likely to contend for.
    pub(crate) fn contended(&self) -> Option<Bytes> {
        self.compare.first().map(|compare| compare.key().clone())
    }

    /// Combines two sets of extras.
    pub(crate) fn merge(mut self, more: TxnExtras) -> Self {
        self.compare.extend(more.compare);
        self.ops.extend(more.ops);
        self
    }
}

/// Adds operations to the transactions of a resource, such as the allocation of an address.
#[dyn_async]
pub trait TxnHook: Send + Sync + 'static {
    /// The operations to add when `new` is written (none: `old` is deleted). May set fields of `new`, which is validated
    /// afterwards, but must have no other side effects: it is called again for each attempt (counted from 0), and for dry runs,
    /// which discard the operations.
    async fn extra_ops(
        &self,
        request: &WriteRequest<'_>,
        new: Option<&mut Value>,
        old: Option<&Object>,
        attempt: u32,
    ) -> Result<TxnExtras, Status>;
}

/// The objects that a request reads of a resource that is not stored.
#[derive(Clone, Copy, Debug)]
pub struct SourceQuery<'a> {
    /// Namespace, or empty for all.
    pub namespace: &'a str,
    /// Label and field selectors, also for the name of a single object.
    pub selection: &'a crate::selection::Selection,
}

/// The objects that a [`Source`] computes.
pub type SourceObjects<'a> = std::pin::Pin<Box<dyn Future<Output = Result<Vec<Value>, Status>> + Send + 'a>>;

/// Computes the objects of a resource that is not stored, for each request.
pub trait Source: Send + Sync + 'static {
    /// The current objects, in the version of the row. Those outside of the query may be among them.
    fn objects<'a>(&'a self, query: SourceQuery<'a>) -> SourceObjects<'a>;
}

/// What the registry calls for single resources, by group and plural name.
#[derive(Default, Clone)]
pub struct Extensions {
    /// The hooks of transactions.
    pub txn_hooks: HashMap<(String, String), Arc<dyn TxnHook>>,
    /// The sources of resources that are not stored.
    pub sources: HashMap<(String, String), Arc<dyn Source>>,
}

impl Extensions {
    /// The source of a resource.
    pub(crate) fn source_for(&self, row: &Resource) -> Option<&Arc<dyn Source>> {
        self.sources.get(&(row.gvk.group.to_string(), row.plural.to_string()))
    }

    /// The transaction hook of a resource.
    pub(crate) fn txn_hook_for(&self, row: &Resource) -> Option<&Arc<dyn TxnHook>> {
        self.txn_hooks.get(&(row.gvk.group.to_string(), row.plural.to_string()))
    }
}
