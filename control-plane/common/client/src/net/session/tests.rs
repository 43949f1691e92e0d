//! Changes of the kubeconfig.

use super::Timing;
use crate::HttpClient;
use crate::net::Config;
use crate::net::fake::{Answer, Authority, Server};
use base64::{Engine, engine::general_purpose::STANDARD};
use http::Method;
use rustls::server::WebPkiClientVerifier;
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

const PLUGIN_VERSION: &str = "client.authentication.k8s.io/v1";

/// Writes a kubeconfig with these credentials.
fn write_user(authority: &Authority, path: &Path, port: u16, user: &Value) {
    let config = json!({"current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "k", "user": "u"}}],
        "clusters": [{"name": "k", "cluster": {"server": format!("https://127.0.0.1:{port}"),
                                               "certificate-authority-data": STANDARD.encode(&authority.pem)}}],
        "users": [{"name": "u", "user": user}]});
    std::fs::write(path, config.to_string()).unwrap();
}

/// A user with a new client certificate and these other fields, and the certificate.
fn certified(authority: &Authority, mut user: Value) -> (Value, Vec<u8>) {
    let (certificate, key) = authority.certify(&["client"]);
    user["client-certificate-data"] = STANDARD.encode(certificate.pem()).into();
    user["client-key-data"] = STANDARD.encode(key.serialize_pem()).into();
    (user, certificate.der().to_vec())
}

/// Writes a kubeconfig with a new client certificate, and returns the certificate.
fn write(authority: &Authority, path: &Path, port: u16) -> Vec<u8> {
    let (user, certificate) = certified(authority, json!({}));
    write_user(authority, path, port, &user);
    certificate
}

/// Writes what a credential plugin prints for a new certificate, and returns the certificate.
fn write_login(authority: &Authority, path: &Path, expires: &str) -> Vec<u8> {
    let (certificate, key) = authority.certify(&["client"]);
    let status = json!({"clientCertificateData": certificate.pem(), "clientKeyData": key.serialize_pem(),
                        "expirationTimestamp": expires});
    let answer = json!({"apiVersion": PLUGIN_VERSION, "kind": "ExecCredential", "status": status});
    std::fs::write(path, answer.to_string()).unwrap();
    certificate.der().to_vec()
}

/// A user whose credentials a program prints.
fn with_plugin(command: &str, arguments: &[&Path]) -> Value {
    json!({"exec": {"apiVersion": PLUGIN_VERSION, "interactiveMode": "Never", "command": command, "args": arguments}})
}

/// A server that responds with the number of the connection, the client's certificate and its header `Authorization`.
async fn serve(authority: &Authority) -> u16 {
    let mut roots = rustls::RootCertStore::empty();
    let (certificate, key) = authority.certify(&["127.0.0.1"]);
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let pem = rustls_pki_types::pem::PemObject::from_pem_slice(authority.pem.as_bytes()).unwrap();
    roots.add(pem).unwrap();
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build().unwrap();
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier)
        .with_single_cert(vec![certificate.der().clone()], key.into())
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        for number in 0.. {
            let (stream, _) = listener.accept().await.unwrap();
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                let mut stream = acceptor.accept(stream).await.unwrap();
                let presented = stream.get_ref().1.peer_certificates().unwrap()[0].to_vec();
                let mut request = Vec::new();
                while let Ok(1..) = stream.read_buf(&mut request).await {
                    if request.ends_with(b"\r\n\r\n") {
                        let text = String::from_utf8(std::mem::take(&mut request)).unwrap();
                        let authorization =
                            text.lines().find_map(|line| line.strip_prefix("authorization: "));
                        let body = json!({"connection": number, "certificate": presented,
                                          "authorization": authorization});
                        let body = body.to_string();
                        let answer =
                            format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                        stream.write_all(answer.as_bytes()).await.unwrap();
                    }
                }
            });
        }
    });
    port
}

#[tokio::test]
async fn connections_are_replaced_only_when_credentials_change() {
    let dir = tempfile::tempdir().unwrap();
    let (path, authority) = (dir.path().join("kubeconfig"), Authority::new());
    let port = serve(&authority).await;
    let first = write(&authority, &path, port);
    let config = Config::from_file(&path).unwrap();
    let timing = Timing { read_interval: Duration::ZERO, ..Timing::default() };
    let client = HttpClient::with_timing(&config, "test", timing).unwrap();
    let request_identity = async || -> (Value, Value) {
        let answer = client.json(Method::GET, "/", "", None).await.unwrap();
        (answer["connection"].clone(), answer["certificate"].clone())
    };
    for _ in 0..3 {
        assert_eq!(request_identity().await, (json!(0), json!(first)));
    }
    let second = write(&authority, &path, port);
    assert_eq!(request_identity().await, (json!(1), json!(second)));
    std::fs::write(&path, "half of a").unwrap();
    assert_eq!(request_identity().await, (json!(1), json!(second)), "an invalid file is ignored");
    let third = write(&authority, &path, port);
    assert_eq!(request_identity().await, (json!(2), json!(third)));
}

