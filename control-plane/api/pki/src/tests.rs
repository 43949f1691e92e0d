use super::*;
use std::os::unix::fs::PermissionsExt;
use x509_parser::prelude::*;

fn now() -> Timestamp {
    Timestamp::now()
}

fn names(list: &[&str]) -> ServingNames {
    let mut names = ServingNames::default();
    for name in list {
        names.add(name);
    }
    names
}

/// Common name, organizations, and whether the certificate is signed by the CA.
fn subject(pki: &Pki, pem: &str) -> (String, Vec<String>, bool) {
    use rustls_pki_types::{CertificateDer, pem::PemObject};
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    let ca = CertificateDer::from_pem_slice(pki.ca_pem().as_bytes()).unwrap();
    let (_, cert) = X509Certificate::from_der(&der).unwrap();
    let (_, ca) = X509Certificate::from_der(&ca).unwrap();
    let cn = cert.subject().iter_common_name().next().unwrap().as_str().unwrap().to_owned();
    let o = cert.subject().iter_organization().map(|o| o.as_str().unwrap().to_owned()).collect();
    let issued = cert.issuer() == ca.subject() && cert.verify_signature(Some(ca.public_key())).is_ok();
    (cn, o, issued)
}

#[test]
fn reopening_keeps_ca_and_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("pki");
    let first = Pki::open_or_create(&dir, now()).unwrap();
    let serving = first.serving(&names(&["kubernetes", "10.96.0.1"]), now()).unwrap();
    let sa = first.service_account_key().unwrap();
    let kubelet = first.kubelet_client(now()).unwrap();
    let second = Pki::open_or_create(&dir, now()).unwrap();
    assert_eq!(first.ca_pem(), second.ca_pem());
    assert_eq!(serving, second.serving(&names(&["10.96.0.1", "kubernetes"]), now()).unwrap());
    assert_eq!(sa, second.service_account_key().unwrap());
    assert_eq!(kubelet, second.kubelet_client(now()).unwrap());
    for key in ["ca.key", "apiserver.key", "sa.key", "apiserver-kubelet-client.key"] {
        assert_eq!(std::fs::metadata(dir.join(key)).unwrap().permissions().mode() & 0o777, 0o600, "{key}");
    }
}

#[test]
fn serving_certificate_is_replaced_when_outdated() {
    let dir = tempfile::tempdir().unwrap();
    let pki = Pki::open_or_create(dir.path(), now()).unwrap();
    let first = pki.serving(&names(&["a", "fd00::1"]), now()).unwrap();
    assert_eq!(first, pki.serving(&names(&["a", "fd00::1"]), now()).unwrap());
    let second = pki.serving(&names(&["a", "b"]), now()).unwrap();
    assert_ne!(first, second);
    let later = now().checked_add(jiff::SignedDuration::from_hours(24 * 320)).unwrap();
    let third = pki.serving(&names(&["a", "b"]), later).unwrap();
    assert_ne!(second, third);
    // A crash between key and certificate leaves a pair that does not match.
    std::fs::write(dir.path().join("apiserver.key"), &first.key_pem).unwrap();
    let fourth = pki.serving(&names(&["a", "b"]), now()).unwrap();
    assert_ne!(fourth.cert_pem, third.cert_pem);
}

#[test]
fn expired_certificates_are_replaced_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let years_ago = now() - jiff::SignedDuration::from_hours(24 * 400);
    let old = Pki::open_or_create(dir.path(), years_ago).unwrap();
    let before = [old.serving(&names(&["a"]), years_ago), old.kubelet_client(years_ago)].map(Result::unwrap);
    let pki = Pki::open_or_create(dir.path(), now()).unwrap();
    let after = [pki.serving(&names(&["a"]), now()), pki.kubelet_client(now())].map(Result::unwrap);
    for (before, after) in before.iter().zip(&after) {
        assert!(issue::validity(&before.cert_pem).unwrap().1 < now().as_second());
        assert!(issue::validity(&after.cert_pem).unwrap().1 > now().as_second());
    }
}

