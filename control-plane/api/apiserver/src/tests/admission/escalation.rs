//! Permissions to grant permissions.

use crate::tests::secure::secure;
use http::Request;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use skep_auth::authz::defaults::GROUP;
use skep_registry::hooks::full;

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
        test_server.server.clone().answer_to(request).await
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
        assert_eq!(send(method, &path, &role(name, secrets.clone())).await.status(), code, "{method} {name}");
    }
    for (name, role, code) in [("a", "view", 201), ("b", "system:aggregate-to-edit", 403)] {
        let found = send("PUT", &format!("{BINDINGS}/{name}"), &binding(name, "ClusterRole", role)).await;
        assert_eq!(found.status(), code, "{role}");
    }
    let missing = send("POST", BINDINGS, &binding("c", "Role", "gone")).await.into_body().collect().await;
    let status: Value = serde_json::from_slice(&missing.unwrap().to_bytes()).unwrap();
    assert_eq!(status["message"], format!("rolebindings.{GROUP} \"gone\" not found"));
}
