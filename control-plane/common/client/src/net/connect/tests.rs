//! Servers behind proxies, and servers without a certificate of the cluster.

use crate::HttpClient;
use crate::net::Config;
use crate::net::fake::{Answer, Authority, Server};
use base64::{Engine, engine::general_purpose::STANDARD};
use http::Method;
use serde_json::json;
use skep_object::Status;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

/// Asks the server of a kubeconfig whose cluster has these fields.
async fn ask(cluster: &str) -> Result<String, Status> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config");
    let text = format!(
        "current-context: c\ncontexts: [{{name: c, context: {{cluster: k}}}}]\nclusters: [{{name: k, cluster: {{{cluster}}}}}]\n"
    );
    std::fs::write(&path, text).unwrap();
    let client = HttpClient::new(&Config::from_file(&path).unwrap(), "test").unwrap();
    let answer = client.json(Method::GET, "/version", "", None).await?;
    Ok(answer["server"].as_str().unwrap_or_default().to_owned())
}

async fn start(authority: &Authority) -> Server {
    Server::start(authority, |_| Answer::Json(200, json!({"server": "a"}))).await
}

/// A proxy that expects this dialogue, each message with its answer, and then connects to `server`.
async fn proxy(dialogue: &'static [(&'static [u8], &'static [u8])], server: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut client, _) = listener.accept().await.unwrap();
        for (message, answer) in dialogue {
            let mut received = vec![0; message.len()];
            client.read_exact(&mut received).await.unwrap();
            assert_eq!(received, *message);
            client.write_all(answer).await.unwrap();
        }
        copy_bidirectional(&mut client, &mut TcpStream::connect(server).await.unwrap()).await
    });
    address
}

#[tokio::test]
async fn servers_are_reached_through_proxies() {
    const HTTP: &[(&[u8], &[u8])] = &[(
        b"CONNECT 127.0.0.1:1 HTTP/1.1\r\nHost: 127.0.0.1:1\r\nProxy-Authorization: Basic YUBiOmM=\r\n\r\n",
        b"HTTP/1.1 200 Connection established\r\n\r\n",
    )];
    const SOCKS: &[(&[u8], &[u8])] =
        &[(&[5, 1, 0], &[5, 0]), (&[5, 1, 0, 1, 127, 0, 0, 1, 0, 1], &[5, 0, 0, 1, 0, 0, 0, 0, 0, 0])];
    let authority = Authority::new();
    let server = start(&authority).await;
    for (scheme, dialogue) in [("http://a%40b:c@", HTTP), ("socks5://", SOCKS)] {
        let proxy = proxy(dialogue, server.address).await;
        // Nothing listens at the server's address, and its certificate has another name.
        let cluster = format!(
            "server: 'https://127.0.0.1:1', tls-server-name: kubernetes, proxy-url: '{scheme}{proxy}', certificate-authority-data: '{}'",
            STANDARD.encode(&authority.pem)
        );
        assert_eq!(ask(&cluster).await.as_deref(), Ok("a"), "{scheme}");
    }
}

#[tokio::test]
async fn unknown_certificates_are_accepted_only_on_demand() {
    let server = start(&Authority::new()).await;
    let ask = async |trust: &str| ask(&format!("server: 'https://{}', {trust}", server.address)).await;
    assert_eq!(ask("insecure-skip-tls-verify: true").await.as_deref(), Ok("a"));
    let other = STANDARD.encode(Authority::new().pem);
    let error = ask(&format!("certificate-authority-data: '{other}'")).await.unwrap_err();
    assert!(error.message.contains("certificate"), "{error}");
}
