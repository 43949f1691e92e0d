//! Mutating policies: their patches, and their order.

use super::*;

/// The `spec` of a policy with one mutation; `more` adds fields.
fn mutating(rule: Value, patch_type: &str, expression: &str, more: Value) -> Value {
    let field = if patch_type == "JSONPatch" { "jsonPatch" } else { "applyConfiguration" };
    let mutation = json!({"patchType": patch_type, field: {"expression": expression}});
    let mut spec = json!({
        "matchConstraints": {"resourceRules": [rule]}, "reinvocationPolicy": "Never", "mutations": [mutation],
    });
    for (key, value) in more.as_object().unwrap() {
        spec[key] = value.clone();
    }
    spec
}

fn apply(rule: Value, expression: &str) -> Value {
    mutating(rule, "ApplyConfiguration", expression, json!({}))
}

fn json_patch(rule: Value, expression: &str) -> Value {
    mutating(rule, "JSONPatch", expression, json!({}))
}

#[tokio::test]
async fn configurations_are_merged_into_objects() {
    let server = server().await;
    let deployments = || rule(&["CREATE", "UPDATE"], "apps", &["deployments"]);
    let annotate = "Object{metadata: Object.metadata{annotations: {'mutated-by': 'admission-policy'}}}";
    configure(&server, "mutating", "annotate", apply(deployments(), annotate), json!({})).await;
    let scale = "Object{spec: Object.spec{replicas: 1337}}";
    configure(&server, "mutating", "scale", apply(deployments(), scale), json!({})).await;
    let made = server.make(DEPLOYMENTS, deployment("marker", 1)).await;
    assert_eq!(made["metadata"]["annotations"]["mutated-by"], "admission-policy");
    assert_eq!(made["spec"]["replicas"], 1337);
    assert!(made["metadata"]["uid"].is_string(), "{made}");

    // A policy also changes what a patch writes.
    let patch = json!({"spec": {"replicas": 2}, "metadata": {"annotations": {"mutated-by": "me"}}});
    let patched = server.send(ROOT, "PATCH", &format!("{DEPLOYMENTS}/marker"), &patch).await.body;
    assert_eq!(
        (&patched["spec"]["replicas"], &patched["metadata"]["annotations"]["mutated-by"]),
        (&json!(1337), &json!("admission-policy"))
    );
}

#[tokio::test]
async fn injected_container_is_defaulted_and_seen_by_the_built_in_plugins() {
    let server = server().await;
    let container = "Object.spec.containers{name: 'mesh-proxy', image: 'mesh/proxy:v1.0.0'}";
    let spec = mutating(
        rule(&["CREATE"], "", &["pods"]),
        "ApplyConfiguration",
        &format!("Object{{spec: Object.spec{{containers: [{container}]}}}}"),
        json!({"matchConditions": [
            {"name": "no-sidecar", "expression": "!object.spec.containers.exists(c, c.name == 'mesh-proxy')"},
        ]}),
    );
    configure(&server, "mutating", "sidecar", spec, json!({})).await;
    let made = server.make(PODS, pod("a")).await;
    let containers = &made["spec"]["containers"];
    assert_eq!((&containers[0]["name"], &containers[1]["name"]), (&json!("main"), &json!("mesh-proxy")));
    assert_eq!(containers[1]["imagePullPolicy"], "IfNotPresent");
    assert!(containers[1]["volumeMounts"].is_array(), "{made}");
    assert_eq!(containers[1]["volumeMounts"], containers[0]["volumeMounts"]);
}

#[tokio::test]
async fn json_patches_are_applied_unless_their_test_fails() {
    let server = server().await;
    let expression = "[
        JSONPatch{op: 'test', path: '/data/colour', value: 'red'},
        JSONPatch{op: 'replace', path: '/data/colour', value: 'green'},
        JSONPatch{op: 'add', path: '/metadata/labels', value: {'a': 'b'}},
        JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('example.com/env'), value: request.userInfo.username}
    ]";
    configure(&server, "mutating", "colour", json_patch(config_maps(&["CREATE"]), expression), json!({}))
        .await;
    let made = server.make(CONFIG_MAPS, config_map("red", json!({"colour": "red"}))).await;
    assert_eq!(made["data"], json!({"colour": "green"}));
    assert_eq!(made["metadata"]["labels"], json!({"a": "b", "example.com/env": "root"}));
    let made = server.make(CONFIG_MAPS, config_map("blue", json!({"colour": "blue"}))).await;
    assert_eq!((&made["data"]["colour"], &made["metadata"]["labels"]), (&json!("blue"), &Value::Null));
}

