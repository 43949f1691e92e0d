//! One task for each peer, which connects, carries the bytes of a [`Session`], and connects again.

use crate::connect::connect;
use crate::failure::Failure;
use crate::model::{NextHops, Peer, Routes};
use crate::session::{Established, Restart, Session};
use futures::future::BoxFuture;
use skep_base::Backoff;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, sleep_until, timeout};

/// Delays between attempts to connect.
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));
/// How long a NOTIFICATION may take to reach the peer.
const CLOSE_TIME: Duration = Duration::from_secs(1);
/// For how long after an error a router may turn connections away; BIRD does for up to five minutes.
const PENALTY: Duration = Duration::from_secs(300);

/// A peer with all routes that it gets.
#[derive(Clone, PartialEq, Eq)]
pub struct Announcement {
    /// The peer.
    pub peer: Peer,
    /// Its routes.
    pub routes: Arc<Routes>,
}

/// The state of the session with a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// The first attempt with these settings has not ended.
    Connecting,
    /// The routes are announced.
    Established(Established),
    /// The last attempt has failed, and more follow.
    Failed(Failure),
}

/// The sessions of a node. Dropping it closes the connections like the end of the process: peers with graceful restart keep the routes.
pub struct Speaker {
    node: NextHops,
    is_forwarding_kept: bool,
    tasks: BTreeMap<SocketAddr, Handle>,
    changed: Arc<Notify>,
}

/// The speaker's ends of the channels of a [`Task`].
struct Handle {
    wanted: watch::Sender<Option<Announcement>>,
    state: watch::Receiver<State>,
}

impl Speaker {
    /// A speaker without peers. `is_forwarding_kept` says whether the routes of an earlier process still work.
    pub fn new(node: NextHops, is_forwarding_kept: bool) -> Self {
        Self { node, is_forwarding_kept, tasks: BTreeMap::new(), changed: Arc::default() }
    }

    /// Replaces all peers and routes; needs a tokio runtime. The routes must be complete, since a peer removes all others. A peer that is
    /// left out loses its routes at once; one with changed settings gets a new session by graceful restart.
    pub fn announce(&mut self, all: Vec<Announcement>) {
        let mut former = std::mem::take(&mut self.tasks);
        for announcement in all {
            let address = announcement.peer.address;
            let handle = former.remove(&address).unwrap_or_else(|| self.spawn(&announcement));
            if handle.wanted.borrow().as_ref() != Some(&announcement) {
                handle.wanted.send_replace(Some(announcement));
            }
            self.tasks.insert(address, handle);
        }
        for handle in former.into_values() {
            handle.wanted.send_replace(None);
        }
    }

    fn spawn(&self, announcement: &Announcement) -> Handle {
        let (wanted, followed) = watch::channel(Some(announcement.clone()));
        let (published, state) = watch::channel(State::Connecting);
        let task = Task {
            address: announcement.peer.address,
            node: self.node,
            restart: Restart { is_first: true, is_forwarding_kept: self.is_forwarding_kept },
            wanted: followed,
            state: published,
            changed: self.changed.clone(),
            last_error: None,
        };
        tokio::spawn(task.run());
        Handle { wanted, state }
    }

    /// The state of the session with the peer at this address.
    pub fn state(&self, peer: SocketAddr) -> Option<State> {
        self.tasks.get(&peer).map(|handle| handle.state.borrow().clone())
    }

    /// Waits until a state may have changed.
    pub fn changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.changed.notified())
    }

    /// Ends all sessions so that the peers withdraw the routes at once; takes at most about a second.
    pub fn withdraw(self) -> BoxFuture<'static, ()> {
        for handle in self.tasks.values() {
            handle.wanted.send_replace(None);
        }
        Box::pin(async move {
            for handle in self.tasks.values() {
                handle.wanted.closed().await;
            }
        })
    }
}

/// Why an attempt has ended.
enum End {
    Failed(Failure),
    /// The peer has other settings now.
    Changed,
    /// The peer was removed.
    Removed,
    /// The speaker was dropped.
    Dropped,
}

struct Task {
    address: SocketAddr,
    node: NextHops,
    restart: Restart,
    /// `None` once the peer is removed.
    wanted: watch::Receiver<Option<Announcement>>,
    state: watch::Sender<State>,
    changed: Arc<Notify>,
    /// When the last attempt failed for another reason than being turned away.
    last_error: Option<Instant>,
}

