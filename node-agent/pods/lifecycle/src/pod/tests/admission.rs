//! Admission of pods.

use crate::pod::admit::{self, KnownRequests, NodeView, Refusal, Rejection};
use crate::pod::preempt;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use std::sync::Arc;

fn node() -> NodeView {
    NodeView::read(&json!({
        "metadata": {"name": "n", "labels": {"disk": "ssd", "kubernetes.io/os": "linux"}},
        "spec": {},
        "status": {"allocatable": {"cpu": "2", "memory": "1Gi", "ephemeral-storage": "10Gi", "pods": "3",
            "example.com/gpu": "1", "hugepages-2Mi": "0"}},
    }))
}

fn pod(name: &str, spec: Value) -> Pod {
    let mut spec = spec;
    if spec["containers"].is_null() {
        spec["containers"] = json!([{"name": "c"}]);
    }
    serde_json::from_value(json!({"metadata": {"name": name, "uid": name, "namespace": "d"}, "spec": spec}))
        .unwrap()
}

fn with_requests(requests: Value) -> Value {
    json!({"containers": [{"name": "c", "resources": {"requests": requests}}]})
}

fn with_port(port: Value) -> Value {
    json!({"containers": [{"name": "c", "ports": [port]}]})
}

fn refusals(p: &Pod, node: &NodeView, others: &[&Pod]) -> Vec<Refusal> {
    let shared: Vec<Arc<Pod>> = others.iter().map(|other| Arc::new((*other).clone())).collect();
    admit::refusals(p, node, others, &KnownRequests::default().sum(&shared))
}

/// Reasons and messages against admitting the pod.
fn rejections(p: &Pod, node: &NodeView, others: &[&Pod]) -> Vec<Rejection> {
    refusals(p, node, others).iter().map(Rejection::from).collect()
}

fn reasons(p: &Pod, others: &[&Pod]) -> Vec<String> {
    rejections(p, &node(), others).into_iter().map(|r| r.reason).collect()
}

#[test]
fn rejects_pods_that_do_not_fit() {
    let big = pod("big", with_requests(json!({"cpu": "1500m", "memory": "512Mi"})));
    for (spec, expected) in [
        (json!({}), vec![]),
        (with_requests(json!({"cpu": "500m", "memory": "512Mi"})), vec![]),
        (with_requests(json!({"cpu": "501m"})), vec!["OutOfcpu"]),
        (with_requests(json!({"memory": "513Mi", "cpu": "1"})), vec!["OutOfcpu", "OutOfmemory"]),
        (with_requests(json!({"ephemeral-storage": "11Gi"})), vec!["OutOfephemeral-storage"]),
        (with_requests(json!({"example.com/gpu": "1"})), vec![]),
        (with_requests(json!({"example.com/gpu": "2"})), vec!["OutOfexample.com/gpu"]),
        (with_requests(json!({"hugepages-2Mi": "2Mi"})), vec!["OutOfhugepages-2Mi"]),
        // Extended resources that the node does not list are managed by others.
        (with_requests(json!({"example.com/other": "9"})), vec![]),
        (json!({"nodeSelector": {"disk": "ssd"}}), vec![]),
        (json!({"nodeSelector": {"disk": "hdd"}}), vec!["NodeAffinity"]),
        (json!({"nodeName": "n"}), vec![]),
        (json!({"nodeName": "m"}), vec!["NodeName"]),
        (
            json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {
                "nodeSelectorTerms": [{"matchExpressions": [{"key": "disk", "operator": "NotIn", "values": ["ssd"]}]}]}}}}),
            vec!["NodeAffinity"],
        ),
        (
            json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {
                "nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n"]}]}]}}}}),
            vec![],
        ),
    ] {
        assert_eq!(reasons(&pod("p", spec.clone()), &[&big]), expected, "{spec}");
    }
    let p = pod("p", with_requests(json!({"cpu": "1"})));
    let rejection = &rejections(&p, &node(), &[&big])[0];
    assert_eq!(
        rejection.message,
        "Node didn't have enough resource: cpu, requested: 1000, used: 1500, capacity: 2000"
    );
    let mismatched = pod("p", json!({"nodeSelector": {"disk": "hdd"}}));
    let rejection = &rejections(&mismatched, &node(), &[])[0];
    assert_eq!(
        rejection.message,
        "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector"
    );
    assert!(admit::only_affinity(&refusals(&mismatched, &node(), &[])));
    assert!(!admit::only_affinity(&refusals(&p, &node(), &[&big])) && !admit::only_affinity(&[]));
}

