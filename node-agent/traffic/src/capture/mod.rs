//! `/skep/capture/NAMESPACE/POD`: the packets of a pod as a stream of pcapng. Nothing is copied while nobody asks.

mod file;

use anyhow::Context as _;
use bytes::Bytes;
use file::File;
use hyper::StatusCode;
use jiff::Timestamp;
use parking_lot::Mutex;
use skep_abi::capture::DroppedPacket;
use skep_agent_common::plain_http::{self, Answer};
use skep_agent_common::tasks;
use skep_dataplane::{Dataplane, Tap};
use skep_reports::CaptureQuery;
use std::io::ErrorKind;
use std::os::fd::AsFd as _;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::sync::{broadcast, mpsc};
use tokio::time::{Instant, sleep, timeout_at};

/// Maximum numbers of captures of one namespace, and of the node.
const MAX_CAPTURES: (usize, usize) = (2, 8);
/// Number of dropped packets that may wait for a capture: as many as the programs' buffer has.
const DROPPED: usize = 256;
/// Packets are sent when they have this size or number, or no other one waits.
const BATCH: (usize, usize) = (64 << 10, 256);
/// The time after which a dropped packet has arrived from the programs.
const GRACE: Duration = Duration::from_millis(500);
/// How long a capture that has ended waits for a client that does not read.
const PATIENCE: Duration = Duration::from_secs(10);
/// Interval at which a capture looks whether its pod still exists.
const CHECK: Duration = Duration::from_secs(2);

/// A dropped packet with its time since 1970.
type Dropped = Arc<(Duration, DroppedPacket)>;

/// Passes the dropped packets to all captures; clones refer to the same ones.
#[derive(Clone)]
pub(crate) struct DroppedPackets(broadcast::Sender<Dropped>);

impl Default for DroppedPackets {
    fn default() -> Self {
        Self(broadcast::Sender::new(DROPPED))
    }
}

fn since_1970(time: Timestamp) -> Duration {
    time.as_duration().unsigned_abs()
}

impl DroppedPackets {
    #[allow(clippy::large_types_passed_by_value)] // it moves to the heap
    pub(crate) fn send(&self, at: Timestamp, packet: DroppedPacket) {
        // Fails if the last capture has just ended.
        let _ = self.0.send(Arc::new((since_1970(at), packet)));
    }
}

/// Namespace and name of a pod.
type Pod = (String, String);

/// The captures of a node; clones refer to the same ones.
#[derive(Clone)]
pub struct Captures {
    dataplane: Arc<Dataplane>,
    dropped: DroppedPackets,
    running: Arc<Mutex<Vec<Weak<Pod>>>>,
}

impl Captures {
    pub(crate) fn new(dataplane: Arc<Dataplane>, dropped: DroppedPackets) -> Self {
        Captures { dataplane, dropped, running: Arc::default() }
    }

    /// Counts a capture until the result is dropped.
    fn admit(&self, pod: Pod) -> Result<Arc<Pod>, String> {
        let mut running = self.running.lock();
        running.retain(|one| one.strong_count() > 0);
        let others =
            Vec::from_iter(running.iter().filter_map(Weak::upgrade).filter(|other| other.0 == pod.0));
        let (of_namespace, of_node) = MAX_CAPTURES;
        if others.iter().any(|other| **other == pod) {
            return Err("another capture of this pod is running; end it first".to_owned());
        }
        if others.len() >= of_namespace || running.len() >= of_node {
            return Err(format!(
                "a node runs at most {of_node} captures, and {of_namespace} for a namespace; end another one first"
            ));
        }
        let pod = Arc::new(pod);
        running.push(Arc::downgrade(&pod));
        Ok(pod)
    }

    /// The response for a pod and these query parameters.
    pub async fn answer(&self, namespace: &str, name: &str, query: &str) -> Answer {
        let refusal = |status, why: &dyn std::fmt::Display| plain_http::text(status, &format!("{why}\n"));
        let query = match CaptureQuery::parse(query) {
            Ok(query) => query,
            Err(invalid) => return refusal(StatusCode::BAD_REQUEST, &invalid),
        };
        let pod = match self.admit((namespace.to_owned(), name.to_owned())) {
            Ok(pod) => pod,
            Err(why) => return refusal(StatusCode::CONFLICT, &why),
        };
        let (dataplane, dropped) = (self.dataplane.clone(), self.dropped.0.subscribe());
        let open = move || {
            let limit = Duration::from_secs(query.seconds.into());
            let Some(tap) = dataplane.capture(&pod.0, &pod.1, limit)? else { return Ok(None) };
            let file = File::new(&format!("{}/{}", pod.0, pod.1), query)?;
            anyhow::Ok(Some(Capture {
                tap,
                file,
                dropped,
                lagged: 0,
                end: Instant::now() + limit,
                dataplane,
                pod,
            }))
        };
        match tokio::task::spawn_blocking(open).await.map_err(anyhow::Error::from).flatten() {
            Ok(Some(capture)) => {
                tracing::info!(namespace, pod = name, "capturing packets");
                let (parts, mut received) = mpsc::channel(2);
                tokio::spawn(async move {
                    // The file lacks its end, which the client reports.
                    capture
                        .run(&parts)
                        .await
                        .unwrap_or_else(|error| tracing::debug!("a capture has ended: {error:#}"));
                });
                plain_http::stream(
                    "application/x-pcapng",
                    futures::stream::poll_fn(move |cx| received.poll_recv(cx)),
                )
            }
            Ok(None) => refusal(
                StatusCode::CONFLICT,
                &"the pod has no interface of Skep on this node; it may not run yet",
            ),
            Err(error) => refusal(StatusCode::INTERNAL_SERVER_ERROR, &format!("{error:#}")),
        }
    }
}

