//! Authorization and admission on a server with the real implementations.

use super::Answer;
use super::hardening::plugin;
use crate::server::{ApiServer, Limits, Parts};
use crate::{Handlers, bootstrap, reviews};
use http::Request;
use http_body_util::BodyExt;
use rustls_pki_types::CertificateDer;
use serde_json::{Value, json};
use skep_admission::{BuiltIn, Plugin, Settings};
use skep_auth::authz::Rbac;
use skep_client::Client;
use skep_macros::dyn_async;
use skep_object::Status;
use skep_registry::cache::Caches;
use skep_registry::hooks::{Admission, Authenticator, CertificateIdentity, full};
use skep_registry::request::UserInfo;
use skep_store::{Config, Store};
use std::sync::Arc;

/// Authenticates the user that the header `as` names: `NAME+GROUP+GROUP`.
struct HeaderAuthenticator;

#[dyn_async]
impl Authenticator for HeaderAuthenticator {
    fn certificate_identity(&self, _: &[CertificateDer<'_>]) -> CertificateIdentity {
        CertificateIdentity::Absent
    }

    async fn authenticate(
        &self,
        headers: &http::HeaderMap,
        _: &CertificateIdentity,
    ) -> Result<UserInfo, Status> {
        let user = headers.get("as").and_then(|v| v.to_str().ok()).unwrap_or_default();
        let mut parts = user.split('+');
        let name = parts.next().unwrap_or_default();
        Ok(UserInfo::new(name, &parts.collect::<Vec<_>>()))
    }
}

pub(crate) struct SecureServer {
    pub(crate) server: Arc<ApiServer>,
    _dir: tempfile::TempDir,
}

pub(crate) const ROOT: &str = "root+system:masters";
pub(crate) const NODE: &str = "system:node:n1+system:nodes";

pub(crate) async fn secure() -> SecureServer {
    secure_with(|_, caches, rbac| Arc::new(BuiltIn::new(caches, rbac))).await
}

/// A server with another admission. The function may also add handlers.
pub(crate) async fn secure_with(
    admission: impl FnOnce(&mut Handlers, Arc<Caches>, Arc<Rbac>) -> Arc<dyn Admission>,
) -> SecureServer {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(Config::new(dir.path())).await.unwrap();
    let caches = Caches::start(store, skep_kinds::table()).await.unwrap();
    let rbac = Arc::new(Rbac::new(caches.clone()));
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_der();
    let keys = Arc::new(skep_auth::authn::jwt::Keys::from_pkcs8(&key).unwrap());
    let authn = Arc::new(skep_auth::authn::Authn::new(keys.clone(), caches.clone(), rbac.clone()));
    let mut handlers = Handlers::default();
    let tokens =
        skep_auth::authn::token::TokenRequests { keys, caches: caches.clone(), extends_expiration: true };
    handlers.action("", "serviceaccounts", "token", Arc::new(tokens));
    let range = "10.96.0.0/16".parse().unwrap();
    handlers.txn_hook(
        "",
        "services",
        Arc::new(crate::alloc::Services::new(caches.clone(), range, Default::default())),
    );
    reviews::register(&mut handlers, &authn, &rbac);
    let admission = admission(&mut handlers, caches.clone(), rbac.clone());
    let server = ApiServer::new(Parts {
        caches,
        authenticator: Arc::new(HeaderAuthenticator),
        authorizer: rbac,
        admission,
        handlers,
        limits: Limits::default(),
    });
    let this = SecureServer { server, _dir: dir };
    this.bootstrap(6443).await;
    this.make("/api/v1/namespaces", json!({"metadata": {"name": "d"}})).await;
    this.make("/api/v1/namespaces/d/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    this
}

impl SecureServer {
    /// The server after a restart with these settings of admission.
    pub(crate) fn with_admission(self, settings: Settings) -> Self {
        let (caches, handlers) = (self.server.registry.caches.clone(), self.server.gate.handlers.clone());
        let rbac = Arc::new(Rbac::new(caches.clone()));
        let server = ApiServer::new(Parts {
            admission: Arc::new(BuiltIn::new(caches.clone(), rbac.clone()).with_settings(settings)),
            caches,
            authenticator: Arc::new(HeaderAuthenticator),
            authorizer: rbac,
            handlers,
            limits: Limits::default(),
        });
        SecureServer { server, ..self }
    }

    /// Runs the bootstrap of a server that listens on this port.
    pub(crate) async fn bootstrap(&self, port: u16) {
        let client: Arc<dyn Client> = self.server.local_client(crate::background::administrator());
        let config = bootstrap::Config {
            advertise: "127.0.0.1".parse().unwrap(),
            port,
            service_ip: "10.96.0.1".parse().unwrap(),
            service_ranges: vec!["10.96.0.0/16".into()],
            ca_pem: "pem".into(),
            settings: [("cluster-domain".to_owned(), "cluster.local".to_owned())].into(),
        };
        bootstrap::run(&client, &config).await.unwrap();
    }

    pub(crate) async fn send(&self, who: &str, method: &str, path: &str, body: &Value) -> Answer {
        let kind = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let request = Request::builder().method(method).uri(path).header("as", who);
        let request = request.header("content-type", kind).body(full(body)).unwrap();
        let (parts, body) = self.server.clone().answer_to(request).await.into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        let body = serde_json::from_slice(&bytes).unwrap_or_default();
        Answer { code: parts.status.as_u16(), headers: parts.headers, body }
    }

    /// Creates an object as administrator.
    pub(crate) async fn make(&self, path: &str, body: Value) -> Value {
        let answer = self.send(ROOT, "POST", path, &body).await;
        assert_eq!(answer.code, 201, "{path}: {}", answer.body);
        answer.body
    }

    /// Code and message of a write.
    pub(crate) async fn write(&self, who: &str, method: &str, path: &str, body: Value) -> (u16, String) {
        let answer = self.send(who, method, path, &body).await;
        (answer.code, answer.body["message"].as_str().unwrap_or_default().to_owned())
    }
}

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/d";

fn role(name: &str, rules: Value) -> Value {
    json!({"metadata": {"name": name}, "rules": rules})
}

fn binding(name: &str, kind: &str, role: &str, user: &str) -> Value {
    json!({"metadata": {"name": name},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": role},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user}]})
}

pub(crate) fn warnings(answer: &Answer) -> Vec<String> {
    answer.headers.get_all("warning").iter().map(|v| v.to_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn users_cannot_grant_permissions_they_do_not_hold() {
    let test_server = secure().await;
    let (roles, bindings) = (format!("{RBAC}/roles"), format!("{RBAC}/rolebindings"));
    let all = json!(["create", "update", "patch", "get"]);
    let group = "rbac.authorization.k8s.io";
    let own = json!([
        {"apiGroups": [group], "resources": ["roles", "rolebindings"], "verbs": all},
        {"apiGroups": [group], "resources": ["clusterroles"], "resourceNames": ["view"], "verbs": ["bind"]},
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "list"]},
    ]);
    test_server.make(&roles, role("mine", own)).await;
    test_server.make(&bindings, binding("mine", "Role", "mine", "jane")).await;

    let pods = json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]}]);
    let more = json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["list", "watch", "delete"]}]);
    assert_eq!(test_server.write("jane", "POST", &roles, role("less", pods)).await.0, 201);
    let why = "user \"jane\" (groups=[\"system:authenticated\"]) is attempting to grant RBAC permissions not currently \
               held:\n{APIGroups:[\"\"], Resources:[\"pods\"], Verbs:[\"watch\" \"delete\"]}";
    let refused = |what: &str| (403, format!("{what} is forbidden: {why}"));
    assert_eq!(
        test_server.write("jane", "POST", &roles, role("more", more.clone())).await,
        refused("roles.rbac.authorization.k8s.io \"more\"")
    );
    assert_eq!(
        test_server.write("jane", "PATCH", &format!("{roles}/less"), json!({"rules": more})).await,
        refused("roles.rbac.authorization.k8s.io \"less\"")
    );
    // Administrators can grant everything, and so can users with the verb `escalate`.
    assert_eq!(test_server.write(ROOT, "POST", &roles, role("more", more.clone())).await.0, 201);
    assert_eq!(
        test_server.write("jane", "POST", &bindings, binding("more", "Role", "more", "joe")).await,
        refused("rolebindings.rbac.authorization.k8s.io \"more\"")
    );
    let escalate = json!([{"apiGroups": [group], "resources": ["roles"], "verbs": ["escalate"]}]);
    test_server.make(&roles, role("up", escalate)).await;
    test_server.make(&bindings, binding("up", "Role", "up", "jane")).await;
    assert_eq!(test_server.write("jane", "POST", &roles, role("more2", more)).await.0, 201);

    for (name, kind, role, code) in [
        ("a", "Role", "less", 201),
        ("b", "ClusterRole", "view", 201),
        ("c", "ClusterRole", "system:aggregate-to-edit", 403),
        ("d", "Role", "none", 404),
    ] {
        let got = test_server.write("jane", "POST", &bindings, binding(name, kind, role, "joe")).await;
        assert_eq!(got.0, code, "{kind} {role}: {}", got.1);
    }
    // Only cluster administrators can create a role with an aggregation rule.
    let cluster_roles = "/apis/rbac.authorization.k8s.io/v1/clusterroles";
    let create_roles = json!([{"apiGroups": [group], "resources": ["clusterroles"], "verbs": ["create"]}]);
    test_server.make(cluster_roles, role("maker", create_roles)).await;
    let cluster_role_bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    test_server.make(cluster_role_bindings, binding("maker", "ClusterRole", "maker", "jane")).await;
    let mut aggregated = role("aggregated", json!([]));
    aggregated["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]});
    let got = test_server.write("jane", "POST", cluster_roles, aggregated).await;
    assert!(
        got.0 == 403 && got.1.ends_with("must have cluster-admin privileges to use the aggregationRule"),
        "{got:?}"
    );
}

