//! The client of a connection.

use parking_lot::Mutex;
use skep_base::admission::Slot;
use skep_registry::hooks::CertificateIdentity;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tokio::sync::Notify;

/// The client of a connection; an extension of its requests.
#[derive(Default)]
pub(crate) struct Peer {
    /// IP address.
    pub(crate) address: Option<IpAddr>,
    /// Identity from the client certificate.
    pub(crate) certificate: CertificateIdentity,
    /// Number of running watches on the connection.
    pub(crate) watches: AtomicUsize,
    /// Whether the client has shown valid credentials.
    pub(crate) is_known: AtomicBool,
    /// Counts the connection until then.
    pub(crate) slot: Mutex<Option<Slot>>,
    /// Whether the client was allowed a request that may take any time.
    pub(crate) has_streamed: AtomicBool,
    /// Closes the connection once its running requests have ended.
    pub(crate) close: Notify,
}

impl Peer {
    /// Notes that the client has shown valid credentials.
    pub(crate) fn set_known(&self) {
        self.is_known.store(true, Ordering::Relaxed);
        *self.slot.lock() = None;
    }
}
