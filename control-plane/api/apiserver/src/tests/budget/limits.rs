//! Requests past a limit are refused with its name, and need no more memory than any other.

use super::*;

#[tokio::test]
async fn trees_are_limited_in_every_format() {
    let server = server().await;
    let list = |item: &str| vec![item; (BODY - 200) / (item.len() + 1)].join(",");
    let map = |item: &str| format!(r#"{{"metadata":{{"name":"x"}},"x":[{}]}}"#, list(item));
    for item in [r#"{"a":0}"#, r#"{"":{"":{"":{"":0}}}}"#, "[[[0]]]"] {
        server.cost("POST", MAPS, JSON, map(item)).await.is(413, "250000 values");
    }
    server.cost("PATCH", &format!("{MAPS}/x"), MERGE, map(r#"{"a":0}"#)).await.is(413, "250000 values");
    let yaml = format!("x:\n{}", "- a: 0\n".repeat(45_000));
    server.cost("POST", MAPS, YAML, yaml).await.is(413, "250000 values");
    server.cost("POST", MAPS, YAML, format!("[{}]", list("a"))).await.is(400, "limit of 300000 commas");
    if is_long() {
        server.cost("POST", MAPS, YAML, format!("[{}]", ":,".repeat(149_000))).await.is(413, "250000 values");
    }
    let double = |at: usize| json!({"op": "copy", "from": "/spec", "path": format!("/spec/{at}")});
    server.plant(&server.row("widgets"), json!({"metadata": {"name": "x"}, "spec": {"free": {}}})).await;
    let patch: Value = (0..30).map(double).collect();
    server
        .cost("PATCH", &format!("{WIDGETS}/x"), JSON_PATCH, patch.to_string())
        .await
        .is(413, "250000 values");
}

#[tokio::test]
async fn json_within_strings_is_limited() {
    let server = server().await;
    let item = (0..20).fold(json!(0), |inner, _| json!({"": inner}));
    let key = format!("k:{}", json!(vec![item; 21_000]));
    let metadata = json!({"name": "x", "managedFields": [ownership("o", "Update", "v1", json!({key: {}}))]});
    server.cost("POST", MAPS, JSON, json!({"metadata": metadata}).to_string()).await.is(201, "");
}

#[tokio::test]
async fn defaults_count() {
    let server = server().await;
    let containers = vec!["{}"; 200_000].join(",");
    let pod = format!(r#"{{"metadata":{{"name":"x"}},"spec":{{"containers":[{containers}]}}}}"#);
    server.cost("POST", "/api/v1/namespaces/d/pods", JSON, pod).await.is(413, "250000 values");
}

#[tokio::test]
async fn labels_that_are_copied_to_selectors_count() {
    let server = server().await;
    let constraint = json!({"labelSelector": {}, "matchLabelKeys": vec!["a"; 10_000]});
    let metadata = json!({"name": "x", "labels": {"a": "a".repeat(1 << 20)}});
    let pod = json!({"metadata": metadata, "spec": {"topologySpreadConstraints": [constraint]}});
    server.cost("POST", "/api/v1/namespaces/d/pods", JSON, pod.to_string()).await.is(413, "250000 values");
}

#[tokio::test]
async fn patches_cannot_grow_an_object_past_the_limit() {
    let server = server().await;
    let widget =
        json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "x"}, "spec": {}});
    server.cost("POST", WIDGETS, JSON, widget.to_string()).await.is(201, "");
    let path = format!("{WIDGETS}/x");
    let patch = |key: &str| json!({"spec": {"free": {key: "a".repeat(2 << 20)}}}).to_string();
    server.cost("PATCH", &path, MERGE, patch("a")).await.is(200, "managedFields");
    server.cost("PATCH", &path, MERGE, patch("b")).await.is(413, "3145728 bytes");
}

#[tokio::test]
async fn what_selectors_compile_is_limited() {
    let server = server().await;
    let doubled = format!("optional.of(1){}.hasValue()", ".optMap(a, {a: a})".repeat(13));
    for selectors in [costly_selectors(), vec![doubled; 32]] {
        server.cost("POST", CLAIMS, JSON, claim(&selectors).to_string()).await.is(422, "64 MiB");
    }
}

/// The answers are those of kube-apiserver 1.34.
#[tokio::test]
async fn selectors_have_the_limits_of_kubernetes() {
    const VALID: &str = "\"uid\"";
    const COSTLY: &str = "Forbidden: too complex, exceeds cost limit";
    const REPEATED: &str = "invalid matches argument";
    let server = server().await;
    let nested = |levels: usize| {
        let each = |inner: String, _| format!("device.attributes.all(a, {inner})");
        (0..levels).fold("device.driver.contains('a')".to_owned(), each)
    };
    let (three, four) = (nested(3), nested(4));
    let mut wrong = Vec::new();
    for (selector, part) in [
        (three.as_str(), VALID),
        (four.as_str(), COSTLY),
        ("device.attributes['a'].model.matches('^a') && device.attributes['a']['b'].contains('c')", VALID),
        (
            "device.attributes.exists(a, a.contains('b') && device.attributes[a].all(c, c.matches('d')))",
            VALID,
        ),
        ("device.driver.matches('a{1000}')", VALID),
        ("device.driver.matches('a{1001}')", REPEATED),
        ("device.driver.matches('(a{40}){40}')", REPEATED),
        ("device.attributes['a'].model.lowerAscii().matches('^.*a100.*$')", VALID),
        (
            "device.attributes['a'].model in ['a','b'] && device.attributes['a'].x == device.attributes['a'].y",
            VALID,
        ),
        ("device.capacity['a'].memory.compareTo(quantity('1Gi')) >= 0", VALID),
        ("device.capacity['a'].memory == quantity('1Gi')", VALID),
        ("device.attributes['a'].v.isGreaterThan(semver('1.0.0'))", VALID),
        ("device.attributes['a'].v == semver('1.0.0')", VALID),
        ("device.attributes['a'].?model.orValue('').startsWith('a')", VALID),
        ("device.attributes['a'].?model.orValue('').contains('a')", COSTLY),
        ("string(device.attributes['a'].n).contains('1')", VALID),
        ("device.attributes['a'].m.split(',').exists(x, x == 'a')", VALID),
        ("'m' in device.attributes['a'] && has(device.attributes['a'].m)", VALID),
        ("device.attributes.a.m.contains('x')", COSTLY),
        ("device.attributes['a'].m + 'x' == 'y'", VALID),
        ("device.capacity['a'].x == device.capacity['a'].y", VALID),
        ("device.attributes['a'].?m == optional.of('a')", COSTLY),
    ] {
        let body = claim(&[selector.to_owned()]).to_string();
        let cost = server.cost("POST", &format!("{CLAIMS}?dryRun=All"), JSON, body).await;
        if !cost.text.contains(part) {
            wrong.push(format!("{selector}: {}", cost.text));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test]
async fn what_definitions_compile_is_limited() {
    let server = server().await;
    let pattern = |(name, text)| (name, json!({"type": "string", "pattern": text}));
    let properties: Value = names(1200).zip(patterns(1200)).map(pattern).collect();
    let body = definition("Gadget", json!({"type": "object", "properties": properties})).to_string();
    server.cost("POST", DEFINITIONS, JSON, body).await.is(422, "64 MiB");
}

#[tokio::test]
async fn errors_and_their_values_are_capped() {
    let server = server().await;
    let labels: Value =
        names(1000).map(|name| (name, "!")).chain([("a".to_owned(), &*"!".repeat(1 << 20))]).collect();
    let body = json!({"metadata": {"name": "x", "labels": labels}}).to_string();
    let cost = server.cost("POST", MAPS, JSON, body).await;
    cost.is(422, "only the first 100 errors are shown");
    assert!(cost.text.len() < 256 << 10, "{} bytes", cost.text.len());
}

/// The largest definitions of operators have about as many fields, descriptions, patterns and rules.
#[tokio::test]
async fn a_large_definition_fits() {
    let server = server().await;
    let quantity = r"^(\+|-)?(([0-9]+(\.[0-9]*)?)|(\.[0-9]+))(([KMGTPE]i)|[numkMGTPE]|([eE](\+|-)?[0-9]+))?$";
    let text = json!({"type": "string", "description": "a".repeat(60)});
    let part = |number: usize| {
        let pattern = if number < 100 { format!("^[a-z]{{1,{}}}$", number + 1) } else { quantity.to_owned() };
        let mut part = json!({"type": "object", "properties": {
            "a": text, "b": text, "c": {"type": "string", "pattern": pattern},
        }});
        if number < 400 {
            part["x-kubernetes-validations"] =
                json!([{"rule": "!has(self.a) || has(self.b) && self.b.size() < 5"}]);
        }
        (name(number), part)
    };
    let properties: Value = (0..4000).map(part).collect();
    let spec =
        json!({"type": "object", "properties": properties, "x-kubernetes-validations": [{"rule": "true"}]});
    let body = definition("Gadget", spec).to_string();
    assert!(body.len() > 1 << 20);
    server.cost("POST", &format!("{DEFINITIONS}?dryRun=All"), JSON, body).await.is(201, "");
}
