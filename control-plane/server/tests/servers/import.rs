//! The import of a cluster, with one of Skep as the old one.

use super::*;

async fn import(old: &Server, action: &[&str]) -> std::process::Output {
    let mut command = fixture::program();
    command.args(["import", "--kubeconfig"]).arg(old.dir.join("admin.kubeconfig")).args(action);
    tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_arrive_as_they_were_and_keep_their_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let [mut old, mut new] = ["old", "new"].map(|name| Server::new(dir.path().join(name)));
    old.start().await;
    let (services, volumes) =
        (Collection::core("services").within("default"), Collection::core("persistentvolumes"));
    let service = json!({"metadata": {"name": "web"}, "spec": {"type": "NodePort", "clusterIP": "10.96.7.7", "ports": [{"port": 80, "nodePort": 31000}]}});
    create(&old.admin(), &services, service.clone()).await;
    // More than a page.
    for number in 0..45 {
        create(
            &old.admin(),
            &secrets("default"),
            json!({"metadata": {"name": format!("s{number}")}, "stringData": {"a": "hunter2"}}),
        )
        .await;
    }
    assert!(import(&old, &["--check"]).await.status.success());
    let spec =
        json!({"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "fc": {"wwids": ["1"]}});
    create(&old.admin(), &volumes, json!({"metadata": {"name": "disk"}, "spec": spec})).await;
    let checked = import(&old, &["--check"]).await;
    assert!(
        checked.status.code() == Some(3)
            && String::from_utf8_lossy(&checked.stdout).contains("PersistentVolume disk"),
        "{checked:?}"
    );

    // It would refuse the binding of the new administrator.
    let rules = json!([{"operations": ["*"], "apiGroups": ["rbac.authorization.k8s.io"], "apiVersions": ["*"], "resources": ["clusterrolebindings"]}]);
    let webhook = json!({"name": "a.b.c", "rules": rules, "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"service": {"namespace": "default", "name": "absent"}}});
    let webhooks = Collection::of("admissionregistration.k8s.io", "v1", "validatingwebhookconfigurations");
    create(&old.admin(), &webhooks, json!({"metadata": {"name": "absent"}, "webhooks": [webhook]})).await;
    let file = dir.path().join("file").display().to_string();
    let unreadable = json!({"metadata": {"name": "one", "annotations": {"k3s.io/node-args": "["}}});
    create(&old.admin(), &Collection::core("nodes"), unreadable).await;
    let mut action = vec!["--output", &file];
    let report = String::from_utf8(import(&old, &action).await.stdout).unwrap();
    let codes: Vec<&str> = report.split("\n- [").skip(1).map(|rest| &rest[..6]).collect();
    assert_eq!(codes.len(), 2, "{report}");
    for code in codes {
        let refused = import(&old, &action).await;
        assert!(
            refused.status.code() == Some(3) && fs::read_dir(dir.path()).unwrap().count() == 1,
            "{refused:?}"
        );
        action.extend(["--accept", code]);
    }
    let written = import(&old, &action).await;
    assert!(written.status.success() && fs::read_dir(dir.path()).unwrap().count() == 2, "{written:?}");
    assert!(!String::from_utf8_lossy(&fs::read(&file).unwrap()).contains("aHVudGVyMg"));
    let restored = new.command(&["snapshot", "restore", "--output=json", &file]).ends(true).await;
    assert!(restored.contains("\"service-cluster-ip-range\": \"10.96.0.0/16\""), "{restored}");
    new.start().await;
    for collection in [&secrets("default"), &volumes, &services] {
        let read = async |server: &Server| {
            let mut list =
                server.admin().json(http::Method::GET, &collection.path(), "", None).await.unwrap();
            let mut items = std::mem::take(list["items"].as_array_mut().unwrap());
            items.retain(|item| item["metadata"]["name"] != "kubernetes");
            items.iter_mut().for_each(|item| drop(item["metadata"]["resourceVersion"].take()));
            items
        };
        assert_eq!(read(&new).await, read(&old).await);
    }
    until("the new cluster is ready", async || {
        new.admin().send(http::Method::GET, "/readyz", "", Default::default()).await.is_ok()
    })
    .await;
    let mut other = service;
    other["metadata"]["name"] = "other".into();
    let refusal = new.admin().create(&services, other, &WriteOptions::default()).await.unwrap_err();
    assert!(refusal.message.contains("already allocated"), "{refusal}");

    old.process = None;
    fs::remove_file(&file).unwrap();
    assert!(import(&old, &["--output", &file]).await.status.code() == Some(1) && !Path::new(&file).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_cluster_is_reached_through_the_proxy_of_the_environment() {
    use tokio::io::{AsyncBufReadExt, BufReader};
    let (dir, proxy) =
        (tempfile::tempdir().unwrap(), tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
    let pki = skep_pki::Pki::open_or_create(&dir.path().join("pki"), jiff::Timestamp::now()).unwrap();
    let text = skep_pki::kubeconfig(&pki, "admin", &[], "https://old.localhost:1", jiff::Timestamp::now());
    fs::write(dir.path().join("kubeconfig"), text.unwrap()).unwrap();
    let mut command = fixture::program();
    command.args(["import", "--check", "--kubeconfig"]).arg(dir.path().join("kubeconfig"));
    command.env_clear().env("HTTPS_PROXY", format!("http://{}", proxy.local_addr().unwrap()));
    let process = Process::start(&mut command);
    let request = async { BufReader::new(proxy.accept().await?.0).lines().next_line().await };
    let request = tokio::time::timeout(std::time::Duration::from_secs(60), request).await;
    drop(process);
    assert_eq!(request.unwrap().unwrap().unwrap(), "CONNECT old.localhost:1 HTTP/1.1");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_new_cluster_has_the_old_flags_and_manages_the_old_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let [mut old, mut new] = ["old", "new"].map(|name| Server::new(dir.path().join(name)));
    old.start().await;
    let (admin, services) = (old.admin(), Collection::core("services").within("default"));
    let words = json!(["server", "--kube-apiserver-arg", "service-node-port-range=20000-32767"]).to_string();
    create(
        &admin,
        &Collection::core("nodes"),
        json!({"metadata": {"name": "one", "annotations": {"k3s.io/node-args": words}}}),
    )
    .await;
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let spec = json!({"group": "cilium.io", "scope": "Cluster", "names": {"plural": "pools", "kind": "CiliumLoadBalancerIPPool"},
        "versions": [{"name": "v2", "served": true, "storage": true, "schema": schema}]});
    let definitions = Collection::of("apiextensions.k8s.io", "v1", "customresourcedefinitions");
    create(&admin, &definitions, json!({"metadata": {"name": "pools.cilium.io"}, "spec": spec})).await;
    let pool = json!({"apiVersion": "cilium.io/v2", "kind": "CiliumLoadBalancerIPPool", "metadata": {"name": "lan"},
        "spec": {"blocks": [{"cidr": "192.0.2.0/28"}]}});
    let (pools, options) = (Collection::of("cilium.io", "v2", "pools"), WriteOptions::default());
    until("the kind is served", async || admin.create(&pools, pool.clone(), &options).await.is_ok()).await;
    let service = |name: &str, port: u16| json!({"metadata": {"name": name}, "spec": {"type": "LoadBalancer", "ports": [{"port": 80, "nodePort": port}]}});
    create(&admin, &services, service("web", 31000)).await;
    let patch = async |server: &Server, path: &str, body: Value| {
        let path = format!("{}/{path}", services.path());
        server
            .admin()
            .send(http::Method::PATCH, &path, "application/merge-patch+json", body.to_string().into())
            .await
            .unwrap();
    };
    patch(&old, "web/status", json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}}})).await;

    let file = dir.path().join("file").display().to_string();
    let written = import(&old, &["--output", &file]).await;
    assert!(String::from_utf8_lossy(&written.stdout).contains("No problem was found"), "{written:?}");
    new.command(&["snapshot", "restore", &file]).ends(true).await;
    new.flags = vec!["--controllers=load-balancer-controller".to_owned()];
    new.start().await;
    let address = async |name: &str| {
        new.admin().get(&services.object(name)).await.unwrap().value()["status"]["loadBalancer"]["ingress"][0]
            ["ip"]
            .clone()
    };
    create(&new.admin(), &services, service("later", 20000)).await;
    until("a new Service has an address of the pool", async || address("later").await == "192.0.2.0").await;
    assert_eq!(address("web").await, "192.0.2.7");
    patch(&new, "web", json!({"metadata": {"annotations": {"lbipam.cilium.io/ips": "192.0.2.9"}}})).await;
    until("the imported Service follows its request", async || address("web").await == "192.0.2.9").await;
}
