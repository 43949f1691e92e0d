//! Authorization webhook: asks another service about requests, by SubjectAccessReviews.

use super::chain::{Inquiry, Opinion, Verdict};
use super::configuration::WebhookConfiguration;
use super::rbac::Access;
use crate::document::joined;
use crate::metrics::{Calls, digest};
use crate::recent::RecentAnswers;
use crate::reviewer::{CallResult, Reviewer};
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use skep_api::expressions::ResultType;
use skep_api::expressions::identity::{IdentityCompiler, IdentityExpression, Variable};
use skep_metrics::Numbers;
use skep_object::selector::{FieldRequirement, Requirement};
use skep_object::{FieldError, FieldSelector, LabelSelector, Path};
use skep_views::FromTree as _;
use skep_views::accounts::{Review, ReviewStatus};
use std::time::{Duration, Instant};

/// Maximum number of remembered answers.
const MAX_ANSWERS: usize = 8192;
/// Answers for requests with longer attributes, which users choose, are not remembered.
const MAX_ATTRIBUTES: usize = 10_000;

/// The label `type` of metrics.
const TYPE: &str = "Webhook";

/// The metrics of all webhooks.
pub(super) struct WebhookMetrics {
    /// All calls, with the labels `name` and `result`.
    pub(super) calls: Calls,
    /// Failed calls after which the next authorizer was asked.
    pub(super) ignored: Calls,
    /// Requests that a webhook has allowed or denied, also from the cache or by its failure policy.
    pub(super) decisions: Numbers<3>,
    /// Requests that its conditions have kept from a webhook.
    pub(super) exclusions: Numbers<2>,
    /// Requests for which a condition has failed.
    pub(super) condition_errors: Numbers<2>,
}

impl Default for WebhookMetrics {
    fn default() -> Self {
        const LABELS: &[&str] = &["name", "result"];
        WebhookMetrics {
            calls: Calls::new(LABELS),
            ignored: Calls::new(LABELS),
            decisions: Numbers::counter(
                "apiserver_authorization_decisions_total",
                ["decision", "name", "type"],
                "Final decisions of authorization webhooks.",
            ),
            exclusions: Numbers::counter(
                "apiserver_authorization_match_condition_exclusions_total",
                ["name", "type"],
                "Requests that did not meet the conditions of an authorization webhook.",
            ),
            condition_errors: Numbers::counter(
                "apiserver_authorization_match_condition_evaluation_errors_total",
                ["name", "type"],
                "Requests for which a condition of an authorization webhook failed.",
            ),
        }
    }
}

/// A webhook.
pub(super) struct Webhook {
    name: String,
    configuration: WebhookConfiguration,
    conditions: Vec<Box<dyn IdentityExpression>>,
    reviewer: Reviewer,
    answers: RecentAnswers<Verdict>,
}

impl Webhook {
    /// Compiles the conditions and reads the kubeconfig. `at` is the path of the authorizer.
    pub(super) fn open(
        name: &str,
        configuration: &WebhookConfiguration,
        compiler: &dyn IdentityCompiler,
        at: &Path,
    ) -> Result<Self, String> {
        let (mut conditions, mut errors) = (Vec::new(), Vec::new());
        for (index, text) in configuration.conditions.iter().enumerate() {
            match compiler.compile(text, Variable::Request, ResultType::Bool) {
                Ok(condition) => conditions.push(condition),
                Err(why) => {
                    let path = at.child("matchConditions").index(index).child("expression");
                    errors.push(FieldError::invalid(path, text.as_str().into(), why));
                }
            }
        }
        if !errors.is_empty() {
            return Err(joined(&errors));
        }
        let reviewer = Reviewer::open(&configuration.kubeconfig, configuration.timeout)
            .map_err(|why| format!("authorization webhook {name:?}: {why}"))?;
        Ok(Webhook {
            name: name.to_owned(),
            configuration: configuration.clone(),
            conditions,
            reviewer,
            answers: RecentAnswers::new(MAX_ANSWERS),
        })
    }

    /// The verdict on a request.
    pub(super) async fn decide(&self, inquiry: &Inquiry<'_>, metrics: &WebhookMetrics) -> Verdict {
        let verdict = self.ask(inquiry, metrics).await;
        match verdict.opinion {
            Opinion::Allow => metrics.decisions.add(["allowed", &self.name, TYPE], 1),
            Opinion::Deny => metrics.decisions.add(["denied", &self.name, TYPE], 1),
            Opinion::None => {}
        }
        verdict
    }

