//! The plan, with objects in the form that k3s and kubeadm give them.

use crate::Options;
use crate::plan::Plan;
use crate::report::name_of;
use crate::source::{Form, Kind};
use serde_json::{Value, json};
use skep_object::decode::{Format, decode};
use skep_object::json::text;
use skep_object::{GroupVersion, GroupVersionKind};
use skep_views::{FromTree, Header};
use std::collections::BTreeMap;

fn options() -> Options {
    let check_setting = |_: &str, value: &str| match value.contains("Unknown") {
        true => anyhow::bail!("no such plugin"),
        false => Ok(()),
    };
    let store_settings =
        |values| Ok(("settings".into(), json!({"kind": "Settings", "values": values}).to_string().into()));
    Options { keep_network: false, check_setting, store_settings }
}

/// What an import has stored, by the names in its report, and what it says.
pub(crate) struct Imported {
    pub(crate) objects: BTreeMap<String, Value>,
    pub(crate) settings: BTreeMap<&'static str, String>,
    pub(crate) changes: String,
    pub(crate) problems: String,
}

/// The Node of a k3s server without flags.
pub(crate) const K3S: &str = "v1 Node one {metadata: {annotations: {k3s.io/node-args: '[\"server\"]'}}}\n";

/// Imports objects. Each begins a line with its API version, kind and name, and goes on as YAML.
pub(crate) async fn import(keep_network: bool, objects: &str) -> Imported {
    let (mut plan, mut stored) = (Plan::new("", keep_network), Vec::new());
    for line in objects.replace("\n ", " ").lines().filter(|line| !line.is_empty()) {
        let [api_version, kind, name, rest] = line.splitn(4, ' ').collect::<Vec<_>>()[..] else {
            panic!("{line}")
        };
        let rest = decode(rest.as_bytes(), Format::Yaml).unwrap().value;
        let one = match kind {
            "DaemonSet" | "StatefulSet" | "Deployment" => {
                let mut one = workload(kind, name, &rest["volumes"]);
                one["status"] = rest["status"].clone();
                one["spec"]["template"]["spec"]["containers"][0]["env"] = rest["env"].clone();
                one
            }
            _ => object(api_version, kind, name, rest),
        };
        stored.extend(take(&mut plan, one).await);
    }
    let last = plan.finish(&options(), jiff::Timestamp::UNIX_EPOCH).unwrap();
    stored.extend(last.iter().map(|(_, value)| serde_json::from_slice::<Value>(value).unwrap()));
    assert!(plan.report.to_string().lines().all(|line| line.len() <= 80), "{}", plan.report);
    let said = said(&plan);
    let (changes, problems) = said.split_once("PROBLEMS").unwrap_or((&said, ""));
    assert_eq!(problems.is_empty(), said.contains("No problem was found"));
    let objects = stored.into_iter().map(|one| (name_of(&Header::from_tree(&one)), one)).collect();
    Imported {
        objects,
        settings: plan.report.settings,
        changes: changes.to_owned(),
        problems: problems.to_owned(),
    }
}

#[track_caller]
pub(crate) fn assert_has(said: &str, parts: &[&str]) {
    for part in parts {
        assert!(said.contains(part), "{part}: {said}");
    }
}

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
    let is_unknown = gvk.group == "future.k8s.io";
    let plural = row.as_ref().map_or("things".to_owned(), |row| row.plural.to_string());
    let form = row.map_or(if is_unknown { Form::Unknown } else { Form::Custom }, Form::BuiltIn);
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
    let plan = &mut Plan::new("", false);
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

    let metadata = json!({"labels": {"disk": "ssd"}, "annotations": {"k3s.io/node-args": "[\"server\"]"}, "finalizers": ["wrangler.cattle.io/node"]});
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

    let settings: Value = serde_json::from_slice(
        &plan.finish(&options(), jiff::Timestamp::UNIX_EPOCH).unwrap().pop().unwrap().1,
    )
    .unwrap();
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
        let plan = &mut Plan::new("", false);
        take(plan, service("a/other", other)).await;
        take(plan, service("default/kubernetes", api)).await;
        plan.finish(&options(), jiff::Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(plan.report.settings["service-cluster-ip-range"], expected);
    }
}

#[tokio::test]
async fn a_revision_of_an_earlier_kubernetes_equals_the_template_of_its_owner() {
    for kind in ["StatefulSet", "DaemonSet"] {
        let (plan, owner) = (&mut Plan::new("", false), workload(kind, "a/db", &json!([])));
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
        let kept = take(&mut Plan::new("", false), object("v1", "Pod", "a/p", rest)).await;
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
        let kept = take(&mut Plan::new("", false), object(version, kind, name, json!({}))).await;
        assert_eq!(kept.is_some(), is_kept, "{kind} {name}");
    }
}