#[test]
fn certificates_of_a_clock_that_was_ahead_are_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let pki = Pki::open_or_create(dir.path(), now()).unwrap();
    let days = |count: i64| jiff::SignedDuration::from_hours(24 * count);
    let ahead = pki.kubelet_client(now() + days(2)).unwrap();
    let corrected = pki.kubelet_client(now()).unwrap();
    assert!(issue::validity(&ahead.cert_pem).unwrap().0 > now().as_second());
    assert!(issue::validity(&corrected.cert_pem).unwrap().0 < now().as_second());
    // A machine without a battery for its clock starts in the past, when a new certificate would soon expire.
    assert_eq!(pki.kubelet_client(Timestamp::UNIX_EPOCH).unwrap(), corrected);
}

#[test]
fn existing_directories_get_a_front_proxy_ca_that_signs_only_its_client() {
    let dir = tempfile::tempdir().unwrap();
    let pki = Pki::open_or_create(dir.path(), now()).unwrap();
    assert!(!dir.path().join("front-proxy-ca.crt").exists());
    let client = pki.front_proxy_client(now()).unwrap();
    let authority = pki.front_proxy_ca_pem(now()).unwrap();
    let (name, groups, is_of_the_cluster) = subject(&pki, &client.cert_pem);
    assert_eq!((name.as_str(), groups, is_of_the_cluster), (FRONT_PROXY_CLIENT, Vec::new(), false));
    let verifier = crate::tls::client_verifier(&authority).unwrap();
    let verify = |pem: &str| {
        use rustls_pki_types::{CertificateDer, UnixTime, pem::PemObject};
        let leaf = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        verifier.verify_client_cert(&leaf, &[], UnixTime::now()).is_ok()
    };
    assert!(verify(&client.cert_pem));
    assert!(!verify(&pki.client("front-proxy-client", &[], now()).unwrap().cert_pem));

    let again = Pki::open_or_create(dir.path(), now()).unwrap();
    assert_eq!(again.front_proxy_ca_pem(now()).unwrap(), authority);
    assert_eq!(again.front_proxy_client(now()).unwrap(), client);
    std::fs::remove_file(dir.path().join("front-proxy-ca.key")).unwrap();
    let why = again.front_proxy_client(now()).unwrap_err().to_string();
    assert!(why.contains("front-proxy-ca.key is missing; restore it from a backup"), "{why}");
}

#[test]
fn interrupted_ca_creation_is_completed_but_a_lost_key_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let first = Pki::open_or_create(dir.path(), now()).unwrap();
    let client = first.client("u", &[], now()).unwrap();
    std::fs::remove_file(dir.path().join("ca.crt")).unwrap();
    let second = Pki::open_or_create(dir.path(), now()).unwrap();
    assert!(subject(&second, &client.cert_pem).2, "certificates signed with the same key must stay valid");
    std::fs::remove_file(dir.path().join("ca.key")).unwrap();
    assert!(matches!(Pki::open_or_create(dir.path(), now()), Err(PkiError::Unusable { .. })));
    assert!(matches!(Pki::open(&dir.path().join("none")), Err(PkiError::NoCa(_))));
}

#[test]
fn client_certificate_has_name_and_all_groups() {
    let dir = tempfile::tempdir().unwrap();
    let pki = Pki::open_or_create(dir.path(), now()).unwrap();
    for groups in [vec![], vec!["one"], vec!["one", "two", "system:masters", "gruppe-ü"]] {
        let groups: Vec<String> = groups.into_iter().map(str::to_owned).collect();
        let made = pki.client("jane", &groups, now()).unwrap();
        assert_eq!(subject(&pki, &made.cert_pem), ("jane".into(), groups, true));
    }
    for bad in ["", "a\nb", "\u{6}\u{3}U\u{4}d"] {
        assert!(matches!(pki.client(bad, &[], now()), Err(PkiError::InvalidName { .. })), "{bad:?}");
    }
}

