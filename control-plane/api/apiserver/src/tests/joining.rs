//! Permissions of a joining machine: without credentials, with a bootstrap token, and as a node.

use super::secure::{NODE, ROOT, SecureServer, csr, secure};
use serde_json::{Value, json};

const ANONYMOUS: &str = "system:anonymous+system:unauthenticated";
const TOKEN: &str =
    "system:bootstrap:abcdef+system:bootstrappers+system:bootstrappers:kubeadm:default-node-token";
const INFO: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
const CONFIG: &str = "/api/v1/namespaces/kube-system/configmaps/skep-config";
const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";

async fn code(test_server: &SecureServer, who: &str, path: &str) -> u16 {
    test_server.send(who, "GET", path, &Value::Null).await.code
}

fn request(name: &str, signer: &str, usage: &str, (user, group): (&str, &str)) -> Value {
    json!({"metadata": {"name": name}, "spec": {
        "request": csr(user, group), "signerName": signer, "usages": ["digital signature", usage]}})
}

#[tokio::test]
async fn anonymous_clients_can_only_read_cluster_info() {
    let test_server = secure().await;
    let maps = "/api/v1/namespaces/kube-public/configmaps";
    test_server.make(maps, json!({"metadata": {"name": "other"}})).await;
    let info = test_server.send(ANONYMOUS, "GET", INFO, &Value::Null).await;
    assert_eq!(info.code, 200, "{}", info.body);
    let kubeconfig = info.body["data"]["kubeconfig"].as_str().unwrap();
    assert!(kubeconfig.contains("server: https://127.0.0.1:6443\n"), "{kubeconfig}");
    for path in [maps, &format!("{maps}/other"), CONFIG] {
        assert_eq!(code(&test_server, ANONYMOUS, path).await, 403, "{path}");
    }
    assert_eq!(test_server.write(ANONYMOUS, "PATCH", INFO, json!({"data": {"a": "b"}})).await.0, 403);
}

#[tokio::test]
async fn bootstrap_token_reads_settings_and_requests_a_node_certificate() {
    let test_server = secure().await;
    for who in [TOKEN, NODE] {
        let config = test_server.send(who, "GET", CONFIG, &Value::Null).await;
        assert_eq!(config.body["data"], json!({"cluster-domain": "cluster.local"}), "{who}");
        assert_eq!(
            test_server.write(who, "PATCH", CONFIG, json!({"data": {"a": "b"}})).await.0,
            403,
            "{who}"
        );
    }
    let signer = "kubernetes.io/kube-apiserver-client-kubelet";
    let body = request("new", signer, "client auth", ("system:node:new", "system:nodes"));
    assert_eq!(test_server.write(TOKEN, "POST", REQUESTS, body).await.0, 201);
    assert_eq!(code(&test_server, TOKEN, &format!("{REQUESTS}/new")).await, 200);
    // Requests are approved by these permissions: `nodeclient` for a new node, `selfnodeclient` for a renewal by the node.
    for (who, subresource, allowed) in [
        (TOKEN, "nodeclient", true),
        (NODE, "selfnodeclient", true),
        (NODE, "nodeclient", false),
        (ANONYMOUS, "nodeclient", false),
    ] {
        let (user, groups) = who.split_once('+').unwrap();
        let review = json!({"spec": {"user": user, "groups": groups.split('+').collect::<Vec<_>>(),
            "resourceAttributes": {"group": "certificates.k8s.io", "resource": "certificatesigningrequests",
                "subresource": subresource, "verb": "create"}}});
        let reviews = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
        let answer = test_server.send(ROOT, "POST", reviews, &review).await;
        assert_eq!(answer.body["status"]["allowed"], allowed, "{who} {subresource}");
    }
}

#[tokio::test]
async fn node_can_request_all_of_its_certificates() {
    let test_server = secure().await;
    let itself = ("system:node:n1", "system:nodes");
    for (name, signer, usage, subject) in [
        ("client", "kubernetes.io/kube-apiserver-client-kubelet", "client auth", itself),
        ("serving", "kubernetes.io/kubelet-serving", "server auth", itself),
        ("dns", "kubernetes.io/kube-apiserver-client", "client auth", ("skep:dns:n1", "skep:dns")),
    ] {
        let (code, why) =
            test_server.write(NODE, "POST", REQUESTS, request(name, signer, usage, subject)).await;
        assert_eq!(code, 201, "{name}: {why}");
        let found = test_server.send(NODE, "GET", &format!("{REQUESTS}/{name}"), &Value::Null).await;
        assert_eq!((found.code, &found.body["spec"]["username"]), (200, &"system:node:n1".into()), "{name}");
    }
}

#[tokio::test]
async fn restart_updates_settings_and_keeps_additions() {
    let test_server = secure().await;
    let change = json!({"data": {"kubeconfig": "old", "jws-kubeconfig-abcdef": "signature"}});
    assert_eq!(test_server.write(ROOT, "PATCH", INFO, change).await.0, 200);
    let change = json!({"data": {"cluster-domain": "old", "mine": "x"}});
    assert_eq!(test_server.write(ROOT, "PATCH", CONFIG, change).await.0, 200);
    let binding = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/kubeadm:node-autoapprove-bootstrap";
    let group = |name: &str| json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": name});
    assert_eq!(test_server.write(ROOT, "PATCH", binding, json!({"subjects": [group("mine")]})).await.0, 200);

    test_server.bootstrap(7443).await;
    let data =
        async |path: &str| test_server.send(ROOT, "GET", path, &Value::Null).await.body["data"].clone();
    let info = data(INFO).await;
    assert!(info["kubeconfig"].as_str().unwrap().contains("server: https://127.0.0.1:7443\n"), "{info}");
    assert_eq!(info["jws-kubeconfig-abcdef"], "signature");
    assert_eq!(data(CONFIG).await, json!({"cluster-domain": "cluster.local", "mine": "x"}));
    let subjects = test_server.send(ROOT, "GET", binding, &Value::Null).await.body["subjects"].clone();
    let token = "system:bootstrappers:kubeadm:default-node-token";
    assert_eq!(subjects, json!([group("mine"), group(token)]));
}
