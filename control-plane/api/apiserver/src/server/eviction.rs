//! The eviction API, `pods/eviction`: a deletion that a PodDisruptionBudget may reject. `kinds::policy::budget` in `skep_api` decides;
//! this module first charges the budget, then sets the pod's `DisruptionTarget` condition, then deletes it.

use crate::server::subresources::{pods, success};
use jiff::Timestamp;
use serde_json::Value;
use skep_api::Resource;
use skep_client::DeleteOptions;
use skep_macros::dyn_async;
use skep_object::disruption::{self, EvictionDecision};
use skep_object::{FieldError, GroupVersionKind, Object, Status};
use skep_registry::action::{Action, ActionRequest};
use skep_registry::hooks::Origin;
use skep_registry::registry::{Call, ListQuery, ReadVersion, meta};
use skep_registry::request::UserInfo;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Attempts after conflicts, and the delay between them.
const ATTEMPTS: u32 = 20;
const PAUSE: Duration = Duration::from_millis(500);

/// The handler of the subresource.
pub(crate) struct Evict;

/// One eviction.
struct Eviction<'a> {
    request: &'a ActionRequest<'a>,
    row: Arc<Resource>,
    name: String,
    options: DeleteOptions,
}

/// The delete options in the body of the eviction of the pod `name`.
fn options(request: &ActionRequest<'_>, row: &Resource, name: &str) -> Result<DeleteOptions, Status> {
    const UNSAFE: &str = "ignoreStoreReadErrorWithClusterBreakingPotential";
    let mut requested =
        request.body.get("deleteOptions").and_then(Value::as_object).cloned().unwrap_or_default();
    requested.remove("kind");
    if requested.get(UNSAFE) == Some(&Value::Bool(true)) {
        let error = FieldError::invalid(
            &*format!("deleteOptions.{UNSAFE}"),
            true.into(),
            "cannot be set for an eviction",
        );
        return Err(Status::invalid(&GroupVersionKind::new("policy", "v1", "Eviction"), name, &[error]));
    }
    // Anything else must not end as a real deletion.
    let dry_run = requested.get("dryRun").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    if dry_run.iter().any(|value| value != "All") || (request.dry_run && dry_run.len() > 1) {
        let error = FieldError::not_supported("dryRun", dry_run.into(), &["All"]);
        return Err(Status::invalid(
            &GroupVersionKind::new("meta.k8s.io", "v1", "DeleteOptions"),
            "",
            &[error],
        ));
    }
    let requested = Value::Object(requested);
    let condition = |field: &str| requested.get("preconditions")?.get(field)?.as_str();
    if condition("uid") == Some("")
        || condition("resourceVersion").is_some_and(|text| text.parse::<u64>().is_err())
    {
        let why = "no pod can meet the preconditions: give its UID or resource version, or leave them out";
        return Err(Status::conflict(&row.group_resource(), name, why));
    }
    let options = crate::http::options::delete("", Some(&requested))?.options;
    Ok(DeleteOptions { dry_run: options.dry_run || request.dry_run, ..options })
}

#[dyn_async]
impl Action for Evict {
    async fn perform(&self, request: ActionRequest<'_>) -> Result<Value, Status> {
        let (row, name) = pods(&request)?;
        meta::require_name(&request.body, &name)?;
        let eviction = Eviction { options: options(&request, &row, &name)?, request: &request, row, name };
        match eviction.delete_without_budget().await? {
            None => {}
            Some(pod) => eviction.delete_with_budget(&pod).await?,
        }
        Ok(success())
    }
}

