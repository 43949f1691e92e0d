//! What the libraries and frameworks that webhooks are written with make of their answers.

use super::*;
use base64::engine::general_purpose::STANDARD;

#[tokio::test]
async fn patches_may_be_empty_in_any_spelling_and_wrapped_in_lines() {
    let server = server().await;
    let hooks = Hooks::start(|_, request| {
        let object = if request["object"].is_null() { &request["oldObject"] } else { &request["object"] };
        let encoded = STANDARD.encode(object["data"]["patch"].as_str().unwrap());
        let lines: Vec<&str> =
            encoded.as_bytes().chunks(6).map(|line| str::from_utf8(line).unwrap()).collect();
        json!({"allowed": true, "patchType": "JSONPatch", "patch": lines.join("\r\n") + "\n"})
    })
    .await;
    configure(&server, "mutating", "m", json!([hooks.webhook("m", json!({}))])).await;
    for patch in ["null", "[]", " [ ]\n", "null\n"] {
        server.make(CONFIG_MAPS, config_map("a", json!({"patch": patch}))).await;
        // A deletion has no object to patch.
        assert_eq!(
            server.send(ROOT, "DELETE", &format!("{CONFIG_MAPS}/a"), &Value::Null).await.code,
            200,
            "{patch}"
        );
    }
    let patch = json!([{"op": "add", "path": "/data/seen", "value": "yes"}]).to_string();
    assert_eq!(
        server.make(CONFIG_MAPS, config_map("b", json!({"patch": patch}))).await["data"]["seen"],
        "yes"
    );
    assert_eq!(server.write(ROOT, "POST", CONFIG_MAPS, config_map("c", json!({"patch": "{}"}))).await.0, 500);
}

#[tokio::test]
async fn webhooks_are_called_behind_external_names_and_redirects_on_their_own_server() {
    let server = server().await;
    let hooks = https_server(|path, review| {
        std::future::ready(match path.as_str() {
            "/hook/" => json!({"kind": review["kind"], "apiVersion": review["apiVersion"],
                "response": {"uid": review["request"]["uid"], "allowed": true}}),
            _ => json!({"redirect": review["request"]["object"]["data"]["to"]}),
        })
    })
    .await;
    let service =
        json!({"metadata": {"name": "hook"}, "spec": {"type": "ExternalName", "externalName": "localhost"}});
    server.make("/api/v1/namespaces/d/services", service).await;
    let service = json!({"namespace": "d", "name": "hook", "port": hooks.port, "path": "/hook"});
    let client = json!({"service": service, "caBundle": hooks.authority});
    configure(&server, "validating", "v", json!([webhook("v", client, json!({}))])).await;
    let create = async |to: &str| {
        server
            .write(ROOT, "POST", &format!("{CONFIG_MAPS}?dryRun=All"), config_map("a", json!({"to": to})))
            .await
    };
    for to in ["/hook/", &format!("https://hook.d.svc:{}/hook/?timeout=10s", hooks.port)] {
        assert_eq!(create(to).await.0, 201, "{to}");
    }
    let elsewhere = create(&format!("https://localhost:{}/hook/", hooks.port)).await;
    assert!(elsewhere.1.contains("redirected to another server"), "{elsewhere:?}");
    let circle = create("/hook").await;
    assert!(circle.1.ends_with("stopped after 10 redirects"), "{circle:?}");
}