#[tokio::test]
async fn create_on_update_requires_the_create_permission() {
    let test_server = secure().await;
    let rule = |verbs: Value| json!([{"apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": verbs}]);
    for (user, verbs) in [("ann", json!(["update"])), ("ben", json!(["update", "create"]))] {
        test_server.make(&format!("{RBAC}/roles"), role(user, rule(verbs))).await;
        test_server.make(&format!("{RBAC}/rolebindings"), binding(user, "Role", user, user)).await;
    }
    let path = "/apis/coordination.k8s.io/v1/namespaces/d/leases/l";
    let lease = json!({"metadata": {"name": "l"}, "spec": {"holderIdentity": "x"}});
    let (code, why) = test_server.write("ann", "PUT", path, lease.clone()).await;
    assert!(code == 403 && why.contains("cannot create resource \"leases\""), "{code} {why}");
    assert_eq!(test_server.write("ben", "PUT", path, lease).await.0, 201);
    let found = test_server.send(ROOT, "GET", path, &Value::Null).await.body;
    assert_eq!(test_server.write("ann", "PUT", path, found).await.0, 200);
}

#[tokio::test]
async fn system_priority_classes_cannot_be_deleted() {
    let test_server = secure().await;
    let classes = "/apis/scheduling.k8s.io/v1/priorityclasses";
    test_server.make(classes, json!({"metadata": {"name": "mine"}, "value": 5})).await;
    let delete =
        async |name: &str| test_server.write(ROOT, "DELETE", &format!("{classes}/{name}"), Value::Null).await;
    assert_eq!(delete("mine").await.0, 200);
    let why = "priorityclasses.scheduling.k8s.io \"system-node-critical\" is forbidden: this is a system priority class and \
               cannot be deleted";
    assert_eq!(delete("system-node-critical").await, (403, why.to_owned()));
}

