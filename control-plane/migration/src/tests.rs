//! The plan, with objects in the form that k3s and kubeadm give them.

use crate::plan::Plan;
use crate::source::{Form, Kind};
use serde_json::{Value, json};
use skep_object::json::text;
use skep_object::{GroupVersion, GroupVersionKind};

/// An object with the UID of its name. `name` may begin with a namespace.
fn object(api_version: &str, kind: &str, name: &str, mut rest: Value) -> Value {
    let (namespace, name) = name.split_once('/').unwrap_or(("", name));
    (rest["apiVersion"], rest["kind"]) = (api_version.into(), kind.into());
    (rest["metadata"]["name"], rest["metadata"]["uid"]) = (name.into(), name.into());
    if !namespace.is_empty() {
        rest["metadata"]["namespace"] = namespace.into();
    }
    rest
}

fn owned_by(api_version: &str, kind: &str, name: &str) -> Value {
    json!({"ownerReferences": [{"apiVersion": api_version, "kind": kind, "name": name, "uid": name, "controller": true}]})
}

/// The object as it is stored.
async fn take(plan: &mut Plan, object: Value) -> Option<Value> {
    let GroupVersion { group, version } = GroupVersion::parse(text(&object, "apiVersion"));
    let gvk = GroupVersionKind::new(group, version, text(&object, "kind").to_owned());
    let row = skep_kinds::table().by_kind(&gvk).cloned();
    let plural = row.as_ref().map_or("things".to_owned(), |row| row.plural.to_string());
    let form =
        row.map_or(if gvk.group.ends_with("k8s.io") { Form::Unknown } else { Form::Custom }, Form::BuiltIn);
    let (_, value) = plan.take(&Kind { gvk, plural, form }, object).await.unwrap().pop()?;
    Some(serde_json::from_slice(&value).unwrap())
}

