//! Several API servers in one process, each with its own store, which reach each other over TLS.

mod joining;
mod members;
mod objects;

use super::Servers;
use crate::Handlers;
use crate::alloc::Services;
use crate::custom::{self, Definitions};
use crate::gate::{AuthorizedRequest, Handler};
use crate::server::{ApiServer, Limits, Parts};
use jiff::Timestamp;
use serde_json::json;
use skep_admission::BuiltIn;
use skep_api::custom::rules::NoRules;
use skep_auth::authn::Authn;
use skep_auth::authn::jwt::Keys;
use skep_auth::authz::Rbac;
use skep_client::{Client, Collection, Config, Credentials, HttpClient, WriteOptions};
use skep_dial::Dialer;
use skep_macros::dyn_async;
use skep_object::Status;
use skep_pki::{Pki, ServingNames, tls};
use skep_registry::hooks::{Body, full};
use skep_store::{Replication, Store, Term, Timing};
use skep_testing::wait::until;
use skep_transport::GrpcTransport;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Limit for everything that a test waits for: a slow machine is not a fault.
const PATIENCE: Duration = Duration::from_secs(60);

/// The data directory and the ports of a server. Both outlive the server, so that it can be started again.
struct Machine {
    dir: TempDir,
    /// For the other servers.
    peers: std::net::TcpListener,
    /// For clients.
    api: std::net::TcpListener,
    /// How long requests wait while the server has lost the others.
    isolation: Duration,
}

/// A store that other servers reach.
struct Peer {
    store: Store,
    address: SocketAddr,
    serving: JoinHandle<()>,
}

impl Machine {
    fn new() -> Machine {
        let listen = || {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            listener.set_nonblocking(true).unwrap();
            listener
        };
        Machine { dir: tempfile::tempdir().unwrap(), peers: listen(), api: listen(), isolation: PATIENCE }
    }

    fn pki(&self) -> PathBuf {
        self.dir.path().join("pki")
    }

