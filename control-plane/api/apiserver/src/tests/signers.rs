//! Who may write ClusterTrustBundles, and who may request and issue the certificates of pods.

use super::secure::{NODE, ROOT, SecureServer, secure};
use base64::{Engine, engine::general_purpose::STANDARD};
use jiff::{SignedDuration, Timestamp};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use serde_json::{Value, json};
use skep_admission::{Plugin, Settings};
use std::time::Duration;

pub(super) const BUNDLES: &str = "/apis/certificates.k8s.io/v1/clustertrustbundles";
pub(super) const POD_REQUESTS: &str = "/apis/certificates.k8s.io/v1/namespaces/d/podcertificaterequests";
const PODS: &str = "/api/v1/namespaces/d/pods";
const OTHER_NODE: &str = "system:node:n2+system:nodes";

/// A bundle with a new root.
pub(super) fn bundle(name: &str, signer: &str) -> Value {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let root = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
    json!({"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": root.pem()}})
}

/// The request `r` to the signer `example.com/s`, for the pod `p` on `n1`.
pub(super) fn pod_request(key: &KeyPair) -> Value {
    let stub = CertificateParams::default().serialize_request(key).unwrap();
    json!({"metadata": {"name": "r"}, "spec": {
        "signerName": "example.com/s", "podName": "p", "podUID": "1", "serviceAccountName": "default",
        "serviceAccountUID": "2", "nodeName": "n1", "nodeUID": "3", "stubPKCS10Request": STANDARD.encode(stub.der()),
    }})
}

/// The status with a certificate for an hour, which starts so many minutes from now.
pub(super) fn issued(key: &KeyPair, minutes: i64) -> Value {
    let start = Timestamp::now() + SignedDuration::from_mins(minutes);
    let after = |minutes| skep_object::time::rfc3339(start + SignedDuration::from_mins(minutes));
    let mut params = CertificateParams::default();
    params.not_before =
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(start.as_second().unsigned_abs());
    params.not_after = params.not_before + Duration::from_secs(3600);
    json!({
        "conditions": [{"type": "Issued", "status": "True", "reason": "R", "message": "m", "lastTransitionTime": after(0)}],
        "certificateChain": params.self_signed(key).unwrap().pem(),
        "notBefore": after(0), "beginRefreshAt": after(30), "notAfter": after(60),
    })
}

/// A pod on a node that mounts a certificate of `example.com/s`.
fn pod(name: &str, node: &str, seconds: i64) -> Value {
    let source = json!({"signerName": "example.com/s", "keyType": "ED25519", "keyPath": "key", "maxExpirationSeconds": seconds});
    let sources =
        json!([{"podCertificate": source}, {"clusterTrustBundle": {"name": "roots", "path": "ca"}}]);
    json!({"metadata": {"name": name}, "spec": {
        "nodeName": node, "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "projected": {"sources": sources}}],
    }})
}

/// Allows a user a verb on a resource of `certificates.k8s.io`; with no names, on all objects.
async fn grant(server: &SecureServer, user: &str, verb: &str, resource: &str, names: &[&str]) {
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rule = json!({"apiGroups": ["certificates.k8s.io"], "verbs": [verb], "resources": [resource], "resourceNames": names});
    let role = json!({"metadata": {"generateName": "role-"}, "rules": [rule]});
    let name = server.make(&format!("{rbac}/clusterroles"), role).await["metadata"]["name"].take();
    let binding = json!({
        "metadata": {"name": name}, "roleRef": {"kind": "ClusterRole", "name": name},
        "subjects": [{"kind": "User", "name": user}],
    });
    server.make(&format!("{rbac}/clusterrolebindings"), binding).await;
    server.server.registry().caches().fresh().await.unwrap();
}

#[track_caller]
fn check((code, message): (u16, String), expected: u16, says: &str) {
    assert!(
        code == expected && message.contains(says),
        "expected {expected} {says:?}, got {code} {message:?}"
    );
}