#[tokio::test]
async fn connections_have_the_last_certificate_of_a_plugin() {
    let dir = tempfile::tempdir().unwrap();
    let (path, printed, authority) =
        (dir.path().join("kubeconfig"), dir.path().join("printed"), Authority::new());
    write_user(&authority, &path, serve(&authority).await, &with_plugin("cat", &[&printed]));
    let client = HttpClient::new(&Config::from_file(&path).unwrap(), "test").unwrap();
    for _ in 0..2 {
        // It has expired, so each request asks for another.
        let certificate = write_login(&authority, &printed, "2020-01-01T00:00:00Z");
        let answer = client.json(Method::GET, "/", "", None).await.unwrap();
        assert_eq!(answer["certificate"], json!(certificate));
    }
    std::fs::remove_file(&printed).unwrap();
    let error = client.json(Method::GET, "/", "", None).await.unwrap_err();
    assert!(error.message.contains("the credential plugin cat has failed"), "{error}");
}

#[tokio::test]
async fn a_request_has_credentials_although_the_kubeconfig_changes_during_the_login() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name);
    let (path, next, printed, program) = (file("kubeconfig"), file("next"), file("printed"), file("login"));
    let authority = Authority::new();
    let port = serve(&authority).await;
    let certificate = write_login(&authority, &printed, "2999-01-01T00:00:00Z");
    std::fs::write(&program, "cp \"$1\" \"$2\" && cat \"$3\"\n").unwrap();
    write_user(&authority, &path, port, &with_plugin("sh", &[&program, &next, &path, &printed]));
    write_user(&authority, &next, port, &with_plugin("cat", &[&printed]));
    // Each request reads the kubeconfig.
    let timing = Timing { read_interval: Duration::ZERO, ..Timing::default() };
    let client = HttpClient::with_timing(&Config::from_file(&path).unwrap(), "test", timing).unwrap();
    for _ in 0..2 {
        let answer = client.json(Method::GET, "/", "", None).await.unwrap();
        assert_eq!(answer["certificate"], json!(certificate));
    }
}

#[tokio::test]
async fn a_token_is_sent_beside_a_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let (path, authority) = (dir.path().join("kubeconfig"), Authority::new());
    let (user, certificate) = certified(&authority, json!({"token": "a"}));
    write_user(&authority, &path, serve(&authority).await, &user);
    let client = HttpClient::new(&Config::from_file(&path).unwrap(), "test").unwrap();
    let answer = client.json(Method::GET, "/", "", None).await.unwrap();
    assert_eq!([&answer["certificate"], &answer["authorization"]], [&json!(certificate), &json!("Bearer a")]);
}

#[tokio::test]
async fn other_servers_get_no_credentials_while_certificates_are_not_verified() {
    let dir = tempfile::tempdir().unwrap();
    let (path, authority) = (dir.path().join("kubeconfig"), Authority::new());
    let start = async || Server::start(&authority, |_| Answer::Json(200, json!({}))).await;
    let (own, other) = (start().await, start().await);
    let write_verified = || write_user(&authority, &path, own.address.port(), &json!({"token": "a"}));
    write_verified();
    let timing = Timing { read_interval: Duration::ZERO, ..Timing::default() };
    let client = HttpClient::with_timing(&Config::from_file(&path).unwrap(), "test", timing).unwrap();
    client.set_servers("n1", &[own.address, other.address]);
    own.stop().await;
    let ask = async || client.json(Method::GET, "/", "", None).await;
    ask().await.unwrap();
    assert_eq!(other.requests().len(), 1);

    let mut config: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    let cluster = &mut config["clusters"][0]["cluster"];
    *cluster = json!({"server": cluster["server"], "insecure-skip-tls-verify": true});
    std::fs::write(&path, config.to_string()).unwrap();
    ask().await.unwrap_err();
    assert_eq!(other.requests().len(), 1);

    write_verified();
    ask().await.unwrap();
    assert_eq!(other.requests().len(), 2);
}
