//! Requests to the node's DNS server, at the address of its health and metrics. While it does not run, any user can open its port,
//! and must not learn the names in policies or tell their addresses.

use anyhow::{Context, ensure};
use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::HOST;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use skep_socket_owner::TrustedServer;
use std::convert::Infallible;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use tokio::net::TcpStream;

/// The body of a request.
type Body = UnsyncBoxBody<Bytes, Infallible>;

/// Sends a request. The connection lasts as long as both results.
pub async fn send(
    at: SocketAddr,
    method: Method,
    path: &str,
    body: Bytes,
) -> anyhow::Result<(SendRequest<Body>, Incoming)> {
    send_body(at, method, path, Full::new(body).boxed_unsync()).await
}

/// As [`send`], with a body that may have no end.
pub async fn send_body(
    mut at: SocketAddr,
    method: Method,
    path: &str,
    body: Body,
) -> anyhow::Result<(SendRequest<Body>, Incoming)> {
    if at.ip().is_unspecified() {
        at.set_ip(if at.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    let server = TrustedServer::at(at)?;
    let stream = TcpStream::connect(at).await?;
    server.check(stream.local_addr()?)?;
    let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let request = Request::builder().method(method).uri(path).header(HOST, at.to_string());
    let response = sender.send_request(request.body(body)?).await?;
    ensure!(response.status() == StatusCode::OK, "{} for {path}", response.status());
    Ok((sender, response.into_body()))
}

/// Sends a request whose response is JSON of at most `limit` bytes.
pub async fn read<T: DeserializeOwned>(
    at: SocketAddr,
    method: Method,
    path: &str,
    body: Bytes,
    limit: usize,
) -> anyhow::Result<T> {
    let (_sender, body) = send(at, method, path, body).await?;
    let body = Limited::new(body, limit).collect().await;
    let body = body.map_err(|error| anyhow::anyhow!("cannot read the response for {path}: {error}"))?;
    serde_json::from_slice(&body.to_bytes())
        .with_context(|| format!("the response for {path} has an unknown format"))
}
