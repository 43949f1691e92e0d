//! Validating policies: their effects, and which requests they see.

use super::*;

#[tokio::test]
async fn failed_validation_denies_warns_or_annotates() {
    let server = server().await;
    let validations = json!([
        {"expression": "object.data.x != 'bad'", "message": "no bad data"},
        {"expression": "object.data.x != 'worse'", "messageExpression": "'not ' + object.data.x", "reason": "Forbidden"},
    ]);
    let more = json!({"validations": validations});
    configure(&server, "validating", "p", validating(config_maps(&["CREATE"]), "", more), json!({
        "validationActions": ["Deny"], "matchResources": {"objectSelector": {"matchLabels": {"use": "deny"}}},
    }))
    .await;
    let other = |actions: Value| json!({"validationActions": actions, "matchResources": {"objectSelector": {"matchLabels": {"use": "other"}}}});
    bind(&server, "validating", ("other", "p"), other(json!(["Warn", "Audit"]))).await;
    let labelled = |name: &str, label: &str, x: &str| json!({"metadata": {"name": name, "labels": {"use": label}}, "data": {"x": x}});

    let denied = server.send(ROOT, "POST", CONFIG_MAPS, &labelled("a", "deny", "bad")).await;
    let why = "ValidatingAdmissionPolicy 'p' with binding 'p' denied request: no bad data";
    assert_eq!((denied.code, &denied.body["reason"]), (422, &json!("Invalid")));
    assert_eq!(denied.body["message"], format!("configmaps \"a\" is forbidden: {why}"));
    assert_eq!(denied.body["details"]["causes"], json!([{"message": why}]));
    let denied = server.write(ROOT, "POST", CONFIG_MAPS, labelled("a", "deny", "worse")).await;
    assert!(denied.0 == 403 && denied.1.ends_with("denied request: not worse"), "{denied:?}");
    assert_eq!(server.write(ROOT, "POST", CONFIG_MAPS, labelled("a", "deny", "good")).await.0, 201);

    let annotations = AuditAnnotations::default();
    let body = labelled("b", "other", "bad");
    let allowed = annotations.collect(server.send(ROOT, "POST", CONFIG_MAPS, &body)).await;
    let warning = "Validation failed for ValidatingAdmissionPolicy 'p' with binding 'other': no bad data";
    assert_eq!((allowed.code, warnings(&allowed)), (201, vec![format!("299 - \"{warning}\"")]));
    let failure = r#"[{"message":"no bad data","policy":"p","binding":"other","expressionIndex":0,"validationActions":["Warn","Audit"]}]"#;
    let key = "validation.policy.admission.k8s.io/validation_failure";
    assert_eq!(annotations.take(), [(key.to_owned(), failure.to_owned())]);

    let metrics = server.server.metrics().text();
    for (action, binding, count) in [("deny", "p", 2), ("warn", "other", 1), ("audit", "other", 1)] {
        let of = format!(
            "enforcement_action=\"{action}\",error_type=\"invalid_error\",policy=\"p\",policy_binding=\"{binding}\""
        );
        let line = format!("apiserver_validating_admission_policy_check_total{{{of}}} {count}\n");
        assert!(metrics.contains(&line), "{line}{metrics}");
    }
    let binding = format!("{GROUP}/validatingadmissionpolicybindings/other");
    assert_eq!(server.write(ROOT, "DELETE", &binding, json!({})).await.0, 200);
    let has = |name: &str| server.server.metrics().text().contains(&format!("policy_binding=\"{name}\""));
    wait::until("the series of the binding are gone", async || !has("other")).await;
    assert!(has("p"));
}

#[tokio::test]
async fn failure_policy_decides_about_expressions_that_fail() {
    let server = server().await;
    let fails = |expression: &str, policy: &str| {
        validating(config_maps(&["CREATE"]), expression, json!({"failurePolicy": policy}))
    };
    let missing = "object.data.missing == ''";
    configure(&server, "validating", "ignored", fails(missing, "Ignore"), deny()).await;
    configure(&server, "validating", "invalid", fails("object.", "Ignore"), deny()).await;
    assert_eq!(server.write(ROOT, "POST", CONFIG_MAPS, config_map("a", json!({"x": "y"}))).await.0, 201);
    configure(&server, "validating", "required", fails(missing, "Fail"), deny()).await;
    let why = format!("expression '{missing}' resulted in error: no such key: missing");
    let why = format!("ValidatingAdmissionPolicy 'required' with binding 'required' denied request: {why}");
    assert_eq!(
        server.write(ROOT, "POST", CONFIG_MAPS, config_map("b", json!({"x": "y"}))).await,
        (422, format!("configmaps \"b\" is forbidden: {why}"))
    );
}

