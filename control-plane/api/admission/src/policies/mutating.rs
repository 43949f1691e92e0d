//! Applies mutating policies: merges configurations into objects, and applies JSON patches.

use super::configuration::{ActivePolicy, Binding, Policy, Programs};
use super::evaluation::{error_type, matches};
use super::{Policies, params};
use crate::webhooks::configuration::Step;
use crate::webhooks::patch::{complete, is_connection};
use crate::webhooks::reinvocation::Rounds;
use crate::webhooks::subject::{Subject, VersionedRequest};
use serde_json::Value;
use skep_api::custom::rules::BUDGET;
use skep_api::expressions::ResultType;
use skep_api::expressions::policies::{ExpressionError, PolicyProgram, PolicyValues};
use skep_api::patch::{self, PatchError, PatchType};
use skep_api::schema::FieldValidation;
use skep_api::{Resource, apply};
use skep_object::{Reason, Status, StatusCause};
use skep_registry::bodies;
use skep_registry::hooks::WriteRequest;
use std::sync::Arc;
use std::time::Instant;

/// Names of policy and binding, and namespace and name of the parameter object.
pub(crate) type InvocationKey = [String; 4];

/// A policy that applies to a request, with one of its bindings and parameter objects.
struct Invocation {
    policy: Arc<Policy>,
    binding: Arc<Binding>,
    /// The row in whose version the policy sees the request.
    row: Arc<Resource>,
    params: Value,
}

impl Invocation {
    fn key(&self) -> InvocationKey {
        let text = |path: &str| crate::text(&self.params, path).to_owned();
        let (namespace, name) = (text("/metadata/namespace"), text("/metadata/name"));
        [self.policy.name.to_string(), self.binding.name.to_string(), namespace, name]
    }
}

/// Why a mutation cannot be applied.
enum Refusal {
    /// The policy or its result is wrong, which the failure policy may ignore.
    Policy(String),
    /// The server cannot apply the result.
    Request(Status),
}

/// The errors of policies that do not ignore them.
#[derive(Default)]
struct Errors {
    messages: Vec<String>,
    /// The reason of the first one.
    reason: Option<Reason>,
}

impl Errors {
    fn add(&mut self, policy: &Policy, binding: Option<&Binding>, reason: Reason, why: &str) {
        if policy.ignores_failure {
            return;
        }
        self.reason = self.reason.or(Some(reason));
        self.messages.push(match binding {
            Some(binding) => {
                format!("policy '{}' with binding '{}' denied request: {why}", policy.name, binding.name)
            }
            None => format!("policy {:?} denied request: {why}", policy.name),
        });
    }

    /// Adds that a policy or binding cannot be applied.
    fn misconfigured(&mut self, policy: &Policy, binding: Option<&Binding>, why: &str) {
        let what = if binding.is_some() { "binding" } else { "policy" };
        self.add(policy, binding, Reason::Forbidden, &format!("failed to configure {what}: {why}"));
    }

    /// The response to the request, if there are errors. As upstream, the code is always 403.
    fn into_result(self, request: &WriteRequest<'_>) -> Result<(), Status> {
        let (Some(first), Some(reason)) = (self.messages.first().cloned(), self.reason) else {
            return Ok(());
        };
        let mut status = crate::forbidden(request, "");
        (status.message, status.reason) = (first, reason);
        if let Some(details) = &mut status.details {
            let cause = |message| StatusCause { reason: String::new(), message, field: String::new() };
            details.causes.extend(self.messages.into_iter().map(cause));
        }
        Err(status)
    }
}

impl Policies {
    /// Applies the mutating policies of one round.
    pub(crate) async fn mutate(
        &self,
        policies: &[Arc<ActivePolicy>],
        subject: &Subject<'_>,
        new: &mut Value,
        rounds: &mut Rounds<InvocationKey>,
        warnings: &mut Vec<String>,
    ) -> Result<(), Status> {
        let mut errors = Errors::default();
        // As upstream, changes by policies do not influence which other policies see the request.
        let mut invocations = Vec::new();
        for active in policies {
            self.invocations(active, subject, new, &mut invocations, &mut errors).await;
        }
        if !invocations.is_empty() {
            let namespace = subject.namespace(&self.caches)?;
            for invocation in invocations {
                self.invoke(&invocation, namespace, subject, new, rounds, (&mut errors, &mut *warnings))
                    .await?;
            }
        }
        errors.into_result(subject.request)
    }

    /// Adds the invocations of a policy for a request.
    async fn invocations(
        &self,
        active: &ActivePolicy,
        subject: &Subject<'_>,
        new: &Value,
        invocations: &mut Vec<Invocation>,
        errors: &mut Errors,
    ) {
        let policy = &active.policy;
        let row = match self.row_for(&policy.constraints, subject, new) {
            Ok(Some(row)) => row,
            Ok(None) => return,
            Err(why) => return errors.misconfigured(policy, None, &why),
        };
        let param_row = match params::row_of(policy, &self.caches) {
            Ok(param_row) => param_row,
            Err(why) => return errors.misconfigured(policy, None, &why),
        };
        for binding in &active.bindings {
            match self.params_of(binding, param_row.as_deref(), subject, new).await {
                Err(why) => errors.misconfigured(policy, Some(binding), &why),
                Ok(found) => invocations.extend(found.into_iter().map(|params| Invocation {
                    policy: policy.clone(),
                    binding: binding.clone(),
                    row: row.clone(),
                    params,
                })),
            }
        }
    }