impl Eviction<'_> {
    fn call<'a>(
        &'a self,
        user: &'a UserInfo,
        row: &'a Arc<Resource>,
        name: &'a str,
        subresource: &'a str,
    ) -> Call<'a> {
        Call {
            user,
            row,
            subresource,
            namespace: &self.request.info.namespace,
            name,
            dry_run: self.options.dry_run,
            manager: self.request.manager,
            origin: Origin::Server,
            term: self.request.term,
        }
    }

    /// Deletes a pod that needs no budget. Returns the pod if a budget may apply.
    async fn delete_without_budget(&self) -> Result<Option<Arc<Object>>, Status> {
        for attempt in 1.. {
            let namespace = &self.request.info.namespace;
            let pod = self.request.registry.get(&self.row, namespace, &self.name, ReadVersion::Local).await?;
            let tree = pod.value();
            if !disruption::is_exempt_from_budgets(&tree) {
                return Ok(Some(pod));
            }
            // If the pod starts to run meanwhile, a budget applies.
            let same_revision_only = disruption::may_change(&tree) && self.options.revision.is_none();
            match self.delete(same_revision_only.then(|| pod.revision())).await {
                Err(status)
                    if status.is_conflict() && self.options.revision.is_none() && attempt < ATTEMPTS =>
                {
                    tokio::time::sleep(PAUSE).await;
                }
                done => return done.map(|()| None),
            }
        }
        Ok(None)
    }

    /// Charges the pod's budget and deletes the pod if the budget allows it.
    async fn delete_with_budget(&self, pod: &Object) -> Result<(), Status> {
        let tree = pod.value();
        let registry = self.request.registry;
        let table = registry.caches().table();
        let kind = GroupVersionKind::new("policy", "v1", "PodDisruptionBudget");
        let row = table.by_kind(&kind).ok_or_else(Status::unknown_path)?.clone();
        let query = ListQuery {
            namespace: self.request.info.namespace.clone(),
            read_version: ReadVersion::Local,
            ..ListQuery::default()
        };
        let budgets = registry.list(&row, &query).await?.items;
        let guards: Vec<&Arc<Object>> =
            budgets.iter().filter(|budget| disruption::guards(&budget.value(), &tree)).collect();
        let (exempt, name) = match guards.as_slice() {
            [] => (false, ""),
            [one] => (self.charge(&row, &one.meta().name, &tree).await?, &*one.meta().name),
            _ => {
                let why = "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
                return Err(Status { code: 500, ..Status::new(skep_object::Reason::Unknown, why) });
            }
        };
        match self.delete(exempt.then(|| pod.revision())).await {
            // The pod changed after it was found exempt from the budget: the client must retry.
            Err(status) if status.is_conflict() && exempt && self.options.revision.is_none() => {
                Err(disruption::behind(name))
            }
            done => done,
        }
    }

    /// Charges a budget for a pod. Returns whether the pod is exempt.
    async fn charge(&self, row: &Arc<Resource>, name: &str, pod: &Value) -> Result<bool, Status> {
        // Evicting a pod does not require the permission to update the budget.
        let user = UserInfo::new("system:apiserver", &["system:masters"]);
        let call = self.call(&user, row, name, "status");
        let exempt = AtomicBool::new(false);
        let change = |old: &Value| {
            let decision = disruption::rule(old, pod, Timestamp::now())?;
            exempt.store(decision == EvictionDecision::Allowed, Ordering::Relaxed);
            let mut new = old.clone();
            if let EvictionDecision::UpdateBudget(status) = decision {
                new["status"] = status;
            }
            Ok((new, Vec::new()))
        };
        self.request.registry.change(&call, &|_, old| change(old), &mut Vec::new()).await?;
        Ok(exempt.load(Ordering::Relaxed))
    }

    /// Sets the `DisruptionTarget` condition and deletes the pod, optionally only at this revision.
    async fn delete(&self, revision: Option<u64>) -> Result<(), Status> {
        let mut options =
            DeleteOptions { revision: self.options.revision.or(revision), ..self.options.clone() };
        let user = self.request.user;
        if !options.dry_run {
            let call = self.call(user, &self.row, &self.name, "status");
            let (uid, revision) = (options.uid.clone().unwrap_or_default(), options.revision);
            let change = |current: &Arc<Object>, old: &Value| {
                meta::check_preconditions(&self.row, current, &uid, revision)?;
                Ok((disruption::marked(old, Timestamp::now()), Vec::new()))
            };
            let marked = self.request.registry.change(&call, &change, &mut Vec::new()).await?;
            options.revision = options.revision.map(|_| marked.object.revision());
        }
        let call = self.call(user, &self.row, &self.name, "");
        self.request.registry.delete(&call, &options, &mut Vec::new()).await.map(|_| ())
    }
}
