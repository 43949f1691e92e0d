//! What the requests of one connection share.

use crate::limits::Slot;
use crate::secrets::ClientChain;
use crate::wire::stream::Stream;
use crate::worker::Worker;
use bytes::Bytes;
use http::HeaderValue;
use skep_routes::table::{ClientValidation, Port, Table};
use std::cell::{Cell, OnceCell};
use std::future::poll_fn;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use tokio::time::{Instant, timeout};

/// So many requests may be cancelled in a row. Each response of a backend allows one more, and so does time.
const MAX_CANCELLED: i32 = 250;

/// Input that nobody needs is read with pauses of up to this fraction of the client's time limit,
const DISCARD_PAUSE: u32 = 15;
/// and for as long as so many pauses.
const DISCARD_PAUSES: u32 = 6;

/// The certificate of a client of Ingresses.
pub(crate) enum Certificate {
    NotAsked,
    Asked(Option<Box<ClientChain>>),
}

/// The client of a connection.
pub(crate) struct Client {
    pub(crate) worker: Rc<Worker>,
    /// That of the peer, or the one that the peer has named by the PROXY protocol.
    pub(crate) address: IpAddr,
    pub(crate) pod_port: u16,
    /// The port when the connection began, without its listeners.
    pub(crate) port: Port,
    /// The name of SNI.
    pub(crate) server_name: OnceCell<String>,
    pub(crate) certificate: Certificate,
    /// The client's address and the public port, as values of headers.
    pub(crate) texts: [HeaderValue; 2],
    /// Requests that wait for a backend, or have time limits of their own. Without any, it is the client's turn.
    pub(crate) busy: Cell<u32>,
    /// When a request last stopped being busy; `None` before the first one.
    pub(crate) progress: Cell<Option<Instant>>,
    /// After an upgrade: the connection to the backend, and what that has sent already.
    pub(crate) tunnel: Cell<Option<(Stream, Bytes)>>,
    credit: Cell<i32>,
    _slot: Slot,
}

fn without_listeners(port: &Port) -> Port {
    let (gateway, clients, proxies) = (port.gateway.clone(), port.clients.clone(), port.proxies.clone());
    let (class, number, is_tls) = (port.class.clone(), port.number, port.is_tls);
    Port { gateway, class, number, is_tls, clients, proxies, ..Port::default() }
}

impl Client {
    /// `None` if the table does not have the port any more.
    pub(crate) fn new(worker: Rc<Worker>, address: IpAddr, pod_port: u16, slot: Slot) -> Option<Self> {
        let port = without_listeners(worker.routing().table.ports.get(&pod_port)?);
        Some(Client {
            texts: [address.to_string().parse().ok()?, port.number.into()],
            worker,
            address,
            pod_port,
            port,
            server_name: OnceCell::new(),
            certificate: Certificate::NotAsked,
            busy: Cell::new(0),
            progress: Cell::new(None),
            tunnel: Cell::new(None),
            credit: Cell::new(MAX_CANCELLED),
            _slot: slot,
        })
    }

    pub(crate) fn set_address(&mut self, address: IpAddr) {
        if let Ok(text) = address.to_string().parse() {
            (self.address, self.texts[0]) = (address, text);
        }
    }

    /// Notes the name of SNI, which chooses the port among those that share one.
    pub(crate) fn set_server_name(&mut self, name: String) -> Option<Arc<Port>> {
        let port = self.worker.routing().table.serving(self.pod_port, &name)?.clone();
        (self.port, self.server_name) = (without_listeners(&port), name.into());
        Some(port).filter(|port| port.is_tls)
    }

    /// The port in a table, unless it has become that of another Gateway or class, or may not admit this client any more.
    pub(crate) fn port_in<'a>(&self, table: &'a Table) -> Option<&'a Arc<Port>> {
        let own = &self.port;
        let admits = |now: &ClientValidation| {
            let is_kept =
                |then: &ClientValidation| then.authorities.iter().all(|one| now.authorities.contains(one));
            now.is_optional || own.clients.as_ref().is_some_and(|then| !then.is_optional && is_kept(then))
        };
        let is_same = |port: &&Arc<Port>| {
            (&port.gateway, &port.class, port.number, port.is_tls)
                == (&own.gateway, &own.class, own.number, own.is_tls)
                && port.clients.as_ref().is_none_or(admits)
        };
        match self.server_name.get() {
            Some(name) => table.serving(self.pod_port, name).filter(is_same),
            None => table.ports.get(&self.pod_port).filter(is_same),
        }
    }

    pub(crate) fn is_stale(&self) -> bool {
        self.port_in(&self.worker.routing().table).is_none()
    }

    /// Whether the client should connect again for further requests.
    pub(crate) fn should_leave(&self) -> bool {
        self.worker.shared.is_draining.load(Relaxed) || self.is_stale()
    }

    /// Changes the number of requests that the client may still cancel.
    pub(crate) fn add_credit(&self, amount: i32) {
        self.credit.set(self.credit.get().saturating_add(amount).min(MAX_CANCELLED));
    }

    /// Whether the client has cancelled too many requests, each of which may have cost a backend more than the client.
    pub(crate) fn is_flooding(&self) -> bool {
        self.credit.get() < 0
    }

    /// Reads and drops pieces of input, and returns whether they have ended in time.
    pub(crate) async fn discard<E>(
        &self,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<Result<Option<Bytes>, E>>,
    ) -> bool {
        let pause = self.worker.shared.options.client_timeout / DISCARD_PAUSE;
        let end = Instant::now() + pause * DISCARD_PAUSES;
        while Instant::now() < end {
            match timeout(pause, poll_fn(&mut poll)).await {
                Ok(Ok(Some(_))) => {}
                outcome => return matches!(outcome, Ok(Ok(None))),
            }
        }
        false
    }

    /// Counts the connection as one that the gateway ends.
    pub(crate) fn drop_for(&self, reason: &'static str) {
        tracing::debug!(client = %self.address, reason, "closing a connection");
        self.worker.shared.metrics.dropped.add([reason], 1);
    }
}