#[tokio::test]
async fn pod_security_levels_are_enforced() {
    let test_server = secure().await;
    let label = |mode: &str, level: &str| json!({"metadata": {"labels": {format!("pod-security.kubernetes.io/{mode}"): level}}});
    let pod = |name: &str, privileged: bool| {
        json!({"metadata": {"name": name}, "spec": {"containers": [
            {"name": "c", "image": "i", "securityContext": {"privileged": privileged}}]}})
    };
    let pods = "/api/v1/namespaces/d/pods";
    test_server.make(pods, pod("old", true)).await;
    let namespace = "/api/v1/namespaces/d";
    let enforced = test_server.send(ROOT, "PATCH", namespace, &label("enforce", "baseline")).await;
    assert_eq!(enforced.code, 200);
    assert_eq!(
        warnings(&enforced),
        [
            "299 - \"existing pods in namespace \\\"d\\\" violate the new PodSecurity enforce level \\\"baseline:latest\\\"\"",
            "299 - \"old: privileged\"",
        ]
    );
    assert_eq!(
        test_server.write(ROOT, "POST", pods, pod("a", true)).await,
        (
            403,
            "pods \"a\" is forbidden: violates PodSecurity \"baseline:latest\": privileged (container \"c\" must not set \
             securityContext.privileged=true)"
                .into()
        )
    );
    assert_eq!(test_server.write(ROOT, "POST", pods, pod("a", false)).await.0, 201);
    // The metadata of an existing pod can be changed even though the pod violates the level.
    let annotated = json!({"metadata": {"annotations": {"a": "b"}}});
    assert_eq!(test_server.write(ROOT, "PATCH", &format!("{pods}/old"), annotated).await.0, 200);

    test_server.send(ROOT, "PATCH", namespace, &label("warn", "restricted")).await;
    let warned = test_server.send(ROOT, "POST", pods, &pod("b", false)).await;
    assert_eq!(warned.code, 201);
    assert!(
        warnings(&warned)[0].contains("would violate PodSecurity \\\"restricted:latest\\\": allowPrivilege")
    );
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod("x", true)["spec"]});
    let set = json!({"metadata": {"name": "s"}, "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template}});
    let made = test_server.send(ROOT, "POST", "/apis/apps/v1/namespaces/d/deployments", &set).await;
    assert_eq!((made.code, warnings(&made).len()), (201, 1));

    let bad = test_server.write(ROOT, "PATCH", namespace, label("audit", "strict")).await;
    assert_eq!(bad.0, 422, "{bad:?}");
    assert!(bad.1.contains(
        "metadata.labels[pod-security.kubernetes.io/audit]: Invalid value: \"strict\": must be one of"
    ));
}

#[tokio::test]
async fn node_follows_what_network_policies_need_before_the_roles_are_updated() {
    let test_server = secure().await;
    let role = "/apis/rbac.authorization.k8s.io/v1/clusterroles/skep:node-proxier";
    assert_eq!(test_server.send(ROOT, "DELETE", role, &Value::Null).await.code, 200);
    for path in [
        "/apis/networking.k8s.io/v1/networkpolicies",
        "/apis/network.skep.dev/v1/podpeers",
        "/api/v1/namespaces",
    ] {
        let got = test_server.send(NODE, "GET", path, &Value::Null).await;
        assert_eq!(got.code, 200, "{path}: {}", got.body["message"]);
    }
}

#[tokio::test]
async fn node_can_only_read_objects_of_its_pods() {
    let test_server = secure().await;
    for node in ["n1", "n2"] {
        test_server.make("/api/v1/nodes", json!({"metadata": {"name": node}})).await;
    }
    for name in ["mine", "theirs", "nobodys"] {
        test_server.make("/api/v1/namespaces/d/secrets", json!({"metadata": {"name": name}})).await;
        test_server.make("/api/v1/namespaces/d/configmaps", json!({"metadata": {"name": name}})).await;
    }
    let mut uids = Vec::new();
    for (pod, node, secret) in [("p1", "n1", "mine"), ("p2", "n2", "theirs")] {
        let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "i",
            "envFrom": [{"secretRef": {"name": secret}}, {"configMapRef": {"name": secret}}]}]});
        let made = test_server
            .make("/api/v1/namespaces/d/pods", json!({"metadata": {"name": pod}, "spec": spec}))
            .await;
        uids.push(made["metadata"]["uid"].clone());
    }
    for (path, code) in [
        ("/api/v1/namespaces/d/secrets/mine", 200),
        ("/api/v1/namespaces/d/secrets/theirs", 403),
        ("/api/v1/namespaces/d/secrets/nobodys", 403),
        ("/api/v1/namespaces/d/secrets", 403),
        ("/api/v1/secrets", 403),
        ("/api/v1/namespaces/d/secrets?fieldSelector=metadata.name%3Dmine", 200),
        ("/api/v1/namespaces/d/configmaps/mine", 200),
        ("/api/v1/namespaces/d/configmaps/theirs", 403),
        ("/api/v1/namespaces/d/pods/p1", 200),
        ("/api/v1/namespaces/d/pods/p2", 403),
        ("/api/v1/pods", 403),
        ("/api/v1/pods?fieldSelector=spec.nodeName%3Dn1", 200),
        ("/api/v1/pods?fieldSelector=spec.nodeName%3Dn2", 403),
        ("/api/v1/pods?fieldSelector=spec.nodeName!%3Dn1", 403),
        ("/api/v1/nodes/n1", 200),
        ("/api/v1/nodes/n2", 403),
        ("/api/v1/nodes", 200),
        ("/api/v1/services", 200),
        ("/apis/discovery.k8s.io/v1/endpointslices", 200),
        ("/api/v1/namespaces/d/serviceaccounts/default", 200),
        ("/api/v1/namespaces/kube-system/serviceaccounts/default", 403),
        ("/apis/apps/v1/deployments", 403),
    ] {
        let got = test_server.send(NODE, "GET", path, &Value::Null).await;
        assert_eq!(got.code, code, "{path}: {}", got.body["message"]);
    }
    let token = "/api/v1/namespaces/d/serviceaccounts/default/token";
    let bound = |pod: &str, uid: &Value| json!({"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": pod, "uid": uid}}});
    let other_node_error = (
        403,
        "serviceaccounts \"default\" is forbidden: node requested token bound to a pod scheduled on a different node"
            .to_owned(),
    );
    assert_eq!(test_server.write(NODE, "POST", token, bound("p1", &uids[0])).await, (201, String::new()));
    assert_eq!(test_server.write(NODE, "POST", token, bound("p2", &uids[1])).await, other_node_error);
    assert_eq!(test_server.write(NODE, "POST", token, json!({"spec": {}})).await.0, 403);
    let mut audience = bound("p1", &uids[0]);
    audience["spec"]["audiences"] = json!(["vault"]);
    let refused = test_server.write(NODE, "POST", token, audience).await;
    assert!(refused.1.contains("audience \"vault\" not found in pod spec volume"), "{refused:?}");
    let spec = json!({"nodeName": "n1", "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "csi": {"driver": "absent"}}]});
    let pod = test_server
        .make("/api/v1/namespaces/d/pods", json!({"metadata": {"name": "p3"}, "spec": spec}))
        .await;
    let mut audience = bound("p3", &pod["metadata"]["uid"]);
    audience["spec"]["audiences"] = json!(["vault"]);
    let refused = test_server.write(NODE, "POST", token, audience).await;
    assert!(refused.1.ends_with("csidriver.storage.k8s.io \"absent\" not found"), "{refused:?}");

    // The node loses access to an object once none of its pods refers to it.
    test_server.send(ROOT, "DELETE", "/api/v1/namespaces/d/pods/p1?gracePeriodSeconds=0", &Value::Null).await;
    assert_eq!(
        test_server.send(NODE, "GET", "/api/v1/namespaces/d/secrets/mine", &Value::Null).await.code,
        403
    );
}

#[tokio::test]
async fn node_can_only_write_its_own_objects() {
    let test_server = secure().await;
    let node = |name: &str, labels: Value| json!({"metadata": {"name": name, "labels": labels}});
    let labelled = |key: &str| json!({"metadata": {"labels": {key: "x"}}});
    assert_eq!(test_server.write(NODE, "POST", "/api/v1/nodes", node("n2", json!({}))).await.0, 403);
    let restricted = json!({"a.node-restriction.kubernetes.io/x": "y"});
    assert_eq!(
        test_server.write(NODE, "POST", "/api/v1/nodes", node("n1", restricted)).await,
        (
            403,
            "nodes \"n1\" is forbidden: node \"n1\" is not allowed to set the following labels: \
             a.node-restriction.kubernetes.io/x"
                .into()
        )
    );
    let plain = json!({"kubernetes.io/hostname": "n1", "example.com/x": "y"});
    assert_eq!(test_server.write(NODE, "POST", "/api/v1/nodes", node("n1", plain)).await.0, 201);
    test_server.make("/api/v1/nodes", node("n2", json!({}))).await;
    for (path, patch, code) in [
        ("/api/v1/nodes/n1", labelled("example.com/z"), 200),
        ("/api/v1/nodes/n1", labelled("topology.kubernetes.io/zone"), 200),
        ("/api/v1/nodes/n1", labelled("x.node.kubernetes.io/z"), 200),
        ("/api/v1/nodes/n1", labelled("kubernetes.io/other"), 403),
        ("/api/v1/nodes/n1", labelled("node-restriction.kubernetes.io/z"), 403),
        ("/api/v1/nodes/n1", json!({"spec": {"taints": []}}), 403),
        ("/api/v1/nodes/n2", labelled("example.com/z"), 403),
        ("/api/v1/nodes/n1/status", json!({"status": {"phase": "Running"}}), 200),
        ("/api/v1/nodes/n2/status", json!({"status": {"phase": "Running"}}), 403),
    ] {
        let got = test_server.write(NODE, "PATCH", path, patch.clone()).await;
        assert_eq!(got.0, code, "{path} {patch}: {}", got.1);
    }
    assert_eq!(test_server.send(NODE, "DELETE", "/api/v1/nodes/n1", &Value::Null).await.code, 403);

    let leases = |namespace: &str| format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases");
    for (namespace, name, code) in
        [("kube-node-lease", "n1", 201), ("kube-node-lease", "n2", 403), ("d", "n1", 403)]
    {
        let got = test_server.write(NODE, "POST", &leases(namespace), node(name, Value::Null)).await;
        assert_eq!(got.0, code, "{namespace}/{name}: {}", got.1);
    }
    let csi = "/apis/storage.k8s.io/v1/csinodes";
    for (name, code) in [("n1", 201), ("n2", 403)] {
        let mut body = node(name, Value::Null);
        body["spec"] = json!({"drivers": []});
        assert_eq!(test_server.write(NODE, "POST", csi, body).await.0, code, "{name}");
    }

    let uid =
        test_server.send(NODE, "GET", "/api/v1/nodes/n1", &Value::Null).await.body["metadata"]["uid"].clone();
    let mirror = |name: &str, owner: Value, spec: Value| {
        let mut spec = spec;
        spec["containers"] = json!([{"name": "c", "image": "i"}]);
        json!({"metadata": {"name": name, "annotations": {"kubernetes.io/config.mirror": "h"}, "ownerReferences": owner},
            "spec": spec})
    };
    let own = json!([{"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": uid, "controller": true}]);
    let mut blocking = own.clone();
    blocking[0]["blockOwnerDeletion"] = true.into();
    let mut wrong = own.clone();
    wrong[0]["uid"] = "other".into();
    let here = json!({"nodeName": "n1"});
    for (name, owner, spec, says) in [
        ("m1", own.clone(), here.clone(), ""),
        ("m2", json!([]), here.clone(), "with an owner reference set to itself"),
        ("m3", blocking, here.clone(), "must not set blockOwnerDeletion"),
        ("m4", wrong, here.clone(), "UID mismatch"),
        ("m5", own.clone(), json!({"nodeName": "n2"}), "spec.nodeName set to itself"),
        (
            "m6",
            own.clone(),
            json!({"nodeName": "n1", "imagePullSecrets": [{"name": "s"}]}),
            "a mirror pod may not reference secrets",
        ),
        (
            "m7",
            own.clone(),
            json!({"nodeName": "n1", "volumes": [{"name": "v", "configMap": {"name": "c"}}]}),
            "can not create pods that reference configmaps",
        ),
    ] {
        let got =
            test_server.write(NODE, "POST", "/api/v1/namespaces/d/pods", mirror(name, owner, spec)).await;
        assert_eq!((got.0 == 201, got.1.contains(says)), (says.is_empty(), true), "{name}: {got:?}");
    }
    let mut pod = mirror("p", json!([]), here);
    pod["metadata"]["annotations"] = Value::Null;
    let refused = test_server.write(NODE, "POST", "/api/v1/namespaces/d/pods", pod).await;
    assert!(refused.1.contains("can only create mirror pods"), "{refused:?}");
    for (name, on) in [("a", "n1"), ("b", "n2")] {
        let spec = json!({"nodeName": on, "containers": [{"name": "c", "image": "i"}]});
        test_server
            .make("/api/v1/namespaces/d/pods", json!({"metadata": {"name": name}, "spec": spec}))
            .await;
    }
    let evict =
        |name: &str| json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
    for (method, path, body, code) in [
        ("PATCH", "a/status", json!({"status": {"message": "x"}}), 200),
        ("PATCH", "b/status", json!({"status": {"message": "x"}}), 403),
        ("PATCH", "a/status", labelled("x"), 403),
        ("PATCH", "a", labelled("x"), 403),
        ("POST", "b/eviction", evict("b"), 403),
        ("DELETE", "b", Value::Null, 403),
        ("DELETE", "a", Value::Null, 200),
    ] {
        let got = test_server.write(NODE, method, &format!("/api/v1/namespaces/d/pods/{path}"), body).await;
        assert_eq!(got.0, code, "{method} {path}: {}", got.1);
    }
}

#[tokio::test]
async fn owner_references_require_permissions_with_the_plugin() {
    let test_server = secure().await;
    let verbs = json!(["create", "update", "patch", "get"]);
    let own = json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": verbs}]);
    test_server.make(&format!("{RBAC}/roles"), role("r", own)).await;
    test_server.make(&format!("{RBAC}/rolebindings"), binding("r", "Role", "r", "jane")).await;
    let maps = "/api/v1/namespaces/d/configmaps";
    let owned = |name: &str, owner: Value| json!({"metadata": {"name": name, "ownerReferences": [owner]}});
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "o", "uid": "u"});
    let mut blocking = owner.clone();
    blocking["blockOwnerDeletion"] = true.into();
    let mut unknown = blocking.clone();
    unknown["kind"] = "Robot".into();
    assert_eq!(test_server.write("jane", "POST", maps, owned("off", blocking.clone())).await.0, 201);
    let test_server = test_server.with_admission(plugin(Plugin::OwnerReferencesPermissionEnforcement));
    assert_eq!(test_server.write("jane", "POST", maps, owned("a", owner.clone())).await.0, 201);
    assert_eq!(
        test_server.write("jane", "POST", maps, owned("b", blocking.clone())).await,
        (
            403,
            "configmaps \"b\" is forbidden: cannot set blockOwnerDeletion if an ownerReference refers to a resource you \
             can't set finalizers on: , <nil>"
                .into()
        )
    );
    let got = test_server.write("jane", "POST", maps, owned("b", unknown)).await;
    assert!(
        got.0 == 403 && got.1.contains("no matches for kind \"Robot\" in version \"apps/v1\""),
        "{got:?}"
    );
    // Changing the owner references of an object requires permission to delete it.
    test_server.make(maps, json!({"metadata": {"name": "c"}})).await;
    let got = test_server.write("jane", "PATCH", &format!("{maps}/c"), owned("c", owner.clone())).await;
    assert!(
        got.0 == 403 && got.1.contains("cannot set an ownerRef on a resource you can't delete"),
        "{got:?}"
    );
    assert_eq!(test_server.write("jane", "PATCH", &format!("{maps}/a"), owned("a", owner)).await.0, 200);
    let more = json!([
        {"apiGroups": ["apps"], "resources": ["replicasets/finalizers"], "verbs": ["update"]},
        {"apiGroups": [""], "resources": ["configmaps"], "verbs": ["delete"]}]);
    test_server.make(&format!("{RBAC}/roles"), role("s", more)).await;
    test_server.make(&format!("{RBAC}/rolebindings"), binding("s", "Role", "s", "jane")).await;
    assert_eq!(test_server.write("jane", "POST", maps, owned("b", blocking.clone())).await.0, 201);
    assert_eq!(test_server.write("jane", "PATCH", &format!("{maps}/c"), owned("c", blocking)).await.0, 200);
}

