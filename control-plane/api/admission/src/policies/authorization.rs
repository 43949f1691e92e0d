//! Who may refer to parameters. The messages of a policy can show its parameters to everyone whose requests it sees, so the authors
//! of policies and bindings must be able to read them.

use super::configuration::{ParamKind, ParamSpec};
use crate::access;
use crate::webhooks::configuration::GROUP;
use serde_json::Value;
use skep_api::ResourceTable;
use skep_auth::authz::Rbac;
use skep_object::{FieldError, Object, Status};
use skep_registry::hooks::WriteRequest;
use skep_registry::request::UserInfo;
use skep_views::{FromTree as _, Text, View as _, views};
use std::sync::Arc;

views! {
    /// A policy or a binding.
    struct Referrer: View {
        spec: References = "spec",
    }

    struct References {
        /// Only for policies.
        kind: Option<ParamKind> = "paramKind",
        /// Only for bindings, like the name of the policy.
        params: Option<ParamSpec> = "paramRef",
        policy: Text = "policyName",
    }
}

/// Finds a policy by its resource and name.
type FindPolicy<'a> = dyn Fn(&str, &str) -> Result<Option<Arc<Object>>, Status> + 'a;

/// Rejects a policy or binding whose author may not read its parameters. References that do not change are not checked again.
pub(crate) fn check(
    request: &WriteRequest<'_>,
    new: &Value,
    old: Option<&Object>,
    table: &ResourceTable,
    rbac: &Rbac,
    find: &FindPolicy<'_>,
) -> Result<(), Status> {
    let row = request.resource;
    if row.gvk.group != GROUP || !request.subresource.is_empty() || request.user.in_group("system:masters") {
        return Ok(());
    }
    let (field, policies) = match &*row.plural {
        "mutatingadmissionpolicies" | "validatingadmissionpolicies" => ("paramKind", ""),
        "mutatingadmissionpolicybindings" => ("paramRef", "mutatingadmissionpolicies"),
        "validatingadmissionpolicybindings" => ("paramRef", "validatingadmissionpolicies"),
        _ => return Ok(()),
    };
    let new = Referrer::from_tree(new).spec;
    if old.is_some_and(|old| Referrer::decode(old).spec == new) {
        return Ok(());
    }
    let decided = match (&new.kind, &new.params) {
        (Some(kind), _) if policies.is_empty() => check_kind(kind, request.user, table, rbac),
        (_, Some(params)) if !policies.is_empty() => {
            let policy = find(policies, &new.policy)?.map(|policy| Referrer::decode(&policy).spec);
            check_reference(params, (&new.policy, policy.as_ref()), request.user, table, rbac)
        }
        _ => return Ok(()),
    };
    decided.map_err(|why| {
        let error = FieldError::forbidden(format!("spec.{field}").as_str(), why);
        Status::invalid(&row.gvk, request.name, &[error])
    })
}

/// Group and resource of a `paramKind`; the resource is none if the kind is not served.
fn resource_of(kind: &ParamKind, table: &ResourceTable) -> (String, Option<String>) {
    let gvk = kind.gvk();
    let resource = table.by_kind(&gvk).map(|row| row.plural.to_string());
    (gvk.group.to_string(), resource)
}

/// The author of a policy must be able to read all objects of the kind.
fn check_kind(kind: &ParamKind, user: &UserInfo, table: &ResourceTable, rbac: &Rbac) -> Result<(), String> {
    let (group, resource) = resource_of(kind, table);
    let resource = resource.as_deref().unwrap_or("*");
    if rbac.decide(user, &access("get", [&group, resource, ""], ["*", "*"])).is_ok() {
        return Ok(());
    }
    let (kind, version) = (&kind.kind, &kind.api_version);
    let user = printed(user);
    Err(format!(
        "user {user} must have \"get\" permission on all objects of the referenced paramKind (kind={kind}, apiVersion={version})"
    ))
}

/// The author of a binding must be able to read the objects that it refers to. As long as their resource is unknown, that must be
/// possible for all resources.
fn check_reference(
    reference: &ParamSpec,
    (policy_name, policy): (&str, Option<&References>),
    user: &UserInfo,
    table: &ResourceTable,
    rbac: &Rbac,
) -> Result<(), String> {
    let (name, namespace) = (&*reference.name, &*reference.namespace);
    let verb = if name.is_empty() { "list" } else { "get" };
    let kind = policy.and_then(|policy| policy.kind.as_ref());
    let (group, resource) = match kind {
        Some(kind) => resource_of(kind, table),
        None => ("*".to_owned(), None),
    };
    let readable = [&*group, resource.as_deref().unwrap_or("*"), ""];
    if rbac.decide(user, &access(verb, readable, [namespace, name])).is_ok() {
        return Ok(());
    }
    let user = printed(user);
    let unknown = match (policy, kind) {
        (None, _) => format!("get policy {policy_name}"),
        (Some(_), Some(kind)) if resource.is_none() => {
            format!("resolve paramKind &{{{} {}}}", kind.api_version, kind.kind)
        }
        _ => {
            let why = format!("does not have {verb:?} permission on the object referenced by paramRef");
            return Err(format!("user {user} {why}"));
        }
    };
    Err(format!(
        "unable to {unknown} to determine minimum required permissions and user {user} does not have {verb:?} permission for all \
         groups, versions and resources"
    ))
}

/// A user as upstream's messages show it: name, id, groups and extra fields.
fn printed(user: &UserInfo) -> String {
    let extra: Vec<String> =
        user.extra.iter().map(|(key, values)| format!("{key}:[{}]", values.join(" "))).collect();
    format!("&{{{} {} [{}] map[{}]}}", user.name, user.uid, user.groups.join(" "), extra.join(" "))
}
