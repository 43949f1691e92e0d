//! What a gateway pod serves: ports, their listeners, the hosts of each listener, and for each host the entries in the order of precedence.
//!
//! The table is plain data. It names Secrets, ConfigMaps and Services, and has neither keys nor endpoints. Parts that did not change keep
//! their `Arc` from one table to the next.

mod rule;

use crate::Name;
pub use rule::*;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Everything that a gateway pod serves.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Table {
    /// By the TCP port in the pod.
    pub ports: BTreeMap<u16, Arc<Port>>,
}

/// One port of one Gateway, or of all Ingresses.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Port {
    /// The Gateway; none for Ingresses.
    pub gateway: Option<Name>,
    /// The port to which clients connect, for redirects and `X-Forwarded-Port`.
    pub number: u16,
    /// Whether connections begin with a TLS handshake.
    pub is_tls: bool,
    /// The check of client certificates, for listeners with [`Mode::Http`].
    pub clients: Option<ClientValidation>,
    /// The Secret with the certificate that the gateway presents to backends.
    pub client_certificate: Option<Name>,
    /// By host name.
    pub listeners: ByHost<Arc<Listener>>,
}

impl Port {
    /// The only listener that may serve a host name (lower case, without port and final dot; empty if the client sent none).
    pub fn listener(&self, host: &str) -> Option<&Arc<Listener>> {
        // The wildcard of an Ingress stands for one label, that of a Gateway for any number.
        let labels = if self.gateway.is_some() { usize::MAX } else { 1 };
        self.listeners.matching(host, labels).next()
    }
}

/// Mutual TLS with clients.
#[derive(Clone, Debug, PartialEq)]
pub struct ClientValidation {
    /// ConfigMaps with `ca.crt`. Missing ones are skipped; without any, no client is valid.
    pub authorities: Vec<Name>,
    /// Whether clients without a valid certificate are served as well.
    pub is_optional: bool,
}

/// A listener of a Gateway, or one host of Ingresses.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Listener {
    /// The name in the Gateway or ListenerSet, or the host of the Ingresses.
    pub name: Arc<str>,
    /// How connections are handled.
    pub mode: Mode,
    /// Secrets with `tls.crt` and `tls.key`; they may be missing.
    pub certificates: Vec<Name>,
    /// The entries by the host names of routes.
    pub hosts: ByHost<Host>,
}

impl Listener {
    /// The hosts that are tried for a host name, in this order, until an entry matches.
    pub fn hosts_for<'a>(&'a self, host: &str) -> impl Iterator<Item = &'a Host> {
        self.hosts.matching(host, usize::MAX)
    }
}

/// How a listener handles connections. The modes for streams use the first entry of the first host for the SNI name, and of its filters only
/// [`Filter::Sources`] and [`Filter::Respond`], which close the connection. A passed stream ignores [`Upstream::tls`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// HTTP, after a TLS handshake if [`Port::is_tls`].
    #[default]
    Http,
    /// The gateway terminates TLS and forwards the stream.
    Terminate,
    /// The gateway forwards the stream with its TLS handshake.
    Passthrough,
}

/// The entries of a host name; the first one that matches a request wins.
pub type Host = Arc<[Arc<Entry>]>;

/// Values by lower-case host name: `example.com`, `*.example.com`, or empty for any.
#[derive(Clone, Debug, PartialEq)]
pub struct ByHost<T>(BTreeMap<Arc<str>, T>);

impl<T> Default for ByHost<T> {
    fn default() -> Self {
        ByHost(BTreeMap::new())
    }
}

impl<T> ByHost<T> {
    /// Sets or removes the value of a name.
    pub fn set(&mut self, name: &str, value: Option<T>) {
        // Without the asterisk, a wildcard is a suffix of the names that it matches.
        let key = name.trim_start_matches('*');
        match value {
            Some(value) => self.0.insert(key.into(), value),
            None => self.0.remove(key),
        };
    }

    /// All values.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.0.values()
    }

    pub(crate) fn get(&self, name: &str) -> Option<&T> {
        self.0.get(name.trim_start_matches('*'))
    }

    pub(crate) fn get_mut(&mut self, name: &str) -> Option<&mut T> {
        self.0.get_mut(name.trim_start_matches('*'))
    }

    /// The values for a host, the most specific first. A wildcard stands for at most this many labels.
    fn matching<'a>(&'a self, host: &str, labels: usize) -> impl Iterator<Item = &'a T> {
        let exact = Some(host).filter(|host| !host.is_empty() && !host.starts_with('.'));
        let suffixes = host.match_indices('.').filter(|(at, _)| *at > 0).map(|(at, _)| &host[at..]);
        exact.into_iter().chain(suffixes.take(labels)).chain([""]).filter_map(|key| self.0.get(key))
    }
}

impl<'a, T> FromIterator<(&'a str, T)> for ByHost<T> {
    fn from_iter<I: IntoIterator<Item = (&'a str, T)>>(values: I) -> Self {
        let mut all = ByHost::default();
        values.into_iter().for_each(|(name, value)| all.set(name, Some(value)));
        all
    }
}
