use super::jwt::{Claims, ISSUER, Keys, LEGACY_ISSUER, LegacyClaims, Token, TokenError, check_claims};
use super::{account_user, bearer, check_bound_objects, impersonate, legacy, token};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use http::HeaderMap;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use skep_object::certificates::Request;
use skep_object::{GroupResource, Object, Status};
use skep_pki::{Pki, certificate_user};
use std::collections::HashMap;
use std::sync::Arc;

fn keys() -> Keys {
    let dir = tempfile::tempdir().unwrap();
    Keys::from_pkcs8(&Pki::open_or_create(dir.path(), now()).unwrap().service_account_key().unwrap()).unwrap()
}

fn now() -> Timestamp {
    "2026-05-01T12:00:00Z".parse().unwrap()
}

fn after(seconds: i64) -> Timestamp {
    now().checked_add(SignedDuration::from_secs(seconds)).unwrap()
}

type TestServer = HashMap<(String, String, String), Arc<Object>>;

fn test_server() -> TestServer {
    let mut test_server = TestServer::new();
    for (resource, value) in [
        ("serviceaccounts", json!({"metadata": {"name": "bot", "namespace": "d", "uid": "sa-1"}})),
        (
            "pods",
            json!({"metadata": {"name": "p", "namespace": "d", "uid": "pod-1"},
            "spec": {"serviceAccountName": "bot", "nodeName": "n1"}}),
        ),
        (
            "pods",
            json!({"metadata": {"name": "other", "namespace": "d", "uid": "pod-2"},
            "spec": {"serviceAccountName": "default"}}),
        ),
        ("secrets", json!({"metadata": {"name": "s", "namespace": "d", "uid": "sec-1"}})),
        ("nodes", json!({"metadata": {"name": "n1", "uid": "node-1"}})),
    ] {
        put(&mut test_server, resource, value);
    }
    test_server
}

fn put(test_server: &mut TestServer, resource: &str, value: Value) {
    let object = Arc::new(Object::from_value(value, 1, &[]).unwrap());
    let key = (resource.to_owned(), object.meta().namespace.to_string(), object.meta().name.to_string());
    test_server.insert(key, object);
}

fn find(test_server: &TestServer, resource: &str, namespace: &str, name: &str) -> Option<Arc<Object>> {
    test_server.get(&(resource.to_owned(), namespace.to_owned(), name.to_owned())).cloned()
}

fn request(test_server: &TestServer, spec: Value) -> Result<(Value, Claims), Status> {
    let account = find(test_server, "serviceaccounts", "d", "bot").unwrap();
    token::prepare(
        json!({"spec": spec}),
        &account,
        &Default::default(),
        true,
        now(),
        |resource, namespace, name| {
            find(test_server, resource, namespace, name)
                .ok_or_else(|| Status::not_found(&GroupResource::new("", resource.to_owned()), name))
        },
    )
}

#[test]
fn tokens_of_pods_last_a_year_unless_that_is_turned_off() {
    let objects = test_server();
    let account = find(&objects, "serviceaccounts", "d", "bot").unwrap();
    let mut spec = bound_to("Pod", "p");
    spec["expirationSeconds"] = 3607.into();
    for (extends, lifetime) in [(true, 365 * 24 * 3600), (false, 3607)] {
        let lookup = |resource: &str, namespace: &str, name: &str| {
            find(&objects, resource, namespace, name).ok_or_else(Status::unknown_path)
        };
        let (_, claims) =
            token::prepare(json!({"spec": spec}), &account, &Default::default(), extends, now(), lookup)
                .unwrap();
        assert_eq!((claims.exp - claims.iat, claims.bound.warnafter.is_some()), (lifetime, extends));
    }
}

fn bound_to(kind: &str, name: &str) -> Value {
    json!({"boundObjectRef": {"apiVersion": "v1", "kind": kind, "name": name}})
}

