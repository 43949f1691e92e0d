//! Calls to webhooks: builds requests, and applies responses and failure policies.

use super::AdmissionWebhooks;
use crate::webhooks::conditions::all_hold;
use crate::webhooks::configuration::{Step, Webhook};
use crate::webhooks::metrics::Outcome;
use crate::webhooks::patch::{PatchFailure, apply_patch};
use crate::webhooks::review;
use crate::webhooks::subject::{Subject, VersionedRequest};
use serde::Serialize;
use serde_json::Value;
use skep_api::expressions::conditions::RequestValues;
use skep_auth::authz::permissions::UserPermissions;
use skep_dial::webhook::review_version;
use skep_object::Status;
use skep_registry::annotations::{PATCHES, annotate};
use skep_registry::hooks::WriteRequest;
use std::sync::Arc;
use std::time::Instant;

/// The place of a call among those for a request, as audit annotations name it.
#[derive(Clone, Copy)]
pub(super) struct Position {
    /// 0, or 1 if the webhook is called again.
    pub(super) round: usize,
    /// Position of the webhook among all of its step.
    pub(super) index: usize,
}

impl Position {
    /// Annotates the request with what a call did.
    fn annotate(self, prefix: &str, value: impl FnOnce() -> String) {
        annotate(format!("{prefix}/round_{}_index_{}", self.round, self.index), value);
    }
}

/// The audit annotation about a call of a mutating webhook.
#[derive(Serialize)]
struct MutationAnnotation<'a> {
    configuration: &'a str,
    webhook: &'a str,
    mutated: bool,
}

/// The audit annotation with the patch of a mutating webhook.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PatchAnnotation<'a> {
    configuration: &'a str,
    webhook: &'a str,
    patch: Value,
    patch_type: &'a str,
}

/// Why a webhook did not allow a request.
enum Refusal {
    /// The call failed, which the failure policy may ignore.
    Failed {
        /// Upstream's message.
        why: String,
        /// The status code that is counted.
        code: u16,
    },
    /// The webhook denied the request.
    Denied(Status),
    /// The server cannot do what the webhook or the request wants.
    Internal(Status),
}

impl Refusal {
    fn failed(code: u16, why: impl Into<String>) -> Self {
        Refusal::Failed { why: why.into(), code }
    }
}

impl AdmissionWebhooks {
    /// The request as a webhook sees it; none if it does not. `new` is null for a deletion.
    pub(super) async fn visible_to(
        &self,
        webhook: &Arc<Webhook>,
        step: Step,
        subject: &Subject<'_>,
        new: &Value,
    ) -> Result<Option<VersionedRequest>, Status> {
        let Some(row) = subject.row_for(&webhook.constraints, new, &self.caches)? else { return Ok(None) };
        let versioned = subject.versioned(row, step, new).await?;
        let conditions = webhook.conditions(&self.compiler).await;
        let request = subject.request;
        let permissions = &UserPermissions { rbac: &self.authorizer, user: request.user };
        let VersionedRequest { new: object, old: old_object, attributes, .. } = &versioned;
        let values = RequestValues { object, old_object, request: attributes, permissions };
        match conditions.and_then(|conditions| all_hold(&conditions, &values)) {
            Ok(true) => Ok(Some(versioned)),
            Ok(false) => Ok(None),
            Err(_) if webhook.ignores_failure => Ok(None),
            Err(why) => Err(Status::forbidden(&request.resource.group_resource(), request.name, why)),
        }
    }

