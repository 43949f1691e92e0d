//! Applies validating policies: denies requests, warns clients, and annotates requests for the audit log.

use super::configuration::{Action, ActivePolicy, Binding, Policy};
use super::evaluation::{Decision, Verdict, evaluate};
use super::{Policies, params};
use crate::webhooks::configuration::Step;
use crate::webhooks::subject::Subject;
use serde::Serialize;
use serde_json::Value;
use skep_api::Resource;
use skep_object::{Reason, Status, StatusCause};
use skep_registry::annotations::annotate;
use skep_registry::hooks::WriteRequest;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The audit annotation about a failed validation.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ValidationFailure<'a> {
    message: &'a str,
    policy: &'a str,
    binding: &'a str,
    expression_index: usize,
    validation_actions: Vec<&'static str>,
}

/// The effects of all policies on a request so far.
struct Effects<'a> {
    /// Warnings for the client.
    warnings: &'a mut Vec<String>,
    /// The first denial: its reason and message.
    denial: Option<(Reason, String)>,
}

impl Effects<'_> {
    /// Denies the request, unless it is denied already.
    fn deny(&mut self, policy: &Policy, binding: Option<&Binding>, reason: Reason, why: &str) {
        if self.denial.is_some() {
            return;
        }
        let with = binding.map(|binding| format!(" with binding '{}'", binding.name)).unwrap_or_default();
        let message = format!("ValidatingAdmissionPolicy '{}'{with} denied request: {why}", policy.name);
        self.denial = Some((reason, message));
    }

    /// Denies the request because a policy or binding cannot be applied, unless the policy ignores failures.
    fn fail(&mut self, policy: &Policy, binding: Option<&Binding>, why: &str) {
        if !policy.ignores_failure {
            let what = if binding.is_some() { "binding" } else { "policy" };
            self.deny(policy, binding, Reason::Invalid, &format!("failed to configure {what}: {why}"));
        }
    }
}

/// The response to a denied request.
fn denied(request: &WriteRequest<'_>, reason: Reason, message: String) -> Status {
    let mut status = crate::forbidden(request, &message);
    (status.code, status.reason) = (reason.code(), reason);
    if let Some(details) = &mut status.details {
        details.causes.push(StatusCause { reason: String::new(), message, field: String::new() });
    }
    status
}

impl Policies {
    /// Applies all validating policies. `new` is null for a deletion.
    pub(crate) async fn validate(
        &self,
        subject: &Subject<'_>,
        new: &Value,
        warnings: &mut Vec<String>,
    ) -> Result<(), Status> {
        let mut effects = Effects { warnings, denial: None };
        for active in self.active(Step::Validating, subject.request).iter() {
            match self.row_for(&active.policy.constraints, subject, new) {
                Err(why) => effects.fail(&active.policy, None, &why),
                Ok(None) => {}
                Ok(Some(row)) => self.validate_by(active, row, subject, new, &mut effects).await?,
            }
        }
        match effects.denial {
            None => Ok(()),
            Some((reason, message)) => Err(denied(subject.request, reason, message)),
        }
    }

    /// Applies a policy, which sees the request in the version of `row`.
    async fn validate_by(
        &self,
        active: &ActivePolicy,
        row: Arc<Resource>,
        subject: &Subject<'_>,
        new: &Value,
        effects: &mut Effects<'_>,
    ) -> Result<(), Status> {
        let policy = &active.policy;
        let param_row = match params::row_of(policy, &self.caches) {
            Ok(param_row) => param_row,
            Err(why) => {
                effects.fail(policy, None, &why);
                return Ok(());
            }
        };
        let mut versioned = None;
        // The distinct values of all bindings by key.
        let mut annotations: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for binding in &active.bindings {
            let params = match self.params_of(binding, param_row.as_deref(), subject, new).await {
                Ok(params) => params,
                Err(why) => {
                    effects.fail(policy, Some(binding), &why);
                    continue;
                }
            };
            if params.is_empty() {
                continue;
            }
            if versioned.is_none() {
                match subject.versioned(row.clone(), Step::Validating, new).await {
                    Ok(converted) => versioned = Some(converted),
                    Err(status) => {
                        let why = format!("failed to convert object version: {}", status.message);
                        effects.fail(policy, Some(binding), &why);
                        continue;
                    }
                }
            }
            let programs = match policy.programs(&self.compiler).await {
                Ok(programs) => programs,
                Err(why) => {
                    effects.fail(policy, None, &why);
                    continue;
                }
            };
            let Some(versioned) = &versioned else { continue };
            let namespace = subject.namespace(&self.caches)?;
            for params in &params {
                let both = (params, namespace);
                let verdict = self.with_values(subject.request, versioned, &versioned.new, both, |values| {
                    evaluate(policy, &programs, values)
                });
                self.enforce(policy, binding, verdict, &mut annotations, effects);
            }
        }
        for (key, values) in annotations {
            annotate(format!("{}/{key}", policy.name), || values.join(", "));
        }
        Ok(())
    }

    /// Carries out what a binding says about the results of its policy.
    fn enforce(
        &self,
        policy: &Policy,
        binding: &Binding,
        verdict: Verdict,
        annotations: &mut BTreeMap<String, Vec<String>>,
        effects: &mut Effects<'_>,
    ) {
        let names = (&*policy.name, &*binding.name);
        let observe = |decision: &Decision, action| {
            self.metrics.validated(names, decision.error_type, action, decision.took);
        };
        for (index, decision) in verdict.decisions.iter().enumerate() {
            if !decision.denied {
                if decision.error_type != "no_error" {
                    observe(decision, "allow");
                }
                continue;
            }
            for action in &binding.actions {
                match action {
                    Action::Deny => {
                        effects.deny(policy, Some(binding), decision.reason, &decision.message);
                        observe(decision, "deny");
                    }
                    Action::Audit => {
                        annotate_failure(policy, binding, index, decision);
                        observe(decision, "audit");
                    }
                    Action::Warn => {
                        effects.warnings.push(format!(
                            "Validation failed for ValidatingAdmissionPolicy '{}' with binding '{}': {}",
                            policy.name, binding.name, decision.message
                        ));
                        observe(decision, "warn");
                    }
                }
            }
        }
        for decision in &verdict.failed_annotations {
            effects.deny(policy, Some(binding), decision.reason, &decision.message);
            observe(decision, "deny");
        }
        for (key, value) in verdict.annotations {
            let values = annotations.entry(key).or_default();
            if !values.contains(&value) {
                values.push(value);
            }
        }
    }
}

/// Annotates the request with a failed validation.
fn annotate_failure(policy: &Policy, binding: &Binding, expression_index: usize, decision: &Decision) {
    let failure = ValidationFailure {
        message: &decision.message,
        policy: &policy.name,
        binding: &binding.name,
        expression_index,
        validation_actions: binding.actions.iter().map(|action| action.as_str()).collect(),
    };
    let value = || serde_json::to_string(&[failure]).unwrap_or_default();
    annotate("validation.policy.admission.k8s.io/validation_failure".to_owned(), value);
}
