//! Privilege escalation prevention: a user may only grant permissions that they hold. Exceptions: the verb `escalate` on
//! roles, and the verb `bind` on the role of a binding. Either can be limited to names of roles.

use super::{access, forbidden};
use serde_json::Value;
use skep_auth::authz::defaults::GROUP;
use skep_auth::authz::rbac::Rule;
use skep_auth::authz::{Rbac, escalate};
use skep_object::{Object, Status};
use skep_registry::hooks::{Operation, WriteRequest};
use skep_views::{FromTree as _, Present, Reference, views};

const NOT_CLUSTER_ADMIN: &str = "must have cluster-admin privileges to use the aggregationRule";

views! {
    struct Role {
        selectors: Box<[Present]> = "aggregationRule" / "clusterRoleSelectors",
    }

    struct Binding {
        role: Reference = "roleRef",
    }
}

/// Rejects a role or binding that grants more than its author holds.
pub(crate) fn check(
    request: &WriteRequest<'_>,
    new: &Value,
    old: Option<&Object>,
    rbac: &Rbac,
) -> Result<(), Status> {
    let plural = &*request.resource.plural;
    let is_role = matches!(plural, "roles" | "clusterroles");
    let is_binding = matches!(plural, "rolebindings" | "clusterrolebindings");
    if request.resource.gvk.group != GROUP
        || !(is_role || is_binding)
        || request.operation == Operation::Delete
        || request.user.in_group("system:masters")
    {
        return Ok(());
    }
    let old = old.map(|old| old.value());
    if old.as_ref().is_some_and(|old| differs_only_for_gc(new, old)) {
        return Ok(());
    }
    if is_binding { binding(request, new, rbac) } else { role(request, new, old.as_ref(), rbac) }
}

/// Whether two versions differ at most in fields that the garbage collector writes.
pub(crate) fn differs_only_for_gc(new: &Value, old: &Value) -> bool {
    let bare = |tree: &Value| {
        let mut tree = tree.clone();
        if let Some(metadata) = tree.get_mut("metadata").and_then(Value::as_object_mut) {
            for key in ["ownerReferences", "finalizers", "managedFields", "resourceVersion", "generation"] {
                metadata.remove(key);
            }
        }
        tree
    };
    bare(new) == bare(old)
}

fn is_allowed(request: &WriteRequest<'_>, rbac: &Rbac, verb: &str, resource: &str, name: &str) -> bool {
    let attributes = access(verb, [GROUP, resource, ""], [request.namespace, name]);
    rbac.decide(request.user, &attributes).is_ok()
}

/// Rejects rules that the user does not hold.
fn require_rules(request: &WriteRequest<'_>, rbac: &Rbac, requested: &[Rule]) -> Result<(), Status> {
    let (own, unresolved) = rbac.rules_for(request.user, request.namespace);
    let missing = escalate::missing(&own, requested);
    if missing.is_empty() {
        return Ok(());
    }
    let user = request.user;
    let groups: Vec<String> = user.groups.iter().map(|group| format!("{group:?}")).collect();
    let mut why = format!(
        "user {:?} (groups=[{}]) is attempting to grant RBAC permissions not currently held:\n{}",
        user.name,
        groups.join(" "),
        missing.join("\n")
    );
    match unresolved.as_slice() {
        [] => {}
        [one] => why.push_str(&format!("; resolution errors: {one}")),
        many => why.push_str(&format!("; resolution errors: [{}]", many.join(", "))),
    }
    Err(forbidden(request, why))
}

fn role(request: &WriteRequest<'_>, new: &Value, old: Option<&Value>, rbac: &Rbac) -> Result<(), Status> {
    if is_allowed(request, rbac, "escalate", &request.resource.plural, request.path_name) {
        return Ok(());
    }
    require_rules(request, rbac, &rules(new))?;
    let aggregates = |role: &Value| !Role::from_tree(role).selectors.is_empty();
    if aggregates(new) || old.is_some_and(aggregates) {
        require_rules(request, rbac, &Rule::everything())
            .map_err(|_| forbidden(request, NOT_CLUSTER_ADMIN))?;
    }
    Ok(())
}

/// The rules of a role; invalid ones are skipped here and rejected by validation.
fn rules(role: &Value) -> Vec<Rule> {
    let list = role.get("rules").and_then(Value::as_array).into_iter().flatten();
    list.filter_map(|rule| serde_json::from_value(rule.clone()).ok()).collect()
}

fn binding(request: &WriteRequest<'_>, new: &Value, rbac: &Rbac) -> Result<(), Status> {
    let role = Binding::from_tree(new).role;
    let (kind, name) = (&*role.kind, &*role.name);
    let (resource, namespace) = match kind {
        "ClusterRole" => ("clusterroles", ""),
        "Role" => ("roles", request.namespace),
        // Validation rejects other kinds.
        _ => return Ok(()),
    };
    if is_allowed(request, rbac, "bind", resource, name) {
        return Ok(());
    }
    // Kubernetes names the binding's resource here, not the role's.
    let rules = rbac
        .role(namespace, name)
        .ok_or_else(|| Status::not_found(&request.resource.group_resource(), name))?;
    require_rules(request, rbac, &rules)
}