#[test]
fn pod_bound_token_is_signed_and_verified() {
    let (keys, test_server) = (keys(), test_server());
    let mut spec = bound_to("Pod", "p");
    spec["expirationSeconds"] = 3607.into();
    let (answer, claims) = request(&test_server, spec).unwrap();
    assert_eq!(answer["status"]["expirationTimestamp"], "2026-05-01T13:00:07Z");
    let Ok(Token::Bound(read)) = keys.read(&keys.sign(&claims).unwrap()) else { panic!("not read") };
    assert_eq!(*read, claims);
    assert_eq!(check_claims(&read, &[ISSUER.into()], after(24 * 3600)).unwrap(), [ISSUER]);
    check_bound_objects(&read, now(), |r, ns, n| find(&test_server, r, ns, n)).unwrap();
    let user = account_user(&read);
    assert_eq!((user.name.as_str(), user.uid.as_str()), ("system:serviceaccount:d:bot", "sa-1"));
    assert_eq!(user.groups, ["system:serviceaccounts", "system:serviceaccounts:d", "system:authenticated"]);
    let extra = |key: &str| user.extra[&format!("authentication.kubernetes.io/{key}")].join(",");
    assert_eq!(
        [extra("pod-name"), extra("pod-uid"), extra("node-name"), extra("node-uid")],
        ["p", "pod-1", "n1", "node-1"]
    );
    assert_eq!(extra("credential-id"), format!("JTI={}", claims.jti));
}

#[test]
fn references_to_bound_objects_may_lack_the_version() {
    let spec = |api: &str| json!({"boundObjectRef": {"apiVersion": api, "kind": "Pod", "name": "p"}});
    let mut short = spec("");
    short["boundObjectRef"].as_object_mut().unwrap().remove("apiVersion");
    for spec in [spec("v1"), spec(""), short] {
        let claims = request(&test_server(), spec).unwrap().1;
        assert_eq!(claims.bound.pod.unwrap().uid, "pod-1");
    }
    assert_eq!(request(&test_server(), spec("apps/v1")).unwrap_err().code, 400);
}

#[test]
fn foreign_or_forged_tokens_are_rejected() {
    let (ours, theirs, test_server) = (keys(), keys(), test_server());
    let claims = request(&test_server, json!({})).unwrap().1;
    let token = ours.sign(&claims).unwrap();
    assert!(ours.read(&token).is_ok());
    assert_eq!(theirs.read(&token), Err(TokenError::Signature));
    for bad in ["", "a", "a.b", "a.b.c", "..", &token[1..], &token.replace('.', "")] {
        assert_eq!(ours.read(bad), Err(TokenError::Malformed), "{bad}");
    }
    let parts: Vec<&str> = token.split('.').collect();
    // Other claims under the same signature.
    let mut forged = claims.clone();
    forged.sub = "system:serviceaccount:kube-system:root".into();
    let payload = URL_SAFE_NO_PAD.encode(serde_json::to_vec(&forged).unwrap());
    assert_eq!(ours.read(&format!("{}.{payload}.{}", parts[0], parts[2])), Err(TokenError::Signature));
    for alg in ["none", "HS256", "RS256"] {
        let header = URL_SAFE_NO_PAD.encode(json!({"alg": alg}).to_string());
        let token = format!("{header}.{}.{}", parts[1], parts[2]);
        assert_eq!(ours.read(&token), Err(TokenError::Algorithm(alg.into())));
    }
    let empty = format!("{}.{}.", parts[0], parts[1]);
    assert_eq!(ours.read(&empty), Err(TokenError::Signature));
    // Correctly signed, but with invalid claims.
    assert_eq!(ours.read(&ours.sign(&forged).unwrap()), Err(TokenError::Subject(forged.sub.clone())));
    let foreign = Claims { iss: "https://elsewhere".into(), ..claims };
    assert_eq!(ours.read(&ours.sign(&foreign).unwrap()), Err(TokenError::Issuer("https://elsewhere".into())));
}

