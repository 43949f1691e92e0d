//! The client of a connection.

use skep_registry::hooks::CertificateIdentity;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize};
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
    /// Whether the client was allowed a request that may take any time.
    pub(crate) has_streamed: AtomicBool,
    /// Closes the connection once its running requests have ended.
    pub(crate) close: Notify,
}
