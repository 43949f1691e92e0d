//! API aggregation: an aggregated API server serves the group versions whose APIServices name its Service.
//!
//! This server authenticates and authorizes their requests and forwards them. It checks whether the aggregated servers are
//! available ([`availability`]), and includes their group versions in its own discovery and OpenAPI documents,
//! from copies that are read in the background.

pub mod apiservices;
mod authentication;
pub mod availability;
mod client;
mod connection;
mod discovery;
mod follow;
mod forward;
mod openapi;
mod openapi_document;
mod peers;
mod registration;
mod swagger;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use discovery::openapi_urls;
pub(crate) use forward::Route;
pub(crate) use peers::Peers;
pub use peers::{AggregatedResource, Discovered};
pub(crate) use registration::Backend;

use crate::gate::Handler;

use crate::server::ApiServer;
use connection::{Connections, OwnRequest};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use peers::VersionDocuments;
use registration::{Registration, Registrations};
use skep_client::Client;
use skep_dial::{Dialer, Services};
use skep_object::GroupVersion;
use skep_pki::tls::CurrentCertificate;
use skep_pki::{Authorities, FRONT_PROXY_CLIENT, ServerCertificates};
use skep_registry::cache::{CachedIndex, Caches};
use skep_registry::request::{RequestInfo, UserInfo};
use skep_store::Term;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Number of parallel requests of an availability check, of which one must succeed.
const ATTEMPTS: usize = 5;
/// Time limit of each of them.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects this server to the aggregated ones.
pub struct Aggregator {
    registrations: CachedIndex<Registrations>,
    connections: Connections,
    peers: watch::Sender<Arc<Peers>>,
    resources: watch::Sender<Discovered>,
    /// The CAs in the ConfigMap for aggregated servers.
    authorities: watch::Receiver<Authorities>,
    own_client: Option<ProxyClient>,
}

/// An administrator's client certificate for aggregated servers, in place of the cluster's.
pub struct ProxyClient {
    /// The certificate.
    pub certificate: Arc<CurrentCertificate>,
    /// The CAs that aggregated servers are told to trust, in PEM; empty if these servers know them.
    pub ca_pem: String,
    /// The common names that they are told to accept; empty for any.
    pub allowed_names: Vec<String>,
}

impl Aggregator {
    /// Reads APIServices and Services from `caches`, and connects to aggregated servers through `dialer`.
    pub fn new(caches: Arc<Caches>, dialer: Dialer, certificates: &ServerCertificates) -> Arc<Self> {
        Self::with_client(caches, dialer, certificates, None)
    }

    /// The same, with a client certificate that may be another than the cluster's.
    pub fn with_client(
        caches: Arc<Caches>,
        dialer: Dialer,
        certificates: &ServerCertificates,
        own_client: Option<ProxyClient>,
    ) -> Arc<Self> {
        let services = Services::new(caches.clone());
        let client = own_client
            .as_ref()
            .map_or_else(|| certificates.front_proxy_client(), |own| own.certificate.clone());
        let this = Aggregator {
            registrations: CachedIndex::new(caches),
            connections: Connections::new(services, dialer, client),
            peers: watch::channel(Arc::default()).0,
            resources: watch::channel(Discovered::default()).0,
            authorities: certificates.authorities(),
            own_client,
        };
        this.update(None);
        Arc::new(this)
    }

    /// Makes `server` forward the requests of aggregated group versions. Only the first call has an effect.
    pub fn attach(self: &Arc<Self>, server: &ApiServer) {
        let this = self.clone();
        let route =
            move |info: &RequestInfo| this.route(info).map(|route| Arc::new(route) as Arc<dyn Handler>);
        let _ = server.aggregator.set(self.clone());
        let _ = server.gate.aggregated.set(Box::new(route));
    }

    /// Checks the aggregated servers, and maintains the ConfigMap with which they authenticate this server, until the future is
    /// dropped. `client` needs full permissions.
    pub async fn maintain(self: Arc<Self>, client: Arc<dyn Client>) {
        let Authorities { cluster, front_proxy } = self.authorities.borrow().clone();
        let data = match self.own_client.as_ref().filter(|own| !own.ca_pem.is_empty()) {
            Some(own) => authentication::data(&cluster, &own.ca_pem, &own.allowed_names),
            None => authentication::data(&cluster, &front_proxy, &[FRONT_PROXY_CLIENT.to_owned()]),
        };
        tokio::join!(authentication::run(client.clone(), data), availability::run(client, self.clone()),);
    }