impl Task {
    async fn run(mut self) {
        let mut delays = RETRY.delays();
        loop {
            let Some(Announcement { peer, .. }) = self.wanted.borrow_and_update().clone() else { return };
            let began = Instant::now();
            let Err(mut end) = self.attempt(&peer).await;
            if let End::Failed(failure) = end {
                if matches!(*self.state.borrow(), State::Established(_)) && began.elapsed() > RETRY.longest {
                    delays.reset();
                }
                self.fail(failure);
                tokio::select! {
                    () = sleep(delays.failed()) => continue,
                    reason = self.interruption(&peer) => end = reason,
                }
            }
            if !matches!(end, End::Changed) {
                return;
            }
            (delays, self.last_error) = (RETRY.delays(), None);
            self.publish(State::Connecting);
        }
    }

    /// Waits for new routes of `peer`.
    async fn new_routes(&mut self, peer: &Peer) -> Result<Arc<Routes>, End> {
        self.wanted.changed().await.map_err(|_| End::Dropped)?;
        self.routes(peer)
    }

    fn routes(&mut self, peer: &Peer) -> Result<Arc<Routes>, End> {
        match &*self.wanted.borrow_and_update() {
            Some(wanted) if wanted.peer == *peer => Ok(wanted.routes.clone()),
            Some(_) => Err(End::Changed),
            None => Err(End::Removed),
        }
    }

    /// Waits until `peer` is not wanted any more.
    async fn interruption(&mut self, peer: &Peer) -> End {
        loop {
            if let Err(end) = self.new_routes(peer).await {
                return end;
            }
        }
    }

    async fn attempt(&mut self, peer: &Peer) -> Result<Infallible, End> {
        let mut stream = tokio::select! {
            connected = connect(peer) => connected.map_err(End::Failed)?,
            end = self.interruption(peer) => return Err(end),
        };
        let source = stream.local_addr().map_err(|error| End::Failed(Failure::Lost(error.to_string())))?.ip();
        let mut session = Session::new(peer.clone(), self.node, source, self.restart, Instant::now());
        session.set_routes(self.routes(peer)?);
        let Err(end) = self.converse(peer, &mut stream, &mut session).await;
        match &end {
            End::Removed => {
                tracing::info!(peer = %self.address, "withdrawing all BGP routes");
                session.cease();
            }
            End::Failed(failure) if failure.notification().is_some() => {}
            End::Failed(Failure::Lost(_)) if !session.is_answered() => {
                return Err(End::Failed(Failure::Rejected(source)));
            }
            _ => return Err(end),
        }
        let _ = timeout(CLOSE_TIME, close(&mut stream, session.output())).await;
        Err(end)
    }

    async fn converse(
        &mut self,
        peer: &Peer,
        stream: &mut TcpStream,
        session: &mut Session,
    ) -> Result<Infallible, End> {
        let lost = |error: io::Error| End::Failed(Failure::Lost(error.to_string()));
        let (mut reader, mut writer) = stream.split();
        let mut buffer = vec![0; 16 << 10];
        loop {
            let next = session.advance(Instant::now()).map_err(End::Failed)?;
            if let Some(established) = session.established() {
                self.restart = Restart { is_first: false, is_forwarding_kept: true };
                self.publish(State::Established(established.clone()));
            }
            tokio::select! {
                routes = self.new_routes(peer) => session.set_routes(routes?),
                read = reader.read(&mut buffer) => match read.map_err(lost)? {
                    0 => return Err(lost(io::Error::other("closed by the router"))),
                    bytes => session.receive(&buffer[..bytes], Instant::now()).map_err(End::Failed)?,
                },
                sent = writer.write(session.output()), if !session.output().is_empty() => {
                    session.sent(sent.map_err(lost)?, Instant::now());
                }
                () = sleep_until(next.into()) => {}
            }
        }
    }

    /// Publishes a failure, unless it would hide its own cause.
    fn fail(&mut self, failure: Failure) {
        let is_turned_away = matches!(failure, Failure::Refused | Failure::Rejected(_));
        if is_turned_away && self.last_error.is_some_and(|at| at.elapsed() < PENALTY) {
            return;
        }
        let is_error = failure.notification().is_some()
            || matches!(failure, Failure::WrongLocalAs(_) | Failure::Notified(_));
        self.last_error = is_error.then(Instant::now);
        self.publish(State::Failed(failure));
    }

    fn publish(&self, state: State) {
        if *self.state.borrow() == state {
            return;
        }
        match (self.state.send_replace(state.clone()), state) {
            (_, State::Failed(failure)) => tracing::warn!(peer = %self.address, "no BGP session: {failure}"),
            (State::Established(_), _) | (_, State::Connecting) => {}
            (_, State::Established(_)) => tracing::info!(peer = %self.address, "BGP session established"),
        }
        self.changed.notify_one();
    }
}

/// Sends the last bytes, and waits until the peer closes: closing with unread input would reset the connection and may discard them.
async fn close(stream: &mut TcpStream, last: &[u8]) -> io::Result<()> {
    stream.write_all(last).await?;
    stream.shutdown().await?;
    tokio::io::copy(stream, &mut tokio::io::sink()).await.map(drop)
}
