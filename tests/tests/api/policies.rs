//! Admission policies as kubectl shows them: a limit with a parameter, warnings, annotations in the audit log, and a sidecar.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_tests::{TestCluster, objects};

const LIMIT: &str = "replicalimit.example.com";
const EXPRESSION: &str = "object.spec.replicas <= params.maxReplicas";

/// Starts the server again with an audit log of all requests.
fn restart_with_audit_log(cluster: &TestCluster, log: &Path) -> Result<()> {
    let policy = cluster.config.dir.join("audit-policy.yaml");
    fs::write(&policy, "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n- level: Metadata\n")?;
    let flags = ["--audit-policy-file", "--audit-log-path"].map(OsStr::new);
    cluster.restart_server_with(&[flags[0], policy.as_os_str(), flags[1], log.as_os_str()])
}

/// The kind of the policy's parameters.
fn parameter_kind() -> Value {
    let schema = json!({"type": "object", "properties": {"maxReplicas": {"type": "integer"}}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "replicalimits.rules.example.com"},
        "spec": {
            "group": "rules.example.com", "scope": "Namespaced",
            "names": {"plural": "replicalimits", "singular": "replicalimit", "kind": "ReplicaLimit"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}],
        },
    })
}

fn limit() -> Value {
    let rule = json!({
        "apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"],
        "resources": ["deployments"],
    });
    json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicy",
        "metadata": {"name": LIMIT},
        "spec": {
            "failurePolicy": "Fail",
            "paramKind": {"apiVersion": "rules.example.com/v1", "kind": "ReplicaLimit"},
            "matchConstraints": {"resourceRules": [rule]},
            "validations": [{"expression": EXPRESSION, "reason": "Invalid"}],
            "auditAnnotations": [
                {"key": "replicas", "valueExpression": "'wants ' + string(object.spec.replicas)"},
            ],
        },
    })
}

/// Binds the limit to the namespaces of an environment.
fn binding(environment: &str, actions: &[&str]) -> Value {
    json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicyBinding",
        "metadata": {"name": environment},
        "spec": {
            "policyName": LIMIT, "validationActions": actions,
            "paramRef": {"name": "limit", "namespace": "default", "parameterNotFoundAction": "Deny"},
            "matchResources": {"namespaceSelector": {"matchLabels": {"environment": environment}}},
        },
    })
}

#[test]
fn policies_deny_warn_annotate_and_add_a_sidecar() -> Result<()> {
    let cluster = TestCluster::start_control_plane()?;
    let log = cluster.config.dir.join("audit.log");
    restart_with_audit_log(&cluster, &log)?;
    for environment in ["production", "test"] {
        let labels = json!({"environment": environment});
        let metadata = json!({"name": environment, "labels": labels});
        cluster.apply(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}))?;
    }
    replicas_are_limited(&cluster)?;
    annotations_are_in_the_audit_log(&cluster, &log)?;
    sidecar_is_added(&cluster)
}

fn replicas_are_limited(cluster: &TestCluster) -> Result<()> {
    cluster.apply(&parameter_kind())?;
    cluster.kubectl(&["wait", "--for=condition=Established", "crd/replicalimits.rules.example.com"])?;
    let parameter = |replicas: usize| {
        json!({
            "apiVersion": "rules.example.com/v1", "kind": "ReplicaLimit",
            "metadata": {"name": "limit", "namespace": "default"}, "maxReplicas": replicas,
        })
    };
    cluster.apply(&parameter(3))?;
    cluster.apply(&limit())?;
    cluster.apply(&binding("production", &["Deny"]))?;
    cluster.apply(&binding("test", &["Warn", "Audit"]))?;

    let create = |namespace: &str, replicas: usize, more: &[&str]| {
        let words = [&["create", "--namespace", namespace, "-f", "-"], more].concat();
        cluster.kubectl_with(&words, &objects::deployment("web", replicas).to_string())
    };
    let denial = format!(
        "ValidatingAdmissionPolicy '{LIMIT}' with binding 'production' denied request: failed expression: {EXPRESSION}"
    );
    let dry_run = ["--dry-run=server"];
    cluster.wait("the policy to deny a Deployment", || {
        create("production", 4, &dry_run).is_ok_and(|denied| denied.stderr.contains(&denial))
    })?;
    let allowed = create("production", 3, &[])?;
    ensure!(allowed.code == Some(0) && allowed.stderr.is_empty(), "{allowed:?}");

    let warning = format!(
        "Warning: Validation failed for ValidatingAdmissionPolicy '{LIMIT}' with binding 'test': failed expression: {EXPRESSION}"
    );
    cluster.wait("the policy to warn", || {
        create("test", 4, &dry_run).is_ok_and(|warned| warned.stderr.contains(&warning))
    })?;
    let warned = create("test", 4, &[])?;
    ensure!(warned.code == Some(0) && warned.stderr.contains(&warning), "{warned:?}");

    // Another parameter applies without a change of the policy.
    cluster.apply(&parameter(5))?;
    cluster.wait("the new limit", || {
        create("test", 5, &dry_run).is_ok_and(|allowed| !allowed.stderr.contains("Validation failed"))
    })
}

