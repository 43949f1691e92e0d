//! Tests of ClusterTrustBundles, of PodCertificateRequests, and of the volumes that use them.

use super::*;
use crate::testing::{complete, messages, now};
use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, IsCa, KeyPair, date_time_ymd};
use std::time::Duration;

/// Requests from `openssl req` for keys that rcgen cannot generate: a name and DER in base64 per line.
const REQUESTS: &str = include_str!("requests.txt");

/// Checks that there is an error with this text; for an empty text, that there is none.
#[track_caller]
fn check(errors: &[FieldError], says: &str) {
    let said = messages(errors);
    assert!(said.contains(says) && said.is_empty() == says.is_empty(), "expected {says:?}, got {said:?}");
}

/// A self-signed certificate whose dates are in the year 1, as Go writes unset ones.
fn root(is_ca: IsCa) -> String {
    let mut params = CertificateParams::default();
    (params.is_ca, params.not_before, params.not_after) =
        (is_ca, date_time_ymd(1, 1, 1), date_time_ymd(1, 1, 1));
    params.self_signed(&KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap()).unwrap().pem()
}

fn ca() -> String {
    root(IsCa::Ca(BasicConstraints::Unconstrained))
}

fn bundle(name: &str, signer: &str, pem: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": pem}})
}

#[test]
fn a_bundle_has_only_distinct_ca_certificates() {
    let (one, two) = (ca(), ca());
    for (pem, says) in [
        (format!("comment\n{one}\ncomment\n{}", two.replace('\n', "\r\n")), ""),
        (String::new(), "at least one trust anchor must be provided"),
        (one.replace("END CERTIFICATE", "END OTHER"), "at least one trust anchor must be provided"),
        (format!("{one}{two}{one}"), "duplicate trust anchor (indices [0 2])"),
        (
            format!("{one}{}", two.replace("CERTIFICATE", "PRIVATE KEY")),
            "entry 1 has bad block type: PRIVATE KEY",
        ),
        (one.replacen('\n', "\nA: b\n\n", 1), "entry 0 has PEM block headers"),
        (one.replacen('\n', "\nAAAA", 1), "entry 0 does not parse as X.509"),
        (root(IsCa::NoCa), "entry 0 does not have the CA bit set"),
        (root(IsCa::ExplicitNoCa), "entry 0 does not have the CA bit set"),
        (one.clone() + &" ".repeat(1 << 20), "may not be more than 1048576 bytes"),
    ] {
        check(&ClusterTrustBundle.validate(&bundle("a", "", &pem)), says);
    }
}

#[test]
fn the_name_of_a_bundle_starts_with_its_signer() {
    let pem = ca();
    for (name, signer, says) in [
        ("example.com:s:a", "example.com/s", ""),
        ("a", "example.com/s", "must be named with prefix example.com:s:"),
        ("example.com:other:a", "example.com/s", "must be named with prefix example.com:s:"),
        ("example.com:s:a:b", "example.com/s", "RFC 1123 subdomain"),
        ("example.com:s:a", "", "must not have \":\" in its name"),
        ("s:a", "s", "spec.signerName: Invalid value"),
    ] {
        check(&ClusterTrustBundle.validate(&bundle(name, signer, &pem)), says);
    }
    let (signed, unsigned) = (bundle("a", "example.com/s", &pem), bundle("a", "", &pem));
    check(&ClusterTrustBundle.validate_update(&unsigned, &signed), "field is immutable");
    assert_eq!(ClusterTrustBundle.cells(&unsigned, now()), ["a", "<none>"]);
}

fn stub(key: &KeyPair) -> Vec<u8> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.serialize_request(key).unwrap().der().to_vec()
}

fn request(key: &KeyPair) -> Value {
    complete(json!({
        "apiVersion": "certificates.k8s.io/v1", "kind": "PodCertificateRequest", "metadata": {"name": "r"},
        "spec": {
            "signerName": "example.com/s", "podName": "p", "podUID": "1", "serviceAccountName": "a",
            "serviceAccountUID": "2", "nodeName": "n", "nodeUID": "3", "stubPKCS10Request": STANDARD.encode(stub(key)),
        },
    }))
}

