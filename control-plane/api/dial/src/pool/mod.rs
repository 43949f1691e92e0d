//! Connections that stay open for further requests to the same server. Each carries one request at a time, except those of HTTP/2.

mod sender;

use super::service::Endpoint;
use super::{Connection, DialError};
use http::{Request, Response};
use hyper::body::Incoming;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use sender::Sender;
use skep_registry::hooks::Body;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::{self, Handle};
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Maximum number of unused connections to one endpoint. The pool grows with the endpoints in use, such as the agents of all nodes.
const MAX_CONNECTIONS: usize = 256;
/// How long an unused connection stays open: less than the 90 seconds after which many servers close it, so that no request arrives
/// at that moment.
const MAX_IDLE: Duration = Duration::from_secs(60);
/// Interval between searches for unused connections.
const CLEANING: Duration = Duration::from_secs(15);

/// A server, and how its identity is verified. Only requests to equal ones share connections.
#[derive(Clone, Debug)]
pub struct Destination {
    /// Its address, and the pod that has it: another pod may get the same address.
    pub endpoint: Endpoint,
    /// The name that its certificate must have.
    pub name: ServerName<'static>,
    /// The authorities that this server trusts, and its own certificate.
    pub tls: Arc<ClientConfig>,
}

impl PartialEq for Destination {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.tls, &other.tls) && self.endpoint == other.endpoint && self.name == other.name
    }
}

/// A connection after its last request, whose response may not be complete yet.
struct IdleConnection {
    to: Destination,
    sender: Sender,
    /// The runtime that drives it, which may end while others go on.
    runtime: runtime::Id,
    since: Instant,
}

impl IdleConnection {
    /// Whether it is open, and not unused for long.
    fn is_alive(&self) -> bool {
        !self.sender.is_closed() && self.since.elapsed() < MAX_IDLE
    }
}

#[derive(Default)]
struct Connections {
    /// Of each endpoint, the one that was used last is at the end. No list is empty.
    idle: HashMap<Endpoint, Vec<IdleConnection>>,
    /// Closes unused connections while there are any.
    cleaner: Option<JoinHandle<()>>,
}

impl Connections {
    /// Changes the list of an endpoint, if it has one.
    fn change<T>(&mut self, to: &Endpoint, change: impl FnOnce(&mut Vec<IdleConnection>) -> T) -> Option<T> {
        let idle = self.idle.get_mut(to)?;
        let result = change(idle);
        if idle.is_empty() {
            self.idle.remove(to);
        }
        Some(result)
    }
}

/// The connections to all servers.
#[derive(Default)]
pub(crate) struct Pool(Mutex<Connections>);

impl Pool {
    /// Sends a request on an idle connection, or else on a new one, which `connect` opens. If the server has closed the
    /// idle one before the request was sent, the request is sent again on a new one.
    pub(crate) async fn send(
        self: &Arc<Self>,
        to: &Destination,
        mut request: Request<Body>,
        connect: impl Future<Output = Result<Connection, DialError>> + Send,
    ) -> Result<Response<Incoming>, DialError> {
        if let Some(mut sender) = self.take(to) {
            let answered = {
                let mut attempt = Attempt { pool: self, to, is_answered: false };
                let answered = sender.send(request).await;
                attempt.is_answered = answered.is_ok();
                answered
            };
            match answered {
                Ok(response) => {
                    if !sender.is_shared() {
                        self.put(to, sender);
                    }
                    return Ok(response);
                }
                Err((_, Some(unsent))) => request = unsent,
                // The server may have received the request.
                Err((error, None)) => return Err(error.into()),
            }
        }
        let mut sender = Sender::start(connect.await?).await?;
        let response = sender.send(request).await.map_err(|(error, _)| error)?;
        self.put(to, sender);
        Ok(response)
    }

    /// An idle connection; that which was used last, so that the others can expire. One that requests share stays in the pool.
    fn take(&self, to: &Destination) -> Option<Sender> {
        let runtime = Handle::current().id();
        let is_usable =
            |one: &IdleConnection| one.sender.is_ready() && one.runtime == runtime && one.to == *to;
        self.0.lock().change(&to.endpoint, |idle| {
            idle.retain(IdleConnection::is_alive);
            let index = idle.iter().rposition(is_usable)?;
            let found = idle.get_mut(index)?;
            found.since = Instant::now();
            Some(found.sender.share().unwrap_or_else(|| idle.remove(index).sender))
        })?
    }

    fn put(self: &Arc<Self>, to: &Destination, sender: Sender) {
        let mut all = self.0.lock();
        let idle = all.idle.entry(to.endpoint.clone()).or_default();
        if idle.len() >= MAX_CONNECTIONS {
            idle.remove(0);
        }
        let (runtime, since) = (Handle::current().id(), Instant::now());
        idle.push(IdleConnection { to: to.clone(), sender, runtime, since });
        // A runtime that ended has ended its tasks.
        if all.cleaner.as_ref().is_none_or(JoinHandle::is_finished) {
            all.cleaner = Some(tokio::spawn(clean_regularly(Arc::downgrade(self))));
        }
    }

    /// Closes unused connections. Returns whether there are others.
    fn clean(&self) -> bool {
        let mut all = self.0.lock();
        all.idle.retain(|_, idle| {
            idle.retain(IdleConnection::is_alive);
            !idle.is_empty()
        });
        if all.idle.is_empty() {
            all.cleaner = None;
        }
        !all.idle.is_empty()
    }
}

/// Closes unused connections until there are none.
async fn clean_regularly(pool: Weak<Pool>) {
    loop {
        tokio::time::sleep(CLEANING).await;
        if !pool.upgrade().is_some_and(|pool| pool.clean()) {
            return;
        }
    }
}

/// A request on an idle connection. If it gets no answer, the other idle connections to the server are closed, too: a server
/// without power or network does not close them.
struct Attempt<'a> {
    pool: &'a Pool,
    to: &'a Destination,
    is_answered: bool,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            self.pool.0.lock().change(&self.to.endpoint, |idle| idle.retain(|one| one.to != *self.to));
        }
    }
}

#[cfg(test)]
mod tests;
