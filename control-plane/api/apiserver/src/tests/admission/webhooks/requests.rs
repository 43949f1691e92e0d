//! Which requests webhooks see, and the content of their reviews.

use super::*;
use crate::tests::secure::warnings;
use skep_object::{GroupResource, Object};
use skep_registry::cache::store_key;
use skep_store::{Op, Txn};

/// Writes objects to the store without validation.
async fn store(server: &SecureServer, objects: &[(&str, &str, &str, &str, Value)]) {
    let put = |(group, resource, namespace, name, object): &(&str, &str, &str, &str, Value)| Op::Put {
        key: store_key(&GroupResource::new((*group).to_owned(), (*resource).to_owned()), namespace, name)
            .into(),
        value: Object::canonical(object.clone()).unwrap(),
    };
    let caches = server.server.registry().caches();
    let txn = Txn { compare: Vec::new(), ops: objects.iter().map(put).collect() };
    caches.store().txn(txn).await.unwrap();
    caches.fresh().await.unwrap();
}

#[tokio::test]
async fn selectors_and_conditions_select_requests() {
    let server = server().await;
    let hooks = Hooks::start(|_, _| json!({"allowed": true})).await;
    let named = |value: &str| json!({"matchLabels": {"kubernetes.io/metadata.name": value}});
    let condition = |expression: &str| json!({"matchConditions": [{"name": "c", "expression": expression}]});
    let webhooks = json!([
        hooks.webhook("namespace", json!({"namespaceSelector": named("d")})),
        hooks.webhook("other-namespace", json!({"namespaceSelector": named("e")})),
        hooks.webhook("object", json!({"objectSelector": {"matchLabels": {"a": "b"}}})),
        hooks.webhook("other-object", json!({"objectSelector": {"matchLabels": {"a": "c"}}})),
        hooks.webhook("condition", condition("object.data.x == 'y' && request.userInfo.username == 'root'")),
        hooks.webhook("false-condition", condition("object.data.x == 'z'")),
        hooks.webhook("permitted", condition("authorizer.requestResource.check('delete').allowed()")),
    ]);
    configure(&server, "validating", "w", webhooks).await;
    let mut body = config_map("x", json!({"x": "y"}));
    body["metadata"]["labels"] = json!({"a": "b"});
    server.make(CONFIG_MAPS, body).await;
    let mut paths = hooks.paths();
    paths.sort();
    assert_eq!(paths, ["/condition", "/namespace", "/object", "/permitted"]);

    let failing = json!([hooks.webhook("failing", condition("object.data.missing == ''"))]);
    configure(&server, "validating", "failing", failing).await;
    let failed = server.write(ROOT, "POST", CONFIG_MAPS, config_map("y", json!({"x": "y"}))).await;
    let why = "expression 'object.data.missing == ''' resulted in error: no such key: missing";
    assert_eq!(failed, (403, format!("configmaps \"y\" is forbidden: {why}")));
}

#[tokio::test]
async fn dry_runs_reach_only_webhooks_without_side_effects() {
    let server = server().await;
    let hooks = Hooks::start(|_, _| json!({"allowed": true})).await;
    configure(&server, "validating", "pure", json!([hooks.webhook("pure", json!({}))])).await;
    let path = format!("{CONFIG_MAPS}?dryRun=All");
    assert_eq!(server.write(ROOT, "POST", &path, config_map("x", json!({}))).await.0, 201);
    assert_eq!(hooks.seen.lock()[0].1["dryRun"], true);
    assert_eq!(server.send(ROOT, "GET", &format!("{CONFIG_MAPS}/x"), &Value::Null).await.code, 404);

    // New configurations must not have side effects; old ones may.
    let old =
        hooks.webhook("old", json!({"sideEffects": "Some", "namespaceSelector": {}, "objectSelector": {}}));
    let old = json!({"metadata": {"name": "old"}, "webhooks": [old]});
    let (group, resource) = ("admissionregistration.k8s.io", "validatingwebhookconfigurations");
    store(&server, &[(group, resource, "", "old", old)]).await;
    let refused = server.write(ROOT, "POST", &path, config_map("x", json!({}))).await;
    assert_eq!(refused, (400, "admission webhook \"old.example.com\" does not support dry run".to_owned()));
    assert_eq!(server.write(ROOT, "POST", CONFIG_MAPS, config_map("x", json!({}))).await.0, 201);
}

#[tokio::test]
async fn webhooks_see_subresources_but_not_the_servers_own_writes() {
    let server = server().await;
    let hooks = Hooks::start(|_, _| json!({"allowed": true})).await;
    let deployments = "/apis/apps/v1/namespaces/d/deployments";
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod("x")["spec"]});
    let spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": template});
    server.make(deployments, json!({"metadata": {"name": "web"}, "spec": spec})).await;
    server.make(PODS, pod("p")).await;
    configure(
        &server,
        "validating",
        "all",
        json!([hooks.webhook("all", json!({"rules": [rule(&["*"], "*", &["*/*"])]}))]),
    )
    .await;

    let binding = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n"}});
    let requests = [
        ("PATCH", format!("{deployments}/web/scale"), json!({"spec": {"replicas": 2}})),
        ("POST", format!("{PODS}/p/binding"), binding),
        ("PATCH", format!("{PODS}/p/status"), json!({"status": {"phase": "Running"}})),
        ("POST", format!("{PODS}/p/eviction"), json!({"metadata": {"name": "p"}})),
        ("DELETE", format!("{deployments}/web"), Value::Null),
    ];
    for (method, path, body) in requests {
        let answer = server.send(ROOT, method, &path, &body).await;
        assert!(answer.code < 300, "{method} {path}: {}", answer.body);
    }
    let seen = hooks.seen.lock();
    let described: Vec<String> = seen
        .iter()
        .map(|(_, request)| {
            let text = |pointer: &str| request.pointer(pointer).and_then(Value::as_str).unwrap_or("-");
            [
                text("/operation"),
                text("/subResource"),
                text("/kind/kind"),
                text("/object/kind"),
                text("/oldObject/kind"),
            ]
            .join(" ")
        })
        .collect();
    assert_eq!(
        described,
        [
            "UPDATE scale Scale Scale Scale",
            "CREATE binding Binding Binding -",
            "UPDATE status Pod Pod Pod",
            "CREATE eviction Eviction Eviction -",
            "DELETE - Deployment - Deployment",
        ]
    );
    assert_eq!(seen[0].1["object"]["spec"]["replicas"], 2);
}