/// A capture while it runs.
struct Capture {
    tap: Tap,
    file: File,
    dropped: broadcast::Receiver<Dropped>,
    /// The dropped packets that it has missed there, which may be those of other captures.
    lagged: u64,
    end: Instant,
    dataplane: Arc<Dataplane>,
    /// Last, so that the next capture of the pod begins after `tap` has ended.
    pod: Arc<Pod>,
}

impl Capture {
    fn add_dropped(&mut self, dropped: &Dropped) -> anyhow::Result<()> {
        let (at, packet) = &**dropped;
        if self.tap.has_interface(packet.ifindex) {
            self.file.add_dropped(*at, packet)?;
        }
        Ok(())
    }

    /// Reads a batch of packets. Returns whether no other one waits.
    fn read(&mut self, buffer: &mut [u8]) -> anyhow::Result<bool> {
        for _ in 0..BATCH.1 {
            match self.tap.read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(true),
                packet => self.file.add(&packet?, buffer)?,
            }
            if self.file.waiting() >= BATCH.0 {
                break;
            }
        }
        Ok(false)
    }

    fn missed(&mut self) -> anyhow::Result<[u64; 2]> {
        let [packets, dropped] = self.tap.missed().context("cannot count missed packets")?;
        Ok([packets, dropped + self.lagged])
    }

    async fn pod_exists(&self) -> anyhow::Result<bool> {
        let dataplane = self.dataplane.clone();
        let attached = tokio::task::spawn_blocking(move || dataplane.list_attached()).await??;
        Ok(attached.iter().any(|one| self.tap.has_interface(one.pod.ifindex)))
    }

    /// Sends the file until it reaches a limit, or the client leaves.
    async fn run(mut self, parts: &mpsc::Sender<Bytes>) -> anyhow::Result<()> {
        let readable = tasks::readable(self.tap.as_fd().try_clone_to_owned()?)?;
        let mut buffer = vec![0; CaptureQuery::MAX_SNAP_LENGTH as usize];
        let mut checks = tokio::time::interval(CHECK);
        let reason = loop {
            if self.file.is_full() {
                break "the capture has reached its size";
            }
            if self.file.waiting() > 0 {
                // A client that does not read must not keep the capture.
                let Ok(room) = timeout_at(self.end, parts.reserve()).await else {
                    break "the capture has reached its time";
                };
                room?.send(self.file.take().into());
            }
            tokio::select! {
                () = parts.closed() => return Ok(()),
                () = tokio::time::sleep_until(self.end) => break "the capture has reached its time",
                _ = checks.tick() => {
                    if !self.pod_exists().await? {
                        break "the pod has ended";
                    }
                    // A client that leaves early knows them, too.
                    let missed = self.missed()?;
                    if missed != [0; 2] {
                        self.file.add_statistics(since_1970(Timestamp::now()), missed, None)?;
                    }
                }
                dropped = self.dropped.recv() => match dropped {
                    Ok(dropped) => self.add_dropped(&dropped)?,
                    Err(RecvError::Lagged(missed)) => self.lagged += missed,
                    Err(RecvError::Closed) => break "the agent has stopped",
                },
                ready = readable.readable() => {
                    if self.read(&mut buffer)? {
                        ready?.clear_ready();
                    }
                    // A flood that the filter hides must leave the thread to others.
                    tokio::task::yield_now().await;
                }
            }
        };
        drop(readable);
        let (ended, [unread, _]) = (since_1970(Timestamp::now()), self.missed()?);
        sleep(GRACE).await;
        loop {
            match self.dropped.try_recv() {
                Ok(dropped) if dropped.0 <= ended => self.add_dropped(&dropped)?,
                Err(TryRecvError::Lagged(missed)) => self.lagged += missed,
                _ => break,
            }
        }
        // The socket's buffer limits how many there are.
        while !self.file.is_full()
            && let Some(packet) = self.tap.read(&mut buffer).ok().filter(|packet| packet.at <= ended)
        {
            self.file.add(&packet, &buffer)?;
        }
        let [_, dropped] = self.missed()?;
        let Capture { tap, mut file, pod, .. } = self;
        drop((tap, pod));
        file.add_statistics(ended, [unread, dropped], Some(reason))?;
        Ok(timeout_at(Instant::now() + PATIENCE, parts.send(file.take().into())).await??)
    }
}