    async fn ask(&self, inquiry: &Inquiry<'_>, metrics: &WebhookMetrics) -> Verdict {
        let spec = spec(inquiry);
        match self.matches(&spec) {
            Ok(true) => {}
            Ok(false) => {
                metrics.exclusions.add([&self.name, TYPE], 1);
                return Verdict::default();
            }
            Err(error) => {
                metrics.condition_errors.add([&self.name, TYPE], 1);
                tracing::warn!(
                    webhook = self.name,
                    error,
                    "match condition of an authorization webhook failed"
                );
                return self.failure();
            }
        }
        let key = digest(spec.to_string().as_bytes());
        if let Some(known) = self.answers.get(&key, Instant::now()) {
            return known;
        }
        let attributes = spec.get("resourceAttributes").or_else(|| spec.get("nonResourceAttributes"));
        let size = attributes.map_or(0, |attributes| attributes.to_string().len());
        let last = Mutex::new(CallResult::Error);
        let observe = |result: CallResult, took: Duration| {
            metrics.calls.observe(&[self.name.as_str(), result.label()], took);
            *last.lock() = result;
        };
        let answered = self.reviewer.review(&review(&self.configuration.version, spec), observe).await;
        let verdict = match answered {
            Ok(answer) => read(&answer, &self.name),
            Err(error) => {
                tracing::error!(webhook = self.name, error, "authorization webhook failed");
                if self.configuration.failure_policy != "Deny" {
                    let last = *last.lock();
                    metrics.ignored.observe(&[self.name.as_str(), last.label()], Duration::ZERO);
                }
                return self.failure();
            }
        };
        if size < MAX_ATTRIBUTES {
            let time = if verdict.opinion == Opinion::Allow {
                self.configuration.authorized_ttl
            } else {
                self.configuration.unauthorized_ttl
            };
            self.answers.put(key, verdict.clone(), Instant::now(), time);
        }
        verdict
    }

    /// Whether all conditions hold. If one is false, errors of others do not matter.
    fn matches(&self, spec: &Value) -> Result<bool, String> {
        if self.conditions.is_empty() {
            return Ok(true);
        }
        let (request, mut failure) = (condition_input(spec), None);
        for (condition, text) in self.conditions.iter().zip(&self.configuration.conditions) {
            match condition.evaluate(&request) {
                Ok(Value::Bool(true)) => {}
                Ok(_) => return Ok(false),
                Err(why) => {
                    let why = format!("cel evaluation error: expression '{text}' resulted in error: {why}");
                    failure.get_or_insert(why);
                }
            }
        }
        failure.map_or(Ok(true), Err)
    }

    /// The verdict if the webhook cannot be asked. The cause is in the log only, since users see the verdict.
    fn failure(&self) -> Verdict {
        let denies = self.configuration.failure_policy == "Deny";
        Verdict {
            opinion: if denies { Opinion::Deny } else { Opinion::None },
            reason: String::new(),
            error: format!("authorization webhook {:?} failed; see the server's log", self.name),
        }
    }
}

/// The `spec` of a SubjectAccessReview in version v1.
fn spec(inquiry: &Inquiry<'_>) -> Value {
    let user = inquiry.user;
    let mut spec = json!({"user": user.name, "groups": user.groups});
    if !user.uid.is_empty() {
        spec["uid"] = user.uid.as_str().into();
    }
    if !user.extra.is_empty() {
        spec["extra"] = json!(user.extra);
    }
    match inquiry.access {
        Access::Path { verb, path } => spec["nonResourceAttributes"] = json!({"path": path, "verb": verb}),
        Access::Resource { verb, group, resource, subresource, namespace, name, fields, labels } => {
            let mut attributes = Map::new();
            for (key, value) in [
                ("namespace", namespace),
                ("verb", verb),
                ("group", group),
                ("version", inquiry.version),
                ("resource", resource),
                ("subresource", subresource),
                ("name", name),
            ] {
                if !value.is_empty() {
                    attributes.insert(key.to_owned(), value.into());
                }
            }
            for (key, mut requirements) in
                [("fieldSelector", of_fields(fields)), ("labelSelector", of_labels(labels))]
            {
                if !requirements.is_empty() {
                    requirements.sort_by_cached_key(Value::to_string);
                    attributes.insert(key.to_owned(), json!({ "requirements": requirements }));
                }
            }
            spec["resourceAttributes"] = attributes.into();
        }
    }
    spec
}

/// The requirements of a field selector; none if it is invalid.
fn of_fields(selector: &str) -> Vec<Value> {
    let requirement = |it: FieldRequirement| json!({"key": it.path, "operator": if it.negate { "NotIn" } else { "In" }, "values": [it.value]});
    FieldSelector::parse(selector).unwrap_or_default().0.into_iter().map(requirement).collect()
}