#[test]
fn counts_pods_and_their_current_resources() {
    let small = pod("s", json!({}));
    assert_eq!(reasons(&pod("p", json!({})), &[&small, &small]), Vec::<String>::new());
    assert_eq!(reasons(&pod("p", json!({})), &[&small, &small, &small]), ["OutOfpods"]);
    // A pod that is being shrunk still holds its old resources.
    let mut shrinking = pod("s", with_requests(json!({"cpu": "100m"})));
    shrinking.status =
        serde_json::from_value(json!({"containerStatuses": [{"name": "c", "image": "i", "imageID": "",
        "ready": true, "restartCount": 0, "resources": {"requests": {"cpu": "1900m"}}}]}))
        .unwrap();
    assert_eq!(reasons(&pod("p", with_requests(json!({"cpu": "200m"}))), &[&shrinking]), ["OutOfcpu"]);
}

#[test]
fn rejects_host_port_conflicts() {
    let has = pod("h", with_port(json!({"hostPort": 80, "containerPort": 1, "hostIP": "10.0.0.1"})));
    for (port, clash) in [
        (json!({"hostPort": 80, "containerPort": 2}), true),
        (json!({"hostPort": 80, "containerPort": 2, "hostIP": "0.0.0.0"}), true),
        (json!({"hostPort": 80, "containerPort": 2, "hostIP": "10.0.0.1", "protocol": "TCP"}), true),
        (json!({"hostPort": 80, "containerPort": 2, "hostIP": "10.0.0.2"}), false),
        (json!({"hostPort": 80, "containerPort": 2, "protocol": "UDP"}), false),
        (json!({"hostPort": 81, "containerPort": 1}), false),
        (json!({"containerPort": 80}), false),
    ] {
        let p = pod("p", with_port(port.clone()));
        assert_eq!(reasons(&p, &[&has]) == ["NodePorts"], clash, "{port}");
    }
    let sidecar = json!({"initContainers": [{"name": "s", "restartPolicy": "Always",
        "ports": [{"hostPort": 80, "containerPort": 1}]}]});
    assert_eq!(reasons(&pod("p", sidecar), &[&has]), ["NodePorts"]);
}

#[test]
fn only_no_execute_taints_reject_pods() {
    let mut n = node();
    let taint = |effect: &str| serde_json::from_value(json!({"key": "k", "effect": effect})).unwrap();
    let plain = pod("p", json!({}));
    n.taints = vec![taint("NoSchedule")];
    assert_eq!(rejections(&plain, &n, &[]), []);
    n.taints.push(taint("NoExecute"));
    let rejection = rejections(&plain, &n, &[]);
    assert_eq!(rejection[0].reason, "TaintToleration");
    assert!(rejection[0].message.ends_with("node(s) had taints that the pod didn't tolerate"));
    assert_eq!(rejections(&pod("p", json!({"tolerations": [{"operator": "Exists"}]})), &n, &[]), []);
    let mut from_file = plain;
    from_file.metadata.annotations = Some([("kubernetes.io/config.source".into(), "file".into())].into());
    assert_eq!(rejections(&from_file, &n, &[]), []);
}

#[test]
fn rejects_pods_that_the_machine_does_not_support() {
    let machine = admit::Machine { kernel: admit::kernel_version("5.15.0-91-generic"), ..Default::default() };
    let rejection = |spec: Value| admit::forbidden(&pod("p", spec), &machine).map(|r| (r.reason, r.message));
    let sysctl = |name: &str| json!({"securityContext": {"sysctls": [{"name": name, "value": "1"}]}});
    assert_eq!(rejection(sysctl("net.ipv4.tcp_rmem")), None);
    let forbidden = "forbidden sysctl: \"kernel.msgmax\" not allowlisted".to_owned();
    assert_eq!(rejection(sysctl("kernel.msgmax")), Some(("SysctlForbidden".to_owned(), forbidden)));
    let allowing = admit::Machine { sysctls: vec!["kernel.msg*".parse().unwrap()], ..machine.clone() };
    assert_eq!(admit::forbidden(&pod("p", sysctl("kernel.msgmax")), &allowing), None);
    assert_eq!(rejection(json!({"os": {"name": "windows"}})).unwrap().0, "PodOSNotSupported");
    assert_eq!(rejection(json!({"os": {"name": "linux"}})), None);
    let confined = json!({"securityContext": {"appArmorProfile": {"type": "RuntimeDefault"}}});
    assert_eq!(rejection(confined).unwrap().0, "AppArmor");
}