#[tokio::test]
async fn wrong_mutations_deny_requests_unless_the_policy_ignores_failures() {
    let server = server().await;
    let deployments = || rule(&["CREATE"], "apps", &["deployments"]);
    let selector = "Object{spec: Object.spec{selector: Object.spec.selector{matchLabels: {'a': 'b'}}}}";
    let ignored = mutating(deployments(), "ApplyConfiguration", selector, json!({"failurePolicy": "Ignore"}));
    configure(&server, "mutating", "ignored", ignored, json!({})).await;
    assert_eq!(server.write(ROOT, "POST", DEPLOYMENTS, deployment("a", 1)).await.0, 201);
    configure(&server, "mutating", "atomic", apply(deployments(), selector), json!({})).await;
    let denied = server.send(ROOT, "POST", DEPLOYMENTS, &deployment("b", 1)).await;
    let why = "policy 'atomic' with binding 'atomic' denied request: error applying patch: invalid ApplyConfiguration: \
               may not mutate atomic arrays, maps or structs: .spec.selector";
    assert_eq!((denied.code, &denied.body["reason"]), (403, &json!("Invalid")));
    assert_eq!(denied.body["message"], why);

    let config_maps = || config_maps(&["CREATE"]);
    let unknown = json_patch(config_maps(), "[JSONPatch{op: 'add', path: '/bogus', value: 1}]");
    configure(&server, "mutating", "unknown", unknown, json!({})).await;
    let (code, why) = server.write(ROOT, "POST", CONFIG_MAPS, config_map("a", json!({}))).await;
    assert!(code == 500 && why.contains("strict decoding error: unknown field \"bogus\""), "{code} {why}");
}

#[tokio::test]
async fn policies_run_before_webhooks_and_again_if_needed() {
    let server = server().await;
    let hooks = webhooks::Hooks::start(|_, _| json!({"allowed": true})).await;
    let look = |field: &str| {
        format!("[JSONPatch{{op: 'add', path: '/data/{field}', value: string('changed' in object.data)}}]")
    };
    let again = json!({"reinvocationPolicy": "IfNeeded"});
    let config_maps = || config_maps(&["CREATE"]);
    let looks_again = mutating(config_maps(), "JSONPatch", &look("again"), again);
    configure(&server, "mutating", "a", looks_again, json!({})).await;
    configure(&server, "mutating", "b", json_patch(config_maps(), &look("once")), json!({})).await;
    let change = json_patch(config_maps(), "[JSONPatch{op: 'add', path: '/data/changed', value: 'yes'}]");
    configure(&server, "mutating", "c", change, json!({})).await;
    webhooks::configure(&server, "mutating", "w", json!([hooks.webhook("w", json!({}))])).await;
    let made = server.make(CONFIG_MAPS, config_map("x", json!({"x": "y"}))).await;
    assert_eq!(made["data"], json!({"x": "y", "again": "true", "once": "false", "changed": "yes"}));
    assert_eq!(hooks.seen.lock()[0].1["object"]["data"]["changed"], "yes");
}

#[tokio::test]
async fn policy_is_applied_again_after_its_own_change_if_it_wants_that() {
    let server = server().await;
    for (name, reinvocation) in [("a", "Never"), ("b", "IfNeeded")] {
        let count =
            format!("[JSONPatch{{op: 'add', path: '/data/{name}', value: object.data.{name} + 'i'}}]");
        let more = json!({"reinvocationPolicy": reinvocation});
        let spec = mutating(config_maps(&["CREATE"]), "JSONPatch", &count, more);
        configure(&server, "mutating", name, spec, json!({})).await;
    }
    let made = server.make(CONFIG_MAPS, config_map("x", json!({"a": "", "b": ""}))).await;
    assert_eq!(made["data"], json!({"a": "i", "b": "ii"}));
}

