//! Decides whether a PodDisruptionBudget permits an eviction (`pkg/registry/core/pod/storage/eviction.go`).

use crate::conditions::is_ready;
use crate::field::StatusCause;
use crate::group::GroupResource;
use crate::status::{Status, StatusDetails};
use crate::time::rfc3339;
use crate::validation::{At, selector};
use jiff::Timestamp;
use serde_json::{Value, json};

/// The condition that says whether any disruption is allowed.
const ALLOWED: &str = "DisruptionAllowed";
/// Reason of that condition if the controller failed to compute the budget.
pub const SYNC_FAILED: &str = "SyncFailed";
/// The cause in the error for a rejected eviction (`policy/v1.DisruptionBudgetCause`).
const CAUSE: &str = "DisruptionBudget";
const REFUSED: &str = "Cannot evict pod as it would violate the pod's disruption budget.";
/// The condition of a pod that is about to be terminated because of a disruption.
pub const DISRUPTION_TARGET: &str = "DisruptionTarget";
/// Seconds after which a client should retry if the budget is out of date.
const RETRY_SECONDS: u32 = 10;
/// Maximum number of evictions that the controller has not observed yet.
const DISRUPTED_MAX: usize = 2000;

/// How to evict a pod that a budget covers.
#[derive(Clone, Debug, PartialEq)]
pub enum EvictionDecision {
    /// Write this status to the budget first.
    UpdateBudget(Value),
    /// Leave the budget as it is, since a pod that is not ready does not count as healthy; evict only if the pod has not changed.
    Allowed,
}

/// Whether a pod may be evicted regardless of budgets: it is pending, has terminated or is being deleted.
pub fn is_exempt_from_budgets(pod: &Value) -> bool {
    let root = At::root(pod);
    matches!(root.get("status").get("phase").text(), "Succeeded" | "Failed" | "Pending")
        || root.get("metadata").get("deletionTimestamp").present()
}

/// Whether a pod that is exempt from budgets may start running, so that its eviction must be conditional on its resource version.
pub fn may_change(pod: &Value) -> bool {
    let root = At::root(pod);
    !matches!(root.get("status").get("phase").text(), "Succeeded" | "Failed")
        && !root.get("metadata").get("deletionTimestamp").present()
}

/// Whether a budget covers a pod of its namespace.
pub fn guards(budget: &Value, pod: &Value) -> bool {
    let root = At::root(pod);
    let metadata = root.get("metadata");
    let wanted = selector::compile(budget.pointer("/spec/selector"));
    wanted.is_some_and(|wanted| wanted.matches(&selector::labels_of(&metadata)))
}

/// Decides whether a budget permits the eviction of a pod.
///
/// # Errors
/// 429 with upstream's cause if it would violate the budget; 403 if the budget's status is invalid.
pub fn rule(budget: &Value, pod: &Value, now: Timestamp) -> Result<EvictionDecision, Status> {
    let root = At::root(budget);
    let (spec, status) = (root.get("spec"), root.get("status"));
    let number = |field: &str| status.get(field).int().unwrap_or(0);
    let (healthy, wanted) = (number("currentHealthy"), number("desiredHealthy"));
    let always = spec.get("unhealthyPodEvictionPolicy").text() == "AlwaysAllow";
    if !is_ready(pod) && (always || (healthy >= wanted && wanted > 0)) {
        return Ok(EvictionDecision::Allowed);
    }
    let metadata = root.get("metadata");
    let name = metadata.get("name").text();
    if number("observedGeneration") < metadata.get("generation").int().unwrap_or(0) {
        return Err(behind(name));
    }
    let resource = GroupResource::new("policy", "poddisruptionbudget");
    let left = number("disruptionsAllowed");
    if left < 0 {
        return Err(Status::forbidden(&resource, name, "pdb disruptions allowed is negative"));
    }
    if status.get("disruptedPods").len() > DISRUPTED_MAX {
        let why = "DisruptedPods map too big - too many evictions not confirmed by PDB controller";
        return Err(Status::forbidden(&resource, name, why));
    }
    if left == 0 {
        return Err(refused(0, why_not(&status, name, healthy, wanted)));
    }
    let mut out = status.json();
    out["disruptionsAllowed"] = (left - 1).into();
    if left == 1 {
        out = with_condition(out, now);
    }
    let pod = pod.pointer("/metadata/name").and_then(Value::as_str).unwrap_or_default();
    if !out["disruptedPods"].is_object() {
        out["disruptedPods"] = json!({});
    }
    out["disruptedPods"][pod] = rfc3339(now).into();
    Ok(EvictionDecision::UpdateBudget(out))
}

/// The rejection while the controller has not processed the latest budget.
pub fn behind(name: &str) -> Status {
    refused(RETRY_SECONDS, format!("The disruption budget {name} is still being processed by the server."))
}