#[test]
fn tokens_are_rejected_outside_their_lifetime_or_audience() {
    let test_server = test_server();
    let mut claims = request(&test_server, json!({"expirationSeconds": 600})).unwrap().1;
    let api = [ISSUER.to_owned()];
    for (at, want) in [
        (-61, Err(TokenError::NotValidYet)),
        (-60, Ok(())),
        (0, Ok(())),
        (660, Ok(())),
        (661, Err(TokenError::Expired)),
    ] {
        assert_eq!(check_claims(&claims, &api, after(at)).map(drop), want, "{at}");
    }
    claims.aud = vec!["vault".into(), "b".into()];
    assert!(matches!(check_claims(&claims, &api, now()), Err(TokenError::Audience(..))));
    assert_eq!(check_claims(&claims, &["b".into(), "c".into()], now()).unwrap(), ["b"]);
    claims.aud.clear();
    assert!(matches!(check_claims(&claims, &api, now()), Err(TokenError::Audience(..))));
}

#[test]
fn token_is_invalid_once_a_bound_object_is_deleted_or_recreated() {
    for (kind, resource, name) in [
        ("Pod", "pods", "p"),
        ("Secret", "secrets", "s"),
        ("Node", "nodes", "n1"),
        ("", "serviceaccounts", "bot"),
    ] {
        let fresh = test_server();
        let claims =
            request(&fresh, if kind.is_empty() { json!({}) } else { bound_to(kind, name) }).unwrap().1;
        let verdict = |test_server: &TestServer| {
            check_bound_objects(&claims, now(), |r, ns, n| find(test_server, r, ns, n))
        };
        assert_eq!(verdict(&fresh), Ok(()), "{kind}");
        let namespace = if resource == "nodes" { "" } else { "d" };
        let key = (resource.to_owned(), namespace.to_owned(), name.to_owned());
        let mut gone = fresh.clone();
        gone.remove(&key);
        assert!(verdict(&gone).is_err(), "{kind} gone");
        let mut recreated = fresh.clone();
        let mut value = recreated[&key].value();
        value["metadata"]["uid"] = "new".into();
        put(&mut recreated, resource, value);
        assert!(verdict(&recreated).unwrap_err().contains("does not match"), "{kind} recreated");
        for (deleted, good) in [(-30, true), (-90, false)] {
            let mut terminating = fresh.clone();
            let mut value = terminating[&key].value();
            value["metadata"]["deletionTimestamp"] = after(deleted).to_string().into();
            put(&mut terminating, resource, value);
            assert_eq!(verdict(&terminating).is_ok(), good, "{kind} deleted {deleted} s");
        }
    }
}

#[test]
fn invalid_token_requests_are_rejected() {
    let test_server = test_server();
    for (spec, code, says) in [
        (json!({"expirationSeconds": 599}), 422, "may not specify a duration less than 10 minutes"),
        (json!({"expirationSeconds": 4_294_967_297_i64}), 422, "larger than 2^32 seconds"),
        (bound_to("Pod", "none"), 404, "pods \"none\" not found"),
        (bound_to("Pod", "other"), 400, "different serviceaccount name"),
        (bound_to("ConfigMap", "x"), 400, "cannot bind token to object of type v1, Kind=ConfigMap"),
        (
            json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "x"}}),
            409,
            "does not match the UID in record",
        ),
    ] {
        let status = request(&test_server, spec).unwrap_err();
        assert_eq!(status.code, code, "{status}");
        assert!(status.message.contains(says), "{status}");
    }
}

#[test]
fn certificate_subject_becomes_user_and_groups() {
    use rustls_pki_types::{CertificateDer, pem::PemObject};
    let dir = tempfile::tempdir().unwrap();
    let pki = Pki::open_or_create(dir.path(), now()).unwrap();
    let pem = pki.client("jane", &["a".into(), "b".into()], now()).unwrap().cert_pem;
    let user = certificate_user(&CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()).unwrap();
    assert_eq!(
        (user.name.as_str(), user.groups),
        ("jane", vec!["a".into(), "b".into(), "system:authenticated".into()])
    );
    assert_eq!(certificate_user(&CertificateDer::from(vec![1, 2, 3])), None);
}