#[tokio::test]
async fn what_would_not_work_is_named_and_no_dependent_is_lost() {
    let plan = &mut Plan::new("", false);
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
        "--keep-network. CiliumNetworkPolicy a/closed",
        "no Corefile",
    ] {
        assert!(said.contains(expected) && !said.contains("hunter2"), "{expected}: {said}");
    }
}

#[tokio::test]
async fn each_flag_of_k3s_is_carried_over_or_named() {
    let imported = import(false, r#"
v1 Node one {metadata: {annotations: {k3s.io/node-env: '{"K3S_SELINUX": "true", "K3S_DATA_DIR": "/var/lib/rancher/k3s/data/1"}',
  k3s.io/node-args: '["server", "--cluster-cidr", "10.8.0.0/14", "--token", "********", "--future", "hunter2", "--disable", "servicelb",
  "--kube-apiserver-arg", "admission-control-config-file=/etc/psa.yaml", "--kube-apiserver-arg", "audit-log-path=/var/log/audit",
  "--kube-apiserver-arg", "service-node-port-range=80-9000", "--kube-apiserver-arg", "enable-admission-plugins=Unknown"]'}}}
v1 Node two {metadata: {annotations: {k3s.io/node-args: '["server", "--node-ip", "192.0.2.2", "--kubelet-arg", "max-pods=250",
  "--disable", "servicelb", "--kube-apiserver-arg", "service-node-port-range=90-9000"]'}}}
v1 Node three {metadata: {annotations: {k3s.io/node-args: '['}}}"#).await;
    let expected = json!({"cluster-cidr": "10.8.0.0/14", "service-node-port-range": "80-9000"});
    assert_eq!(
        (json!(imported.settings), &imported.objects["Settings "]["values"]),
        (expected.clone(), &expected)
    );
    assert_has(
        &imported.problems,
        &[
            "k3s --future is not carried over",
            "K3S_SELINUX is not carried over",
            "cannot carry admission-control-config-file",
            "cannot carry audit-log-path",
            "Node one: /var/log/audit",
            "Node two: 250",
            "enable-admission-plugins is not carried over: no such plugin. Node one",
            "Node two: 90-9000",
            "cannot be read. Compare it with `skep config`. Node three",
        ],
    );
    assert!(
        ["hunter2", "token", "DATA_DIR", "node-ip"].iter().all(|word| !imported.problems.contains(word)),
        "{}",
        imported.problems
    );
    assert_has(&imported.changes, &["To keep node-ip", "Node two: 192.0.2.2"]);
    let without_dns = K3S.replace(']', r#", "--disable", "coredns"]"#);
    assert_has(&import(false, &without_dns).await.problems, &["no cluster DNS"]);
    assert_has(
        &import(false, "v1 Node one {}").await.problems,
        &["does not show the flags of the old servers"],
    );
}

#[tokio::test]
async fn each_flag_of_a_server_is_carried_over_or_needs_acceptance() {
    let settings = skep_settings::KEYS.iter().filter(|key| key.to.contains(&skep_settings::Daemon::Server));
    // A new server finds its own address, and kube-apiserver has no such quota.
    let settings = settings
        .map(|key| key.name)
        .filter(|name| !["advertise-address", "storage-quota-mib"].contains(name));
    for name in settings.chain(skep_foreign_flags::passed_flags()) {
        for value in ["/file", "7", "7h", "false", "192.0.2.1", "restricted"] {
            let normal =
                skep_settings::find(name).and_then(|key| skep_settings::value::normal(key.kind, value).ok());
            if normal.as_deref() == Some(skep_settings::default_of(name)) {
                continue;
            }
            let flag = format!(r#", "--kube-apiserver-arg={name}={value}"]"#);
            let imported = import(false, &K3S.replace(']', &flag)).await;
            assert!(
                imported.settings.contains_key(name) || imported.problems.contains(name),
                "{name}={value}"
            );
        }
    }
}

#[tokio::test]
async fn the_static_pods_and_documents_of_kubeadm_are_read() {
    let plain = r#"
v1 ConfigMap kube-system/kubeadm-config {data: {ClusterConfiguration: '{kind: ClusterConfiguration, networking: {dnsDomain: a.test}}'}}
v1 Pod kube-system/kube-apiserver-one {metadata: {annotations: {kubernetes.io/config.mirror: a}}, spec: {nodeName: one, containers: [
  {name: a, image: a, command: [kube-apiserver, --client-ca-file=/etc/kubernetes/pki/ca.crt, --requestheader-group-headers=X-Remote-Group,
  --requestheader-client-ca-file=/etc/kubernetes/pki/front-proxy-ca.crt, --etcd-servers=a, --secure-port=6443]}]}}
"#;
    let imported = import(false, plain).await;
    assert_eq!((&*imported.problems, &*imported.settings["cluster-domain"]), ("", "a.test"));
    let changed = plain.replace("--etcd-servers=a", "--oidc-ca-file=/etc/kubernetes/pki/login.crt")
        + "v1 ConfigMap kube-system/kubelet-config {data: {kubelet: '{kind: KubeletConfiguration, podPidsLimit: 99}'}}
v1 Pod kube-system/kube-vip-one {metadata: {annotations: {kubernetes.io/config.mirror: a}}, spec: {containers: [{name: a, image: a}]}}";
    assert_has(
        &import(false, &changed).await.problems,
        &[
            "move its files. Node one: --oidc-ca-file=",
            "ConfigMap kube-system/kubelet-config: 99",
            "manifests. Pod kube-system/kube-vip-one",
        ],
    );
}

#[tokio::test]
async fn the_encryption_of_each_pod_network_goes_on() {
    for object in [
        "v1 Node a {metadata: {annotations: {flannel.alpha.coreos.com/backend-type: wireguard}}}",
        "v1 Node a {metadata: {annotations: {projectcalico.org/WireguardPublicKey: a}}}",
        "v1 Node a {metadata: {annotations: {k3s.io/node-args: '[\"server\", \"--flannel-backend\", \"wireguard-native\"]'}}}",
        "v1 ConfigMap kube-system/cilium-config {data: {enable-ipsec: 'true'}}",
        "apps/v1 DaemonSet kube-system/weave-net {env: [{name: WEAVE_PASSWORD, value: a}]}",
    ] {
        let imported = import(false, &format!("{K3S}{object}")).await;
        assert_eq!(imported.settings["pod-encryption"], "wireguard", "{object}");
        assert!(!import(true, &format!("{K3S}{object}")).await.settings.contains_key("pod-encryption"));
    }
    assert!(!import(false, K3S).await.settings.contains_key("pod-encryption"));
}

#[tokio::test]
async fn nodes_that_service_lb_left_out_serve_no_load_balancer() {
    let others = "v1 Node tainted {spec: {taints: [{key: a, effect: NoSchedule}]}}
v1 Node chosen {metadata: {labels: {svccontroller.k3s.cattle.io/enablelb: 'true'}}}";
    for (others, expected) in
        [(others, vec!["one", "tainted"]), (others.lines().next().unwrap(), vec!["tainted"])]
    {
        let objects = import(false, &format!("{K3S}{others}")).await.objects;
        let label = skep_object::well_known::EXCLUDE_FROM_LOAD_BALANCERS;
        let excluded = objects.values().filter(|one| one["metadata"]["labels"][label].is_string());
        assert_eq!(Vec::from_iter(excluded.map(|one| text(one, "/metadata/name"))), expected);
    }
}

#[tokio::test]
async fn what_only_running_pods_hold_back_is_named() {
    let imported = import(false, "
v1 PersistentVolumeClaim a/precious {metadata: {deletionTimestamp: '2020-01-01T00:00:00Z'}, spec: {volumeName: disk}}
v1 PersistentVolume disk {spec: {persistentVolumeReclaimPolicy: Delete}}
v1 PersistentVolume other {spec: {persistentVolumeReclaimPolicy: Delete}}
apps/v1 StatefulSet a/held {status: {replicas: 2, updatedReplicas: 1}}
apps/v1 StatefulSet a/done {status: {replicas: 2, updatedReplicas: 2}}
apps/v1 DaemonSet a/held {status: {currentNumberScheduled: 2}}
apps/v1 DaemonSet a/done {status: {currentNumberScheduled: 2, updatedNumberScheduled: 2}}").await;
    let policy = |name| text(&imported.objects[name], "/spec/persistentVolumeReclaimPolicy");
    assert_eq!(["PersistentVolume disk", "PersistentVolume other"].map(policy), ["Retain", "Delete"]);
    assert_has(
        &imported.problems,
        &[
            "to the volume. PersistentVolumeClaim a/precious",
            "undo it. StatefulSet a/held DaemonSet a/held -",
        ],
    );
}

const NETWORKS: &str = "
apps/v1 DaemonSet kube-system/kube-flannel {volumes: [{name: a, hostPath: {path: /etc/cni/net.d}}]}
apps/v1 DaemonSet kube-system/kube-proxy {}
apps/v1 DaemonSet a/novel {volumes: [{name: a, hostPath: {path: /etc/cni/net.d/}}]}
v1 Service kube-system/rke2-coredns-rke2-coredns {spec: {clusterIP: 10.43.0.53}}
v1 ConfigMap kube-system/rke2-coredns-rke2-coredns {data: {Corefile: \"kubernetes a.test\\nrewrite a b\"}}
v1 Node two {metadata: {annotations: {flannel.alpha.coreos.com/public-ip: a}}, spec: {podCIDR: 10.42.1.0/24, podCIDRs: [10.42.1.0/24]}}
networking.k8s.io/v1 Ingress a/web {metadata: {annotations: {nginx.ingress.kubernetes.io/auth-url: a}}, spec: {ingressClassName: cilium}}
policy.networking.k8s.io/v1alpha1 AdminNetworkPolicy closed {}
policy.networking.k8s.io/v1alpha2 ClusterNetworkPolicy enforced {}
cilium.io/v2 CiliumFutureThing thing {metadata: {finalizers: [cilium.io/a]}}
cilium.io/v2 CiliumIdentity state {}
v1 ConfigMap kube-system/cilium-config {data: {enable-policy: always}}
upgrade.cattle.io/v1 Plan a/servers {spec: {upgrade: {image: rancher/k3s-upgrade}}}
";

#[tokio::test]
async fn each_network_add_on_and_each_kind_without_a_controller_is_named() {
    let imported = import(false, &format!("{K3S}{NETWORKS}")).await;
    assert_has(
        &imported.changes,
        &["NetworkPolicies. DaemonSet kube-system/kube-flannel", "check ingresses`. Ingress a/web"],
    );
    assert_has(
        &imported.problems,
        &[
            "two networks. DaemonSet a/novel",
            "settings. ConfigMap kube-system/rke2-coredns-rke2-coredns",
            "class skep. Ingress a/web",
            "AdminNetworkPolicy closed",
            "CiliumFutureThing thing",
            "Plan a/servers",
            "ConfigMap kube-system/cilium-config",
        ],
    );
    assert!(!imported.problems.contains("enforced") && !imported.problems.contains("CiliumIdentity"));
    assert!(imported.objects["CiliumFutureThing thing"]["metadata"]["finalizers"].is_null());
    assert_eq!(
        ["cluster-dns", "cluster-domain"].map(|name| &*imported.settings[name]),
        ["10.43.0.53", "a.test"]
    );
}

#[tokio::test]
async fn a_kept_network_has_its_workloads_its_objects_and_the_ranges_of_its_nodes() {
    let imported = import(true, &format!("{K3S}{NETWORKS}")).await;
    let has = |name| imported.objects.contains_key(name);
    assert!(has("DaemonSet kube-system/kube-flannel") && !has("DaemonSet kube-system/kube-proxy"));
    let node = &imported.objects["Node two"];
    assert!(
        node["spec"]["podCIDR"] == "10.42.1.0/24" && node["metadata"]["annotations"].is_object(),
        "{node}"
    );
    assert!(
        ["Cilium", "closed", "novel"].iter().all(|word| !imported.problems.contains(word)),
        "{}",
        imported.problems
    );
    assert_eq!(
        (&*imported.settings["pod-network"], imported.settings.get("service-proxy")),
        ("external", None)
    );
    assert_has(&imported.changes, &["Skep enforces no network policies"]);

    let cilium =
        "apps/v1 DaemonSet kube-system/cilium {env: [{name: KUBERNETES_SERVICE_HOST, value: 127.0.0.1}]}\n";
    let replacing = "v1 ConfigMap kube-system/cilium-config {data: {kube-proxy-replacement: 'true'}}";
    for objects in [format!("{K3S}{cilium}{replacing}"), cilium.to_owned()] {
        let imported = import(true, &objects).await;
        assert_eq!(imported.settings["service-proxy"], "off");
        assert_has(&imported.problems, &["address of a server. DaemonSet kube-system/cilium"]);
    }
    let pod = "v1 Pod a/b {spec: {containers: [{name: a, image: a}]}, status: {podIP: 10.0.0.7}}";
    let problems = import(true, &format!("{K3S}{pod}")).await.problems;
    assert_has(&problems, &["No DaemonSet installs a CNI plugin", "kube-system/skep-config. 10.0.0.7"]);
    assert!(!import(true, &pod.replace("10.0.", "10.244.")).await.problems.contains("DNS"));
}