#[test]
fn node_credentials_are_complete() {
    let dir = tempfile::tempdir().unwrap();
    let pki = Pki::open_or_create(&dir.path().join("pki"), now()).unwrap();
    let out = dir.path().join("node");
    node_credentials(
        &pki,
        "n1",
        &["10.0.0.7".parse().unwrap(), "fd00::7".parse().unwrap()],
        "https://[fd00::1]:6443",
        &out,
        now(),
    )
    .unwrap();
    for (file, user, group) in
        [("kubeconfig", "system:node:n1", "system:nodes"), ("dns.kubeconfig", "skep:dns:n1", "skep:dns")]
    {
        let config = std::fs::read_to_string(out.join(file)).unwrap();
        assert!(config.contains("server: \"https://[fd00::1]:6443\""));
        let field = config.split("client-certificate-data: ").nth(1).unwrap().lines().next().unwrap();
        use base64::{Engine, engine::general_purpose::STANDARD};
        let cert = String::from_utf8(STANDARD.decode(field).unwrap()).unwrap();
        assert_eq!(subject(&pki, &cert), (user.into(), vec![group.into()], true));
    }
    let serving = std::fs::read_to_string(out.join("tls.crt")).unwrap();
    assert!(subject(&pki, &serving).2);
    assert_eq!(std::fs::read_to_string(out.join("ca.crt")).unwrap(), pki.ca_pem());
}

#[test]
fn a_ca_that_was_made_with_a_wrong_clock_is_valid_after_the_correction() {
    let corrected: Timestamp = "2027-03-01T00:00:00Z".parse().unwrap();
    for wrong in ["1970-01-01T00:01:40Z", "2000-01-01T00:00:00Z", "2028-03-01T00:00:00Z"] {
        let dir = tempfile::tempdir().unwrap();
        let pki = Pki::open_or_create(dir.path(), wrong.parse().unwrap()).unwrap();
        pki.kubelet_client(wrong.parse().unwrap()).unwrap();
        for pem in [pki.ca_pem(), &pki.kubelet_client(corrected).unwrap().cert_pem] {
            let (from, until) = issue::validity(pem).unwrap();
            assert!((from..until).contains(&corrected.as_second()), "{wrong}");
        }
    }
}

#[test]
fn a_damaged_file_is_made_again_or_named_with_the_remedy() {
    let start = |dir: &Path| {
        let pki = Pki::open_or_create(dir, now())?;
        let (serving, peer) = (pki.serving(&names(&["a"]), now())?, pki.peer(now())?);
        for identity in [&serving, &pki.kubelet_client(now())?, &pki.front_proxy_client(now())?] {
            tls::CurrentCertificate::new(identity).unwrap();
        }
        assert!(subject(&pki, &serving.cert_pem).2 && issue::validity(&peer.cert_pem).is_some());
        pki.service_account_key()?;
        let kept = ["ca.key", "front-proxy-ca.key", "peer-ca.key", "sa.key", "sa.pub"];
        Ok::<_, PkiError>(kept.map(|name| std::fs::read(dir.join(name)).unwrap()))
    };
    let dir = tempfile::tempdir().unwrap();
    let keys = start(dir.path()).unwrap();
    for file in skep_testing::damage::files(dir.path()).unwrap() {
        let (path, name) = (dir.path().join(&file), file.to_str().unwrap());
        for damage in skep_testing::damage::Damage::ALL {
            let good = std::fs::read(&path).unwrap();
            damage.apply(&path).unwrap();
            match start(dir.path()).map_err(|error| error.to_string()) {
                Ok(found) => assert!(found == keys, "{name} {damage:?}: a key has changed"),
                Err(why) => {
                    let is_needed = name.contains("ca.") || name == "sa.key";
                    assert!(
                        is_needed && why.contains(name) && why.contains("backup"),
                        "{name} {damage:?}: {why}"
                    );
                    std::fs::write(&path, good).unwrap();
                }
            }
        }
    }
}
