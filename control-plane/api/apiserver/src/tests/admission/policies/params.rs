//! Parameters of policies.

use super::*;

const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";

/// A policy for ConfigMaps with the label `checked`, with parameters of a kind.
fn with_params(api_version: &str, kind: &str, expression: &str) -> Value {
    let mut spec = validating(config_maps(&["CREATE"]), expression, json!({}));
    spec["paramKind"] = json!({"apiVersion": api_version, "kind": kind});
    spec["matchConstraints"]["objectSelector"] = json!({"matchLabels": {"checked": "yes"}});
    spec
}

fn deny_with(params: Value) -> Value {
    json!({"validationActions": ["Deny"], "paramRef": params})
}

/// Creates a checked ConfigMap with this number of entries. Returns the code and the end of the message.
async fn create(server: &SecureServer, name: &str, entries: usize) -> (u16, String) {
    let data: serde_json::Map<String, Value> = (0..entries).map(|at| (at.to_string(), "x".into())).collect();
    let body = json!({"metadata": {"name": name, "labels": {"checked": "yes"}}, "data": data});
    let (code, why) = server.write(ROOT, "POST", CONFIG_MAPS, body).await;
    (code, why.rsplit("denied request: ").next().unwrap_or_default().to_owned())
}

#[tokio::test]
async fn parameter_is_found_by_name_in_the_namespace_of_the_request() {
    let server = server().await;
    let spec = with_params("v1", "ConfigMap", "object.data.size() <= int(params.data.max)");
    let by_name = |action: &str| deny_with(json!({"name": "limit", "parameterNotFoundAction": action}));
    configure(&server, "validating", "limit", spec, by_name("Deny")).await;
    let why =
        "failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction";
    assert_eq!(create(&server, "a", 2).await, (422, why.to_owned()));
    server.make(CONFIG_MAPS, config_map("limit", json!({"max": "2"}))).await;
    assert_eq!(create(&server, "a", 2).await.0, 201);
    let why = "failed expression: object.data.size() <= int(params.data.max)";
    assert_eq!(create(&server, "b", 3).await, (422, why.to_owned()));

    let spec = with_params("v1", "ConfigMap", "false");
    let missing = deny_with(json!({"name": "missing", "parameterNotFoundAction": "Allow"}));
    configure(&server, "validating", "allowed", spec, missing).await;
    assert_eq!(create(&server, "c", 1).await.0, 201);
}

#[tokio::test]
async fn each_selected_parameter_must_allow_the_request() {
    let server = server().await;
    let spec = with_params("v1", "ConfigMap", "object.data.size() <= int(params.data.max)");
    let selected = json!({
        "selector": {"matchLabels": {"limit": "yes"}}, "namespace": "default", "parameterNotFoundAction": "Deny",
    });
    configure(&server, "validating", "limits", spec, deny_with(selected)).await;
    for (name, max) in [("loose", "5"), ("strict", "1")] {
        let body = json!({"metadata": {"name": name, "labels": {"limit": "yes"}}, "data": {"max": max}});
        server.make("/api/v1/namespaces/default/configmaps", body).await;
    }
    server.server.registry().caches().fresh().await.unwrap();
    assert_eq!(create(&server, "a", 1).await.0, 201);
    assert_eq!(create(&server, "b", 2).await.0, 422);
}

