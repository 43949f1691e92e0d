//! Whole requests: anonymous ones, those of front proxies, and tokens that a webhook knows.

use super::issuers::{TestIssuer, write};
use crate::tests::https::https_server;
use crate::tests::secure::{SecureServer, secure};
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName};
use jiff::Timestamp;
use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde_json::{Value, json};
use skep_auth::authn::jwt::Keys;
use skep_auth::authn::{Authn, FrontProxySettings, Settings, TokenWebhookSettings};
use skep_auth::authz::Rbac;
use skep_cel::IdentityRules;
use skep_pki::Pki;
use skep_registry::hooks::Authenticator;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// An authenticator with the CA of `pki`.
fn authn(server: &SecureServer, pki: &Pki, settings: &Settings) -> Authn {
    let caches = server.server.registry().caches().clone();
    let keys = Arc::new(Keys::from_pkcs8(&pki.service_account_key().unwrap()).unwrap());
    let authn = Authn::new(keys, caches.clone(), Arc::new(Rbac::new(caches)));
    let authn = authn.with_client_ca(pki.ca_pem()).unwrap();
    authn.with_settings(settings, Arc::new(IdentityRules)).unwrap()
}

fn pki() -> (tempfile::TempDir, Pki) {
    let dir = tempfile::tempdir().unwrap();
    let pki = Pki::open_or_create(dir.path(), Timestamp::now()).unwrap();
    (dir, pki)
}

fn headers(list: &[(&str, &str)]) -> HeaderMap {
    let header = |(name, value): &(&str, &str)| {
        (name.parse::<HeaderName>().unwrap(), value.parse::<http::HeaderValue>().unwrap())
    };
    list.iter().map(header).collect()
}

