//! Privilege escalation prevention: a user may only grant permissions that they hold. Exceptions: the verb `escalate` on
//! roles, and the verb `bind` on the role of a binding. Either can be limited to names of roles.

use super::{forbidden, text};
use crate::authz::defaults::GROUP;
use crate::authz::rbac::{Access, Rule};
use crate::authz::{Rbac, escalate};
use crate::hooks::{Operation, WriteRequest};
use serde_json::Value;
use skep_object::{GroupResource, Object, Status};

const NOT_CLUSTER_ADMIN: &str = "must have cluster-admin privileges to use the aggregationRule";

/// Rejects a role or binding that grants more than its author holds.
pub(super) fn check(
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
fn differs_only_for_gc(new: &Value, old: &Value) -> bool {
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
    let attributes = Access::Resource {
        verb,
        group: GROUP,
        resource,
        subresource: "",
        namespace: request.namespace,
        name,
        fields: "",
    };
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
    let aggregates = |role: &Value| {
        let selectors = role.pointer("/aggregationRule/clusterRoleSelectors").and_then(Value::as_array);
        selectors.is_some_and(|all| !all.is_empty())
    };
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
    let (kind, name) = (text(new, "/roleRef/kind"), text(new, "/roleRef/name"));
    let (resource, namespace) = match kind {
        "ClusterRole" => ("clusterroles", ""),
        "Role" => ("roles", request.namespace),
        // Validation rejects other kinds.
        _ => return Ok(()),
    };
    if is_allowed(request, rbac, "bind", resource, name) {
        return Ok(());
    }
    let rules = rbac
        .role(namespace, name)
        .ok_or_else(|| Status::not_found(&GroupResource::new(GROUP, resource), name))?;
    require_rules(request, rbac, &rules)
}

#[cfg(test)]
mod tests {
    use super::GROUP;
    use crate::hooks::full;
    use crate::tests::secure::secure;
    use http::Request;
    use serde_json::{Value, json};

    const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/d/roles";
    const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/d/rolebindings";

    fn binding(name: &str, kind: &str, role: &str) -> Value {
        let subject = json!({"apiGroup": GROUP, "kind": "User", "name": "jane"});
        json!({"apiVersion": format!("{GROUP}/v1"), "kind": "RoleBinding", "metadata": {"name": name},
               "roleRef": {"apiGroup": GROUP, "kind": kind, "name": role}, "subjects": [subject]})
    }

    fn role(name: &str, rules: Value) -> Value {
        json!({"apiVersion": format!("{GROUP}/v1"), "kind": "Role", "metadata": {"name": name}, "rules": rules})
    }

    #[tokio::test]
    async fn permissions_to_grant_more_can_be_limited_to_names() {
        let test_server = secure().await;
        let own = json!([
            {"apiGroups": [GROUP], "resources": ["roles", "rolebindings"], "verbs": ["create", "patch", "update"]},
            {"apiGroups": [GROUP], "resources": ["roles"], "resourceNames": ["put", "applied", "posted"], "verbs": ["escalate"]},
            {"apiGroups": [GROUP], "resources": ["clusterroles"], "resourceNames": ["view"], "verbs": ["bind"]},
        ]);
        test_server.make(ROLES, role("own", own)).await;
        test_server.make(BINDINGS, binding("own", "Role", "own")).await;

        let send = async |method: &str, path: &str, body: &Value| {
            let kind = if method == "PATCH" { "application/apply-patch+yaml" } else { "application/json" };
            let request = Request::builder().method(method).uri(path).header("as", "jane");
            let request = request.header("content-type", kind).body(full(body.to_string())).unwrap();
            test_server.server.clone().answer_to(request).await.status().as_u16()
        };
        let secrets = json!([{"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}]);
        for (method, name, code) in [
            ("PUT", "put", 201),
            ("PUT", "other", 403),
            ("PATCH", "applied", 201),
            ("PATCH", "other", 403),
            // As in Kubernetes, only the path names the role.
            ("POST", "posted", 403),
        ] {
            let path = match method {
                "POST" => ROLES.to_owned(),
                _ => format!("{ROLES}/{name}?fieldManager=jane"),
            };
            assert_eq!(send(method, &path, &role(name, secrets.clone())).await, code, "{method} {name}");
        }
        for (name, role, code) in [("a", "view", 201), ("b", "system:aggregate-to-edit", 403)] {
            let found = send("PUT", &format!("{BINDINGS}/{name}"), &binding(name, "ClusterRole", role)).await;
            assert_eq!(found, code, "{role}");
        }
    }
}