/// A request approved for one name must not yield a certificate that authenticates as another.
#[test]
fn last_common_name_of_a_certificate_is_the_user() {
    use rustls_pki_types::{CertificateDer, pem::PemObject};
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(rcgen::DnType::CustomDnType(vec![2, 5, 4, 3]), "admin");
    params.distinguished_name.push(rcgen::DnType::CommonName, "system:node:n1");
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let pem = params.serialize_request(&key).unwrap().pem().unwrap();
    let request = Request::from_pem(pem.as_bytes()).unwrap();
    assert_eq!(request.common_name, "system:node:n1");
    let dir = tempfile::tempdir().unwrap();
    let pki = Pki::open_or_create(dir.path(), now()).unwrap();
    let pem = pki.certify(&request, &["client auth"], None, now()).unwrap();
    let user = certificate_user(&CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()).unwrap();
    assert_eq!(user.name, "system:node:n1");
}

#[test]
fn bearer_and_impersonation_headers_are_parsed() {
    let mut headers = HeaderMap::new();
    for (value, want) in
        [("Bearer x.y.z", Some("x.y.z")), ("bearer  t ", Some("t")), ("Basic abc", None), ("Bearer", None)]
    {
        headers.insert("authorization", value.parse().unwrap());
        assert_eq!(bearer(&headers), want, "{value}");
    }
    assert_eq!(impersonate::requested(&headers).unwrap(), None);
    headers.insert("impersonate-group", "g".parse().unwrap());
    assert_eq!(impersonate::requested(&headers).unwrap_err().code, 400);
    headers.insert("impersonate-user", "u".parse().unwrap());
    assert!(impersonate::requested(&headers).unwrap().is_some());
}

#[test]
fn unknown_impersonation_headers_have_no_effect() {
    let mut headers = HeaderMap::new();
    headers.insert("impersonate-mood", "good".parse().unwrap());
    headers.insert("impersonate-user", "".parse().unwrap());
    assert_eq!(impersonate::requested(&headers).unwrap(), None);
}

#[test]
fn only_names_of_service_accounts_are_checked_as_such() {
    for (user, account) in [
        ("system:serviceaccount:d:bot", Some(("d", "bot"))),
        ("system:serviceaccount:d:bot:x", None),
        ("system:serviceaccount::bot", None),
        ("system:serviceaccount:d:", None),
        ("ann", None),
    ] {
        assert_eq!(impersonate::service_account(user), account, "{user}");
    }
}

#[test]
fn secret_based_token_is_valid_while_its_secret_contains_it() {
    let (keys, mut test_server) = (keys(), test_server());
    let claims = LegacyClaims {
        iss: LEGACY_ISSUER.into(),
        namespace: "d".into(),
        secret: "s".into(),
        account: "bot".into(),
        uid: "sa-1".into(),
        sub: "system:serviceaccount:d:bot".into(),
    };
    let token = keys.sign(&claims).unwrap();
    assert_eq!(keys.read(&token), Ok(Token::Legacy(claims.clone())));
    let other = LegacyClaims { account: "root".into(), ..claims.clone() };
    assert_eq!(keys.read(&keys.sign(&other).unwrap()), Err(TokenError::Subject(other.sub)));

    let verdict = |test_server: &TestServer| {
        let secret = legacy::check(&claims, &token, |r, ns, n| find(test_server, r, ns, n))?;
        legacy::check_mark(&claims, &secret)
    };
    assert_eq!(verdict(&test_server).unwrap_err(), "Token does not match server's copy");
    let encoded = base64::engine::general_purpose::STANDARD.encode(&token);
    let secret =
        json!({"metadata": {"name": "s", "namespace": "d", "uid": "sec-1"}, "data": {"token": encoded}});
    put(&mut test_server, "secrets", secret.clone());
    assert_eq!(verdict(&test_server), Ok(()));
    assert_eq!(legacy::user(&claims).name, "system:serviceaccount:d:bot");
    let mut invalid = secret;
    invalid["metadata"]["labels"] = json!({"kubernetes.io/legacy-token-invalid-since": "2026-01-01"});
    put(&mut test_server, "secrets", invalid);
    assert!(verdict(&test_server).unwrap_err().contains("has been marked invalid"));
    test_server.remove(&("secrets".to_owned(), "d".to_owned(), "s".to_owned()));
    assert_eq!(verdict(&test_server).unwrap_err(), "Token has been invalidated");
}