#[tokio::test]
async fn only_who_may_attest_writes_the_bundles_of_a_signer() {
    let server = secure().await;
    for user in ["ann", "ben", "eve"] {
        grant(&server, user, "*", "clustertrustbundles", &[]).await;
    }
    grant(&server, "ann", "attest", "signers", &["example.com/s"]).await;
    grant(&server, "ben", "attest", "signers", &["example.com/*"]).await;
    grant(&server, "eve", "sign", "signers", &["example.com/s"]).await;
    let publisher = "system:serviceaccount:kube-system:kube-apiserver-serving-clustertrustbundle-publisher";
    let refused = "user not permitted to attest for signerName";
    for (user, name, signer, code, says) in [
        ("ann", "example.com:s:a", "example.com/s", 201, ""),
        ("ann", "example.com:t:a", "example.com/t", 403, refused),
        ("ben", "example.com:t:a", "example.com/t", 201, ""),
        ("ben", "example.org:t:a", "example.org/t", 403, refused),
        ("eve", "example.com:s:b", "example.com/s", 403, refused),
        ("eve", "example.com:s:b", "", 422, "must not have \":\" in its name"),
        ("eve", "plain", "", 201, ""),
        (
            publisher,
            "kubernetes.io:kube-apiserver-serving:a",
            "kubernetes.io/kube-apiserver-serving",
            201,
            "",
        ),
        (publisher, "example.com:s:b", "example.com/s", 403, refused),
        (NODE, "other", "", 403, "cannot create"),
    ] {
        check(server.write(user, "POST", BUNDLES, bundle(name, signer)).await, code, says);
    }
    let (path, roots) = (format!("{BUNDLES}/example.com:s:a"), bundle("example.com:s:a", "example.com/s"));
    for (user, patch, code, says) in [
        ("eve", roots.clone(), 403, refused),
        // Pods select bundles by their labels.
        ("eve", json!({"metadata": {"labels": {"a": "b"}}}), 403, refused),
        ("eve", json!({"spec": {"signerName": null}}), 422, "field is immutable"),
        ("eve", json!({"metadata": {"finalizers": ["example.com/f"]}}), 200, ""),
        ("ann", roots, 200, ""),
    ] {
        check(server.write(user, "PATCH", &path, patch).await, code, says);
    }
    for (reader, code) in
        [(NODE, 200), ("system:serviceaccount:d:default+system:serviceaccounts", 200), ("joe", 403)]
    {
        assert_eq!(server.write(reader, "GET", BUNDLES, Value::Null).await.0, code, "{reader}");
    }
    let settings = Settings { disabled: [Plugin::ClusterTrustBundleAttest].into(), ..Settings::default() };
    let server = server.with_admission(settings);
    check(server.write("eve", "POST", BUNDLES, bundle("example.com:s:b", "example.com/s")).await, 201, "");
}

#[tokio::test]
async fn only_who_may_sign_answers_a_request() {
    let (server, key) = (secure().await, KeyPair::generate().unwrap());
    server.make(POD_REQUESTS, pod_request(&key)).await;
    for (user, verb, signer) in [
        ("ann", "sign", "example.com/s"),
        ("ben", "sign", "example.com/t"),
        ("eve", "attest", "example.com/s"),
    ] {
        grant(&server, user, "patch", "podcertificaterequests/status", &[]).await;
        grant(&server, user, verb, "signers", &[signer]).await;
    }
    let path = format!("{POD_REQUESTS}/r/status");
    let refused = "is not permitted to \"sign\" for signer \"example.com/s\"";
    let mut denied = json!({"conditions": issued(&key, 0)["conditions"]});
    denied["conditions"][0]["type"] = "Denied".into();
    let own_signer = json!({"signerName": "example.com/t"});
    for (user, patch, code, says) in [
        ("eve", json!({"status": issued(&key, 0)}), 422, refused),
        ("eve", json!({"status": denied}), 422, refused),
        ("ben", json!({"status": issued(&key, 0), "spec": own_signer}), 422, refused),
        (NODE, json!({"status": issued(&key, 0)}), 403, "nodes may not access the status"),
        ("eve", json!({}), 200, ""),
        ("ann", json!({"status": issued(&key, -60)}), 422, "within 5 minutes"),
        ("ann", json!({"status": issued(&key, 60)}), 422, "within 5 minutes"),
        ("ann", json!({"status": issued(&key, 0)}), 200, ""),
        ("ann", json!({"status": issued(&key, 1)}), 422, "immutable after"),
    ] {
        check(server.write(user, "PATCH", &path, patch).await, code, says);
    }
}