#[test]
fn strict_groups_need_support_of_the_runtime() {
    let strict = pod("p", json!({"securityContext": {"supplementalGroupsPolicy": "Strict"}}));
    let merge = pod("p", json!({"securityContext": {"supplementalGroupsPolicy": "Merge"}}));
    let rejection = admit::groups_refusal(&strict, &node()).unwrap();
    assert_eq!(rejection.reason, "SupplementalGroupsPolicyNotSupported");
    assert_eq!(admit::groups_refusal(&merge, &node()), None);
    let capable = NodeView::read(&json!({"status": {"features": {"supplementalGroupsPolicy": true}}}));
    assert_eq!(admit::groups_refusal(&strict, &capable), None);
}

fn insufficient(resource: &str, requested: i64, used: i64, capacity: i64) -> Refusal {
    Refusal::Insufficient { resource: resource.into(), requested, used, capacity }
}

#[test]
fn preempts_the_fewest_and_smallest_pods() {
    let critical = pod("critical", json!({"priority": 2_000_000_000}));
    let both = json!({"cpu": "400m", "memory": "10Mi"});
    let burst = pod("burst", with_requests(json!({"cpu": "300m"})));
    let small = pod("small", with_requests(json!({"cpu": "200m"})));
    let guaranteed =
        pod("sure", json!({"containers": [{"name": "c", "resources": {"requests": both, "limits": both}}]}));
    let best_effort = pod("best", json!({}));
    let all = [&burst, &small, &guaranteed, &best_effort];
    let preempted = |r: &[Refusal]| preempt::decide(&critical, r, &all);
    assert_eq!(preempted(&[]), Ok(vec![]));
    // 200m are missing: `small` suffices; 300m: `burst`; 500m: both, while the Guaranteed pod stays.
    assert_eq!(preempted(&[insufficient("cpu", 500, 1700, 2000)]), Ok(vec![1]));
    assert_eq!(preempted(&[insufficient("cpu", 600, 1700, 2000)]), Ok(vec![0]));
    assert_eq!(preempted(&[insufficient("cpu", 800, 1700, 2000)]), Ok(vec![0, 1]));
    assert_eq!(
        preempted(&[insufficient("cpu", 900, 1700, 2000)]),
        Ok(vec![1, 2]),
        "the smallest sufficient set"
    );
    // If only the number of pods is exceeded, the BestEffort pod is preempted.
    assert_eq!(preempted(&[insufficient("pods", 1, 4, 4)]), Ok(vec![3]));
    let much = preempted(&[insufficient("cpu", 2000, 1700, 2000)]).unwrap_err();
    assert_eq!(much.reason, "UnexpectedAdmissionError");
    assert!(
        much.message.ends_with("no set of running pods found to reclaim resources: [(res: cpu, q: 800), ]"),
        "{much:?}"
    );
    let mismatch = refusals(&pod("x", json!({"nodeName": "m"})), &node(), &[]);
    assert_eq!(
        preempted(&[insufficient("cpu", 500, 1700, 2000), mismatch[0].clone()]).unwrap_err().reason,
        "NodeName"
    );
    // Pods that are not critical preempt no others.
    let plain = pod("plain", json!({"priority": 5}));
    let low = pod("low", json!({"priority": 1}));
    assert_eq!(
        preempt::decide(&plain, &[insufficient("pods", 1, 4, 4)], &[&low]).unwrap_err().reason,
        "OutOfpods"
    );
    let other = pod("other", json!({"priority": 2_000_001_000}));
    assert!(preempt::decide(&critical, &[insufficient("pods", 1, 4, 4)], &[&other]).is_err());
    assert_eq!(preempt::decide(&other, &[insufficient("pods", 1, 4, 4)], &[&critical]), Ok(vec![0]));
}