    /// Asks a webhook, applies its failure policy and counts the call. Returns the object as the webhook changed it, if it did.
    pub(super) async fn decide(
        &self,
        webhook: &Webhook,
        (step, position): (Step, Position),
        request: &WriteRequest<'_>,
        versioned: &VersionedRequest,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Value>, Status> {
        let began = Instant::now();
        let answered = self.ask(webhook, (step, position), request, versioned, warnings).await;
        let (outcome, decision) = match answered {
            Ok(changed) => (Outcome::Allowed, Ok(changed)),
            Err(Refusal::Denied(status)) => (Outcome::Denied(status.code), Err(status)),
            Err(Refusal::Internal(status)) => (Outcome::InternalError, Err(status)),
            Err(Refusal::Failed { why, code }) => {
                let why = format!("failed calling webhook {:?}: {why}", webhook.name);
                if webhook.ignores_failure {
                    tracing::warn!(error = %why, "admission webhook failed; request allowed by failurePolicy Ignore");
                    (Outcome::Ignored(code), Ok(None))
                } else {
                    (Outcome::Failed(code), Err(Status::internal(why)))
                }
            }
        };
        if matches!(outcome, Outcome::Ignored(_)) {
            let prefix = match step {
                Step::Mutating => "failed-open.mutation.webhook.admission.k8s.io",
                Step::Validating => "failed-open.validating.webhook.admission.k8s.io",
            };
            position.annotate(prefix, || webhook.name.clone());
        }
        if step == Step::Mutating {
            let mutation = MutationAnnotation {
                configuration: &webhook.configuration,
                webhook: &webhook.name,
                mutated: matches!(decision, Ok(Some(_))),
            };
            let value = || serde_json::to_string(&mutation).unwrap_or_default();
            position.annotate("mutation.webhook.admission.k8s.io", value);
        }
        self.metrics.observe(&webhook.name, step, request.operation, outcome, began.elapsed());
        decision
    }

    /// Asks a webhook. Returns the object as the webhook changed it, if it did.
    async fn ask(
        &self,
        webhook: &Webhook,
        (step, position): (Step, Position),
        request: &WriteRequest<'_>,
        versioned: &VersionedRequest,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Value>, Refusal> {
        if request.dry_run && !matches!(webhook.side_effects.as_str(), "None" | "NoneOnDryRun") {
            return Err(Refusal::Internal(review::no_dry_run(&webhook.name)));
        }
        let version = review_version(&webhook.review_versions).ok_or_else(|| {
            let why = "webhook does not accept known AdmissionReview versions (v1, v1beta1)";
            Refusal::failed(400, format!("could not create admission objects: {why}"))
        })?;
        let target = webhook.target.as_ref();
        let target =
            target.map_err(|why| Refusal::failed(500, format!("could not get REST client: {why}")))?;
        let uid = uuid::Uuid::new_v4().to_string();
        let body = review::review(version, &uid, &versioned.attributes, &versioned.new, &versioned.old);
        let answer = self.client.call(target, &body, webhook.timeout).await;
        let answer =
            answer.map_err(|why| Refusal::failed(why.code(), format!("failed to call webhook: {why}")))?;
        let mut answer = review::read(&answer, version, &uid, step)
            .map_err(|why| Refusal::failed(503, format!("received invalid webhook response: {why}")))?;
        for (key, value) in std::mem::take(&mut answer.audit_annotations) {
            annotate(format!("{}/{key}", webhook.name), || value);
        }
        warnings.append(&mut answer.warnings);
        if !answer.allowed {
            return Err(Refusal::Denied(review::denial(&webhook.name, &answer.status)));
        }
        if answer.changes_nothing() {
            return Ok(None);
        }
        if versioned.new.is_null() {
            let why = "attempted to modify the object, which is not supported for this operation";
            let why = format!("admission webhook {:?} {why}", webhook.name);
            return Err(Refusal::Internal(Status::internal(why)));
        }
        if answer.patch_type != "JSONPatch" {
            return Err(Refusal::failed(400, format!("unsupported patch type {:?}", answer.patch_type)));
        }
        let changed =
            apply_patch(&versioned.row, request.subresource, &versioned.new, &answer.patch, warnings);
        if changed.is_ok() {
            position.annotate(PATCHES, || {
                let patch = PatchAnnotation {
                    configuration: &webhook.configuration,
                    webhook: &webhook.name,
                    patch: serde_json::from_slice(&answer.patch).unwrap_or_default(),
                    patch_type: &answer.patch_type,
                };
                serde_json::to_string(&patch).unwrap_or_default()
            });
        }
        changed.map_err(|failure| match failure {
            PatchFailure::Unfit(status) => Refusal::Internal(status),
            PatchFailure::Malformed(why) => {
                Refusal::failed(503, format!("received undecodable patch in webhook response: {why}"))
            }
        })
    }
}
