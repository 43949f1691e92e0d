//! Values of the authorizer library.

use std::sync::Arc;

use skep_api::expressions::conditions::{Access, AccessDecision, Permissions};

use crate::types::Kube;

/// Whose permissions are checked.
#[derive(Clone, Debug)]
pub struct Subject<'v> {
    /// Answers the checks.
    pub permissions: &'v dyn Permissions,
    /// Namespace and name of a service account; none for the user of the request.
    pub account: Option<Arc<(String, String)>>,
}

impl Subject<'_> {
    /// Checks the subject's access.
    pub(crate) fn check(&self, access: &Access<'_>) -> AccessDecision {
        let account = self.account.as_deref().map(|(namespace, name)| (namespace.as_str(), name.as_str()));
        self.permissions.check(account, access)
    }
}

/// The resource of a check; fields that are not set are empty.
#[derive(Clone, Debug, Default)]
pub struct ResourceCheck {
    /// API group.
    pub group: String,
    /// Plural name.
    pub resource: String,
    /// Subresource.
    pub subresource: String,
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Field selector.
    pub fields: String,
    /// Label selector.
    pub labels: String,
}

/// A step from `authorizer` to a decision.
#[derive(Clone, Debug)]
pub enum Authorization<'v> {
    /// `authorizer`
    Authorizer(Subject<'v>),
    /// `authorizer.path(…)`
    Path(Subject<'v>, Arc<str>),
    /// `authorizer.group(…)`
    Group(Subject<'v>, Arc<str>),
    /// `authorizer.group(…).resource(…)`
    Resource(Subject<'v>, Arc<ResourceCheck>),
    /// `….check(…)`
    Decision(Arc<AccessDecision>),
}

impl Authorization<'_> {
    /// Its type.
    pub(crate) fn kind(&self) -> Kube {
        match self {
            Authorization::Authorizer(_) => Kube::Authorizer,
            Authorization::Path(..) => Kube::PathCheck,
            Authorization::Group(..) => Kube::GroupCheck,
            Authorization::Resource(..) => Kube::ResourceCheck,
            Authorization::Decision(_) => Kube::Decision,
        }
    }
}