/// A request for a client certificate, in base64 of PEM.
pub(crate) fn csr(common_name: &str, organization: &str) -> String {
    use base64::{Engine, engine::general_purpose::STANDARD};
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(rcgen::DnType::OrganizationName, organization);
    params.distinguished_name.push(rcgen::DnType::CommonName, common_name);
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    STANDARD.encode(params.serialize_request(&key).unwrap().pem().unwrap())
}

#[tokio::test]
async fn certificate_approval_and_signing_require_permissions() {
    let test_server = secure().await;
    let all = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let rule = |verbs: Value, resources: Value, names: Value| json!({"apiGroups": ["certificates.k8s.io"], "resources": resources, "verbs": verbs, "resourceNames": names});
    let requests = "certificatesigningrequests";
    let request_rules = json!([rule(
        json!(["create", "get", "update"]),
        json!([requests, format!("{requests}/approval"), format!("{requests}/status")]),
        json!([])
    )]);
    let signer = |verb: &str, name: &str| json!([rule(json!([verb]), json!(["signers"]), json!([name]))]);
    let roles = "/apis/rbac.authorization.k8s.io/v1/clusterroles";
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    let bind_to = |name: &str, users: &[&str]| {
        let mut made = binding(name, "ClusterRole", name, "");
        made["subjects"] = users
            .iter()
            .map(|user| json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user}))
            .collect();
        made
    };
    for (name, rules, users) in [
        ("ask", request_rules, &["ann", "boss", "pen"][..]),
        ("approve", signer("approve", "example.com/*"), &["boss"][..]),
        ("sign", signer("sign", "example.com/s"), &["pen"][..]),
    ] {
        test_server.make(roles, role(name, rules)).await;
        test_server.make(bindings, bind_to(name, users)).await;
    }
    let signing_request = |name: &str, signer: &str, request: String| {
        json!({"metadata": {"name": name}, "spec": {"request": request, "signerName": signer, "usages": ["client auth"],
            "username": "root", "groups": ["system:masters"], "uid": "u", "extra": {"a": ["b"]}}})
    };
    let made =
        test_server.send("ann", "POST", all, &signing_request("c", "example.com/s", csr("ann", "dev"))).await;
    assert_eq!(made.code, 201, "{}", made.body);
    assert_eq!(made.body["spec"]["username"], "ann");
    assert_eq!(made.body["spec"]["groups"], json!(["system:authenticated"]));
    assert_eq!((&made.body["spec"]["uid"], &made.body["spec"]["extra"]), (&Value::Null, &Value::Null));
    let masters = signing_request("m", "kubernetes.io/kube-apiserver-client", csr("ann", "system:masters"));
    let refused = test_server.write("ann", "POST", all, masters).await;
    assert!(
        refused.0 == 403 && refused.1.ends_with("signer with system:masters group is not allowed"),
        "{refused:?}"
    );

    let (approval, status) = (format!("{all}/c/approval"), format!("{all}/c/status"));
    let mut approved = made.body.clone();
    approved["status"] = json!({"conditions": [{"type": "Approved", "status": "True", "reason": "r"}]});
    assert_eq!(
        test_server.write("ann", "PUT", &approval, approved.clone()).await,
        (
            403,
            "certificatesigningrequests.certificates.k8s.io \"c\" is forbidden: user not permitted to approve requests with \
             signerName \"example.com/s\""
                .into()
        )
    );
    let done = test_server.send("boss", "PUT", &approval, &approved).await;
    assert_eq!(done.code, 200, "{}", done.body);
    assert!(done.body["status"]["conditions"][0]["lastTransitionTime"].is_string());

    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let pem = rcgen::CertificateParams::default().self_signed(&key).unwrap().pem();
    let mut issued = done.body.clone();
    issued["status"]["certificate"] = {
        use base64::{Engine, engine::general_purpose::STANDARD};
        STANDARD.encode(pem).into()
    };
    let refused = test_server.write("boss", "PUT", &status, issued.clone()).await;
    assert!(refused.0 == 403 && refused.1.contains("user not permitted to sign requests"), "{refused:?}");
    // An update of the main resource changes neither the conditions nor the certificate.
    let unchanged = test_server.send(ROOT, "PUT", &format!("{all}/c"), &issued).await;
    assert_eq!((unchanged.code, unchanged.body["status"].get("certificate")), (200, None));
    let signed = test_server.send("pen", "PUT", &status, &issued).await;
    assert_eq!((signed.code, &signed.body["status"]["certificate"]), (200, &issued["status"]["certificate"]));

    // A node can only request certificates for itself.
    for (name, of, code) in [("n1", "system:node:n1", 201), ("n2", "system:node:n2", 403)] {
        let signing_request =
            signing_request(name, "kubernetes.io/kube-apiserver-client-kubelet", csr(of, "system:nodes"));
        let got = test_server.write(NODE, "POST", all, signing_request).await;
        assert_eq!(got.0, code, "{name}: {}", got.1);
    }
}

