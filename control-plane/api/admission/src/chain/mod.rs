//! The order of admission: mutating webhooks are called one after the other, after the built-in plugins and the mutating policies;
//! validating ones in parallel, after the validating policies.

mod calls;

use crate::policies::Policies;
use crate::webhooks::configuration::{Configurations, GROUP, Step, Webhook};
use crate::webhooks::metrics::Metrics;
use crate::webhooks::reinvocation::Rounds;
use crate::webhooks::subject::{Subject, VersionedRequest};
use crate::{BuiltIn, Plugin};
use calls::Position;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use serde_json::Value;
use skep_api::custom::rules::Compiler;
use skep_auth::authz::Rbac;
use skep_dial::webhook::{Aggregated, Webhooks, waited_since};
use skep_dial::{Dialer, Services};
use skep_macros::dyn_async;
use skep_metrics::Exposition;
use skep_object::{Object, Status};
use skep_registry::cache::{CachedIndex, Caches};
use skep_registry::hooks::{Admission, Operation, Origin, TxnExtras, WriteRequest};
use std::sync::Arc;
use std::time::Instant;
use tokio::task::JoinSet;

/// The built-in plugins, and the configured policies and webhooks.
pub struct AdmissionWebhooks {
    built_in: Arc<BuiltIn>,
    caches: Arc<Caches>,
    authorizer: Arc<Rbac>,
    compiler: Arc<dyn Compiler>,
    client: Webhooks,
    configurations: Arc<CachedIndex<Configurations>>,
    policies: Policies,
    metrics: Arc<Metrics>,
    _compiling: JoinSet<()>,
}

impl AdmissionWebhooks {
    /// Adds policies and webhooks to the built-in plugins. `compiler` compiles expressions, whose checks `authorizer` answers;
    /// `dialer` connects to webhooks. Must be called within a runtime.
    pub fn new(
        built_in: Arc<BuiltIn>,
        caches: Arc<Caches>,
        authorizer: Arc<Rbac>,
        compiler: Arc<dyn Compiler>,
        dialer: Dialer,
    ) -> Self {
        let client = Webhooks::new(Services::new(caches.clone()), dialer);
        let configurations = Arc::new(CachedIndex::new(caches.clone()));
        let metrics = Arc::new(Metrics::default());
        let (own, series) = (compiler.clone(), metrics.clone());
        let compiling = configurations.follow(move |all: &Configurations| {
            all.compile(&own);
            let webhooks = [Step::Mutating, Step::Validating].map(|step| all.webhooks(step));
            series
                .retain(&webhooks.iter().flat_map(|all| all.iter()).map(|webhook| &*webhook.name).collect());
        });
        let policies = Policies::new(caches.clone(), authorizer.clone(), compiler.clone());
        AdmissionWebhooks {
            built_in,
            caches,
            authorizer,
            compiler,
            client,
            configurations,
            policies,
            metrics,
            _compiling: compiling,
        }
    }

    /// Also calls webhooks of aggregated API servers, whose configuration names the Service of this server.
    #[must_use]
    pub fn with_aggregator(self, aggregator: Arc<dyn Aggregated>) -> Self {
        AdmissionWebhooks { client: self.client.with_aggregator(aggregator), ..self }
    }

    /// The webhooks that may see a request. Their configurations can always be repaired, since no webhook sees them.
    fn webhooks(&self, step: Step, request: &WriteRequest<'_>) -> Arc<[Arc<Webhook>]> {
        let plugin = match step {
            Step::Mutating => Plugin::MutatingAdmissionWebhook,
            Step::Validating => Plugin::ValidatingAdmissionWebhook,
        };
        if request.origin == Origin::Server
            || request.resource.gvk.group == GROUP
            || crate::is_review(request)
            || !self.built_in.has(plugin)
        {
            return Arc::default();
        }
        self.configurations.current().webhooks(step)
    }

    /// Calls the mutating webhooks of one round. `new` is null for a deletion.
    async fn mutate(
        &self,
        webhooks: &[Arc<Webhook>],
        subject: &Subject<'_>,
        new: &mut Value,
        rounds: &mut Rounds<usize>,
        warnings: &mut Vec<String>,
    ) -> Result<(), Status> {
        for (index, webhook) in webhooks.iter().enumerate() {
            if !rounds.calls(&index) {
                continue;
            }
            let Some(versioned) = self.visible_to(webhook, Step::Mutating, subject, new).await? else {
                continue;
            };
            let call = (Step::Mutating, Position { round: rounds.number(), index });
            let began = Instant::now();
            let decided = self.decide(webhook, call, subject.request, &versioned, warnings).await;
            waited_since(began);
            let changed = decided?;
            rounds.record(index, changed.is_some(), webhook.reinvoke_if_needed);
            if let Some(changed) = changed {
                *new = versioned.into_object(subject, new, changed).await?;
            }
        }
        Ok(())
    }