#[test]
fn a_request_names_its_pod_and_proves_a_supported_key() {
    let key = KeyPair::generate().unwrap();
    let good = request(&key);
    assert_eq!(good["spec"]["maxExpirationSeconds"], 86400);
    let recorded =
        |name: &str| json!(REQUESTS.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim());
    let generated = |algorithm| json!(STANDARD.encode(stub(&KeyPair::generate_for(algorithm).unwrap())));
    let mut forged = stub(&key);
    *forged.last_mut().unwrap() ^= 1;
    const STUB: &str = "stubPKCS10Request";
    for (field, value, says) in [
        (STUB, generated(&rcgen::PKCS_ED25519), ""),
        (STUB, generated(&rcgen::PKCS_ECDSA_P384_SHA384), ""),
        (STUB, recorded("p521"), ""),
        (STUB, recorded("rsa3072"), ""),
        (STUB, recorded("rsa2048"), "\"2048-bit modulus\": RSA keys must have modulus size 3072 or 4096"),
        (STUB, recorded("p224"), "elliptic public keys must use curve"),
        (STUB, json!(STANDARD.encode(forged)), "invalid signature"),
        (STUB, json!("AAAA"), "must be a valid PKCS#10 CSR"),
        (STUB, json!("AAAA".repeat(4000)), "may not be more than 10240 bytes"),
        (STUB, Value::Null, "Required value"),
        ("signerName", json!("s"), "spec.signerName: Invalid value"),
        ("podName", json!(""), "spec.podName: Invalid value"),
        ("nodeUID", json!(""), "spec.nodeUID: Invalid value: \"\": must not be empty"),
        ("serviceAccountUID", json!("u".repeat(129)), "may not be more than 128 bytes"),
        ("maxExpirationSeconds", json!(3600), ""),
        ("maxExpirationSeconds", json!(3599), "must be in the range [3600, 7862400]"),
        ("maxExpirationSeconds", json!(7_862_401), "must be in the range [3600, 7862400]"),
        ("unverifiedUserAnnotations", json!({"Example.com/a": "b"}), ""),
        ("unverifiedUserAnnotations", json!({"a": "b"}), "must be a domain-prefixed key"),
    ] {
        let mut changed = good.clone();
        changed["spec"][field] = value;
        check(&PodCertificateRequest.validate_create(&changed), says);
        check(&PodCertificateRequest.validate_update(&changed, &good), "field is immutable");
    }
}

/// The time so many minutes after the start of the certificates.
fn after(minutes: i64) -> Value {
    let start: jiff::Timestamp = "2026-05-01T00:00:00Z".parse().unwrap();
    (start + jiff::SignedDuration::from_mins(minutes)).to_string().into()
}

fn outcome(kind: &str) -> Value {
    json!({"type": kind, "status": "True", "reason": "R", "lastTransitionTime": after(0)})
}

/// The status with a certificate for a key and a DNS name, whose lifetime is in minutes.
fn issued(key: &KeyPair, name: &str, minutes: u32) -> Value {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.not_before = date_time_ymd(2026, 5, 1);
    params.not_after = params.not_before + Duration::from_secs(60) * minutes;
    json!({
        "conditions": [outcome("Issued")], "certificateChain": params.self_signed(key).unwrap().pem(),
        "notBefore": after(0), "beginRefreshAt": after(30), "notAfter": after(minutes.into()),
    })
}

