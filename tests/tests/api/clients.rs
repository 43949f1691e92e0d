//! Other clients of Kubernetes: the Python client, and kubectl with server-side apply.

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_tests::TestCluster;
use xtask::run::{command, text};

#[test]
fn python_client_works() -> Result<()> {
    let cluster = TestCluster::start_control_plane()?;
    let python = xtask::python::with_client(&cluster.layout)?;
    let script = cluster.layout.root.join("tests/clients/walk.py");
    let mut walk = command(python);
    walk.arg(script).env("KUBECONFIG", cluster.config.kubeconfig()).env("NO_PROXY", "*");
    assert_eq!(text(&mut walk)?, "well\n");
    Ok(())
}

/// Runs `kubectl apply --server-side` as a field manager.
fn apply(cluster: &TestCluster, manager: &str, object: &Value, more: &[&str]) -> Result<skep_tests::Output> {
    let writer = format!("--field-manager={manager}");
    let arguments = [&["apply", "--server-side", &writer, "-f", "-"], more].concat();
    cluster.kubectl_with(&arguments, &object.to_string())
}

fn owners(object: &Value) -> Vec<&str> {
    let entries = object["metadata"]["managedFields"].as_array();
    entries.into_iter().flatten().filter_map(|entry| entry["manager"].as_str()).collect()
}

#[test]
fn server_side_apply_works_from_kubectl() -> Result<()> {
    let cluster = TestCluster::start_control_plane()?;
    field_managers_share_an_object(&cluster)?;
    client_side_apply_can_be_migrated(&cluster)
}

fn field_managers_share_an_object(cluster: &TestCluster) -> Result<()> {
    let deployment = |labels: Value, replicas: Value, image: &str| {
        let mut spec = json!({
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "app", "image": image}]},
            },
        });
        if !replicas.is_null() {
            spec["replicas"] = replicas;
        }
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "labels": labels}, "spec": spec})
    };
    let read = || -> Result<Value> {
        cluster.api.get("/apis/apps/v1/namespaces/default/deployments/web")?.success()
    };
    let first =
        apply(cluster, "one", &deployment(json!({"by": "one"}), json!(2), "example.invalid/a:1"), &[])?;
    assert_eq!(first.stdout, "deployment.apps/web serverside-applied\n", "{first:?}");

    // A different value is a conflict, whose message has the owner and the field. The object is unchanged.
    let other = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": {"replicas": 5}});
    let refused = apply(cluster, "two", &other, &[])?;
    assert_eq!(refused.code, Some(1));
    assert!(refused.stderr.contains("conflict with \"one\": .spec.replicas"), "{refused:?}");
    assert_eq!(read()?["spec"]["replicas"], 2);

    // With force, the second manager takes over the field; the first one releases it by not applying it.
    assert_eq!(apply(cluster, "two", &other, &["--force-conflicts"])?.code, Some(0));
    assert_eq!(read()?["spec"]["replicas"], 5);
    let without = deployment(json!({"by": "one"}), Value::Null, "example.invalid/a:2");
    assert_eq!(apply(cluster, "one", &without, &[])?.code, Some(0));
    let shared = read()?;
    assert_eq!(shared["spec"]["replicas"], 5, "the other manager's value is kept");
    assert_eq!(shared["spec"]["template"]["spec"]["containers"][0]["image"], "example.invalid/a:2");

    // Managers that apply the same value share the field. A field without owner gets its default.
    let same = json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "web", "labels": {"by": "one", "team": "two"}}});
    assert_eq!(apply(cluster, "two", &same, &[])?.code, Some(0));
    let shared = read()?;
    assert_eq!(shared["spec"]["replicas"], 1, "a field without owner has its default");
    assert_eq!(shared["metadata"]["labels"], json!({"by": "one", "team": "two"}));
    let writers = owners(&shared);
    assert!(writers.contains(&"one") && writers.contains(&"two"), "{writers:?}");
    let unlabelled = deployment(json!({}), Value::Null, "example.invalid/a:2");
    assert_eq!(apply(cluster, "one", &unlabelled, &[])?.code, Some(0));
    assert_eq!(read()?["metadata"]["labels"]["by"], "one", "the other manager still owns it");
    Ok(())
}

fn client_side_apply_can_be_migrated(cluster: &TestCluster) -> Result<()> {
    let map = |data: Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": data});
    cluster.apply(&map(json!({"keep": "1", "drop": "2"})))?;
    let applied = apply(cluster, "kubectl", &map(json!({"keep": "1"})), &[])?;
    assert_eq!(applied.code, Some(0), "{applied:?}");
    let stored = cluster.api.get("/api/v1/namespaces/default/configmaps/m")?.success()?;
    assert_eq!(stored["data"], json!({"keep": "1"}), "kubectl can remove fields that it applied before");
    assert!(!owners(&stored).contains(&"kubectl-client-side-apply"), "{stored}");
    let refused = apply(cluster, "other", &map(json!({"keep": "3"})), &[])?;
    let message = refused.stderr.lines().next().context("an error")?;
    assert!(message.contains("conflict with \"kubectl\""), "{refused:?}");
    Ok(())
}