#[tokio::test]
async fn annotations_over_budget_do_not_allow_what_a_validation_denies() {
    let server = server().await;
    // Three checks exceed the limit of an expression, and ten such expressions that of a policy.
    let expensive = "string([1, 2, 3].all(x, authorizer.path('/x').check('get').allowed() || true))";
    let annotation = |at: usize| json!({"key": format!("a{at}"), "valueExpression": expensive});
    let annotations: Vec<Value> = (0..12).map(annotation).collect();
    let more = json!({"failurePolicy": "Ignore", "auditAnnotations": annotations});
    let spec = validating(config_maps(&["CREATE"]), "object.data.x != 'bad'", more);
    configure(&server, "validating", "p", spec, deny()).await;
    for (x, code) in [("bad", 422), ("good", 201)] {
        let made = server.write(ROOT, "POST", CONFIG_MAPS, config_map(x, json!({"x": x}))).await;
        assert_eq!(made.0, code, "{x}: {}", made.1);
    }
}

#[tokio::test]
async fn deployments_are_validated_with_variables_and_the_namespace() {
    let server = server().await;
    let more = json!({
        "variables": [
            {"name": "replicas", "expression": "object.spec.replicas"},
            {"name": "odd", "expression": "variables.replicas % 2 == 1"},
        ],
        "validations": [
            // The message has a wrong type, so the expression is shown.
            {"expression": "variables.replicas > 1", "messageExpression": "'wants replicas > 1, got ' + object.spec.replicas"},
            {"expression": "variables.odd"},
            {"expression": "namespaceObject.metadata.name == 'd'", "message": "other namespace"},
            {"expression": "authorizer.group('apps').resource('deployments').namespace('d').check('delete').allowed()"},
        ],
        "matchConditions": [{"name": "c", "expression": "!object.metadata.name.startsWith('any')"}],
        "auditAnnotations": [
            {"key": "replicas", "valueExpression": "'replicas: ' + string(variables.replicas)"},
            {"key": "nothing", "valueExpression": "null"},
        ],
    });
    let spec = validating(rule(&["CREATE", "UPDATE"], "apps", &["deployments"]), "", more);
    configure(&server, "validating", "replicas", spec, deny()).await;
    let (code, why) = server.write(ROOT, "POST", DEPLOYMENTS, deployment("marker", 1)).await;
    assert!(code == 422 && why.ends_with("failed expression: variables.replicas > 1"), "{code} {why}");
    let (code, why) = server.write(ROOT, "POST", DEPLOYMENTS, deployment("marker", 2)).await;
    assert!(code == 422 && why.ends_with("failed expression: variables.odd"), "{code} {why}");
    assert_eq!(server.write(ROOT, "POST", DEPLOYMENTS, deployment("any", 2)).await.0, 201);
    let annotations = AuditAnnotations::default();
    let body = deployment("three", 3);
    assert_eq!(annotations.collect(server.send(ROOT, "POST", DEPLOYMENTS, &body)).await.code, 201);
    assert_eq!(annotations.take(), [("replicas/replicas".to_owned(), "replicas: 3".to_owned())]);
}

#[tokio::test]
async fn all_operations_are_visible() {
    let server = server().await;
    let rules = rule(&["*"], "", &["configmaps", "pods/exec"]);
    let expression = "request.operation == 'DELETE' ? object == null && oldObject.metadata.name != 'keep' :
        request.operation == 'CONNECT' ? object.command != ['sh'] :
        request.operation == 'UPDATE' ? object.data.x != oldObject.data.x :
        request.dryRun == (object.metadata.name == 'dry')";
    configure(&server, "validating", "all", validating(rules, expression, json!({})), deny()).await;
    let config_map = |name: &str| config_map(name, json!({"x": "y"}));
    let dry_run = format!("{CONFIG_MAPS}?dryRun=All");
    let path = |name: &str| format!("{CONFIG_MAPS}/{name}");
    let exec = |command: &str| format!("{PODS}/p/exec?command={command}");
    server.make(PODS, pod("p")).await;
    for (method, path, body, code) in [
        ("POST", dry_run.clone(), config_map("dry"), 201),
        ("POST", dry_run, config_map("keep"), 422),
        ("POST", CONFIG_MAPS.to_owned(), config_map("dry"), 422),
        ("POST", CONFIG_MAPS.to_owned(), config_map("keep"), 201),
        ("POST", CONFIG_MAPS.to_owned(), config_map("a"), 201),
        ("PATCH", path("a"), json!({"metadata": {"labels": {"x": "y"}}}), 422),
        ("PATCH", path("a"), json!({"data": {"x": "z"}}), 200),
        ("DELETE", path("keep"), Value::Null, 422),
        ("DELETE", path("a"), Value::Null, 200),
        ("POST", exec("sh"), Value::Null, 422),
        // Other commands get as far as the pod, which has no node.
        ("POST", exec("ls"), Value::Null, 400),
    ] {
        let found = server.write(ROOT, method, &path, body).await;
        assert_eq!(found.0, code, "{method} {path}: {}", found.1);
    }
}