    /// Applies a policy to the object.
    async fn invoke(
        &self,
        invocation: &Invocation,
        namespace: &Value,
        subject: &Subject<'_>,
        new: &mut Value,
        rounds: &mut Rounds<InvocationKey>,
        (errors, warnings): (&mut Errors, &mut Vec<String>),
    ) -> Result<(), Status> {
        let (policy, key) = (&invocation.policy, invocation.key());
        if !rounds.calls(&key) {
            return Ok(());
        }
        let programs = match policy.programs(&self.compiler).await {
            Ok(programs) => programs,
            Err(why) => {
                errors.misconfigured(policy, None, &why);
                return Ok(());
            }
        };
        let versioned = match subject.versioned(invocation.row.clone(), Step::Mutating, new).await {
            Ok(versioned) => versioned,
            Err(status) => {
                errors.misconfigured(policy, None, &status.message);
                return Ok(());
            }
        };
        let request = subject.request;
        let both = (&invocation.params, namespace);
        let applies = self.with_values(request, &versioned, &versioned.new, both, |values| {
            matches(policy, &programs, values)
        });
        match applies {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(why) => {
                errors.add(policy, Some(&invocation.binding), Reason::Invalid, &why);
                return Ok(());
            }
        }
        let changed =
            self.changed(invocation, &programs, namespace, request, &versioned, (errors, warnings))?;
        rounds.record(key.clone(), false, policy.reinvoke_if_needed);
        if let Some(changed) = changed {
            // Unlike a webhook, a policy is also applied again because of its own change.
            rounds.record(key, true, false);
            *new = versioned.into_object(subject, new, changed).await?;
        }
        Ok(())
    }

    /// Applies the mutations of a policy in their order. Returns the object if one of them changed it.
    fn changed(
        &self,
        invocation: &Invocation,
        programs: &Programs,
        namespace: &Value,
        request: &WriteRequest<'_>,
        versioned: &VersionedRequest,
        (errors, warnings): (&mut Errors, &mut Vec<String>),
    ) -> Result<Option<Value>, Status> {
        let Invocation { policy, binding, params, .. } = invocation;
        let mut changed: Option<Value> = None;
        for (result_type, program) in &programs.mutations {
            let object = changed.as_ref().unwrap_or(&versioned.new);
            if object.is_null() {
                break;
            }
            let began = Instant::now();
            let mutated = self.with_values(request, versioned, object, (params, namespace), |values| {
                let row = &versioned.row;
                apply_mutation(row, request.subresource, object, (*result_type, &**program), values, warnings)
            });
            let outcome = match &mutated {
                Ok(_) => "no_error",
                Err(Refusal::Policy(why)) => error_type(why),
                Err(Refusal::Request(status)) => error_type(&status.message),
            };
            self.metrics.mutated((&*policy.name, &*binding.name), outcome, began.elapsed());
            match mutated {
                Ok(None) => {}
                Ok(Some(new)) => changed = Some(new),
                Err(Refusal::Request(status)) => return Err(status),
                Err(Refusal::Policy(why)) => errors.add(policy, Some(binding), Reason::Invalid, &why),
            }
        }
        Ok(changed)
    }
}

/// Evaluates a mutation and applies its result. None if that changes nothing.
fn apply_mutation(
    row: &Resource,
    subresource: &str,
    object: &Value,
    (result_type, program): (ResultType, &dyn PolicyProgram),
    values: &PolicyValues<'_>,
    warnings: &mut Vec<String>,
) -> Result<Option<Value>, Refusal> {
    let mut budget = BUDGET;
    let evaluated = program.evaluate(values, &mut budget).map_err(|why| Refusal::Policy(why.to_string()))?;
    let result = match evaluated.into_iter().next().map(|evaluation| evaluation.outcome) {
        Some(Ok(result)) => result,
        Some(Err(ExpressionError::Compilation(why) | ExpressionError::Evaluation(why))) => {
            return Err(Refusal::Policy(why));
        }
        None => return Ok(None),
    };
    let new = if result_type == ResultType::JsonPatch {
        let schema = row.schema().map_err(Refusal::Request)?;
        match patch::apply(PatchType::Json, schema, object, &result) {
            Ok(new) => new,
            // A failed test means that the patch does not apply to this object.
            Err(PatchError::TestFailed(_)) => return Ok(None),
            Err(why) => return Err(Refusal::Policy(format!("JSON Patch: {why}"))),
        }
    } else {
        let Value::Object(mut configuration) = result else {
            let why = "unsupported return type from ApplyConfiguration expression: null";
            return Err(Refusal::Policy(why.to_owned()));
        };
        for field in ["apiVersion", "kind"] {
            if let Some(value) = object.get(field) {
                configuration.insert(field.to_owned(), value.clone());
            }
        }
        if is_connection(row, subresource) {
            // Options have no nested objects, and their lists are replaced as a whole.
            let mut merged = object.as_object().cloned().unwrap_or_default();
            merged.extend(configuration);
            Value::Object(merged)
        } else {
            let schema = bodies::schema(row, subresource).map_err(Refusal::Request)?;
            let merged = apply::merge(schema, object, &Value::Object(configuration));
            merged.map_err(|why| Refusal::Policy(format!("error applying patch: {why}")))?
        }
    };
    complete(row, subresource, object, new, FieldValidation::Strict, warnings).map_err(Refusal::Request)
}
