//! Authentication and authorization reviews, which are answered without being stored.

use crate::gate::Handlers;
use serde::Serialize;
use serde_json::{Value, json};
use skep_auth::authn::Authn;
use skep_auth::authz::rbac::Access;
use skep_auth::authz::{Opinion, Rbac};
use skep_macros::dyn_async;
use skep_object::{FieldSelector, LabelSelector, Status};
use skep_registry::action::{Action, ActionRequest};
use skep_registry::registry::meta;
use skep_registry::request::{UserInfo, user_value};
use skep_views::{FromTree as _, Text, views};
use std::sync::Arc;

const AUTHENTICATION: &str = "authentication.k8s.io";
const AUTHORIZATION: &str = "authorization.k8s.io";

views! {
    struct Body {
        spec: Spec = "spec",
    }

    /// The fields of all kinds of reviews.
    struct Spec {
        token: Text = "token",
        audiences: Box<[String]> = "audiences",
        namespace: Text = "namespace",
        user: String = "user",
        uid: String = "uid",
        groups: Box<[String]> = "groups",
        /// A tree, since a key counts even if it has no list.
        extra: Value = "extra",
        resource: Option<ResourceAttributes> = "resourceAttributes",
        path: Option<PathAttributes> = "nonResourceAttributes",
    }

    struct ResourceAttributes {
        verb: Text = "verb",
        group: Text = "group",
        version: Text = "version",
        resource: Text = "resource",
        subresource: Text = "subresource",
        namespace: Text = "namespace",
        name: Text = "name",
        fields: Selector = "fieldSelector",
        labels: Selector = "labelSelector",
    }

    struct PathAttributes {
        verb: Text = "verb",
        path: Text = "path",
    }

    struct Selector {
        raw: Text = "rawSelector",
        requirements: Box<[Requirement]> = "requirements",
    }

    #[derive(Serialize)]
    struct Requirement {
        key: Text = "key",
        operator: Text = "operator",
        values: Box<[Text]> = "values",
    }
}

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
        let spec = Body::from_tree(&body).spec;
        let status = match self.kind {
            ReviewKind::Token => self.token(spec).await?,
            ReviewKind::SelfSubject => {
                let now = skep_object::time::rfc3339(jiff::Timestamp::now());
                body["metadata"] = json!({"creationTimestamp": now});
                json!({"userInfo": user_value(request.user)})
            }
            ReviewKind::SelfRules => {
                if spec.namespace.is_empty() {
                    return Err(Status::bad_request("no namespace on request"));
                }
                let rules = self.rules(request.user, &spec.namespace);
                (body["metadata"], body["spec"]) = (json!({}), json!({}));
                rules
            }
            ReviewKind::SelfAccess | ReviewKind::Access | ReviewKind::LocalAccess => {
                let errors = request.resource.strategy.validate(&body);
                if !errors.is_empty() {
                    return Err(Status::invalid(&request.resource.gvk, "", &errors));
                }
                match self.kind {
                    ReviewKind::SelfAccess => self.access(&spec, request.user).await?,
                    _ => self.access(&spec, &reviewed_user(&spec)).await?,
                }
            }
        };
        body["status"] = status;
        Ok(body)
    }
}

impl Review {
    async fn token(&self, spec: Spec) -> Result<Value, Status> {
        if spec.token.is_empty() {
            return Err(Status::bad_request("token is required for TokenReview in authentication"));
        }
        let audiences =
            if spec.audiences.is_empty() { self.authn.audiences() } else { spec.audiences.into() };
        Ok(match self.authn.token_user(&spec.token, &audiences).await {
            Ok((user, valid_audiences)) => {
                json!({"authenticated": true, "user": user_value(&user), "audiences": valid_audiences})
            }
            Err(why) => json!({"user": {}, "error": format!("[invalid bearer token, {why}]")}),
        })
    }

    async fn access(&self, spec: &Spec, user: &UserInfo) -> Result<Value, Status> {
        let none = ResourceAttributes::default();
        let resource = spec.resource.as_ref().unwrap_or(&none);
        let (fields, labels) = (field_selector(&resource.fields), label_selector(&resource.labels));
        let attributes = attributes(spec, &fields, &labels).ok_or_else(|| {
            Status::bad_request("spec contains neither resourceAttributes nor nonResourceAttributes")
        })?;
        let verdict = self.rbac.verdict(user, &attributes, &resource.version).await;
        let mut status = json!({"allowed": verdict.opinion == Opinion::Allow});
        if verdict.opinion == Opinion::Deny {
            status["denied"] = true.into();
        }
        let errors: Vec<String> = Some(verdict.error)
            .filter(|why| !why.is_empty())
            .into_iter()
            .chain(ignored_selectors(resource))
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
        let (mut resource, mut path) = (Vec::new(), Vec::new());
        for rule in rules {
            if rule.resources.is_empty() {
                path.push(json!({"verbs": rule.verbs, "nonResourceURLs": rule.non_resource_urls}));
                continue;
            }
            let mut out =
                json!({"verbs": rule.verbs, "apiGroups": rule.api_groups, "resources": rule.resources});
            if !rule.resource_names.is_empty() {
                out["resourceNames"] = json!(rule.resource_names);
            }
            resource.push(out);
        }
        let mut status =
            json!({"resourceRules": resource, "nonResourceRules": path, "incomplete": !errors.is_empty()});
        if !errors.is_empty() {
            status["evaluationError"] = errors.join(", ").into();
        }
        status
    }
}

