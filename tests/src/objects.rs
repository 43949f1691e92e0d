//! Objects for tests.

use serde_json::{Value, json};
use xtask::cluster::containerd::DEMO_IMAGE;

fn container(arguments: &[&str]) -> Value {
    json!({
        "name": "demo", "image": DEMO_IMAGE, "imagePullPolicy": "IfNotPresent", "args": arguments,
        "env": [{"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
    })
}

/// A pod that runs the demo program with these arguments.
#[must_use]
pub fn pod(name: &str, arguments: &[&str], restart: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"restartPolicy": restart, "terminationGracePeriodSeconds": 2, "containers": [container(arguments)]},
    })
}

/// A pod that fails when it is evicted. Pods whose containers exit with 0 succeed, also then.
#[must_use]
pub fn failing_pod(name: &str, arguments: &[&str], restart: &str) -> Value {
    let mut pod = pod(name, arguments, restart);
    pod["spec"]["os"] = json!({"name": "linux"});
    pod["spec"]["containers"][0]["lifecycle"] = json!({"stopSignal": "SIGKILL"});
    pod
}

/// A Deployment of demo servers with a readiness probe every second. Tests can switch the readiness with a request.
#[must_use]
pub fn deployment(name: &str, replicas: usize) -> Value {
    let mut server = container(&["serve", "--port", "8080"]);
    server["ports"] = json!([{"containerPort": 8080}]);
    server["readinessProbe"] =
        json!({"httpGet": {"path": "/readyz", "port": 8080}, "periodSeconds": 1, "failureThreshold": 1});
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"terminationGracePeriodSeconds": 2, "containers": [server]},
            },
        },
    })
}

/// A Service for the pods of [`deployment`], with port 80 over TCP and UDP.
#[must_use]
pub fn service(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {
            "selector": {"app": name},
            "ports": [
                {"name": "http", "port": 80, "targetPort": 8080, "protocol": "TCP"},
                {"name": "echo", "port": 80, "targetPort": 8080, "protocol": "UDP"},
            ],
        },
    })
}

/// A claim with this access mode, of the default StorageClass.
#[must_use]
pub fn claim(name: &str, mode: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
        "spec": {"accessModes": [mode], "resources": {"requests": {"storage": "100Mi"}}},
    })
}

/// A StatefulSet whose pods run the demo program with these arguments. Each pod has a claim, `data-` and its name, mounted at `/data`.
#[must_use]
pub fn stateful_set(name: &str, replicas: usize, arguments: &[&str]) -> Value {
    let mut container = container(arguments);
    container["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet",
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {
            "replicas": replicas,
            "serviceName": name,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"terminationGracePeriodSeconds": 2, "containers": [container]},
            },
            "volumeClaimTemplates": [claim("data", "ReadWriteOnce")],
        },
    })
}