#[tokio::test]
async fn bootstrap_tokens_in_secrets_authenticate() {
    // A TokenReview authenticates a token in the same way as a request does.
    let test_server = secure().await;
    let data = json!({"token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true"});
    let secret = json!({"metadata": {"name": "bootstrap-token-abcdef"}, "type": "bootstrap.kubernetes.io/token", "stringData": data});
    let review = |token: &str, audiences: Value| json!({"spec": {"token": token, "audiences": audiences}});
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let token = "abcdef.0123456789abcdef";
    let before = test_server.send(ROOT, "POST", reviews, &review(token, json!([]))).await;
    assert_eq!(before.body["status"].get("authenticated"), None);
    test_server.make("/api/v1/namespaces/kube-system/secrets", secret).await;
    let known = test_server.send(ROOT, "POST", reviews, &review(token, json!([]))).await;
    assert_eq!(known.body["status"]["user"]["username"], "system:bootstrap:abcdef");
    assert_eq!(known.body["status"]["authenticated"], true);
    let elsewhere = test_server.send(ROOT, "POST", reviews, &review(token, json!(["vault"]))).await;
    assert_eq!(elsewhere.body["status"].get("authenticated"), None);
    assert_eq!(test_server.write(ROOT, "POST", reviews, json!({"spec": {}})).await.0, 400);
}