#[tokio::test]
async fn objects_of_a_deleted_collection_have_no_name_in_reviews() {
    let server = server().await;
    let hooks = Hooks::start(|_, _| json!({"allowed": true})).await;
    let rules = json!({"rules": [rule(&["DELETE"], "", &["configmaps"])]});
    configure(&server, "validating", "w", json!([hooks.webhook("w", rules)])).await;
    for path in [format!("{CONFIG_MAPS}/a"), CONFIG_MAPS.to_owned()] {
        server.make(CONFIG_MAPS, config_map("a", json!({}))).await;
        assert_eq!(server.send(ROOT, "DELETE", &path, &Value::Null).await.code, 200);
    }
    let seen = hooks.seen.lock();
    let name = |pointer: &str| seen.iter().map(|(_, request)| request.pointer(pointer)).collect::<Vec<_>>();
    assert_eq!(name("/name"), [Some(&json!("a")), None]);
    assert_eq!(name("/oldObject/metadata/name"), [Some(&json!("a")), Some(&json!("a"))]);
}

#[tokio::test]
async fn connections_can_be_denied() {
    let server = server().await;
    let hooks = Hooks::start(|_, request| {
        let shell = request["object"]["command"] == json!(["sh"]);
        json!({"allowed": !shell, "status": {"code": 403, "message": "no shells"}})
    })
    .await;
    let rules = json!({"rules": [rule(&["CONNECT"], "", &["pods/exec"])]});
    configure(&server, "validating", "exec", json!([hooks.webhook("exec", rules)])).await;
    server.make(PODS, pod("p")).await;
    let exec = |command: &str| format!("{PODS}/p/exec?stdin=true&command={command}");
    let denied = server.write(ROOT, "POST", &exec("sh"), Value::Null).await;
    assert_eq!(
        denied,
        (403, "admission webhook \"exec.example.com\" denied the request: no shells".to_owned())
    );
    // Other commands get as far as the pod, which has no node.
    assert_eq!(server.write(ROOT, "POST", &exec("ls"), Value::Null).await.0, 400);
    let expected = json!({"apiVersion": "v1", "kind": "PodExecOptions", "stdin": true, "command": ["sh"]});
    assert_eq!(hooks.seen.lock()[0].1["object"], expected);
}

#[tokio::test]
async fn connections_that_fail_keep_their_warnings() {
    let server = server().await;
    let hooks = Hooks::start(|_, request| {
        json!({"allowed": request["name"] != "closed", "status": {"code": 403}, "warnings": ["ask first"]})
    })
    .await;
    let rules = json!({"rules": [rule(&["CONNECT"], "", &["pods/attach"])]});
    configure(&server, "validating", "w", json!([hooks.webhook("w", rules)])).await;
    for (name, code) in [("closed", 403), ("absent", 404)] {
        let answer = server.send(ROOT, "POST", &format!("{PODS}/{name}/attach"), &Value::Null).await;
        assert_eq!((answer.code, warnings(&answer)), (code, vec!["299 - \"ask first\"".to_owned()]));
    }
}

#[tokio::test]
async fn webhook_is_reached_through_its_service() {
    let server = server().await;
    let hooks = Hooks::start(|_, _| json!({"allowed": true})).await;
    let service = json!({"metadata": {"name": "hook", "namespace": "d"}, "spec": {"ports": [{"port": 443}]}});
    // Validation rejects loopback addresses.
    let slice = json!({"metadata": {"name": "hook-1", "namespace": "d", "labels": {"kubernetes.io/service-name": "hook"}},
        "addressType": "IPv4", "ports": [{"name": "", "port": hooks.server.port}], "endpoints": [{"addresses": ["127.0.0.1"]}]});
    let objects = [
        ("", "services", "d", "hook", service),
        ("discovery.k8s.io", "endpointslices", "d", "hook-1", slice),
    ];
    store(&server, &objects).await;
    let client = |name: &str| {
        let service = json!({"namespace": "d", "name": name, "path": "/in"});
        json!({"service": service, "caBundle": hooks.server.authority})
    };
    configure(&server, "validating", "w", json!([webhook("service", client("hook"), json!({}))])).await;
    server.make(CONFIG_MAPS, config_map("a", json!({}))).await;
    assert_eq!(hooks.paths(), ["/in"]);

    configure(&server, "validating", "missing", json!([webhook("missing", client("none"), json!({}))])).await;
    let (_, why) = server.write(ROOT, "POST", CONFIG_MAPS, config_map("b", json!({}))).await;
    assert!(
        why.ends_with("Post \"https://none.d.svc:443/in?timeout=10s\": service \"none\" not found"),
        "{why}"
    );
}
