//! What a gateway pod serves: ports, their listeners, the hosts of each listener, and for each host the entries in the order of precedence.
//!
//! The table is plain data. It names Secrets, ConfigMaps and Services, and has neither keys nor endpoints. Parts that did not change keep
//! their `Arc` from one table to the next.

mod rule;
mod template;

use crate::Name;
use http::HeaderName;
pub use rule::*;
use skep_base::cidr::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
pub use template::*;

/// Everything that a gateway pod serves.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Table {
    /// By the TCP port in the pod.
    pub ports: BTreeMap<u16, Arc<Port>>,
    /// Those of Gateways that clients reach by the ports of the Ingresses.
    pub shared: Vec<u16>,
}

impl Table {
    /// The port that serves a host for clients of a port in the pod. At the shared address, Ingresses that name the host come first,
    /// then the Gateways that name it or have a route for it, and then the Ingresses without a host.
    pub fn serving(&self, entrance: u16, host: &str) -> Option<&Arc<Port>> {
        let own = self.ports.get(&entrance)?;
        if own.gateway.is_some()
            || own.class.is_some()
            || self.shared.is_empty()
            || own.listener(host).is_some_and(|one| !one.name.is_empty())
        {
            return Some(own);
        }
        let wants = |port: &&Arc<Port>| {
            let is_named = |listener| port.listeners.get("").is_none_or(|any| !Arc::ptr_eq(any, listener));
            port.number == own.number
                && port
                    .listener(host)
                    .is_some_and(|one| is_named(one) || one.hosts_for(host).next().is_some())
        };
        self.shared.iter().filter_map(|number| self.ports.get(number)).find(wants).or(Some(own))
    }
}

/// One port of one Gateway, or of the Ingresses at one address.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Port {
    /// The Gateway; none for Ingresses.
    pub gateway: Option<Name>,
    /// The IngressClass, if that has its own address.
    pub class: Option<Arc<str>>,
    /// The port to which clients connect, for redirects and `X-Forwarded-Port`.
    pub number: u16,
    /// Whether connections begin with a TLS handshake.
    pub is_tls: bool,
    /// The check of client certificates, for listeners with [`Mode::Http`].
    pub clients: Option<ClientValidation>,
    /// The Secret with the certificate that the gateway presents to backends.
    pub client_certificate: Option<Name>,
    /// Secrets with certificates for the hosts whose listeners have none.
    pub certificates: Vec<Name>,
    /// Whose word about clients counts.
    pub proxies: Option<Arc<Proxies>>,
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

/// Proxies and load balancers between clients and the gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proxies {
    /// Their addresses.
    pub trusted: Vec<IpNet>,
    /// The header in which they name the client, each after what it has got.
    pub header: HeaderName,
    /// Whether their connections may begin with a header of the PROXY protocol.
    pub has_protocol: bool,
}

impl Proxies {
    /// Whether an address is that of a proxy.
    pub fn include(&self, address: IpAddr) -> bool {
        self.trusted.iter().any(|range| range.contains(&address))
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
    /// The Secrets of the [`Filter::ClientCertificate`] in its rules. With any, clients are asked for a certificate.
    pub client_authorities: Vec<Name>,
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
