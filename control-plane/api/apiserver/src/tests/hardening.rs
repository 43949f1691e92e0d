//! The settings of admission that harden a cluster.

use super::secure::{ROOT, SecureServer, secure, secure_with};
use serde_json::{Value, json};
use skep_admission::{BuiltIn, Plugin, Settings};
use skep_kinds::podsecurity::Level;
use std::sync::Arc;

const PODS: &str = "/api/v1/namespaces/d/pods";
const SERVICES: &str = "/api/v1/namespaces/d/services";

async fn server(settings: Settings) -> SecureServer {
    secure_with(|_, caches, rbac| Arc::new(BuiltIn::new(caches, rbac).with_settings(settings))).await
}

pub(super) fn plugin(plugin: Plugin) -> Settings {
    Settings { enabled: [plugin].into(), ..Settings::default() }
}

fn service(addresses: &[&str]) -> Value {
    json!({"metadata": {"generateName": "s"}, "spec": {"ports": [{"port": 80}], "externalIPs": addresses}})
}

fn pod(security: Value) -> Value {
    json!({"metadata": {"generateName": "p"}, "spec": {"containers": [{"name": "c", "image": "i:1", "securityContext": security}]}})
}

#[tokio::test]
async fn external_ips_come_from_the_allowed_ranges() {
    let ranges = ["192.0.2.0/25", "198.51.100.7/32", "2001:db8::/32"].map(|text| text.parse().unwrap());
    let limited = server(Settings { external_ip_ranges: Some(ranges.into()), ..Settings::default() }).await;
    for (addresses, code) in [
        (&[][..], 201),
        (&["192.0.2.0", "192.0.2.127", "198.51.100.7", "2001:db8:1::1"], 201),
        (&["192.0.2.1", "192.0.2.128"], 403),
        (&["10.96.0.10"], 403),
        (&["2001:db9::1"], 403),
    ] {
        let (got, why) = limited.write(ROOT, "POST", SERVICES, service(addresses)).await;
        assert!(
            got == code && (code == 201 || why.contains("external-ip-ranges")),
            "{addresses:?}: {got} {why}"
        );
    }
    let denying = server(plugin(Plugin::DenyServiceExternalIPs)).await;
    assert_eq!(denying.write(ROOT, "POST", SERVICES, service(&["192.0.2.1"])).await.0, 403);
    assert_eq!(secure().await.write(ROOT, "POST", SERVICES, service(&["192.0.2.1"])).await.0, 201);
}

#[tokio::test]
async fn services_keep_the_external_ips_that_they_have() {
    let open = secure().await;
    let name = open.make(SERVICES, service(&["192.0.2.1"])).await["metadata"]["name"].take();
    let path = format!("{SERVICES}/{}", name.as_str().unwrap());
    let strict = open.with_admission(plugin(Plugin::DenyServiceExternalIPs));
    for (patch, code) in [
        (json!({"metadata": {"labels": {"a": "b"}}}), 200),
        (json!({"spec": {"externalIPs": ["192.0.2.1", "192.0.2.2"]}}), 403),
        (json!({"spec": {"externalIPs": []}}), 200),
        (json!({"spec": {"externalIPs": ["192.0.2.1"]}}), 403),
    ] {
        assert_eq!(strict.write(ROOT, "PATCH", &path, patch.clone()).await.0, code, "{patch}");
    }
}

#[tokio::test]
async fn the_default_level_holds_until_a_label_names_another() {
    let exempt = vec!["kube-system".to_owned()];
    let settings = Settings {
        pod_security_default: Some(Level::Baseline),
        pod_security_exempt: exempt,
        ..Settings::default()
    };
    let server = server(settings).await;
    server
        .make("/api/v1/namespaces/kube-system/serviceaccounts", json!({"metadata": {"name": "default"}}))
        .await;
    let privileged = || pod(json!({"privileged": true}));
    let label = async |key: &str, value: Value| {
        let patch = json!({"metadata": {"labels": {format!("pod-security.kubernetes.io/{key}"): value}}});
        server.send(ROOT, "PATCH", "/api/v1/namespaces/d", &patch).await
    };
    let (code, why) = server.write(ROOT, "POST", PODS, privileged()).await;
    assert!(code == 403 && why.contains("violates PodSecurity \"baseline:latest\""), "{why}");
    server.make(PODS, pod(json!({}))).await;
    server.make("/api/v1/namespaces/kube-system/pods", privileged()).await;
    label("warn", json!("privileged")).await;
    assert_eq!(
        server.write(ROOT, "POST", PODS, privileged()).await.0,
        403,
        "another mode does not replace it"
    );
    label("enforce", json!("privileged")).await;
    server.make(PODS, privileged()).await;
    assert!(
        label("enforce", Value::Null).await.headers.contains_key("warning"),
        "a pod violates the default"
    );
}