    /// A client in this process that acts as `user` and also reaches aggregated servers. With a term, it is that of an actor of the
    /// leader, as in [`ApiServer::actor_client`].
    pub fn client(
        self: &Arc<Self>,
        server: &Arc<ApiServer>,
        user: UserInfo,
        term: Option<Term>,
    ) -> Arc<dyn Client> {
        client::new(self.clone(), server, user, term)
    }

    /// The resources of aggregated servers, as far as they are known.
    pub fn resources(&self) -> watch::Receiver<Discovered> {
        self.resources.subscribe()
    }

    /// Whether an aggregated server serves a group version.
    pub fn is_aggregated(&self, version: &GroupVersion) -> bool {
        self.registrations.current().aggregated(&version.group, &version.version).is_some()
    }

    /// Where a request goes; none if this server handles it itself.
    pub(crate) fn route(self: &Arc<Self>, info: &RequestInfo) -> Option<Route> {
        let (group, version) = Route::version(info)?;
        self.route_to(group, version)
    }

    /// The way to the aggregated server of a group version.
    pub(crate) fn route_to(self: &Arc<Self>, group: &str, version: &str) -> Option<Route> {
        let registrations = self.registrations.current();
        Route::new(self, registrations.aggregated(group, version)?)
    }

    /// The documents of the aggregated servers.
    pub(crate) fn peers(&self) -> Arc<Peers> {
        self.peers.borrow().clone()
    }

    /// Checks that a server answers a request for `path`. `address` is the server in error messages.
    pub(crate) async fn check(&self, backend: &Backend, path: &str, address: &str) -> Result<(), String> {
        let user = UserInfo {
            name: "system:kube-aggregator".into(),
            groups: vec!["system:masters".into()],
            ..UserInfo::default()
        };
        let own =
            OwnRequest { path, accept: "application/json", tag: None, user: &user, timeout: CHECK_TIMEOUT };
        let mut attempts: FuturesUnordered<_> =
            (0..ATTEMPTS).map(|_| self.connections.read(backend, &own, false)).collect();
        let url = format!("https://{address}{path}");
        let mut last = String::new();
        while let Some(reply) = attempts.next().await {
            last = match reply {
                Ok(reply) if (200..300).contains(&reply.code) => return Ok(()),
                Ok(reply) => format!("bad status from {url}: {}", reply.code),
                Err(why) => format!("Get {url:?}: {why}"),
            };
        }
        Err(format!("failing or missing response from {url}: {last}"))
    }

    /// The names of the APIServices that refer to a Service.
    pub(crate) fn served_by(&self, namespace: &str, service: &str) -> Vec<String> {
        let registrations = self.registrations.current();
        let refers = |registration: &&Arc<Registration>| {
            let backend = registration.backend.as_ref();
            backend.is_some_and(|backend| backend.namespace == namespace && backend.name == service)
        };
        let name = |found: &Arc<Registration>| format!("{}.{}", found.version.version, found.version.group);
        registrations.all().filter(refers).map(name).collect()
    }

    /// The registrations of versions that aggregated servers serve.
    fn aggregated(&self) -> BTreeMap<GroupVersion, Arc<Registration>> {
        let registrations = self.registrations.current();
        let all = registrations.all().filter(|registration| registration.backend.is_some());
        all.map(|registration| (registration.version.clone(), registration.clone())).collect()
    }

    /// Publishes the documents of all aggregated versions, after new ones were read or an APIService changed.
    fn update(&self, read: Option<(&GroupVersion, Arc<VersionDocuments>)>) {
        self.peers.send_if_modified(|peers| {
            // Read here, so that no older state replaces a newer one.
            let registrations: Vec<Arc<Registration>> = self.registrations.current().all().cloned().collect();
            let mut next = Peers::default();
            for registration in &registrations {
                let version = &registration.version;
                next.priorities.insert(version.clone(), registration.priorities);
                if registration.backend.is_none() {
                    continue;
                }
                let documents = match &read {
                    Some((of, documents)) if *of == version => documents.clone(),
                    _ => peers.versions.get(version).cloned().unwrap_or_default(),
                };
                next.versions.insert(version.clone(), documents);
            }
            let is_modified = **peers != next;
            if is_modified {
                let resources = Discovered { resources: next.resources(), undiscovered: next.undiscovered() };
                self.resources.send_if_modified(|known| {
                    let is_modified = *known != resources;
                    *known = resources;
                    is_modified
                });
                *peers = Arc::new(next);
            }
            is_modified
        });
    }
}
