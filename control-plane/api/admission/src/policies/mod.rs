//! An admission policy (ValidatingAdmissionPolicy, MutatingAdmissionPolicy) allows, denies or changes requests by CEL expressions.
//!
//! A policy applies where a binding says so, once for each parameter object of the binding. [`configuration`] indexes the policies,
//! [`validating`] and [`mutating`] apply them.

pub(crate) mod authorization;
mod configuration;
mod evaluation;
mod metrics;
mod mutating;
mod params;
mod permissions;
mod validating;

use super::webhooks::configuration::{Constraints, GROUP, Step};
use super::webhooks::matching::namespace_of;
use super::webhooks::subject::{Subject, VersionedRequest};
use configuration::{ActivePolicy, Binding, Configurations};
use metrics::Metrics;
use permissions::Remembered;
use serde_json::Value;
use skep_api::Resource;
use skep_api::custom::rules::Compiler;
use skep_api::expressions::conditions::RequestValues;
use skep_api::expressions::policies::PolicyValues;
use skep_auth::authz::Rbac;
use skep_auth::authz::permissions::UserPermissions;
use skep_metrics::Exposition;
use skep_registry::cache::{CachedIndex, Caches};
use skep_registry::hooks::{Origin, WriteRequest};
use std::sync::Arc;
use std::time::Instant;
use tokio::task::JoinSet;

/// The resources of policies, which no policy sees, so that they can always be repaired.
const OWN: [&str; 4] = [
    "mutatingadmissionpolicies",
    "mutatingadmissionpolicybindings",
    "validatingadmissionpolicies",
    "validatingadmissionpolicybindings",
];

/// Applies the configured policies.
pub(crate) struct Policies {
    caches: Arc<Caches>,
    authorizer: Arc<Rbac>,
    compiler: Arc<dyn Compiler>,
    configurations: Arc<CachedIndex<Configurations>>,
    metrics: Arc<Metrics>,
    _compiling: JoinSet<()>,
}

impl Policies {
    /// Policies in `caches`, whose expressions `compiler` compiles and whose permission checks `authorizer` answers.
    pub(crate) fn new(caches: Arc<Caches>, authorizer: Arc<Rbac>, compiler: Arc<dyn Compiler>) -> Self {
        let configurations = Arc::new(CachedIndex::new(caches.clone()));
        let metrics = Arc::new(Metrics::default());
        let (own, series) = (compiler.clone(), metrics.clone());
        let compiling = configurations.follow(move |all: &Configurations| {
            all.compile(&own);
            series.retain(all);
        });
        Policies { caches, authorizer, compiler, configurations, metrics, _compiling: compiling }
    }

    /// The policies that may see a request, by name.
    pub(crate) fn active(&self, step: Step, request: &WriteRequest<'_>) -> Arc<[Arc<ActivePolicy>]> {
        let row = request.resource;
        let is_own = row.gvk.group == GROUP && OWN.contains(&&*row.plural);
        if request.origin == Origin::Server || is_own || crate::is_review(request) {
            return Arc::default();
        }
        self.configurations.current().active(step)
    }

    /// Appends the metrics of all policies.
    pub(crate) fn expose(&self, out: &mut Exposition) {
        self.metrics.expose(out);
    }

    /// The row in whose version a request is visible under these constraints; none if it is not.
    fn row_for(
        &self,
        constraints: &Constraints,
        subject: &Subject<'_>,
        new: &Value,
    ) -> Result<Option<Arc<Resource>>, String> {
        subject.row_for(constraints, new, &self.caches).map_err(|status| status.message)
    }

    /// The parameter objects with which a binding applies its policy to a request; none if it does not see the request. `param_row`
    /// serves them.
    async fn params_of(
        &self,
        binding: &Binding,
        param_row: Option<&Resource>,
        subject: &Subject<'_>,
        new: &Value,
    ) -> Result<Vec<Value>, String> {
        if let Some(constraints) = &binding.constraints
            && self.row_for(constraints, subject, new)?.is_none()
        {
            return Ok(Vec::new());
        }
        params::collect(param_row, binding, namespace_of(subject.request), &self.caches).await
    }

    /// Calls `evaluate` with the values of all variables. `object` is the current object.
    fn with_values<T>(
        &self,
        request: &WriteRequest<'_>,
        versioned: &VersionedRequest,
        object: &Value,
        (params, namespace): (&Value, &Value),
        evaluate: impl FnOnce(&PolicyValues<'_>) -> T,
    ) -> T {
        let permissions = UserPermissions { rbac: &self.authorizer, user: request.user };
        let permissions = &Remembered::new(permissions);
        let VersionedRequest { old: old_object, attributes, .. } = versioned;
        let began = Instant::now();
        let clock = || began.elapsed();
        let request = RequestValues { object, old_object, request: attributes, permissions };
        evaluate(&PolicyValues { request, params, namespace, clock: &clock })
    }
}