    /// Asks the validating webhook at a position. Returns its decision and its warnings.
    async fn validate_by(
        &self,
        (index, webhook): (usize, Arc<Webhook>),
        request: &WriteRequest<'_>,
        versioned: VersionedRequest,
    ) -> (Result<(), Status>, Vec<String>) {
        let mut warnings = Vec::new();
        let call = (Step::Validating, Position { round: 0, index });
        let decided = self.decide(&webhook, call, request, &versioned, &mut warnings).await;
        (decided.map(drop), warnings)
    }
}

#[dyn_async]
impl Admission for AdmissionWebhooks {
    async fn admit(
        &self,
        request: &WriteRequest<'_>,
        new: &mut Value,
        old: Option<&Object>,
        warnings: &mut Vec<String>,
    ) -> Result<bool, Status> {
        self.built_in.admit(request, new, old, warnings).await?;
        let policies = match self.built_in.has(Plugin::MutatingAdmissionPolicy) {
            true => self.policies.active(Step::Mutating, request),
            false => Arc::default(),
        };
        let webhooks = self.webhooks(Step::Mutating, request);
        if policies.is_empty() && webhooks.is_empty() {
            return Ok(false);
        }
        let subject = Subject::new(request, old);
        let (mut mutations, mut calls) = (Rounds::default(), Rounds::default());
        self.policies.mutate(&policies, &subject, new, &mut mutations, warnings).await?;
        let after_policies = mutations.watches().then(|| new.clone());
        self.mutate(&webhooks, &subject, new, &mut calls, warnings).await?;
        if !mutations.changed() && !calls.changed() {
            return Ok(false);
        }
        let after_webhooks = calls.watches().then(|| new.clone());
        self.built_in.admit(request, new, old, warnings).await?;
        mutations.begin_second(after_policies.is_some_and(|before| before != *new));
        self.policies.mutate(&policies, &subject, new, &mut mutations, warnings).await?;
        calls.begin_second(after_webhooks.is_some_and(|before| before != *new));
        self.mutate(&webhooks, &subject, new, &mut calls, warnings).await?;
        Ok(true)
    }

    async fn validate(
        &self,
        request: &WriteRequest<'_>,
        new: Option<&Value>,
        old: Option<&Object>,
        warnings: &mut Vec<String>,
    ) -> Result<(), Status> {
        self.built_in.validate(request, new, old, warnings).await?;
        let subject = Subject::new(request, old);
        if request.operation == Operation::Delete {
            let webhooks = self.webhooks(Step::Mutating, request);
            self.mutate(&webhooks, &subject, &mut Value::Null, &mut Rounds::default(), warnings).await?;
        }
        let new = new.unwrap_or(&Value::Null);
        if self.built_in.has(Plugin::ValidatingAdmissionPolicy) {
            self.policies.validate(&subject, new, warnings).await?;
        }
        let mut visible = Vec::new();
        for (index, webhook) in self.webhooks(Step::Validating, request).iter().enumerate() {
            if let Some(versioned) = self.visible_to(webhook, Step::Validating, &subject, new).await? {
                visible.push(((index, webhook.clone()), versioned));
            }
        }
        let ask = |(webhook, versioned)| self.validate_by(webhook, request, versioned).boxed();
        let calls: Vec<BoxFuture<'_, _>> = visible.into_iter().map(ask).collect();
        let began = Instant::now();
        let decisions = join_all(calls).await;
        waited_since(began);
        let mut result = Ok(());
        for (decided, mut new_warnings) in decisions {
            warnings.append(&mut new_warnings);
            result = result.and(decided);
        }
        result
    }

    async fn charge(
        &self,
        request: &WriteRequest<'_>,
        new: Option<&Value>,
        old: Option<&Object>,
    ) -> Result<TxnExtras, Status> {
        self.built_in.charge(request, new, old).await
    }

    fn stored(&self, request: &WriteRequest<'_>, new: &Object, old: Option<&Object>) {
        self.built_in.stored(request, new, old);
    }

    fn expose(&self, out: &mut Exposition) {
        self.built_in.expose(out);
        self.policies.expose(out);
        self.metrics.expose(out);
    }
}
