//! Invalid requests are rejected with the same `Status` as by Kubernetes, and change nothing.

use anyhow::Result;
use serde_json::{Value, json};
use skep_tests::{TestCluster, objects};
use xtask::api::{ApiResponse, elements};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn config_map(name: &str, data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

/// Checks that a response is a `Status` of failure with this code and reason, and this text in its message.
fn assert_refused(response: &ApiResponse, code: u16, reason: &str, part: &str) -> Result<Value> {
    let status = response.json()?;
    assert_eq!(response.status, code, "{status}");
    assert_eq!(
        (&status["kind"], &status["status"], &status["code"]),
        (&json!("Status"), &json!("Failure"), &json!(code))
    );
    assert_eq!(status["reason"], reason, "{status}");
    let message = status["message"].as_str().unwrap_or_default();
    assert!(message.contains(part), "no {part:?} in {message:?}");
    Ok(status)
}

fn cause(status: &Value, field: &str) {
    let causes = elements(&status["details"]["causes"]);
    assert!(causes.iter().any(|cause| cause["field"] == field), "no cause at {field}: {status}");
}

#[test]
fn invalid_requests_are_rejected_with_a_status() -> Result<()> {
    let cluster = TestCluster::start_control_plane()?;
    let api = &cluster.api;
    let absent = |name: &str| -> Result<()> {
        assert_eq!(api.get(&format!("{CONFIG_MAPS}/{name}"))?.status, 404, "{name} was written");
        Ok(())
    };

    // Unknown field under strict validation.
    let mut object = config_map("strict", json!({}));
    object["nonsense"] = json!(1);
    let response = api.create(&format!("{CONFIG_MAPS}?fieldValidation=Strict"), &object)?;
    assert_refused(&response, 400, "BadRequest", "unknown field \"nonsense\"")?;
    absent("strict")?;

    // Wrong type.
    let response = api.create(CONFIG_MAPS, &config_map("typed", json!("text")))?;
    assert_refused(&response, 400, "BadRequest", "data")?;
    absent("typed")?;

    // Invalid name.
    let response = api.create(CONFIG_MAPS, &config_map("No_Name", json!({})))?;
    cause(&assert_refused(&response, 422, "Invalid", "metadata.name")?, "metadata.name");

    // Already exists.
    api.create(CONFIG_MAPS, &config_map("twice", json!({"a": "1"})))?.success()?;
    let response = api.create(CONFIG_MAPS, &config_map("twice", json!({"a": "2"})))?;
    assert_refused(&response, 409, "AlreadyExists", "configmaps \"twice\" already exists")?;
    let kept = api.get(&format!("{CONFIG_MAPS}/twice"))?.success()?;
    assert_eq!(kept["data"]["a"], "1");

    // A stale resourceVersion.
    api.merge(&format!("{CONFIG_MAPS}/twice"), &json!({"data": {"a": "3"}}))?.success()?;
    let mut stale = kept.clone();
    stale["data"]["a"] = json!("4");
    let put = |path: &str, object: &Value| -> Result<ApiResponse> {
        api.request("PUT".parse()?, path, "application/json", serde_json::to_vec(object)?)
    };
    assert_refused(
        &put(&format!("{CONFIG_MAPS}/twice"), &stale)?,
        409,
        "Conflict",
        "the object has been modified",
    )?;
    assert_eq!(api.get(&format!("{CONFIG_MAPS}/twice"))?.success()?["data"]["a"], "3");

    // An immutable field.
    let selector = json!({"spec": {"selector": {"matchLabels": {"app": "other"}}, "template": {"metadata": {"labels": {"app": "other"}}}}});
    cluster.create("/apis/apps/v1/namespaces/default/deployments", &objects::deployment("fixed", 0))?;
    let response = api.merge("/apis/apps/v1/namespaces/default/deployments/fixed", &selector)?;
    cause(&assert_refused(&response, 422, "Invalid", "field is immutable")?, "spec.selector");

    // Data over 1 MiB, and a body over 3 MiB.
    let response = api.create(CONFIG_MAPS, &config_map("large", json!({"a": "x".repeat((1 << 20) + 1)})))?;
    assert_refused(&response, 422, "Invalid", "Too long")?;
    absent("large")?;
    // The server responds before it has read the whole body. kubectl reads the response meanwhile, the test's own client does
    // not.
    let huge = config_map("huge", json!({"a": "x".repeat((3 << 20) + 1)})).to_string();
    let output = cluster.kubectl_with(&["create", "--raw", CONFIG_MAPS, "-f", "-"], &huge)?;
    assert!(output.code != Some(0) && output.stderr.contains("RequestEntityTooLarge"), "{output:?}");
    absent("huge")?;

    // Invalid JSON, and an object that does not exist.
    let response = api.request("POST".parse()?, CONFIG_MAPS, "application/json", b"{".to_vec())?;
    assert_refused(&response, 400, "BadRequest", "")?;
    assert_refused(
        &api.get(&format!("{CONFIG_MAPS}/nobody"))?,
        404,
        "NotFound",
        "configmaps \"nobody\" not found",
    )?;
    Ok(())
}