#[tokio::test]
async fn parameters_can_be_cluster_scoped_or_custom() {
    let server = server().await;
    let widgets = serve_widgets(&server).await;
    server.make(widgets, widget("one", 1)).await;
    let name = |name: &str| deny_with(json!({"name": name, "parameterNotFoundAction": "Deny"}));
    let by_widget = with_params("example.com/v1", "Widget", "object.data.size() <= params.spec.size");
    configure(&server, "validating", "widget", by_widget, name("one")).await;
    let by_namespace = with_params("v1", "Namespace", "params.metadata.name == 'd'");
    configure(&server, "validating", "namespace", by_namespace, name("d")).await;
    assert_eq!(create(&server, "a", 1).await.0, 201);
    let why = "failed expression: object.data.size() <= params.spec.size";
    assert_eq!(create(&server, "b", 2).await, (422, why.to_owned()));

    let unknown = with_params("example.com/v1", "Gadget", "true");
    configure(&server, "validating", "a-gadget", unknown, name("x")).await;
    let why = "failed to configure policy: failed to find resource referenced by paramKind: 'example.com/v1, Kind=Gadget'";
    assert_eq!(create(&server, "c", 1).await, (422, why.to_owned()));
    // A changed policy applies at once.
    let ignored = json!({"spec": {"failurePolicy": "Ignore"}});
    assert_eq!(server.write(ROOT, "PATCH", &format!("{POLICIES}/a-gadget"), ignored).await.0, 200);
    server.server.registry().caches().fresh().await.unwrap();
    assert_eq!(create(&server, "c", 1).await.0, 201);
}

/// Gives jane the permissions of a rule.
async fn allow(server: &SecureServer, name: &str, rule: Value) {
    let group = "rbac.authorization.k8s.io";
    let role = json!({"metadata": {"name": name}, "rules": [rule]});
    server.make(&format!("/apis/{group}/v1/clusterroles"), role).await;
    let binding = json!({
        "metadata": {"name": name},
        "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": name},
        "subjects": [{"apiGroup": group, "kind": "User", "name": "jane"}],
    });
    server.make(&format!("/apis/{group}/v1/clusterrolebindings"), binding).await;
    server.server.registry().caches().fresh().await.unwrap();
}

#[tokio::test]
async fn authors_can_only_refer_to_parameters_that_they_may_read() {
    let server = server().await;
    let author = json!({"apiGroups": ["admissionregistration.k8s.io"], "resources": ["*"], "verbs": ["*"]});
    allow(&server, "author", author).await;
    let policy =
        |name: &str| json!({"metadata": {"name": name}, "spec": with_params("v1", "ConfigMap", "true")});
    let (code, why) = server.write("jane", "POST", POLICIES, policy("p")).await;
    let needed = "ValidatingAdmissionPolicy.admissionregistration.k8s.io \"p\" is invalid: spec.paramKind: Forbidden: \
                  user &{jane  [system:authenticated] map[]} must have \"get\" permission on all objects of the referenced \
                  paramKind (kind=ConfigMap, apiVersion=v1)";
    assert_eq!((code, why.as_str()), (422, needed));
    server.make(POLICIES, policy("p")).await;
    let other_field = json!({"metadata": {"labels": {"a": "b"}}});
    assert_eq!(server.write("jane", "PATCH", &format!("{POLICIES}/p"), other_field).await.0, 200);

    let bindings = format!("{GROUP}/validatingadmissionpolicybindings");
    let binding = |name: &str, policy: &str, mut params: Value| {
        params["parameterNotFoundAction"] = "Allow".into();
        let mut spec = deny_with(params);
        spec["policyName"] = policy.into();
        json!({"metadata": {"name": name}, "spec": spec})
    };
    let (by_name, by_label) = (json!({"name": "x"}), json!({"selector": {"matchLabels": {"a": "b"}}}));
    for (policy, params, needed) in [
        ("p", &by_name, "does not have \"get\" permission on the object referenced by paramRef"),
        ("p", &by_label, "does not have \"list\" permission on the object referenced by paramRef"),
        ("lost", &by_name, "does not have \"get\" permission for all groups, versions and resources"),
    ] {
        let body = binding("b", policy, params.clone());
        let (code, why) = server.write("jane", "POST", &bindings, body).await;
        assert!(code == 422 && why.ends_with(needed), "{code} {why}");
    }

    allow(&server, "reader", json!({"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get"]})).await;
    assert_eq!(server.write("jane", "POST", POLICIES, policy("q")).await.0, 201);
    for (name, params, code) in [("b", by_name, 201), ("c", by_label, 422)] {
        let made = server.write("jane", "POST", &bindings, binding(name, "q", params)).await;
        assert_eq!(made.0, code, "{name}: {}", made.1);
    }
}
