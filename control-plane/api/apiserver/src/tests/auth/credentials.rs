//! What identifies credentials, for the audit log.

use super::keys;
use crate::tests::secure::{ROOT, secure};
use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use jiff::Timestamp;
use ring::digest::{SHA256, digest};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde_json::{Value, json};
use skep_auth::authn::Authn;
use skep_auth::authn::jwt::{Bound, Claims, ISSUER, LEGACY_ISSUER, LegacyClaims, Ref};
use skep_auth::authz::Rbac;
use skep_pki::{Pki, certificate_user};
use skep_registry::annotations::AuditAnnotations;
use std::sync::Arc;

const ACCOUNT: &str = "/api/v1/namespaces/d/serviceaccounts/default";

#[test]
fn users_with_a_certificate_have_its_digest() {
    let dir = tempfile::tempdir().unwrap();
    let pki = Pki::open_or_create(dir.path(), Timestamp::now()).unwrap();
    let pem = pki.client("ann", &[], Timestamp::now()).unwrap().cert_pem;
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    let hex: String = digest(&SHA256, &der).as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    let user = certificate_user(&der).unwrap();
    assert_eq!(user.extra["authentication.kubernetes.io/credential-id"], [format!("X509SHA256={hex}")]);
}

#[tokio::test]
async fn a_token_request_must_not_name_another_account() {
    let (server, path) = (secure().await, format!("{ACCOUNT}/token"));
    for (metadata, code) in [(json!({"namespace": "other"}), 400), (json!({"name": "other"}), 422)] {
        assert_eq!(
            server.send(ROOT, "POST", &path, &json!({"metadata": metadata, "spec": {}})).await.code,
            code
        );
    }
}

#[tokio::test]
async fn ids_of_issued_tokens_are_annotated() {
    let (server, annotations) = (secure().await, AuditAnnotations::default());
    let (path, request) = (format!("{ACCOUNT}/token"), json!({"spec": {}}));
    let issued = annotations.collect(server.send(ROOT, "POST", &path, &request)).await.body;
    let token = issued["status"]["token"].as_str().unwrap();
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1).unwrap()).unwrap();
    let claims: Value = serde_json::from_slice(&claims).unwrap();
    let id = format!("JTI={}", claims["jti"].as_str().unwrap());
    assert_eq!(annotations.take(), [("authentication.kubernetes.io/issued-credential-id".to_owned(), id)]);
}

#[tokio::test]
async fn uses_of_tokens_that_should_have_been_renewed_are_annotated() {
    let (server, keys, now) = (secure().await, Arc::new(keys()), Timestamp::now().as_second());
    let caches = server.server.registry().caches().clone();
    let authn = Authn::new(keys.clone(), caches.clone(), Arc::new(Rbac::new(caches)));
    let account = server.send(ROOT, "GET", ACCOUNT, &Value::Null).await.body;
    let annotations_of_use = async |renewal: i64| {
        let uid = account["metadata"]["uid"].as_str().unwrap().to_owned();
        let bound = Bound {
            namespace: "d".to_owned(),
            serviceaccount: Ref { name: "default".to_owned(), uid },
            warnafter: Some(renewal),
            ..Bound::default()
        };
        let claims = Claims {
            aud: vec![ISSUER.to_owned()],
            exp: now + 600,
            iat: now,
            iss: ISSUER.to_owned(),
            jti: "1".to_owned(),
            bound,
            nbf: now,
            sub: "system:serviceaccount:d:default".to_owned(),
        };
        let (token, annotations) = (keys.sign(&claims).unwrap(), AuditAnnotations::default());
        annotations.collect(authn.token_user(&token, &[ISSUER.to_owned()])).await.unwrap();
        annotations.take()
    };
    assert!(annotations_of_use(now + 600).await.is_empty());
    let late = annotations_of_use(now - 60).await;
    let [(key, value)] = late.as_slice() else { panic!("{late:?}") };
    assert_eq!(key, "authentication.k8s.io/stale-token");
    let start = "subject: system:serviceaccount:d:default, seconds after warning threshold: ";
    let late: i64 = value.strip_prefix(start).unwrap().parse().unwrap();
    assert!(late >= 60, "{value}");
}

#[tokio::test]
async fn uses_of_tokens_in_secrets_are_annotated() {
    let (server, keys) = (secure().await, keys());
    let account = server.send(ROOT, "GET", ACCOUNT, &Value::Null).await.body;
    let subject = "system:serviceaccount:d:default";
    let claims = LegacyClaims {
        iss: LEGACY_ISSUER.to_owned(),
        namespace: "d".to_owned(),
        secret: "s".to_owned(),
        account: "default".to_owned(),
        uid: account["metadata"]["uid"].as_str().unwrap().to_owned(),
        sub: subject.to_owned(),
    };
    let token = keys.sign(&claims).unwrap();
    let secret = json!({"metadata": {"name": "s"}, "data": {"token": STANDARD.encode(&token)}});
    server.make("/api/v1/namespaces/d/secrets", secret).await;
    let caches = server.server.registry().caches().clone();
    let authn = Authn::new(Arc::new(keys), caches.clone(), Arc::new(Rbac::new(caches)));
    let mark = json!({"metadata": {"labels": {"kubernetes.io/legacy-token-invalid-since": "2026-01-01"}}});
    for (path, change, kind, value) in [
        (ACCOUNT, json!({}), "manual-secret", "s"),
        (ACCOUNT, json!({"secrets": [{"name": "s"}]}), "autogenerated-secret", "s"),
        ("/api/v1/namespaces/d/secrets/s", mark, "invalidated", "s/d"),
    ] {
        assert_eq!(server.send(ROOT, "PATCH", path, &change).await.code, 200, "{kind}");
        let annotations = AuditAnnotations::default();
        let user = annotations.collect(authn.token_user(&token, &[ISSUER.to_owned()])).await;
        assert_eq!(user.is_ok(), kind != "invalidated", "{kind}");
        let key = "authentication.k8s.io/legacy-token";
        let want = [(key.to_owned(), subject.to_owned()), (format!("{key}-{kind}"), value.to_owned())];
        assert_eq!(annotations.take(), want);
    }
}
