//! Reports the revision of this node's Service maps to its API server, and asks servers for the reports of the other nodes.

use super::Applied;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hyper::Method;
use skep_client::HttpClient;
use skep_client::compact::applied_path;
use skep_client::net::collect;
use skep_object::Status;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::watch;

/// So many nodes are asked directly rather than through further servers.
pub(super) const FEW: usize = 16;
/// Time limit of a report, including the wait for the Service maps. The server asks again if it still needs one.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of an answer in bytes.
const MAX_ANSWER: usize = 16 << 20;

/// Answers each revision that the API server has `asked` for, once the node has `applied` it.
pub(crate) async fn report(client: HttpClient, mut asked: watch::Receiver<u64>, applied: Applied) {
    loop {
        let revision = *asked.borrow_and_update();
        let send = async {
            let path = applied_path(applied.reached(revision).await);
            client.send(Method::POST, &path, "", Bytes::new()).await
        };
        if revision > 0
            && let Ok(Err(status)) = tokio::time::timeout(REPORT_TIMEOUT, send).await
        {
            tracing::debug!(%status, "cannot report the state of the Service maps");
        }
        if asked.changed().await.is_err() {
            return;
        }
    }
}

/// Waits until the nodes that report to these servers have reached a revision. Returns the Ready nodes that none of the servers vouches
/// for; `None` if no server answers.
pub(super) async fn unconfirmed(servers: Vec<HttpClient>, revision: u64) -> Option<BTreeSet<String>> {
    let mut answers: FuturesUnordered<_> = servers.into_iter().map(|server| ask(server, revision)).collect();
    let mut left: Option<BTreeSet<String>> = None;
    while left.as_ref().is_none_or(|left| left.len() > FEW)
        && let Some(answer) = answers.next().await
    {
        match (answer, &mut left) {
            (Ok(names), Some(left)) => left.retain(|name| names.contains(name)),
            (Ok(names), None) => left = Some(names),
            (Err(status), _) => tracing::debug!(%status, "cannot ask an API server for the reports of nodes"),
        }
    }
    left
}

async fn ask(server: HttpClient, revision: u64) -> Result<BTreeSet<String>, Status> {
    let response = server.send(Method::GET, &applied_path(revision), "", Bytes::new()).await?;
    serde_json::from_slice(&collect(response, MAX_ANSWER).await?).map_err(Status::internal)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_client::{Config, Credentials};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::sync::mpsc;

    /// A server that sends this body, or never answers; with the first lines of its requests.
    async fn server(body: Option<String>) -> (HttpClient, mpsc::UnboundedReceiver<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let authority = rcgen::CertificateParams::default().self_signed(&rcgen::KeyPair::generate().unwrap());
        let url = format!("http://{}", listener.local_addr().unwrap());
        let config = Config::new(url, authority.unwrap().pem(), Credentials::Anonymous);
        let (log, requests) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 1024];
                let length = stream.read(&mut request).await.unwrap_or(0);
                let _ = log.send(String::from_utf8_lossy(&request[..length]).lines().take(1).collect());
                let Some(body) = &body else { return std::future::pending().await };
                let response = format!("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{body}");
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        (HttpClient::new(&config, "test").unwrap(), requests)
    }

    #[tokio::test]
    async fn only_nodes_that_no_server_vouches_for_are_left() {
        let names =
            |numbers: std::ops::Range<usize>| numbers.map(|at| at.to_string()).collect::<BTreeSet<_>>();
        let lacking = async |numbers| server(serde_json::to_string(&names(numbers)).ok()).await.0;
        let (silent, broken) = (server(None).await.0, server(Some("?".to_owned())).await.0);
        let servers = vec![silent, broken.clone(), lacking(0..40).await, lacking(38..80).await];
        assert_eq!(unconfirmed(servers, 5).await, Some(names(38..40)));
        assert_eq!(unconfirmed(vec![broken.clone(), lacking(0..40).await], 5).await, Some(names(0..40)));
        assert_eq!(unconfirmed(vec![broken], 5).await, None);
    }

    #[tokio::test]
    async fn a_revision_is_reported_when_it_was_asked_for_and_is_applied() {
        let (client, mut requests) = server(Some(String::new())).await;
        let (asked, applied) = (watch::Sender::new(0), watch::Sender::new(3));
        let node = Applied { maps: applied.subscribe(), gateways: std::sync::Arc::new(Vec::new) };
        tokio::spawn(report(client, asked.subscribe(), node));
        for (ask, apply) in [(5, 7), (9, 9)] {
            tokio::task::yield_now().await;
            asked.send_replace(ask);
            tokio::task::yield_now().await;
            applied.send_replace(apply);
            assert_eq!(
                requests.recv().await.unwrap(),
                format!("POST /skep/endpoints?revision={apply} HTTP/1.1")
            );
        }
    }
}