/// The name of the user, or the status code.
async fn name(
    authn: &Authn,
    headers: &HeaderMap,
    certificates: &[CertificateDer<'_>],
    path: &str,
) -> Result<String, u16> {
    let identity = authn.certificate_identity(certificates);
    let user = authn.authenticate_for(headers, &identity, path).await;
    user.map(|user| user.name).map_err(|status| status.code)
}

#[tokio::test]
async fn anonymous_requests_can_be_limited_to_paths() {
    let (server, (dir, pki), issuer) = (secure().await, pki(), TestIssuer::start().await);
    let path = dir.path().join("authentication.yaml");
    let jwt =
        json!([issuer.authenticator(json!({"claimMappings": {"username": {"claim": "sub", "prefix": ""}}}))]);
    let only_health = json!({"enabled": true, "conditions": [{"path": "/healthz"}]});
    let token = format!("Bearer {}", issuer.token(json!({})));
    let (none, good, bad) = (
        headers(&[]),
        headers(&[(AUTHORIZATION.as_str(), token.as_str())]),
        headers(&[(AUTHORIZATION.as_str(), "Bearer nobody")]),
    );
    let anonymous = Ok("system:anonymous".to_owned());
    for (rule, health, version) in [
        (Value::Null, anonymous.clone(), anonymous.clone()),
        (only_health, anonymous, Err(401)),
        (json!({"enabled": false}), Err(401), Err(401)),
    ] {
        write(&path, jwt.clone(), rule.clone());
        let settings = Settings { configuration: Some(path.clone()), ..Settings::default() };
        let authn = authn(&server, &pki, &settings);
        assert_eq!(name(&authn, &none, &[], "/healthz").await, health, "{rule}");
        assert_eq!(name(&authn, &none, &[], "/version").await, version, "{rule}");
        assert_eq!(name(&authn, &good, &[], "/version").await, Ok("ann".to_owned()), "{rule}");
        assert_eq!(name(&authn, &bad, &[], "/healthz").await, Err(401), "{rule}");
    }
}

#[tokio::test]
async fn front_proxy_names_users_only_with_its_certificate() {
    let (server, (_dir, clients), (_other, proxies)) = (secure().await, pki(), pki());
    let front_proxy = FrontProxySettings {
        ca_pem: proxies.ca_pem().to_owned(),
        allowed_names: vec!["front-proxy".to_owned()],
        username_headers: vec!["X-Remote-User".to_owned()],
        group_headers: vec!["X-Remote-Group".to_owned()],
        ..FrontProxySettings::default()
    };
    let authn = authn(&server, &clients, &Settings { front_proxy: Some(front_proxy), ..Settings::default() });
    let certificate = |ca: &Pki, name: &str| {
        let pem = ca.client(name, &[], Timestamp::now()).unwrap().cert_pem;
        vec![CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()]
    };
    let (named, unnamed) = (headers(&[("x-remote-user", "ann"), ("x-remote-group", "a")]), headers(&[]));
    for (certificates, headers, wanted) in [
        (certificate(&proxies, "front-proxy"), &named, Ok("ann")),
        (certificate(&proxies, "front-proxy"), &unnamed, Err(401)),
        (certificate(&proxies, "other"), &named, Err(401)),
        (certificate(&clients, "bob"), &named, Ok("bob")),
        (Vec::new(), &named, Ok("system:anonymous")),
    ] {
        let found = name(&authn, headers, &certificates, "/").await;
        assert_eq!(found, wanted.map(str::to_owned));
    }
    let identity = authn.certificate_identity(&certificate(&proxies, "front-proxy"));
    let user = authn.authenticate(&named, &identity).await.unwrap();
    assert_eq!(user.groups, ["a", "system:authenticated"]);
}

#[tokio::test]
async fn token_webhook_is_asked_once_for_each_unknown_token() {
    let (server, (dir, pki), calls) = (secure().await, pki(), Arc::new(AtomicUsize::new(0)));
    let counted = calls.clone();
    let webhook = https_server(move |path, review: Value| {
        counted.fetch_add(1, Ordering::Relaxed);
        let known = review["spec"]["token"] == "known" && review["apiVersion"] == "authentication.k8s.io/v1";
        let status = json!({"authenticated": known, "user": {"username": "ann", "groups": ["a"]}});
        async move {
            assert_eq!(path, "/authenticate");
            json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "status": status})
        }
    })
    .await;
    let kubeconfig: PathBuf = dir.path().join("webhook.yaml");
    std::fs::write(&kubeconfig, webhook.kubeconfig("/authenticate")).unwrap();
    let settings = |version: &str| Settings {
        webhook: Some(TokenWebhookSettings {
            kubeconfig: kubeconfig.clone(),
            cache_ttl: Duration::from_secs(120),
            version: version.to_owned(),
        }),
        ..Settings::default()
    };
    let first = authn(&server, &pki, &settings("v1"));
    let bearer = |token: &str| {
        let value = format!("Bearer {token}");
        headers(&[(AUTHORIZATION.as_str(), value.as_str())])
    };
    for _ in 0..3 {
        assert_eq!(name(&first, &bearer("known"), &[], "/").await, Ok("ann".to_owned()));
        assert_eq!(name(&first, &bearer("unknown"), &[], "/").await, Err(401));
    }
    let browser = headers(&[
        ("connection", "Upgrade"),
        ("upgrade", "websocket"),
        ("sec-websocket-protocol", "base64url.bearer.authorization.k8s.io.a25vd24, v5.channel.k8s.io"),
    ]);
    assert_eq!(name(&first, &browser, &[], "/").await, Ok("ann".to_owned()));
    assert_eq!(calls.load(Ordering::Relaxed), 2, "answers are cached");
    webhook.stop().await;
    let second = authn(&server, &pki, &settings("v1"));
    assert_eq!(name(&second, &bearer("known"), &[], "/").await, Err(401), "the webhook is down");
    assert_eq!(name(&first, &bearer("known"), &[], "/").await, Ok("ann".to_owned()), "still cached");
    let caches = server.server.registry().caches().clone();
    let keys = Arc::new(Keys::from_pkcs8(&pki.service_account_key().unwrap()).unwrap());
    let third = Authn::new(keys, caches.clone(), Arc::new(Rbac::new(caches)));
    let error = third.with_settings(&settings("v2"), Arc::new(IdentityRules)).err().unwrap();
    assert!(error.to_string().contains("unsupported authentication webhook version \"v2\""), "{error}");
}