#[tokio::test]
async fn authors_of_roles_must_hold_what_policies_add() {
    let (server, group) = (server().await, "rbac.authorization.k8s.io");
    let path = |resource: &str| format!("/apis/{group}/v1/namespaces/d/{resource}");
    let role = |name: &str, rules: Value| json!({"metadata": {"name": name}, "rules": rules});
    let own = json!([
        {"apiGroups": [group], "resources": ["roles"], "verbs": ["create"]},
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "list"]},
    ]);
    server.make(&path("roles"), role("own", own)).await;
    let binding = json!({"metadata": {"name": "own"}, "roleRef": {"apiGroup": group, "kind": "Role", "name": "own"},
                         "subjects": [{"apiGroup": group, "kind": "User", "name": "jane"}]});
    server.make(&path("rolebindings"), binding).await;

    // The second time, it adds a verb that jane does not have.
    let add = "[JSONPatch{op: 'add', path: '/rules/0/verbs/-', \
               value: size(object.rules[0].verbs) == 1 ? 'list' : 'delete'}]";
    let roles = rule(&["CREATE"], group, &["roles"]);
    let spec = mutating(roles, "JSONPatch", add, json!({"reinvocationPolicy": "IfNeeded"}));
    configure(&server, "mutating", "add", spec, json!({})).await;
    let rules = json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]);
    let (code, why) = server.write("jane", "POST", &path("roles"), role("more", rules)).await;
    assert!(code == 403 && why.contains("Verbs:[\"delete\"]"), "{code} {why}");
}

#[tokio::test]
async fn custom_resources_are_mutated_with_parameters() {
    let server = server().await;
    let widgets = serve_widgets(&server).await;
    server.make(CONFIG_MAPS, config_map("size", json!({"size": "7"}))).await;
    let spec = mutating(
        rule(&["CREATE"], "example.com", &["widgets"]),
        "ApplyConfiguration",
        "Object{spec: Object.spec{size: int(params.data.size)}}",
        json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}}),
    );
    let binding = json!({"paramRef": {"name": "size", "parameterNotFoundAction": "Deny"}});
    configure(&server, "mutating", "size", spec, binding).await;
    assert_eq!(server.make(widgets, widget("a", 1)).await["spec"]["size"], 7);

    let unknown = "[JSONPatch{op: 'add', path: '/spec/bogus', value: 1}, JSONPatch{op: 'add', path: '/spec/size', value: 8}]";
    let spec = json_patch(rule(&["CREATE"], "example.com", &["widgets"]), unknown);
    configure(&server, "mutating", "unknown", spec, json!({})).await;
    assert_eq!(server.make(widgets, widget("b", 1)).await["spec"], json!({"size": 8}));
}

#[tokio::test]
async fn unknown_fields_that_a_policy_adds_to_a_custom_resource_count_as_a_change_but_are_not_stored() {
    let server = server().await;
    let widgets = serve_widgets(&server).await;
    assert_eq!(server.make(widgets, widget("a", 1)).await["metadata"]["generation"], 1);
    let label = async |value: &str| {
        let patch = json!({"metadata": {"labels": {"a": value}}});
        let answer = server.send(ROOT, "PATCH", &format!("{widgets}/a"), &patch).await;
        assert_eq!(answer.code, 200, "{}", answer.body);
        (answer.body["metadata"]["generation"].clone(), answer.body["spec"].clone())
    };
    assert_eq!(label("b").await, (json!(1), json!({"size": 1})));
    let unknown = "[JSONPatch{op: 'add', path: '/spec/bogus', value: 1}]";
    let spec = json_patch(rule(&["UPDATE"], "example.com", &["widgets"]), unknown);
    configure(&server, "mutating", "unknown", spec, json!({})).await;
    assert_eq!(label("c").await, (json!(2), json!({"size": 1})));
}

#[tokio::test]
async fn the_options_of_connections_can_be_changed() {
    let server = server().await;
    let connect = |resource: &str| rule(&["CONNECT"], "", &[resource]);
    let merged = apply(connect("pods/exec"), "Object{container: 'other'}");
    configure(&server, "mutating", "exec", merged, json!({})).await;
    let patched =
        json_patch(connect("pods/attach"), "[JSONPatch{op: 'add', path: '/container', value: 'other'}]");
    configure(&server, "mutating", "attach", patched, json!({})).await;
    server.make(PODS, pod("p")).await;
    for rest in ["exec?command=ls", "attach"] {
        assert_eq!(
            server.write(ROOT, "POST", &format!("{PODS}/p/{rest}"), Value::Null).await,
            (400, "container other is not valid for pod p".to_owned())
        );
    }
}
