//! Objects that would not do what their authors expect.

use super::*;
use http::Method;

const MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";

#[tokio::test(flavor = "multi_thread")]
async fn new_mistakes_are_refused_and_stored_ones_are_listed_and_block_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::new(dir.path().join("data"));
    server.flags = vec!["--controllers=*".to_owned()];
    server.start().await;
    let admin = server.admin();
    let post =
        async |path: &str, body: &Value| admin.json(Method::POST, path, "application/json", Some(body)).await;
    let patch = async |path: &str, body: &Value| {
        admin.json(Method::PATCH, path, "application/merge-patch+json", Some(body)).await
    };

    let sets = "/apis/apps/v1/namespaces/kube-system/replicasets";
    let metadata = json!({"labels": {"app": "a"}, "annotations": {"skep.dev/route": "/a"}});
    let template = json!({"metadata": metadata, "spec": {"containers": [{"name": "a", "image": "a"}]}});
    let spec = json!({"replicas": 0, "selector": {"matchLabels": {"app": "a"}}, "template": template});
    let set = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"name": "a"}, "spec": spec});
    let refusal = post(sets, &set).await.unwrap_err().message;
    assert!(refusal.ends_with("the nearest is skep.dev/routes"), "{refusal}");
    post(&format!("{sets}?fieldValidation=Warn"), &set).await.unwrap();
    let further = json!({"metadata": {"labels": {"skep.dev/other": "a"}}});
    assert_eq!(patch(&format!("{sets}/a"), &further).await.unwrap_err().code, 403);
    patch(&format!("{sets}/a"), &json!({"spec": {"replicas": 1}})).await.unwrap();

    let map = |name: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
    assert!(post(MAPS, &map("coredns-custom")).await.unwrap_err().message.contains("reads no Corefile"));
    post(MAPS, &map("coredns")).await.unwrap();

    let (group, kind) = ("policy.networking.k8s.io", "AdminNetworkPolicy");
    let approval = json!({"api-approved.kubernetes.io": "unapproved"});
    let version = json!({"name": "v1alpha1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let definition = json!({
        "metadata": {"name": format!("adminnetworkpolicies.{group}"), "annotations": approval},
        "spec": {"group": group, "scope": "Cluster", "names": {"kind": kind, "plural": "adminnetworkpolicies"}, "versions": [version]},
    });
    post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition).await.unwrap();
    let policies = format!("/apis/{group}/v1alpha1/adminnetworkpolicies");
    let policy = json!({"apiVersion": format!("{group}/v1alpha1"), "kind": kind, "metadata": {"name": "a"}});
    until("the policy is refused", async || {
        post(&policies, &policy).await.unwrap_err().message.contains("does not enforce this kind")
    })
    .await;
    post(&format!("{policies}?fieldValidation=Warn"), &policy).await.unwrap();

    until("the status has the stored mistakes, and the pod of the ReplicaSet", async || {
        let status = admin.json(Method::GET, "/skep/v1/status", "", None).await.unwrap();
        let all = skep_object::json::texts(&status, "mistakes");
        matches!(all[..], [key, policy] if key.starts_with("ReplicaSet kube-system/a, Pod kube-system/a-")
            && policy.starts_with("AdminNetworkPolicy a: "))
    })
    .await;

    // The cluster's own CoreDNS may read it.
    let selector = json!({"spec": {"selector": {"k8s-app": "coredns"}}});
    let service = "/api/v1/namespaces/kube-system/services/kube-dns";
    until("the Service selects pods", async || patch(service, &selector).await.is_ok()).await;
    until("the ConfigMap is accepted", async || post(MAPS, &map("coredns-custom")).await.is_ok()).await;
}