#[test]
fn the_status_of_a_request_agrees_with_its_certificate_and_is_final() {
    let key = KeyPair::generate().unwrap();
    let (pending, good) = (request(&key), issued(&key, "a", 60));
    let with =
        |status: &Value| json!({"metadata": pending["metadata"], "spec": pending["spec"], "status": status});
    let but = |field: &str, value: Value| {
        let mut status = good.clone();
        status[field] = value;
        status
    };
    let chain = |rest: &str| {
        but("certificateChain", json!(format!("{}{rest}", good["certificateChain"].as_str().unwrap())))
    };
    let mut untrue = outcome("Denied");
    untrue["status"] = "False".into();
    let denied = json!({"conditions": [outcome("Denied")]});
    for (status, says) in [
        (json!({}), ""),
        (denied.clone(), ""),
        (chain(&ca()), ""),
        (issued(&key, "a", 24 * 60), ""),
        (issued(&key, "a", 24 * 60 + 1), "must be <= spec.maxExpirationSeconds (86400)"),
        (issued(&key, "a", 59), "lifetime must be >= 1 hour"),
        (issued(&key, "a..b", 60), "should not contain '..'"),
        (issued(&KeyPair::generate().unwrap(), "a", 60), "was not issued to the requested public key"),
        (chain(&key.serialize_pem()), "must consist entirely of CERTIFICATE PEM blocks"),
        (chain(&ca().replacen('\n', "\nAAAA", 1)), "intermediate certificate does not parse"),
        (but("certificateChain", json!("")), "must contain at least one certificate"),
        (but("notBefore", after(1)), "the NotBefore time encoded"),
        (but("notAfter", after(61)), "the NotAfter time encoded"),
        (but("notAfter", Value::Null), "status.notAfter: Required value"),
        (but("beginRefreshAt", after(9)), "at least 10 minutes after"),
        (but("beginRefreshAt", after(51)), "at least 10 minutes before"),
        (but("conditions", json!([])), "status is immutable unless transitioning"),
        (but("conditions", json!([outcome("Failed")])), "non-condition status fields must be empty"),
        (but("conditions", json!([outcome("Issued"), outcome("Failed")])), "at most one condition"),
        (json!({"conditions": [outcome("Ready")]}), "status.conditions.[0].type: Unsupported value"),
        (json!({"conditions": [untrue]}), "status.conditions.[0].status: Unsupported value"),
    ] {
        check(&PodCertificateRequest.validate_status_update(&with(&status), &pending), says);
    }
    check(&PodCertificateRequest.validate_status_update(&with(&good), &with(&good)), "");
    for (new, old) in [(&chain(&ca()), &good), (&json!({}), &good), (&good, &denied)] {
        check(&PodCertificateRequest.validate_status_update(&with(new), &with(old)), "immutable after");
    }
    let cells = PodCertificateRequest.cells(&with(&good), now());
    assert_eq!(cells, ["r", "p", "a", "n", "example.com/s", "Issued", "<none>"]);
}

#[test]
fn the_projected_sources_of_pods_are_validated() {
    let certificate = |signer: &str, key_type: &str, seconds: i64| json!({"podCertificate": {"signerName": signer, "keyType": key_type, "maxExpirationSeconds": seconds, "keyPath": "k"}});
    let roots = |field: &str, value: &str| json!({"clusterTrustBundle": {field: value, "path": "ca"}});
    let mut annotated = certificate("example.com/s", "ED25519", 3600);
    annotated["podCertificate"]["userAnnotations"] = json!({"a": "b"});
    for (source, says) in [
        (certificate("example.com/s", "RSA4096", 86401), ""),
        (certificate("kubernetes.io/s", "RSA4096", 86401), "maxExpirationSeconds must be <= 86400"),
        (certificate("example.com/s", "RSA2048", 3600), "keyType: Unsupported value"),
        (certificate("", "ED25519", 3600), "signerName: Required value"),
        (annotated, "must be a domain-prefixed key"),
        (roots("name", "example.com:s:a"), ""),
        (roots("name", "example.com:s:A"), "not a valid clustertrustbundlename"),
        (roots("signerName", "example.com/s"), ""),
        (roots("signerName", "s"), "signerName: Invalid value"),
    ] {
        let pod = complete(json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {
            "containers": [{"name": "c", "image": "i"}], "volumes": [{"name": "v", "projected": {"sources": [source]}}],
        }}));
        check(&crate::pod::Pod.validate(&pod), says);
    }
}