fn refused(retry_after: u32, message: String) -> Status {
    let cause = StatusCause { reason: CAUSE.into(), message, field: String::new() };
    let mut status = Status::too_many_requests(REFUSED, retry_after);
    let details = status.details.take().unwrap_or_default();
    status.details = Some(Box::new(StatusDetails { causes: vec![cause], ..*details }));
    status
}

fn why_not(status: &At<'_, '_>, name: &str, healthy: i64, wanted: i64) -> String {
    let conditions = status.get("conditions");
    let mut conditions = conditions.items();
    let condition = conditions.find(|c| c.get("type").text() == ALLOWED && c.get("status").text() == "False");
    let condition =
        condition.map(|c| (c.get("reason").text(), c.get("message").text())).filter(|t| !t.1.is_empty());
    match condition {
        Some((SYNC_FAILED, message)) => format!(
            "The disruption budget {name} does not allow evicting pods currently because it failed sync: {message}"
        ),
        _ if healthy <= wanted => {
            format!("The disruption budget {name} needs {wanted} healthy pods and has {healthy} currently")
        }
        Some((reason, message)) => {
            format!(
                "The disruption budget {name} does not allow evicting pods currently ({reason}): {message}"
            )
        }
        None => format!("The disruption budget {name} does not allow evicting pods currently"),
    }
}

/// A status with the condition that follows from its `disruptionsAllowed`.
pub fn with_condition(status: Value, now: Timestamp) -> Value {
    if status["disruptionsAllowed"].as_i64().unwrap_or(0) > 0 {
        put_condition(status, ("True", "SufficientPods", ""), now)
    } else {
        put_condition(status, ("False", "InsufficientPods", ""), now)
    }
}

/// A status that allows no disruptions because the controller failed to compute it.
pub fn failed(mut status: Value, why: &str, now: Timestamp) -> Value {
    status["disruptionsAllowed"] = 0.into();
    put_condition(status, ("False", SYNC_FAILED, why), now)
}

fn put_condition(mut status: Value, (is, reason, message): (&str, &str, &str), now: Timestamp) -> Value {
    let observed = status["observedGeneration"].as_i64().unwrap_or(0);
    let known = status["conditions"].as_array().cloned().unwrap_or_default();
    let old = known.iter().find(|c| c["type"] == ALLOWED);
    let since = old.filter(|c| c["status"] == is).map(|c| c["lastTransitionTime"].clone());
    let mut new = json!({
        "type": ALLOWED, "status": is, "reason": reason, "message": message,
        "lastTransitionTime": since.unwrap_or_else(|| rfc3339(now).into()),
    });
    if observed > 0 {
        new["observedGeneration"] = observed.into();
    }
    let at = known.iter().position(|c| c["type"] == ALLOWED);
    let mut conditions = known;
    match at {
        Some(at) => conditions[at] = new,
        None => conditions.push(new),
    }
    status["conditions"] = conditions.into();
    status
}

