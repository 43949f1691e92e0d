//! Who may refer to parameters. The messages of a policy can show its parameters to everyone whose requests it sees, so the authors
//! of policies and bindings must be able to read them.

use crate::text;
use crate::webhooks::configuration::GROUP;
use serde_json::Value;
use skep_api::ResourceTable;
use skep_auth::authz::Rbac;
use skep_auth::authz::rbac::Access;
use skep_object::{FieldError, GroupVersion, GroupVersionKind, Object, Status};
use skep_registry::hooks::WriteRequest;
use skep_registry::request::UserInfo;
use std::sync::Arc;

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
    let Some(reference) = part(new, field) else { return Ok(()) };
    let policy_name = text(new, "/spec/policyName");
    let is_unchanged =
        |old: &Value| part(old, field) == Some(reference) && text(old, "/spec/policyName") == policy_name;
    if old.is_some_and(|old| is_unchanged(&old.value())) {
        return Ok(());
    }
    let decided = if policies.is_empty() {
        check_kind(reference, request.user, table, rbac)
    } else {
        let policy = find(policies, policy_name)?.map(|policy| policy.value());
        check_reference(reference, (policy_name, policy.as_ref()), request.user, table, rbac)
    };
    decided.map_err(|why| {
        let error = FieldError::forbidden(format!("spec.{field}").as_str(), why);
        Status::invalid(&row.gvk, request.name, &[error])
    })
}

/// A field of `spec`, unless it is null.
fn part<'a>(tree: &'a Value, field: &str) -> Option<&'a Value> {
    tree.get("spec")?.get(field).filter(|part| !part.is_null())
}

/// Group and resource of a `paramKind`; the resource is none if the kind is not served.
fn resource_of(kind: &Value, table: &ResourceTable) -> (String, Option<String>) {
    let GroupVersion { group, version } = GroupVersion::parse(text(kind, "/apiVersion"));
    let gvk = GroupVersionKind::new(group, version, text(kind, "/kind").to_owned());
    let resource = table.by_kind(&gvk).map(|row| row.plural.to_string());
    (gvk.group.to_string(), resource)
}

/// The author of a policy must be able to read all objects of the kind.
fn check_kind(kind: &Value, user: &UserInfo, table: &ResourceTable, rbac: &Rbac) -> Result<(), String> {
    let (group, resource) = resource_of(kind, table);
    let resource = resource.as_deref().unwrap_or("*");
    if reads(rbac, user, "get", (group.as_str(), resource), ("*", "*")) {
        return Ok(());
    }
    let (kind, version) = (text(kind, "/kind"), text(kind, "/apiVersion"));
    let user = printed(user);
    Err(format!(
        "user {user} must have \"get\" permission on all objects of the referenced paramKind (kind={kind}, apiVersion={version})"
    ))
}

/// The author of a binding must be able to read the objects that it refers to. As long as their resource is unknown, that must be
/// possible for all resources.
fn check_reference(
    reference: &Value,
    (policy_name, policy): (&str, Option<&Value>),
    user: &UserInfo,
    table: &ResourceTable,
    rbac: &Rbac,
) -> Result<(), String> {
    let (name, namespace) = (text(reference, "/name"), text(reference, "/namespace"));
    let verb = if name.is_empty() { "list" } else { "get" };
    let kind = policy.and_then(|policy| part(policy, "paramKind"));
    let (group, resource) = match kind {
        Some(kind) => resource_of(kind, table),
        None => ("*".to_owned(), None),
    };
    let readable = (group.as_str(), resource.as_deref().unwrap_or("*"));
    if reads(rbac, user, verb, readable, (namespace, name)) {
        return Ok(());
    }
    let user = printed(user);
    let unknown = match (policy, kind) {
        (None, _) => format!("get policy {policy_name}"),
        (Some(_), Some(kind)) if resource.is_none() => {
            format!("resolve paramKind &{{{} {}}}", text(kind, "/apiVersion"), text(kind, "/kind"))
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

fn reads(
    rbac: &Rbac,
    user: &UserInfo,
    verb: &str,
    (group, resource): (&str, &str),
    (namespace, name): (&str, &str),
) -> bool {
    let access =
        Access::Resource { verb, group, resource, subresource: "", namespace, name, fields: "", labels: "" };
    rbac.decide(user, &access).is_ok()
}

/// A user as upstream's messages show it: name, id, groups and extra fields.
fn printed(user: &UserInfo) -> String {
    let extra: Vec<String> =
        user.extra.iter().map(|(key, values)| format!("{key}:[{}]", values.join(" "))).collect();
    format!("&{{{} {} [{}] map[{}]}}", user.name, user.uid, user.groups.join(" "), extra.join(" "))
}
