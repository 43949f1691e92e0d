use super::{Config, METRICS_READER, objects, reconcile};
use crate::tests::secure::{ROOT, secure};
use serde_json::{Value, json};
use skep_auth::authz::defaults;
use skep_client::{Client, ClientExt, Collection, DeleteOptions, Patch, WriteOptions};
use skep_registry::request::UserInfo;
use std::sync::Arc;

fn role() -> Value {
    json!({"metadata": {"name": "r", "labels": {"a": "b"}, "annotations": {defaults::AUTOUPDATE: "true"}},
        "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "list"]}]})
}

#[test]
fn default_objects_need_no_reconciliation() {
    for default in defaults::all().unwrap() {
        assert_eq!(reconcile::rbac(default.object.clone(), &default.object), None);
        assert!(!reconcile::needs_recreation(&Some(default.object.clone()), &default.object));
    }
}

#[test]
fn missing_rules_are_restored_and_added_ones_kept() {
    let mut have = role();
    have["rules"] = json!([{"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}]);
    have["metadata"]["labels"] = json!({"mine": "x"});
    let fixed = reconcile::rbac(have, &role()).unwrap();
    assert_eq!(fixed["rules"].as_array().unwrap().len(), 2);
    assert_eq!(fixed["metadata"]["labels"], json!({"mine": "x", "a": "b"}));
    assert_eq!(reconcile::rbac(fixed, &role()), None);
    let mut wider = role();
    wider["rules"][0]["verbs"] = json!(["get", "list", "watch"]);
    assert_eq!(reconcile::rbac(wider, &role()), None);
    let mut narrower = role();
    narrower["rules"][0]["resourceNames"] = json!(["one"]);
    assert!(reconcile::rbac(narrower, &role()).is_some());
    let mut emptied = role();
    emptied["rules"] = Value::Null;
    assert_eq!(reconcile::rbac(emptied, &role()).unwrap()["rules"], role()["rules"]);
    let mut own = role();
    own["rules"] = json!([]);
    own["metadata"]["annotations"][defaults::AUTOUPDATE] = "false".into();
    assert_eq!(reconcile::rbac(own, &role()), None);
}

#[test]
fn rules_of_aggregated_roles_are_not_reconciled() {
    let admin = defaults::all()
        .unwrap()
        .into_iter()
        .find(|d| d.object["metadata"]["name"] == "admin")
        .unwrap()
        .object;
    let mut have = admin.clone();
    have["rules"] = json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}]);
    assert_eq!(reconcile::rbac(have, &admin), None);
}

#[test]
fn service_cidr_changes_only_to_add_the_second_family() {
    let ranges = |cidrs: &[&str]| {
        objects::service_range(&cidrs.iter().map(|cidr| cidr.to_string()).collect::<Vec<_>>())
    };
    let (one, two) = (ranges(&["10.96.0.0/16"]), ranges(&["10.96.0.0/16", "fd00::/112"]));
    let wider = reconcile::second_range(one.clone(), &two).unwrap();
    assert_eq!(wider["spec"], two["spec"]);
    assert_eq!(reconcile::second_range(two.clone(), &two), None);
    assert_eq!(reconcile::second_range(two.clone(), &one), None);
    assert_eq!(reconcile::second_range(ranges(&["10.97.0.0/16"]), &two), None);
}

#[test]
fn kubernetes_service_follows_address_and_port_of_the_server() {
    let config = |ip: &str, port| Config {
        advertise: ip.parse().unwrap(),
        port,
        service_ip: "10.96.0.1".parse().unwrap(),
        service_ranges: vec!["10.96.0.0/16".into()],
        ca_pem: "pem".into(),
        settings: [("cluster-dns-port".to_owned(), port.to_string())].into(),
    };
    let before = objects::kubernetes(&config("10.0.0.1", 6443));
    let after = objects::kubernetes(&config("10.0.0.2", 7443));
    let changed: Vec<bool> = before
        .iter()
        .zip(&after)
        .map(|((_, old), (_, new))| reconcile::fields(old.clone(), new).is_some())
        .collect();
    assert_eq!(changed, [true, false, true, true]);
    // Fields that the server sets are not a difference.
    let (_, desired) = &before[0];
    let mut stored = desired.clone();
    stored["spec"]["clusterIPs"] = json!(["10.96.0.1"]);
    stored["metadata"]["uid"] = "u".into();
    assert_eq!(reconcile::fields(stored, desired), None);
}

#[test]
fn endpoints_of_the_kubernetes_service_are_those_of_the_servers_alone() {
    let endpoints = |servers: &[&str]| {
        let servers = servers.iter().map(|server| server.parse().unwrap()).collect();
        objects::endpoints(&servers).into_iter().map(|(_, object)| object).collect::<Vec<_>>()
    };
    let ips = |object: &Value| object["subsets"][0]["addresses"].clone();
    let two = endpoints(&["10.0.0.2:6443", "10.0.0.1:6443"]);
    assert_eq!(ips(&two[0]), json!([{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}]));
    assert_eq!((two.len(), &two[1]["metadata"]["name"]), (2, &json!("kubernetes")));
    assert_eq!(two[1]["endpoints"].as_array().unwrap().len(), 2);

    // Somebody has added an address, and replaced one.
    let mut stored = endpoints(&["10.0.0.1:6443", "10.0.0.9:6443", "10.0.0.2:6443"]);
    assert_eq!(reconcile::fields(stored.remove(0), &two[0]).unwrap()["subsets"], two[0]["subsets"]);
    let stored = endpoints(&["10.0.0.1:6443", "10.0.0.9:6443"]).remove(0);
    assert_eq!(reconcile::fields(stored, &two[0]).unwrap()["subsets"], two[0]["subsets"]);

    // One EndpointSlice can only have one port.
    let ports = endpoints(&["10.0.0.1:7443", "10.0.0.2:6443"]);
    let names: Vec<&Value> = ports[1..].iter().map(|slice| &slice["metadata"]["name"]).collect();
    assert_eq!(names, ["kubernetes", "kubernetes-7443"]);
    assert_eq!(ports[2]["ports"][0]["port"], 7443);
    assert_eq!(ports[0]["subsets"].as_array().unwrap().len(), 2);
    for (name, is_own) in [("kubernetes-7443", true), ("kubernetes", false), ("kubernetes-dns", false)] {
        assert_eq!(objects::is_for_port(name), is_own, "{name}");
    }
}

#[tokio::test]
async fn a_deleted_public_binding_follows_that_of_discovery() {
    let server = secure().await;
    let path = |name: &str| format!("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/system:{name}");
    let public = path("public-info-viewer");
    for (is_updated, subjects) in [("true", 2), ("false", 1)] {
        let patch = json!({"metadata": {"annotations": {defaults::AUTOUPDATE: is_updated}}});
        assert_eq!(server.write(ROOT, "PATCH", &path("discovery"), patch).await.0, 200);
        assert_eq!(server.write(ROOT, "DELETE", &public, Value::Null).await.0, 200);
        server.bootstrap(6443).await;
        let binding = server.send(ROOT, "GET", &public, &Value::Null).await.body;
        assert_eq!(binding["subjects"].as_array().unwrap().len(), subjects, "{binding}");
        assert_eq!(binding["subjects"][0]["name"], "system:authenticated");
    }
}

#[tokio::test]
async fn a_server_of_the_other_ip_family_starts_and_keeps_the_cluster_ip() {
    let server = secure().await;
    let client: Arc<dyn Client> = server.server.local_client(UserInfo::new("root", &["system:masters"]));
    let config = Config {
        advertise: "fd00::1".parse().unwrap(),
        port: 6443,
        service_ip: "fd00:10:96::1".parse().unwrap(),
        service_ranges: vec!["fd00:10:96::/112".into()],
        ca_pem: "pem".into(),
        settings: [("cluster-domain".to_owned(), "cluster.local".to_owned())].into(),
    };
    super::set_endpoints(&client, &["10.0.0.1:6443".parse().unwrap()].into()).await.unwrap();
    super::run(&client, &config).await.unwrap();
    super::set_endpoints(&client, &["[fd00::1]:6443".parse().unwrap()].into()).await.unwrap();
    let get = async |path| server.send(ROOT, "GET", path, &Value::Null).await.body;
    let service = get("/api/v1/namespaces/default/services/kubernetes").await;
    assert_eq!(service["spec"]["clusterIP"], "10.96.0.1");
    let slice = get("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes").await;
    assert_eq!(slice["endpoints"][0]["addresses"], json!(["fd00::1"]));
}

#[tokio::test]
async fn an_add_on_applies_its_own_rules_for_metrics_without_a_conflict() {
    let server = secure().await;
    let client: Arc<dyn Client> = server.server.local_client(UserInfo::new("root", &["system:masters"]));
    let roles = Collection::of(defaults::GROUP, "v1", "clusterroles");
    let target = roles.object(METRICS_READER);
    let rules = async || client.find(&target).await.unwrap().unwrap().value()["rules"].take();
    let by = |manager: &str| WriteOptions { field_manager: Some(manager.into()), ..WriteOptions::default() };
    let is_it = |default: &defaults::Default| default.object["metadata"]["name"] == METRICS_READER;
    let default = defaults::all().unwrap().into_iter().find(is_it).unwrap().object;
    let of_add_on = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
        "metadata": {"name": METRICS_READER, "labels": {"rbac.authorization.k8s.io/aggregate-to-view": "true"}},
        "rules": [{"apiGroups": ["metrics.k8s.io"], "resources": ["pods"], "verbs": ["get", "list", "watch"]}],
    });
    for is_upgraded in [false, true] {
        client.delete(&target, &DeleteOptions::default()).await.unwrap();
        if is_upgraded {
            client.create(&roles, default.clone(), &by("kube-apiserver")).await.unwrap();
        }
        server.bootstrap(6443).await;
        assert_eq!(rules().await, default["rules"]);
        for _ in 0..2 {
            client.patch(&target, &Patch::Apply(of_add_on.clone()), &by("add-on")).await.unwrap();
            server.bootstrap(6443).await;
            assert_eq!(rules().await, of_add_on["rules"]);
        }
    }
}