/// The pod's status with the disruption condition.
pub fn marked(pod: &Value, now: Timestamp) -> Value {
    let mut out = pod.clone();
    let mut conditions =
        out.pointer("/status/conditions").and_then(Value::as_array).cloned().unwrap_or_default();
    let is = |c: &Value| c["type"] == DISRUPTION_TARGET;
    let old = conditions.iter().find(|c| is(c) && c["status"] == "True");
    let since = old.map_or_else(|| rfc3339(now).into(), |c| c["lastTransitionTime"].clone());
    let mut new = json!({
        "type": DISRUPTION_TARGET, "status": "True", "reason": "EvictionByEvictionAPI",
        "message": "Eviction API: evicting", "lastProbeTime": null, "lastTransitionTime": since,
    });
    // Keep `observedGeneration` if the old condition had it.
    if let Some(observed) = conditions.iter().find(|c| is(c)).and_then(|c| c.get("observedGeneration")) {
        new["observedGeneration"] = observed.clone();
    }
    conditions.retain(|c| !is(c));
    conditions.push(new);
    if !out["status"].is_object() {
        out["status"] = json!({});
    }
    out["status"]["conditions"] = conditions.into();
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Timestamp {
        "2026-05-01T12:00:00Z".parse().unwrap()
    }

    fn pod(ready: bool) -> Value {
        json!({"metadata": {"name": "web-0", "labels": {"app": "web"}}, "status": {"phase": "Running",
            "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}]}})
    }

    fn budget(status: &Value) -> Value {
        let mut out = json!({"metadata": {"name": "pdb", "generation": 2},
            "spec": {"selector": {"matchLabels": {"app": "web"}}},
            "status": {"observedGeneration": 2, "currentHealthy": 3, "desiredHealthy": 2, "disruptionsAllowed": 1}});
        for (field, value) in status.as_object().unwrap() {
            out["status"][field] = value.clone();
        }
        out
    }

    fn refusal(status: &Value) -> (u16, String, u32) {
        let error = rule(&budget(status), &pod(true), now()).unwrap_err();
        let details = error.details.unwrap();
        let why = details.causes.first().map_or(error.message, |c| format!("{} {}", c.reason, c.message));
        (error.code, why, details.retry_after_seconds)
    }

    #[test]
    fn evictions_reduce_the_allowed_disruptions() {
        let EvictionDecision::UpdateBudget(status) = rule(&budget(&json!({})), &pod(true), now()).unwrap()
        else {
            panic!("free")
        };
        assert_eq!(status["disruptionsAllowed"], 0);
        assert_eq!(status["disruptedPods"], json!({"web-0": "2026-05-01T12:00:00Z"}));
        assert_eq!(status["conditions"][0]["reason"], "InsufficientPods");
        let EvictionDecision::UpdateBudget(status) =
            rule(&budget(&json!({"disruptionsAllowed": 2})), &pod(true), now()).unwrap()
        else {
            panic!("free")
        };
        assert!(status.get("conditions").is_none());
    }

    #[test]
    fn evictions_beyond_the_budget_are_rejected() {
        let prefix = "DisruptionBudget The disruption budget pdb";
        let disallowed = |reason: &str| {
            json!({"disruptionsAllowed": 0, "conditions": [
                {"type": "DisruptionAllowed", "status": "False", "reason": reason, "message": "no luck"}]})
        };
        for (status, code, why, again) in [
            (
                json!({"observedGeneration": 1}),
                429,
                format!("{prefix} is still being processed by the server."),
                10,
            ),
            (
                json!({"disruptionsAllowed": 0, "currentHealthy": 2}),
                429,
                format!("{prefix} needs 2 healthy pods and has 2 currently"),
                0,
            ),
            (
                json!({"disruptionsAllowed": 0}),
                429,
                format!("{prefix} does not allow evicting pods currently"),
                0,
            ),
            (
                disallowed("SyncFailed"),
                429,
                format!("{prefix} does not allow evicting pods currently because it failed sync: no luck"),
                0,
            ),
            (
                disallowed("Odd"),
                429,
                format!("{prefix} does not allow evicting pods currently (Odd): no luck"),
                0,
            ),
        ] {
            assert_eq!(refusal(&status), (code, why, again), "{status}");
        }
        assert_eq!(refusal(&json!({"disruptionsAllowed": -1})).0, 403);
        let error = rule(&budget(&json!({"disruptionsAllowed": 0})), &pod(true), now()).unwrap_err();
        assert_eq!(error.message, REFUSED);
    }

    #[test]
    fn unhealthy_pods_may_be_evicted_by_policy() {
        let full = budget(&json!({"currentHealthy": 2, "disruptionsAllowed": 0}));
        assert_eq!(rule(&full, &pod(false), now()), Ok(EvictionDecision::Allowed));
        let short = budget(&json!({"currentHealthy": 1, "disruptionsAllowed": 0}));
        assert!(rule(&short, &pod(false), now()).is_err());
        let mut always = short;
        always["spec"]["unhealthyPodEvictionPolicy"] = "AlwaysAllow".into();
        assert_eq!(rule(&always, &pod(false), now()), Ok(EvictionDecision::Allowed));
    }

    #[test]
    fn budgets_cover_pods_by_selector() {
        assert!(guards(&budget(&json!({})), &pod(true)));
        let of = |selector: Value| json!({"spec": {"selector": selector}});
        assert!(guards(&of(json!({})), &pod(true)), "an empty selector matches all pods");
        assert!(!guards(&of(Value::Null), &pod(true)), "without a selector, no pod matches");
        assert!(!is_exempt_from_budgets(&pod(true)));
        let pending = json!({"status": {"phase": "Pending"}});
        assert!(is_exempt_from_budgets(&pending) && may_change(&pending));
        let done = json!({"status": {"phase": "Failed"}});
        assert!(is_exempt_from_budgets(&done) && !may_change(&done));
        let going = json!({"metadata": {"deletionTimestamp": "2026-05-01T12:00:00Z"}, "status": {"phase": "Running"}});
        assert!(is_exempt_from_budgets(&going) && !may_change(&going));
    }

    #[test]
    fn unchanged_conditions_keep_their_transition_time() {
        let first = with_condition(json!({"disruptionsAllowed": 1, "observedGeneration": 2}), now());
        assert_eq!(first["conditions"][0]["observedGeneration"], 2);
        let later = "2026-05-01T13:00:00Z".parse().unwrap();
        assert_eq!(with_condition(first.clone(), later), first);
        let broken = failed(first, "lost", later);
        assert_eq!(broken["conditions"][0]["lastTransitionTime"], "2026-05-01T13:00:00Z");
        assert_eq!(broken["disruptionsAllowed"], 0);
        let pod = marked(&pod(true), now());
        assert_eq!(pod["status"]["conditions"][1]["reason"], "EvictionByEvictionAPI");
        assert_eq!(marked(&pod, later), pod);
    }
}