fn workload(kind: &str, name: &str, volumes: &Value) -> Value {
    let pod = json!({"containers": [{"name": "a", "image": "a:1", "resources": {}}], "volumes": volumes});
    let template = json!({"metadata": {"creationTimestamp": null, "labels": {"a": "b"}}, "spec": pod});
    object(
        "apps/v1",
        kind,
        name,
        json!({"spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template}}),
    )
}

fn service(name: &str, address: &str) -> Value {
    let spec = json!({"type": "LoadBalancer", "clusterIP": address, "clusterIPs": [address], "ports": [{"port": 80, "nodePort": 31000}]});
    let metadata = json!({"finalizers": ["service.kubernetes.io/load-balancer-cleanup"]});
    object(
        "v1",
        "Service",
        name,
        json!({"metadata": metadata, "spec": spec, "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}}),
    )
}

fn said(plan: &Plan) -> String {
    plan.report.to_string().split_whitespace().collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn the_add_ons_of_k3s_are_replaced_and_its_volumes_stay() {
    let plan = &mut Plan::new("v1.33.4+k3s1");
    for replaced in [
        workload("DaemonSet", "kube-system/svclb-traefik-1a2b", &json!([])),
        workload("Deployment", "kube-system/coredns", &json!([])),
        object(
            "apps/v1",
            "ReplicaSet",
            "kube-system/coredns-1",
            json!({"metadata": owned_by("apps/v1", "Deployment", "coredns")}),
        ),
        service("kube-system/kube-dns", "10.43.0.10"),
        service("default/kubernetes", "10.43.0.1"),
        object("v1", "Secret", "kube-system/one.node-password.k3s", json!({})),
    ] {
        assert_eq!(take(plan, replaced).await, None);
    }
    assert!(take(plan, workload("Deployment", "shop/coredns", &json!([]))).await.is_some());
    let traefik = take(plan, service("kube-system/traefik", "10.43.200.7")).await.unwrap();
    assert!(
        traefik["metadata"]["finalizers"].is_null() && traefik["status"]["loadBalancer"]["ingress"].is_null()
    );
    assert_eq!(
        (&traefik["spec"]["clusterIP"], &traefik["spec"]["ports"][0]["nodePort"]),
        (&json!("10.43.200.7"), &json!(31000))
    );

    let metadata = json!({"labels": {"disk": "ssd"}, "annotations": {"k3s.io/node-args": "[]"}, "finalizers": ["wrangler.cattle.io/node"]});
    let taints = json!([{"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"}, {"key": "db", "effect": "NoSchedule"}]);
    let spec = json!({"podCIDR": "10.42.3.0/24", "podCIDRs": ["10.42.3.0/24"], "providerID": "k3s://one", "taints": taints});
    let node =
        take(plan, object("v1", "Node", "one", json!({"metadata": metadata, "spec": spec}))).await.unwrap();
    assert_eq!(node["spec"], json!({"taints": [taints[1]]}));
    assert_eq!(node["metadata"], json!({"name": "one", "uid": "one", "labels": {"disk": "ssd"}}));

    let spec = json!({"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "persistentVolumeReclaimPolicy": "Delete",
        "hostPath": {"path": "/var/lib/rancher/k3s/storage/pvc-1", "type": "DirectoryOrCreate"}});
    let metadata = json!({"annotations": {"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"}});
    let volume =
        take(plan, object("v1", "PersistentVolume", "pvc-1", json!({"metadata": metadata, "spec": spec})))
            .await
            .unwrap();
    assert_eq!(
        [text(&volume, "/spec/hostPath/type"), text(&volume, "/spec/persistentVolumeReclaimPolicy")],
        ["Directory", "Retain"]
    );
    let class = object(
        "storage.k8s.io/v1",
        "StorageClass",
        "local-path",
        json!({"provisioner": "rancher.io/local-path"}),
    );
    assert_eq!(take(plan, class).await.unwrap()["provisioner"], "skep.dev/local");

    let settings: Value =
        serde_json::from_slice(&plan.settings(jiff::Timestamp::UNIX_EPOCH).unwrap().1).unwrap();
    let expected = json!({"cluster-cidr": "10.42.0.0/16", "cluster-dns": "10.43.0.10", "load-balancer": "nodes", "service-cluster-ip-range": "10.43.0.0/16"});
    assert_eq!(settings["data"], expected);
    assert!(!plan.report.has_problems() && said(plan).contains("k3s-uninstall.sh"), "{}", plan.report);
    assert!(plan.report.to_string().lines().all(|line| line.len() <= 80));
}

#[tokio::test]
async fn the_service_range_has_all_addresses_and_begins_with_that_of_the_api() {
    for (api, other, expected) in [
        ("10.96.0.1", "10.111.3.4", "10.96.0.0/12"),
        ("10.152.183.1", "10.152.183.9", "10.152.183.0/24"),
        ("10.0.0.1", "fd00::5", "10.0.0.0/16,fd00::/112"),
    ] {
        let plan = &mut Plan::new("");
        take(plan, service("a/other", other)).await;
        take(plan, service("default/kubernetes", api)).await;
        plan.settings(jiff::Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(plan.report.settings["service-cluster-ip-range"], expected);
    }
}

#[tokio::test]
async fn a_revision_of_an_earlier_kubernetes_equals_the_template_of_its_owner() {
    for kind in ["StatefulSet", "DaemonSet"] {
        let (plan, owner) = (&mut Plan::new(""), workload(kind, "a/db", &json!([])));
        let mut template = owner["spec"]["template"].clone();
        template["$patch"] = "replace".into();
        let rest = json!({"metadata": owned_by("apps/v1", kind, "db"), "revision": 1, "data": {"spec": {"template": template}}});
        let mut expected = take(plan, owner).await.unwrap()["spec"]["template"].take();
        expected["$patch"] = "replace".into();
        let revision = take(plan, object("apps/v1", "ControllerRevision", "a/db-1", rest)).await.unwrap();
        assert!(
            revision["data"] == json!({"spec": {"template": expected}}) && expected != template,
            "{revision}"
        );
    }
}

#[tokio::test]
async fn only_pods_that_nothing_would_replace_are_kept() {
    for (metadata, phase, expected) in [
        (owned_by("apps/v1", "ReplicaSet", "a"), "Running", None),
        (owned_by("v1", "Node", "a"), "Running", None),
        (owned_by("batch/v1", "Job", "a"), "Running", None),
        (owned_by("batch/v1", "Job", "a"), "Succeeded", Some("Succeeded")),
        (owned_by("postgresql.cnpg.io/v1", "Cluster", "a"), "Running", Some("Pending")),
        (json!({}), "Failed", Some("Failed")),
    ] {
        let rest = json!({"metadata": metadata, "spec": {"containers": [{"name": "a", "image": "a"}]}, "status": {"phase": phase}});
        let kept = take(&mut Plan::new(""), object("v1", "Pod", "a/p", rest)).await;
        assert_eq!(kept.as_ref().map(|pod| text(pod, "/status/phase")), expected, "{metadata}");
    }
}

#[tokio::test]
async fn the_old_clusters_root_certificate_requests_and_migrations_are_left_out() {
    let certificates = "certificates.k8s.io/v1";
    for (version, kind, name, is_kept) in [
        (certificates, "ClusterTrustBundle", "/example.com:signer:a", true),
        (certificates, "ClusterTrustBundle", "/kubernetes.io:kube-apiserver-serving:a", false),
        (certificates, "PodCertificateRequest", "a/r", false),
        ("storagemigration.k8s.io/v1", "StorageVersionMigration", "/m", false),
    ] {
        let kept = take(&mut Plan::new(""), object(version, kind, name, json!({}))).await;
        assert_eq!(kept.is_some(), is_kept, "{kind} {name}");
    }
}

#[tokio::test]
async fn what_would_not_work_is_named_and_no_dependent_is_lost() {
    let plan = &mut Plan::new("");
    let mut later = workload(
        "Deployment",
        "a/later",
        &json!([{"name": "disk", "rbd": {"monitors": ["m"], "image": "i"}},
        {"name": "layers", "hostPath": {"path": "/var/lib/containerd/io.containerd.content.v1.content"}},
        {"name": "cri", "hostPath": {"path": "/run/k3s/containerd/containerd.sock"}}]),
    );
    later["spec"]["template"]["spec"]["containers"][0]["future"] = "hunter2".into();
    later["spec"]["template"]["spec"]["schedulingGroup"] = json!({"podGroupName": "gang"});
    let webhook = |resource: &str, selector: Value| {
        let rules = json!([{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": [resource]}]);
        let one = json!({"name": "a.b.c", "rules": rules, "namespaceSelector": selector, "sideEffects": "None", "admissionReviewVersions": ["v1"],
            "clientConfig": {"service": {"namespace": "a", "name": "b"}}});
        object(
            "admissionregistration.k8s.io/v1",
            "ValidatingWebhookConfiguration",
            resource,
            json!({"webhooks": [one]}),
        )
    };
    let selector = json!({"matchLabels": {"a": "b"}});
    for one in [
        later,
        webhook("services", selector.clone()),
        webhook("pods", selector),
        object("future.k8s.io/v1alpha1", "Thing", "a/thing", json!({})),
        object(
            "v1",
            "Secret",
            "a/of-thing",
            json!({"metadata": owned_by("future.k8s.io/v1alpha1", "Thing", "thing")}),
        ),
        object("v1", "Secret", "a/of-later", json!({"metadata": owned_by("apps/v1", "Deployment", "later")})),
        object("cilium.io/v2", "CiliumNetworkPolicy", "a/closed", json!({})),
        object(
            "v1",
            "ConfigMap",
            "kube-system/coredns",
            json!({"data": {"Corefile": ".:53 {\n forward . 192.0.2.53\n}"}}),
        ),
    ] {
        take(plan, one).await;
    }
    assert_eq!(plan.orphans(), [("/registry/core/secrets/a/of-thing".into(), vec!["thing".to_owned()])]);
    let said = said(plan);
    for expected in [
        "field \"spec.template.spec.containers.future\". It is left out. Deployment a/later",
        "a feature gate that is off by default. It is left out. Deployment a/later",
        "type rbd",
        "is /run/skep/containerd.sock.",
        "in /var/lib/skep/containerd/io.containerd.content.v1.content.",
        "hostPath volumes. Deployment a/later",
        "their pods run. ValidatingWebhookConfiguration services -",
        "things in future.k8s.io/v1alpha1",
        "first. CiliumNetworkPolicy a/closed",
        "no Corefile",
    ] {
        assert!(said.contains(expected) && !said.contains("hunter2"), "{expected}: {said}");
    }
}