#[tokio::test]
async fn a_node_requests_certificates_only_for_its_own_pods() {
    let server = secure().await;
    let uid = async |path: &str, object: Value| server.make(path, object).await["metadata"]["uid"].take();
    let named = |name: &str| json!({"metadata": {"name": name}});
    let (own_node, other_node) =
        (uid("/api/v1/nodes", named("n1")).await, uid("/api/v1/nodes", named("n2")).await);
    let accounts = "/api/v1/namespaces/d/serviceaccounts";
    let (account, other_account) = (uid(accounts, named("app")).await, uid(accounts, named("admin")).await);
    let (mut own, mut foreign) = (pod("p", "n1", 3600), pod("q", "n2", 3600));
    own["spec"]["serviceAccountName"] = "app".into();
    foreign["spec"]["serviceAccountName"] = "app".into();
    let mirror = json!({
        "metadata": {"name": "m", "annotations": {"kubernetes.io/config.mirror": "x"}},
        "spec": {"nodeName": "n1", "containers": own["spec"]["containers"]},
    });
    let (own, foreign, mirror) = (uid(PODS, own).await, uid(PODS, foreign).await, uid(PODS, mirror).await);
    let good = pod_request(&KeyPair::generate().unwrap());
    let request = |changes: Value| {
        let mut request = good.clone();
        let ids = json!({"nodeUID": own_node, "podUID": own, "serviceAccountName": "app", "serviceAccountUID": account});
        for fields in [ids, changes] {
            request["spec"].as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        }
        request
    };
    let other_signer = json!({"signerName": "example.com/t"});
    let unmounted = "does not mount a podCertificate projected volume for signer \"example.com/t\"";
    for (changes, says) in [
        (
            json!({"nodeName": "n2", "nodeUID": other_node, "podName": "q", "podUID": foreign}),
            "not the requesting node",
        ),
        (json!({"nodeUID": other_node}), "no node \"n1\" with the UID"),
        (json!({"podName": "q", "podUID": foreign}), "is not running on node \"n1\""),
        (json!({"podName": "absent"}), "no pod \"absent\" with the UID"),
        (json!({"podUID": foreign}), "no pod \"p\" with the UID"),
        (json!({"podName": "m", "podUID": mirror}), "is a mirror pod"),
        (
            json!({"serviceAccountName": "admin", "serviceAccountUID": other_account}),
            "differs from running pod",
        ),
        (json!({"serviceAccountUID": other_account}), "no serviceAccount \"app\" with the UID"),
        (other_signer.clone(), unmounted),
    ] {
        check(server.write(NODE, "POST", POD_REQUESTS, request(changes)).await, 403, says);
    }
    check(server.write(NODE, "POST", POD_REQUESTS, request(json!({}))).await, 201, "");

    server.server.registry().caches().fresh().await.unwrap();
    let (one, selected) =
        (format!("{POD_REQUESTS}/r"), format!("{POD_REQUESTS}?fieldSelector=spec.nodeName=n1"));
    for (path, of_own) in [(&*one, 200), (&*selected, 200), (POD_REQUESTS, 403)] {
        assert_eq!(server.write(NODE, "GET", path, Value::Null).await.0, of_own, "{path}");
        assert_eq!(server.write(OTHER_NODE, "GET", path, Value::Null).await.0, 403, "{path}");
    }
    check(server.write(NODE, "DELETE", &one, Value::Null).await, 403, "nodes may not delete");
    grant(&server, "system:node:n1", "delete", "podcertificaterequests", &[]).await;
    check(server.write(NODE, "DELETE", &one, Value::Null).await, 403, "can only create requests");
    check(server.write(ROOT, "DELETE", &one, Value::Null).await, 200, "");

    let verb = "request-serviceaccounts-podcertificate-signer";
    for (account, code, says) in [("admin", 403, unmounted), ("app", 201, "")] {
        grant(&server, "system:node:n1", verb, "example.com:t", &[account]).await;
        check(server.write(NODE, "POST", POD_REQUESTS, request(other_signer.clone())).await, code, says);
    }
}

#[tokio::test]
async fn a_pod_asks_for_a_lifetime_between_an_hour_and_91_days() {
    let server = secure().await;
    let max = 91 * 24 * 3600;
    check(server.write(ROOT, "POST", PODS, pod("p", "n1", 3599)).await, 422, "must be >= 3600");
    check(server.write(ROOT, "POST", PODS, pod("p", "n1", max + 1)).await, 422, "must be <= 7862400");
    for (name, seconds) in [("short", 3600), ("long", max)] {
        let (sent, sources) = (pod(name, "n1", seconds), "/spec/volumes/0/projected/sources");
        assert_eq!(server.make(PODS, sent.clone()).await.pointer(sources), sent.pointer(sources));
    }
}

#[tokio::test]
async fn requested_lifetimes_are_counted_once_when_the_certificate_is_stored() {
    let (server, key) = (secure().await, KeyPair::generate().unwrap());
    let requests = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let request = CertificateParams::default().serialize_request(&key).unwrap().pem().unwrap();
    let for_an_hour = STANDARD.encode(issued(&key, 0)["certificateChain"].as_str().unwrap());
    for (name, seconds) in [("granted", Some(3500)), ("shortened", Some(7200)), ("any", None)] {
        let spec = json!({
            "request": STANDARD.encode(&request), "signerName": "example.com/s", "usages": ["client auth"], "expirationSeconds": seconds,
        });
        server.make(requests, json!({"metadata": {"name": name}, "spec": spec})).await;
        for (index, query) in ["?dryRun=All", "", ""].into_iter().enumerate() {
            let patch = json!({"metadata": {"labels": {"n": index.to_string()}}, "status": {"certificate": for_an_hour}});
            check(
                server.write(ROOT, "PATCH", &format!("{requests}/{name}/status{query}"), patch).await,
                200,
                "",
            );
        }
    }
    let mut out = skep_metrics::Exposition::default();
    server.server.registry().admission.expose(&mut out);
    let text = out.into_text();
    for (name, count) in [("requested", 2), ("honored", 1)] {
        assert!(
            text.contains(&format!("csr_{name}_duration_total{{signerName=\"other\"}} {count}\n")),
            "{text}"
        );
    }
}
