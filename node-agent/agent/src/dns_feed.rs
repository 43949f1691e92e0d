//! Passes Services and EndpointSlices on to the node's DNS server, which then needs no watch of them on the API server.
//!
//! Each kind is the endless body of a request, in the lines of a compact watch. The DNS server returns to the API server when the body
//! ends or stalls, so the agent sends only while its own watch works.

use crate::services::Informers;
use crate::{dns_http, tasks};
use anyhow::Context as _;
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, StreamBody};
use hyper::Method;
use hyper::body::Frame;
use skep_base::Backoff;
use skep_client::Informer;
use skep_client::compact::{Line, Mirror, write_change};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Delay after a refusal: the DNS server may be down, older, or ahead of the agent.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));
/// Maximum time between two lines, by which the DNS server knows that the agent works.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// How long the DNS server may leave lines unread, while changes pile up.
const STALLED: Duration = Duration::from_secs(10);
/// Size from which lines are sent before the end of their batch, in bytes.
const CHUNK: usize = 64 << 10;

/// Feeds the DNS server with this HTTP address from now on.
pub(crate) fn spawn(at: SocketAddr, informers: &Informers) {
    for mirror in [&informers.service_mirror, &informers.slice_mirror] {
        tasks::spawn(keep_feeding(at, mirror.clone(), informers.services.clone()));
    }
}

async fn keep_feeding(at: SocketAddr, mirror: Mirror, services: Informer) {
    let (mut is_compact, mut delays) = (mirror.is_compact(), RETRY.delays());
    while is_compact.wait_for(|is_compact| *is_compact).await.is_ok() {
        let began = Instant::now();
        tokio::select! {
            Err(error) = feed(at, &mirror, &services) => {
                tracing::debug!(error = format!("{error:#}"), "the DNS server takes no objects from the agent");
            }
            _ = is_compact.changed() => {}
        }
        if began.elapsed() > RETRY.longest {
            delays.reset();
        }
        tokio::time::sleep(delays.failed()).await;
    }
}

/// Sends one request; it ends only with an error.
async fn feed(at: SocketAddr, mirror: &Mirror, services: &Informer) -> anyhow::Result<()> {
    // The DNS server at this address may belong to another cluster on the same machine.
    let api = services.get("default", "kubernetes").context("the Service of the API servers is not known")?;
    let (resource, revision) = (mirror.kind().collection().resource, mirror.informer().reached());
    let path = format!("/objects/{resource}/{}/{revision}", api.meta().uid);
    let (sender, mut lines) = mpsc::channel(1);
    let frames = futures::stream::poll_fn(move |cx| {
        lines.poll_recv(cx).map(|lines| lines.map(|lines| Ok(Frame::data(lines))))
    });
    tokio::select! {
        answer = dns_http::send_body(at, Method::POST, &path, StreamBody::new(frames).boxed_unsync()) => {
            drop(answer?);
            anyhow::bail!("the DNS server has ended the request")
        }
        result = write(mirror, sender) => result,
    }
}

/// Writes all objects, and then their changes, until the reader fails.
async fn write(mirror: &Mirror, out: mpsc::Sender<Bytes>) -> anyhow::Result<()> {
    let (mut reached, mut changes) = (mirror.reached(), mirror.informer().subscribe());
    let mut lines = BytesMut::new();
    Line::List.write(&mut lines);
    loop {
        // Before the changes are read, so that none up to this revision is missing.
        let revision = *reached.borrow_and_update();
        while let Ok(change) = changes.try_recv() {
            let Some(latest) = change.latest() else { continue };
            let [old, new] = [&change.old, &change.new].map(|one| one.as_ref().map(|one| &one.body()[..]));
            write_change(latest, old, new, &mut lines);
            if lines.len() >= CHUNK {
                out.send_timeout(lines.split().freeze(), STALLED).await?;
            }
        }
        Line::Reached(revision).write(&mut lines);
        out.send_timeout(lines.split().freeze(), STALLED).await?;
        let _ = timeout(HEARTBEAT, reached.changed()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::StreamExt as _;
    use skep_client::compact::Kind;

    #[tokio::test]
    async fn lines_arrive_while_the_request_goes_on_and_a_refusal_ends_it() {
        let own = Mirror::new(Kind::Services);
        let api = r#"+ 1 {"metadata":{"name":"kubernetes","namespace":"default","uid":"u"}}"#;
        let mut reader = own.reader();
        ["*", api, "= 5"].iter().for_each(|line| _ = reader.read(line.as_bytes()).unwrap());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let own = &own;
        let service =
            hyper::service::service_fn(|request: hyper::Request<hyper::body::Incoming>| async move {
                assert_eq!(request.uri().path(), "/objects/services/u/5");
                let mut lines = skep_client::net::lines(request.into_body());
                for expected in ["*", api, "= 5"] {
                    assert_eq!(lines.next().await.unwrap().unwrap(), expected.as_bytes());
                }
                own.reader().read(b"= 6").unwrap();
                while lines.next().await.unwrap().unwrap() != b"= 6"[..] {}
                hyper::Response::builder().status(409).body(http_body_util::Empty::<Bytes>::new())
            });
        let server = async {
            let stream = hyper_util::rt::TokioIo::new(listener.accept().await.unwrap().0);
            let _ = hyper::server::conn::http1::Builder::new().serve_connection(stream, service).await;
            std::future::pending().await
        };
        tokio::select! {
            result = feed(listener.local_addr().unwrap(), own, own.informer()) => assert!(result.is_err()),
            () = server => {}
        }
        assert_eq!(own.informer().reached(), 6);
    }

    #[tokio::test(start_paused = true)]
    async fn the_reader_gets_the_same_objects_and_is_given_up_when_it_stalls() {
        let (own, other) = (Mirror::new(Kind::Slices), Mirror::new(Kind::Slices));
        let slice = |name: &str, revision: u64| {
            format!(
                r#"+ {revision} {{"metadata":{{"name":"{name}","namespace":"d"}},"endpoints":[{{"n":{revision}}}]}}"#
            )
        };
        let apply = |lines: &[&str]| {
            let mut reader = own.reader();
            lines.iter().for_each(|line| _ = reader.read(line.as_bytes()).unwrap());
        };
        let objects = |mirror: &Mirror| {
            let all: Vec<Bytes> = mirror.informer().list().iter().map(|one| one.to_json()).collect();
            (all, mirror.informer().reached())
        };
        apply(&["*", &slice("a", 1), &slice("b", 2), "= 2"]);
        let (sender, mut frames) = mpsc::channel(1);
        let check = async {
            let mut reader = other.reader();
            for batch in [&[][..], &[&*slice("a", 4), &slice("c", 3), "- d/b", "= 5"], &["= 9"], &[]] {
                apply(batch);
                let frame: Bytes = frames.recv().await.unwrap();
                for line in frame.trim_ascii_end().split(|byte| *byte == b'\n') {
                    reader.read(line).unwrap();
                }
                assert_eq!(objects(&other), objects(&own));
            }
        };
        let (written, ()) = tokio::join!(write(&own, sender), check);
        assert!(written.is_err() && other.informer().count() == 2);
    }
}
