//! The state of the gateway: what all threads share, and what each worker has for itself.

use crate::access_log::{self, Line};
use crate::endpoints::Endpoints;
use crate::exclusion::Query;
use crate::limits::{Admission, Buckets};
use crate::metrics::{Metrics, Tally};
use crate::random::Random;
use crate::request_id::RequestIds;
use crate::resolver::Resolver;
use crate::routing::Routing;
use crate::secrets::Secrets;
use crate::upstream::Pools;
use crate::waiting::Waiting;
use std::cell::{Cell, Ref, RefCell};
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::SyncSender;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How a gateway runs.
pub(crate) struct Options {
    /// The address to listen on. That for all of IPv6 includes IPv4, and stands for IPv4 alone on a machine without IPv6.
    pub(crate) address: IpAddr,
    /// The addresses of the node, whose agent may ask about all routes.
    pub(crate) node_addresses: Vec<IpAddr>,
    pub(crate) threads: usize,
    pub(crate) max_connections: u32,
    /// The disk space for bodies that are collected, in MiB.
    pub(crate) max_body_mib: u32,
    /// How long a client may be idle or stalled. The other time limits for clients are fractions of it.
    pub(crate) client_timeout: Duration,
    /// Whether a name of a server may have a loopback or link-local address; for tests.
    pub(crate) allows_local_servers: bool,
    pub(crate) is_excluded: Query,
}

pub(crate) struct Shared {
    pub(crate) options: Options,
    pub(crate) routing: watch::Sender<Arc<Routing>>,
    pub(crate) endpoints: Endpoints,
    pub(crate) secrets: Secrets,
    pub(crate) buckets: Buckets,
    pub(crate) admission: Arc<Admission>,
    /// The requests of HTTP/2 that are in progress.
    pub(crate) streams: Arc<Admission>,
    /// The blocks of collected bodies.
    pub(crate) disk: Arc<Admission>,
    pub(crate) metrics: Metrics,
    pub(crate) started: Instant,
    /// Whether the first table is served.
    pub(crate) is_ready: AtomicBool,
    /// Whether the gateway is about to exit.
    pub(crate) is_draining: AtomicBool,
}

impl Shared {
    pub(crate) fn new(options: Options) -> anyhow::Result<Self> {
        Ok(Shared {
            routing: watch::Sender::default(),
            endpoints: Endpoints::new(options.is_excluded.clone()),
            secrets: Secrets::new()?,
            buckets: Buckets::default(),
            admission: Admission::new(options.max_connections),
            streams: Admission::new(options.max_connections),
            disk: Admission::new(options.max_body_mib),
            metrics: Metrics::default(),
            started: Instant::now(),
            is_ready: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
            options,
        })
    }
}

/// A thread with a runtime of its own. A connection stays on one worker, with its requests and their connections to backends.
pub(crate) struct Worker {
    pub(crate) shared: Arc<Shared>,
    pub(crate) pools: Pools,
    pub(crate) waiting: Waiting,
    pub(crate) tally: Arc<Tally>,
    pub(crate) random: Random,
    pub(crate) request_ids: RefCell<RequestIds>,
    /// Copies of requests that are in progress.
    pub(crate) mirrors: Cell<u32>,
    pub(crate) resolver: Resolver,
    routing: RefCell<(watch::Receiver<Arc<Routing>>, Arc<Routing>)>,
    log: Option<SyncSender<Vec<u8>>>,
    /// Lines that are not handed over yet.
    batch: RefCell<Vec<u8>>,
    /// A second since 1970, and its header `Date`.
    date: RefCell<(i64, String)>,
}

impl Worker {
    pub(crate) fn new(shared: Arc<Shared>, log: Option<SyncSender<Vec<u8>>>) -> Self {
        let mut changes = shared.routing.subscribe();
        changes.mark_changed();
        Worker {
            tally: shared.metrics.new_tally(),
            resolver: Resolver::new(shared.options.allows_local_servers),
            shared,
            pools: Pools::default(),
            waiting: Waiting::default(),
            random: Random::seeded(RandomState::new().hash_one(())),
            request_ids: RefCell::default(),
            mirrors: Cell::new(0),
            routing: RefCell::new((changes, Arc::default())),
            log,
            batch: RefCell::default(),
            date: RefCell::default(),
        }
    }

    /// The current table, at the cost of reading one number. Not to be held across an `await`.
    pub(crate) fn routing(&self) -> Ref<'_, Routing> {
        if let Ok(mut own) = self.routing.try_borrow_mut()
            && own.0.has_changed().unwrap_or(false)
        {
            let current = own.0.borrow_and_update().clone();
            own.1 = current;
        }
        Ref::map(self.routing.borrow(), |(_, routing)| &**routing)
    }

    /// Appends the line of the header `Date`.
    pub(crate) fn write_date(&self, out: &mut Vec<u8>) {
        let (now, mut date) = (jiff::Timestamp::now(), self.date.borrow_mut());
        if date.0 != now.as_second() {
            *date = (now.as_second(), now.strftime("Date: %a, %d %b %Y %H:%M:%S GMT\r\n").to_string());
        }
        out.extend_from_slice(date.1.as_bytes());
    }

    pub(crate) fn is_logging(&self) -> bool {
        self.log.is_some()
    }

    /// Adds a line to the access log, if there is one.
    pub(crate) fn log(&self, write: impl FnOnce(&mut Line<'_>)) {
        if self.is_logging() {
            write(&mut Line::begin(&mut self.batch.borrow_mut()));
        }
        if self.batch.borrow().len() >= access_log::BATCH {
            self.flush_log();
        }
    }

    pub(crate) fn flush_log(&self) {
        let Some(sender) = &self.log else { return };
        let batch = self.batch.take();
        let lines = batch.iter().filter(|byte| **byte == b'\n').count();
        if lines > 0 && sender.try_send(batch).is_err() {
            self.shared.metrics.lost_lines.add([], lines as i64);
        }
    }

    /// The work of each second.
    pub(crate) fn sweep(&self) {
        // Releases an old table.
        drop(self.routing());
        // An endpoint that was not excluded at its last use is not asked about again.
        self.pools.sweep(self.shared.endpoints.exclusion(Duration::MAX));
        self.resolver.sweep();
        self.flush_log();
    }
}
