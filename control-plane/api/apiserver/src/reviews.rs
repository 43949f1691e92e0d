//! Authentication and authorization reviews, which are answered without being stored.

use crate::gate::Handlers;
use serde_json::{Map, Value, json};
use skep_auth::authn::Authn;
use skep_auth::authz::rbac::Access;
use skep_auth::authz::{Opinion, Rbac};
use skep_macros::dyn_async;
use skep_object::json::text;
use skep_object::{FieldSelector, LabelSelector, Status};
use skep_registry::action::{Action, ActionRequest};
use skep_registry::registry::meta;
use skep_registry::request::{UserInfo, user_value};
use std::collections::BTreeMap;
use std::sync::Arc;

const AUTHENTICATION: &str = "authentication.k8s.io";
const AUTHORIZATION: &str = "authorization.k8s.io";

/// Registers all reviews.
pub fn register(handlers: &mut Handlers, authn: &Arc<Authn>, rbac: &Arc<Rbac>) {
    let review = |kind| Arc::new(Review { kind, authn: authn.clone(), rbac: rbac.clone() });
    for (group, resource, kind) in [
        (AUTHENTICATION, "tokenreviews", ReviewKind::Token),
        (AUTHENTICATION, "selfsubjectreviews", ReviewKind::SelfSubject),
        (AUTHORIZATION, "subjectaccessreviews", ReviewKind::Access),
        (AUTHORIZATION, "localsubjectaccessreviews", ReviewKind::LocalAccess),
        (AUTHORIZATION, "selfsubjectaccessreviews", ReviewKind::SelfAccess),
        (AUTHORIZATION, "selfsubjectrulesreviews", ReviewKind::SelfRules),
    ] {
        handlers.action(group, resource, "", review(kind));
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ReviewKind {
    Token,
    SelfSubject,
    Access,
    LocalAccess,
    SelfAccess,
    SelfRules,
}

struct Review {
    kind: ReviewKind,
    authn: Arc<Authn>,
    rbac: Arc<Rbac>,
}

#[dyn_async]
impl Action for Review {
    async fn perform(&self, request: ActionRequest<'_>) -> Result<Value, Status> {
        let mut body = request.body;
        // Whoever may review access in the namespace of the path may not do so in others. Other reviews have no namespace.
        let namespace = if self.kind == ReviewKind::LocalAccess { &*request.info.namespace } else { "" };
        meta::check_namespace(&mut body, namespace)?;
        let status = match self.kind {
            ReviewKind::Token => self.token(&body).await?,
            ReviewKind::SelfSubject => {
                let now = skep_object::time::rfc3339(jiff::Timestamp::now());
                body["metadata"] = json!({"creationTimestamp": now});
                json!({"userInfo": user_value(request.user)})
            }
            ReviewKind::SelfRules => {
                let namespace = text(&body, "/spec/namespace");
                if namespace.is_empty() {
                    return Err(Status::bad_request("no namespace on request"));
                }
                let rules = self.rules(request.user, namespace);
                (body["metadata"], body["spec"]) = (json!({}), json!({}));
                rules
            }
            ReviewKind::SelfAccess | ReviewKind::Access | ReviewKind::LocalAccess => {
                let errors = request.resource.strategy.validate(&body);
                if !errors.is_empty() {
                    return Err(Status::invalid(&request.resource.gvk, "", &errors));
                }
                match self.kind {
                    ReviewKind::SelfAccess => self.access(&body, request.user).await?,
                    _ => self.access(&body, &reviewed_user(&body)).await?,
                }
            }
        };
        body["status"] = status;
        Ok(body)
    }
}

impl Review {
    async fn token(&self, body: &Value) -> Result<Value, Status> {
        let token = text(body, "/spec/token");
        if token.is_empty() {
            return Err(Status::bad_request("token is required for TokenReview in authentication"));
        }
        let mut audiences = strings(body, "/spec/audiences");
        let requested = !audiences.is_empty();
        if !requested {
            audiences = self.authn.audiences();
        }
        Ok(match self.authn.token_user(token, &audiences).await {
            Ok((user, valid_audiences)) => {
                json!({"authenticated": true, "user": user_value(&user), "audiences": valid_audiences})
            }
            Err(why) => json!({"user": {}, "error": format!("[invalid bearer token, {why}]")}),
        })
    }

    async fn access(&self, body: &Value, user: &UserInfo) -> Result<Value, Status> {
        let (fields, labels) = (field_selector(body), label_selector(body));
        let attributes = attributes(body, &fields, &labels).ok_or_else(|| {
            Status::bad_request("spec contains neither resourceAttributes nor nonResourceAttributes")
        })?;
        let verdict =
            self.rbac.verdict(user, &attributes, text(body, "/spec/resourceAttributes/version")).await;
        let mut status = json!({"allowed": verdict.opinion == Opinion::Allow});
        if verdict.opinion == Opinion::Deny {
            status["denied"] = true.into();
        }
        let errors: Vec<String> = Some(verdict.error)
            .filter(|why| !why.is_empty())
            .into_iter()
            .chain(ignored_selectors(body))
            .collect();
        for (field, why) in [("reason", verdict.reason), ("evaluationError", errors.join("; "))] {
            if !why.is_empty() {
                status[field] = why.into();
            }
        }
        Ok(status)
    }

    fn rules(&self, user: &UserInfo, namespace: &str) -> Value {
        let (rules, errors) = self.rbac.listed_rules(user, namespace);
        let list = |texts: &[Box<str>]| -> Value { texts.iter().map(|t| Value::from(&**t)).collect() };
        let (mut resource, mut path) = (Vec::new(), Vec::new());
        for rule in rules {
            let mut out = Map::new();
            out.insert("verbs".into(), list(&rule.verbs));
            if rule.resources.is_empty() {
                out.insert("nonResourceURLs".into(), list(&rule.non_resource_urls));
                path.push(Value::Object(out));
                continue;
            }
            out.insert("apiGroups".into(), list(&rule.api_groups));
            out.insert("resources".into(), list(&rule.resources));
            if !rule.resource_names.is_empty() {
                out.insert("resourceNames".into(), list(&rule.resource_names));
            }
            resource.push(Value::Object(out));
        }
        let mut status =
            json!({"resourceRules": resource, "nonResourceRules": path, "incomplete": !errors.is_empty()});
        if !errors.is_empty() {
            status["evaluationError"] = errors.join(", ").into();
        }
        status
    }
}

fn strings(tree: &Value, pointer: &str) -> Vec<String> {
    let list = tree.pointer(pointer).and_then(Value::as_array);
    list.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// The field selector of an access review, as text. Requirements that a selector cannot express are ignored.
fn field_selector(body: &Value) -> String {
    let selector = body.pointer("/spec/resourceAttributes/fieldSelector").unwrap_or(&Value::Null);
    let raw = text(selector, "/rawSelector");
    if !raw.is_empty() {
        return raw.to_owned();
    }
    let list = selector.get("requirements").and_then(Value::as_array).into_iter().flatten();
    let terms = list.filter_map(|requirement| {
        let values = requirement.get("values")?.as_array()?;
        let [Value::String(value)] = values.as_slice() else { return None };
        let value = value.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=");
        let sign = match text(requirement, "/operator") {
            "In" => "=",
            "NotIn" => "!=",
            _ => return None,
        };
        Some(format!("{}{sign}{value}", text(requirement, "/key")))
    });
    terms.collect::<Vec<_>>().join(",")
}

/// The label selector of an access review, as text. Requirements with an unknown operator are ignored.
fn label_selector(body: &Value) -> String {
    let selector = body.pointer("/spec/resourceAttributes/labelSelector").unwrap_or(&Value::Null);
    let list = selector["requirements"].as_array().into_iter().flatten();
    let known: Vec<&Value> = list
        .filter(|it| matches!(text(it, "/operator"), "In" | "NotIn" | "Exists" | "DoesNotExist"))
        .collect();
    if known.is_empty() {
        return text(selector, "/rawSelector").to_owned();
    }
    skep_object::validation::selector::format(Some(&json!({ "matchExpressions": known })))
}

/// Says which selectors of an access review cannot be read, or only in part.
fn ignored_selectors(body: &Value) -> impl Iterator<Item = String> {
    ["fieldSelector", "labelSelector"].into_iter().filter_map(|name| {
        let selector = body.pointer("/spec/resourceAttributes")?.get(name)?;
        let (raw, of_labels) = (text(selector, "/rawSelector"), name == "labelSelector");
        let is_raw_valid =
            if of_labels { LabelSelector::parse(raw).is_ok() } else { FieldSelector::parse(raw).is_ok() };
        let requirements = selector["requirements"].as_array().map(Vec::as_slice).unwrap_or_default();
        let is_valid = |requirement: &&Value| match (text(requirement, "/operator"), of_labels) {
            ("In" | "NotIn", false) => {
                requirement["values"].as_array().is_some_and(|values| values.len() == 1)
            }
            ("In" | "NotIn" | "Exists" | "DoesNotExist", true) => true,
            _ => false,
        };
        let valid = requirements.iter().filter(is_valid).count();
        let part = if valid > 0 { " partially" } else { "" };
        (!is_raw_valid || valid < requirements.len())
            .then(|| format!("spec.resourceAttributes.{name}{part} ignored due to parse error"))
    })
}

/// The request attributes of an access review: a resource or a path. Validation ensures that there is exactly one.
fn attributes<'a>(body: &'a Value, fields: &'a str, labels: &'a str) -> Option<Access<'a>> {
    let part = |key: &str| body.pointer(&format!("/spec/{key}")).filter(|v| v.is_object());
    if let Some(r) = part("resourceAttributes") {
        return Some(Access::Resource {
            verb: text(r, "/verb"),
            group: text(r, "/group"),
            resource: text(r, "/resource"),
            subresource: text(r, "/subresource"),
            namespace: text(r, "/namespace"),
            name: text(r, "/name"),
            fields,
            labels,
        });
    }
    part("nonResourceAttributes").map(|p| Access::Path { verb: text(p, "/verb"), path: text(p, "/path") })
}

/// The user of an access review.
fn reviewed_user(body: &Value) -> UserInfo {
    let (name, groups) = (text(body, "/spec/user"), strings(body, "/spec/groups"));
    let extra: BTreeMap<String, Vec<String>> = body
        .pointer("/spec/extra")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .map(|(key, _)| {
            (
                key.clone(),
                strings(body, &format!("/spec/extra/{}", key.replace('~', "~0").replace('/', "~1"))),
            )
        })
        .collect();
    UserInfo { name: name.to_owned(), uid: text(body, "/spec/uid").to_owned(), groups, extra }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn review_attributes_are_a_resource_or_a_path() {
        let resource =
            json!({"spec": {"resourceAttributes": {"verb": "get", "resource": "pods", "namespace": "d"}}});
        let want = Access::Resource {
            verb: "get",
            group: "",
            resource: "pods",
            subresource: "",
            namespace: "d",
            name: "",
            fields: "",
            labels: "",
        };
        assert_eq!(attributes(&resource, "", "").unwrap(), want);
        let path = json!({"spec": {"nonResourceAttributes": {"verb": "get", "path": "/metrics"}}});
        assert_eq!(attributes(&path, "", "").unwrap(), Access::Path { verb: "get", path: "/metrics" });
        assert_eq!(attributes(&json!({"spec": {}}), "", ""), None);
    }

    #[test]
    fn label_selector_of_a_review_is_given_as_text_or_as_requirements() {
        let read = |selector: Value| {
            label_selector(&json!({"spec": {"resourceAttributes": {"labelSelector": selector}}}))
        };
        assert_eq!(read(json!({"rawSelector": "team=red"})), "team=red");
        let requirements = json!([{"key": "team", "operator": "In", "values": ["red"]}, {"key": "size", "operator": "Near"}]);
        assert_eq!(read(json!({ "requirements": requirements })), "team in (red)");
        assert_eq!(read(Value::Null), "");
    }

    #[test]
    fn review_user_has_groups_and_extra_fields() {
        let user = reviewed_user(&json!({"spec": {"groups": ["g"], "extra": {"a/b": ["x"]}}}));
        assert_eq!((user.groups, user.extra["a/b"].clone()), (vec!["g".to_owned()], vec!["x".to_owned()]));
    }
}
