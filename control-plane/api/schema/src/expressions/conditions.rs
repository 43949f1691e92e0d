//! Conditions on requests: the values of admission's variables, and the interface to a CEL implementation.

use crate::expressions::Evaluated;
use serde_json::Value;
use std::fmt;

/// Cost budget of all conditions of a webhook for one request (`RuntimeCELCostBudgetMatchConditions`).
pub const BUDGET: u64 = 2_500_000;

/// A compiled condition.
pub trait RequestCondition: Send + Sync {
    /// Evaluates it, using at most [`PER_CALL`](crate::expressions::PER_CALL).
    fn evaluate(&self, values: &RequestValues<'_>) -> Evaluated<bool>;
}

/// The values of the variables.
#[derive(Clone, Copy, Debug)]
pub struct RequestValues<'a> {
    /// `object`; null for a deletion.
    pub object: &'a Value,
    /// `oldObject`; null for a create.
    pub old_object: &'a Value,
    /// `request`: an AdmissionRequest without the objects.
    pub request: &'a Value,
    /// Answers the checks of `authorizer`.
    pub permissions: &'a dyn Permissions,
}

/// The access that an authorization check asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access<'a> {
    /// A request for a non-resource path.
    Path {
        /// HTTP method.
        verb: &'a str,
        /// The path.
        path: &'a str,
    },
    /// A request for a resource.
    Resource {
        /// API verb.
        verb: &'a str,
        /// API group, empty for core.
        group: &'a str,
        /// Plural name.
        resource: &'a str,
        /// Subresource, or empty.
        subresource: &'a str,
        /// Namespace, empty for the whole cluster.
        namespace: &'a str,
        /// Name, or empty.
        name: &'a str,
        /// Field selector, or empty.
        fields: &'a str,
        /// Label selector, or empty.
        labels: &'a str,
    },
}

/// The answer to an authorization check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessDecision {
    /// Whether access is allowed.
    pub allowed: bool,
    /// The reason, which may be empty.
    pub reason: String,
}

/// Answers authorization checks.
pub trait Permissions: Sync + fmt::Debug {
    /// Decides for the user of the request, or for the service account with this namespace and name.
    fn check(&self, account: Option<(&str, &str)>, access: &Access<'_>) -> AccessDecision;
}
