//! A key management service for tests.

use super::wire;
use bytes::Bytes;
use http::HeaderMap;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use tokio::net::UnixListener;
use tokio::task::JoinHandle;

/// A running service.
pub(super) struct Service {
    socket: PathBuf,
    task: JoinHandle<()>,
}

impl Service {
    /// Encrypts with the first of `keys`, and decrypts with all.
    pub(super) fn start(socket: &Path, keys: &[u8]) -> Service {
        let listener = UnixListener::bind(socket).unwrap();
        let keys = keys.to_vec();
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let keys = keys.clone();
                let answer = service_fn(move |request| answer(keys.clone(), request));
                let connection = http2::Builder::new(TokioExecutor::new());
                tokio::spawn(connection.serve_connection(TokioIo::new(stream), answer));
            }
        });
        Service { socket: socket.to_owned(), task }
    }

    pub(super) fn stop(self) {
        self.task.abort();
        std::fs::remove_file(&self.socket).unwrap();
    }
}

type Answer = http_body_util::combinators::BoxBody<Bytes, Infallible>;

async fn answer(
    keys: Vec<u8>,
    request: http::Request<Incoming>,
) -> Result<http::Response<Answer>, Infallible> {
    let method = request.uri().path().to_owned();
    let body = request.into_body().collect().await.unwrap().to_bytes();
    let request = wire::message(&body).unwrap();
    let name = |key: u8| format!("key {key}");
    let (mut message, mut status) = (Vec::new(), "0");
    match method.as_str() {
        "/v2.KeyManagementService/Status" => {
            wire::put_field(&mut message, 1, b"v2");
            wire::put_field(&mut message, 2, b"ok");
            wire::put_field(&mut message, 3, name(keys[0]).as_bytes());
        }
        "/v2.KeyManagementService/Encrypt" => {
            let content: Vec<u8> = request.bytes(1).iter().map(|byte| byte ^ keys[0]).collect();
            wire::put_field(&mut message, 1, &content);
            wire::put_field(&mut message, 2, name(keys[0]).as_bytes());
            wire::put_entry(&mut message, 3, "test.example.org", &[keys[0]]);
        }
        "/v2.KeyManagementService/Decrypt" => {
            let annotations = request.map(4).unwrap();
            let key = annotations["test.example.org"][0];
            if keys.contains(&key) && request.text(3) == name(key) {
                let content: Vec<u8> = request.bytes(1).iter().map(|byte| byte ^ key).collect();
                wire::put_field(&mut message, 1, &content);
            } else {
                status = "5";
            }
        }
        _ => status = "12",
    }
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", http::HeaderValue::from_static(status));
    let body = Full::new(Bytes::from(wire::frame(&message)))
        .with_trailers(std::future::ready(Some(Ok(trailers))))
        .boxed();
    let response = http::Response::builder().header("content-type", "application/grpc").body(body);
    Ok(response.unwrap())
}
