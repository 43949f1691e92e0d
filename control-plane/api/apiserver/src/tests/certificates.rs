//! Authentication by client certificate.

use super::secure::{SecureServer, secure};
use crate::Handlers;
use crate::server::{ApiServer, Limits, Parts};
use http::header::AUTHORIZATION;
use http::{HeaderMap, Request};
use jiff::{SignedDuration, Timestamp};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde_json::json;
use skep_admission::BuiltIn;
use skep_auth::authn::Authn;
use skep_auth::authn::jwt::Keys;
use skep_auth::authz::Rbac;
use skep_dial::{Dialer, Security, Target};
use skep_pki::{Identity, Pki, ServingNames, tls};
use skep_registry::hooks::{Authenticator, CertificateIdentity, full};
use skep_registry::request::UserInfo;
use std::sync::Arc;
use tokio::net::TcpListener;

/// Authenticates clients by certificates of `ca`, and by the tokens of a server.
fn authenticator(test_server: &SecureServer, ca: &Pki) -> Arc<Authn> {
    let caches = test_server.server.registry().caches().clone();
    let keys = Arc::new(Keys::from_pkcs8(&ca.service_account_key().unwrap()).unwrap());
    let rbac = Arc::new(Rbac::new(caches.clone()));
    Arc::new(Authn::new(keys, caches, rbac).with_client_ca(ca.ca_pem()).unwrap())
}

#[tokio::test]
async fn requests_with_an_invalid_client_certificate_are_unauthorized() {
    let (test_server, now) = (secure().await, Timestamp::now());
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let [ca, other] = [0, 1].map(|n| Pki::open_or_create(dirs[n].path(), now).unwrap());
    let caches = test_server.server.registry().caches().clone();
    let rbac = Arc::new(Rbac::new(caches.clone()));
    let server = ApiServer::new(Parts {
        caches: caches.clone(),
        authenticator: authenticator(&test_server, &ca),
        authorizer: rbac.clone(),
        admission: Arc::new(BuiltIn::new(caches, rbac)),
        handlers: Handlers::default(),
        limits: Limits::default(),
    });
    let mut names = ServingNames::default();
    names.add("127.0.0.1");
    let serving = tls::CurrentCertificate::new(&ca.server("server", &names, now).unwrap()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let config = tls::server(serving, ca.ca_pem()).unwrap();
    tokio::spawn(server.serve(listener, config, std::future::pending()));

    let status = async |identity: Identity| {
        let client = tls::agent_client(tls::CurrentCertificate::new(&identity).unwrap(), ca.ca_pem());
        let target = Target { host: "127.0.0.1".into(), port, security: Security::Server, relay: None };
        let request =
            Request::builder().uri("/api/v1/namespaces").header("host", "x").body(full("")).unwrap();
        Dialer::new(client.unwrap()).unwrap().send(&target, request).await.unwrap().status().as_u16()
    };
    let admin = |ca: &Pki, issued| ca.client("ann", &["system:masters".to_owned()], issued).unwrap();
    assert_eq!(status(admin(&ca, now)).await, 200);
    assert_eq!(status(ca.kubelet_client(now).unwrap()).await, 401, "for agents");
    let released = ca.client(skep_pki::KUBELET_CLIENT, &["system:masters".to_owned()], now).unwrap();
    assert_eq!(status(released).await, 401, "for agents, whatever its groups");
    assert_eq!(status(admin(&other, now)).await, 401, "of another CA");
    let year = SignedDuration::from_hours(24 * 366);
    assert_eq!(status(admin(&ca, now - year)).await, 401, "expired");
}

#[tokio::test]
async fn client_certificate_that_expires_during_the_connection_becomes_invalid() {
    let (test_server, now) = (secure().await, Timestamp::now());
    let data = json!({"token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true"});
    let secret = json!({"metadata": {"name": "bootstrap-token-abcdef"}, "type": "bootstrap.kubernetes.io/token", "stringData": data});
    test_server.make("/api/v1/namespaces/kube-system/secrets", secret).await;
    let dir = tempfile::tempdir().unwrap();
    let ca = Pki::open_or_create(dir.path(), now).unwrap();
    let authn = authenticator(&test_server, &ca);

    let hour = SignedDuration::from_hours(1);
    let issuer = CertificateDer::from_pem_slice(ca.ca_pem().as_bytes()).unwrap();
    let until = |expires| CertificateIdentity::User {
        user: UserInfo::new("ann", &[]),
        expires,
        issuer: issuer.clone(),
    };
    let (none, mut token) = (HeaderMap::new(), HeaderMap::new());
    token.insert(AUTHORIZATION, "Bearer abcdef.0123456789abcdef".parse().unwrap());
    for (identity, headers, expected) in [
        (until(now + hour), &none, Ok("ann")),
        (until(now + hour), &token, Ok("ann")),
        (until(now - hour), &none, Err(401)),
        (until(now - hour), &token, Ok("system:bootstrap:abcdef")),
        (CertificateIdentity::Invalid, &none, Err(401)),
        (CertificateIdentity::Invalid, &token, Ok("system:bootstrap:abcdef")),
        (CertificateIdentity::Absent, &none, Ok("system:anonymous")),
    ] {
        let user = authn.authenticate(headers, &identity).await;
        let name = user.as_ref().map(|user| user.name.as_str()).map_err(|status| status.code);
        assert_eq!(name, expected, "{identity:?} {headers:?}");
    }
}