/// The requirements of a label selector. A review cannot express comparisons; without them, it asks for more than the request does.
fn of_labels(selector: &str) -> Vec<Value> {
    let with_values = |key: String, operator: &str, mut values: Vec<String>| {
        values.sort_unstable();
        Some(json!({"key": key, "operator": operator, "values": values}))
    };
    let requirement = |it: Requirement| match it {
        Requirement::In(key, values) => with_values(key, "In", values),
        Requirement::NotIn(key, values) => with_values(key, "NotIn", values),
        Requirement::Exists(key) => Some(json!({"key": key, "operator": "Exists"})),
        Requirement::DoesNotExist(key) => Some(json!({"key": key, "operator": "DoesNotExist"})),
        Requirement::GreaterThan(..) | Requirement::LessThan(..) => None,
    };
    LabelSelector::parse(selector).unwrap_or_default().0.into_iter().filter_map(requirement).collect()
}

/// The value of `request` in conditions: the spec with all texts, also empty ones.
fn condition_input(spec: &Value) -> Value {
    let mut request = json!({"user": "", "uid": "", "groups": [], "extra": {}});
    if spec.get("resourceAttributes").is_some() {
        request["resourceAttributes"] = json!({
            "namespace": "", "verb": "", "group": "", "version": "", "resource": "", "subresource": "", "name": "",
        });
    }
    for (key, value) in spec.as_object().into_iter().flatten() {
        match (&mut request[key.as_str()], value) {
            (Value::Object(all), Value::Object(set)) => {
                all.extend(set.iter().map(|(key, value)| (key.clone(), value.clone())));
            }
            (field, value) => *field = value.clone(),
        }
    }
    request
}

/// The review to send.
fn review(version: &str, mut spec: Value) -> Value {
    if version == "v1beta1"
        && let Some(fields) = spec.as_object_mut()
        && let Some(groups) = fields.remove("groups")
    {
        fields.insert("group".to_owned(), groups);
    }
    json!({
        "apiVersion": format!("authorization.k8s.io/{version}"), "kind": "SubjectAccessReview", "metadata": {}, "spec": spec,
        "status": {"allowed": false},
    })
}

/// Reads the answer of a webhook.
fn read(answer: &Value, name: &str) -> Verdict {
    let ReviewStatus { allowed, denied, reason, .. } = Review::from_tree(answer).status;
    let (opinion, error) = match (allowed, denied) {
        (true, true) => {
            let why = format!("authorization webhook {name:?} returned both allow and deny response");
            (Opinion::Deny, why)
        }
        (false, true) => (Opinion::Deny, String::new()),
        (true, false) => (Opinion::Allow, String::new()),
        (false, false) => (Opinion::None, String::new()),
    };
    Verdict { opinion, reason, error }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_registry::request::UserInfo;

    #[test]
    fn review_has_the_attributes_of_the_request() {
        let mut user = UserInfo::new("ann", &["a"]);
        user.extra.insert("k".into(), vec!["v".into()]);
        let access = Access::Resource {
            verb: "list",
            group: "",
            resource: "pods",
            subresource: "",
            namespace: "d",
            name: "",
            fields: "spec.nodeName=n1,status.phase!=Failed",
            labels: "team in (red,blue),size>3,!old",
        };
        let spec = spec(&Inquiry { user: &user, access, version: "v1" });
        let requirements = json!([
            {"key": "spec.nodeName", "operator": "In", "values": ["n1"]},
            {"key": "status.phase", "operator": "NotIn", "values": ["Failed"]},
        ]);
        let labels = json!([
            {"key": "old", "operator": "DoesNotExist"},
            {"key": "team", "operator": "In", "values": ["blue", "red"]},
        ]);
        let attributes = json!({"namespace": "d", "verb": "list", "version": "v1", "resource": "pods",
            "fieldSelector": {"requirements": requirements}, "labelSelector": {"requirements": labels}});
        let groups = json!(["a", "system:authenticated"]);
        let wanted =
            json!({"user": "ann", "groups": groups, "extra": {"k": ["v"]}, "resourceAttributes": attributes});
        assert_eq!(spec, wanted);
        assert_eq!(condition_input(&spec)["resourceAttributes"]["name"], "");
        assert_eq!(condition_input(&spec)["uid"], "");
        let old = review("v1beta1", spec);
        assert_eq!(
            (&old["apiVersion"], &old["spec"]["group"]),
            (&json!("authorization.k8s.io/v1beta1"), &groups)
        );
    }

    #[test]
    fn denial_outweighs_approval() {
        let opinion = |status: Value| read(&json!({ "status": status }), "hook").opinion;
        assert_eq!(opinion(json!({"allowed": true})), Opinion::Allow);
        assert_eq!(opinion(json!({"denied": true})), Opinion::Deny);
        assert_eq!(opinion(json!({"allowed": true, "denied": true})), Opinion::Deny);
        assert_eq!(opinion(json!({"allowed": false})), Opinion::None);
        assert_eq!(opinion(Value::Null), Opinion::None);
    }
}
