//! An aggregated server with one resource.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::StreamExt;
use http::{Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use serde_json::{Value, json};
use skep_registry::hooks::{Body, full};
use std::convert::Infallible;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// Its API group.
pub(super) const GROUP: &str = "wardle.example.com";
/// The collection of its resource in a namespace.
pub(super) const FLUNDERS: &str = "/apis/wardle.example.com/v1alpha1/namespaces/d/flunders";

/// The only object.
pub(super) fn flunder() -> Value {
    json!({"apiVersion": "wardle.example.com/v1alpha1", "kind": "Flunder",
        "metadata": {"name": "a", "namespace": "d", "uid": "u", "resourceVersion": "5"}})
}

/// The aggregated server: has discovery, OpenAPI 2, one object, watches and upgrades; otherwise it returns what it received.
async fn answer(mut request: Request<Incoming>) -> Response<Body> {
    let respond = |code: u16, body: Value| {
        let response = Response::builder().status(code).header("content-type", "application/json");
        response.body(full(body.to_string())).unwrap()
    };
    let path = request.uri().path().to_owned();
    let is_watch = request.uri().query().is_some_and(|query| query.contains("watch=true"));
    if path.ends_with("/exec") {
        let client = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let mut stream = TokioIo::new(client.await.unwrap());
            let mut buffer = [0; 64];
            while let Ok(n @ 1..) = stream.read(&mut buffer).await {
                stream.write_all(&buffer[..n].to_ascii_uppercase()).await.unwrap();
            }
        });
        let protocol = request.headers()["upgrade"].clone();
        let response = Response::builder().status(101).header("connection", "Upgrade");
        return response.header("upgrade", protocol).body(full("")).unwrap();
    }
    if is_watch {
        let line = format!("{}\n", json!({"type": "ADDED", "object": flunder()}));
        let events = futures::stream::once(async move { Ok(Frame::data(Bytes::from(line))) });
        // It never ends.
        let events = events.chain(futures::stream::pending());
        return Response::new(StreamBody::new(events).boxed_unsync());
    }
    let verbs = json!(["create", "delete", "get", "list", "watch"]);
    let kind = json!({"group": GROUP, "version": "v1alpha1", "kind": "Flunder"});
    match path.as_str() {
        "/apis" => respond(
            200,
            json!({"kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "items": [{
                "metadata": {"name": GROUP}, "versions": [{"version": "v1alpha1", "resources": [{
                    "resource": "flunders", "singularResource": "flunder", "scope": "Namespaced", "verbs": verbs,
                    "responseKind": kind}]}]}]}),
        ),
        "/apis/wardle.example.com/v1alpha1" => {
            respond(200, json!({"kind": "APIResourceList", "groupVersion": "wardle.example.com/v1alpha1"}))
        }
        "/openapi/v2" => respond(
            200,
            json!({"swagger": "2.0", "info": {"title": "wardle", "version": "1"},
                "paths": {FLUNDERS: {"get": {"responses": {}}}, "/version/": {}}, "definitions": {}}),
        ),
        "/openapi/v3" | "/apis/unchecked.example.com/v1alpha1" => respond(404, json!({})),
        FLUNDERS if request.method() == "GET" => respond(
            200,
            json!({"kind": "FlunderList", "apiVersion": "wardle.example.com/v1alpha1",
                "metadata": {"resourceVersion": "7"}, "items": [flunder()]}),
        ),
        "/apis/wardle.example.com/v1alpha1/moved" => {
            let response = Response::builder().status(302).header("location", "https://example.com/");
            response.body(full("")).unwrap()
        }
        _ => {
            let (parts, body) = request.into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            let header = |name: &str| -> Value {
                parts.headers.get_all(name).iter().map(|value| value.to_str().unwrap()).collect()
            };
            let received = json!({
                "method": parts.method.as_str(), "uri": parts.uri.to_string(), "body": String::from_utf8_lossy(&body),
                "host": header("host"), "user": header("x-remote-user"), "groups": header("x-remote-group"),
                "extra": header("x-remote-extra-scopes"), "authorization": header("authorization"),
            });
            respond(200, received)
        }
    }
}

/// Starts the aggregated server for the Service `api`; it accepts only clients with a certificate of `client_ca`. Returns its port
/// and its certificate as a `caBundle`.
pub(super) async fn start(client_ca: &str) -> (u16, String) {
    let own = rcgen::generate_simple_self_signed(vec!["api.d.svc".to_owned()]).unwrap();
    let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(client_ca.as_bytes()).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(vec![own.cert.der().clone()], key.into())
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                let Ok(stream) = acceptor.accept(stream).await else { return };
                let service = service_fn(|request| async { Ok::<_, Infallible>(answer(request).await) });
                let http = hyper::server::conn::http1::Builder::new();
                let _ = http.serve_connection(TokioIo::new(stream), service).with_upgrades().await;
            });
        }
    });
    (port, STANDARD.encode(own.cert.pem()))
}
