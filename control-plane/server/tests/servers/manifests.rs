//! The manifests folder.

use super::*;

const DEFINITION: &str = "apiVersion: apiextensions.k8s.io/v1\nkind: CustomResourceDefinition\nmetadata: {name: things.example.com}\n\
    spec: {group: example.com, scope: Namespaced, names: {plural: things, kind: Thing}, versions: [{name: v1, served: true, storage: true,\n  \
    schema: {openAPIV3Schema: {type: object, properties: {size: {type: integer}}}}}]}\n---\n{apiVersion: v1, kind: Namespace, metadata: {name: shop}}\n";

fn map(name: &str) -> String {
    format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}}}}}\n")
}

async fn says(server: &Server, words: &[&str]) -> String {
    let mut said = String::new();
    until(&format!("the status has {words:?}"), async || {
        said = server.admin().json(http::Method::GET, "/skep/v1/status", "", None).await.unwrap().to_string();
        words.iter().all(|word| said.contains(word))
    })
    .await;
    said
}

#[tokio::test(flavor = "multi_thread")]
async fn manifests_are_applied_in_order_and_deleted_only_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let (folder, mut server) = (dir.path().join("manifests"), Server::new(dir.path().join("data")));
    fs::create_dir(&folder).unwrap();
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).unwrap();
    let has =
        async |server: &Server, name: &str| server.admin().get(&maps("default").object(name)).await.is_ok();
    write(
        "a.yaml",
        "{apiVersion: example.com/v1, kind: Thing, metadata: {name: a, namespace: shop}, size: null}",
    );
    write("b.yaml", &[map("unasked"), map("kept"), map("removed")].join("---\n"));
    write("z.yaml", DEFINITION);
    server.flags = vec![format!("--manifests-dir={}", folder.display())];
    server.start().await;
    says(&server, &["6 applied", "\"problems\":[]", "\"applyingManifests\":false"]).await;
    let secret = "{apiVersion: v1, kind: Secret, metadata: {name: s}, stringData: {a: [hunter2]}}";
    write(
        "b.yaml",
        &[map("kept"), map("removed"), map("kept, labels: {a: b}"), secret.to_owned()].join("---\n"),
    );
    let said = says(
        &server,
        &["b.yaml line 5: ConfigMap kept", "line 1 has another form", "b.yaml line 7: Secret s"],
    )
    .await;
    assert!(
        !said.contains("hunter2") && !server.process.as_ref().unwrap().output().contains("hunter2"),
        "{said}"
    );

    server.process = None;
    write("b.yaml", &[map("kept"), map("removed")].join("---\n"));
    server.flags.push("--manifests-prune=true".to_owned());
    server.start().await;
    says(&server, &["5 applied", "\"problems\":[]"]).await;
    write("b.yaml", &format!("{}---\nkind: [", map("kept")));
    says(&server, &["b.yaml: "]).await;
    assert!(has(&server, "removed").await, "the document with the error may be that object");
    write("b.yaml", &map("kept"));
    fs::remove_file(folder.join("a.yaml")).unwrap();
    fs::remove_file(folder.join("z.yaml")).unwrap();
    says(&server, &["1 applied", "\"problems\":[]"]).await;
    assert!(!has(&server, "removed").await && has(&server, "unasked").await);
    let things = Collection::of("example.com", "v1", "things").within("shop");
    assert!(server.admin().list(&things, &Default::default()).await.unwrap().items.is_empty());

    // An object that kubectl has made follows its manifest, also in what is removed from that.
    let by_kubectl = WriteOptions {
        field_manager: Some("kubectl-client-side-apply".to_owned()),
        ..WriteOptions::default()
    };
    let older = json!({"metadata": {"name": "older", "labels": {"a": "b"}}, "data": {"a": "b"}});
    server.admin().create(&maps("default"), older, &by_kubectl).await.unwrap();
    let older =
        |labels: &str| map(&format!("older, labels: {{{labels}}}")).replace("kind", "data: {a: b}, kind");
    write("c.yaml", &[older("a: b"), map("kept")].join("---\n"));
    let disk = dir.path().join("disk");
    fs::create_dir_all(disk.join("web")).unwrap();
    std::os::unix::fs::symlink(&disk, folder.join("apps")).unwrap();
    write("apps/web/a.yaml", &map("linked"));
    says(&server, &["3 applied"]).await;
    fs::rename(&disk, dir.path().join("unmounted")).unwrap();
    fs::create_dir_all(disk.join(".git")).unwrap();
    says(&server, &["the subfolder apps has no manifest"]).await;
    assert!(has(&server, "linked").await);
    fs::remove_file(folder.join("apps")).unwrap();
    says(&server, &["2 applied", "manifests\",\"mistakes\":[],\"problems\":[]"]).await;
    assert!(!has(&server, "linked").await);
    write("c.yaml", &older(""));
    let labels =
        async || server.admin().get(&maps("default").object("older")).await.unwrap().meta().labels.len();
    until("the label is removed", async || labels().await == 0).await;

    fs::remove_dir_all(&folder).unwrap();
    says(&server, &["\"manifests\":null"]).await;
    assert!(has(&server, "kept").await, "the folder may be on a disk that is not mounted");
    let config = server.config();
    let anonymous =
        Config::new(config.server, config.certificate_authority, skep_client::Credentials::Anonymous);
    assert!(client(&anonymous).json(http::Method::GET, "/skep/v1/status", "", None).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_deletes_only_what_the_folder_has_created_and_can_bring_back() {
    let dir = tempfile::tempdir().unwrap();
    let (folder, mut server) = (dir.path().join("manifests"), Server::new(dir.path().join("data")));
    fs::create_dir(&folder).unwrap();
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).unwrap();
    server.flags = vec![format!("--manifests-dir={}", folder.display()), "--manifests-prune=true".to_owned()];
    server.start().await;
    let (admin, maps, options) = (server.admin(), maps("default"), WriteOptions::default());
    create(&admin, &maps, json!({"metadata": {"name": "older"}})).await;
    let set = "{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {selector: {matchLabels: {a: b}},\n\
        persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete},\n\
        template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: db}]}}}}";
    let older = map("older, annotations: {skep.dev/manifest: a.yaml}");
    write("a.yaml", &[older, map("removed"), map("operated"), set.to_owned()].join("---\n"));
    write("b.yaml", &map("skipped"));
    says(&server, &["5 applied", "\"problems\":[]"]).await;

    let set = Collection::of("apps", "v1", "statefulsets").item("default", "db");
    let claims = Collection::core("persistentvolumeclaims").within("default");
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    for (collection, name, owner) in [
        (&maps, "between", maps.object("operated")),
        (&claims, "indirect", maps.object("between")),
        (&claims, "of-set", set.clone()),
    ] {
        let tree = admin.get(&owner).await.unwrap().value();
        let owner = json!({"apiVersion": tree["apiVersion"], "kind": tree["kind"], "name": owner.name, "uid": tree["metadata"]["uid"]});
        create(
            &admin,
            collection,
            json!({"metadata": {"name": name, "ownerReferences": [owner]}, "spec": spec}),
        )
        .await;
    }
    // In place of its controller, which would see the change of the policy.
    let observed = skep_client::Patch::Merge(json!({"status": {"observedGeneration": 2}}));
    admin.patch(&set.sub("status"), &observed, &options).await.unwrap();

    write("a.yaml", "\n");
    write("b.yaml.skip", "");
    says(&server, &["configmaps/removed, which no manifest has", "a.yaml has no object"]).await;
    admin.get(&maps.object("removed")).await.unwrap();
    write("a.yaml", &map("new"));
    says(&server, &["configmaps/operated, which", "claims/indirect would be deleted"]).await;
    for (name, stays) in [("older", true), ("skipped", true), ("operated", true), ("removed", false)] {
        assert_eq!(admin.get(&maps.object(name)).await.is_ok(), stays, "{name}");
    }
    assert!(admin.get(&set).await.unwrap_err().is_not_found());
    assert!(admin.get(&claims.object("of-set")).await.unwrap().meta().owner_references.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_helm_chart_is_a_problem_until_a_controller_has_taken_it() {
    let dir = tempfile::tempdir().unwrap();
    let (folder, mut server) = (dir.path().join("manifests"), Server::new(dir.path().join("data")));
    fs::create_dir(&folder).unwrap();
    let definition = DEFINITION
        .replace("example.com", "helm.cattle.io")
        .replace("things", "helmcharts")
        .replace("Thing", "HelmChart");
    let chart = |metadata: &str| {
        let text = format!(
            "{definition}---\n{{apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {{{metadata}}}}}"
        );
        fs::write(folder.join("a.yaml"), text).unwrap();
    };
    chart("name: web");
    server.flags = vec![format!("--manifests-dir={}", folder.display())];
    server.start().await;
    let charts = Collection::of("helm.cattle.io", "v1", "helmcharts").within("default");
    until("the chart exists", async || server.admin().get(&charts.object("web")).await.is_ok()).await;
    says(&server, &["2 applied", "HelmChart web: no controller acts on it"]).await;
    chart("name: web, finalizers: [wrangler.cattle.io/on-helm-chart-remove]");
    says(&server, &["3 applied", "\"problems\":[]"]).await;
}