    /// Opens the store. With `joins`, it waits until another server adds it.
    async fn open_store(&self, pki: &Pki, joins: bool) -> Peer {
        let listener = TcpListener::from_std(self.peers.try_clone().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let identity = watch::channel(Arc::new(pki.peer(Timestamp::now()).unwrap())).1;
        let transport = GrpcTransport::new(identity.clone()).unwrap();
        let config = skep_store::Config {
            replication: Some(Replication { address: address.to_string(), transport, join: joins }),
            timing: Timing {
                outage: PATIENCE,
                isolation: self.isolation,
                write: PATIENCE,
                read: PATIENCE,
                ..Timing::default()
            },
            ..skep_store::Config::new(self.dir.path().join("store"))
        };
        let store = Store::open(config).await.unwrap();
        let service = store.peer_service();
        let serving = tokio::spawn(async move {
            skep_transport::serve(listener, identity, service, std::future::pending()).await.unwrap();
        });
        Peer { store, address, serving }
    }
}

/// Ends tasks, and waits until they have released their ports.
async fn end(tasks: Vec<JoinHandle<()>>) {
    for task in tasks {
        task.abort();
        // An error says that it was aborted.
        let _ = task.await;
    }
}

/// Answers `/version`.
struct Version;

#[dyn_async]
impl Handler for Version {
    async fn handle(&self, _: AuthorizedRequest) -> Result<http::Response<Body>, Status> {
        Ok(http::Response::new(full(crate::endpoints::version().to_string())))
    }
}

/// A server, without scheduler, controllers and actors.
struct ClusterServer {
    api: Arc<ApiServer>,
    servers: Arc<Servers>,
    definitions: Definitions,
    /// An administrator's client for this server.
    client: HttpClient,
    store: Store,
    tasks: Vec<JoinHandle<()>>,
    machine: Machine,
}

impl ClusterServer {
    async fn start(machine: Machine, peer: Peer, pki: Pki) -> ClusterServer {
        let (pki, now) = (Arc::new(pki), Timestamp::now());
        let listener = TcpListener::from_std(machine.api.try_clone().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let servers = Arc::new(Servers {
            store: peer.store.clone(),
            pki: pki.clone(),
            api: address,
            settings: [("cluster-domain".to_owned(), "example.com".to_owned())].into(),
            is_reachable: true,
            is_stopping: AtomicBool::new(false),
        });
        let caches = servers.start_caches(skep_kinds::table()).await.unwrap();
        let rbac = Arc::new(Rbac::new(caches.clone()));
        let keys = Arc::new(Keys::from_pkcs8(&pki.service_account_key().unwrap()).unwrap());
        let authn = Authn::new(keys, caches.clone(), rbac.clone()).with_client_ca(pki.ca_pem()).unwrap();
        let agent = tls::CurrentCertificate::new(&pki.kubelet_client(now).unwrap()).unwrap();
        let dialer = Dialer::new(tls::agent_client(agent, pki.ca_pem()).unwrap()).unwrap();

        let mut handlers = Handlers::default();
        handlers.prefix(super::PATH, servers.clone()).path("/version", Arc::new(Version));
        let range = "10.96.0.0/16".parse().unwrap();
        handlers.txn_hook("", "services", Arc::new(Services::new(caches.clone(), range, Default::default())));
        let api = ApiServer::new(Parts {
            caches: caches.clone(),
            authenticator: Arc::new(authn),
            authorizer: rbac.clone(),
            admission: Arc::new(BuiltIn::new(caches, rbac)),
            handlers,
            limits: Limits::default(),
        });
        let definitions = custom::start(&api, Arc::new(NoRules), dialer).await.unwrap();

        let mut names = ServingNames::default();
        names.add("127.0.0.1");
        let serving = tls::CurrentCertificate::new(&pki.server("server", &names, now).unwrap()).unwrap();
        let tls = tls::server(serving, pki.ca_pem()).unwrap();
        let tasks =
            vec![peer.serving, tokio::spawn(api.clone().serve(listener, tls, std::future::pending()))];
        servers.clone().announce().await;

        let admin = pki.client("ann", &["system:masters".to_owned()], now).unwrap();
        let credentials = Credentials::Certificate {
            certificate: admin.cert_pem.into_bytes(),
            key: admin.key_pem.into_bytes(),
        };
        let config = Config::new(format!("https://{address}"), pki.ca_pem(), credentials);
        let client = HttpClient::new(&config, "test").unwrap();
        ClusterServer { api, servers, definitions, client, store: peer.store, tasks, machine }
    }

    /// Starts the first server of a cluster, with the namespace `default`.
    async fn first(machine: Machine) -> ClusterServer {
        let pki = Pki::open_or_create(&machine.pki(), Timestamp::now()).unwrap();
        let peer = machine.open_store(&pki, false).await;
        let first = ClusterServer::start(machine, peer, pki).await;
        let namespace = json!({"metadata": {"name": "default"}});
        first
            .client
            .create(&Collection::core("namespaces"), namespace, &WriteOptions::default())
            .await
            .unwrap();
        first
    }

    /// Starts a server again.
    async fn restart(machine: Machine) -> ClusterServer {
        let pki = Pki::open(&machine.pki()).unwrap();
        let peer = machine.open_store(&pki, false).await;
        ClusterServer::start(machine, peer, pki).await
    }

    /// Stops the server.
    async fn stop(self) -> Machine {
        end(self.tasks).await;
        self.store.shutdown().await;
        self.machine
    }
}

/// A cluster of three servers.
struct Cluster {
    servers: Vec<ClusterServer>,
}

impl Cluster {
    async fn start() -> Cluster {
        Cluster::start_on([0; 3].map(|_| Machine::new())).await
    }

    async fn start_on([first, others @ ..]: [Machine; 3]) -> Cluster {
        let mut servers = vec![ClusterServer::first(first).await];
        let keys = servers[0].servers.pki.export(Timestamp::now()).unwrap();
        for machine in others {
            keys.install(&machine.pki()).unwrap();
            let pki = Pki::open(&machine.pki()).unwrap();
            let peer = machine.open_store(&pki, true).await;
            let address = peer.address.to_string();
            servers[0].store.add_member(peer.store.member_id(), &address).await.unwrap();
            peer.store.joined().await.unwrap();
            servers.push(ClusterServer::start(machine, peer, pki).await);
        }
        Cluster { servers }
    }

    /// The position of the server that leads, and its term.
    async fn leader(&self) -> (usize, Term) {
        let mut found = None;
        let leads = |(at, server): (usize, &ClusterServer)| {
            let term = server.store.leadership().borrow().term;
            term.map(|term| (at, term))
        };
        until("a server leads", async || {
            found = self.servers.iter().enumerate().find_map(leads);
            found.is_some()
        })
        .await;
        found.unwrap()
    }
}