#[tokio::test]
async fn scale_is_visible_as_such() {
    let server = server().await;
    server.make(DEPLOYMENTS, deployment("web", 1)).await;
    let spec = validating(
        rule(&["UPDATE"], "apps", &["deployments/scale"]),
        "object.kind == 'Scale' && object.spec.replicas <= 5 && request.subResource == 'scale'",
        json!({}),
    );
    configure(&server, "validating", "scale", spec, deny()).await;
    let scale = format!("{DEPLOYMENTS}/web/scale");
    assert_eq!(server.write(ROOT, "PATCH", &scale, json!({"spec": {"replicas": 6}})).await.0, 422);
    assert_eq!(server.write(ROOT, "PATCH", &scale, json!({"spec": {"replicas": 5}})).await.0, 200);
}

#[tokio::test]
async fn policies_and_reviews_are_not_visible() {
    let server = server().await;
    let everything = validating(rule(&["*"], "*", &["*/*"]), "false", json!({}));
    configure(&server, "validating", "closed", everything, deny()).await;
    assert_eq!(server.write(ROOT, "POST", CONFIG_MAPS, config_map("a", json!({}))).await.0, 422);
    let review = json!({"spec": {"user": "jane", "nonResourceAttributes": {"path": "/", "verb": "get"}}});
    server.make("/apis/authorization.k8s.io/v1/subjectaccessreviews", review).await;
    let binding = format!("{GROUP}/validatingadmissionpolicybindings/closed");
    assert_eq!(server.write(ROOT, "DELETE", &binding, Value::Null).await.0, 200);
    server.server.registry().caches().fresh().await.unwrap();
    assert_eq!(server.write(ROOT, "POST", CONFIG_MAPS, config_map("a", json!({}))).await.0, 201);
}

#[tokio::test]
async fn custom_resources_are_validated() {
    let server = server().await;
    let widgets = serve_widgets(&server).await;
    let rules = || rule(&["CREATE"], "example.com", &["widgets"]);
    let spec = validating(rules(), "object.spec.size < 10", json!({}));
    configure(&server, "validating", "size", spec, deny()).await;
    assert_eq!(server.write(ROOT, "POST", widgets, widget("small", 1)).await.0, 201);
    assert_eq!(server.write(ROOT, "POST", widgets, widget("large", 10)).await.0, 422);

    // With the compiler of expressions, invalid policies are rejected when they are created.
    let invalid =
        json!({"metadata": {"name": "invalid"}, "spec": validating(rules(), "object.spec.size", json!({}))});
    let (code, why) =
        server.write(ROOT, "POST", &format!("{GROUP}/validatingadmissionpolicies"), invalid).await;
    assert!(code == 422 && why.ends_with("must evaluate to bool but got dyn"), "{code} {why}");
}

#[tokio::test]
async fn policies_decide_before_validating_webhooks() {
    let server = server().await;
    let hooks = webhooks::Hooks::start(|_, _| json!({"allowed": true})).await;
    webhooks::configure(&server, "validating", "w", json!([hooks.webhook("w", json!({}))])).await;
    let spec = validating(config_maps(&["CREATE"]), "object.metadata.name != 'a'", json!({}));
    configure(&server, "validating", "name", spec, deny()).await;
    assert_eq!(server.write(ROOT, "POST", CONFIG_MAPS, config_map("a", json!({}))).await.0, 422);
    assert_eq!(hooks.paths(), Vec::<String>::new());
    assert_eq!(server.write(ROOT, "POST", CONFIG_MAPS, config_map("b", json!({}))).await.0, 201);
    assert_eq!(hooks.paths(), ["/w"]);
}
