//! What the node's DNS server tells: responses by client, failed lookups, and all responses as they happen. It may be absent or busy, and
//! its port may be that of another program; then reports have no DNS part.

use anyhow::{Context, ensure};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Method;
use serde::de::DeserializeOwned;
use skep_agent_common::dns_http;
use skep_reports::{DnsReport, FlowEvent, OutsideName};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::timeout;

/// Maximum time to wait for a response.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before the next attempt to follow queries.
const RETRY: Duration = Duration::from_secs(5);
/// Maximum size of a list: 1,024 clients or failures, or 4,096 answers.
const MAX_LIST: usize = 2 << 20;
/// Maximum length of a line; a name has at most 255 bytes, escaped four times as many.
const MAX_LINE: usize = 16 << 10;

/// The node's DNS server.
pub(super) struct DnsServer {
    /// Address of its health and metrics; none if there is no such server.
    pub(super) address: Option<SocketAddr>,
}

/// Passes on queries until the connection ends.
async fn read_queries(at: SocketAddr, publish: &impl Fn(FlowEvent)) -> anyhow::Result<()> {
    let request = dns_http::send(at, Method::GET, "/queries", Bytes::new());
    let (_sender, mut body) = timeout(TIMEOUT, request).await??;
    let mut text = Vec::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame?.into_data() else { continue };
        text.extend_from_slice(&data);
        let Some(end) = text.iter().rposition(|byte| *byte == b'\n') else {
            ensure!(text.len() <= MAX_LINE, "a line is longer than {MAX_LINE} bytes");
            continue;
        };
        let rest = text.split_off(end + 1);
        for line in text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            publish(serde_json::from_slice(line).context("a query has an unknown format")?);
        }
        text = rest;
    }
    Ok(())
}

impl DnsServer {
    /// Responses by client, with addresses but no names. `None` if there is no such server, or it does not answer.
    pub(super) async fn clients(&self) -> Option<Vec<DnsReport>> {
        self.list("/clients").await
    }

    /// The failed lookups since the last call, likewise.
    pub(super) async fn take_failures(&self) -> Option<Vec<FlowEvent>> {
        self.list("/failures").await
    }

    /// The addresses that clients have got for names outside the cluster since the last call.
    pub(super) async fn take_answers(&self) -> Option<Vec<OutsideName>> {
        self.list("/answers").await
    }

    async fn list<T: DeserializeOwned>(&self, path: &str) -> Option<Vec<T>> {
        let at = self.address?;
        let request = dns_http::read(at, Method::GET, path, Bytes::new(), MAX_LIST);
        let read = timeout(TIMEOUT, request).await.map_err(anyhow::Error::from).flatten();
        read.inspect_err(|error| tracing::debug!(%at, path, error = format!("{error:#}"), "no list from DNS"))
            .ok()
    }

    /// Passes on each query and its response, with addresses but no names. Does not return.
    pub(super) async fn follow(&self, publish: impl Fn(FlowEvent)) {
        let Some(at) = self.address else { return std::future::pending().await };
        loop {
            if let Err(error) = read_queries(at, &publish).await {
                tracing::debug!(%at, error = format!("{error:#}"), "cannot follow DNS queries; retrying");
            }
            tokio::time::sleep(RETRY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::StatusCode;
    use skep_agent_common::plain_http;
    use std::net::Ipv4Addr;
    use tokio::net::{TcpListener, TcpSocket};
    use tokio::sync::mpsc;

    async fn serve(clients: &'static str, queries: &[&'static str]) -> DnsServer {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = Some(listener.local_addr().unwrap());
        let parts: Vec<Bytes> = queries.iter().map(|part| Bytes::from_static(part.as_bytes())).collect();
        let respond = move |path: String| {
            let parts = parts.clone();
            async move {
                match path.as_str() {
                    "/clients" => plain_http::answer(StatusCode::OK, "application/json", clients.to_owned()),
                    "/queries" => plain_http::stream("application/x-ndjson", futures::stream::iter(parts)),
                    _ => plain_http::not_found(),
                }
            }
        };
        tokio::spawn(plain_http::serve(listener, respond));
        DnsServer { address }
    }

    #[tokio::test]
    async fn clients_are_read() {
        let list = r#"[{"client": {"address": "10.244.0.5"}, "responses": {"NXDOMAIN": 2}, "seconds": 0.5}]"#;
        let clients = serve(list, &[]).await.clients().await.unwrap();
        assert_eq!(clients.len(), 1);
        assert_eq!((clients[0].client.address.as_str(), clients[0].responses["NXDOMAIN"]), ("10.244.0.5", 2));
    }

    #[tokio::test]
    async fn without_a_dns_server_there_are_no_clients() {
        assert!(DnsServer { address: None }.clients().await.is_none());
        assert!(serve("<html>", &[]).await.clients().await.is_none(), "another program has the port");
        // Nobody listens on a port that is only bound.
        let bound = TcpSocket::new_v4().unwrap();
        bound.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        assert!(DnsServer { address: bound.local_addr().ok() }.clients().await.is_none());
    }

    #[tokio::test]
    async fn another_user_at_the_port_is_not_asked() {
        if skep_testing::skip::unless_root() {
            return;
        }
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        std::os::unix::fs::fchown(&listener, Some(1234), None).unwrap();
        let server = DnsServer { address: listener.local_addr().ok() };
        let respond = |_| async { plain_http::answer(StatusCode::OK, "application/json", "[]") };
        tokio::spawn(plain_http::serve(listener, respond));
        assert!(server.clients().await.is_none());
    }

    #[tokio::test]
    async fn queries_are_passed_on_although_lines_are_split() {
        let parts = ["{\"kind\": \"dns\", \"at\"", ": \"1\"}\n{\"at\": \"2\"}\n{\"a", "t\": \"3\"}\n"];
        let server = serve("[]", &parts).await;
        let (sender, mut events) = mpsc::unbounded_channel();
        let mut received = Vec::new();
        let receive = async {
            while received.len() < 3 {
                received.push(events.recv().await.unwrap());
            }
        };
        tokio::select! {
            () = server.follow(move |event| drop(sender.send(event.at))) => {}
            () = receive => {}
        }
        assert_eq!(received, ["1", "2", "3"]);
    }
}