/// The event of the Deployment that was created in spite of the limit.
fn recorded_creation(log: &Path) -> Option<Value> {
    let text = fs::read_to_string(log).ok()?;
    let mut events = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    events.find(|event| {
        let (object, uri) = (&event["objectRef"], event["requestURI"].as_str().unwrap_or_default());
        event["stage"] == "ResponseComplete"
            && event["verb"] == "create"
            && object["resource"] == "deployments"
            && object["namespace"] == "test"
            && !uri.contains("dryRun")
    })
}

fn annotations_are_in_the_audit_log(cluster: &TestCluster, log: &Path) -> Result<()> {
    cluster.wait("the Deployment in the audit log", || recorded_creation(log).is_some())?;
    let event = recorded_creation(log).context("no event of the Deployment")?;
    let annotations = &event["annotations"];
    assert_eq!(annotations[format!("{LIMIT}/replicas")], "wants 4", "{event}");
    let failure = annotations["validation.policy.admission.k8s.io/validation_failure"].as_str();
    ensure!(failure.is_some_and(|failure| failure.contains(EXPRESSION)), "{event}");
    Ok(())
}

fn sidecar_is_added(cluster: &TestCluster) -> Result<()> {
    let rule =
        json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]});
    let has_none =
        "!has(object.spec.initContainers) || !object.spec.initContainers.exists(c, c.name == 'proxy')";
    let sidecar = "Object{spec: Object.spec{initContainers: [Object.spec.initContainers{\
                   name: 'proxy', image: 'localhost/proxy:1', restartPolicy: 'Always'}]}}";
    cluster.apply(&json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingAdmissionPolicy",
        "metadata": {"name": "sidecar.example.com"},
        "spec": {
            "failurePolicy": "Fail", "reinvocationPolicy": "IfNeeded",
            "matchConstraints": {"resourceRules": [rule]},
            "matchConditions": [{"name": "has-no-proxy", "expression": has_none}],
            "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": sidecar}}],
        },
    }))?;
    cluster.apply(&json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingAdmissionPolicyBinding",
        "metadata": {"name": "sidecar.example.com"}, "spec": {"policyName": "sidecar.example.com"},
    }))?;
    let create = |pod: &Value| {
        let words = ["create", "--namespace=test", "--dry-run=server", "--output=json", "-f", "-"];
        cluster.kubectl_with(&words, &pod.to_string())
    };
    let containers = |pod: &Value| -> Vec<Value> {
        let created = create(pod).map(|created| created.stdout).unwrap_or_default();
        let created: Value = serde_json::from_str(&created).unwrap_or_default();
        created["spec"]["initContainers"].as_array().cloned().unwrap_or_default()
    };
    let mut pod = objects::pod("web", &["sleep"], "Always");
    cluster.wait("the sidecar in a new pod", || {
        let added = containers(&pod);
        added.len() == 1 && added[0]["name"] == "proxy" && added[0]["restartPolicy"] == "Always"
    })?;
    // Other init containers stay, and a pod with a proxy of its own keeps that.
    pod["spec"]["initContainers"] = json!([{"name": "prepare", "image": "localhost/prepare:1"}]);
    let names: Vec<Value> = containers(&pod).iter().map(|container| container["name"].clone()).collect();
    ensure!(names.len() == 2 && names.contains(&json!("prepare")), "{names:?}");
    pod["spec"]["initContainers"] = json!([{"name": "proxy", "image": "localhost/own:1"}]);
    let own = containers(&pod);
    ensure!(own.len() == 1 && own[0]["image"] == "localhost/own:1", "{own:?}");
    Ok(())
}