impl Requirement {
    /// Its text in a field selector; none if that cannot express it.
    fn field_term(&self) -> Option<String> {
        let (sign, value) = match (&*self.operator, &*self.values) {
            ("In", [value]) => ("=", value),
            ("NotIn", [value]) => ("!=", value),
            _ => return None,
        };
        let value = value.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=");
        Some(format!("{}{sign}{value}", self.key))
    }

    fn fits_labels(&self) -> bool {
        matches!(&*self.operator, "In" | "NotIn" | "Exists" | "DoesNotExist")
    }
}

/// The field selector of an access review, as text. Requirements that a selector cannot express are ignored.
fn field_selector(selector: &Selector) -> String {
    if !selector.raw.is_empty() {
        return selector.raw.to_string();
    }
    selector.requirements.iter().filter_map(Requirement::field_term).collect::<Vec<_>>().join(",")
}

/// The label selector of an access review, as text. Requirements with an unknown operator are ignored.
fn label_selector(selector: &Selector) -> String {
    let known: Vec<_> = selector.requirements.iter().filter(|it| it.fits_labels()).collect();
    if known.is_empty() {
        return selector.raw.to_string();
    }
    skep_object::validation::selector::format(Some(&json!({ "matchExpressions": known })))
}

/// Says which selectors of an access review cannot be read, or only in part.
fn ignored_selectors(ResourceAttributes { fields, labels, .. }: &ResourceAttributes) -> Vec<String> {
    let ignored =
        |name: &str, selector: &Selector, is_raw_valid: bool, is_valid: fn(&Requirement) -> bool| {
            let valid = selector.requirements.iter().filter(|it| is_valid(it)).count();
            let part = if valid > 0 { " partially" } else { "" };
            (!is_raw_valid || valid < selector.requirements.len())
                .then(|| format!("spec.resourceAttributes.{name}{part} ignored due to parse error"))
        };
    let of_fields = ignored("fieldSelector", fields, FieldSelector::parse(&fields.raw).is_ok(), |it| {
        it.field_term().is_some()
    });
    let of_labels =
        ignored("labelSelector", labels, LabelSelector::parse(&labels.raw).is_ok(), Requirement::fits_labels);
    of_fields.into_iter().chain(of_labels).collect()
}

/// The request attributes of an access review: a resource or a path. Validation ensures that there is exactly one.
fn attributes<'a>(spec: &'a Spec, fields: &'a str, labels: &'a str) -> Option<Access<'a>> {
    if let Some(ResourceAttributes { verb, group, resource, subresource, namespace, name, .. }) =
        &spec.resource
    {
        return Some(Access::Resource {
            verb,
            group,
            resource,
            subresource,
            namespace,
            name,
            fields,
            labels,
        });
    }
    spec.path.as_ref().map(|PathAttributes { verb, path }| Access::Path { verb, path })
}

/// The user of an access review.
fn reviewed_user(spec: &Spec) -> UserInfo {
    let extra = spec.extra.as_object().into_iter().flatten();
    let extra = extra.map(|(key, values)| (key.clone(), Box::<[String]>::from_tree(values).into())).collect();
    UserInfo { name: spec.user.clone(), uid: spec.uid.clone(), groups: spec.groups.to_vec(), extra }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(body: &Value) -> Spec {
        Body::from_tree(body).spec
    }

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
        assert_eq!(attributes(&spec(&resource), "", "").unwrap(), want);
        let path = json!({"spec": {"nonResourceAttributes": {"verb": "get", "path": "/metrics"}}});
        assert_eq!(attributes(&spec(&path), "", "").unwrap(), Access::Path { verb: "get", path: "/metrics" });
        assert_eq!(attributes(&spec(&json!({"spec": {}})), "", ""), None);
    }

    #[test]
    fn label_selector_of_a_review_is_given_as_text_or_as_requirements() {
        let read = |selector: Value| {
            let body = json!({"spec": {"resourceAttributes": {"labelSelector": selector}}});
            label_selector(&spec(&body).resource.unwrap().labels)
        };
        assert_eq!(read(json!({"rawSelector": "team=red"})), "team=red");
        let requirements = json!([{"key": "team", "operator": "In", "values": ["red"]}, {"key": "size", "operator": "Near"}]);
        assert_eq!(read(json!({ "requirements": requirements })), "team in (red)");
        assert_eq!(read(Value::Null), "");
    }

    #[test]
    fn review_user_has_groups_and_extra_fields() {
        let user = reviewed_user(&spec(&json!({"spec": {"groups": ["g"], "extra": {"a/b": ["x"]}}})));
        assert_eq!((user.groups, user.extra["a/b"].clone()), (vec!["g".to_owned()], vec!["x".to_owned()]));
    }
}
