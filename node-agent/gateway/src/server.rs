//! The threads of the gateway and its listening sockets, which come and go with the table.

use crate::client::Client;
use crate::limits::Slot;
use crate::upstream::KEEPALIVE;
use crate::worker::{Options, Shared, Worker};
use crate::{access_log, connection};
use anyhow::Context as _;
use skep_routes::table::Table;
use socket2::{Domain, Socket, Type};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Handle, LocalOptions};
use tokio::sync::mpsc;

const BACKLOG: i32 = 4096;
/// The threads of one worker for passwords, files and DNS lookups, which may take seconds.
const MAX_BLOCKING: usize = 32;
/// After SIGTERM, nodes may send new connections for this long.
const STRAGGLERS: Duration = Duration::from_secs(2);

/// A new connection for a worker.
struct Arrival {
    socket: std::net::TcpStream,
    from: IpAddr,
    port: u16,
    slot: Slot,
}

/// The way to a worker.
struct Inbox {
    /// `None` ends the worker. Each connection has a slot, so their limit is that of the queue, too.
    sender: mpsc::UnboundedSender<Option<Arrival>>,
    connections: Arc<AtomicU32>,
}

pub(crate) struct Server {
    pub(crate) shared: Arc<Shared>,
    inboxes: Arc<[Inbox]>,
    /// The first worker, which accepts the connections of all.
    first: Handle,
    threads: Vec<JoinHandle<()>>,
    /// The tasks that accept, by port.
    listeners: BTreeMap<u16, tokio::task::JoinHandle<()>>,
}

/// A listening socket. Its connections inherit the options.
pub(crate) fn listen(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = match Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None) {
        Err(_) if address.is_ipv6() && address.ip().is_unspecified() => {
            return listen((Ipv4Addr::UNSPECIFIED, address.port()).into());
        }
        socket => socket?,
    };
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&KEEPALIVE)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

impl Server {
    /// Starts the workers, without any listener.
    pub(crate) fn start(
        options: Options,
        access_log: Option<Box<dyn io::Write + Send>>,
    ) -> anyhow::Result<Self> {
        let shared = Arc::new(Shared::new(options)?);
        let (log, writer) = access_log.map(access_log::start).transpose()?.unzip();
        let (mut inboxes, mut threads) = (Vec::new(), Vec::new());
        let (started, handles) = std::sync::mpsc::channel();
        for number in 0..shared.options.threads {
            let (sender, arrivals) = mpsc::unbounded_channel();
            let connections = Arc::new(AtomicU32::new(0));
            inboxes.push(Inbox { sender, connections: connections.clone() });
            let (shared, log, started) = (shared.clone(), log.clone(), started.clone());
            threads.push(std::thread::Builder::new().name(format!("worker-{number}")).spawn(move || {
                match Builder::new_current_thread()
                    .enable_all()
                    .max_blocking_threads(MAX_BLOCKING)
                    .build_local(LocalOptions::default())
                {
                    Ok(runtime) => {
                        let _ = started.send(Ok(runtime.handle().clone()));
                        let worker = Rc::new(Worker::new(shared, log));
                        runtime.block_on(work(&worker, arrivals, connections));
                        runtime.shutdown_background();
                        worker.flush_log();
                    }
                    Err(error) => _ = started.send(Err(error)),
                }
            })?);
        }
        let handles: Vec<Handle> = handles.iter().take(threads.len()).collect::<io::Result<_>>()?;
        let first = handles.into_iter().next().context("--threads must be at least 1")?;
        threads.extend(writer);
        Ok(Server { shared, inboxes: inboxes.into(), first, threads, listeners: BTreeMap::new() })
    }

    /// Serves a table. Requests in progress end with the old one.
    pub(crate) fn set_table(&mut self, table: Table) {
        let next = self.shared.routing.borrow().next(table);
        self.shared.routing.send_replace(Arc::new(next));
    }

    /// Opens and closes the listening sockets for the table.
    ///
    /// # Errors
    /// If a port cannot be opened; the others are.
    pub(crate) fn listen(&mut self) -> anyhow::Result<()> {
        let routing = self.shared.routing.borrow().clone();
        self.listeners
            .extract_if(.., |port, _| !routing.table.ports.contains_key(port))
            .for_each(|(_, task)| task.abort());
        let mut outcome = Ok(());
        for &port in routing.table.ports.keys() {
            if !self.listeners.contains_key(&port) {
                let address = SocketAddr::new(self.shared.options.address, port);
                let _inside = self.first.enter();
                match listen(address).and_then(TcpListener::from_std) {
                    Ok(listener) => {
                        let accept = accept(listener, port, self.shared.clone(), self.inboxes.clone());
                        self.listeners.insert(port, self.first.spawn(accept));
                    }
                    Err(error) => outcome = Err(error).with_context(|| format!("cannot listen on {address}")),
                }
            }
        }
        outcome
    }
}

/// Asks all clients to leave, and waits until they have, or for the `limit`. New connections are still served.
pub(crate) async fn drain(shared: &Shared, limit: Duration) {
    shared.is_draining.store(true, Relaxed);
    let left = async {
        tokio::time::sleep(STRAGGLERS).await;
        while shared.admission.open() > 0 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    if tokio::time::timeout(limit, left).await.is_err() {
        tracing::warn!(
            connections = shared.admission.open(),
            "closing the connections that have not ended in time"
        );
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.inboxes.iter().for_each(|inbox| _ = inbox.sender.send(None));
        self.threads.drain(..).for_each(|thread| _ = thread.join());
    }
}

/// Gives each connection to the worker that has the fewest.
async fn accept(listener: TcpListener, port: u16, shared: Arc<Shared>, inboxes: Arc<[Inbox]>) {
    loop {
        let (socket, from) = skep_base::accept(|| listener.accept()).await;
        let from = from.ip().to_canonical();
        let Some(slot) = shared.admission.admit(from) else {
            shared.metrics.dropped.add(["too_many"], 1);
            continue;
        };
        if let (Some(inbox), Ok(socket)) =
            (inboxes.iter().min_by_key(|inbox| inbox.connections.load(Relaxed)), socket.into_std())
        {
            inbox.connections.fetch_add(1, Relaxed);
            let _ = inbox.sender.send(Some(Arrival { socket, from, port, slot }));
        }
    }
}

async fn work(
    worker: &Rc<Worker>,
    mut arrivals: mpsc::UnboundedReceiver<Option<Arrival>>,
    connections: Arc<AtomicU32>,
) {
    let watcher = worker.clone();
    tokio::task::spawn_local(async move { watcher.waiting.watch(&watcher.shared.endpoints).await });
    let mut sweeps = tokio::time::interval(Duration::from_secs(1));
    sweeps.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let arrival = tokio::select! {
            arrival = arrivals.recv() => arrival.flatten(),
            _ = sweeps.tick() => {
                worker.sweep();
                continue;
            }
        };
        let Some(Arrival { socket, from, port, slot }) = arrival else { return };
        let (client, connections) = (Client::new(worker.clone(), from, port, slot), connections.clone());
        tokio::task::spawn_local(async move {
            if let (Some(client), Ok(socket)) = (client, TcpStream::from_std(socket)) {
                connection::serve(client, socket).await;
            }
            connections.fetch_sub(1, Relaxed);
        });
    }
}