#[tokio::test]
async fn pods_pull_all_their_images() {
    let server = server(plugin(Plugin::AlwaysPullImages)).await;
    let mut sent = pod(json!({}));
    sent["spec"]["initContainers"] = json!([{"name": "first", "image": "i:1", "imagePullPolicy": "Never"}]);
    sent["spec"]["volumes"] =
        json!([{"name": "e", "emptyDir": {}}, {"name": "i", "image": {"reference": "i:1"}}]);
    let spec = server.make(PODS, sent).await["spec"].take();
    for policy in
        ["/initContainers/0/imagePullPolicy", "/containers/0/imagePullPolicy", "/volumes/1/image/pullPolicy"]
    {
        assert_eq!(spec.pointer(policy).unwrap(), "Always", "{policy}");
    }
}

#[tokio::test]
async fn only_the_image_of_the_gateway_is_not_pulled() {
    let server = server(plugin(Plugin::AlwaysPullImages)).await;
    let by_digest = format!("localhost/skep-gateway:1@sha256:{}", "a".repeat(64));
    let images = ["localhost/skep-gateway:0.1.0", "localhost/skep-gateway-x:1", &by_digest];
    let container = |(n, image)| json!({"name": format!("c{n}"), "image": image, "imagePullPolicy": "Never"});
    let mut sent = pod(json!({}));
    sent["spec"]["containers"] = images.into_iter().enumerate().map(container).collect();
    let made = server.make(PODS, sent).await;
    let policies = [0, 1, 2].map(|n| &made["spec"]["containers"][n]["imagePullPolicy"]);
    assert_eq!(policies, ["Never", "Always", "Always"]);
}

#[tokio::test]
async fn pods_from_before_the_plugin_can_be_changed() {
    let open = secure().await;
    let name = open.make(PODS, pod(json!({}))).await["metadata"]["name"].take();
    let strict = open.with_admission(plugin(Plugin::AlwaysPullImages));
    let patch = json!({"metadata": {"labels": {"a": "b"}}});
    let changed = strict.send(ROOT, "PATCH", &format!("{PODS}/{}", name.as_str().unwrap()), &patch).await;
    assert_eq!(changed.body["spec"]["containers"][0]["imagePullPolicy"], "IfNotPresent", "{}", changed.body);
}

#[tokio::test]
async fn default_plugins_can_be_turned_off_one_by_one() {
    let mut server = secure().await;
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"secrets": "0"}}});
    let mut quota = server.make("/api/v1/namespaces/d/resourcequotas", quota).await;
    quota["status"] = json!({"hard": {"secrets": "0"}, "used": {"secrets": "0"}});
    assert_eq!(
        server.send(ROOT, "PUT", "/api/v1/namespaces/d/resourcequotas/q/status", &quota).await.code,
        200
    );
    let with = |field: &str| json!({"metadata": {"name": "p"}, "spec": {field: "absent", "containers": [{"name": "c", "image": "i"}]}});
    let refused = [
        (
            Plugin::NamespaceLifecycle,
            "/api/v1/namespaces/absent/configmaps",
            json!({"metadata": {"name": "c"}}),
        ),
        (Plugin::ServiceAccount, PODS, with("serviceAccountName")),
        (Plugin::Priority, PODS, with("priorityClassName")),
        (Plugin::RuntimeClass, PODS, with("runtimeClassName")),
        (Plugin::ResourceQuota, "/api/v1/namespaces/d/secrets", json!({"metadata": {"name": "s"}})),
    ];
    for (off, ..) in &refused {
        server = server.with_admission(Settings { disabled: [*off].into(), ..Settings::default() });
        for (plugin, path, object) in &refused {
            let answer = server.send(ROOT, "POST", &format!("{path}?dryRun=All"), object).await;
            assert_eq!(answer.code == 201, plugin == off, "{plugin:?} without {off:?}: {}", answer.body);
        }
    }
}
