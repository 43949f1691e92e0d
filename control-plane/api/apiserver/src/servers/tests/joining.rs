//! Machines that join a cluster as servers.

use super::{ClusterServer, Machine, PATIENCE, end};
use crate::background::administrator;
use crate::bootstrap;
use crate::servers::PATH;
use crate::servers::join::{self, PendingJoin, Pin};
use http::Method;
use jiff::Timestamp;
use serde_json::json;
use skep_client::{Client, Collection, Config, Credentials, HttpClient, WriteOptions};
use skep_pki::Pki;
use skep_streams::pin;
use skep_testing::wait::until;
use std::sync::Arc;

const SERVERS: &str = "system:bootstrappers:skep:servers";
const NODES: &str = "system:bootstrappers:kubeadm:default-node-token";

/// The only server of a cluster, with its initial objects.
async fn initial() -> ClusterServer {
    let server = ClusterServer::first(Machine::new()).await;
    let config = bootstrap::Config {
        advertise: server.servers.api.ip(),
        port: server.servers.api.port(),
        service_ip: "10.96.0.1".parse().unwrap(),
        service_ranges: vec!["10.96.0.0/16".to_owned()],
        ca_pem: server.servers.pki.ca_pem().to_owned(),
        settings: server.servers.settings.clone(),
    };
    let client: Arc<dyn Client> = server.api.local_client(administrator());
    bootstrap::run(&client, &config).await.unwrap();
    // Authorization reads them.
    server.api.registry().caches().fresh().await.unwrap();
    server
}

impl ClusterServer {
    fn url(&self) -> String {
        format!("https://{}", self.servers.api)
    }

    /// Creates a bootstrap token.
    async fn token(&self, id: &str, group: &str) -> String {
        let secret = json!({
            "metadata": {"name": format!("bootstrap-token-{id}")}, "type": "bootstrap.kubernetes.io/token",
            "stringData": {
                "token-id": id, "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true",
                "auth-extra-groups": group,
            },
        });
        let secrets = Collection::core("secrets").within("kube-system");
        self.client.create(&secrets, secret, &WriteOptions::default()).await.unwrap();
        format!("{id}.0123456789abcdef")
    }
}

fn pins(pki: &Pki) -> Vec<Pin> {
    pin::of_pem(pki.ca_pem().as_bytes()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_only_for_machines_with_a_token_for_servers_and_the_hash_of_the_ca() {
    let server = initial().await;
    let (url, known) = (server.url(), pins(&server.servers.pki));
    let (token, for_nodes) = (server.token("abcdef", SERVERS).await, server.token("123456", NODES).await);
    let refusal =
        async |token: &str, pins: &[Pin]| join::fetch(&url, token, pins).await.unwrap_err().to_string();
    let why = refusal("abcdef.fedcba9876543210", &known).await;
    assert!(why.contains("the token is unknown or has expired"), "{why}");
    let why = refusal(&for_nodes, &known).await;
    assert!(why.contains("the token is not for servers"), "{why}");
    let dir = tempfile::tempdir().unwrap();
    let other = Pki::open_or_create(dir.path(), Timestamp::now()).unwrap();
    let why = refusal(&token, &pins(&other)).await;
    assert!(why.contains(&known[0].to_string()) && why.contains("not that of --ca-cert-hash"), "{why}");

    let keys = join::fetch(&url, &token, &known).await.unwrap();
    assert_eq!(keys.settings, server.servers.settings);
    assert_eq!(keys.servers.iter().map(|server| &server.api).collect::<Vec<_>>(), [&url]);
    assert_eq!(keys.pki, server.servers.pki.export(Timestamp::now()).unwrap());
    assert!(!format!("{keys:?}").contains("PRIVATE KEY"));

    // It is for nothing else.
    let config = Config::new(url.as_str(), server.servers.pki.ca_pem(), Credentials::Token(token));
    let client = HttpClient::new(&config, "test").unwrap();
    assert_eq!(client.json(Method::GET, PATH, "application/json", None).await.unwrap_err().code, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_join_can_be_repeated() {
    let server = initial().await;
    let token = server.token("abcdef", SERVERS).await;
    let keys = join::fetch(&server.url(), &token, &pins(&server.servers.pki)).await.unwrap();
    let machine = Machine::new();
    let (dir, api) = (machine.dir.path(), machine.api.local_addr().unwrap());
    PendingJoin::new(&server.url(), &keys).write(dir).unwrap();
    keys.pki.install(&machine.pki()).unwrap();

    // The first attempt ends as soon as the cluster knows the machine.
    let (pending, pki) = (PendingJoin::read(dir).unwrap().unwrap(), Pki::open(&machine.pki()).unwrap());
    let peer = machine.open_store(&pki, true).await;
    let id = peer.store.member_id();
    tokio::select! {
        biased;
        () = until("the machine is a member", async || server.store.members().len() == 2) => {}
        joined = pending.complete(&pki, &peer.store, peer.address, api) => joined.unwrap(),
    }
    end(vec![peer.serving]).await;
    peer.store.shutdown().await;

    let peer = machine.open_store(&pki, true).await;
    assert_eq!(peer.store.member_id(), id);
    let joined = pending.complete(&pki, &peer.store, peer.address, api);
    tokio::time::timeout(PATIENCE, joined).await.unwrap().unwrap();
    PendingJoin::remove(dir).unwrap();
    assert!(server.store.members().iter().all(|member| member.voter));

    let second = ClusterServer::start(machine, peer, pki).await;
    let info = Collection::core("configmaps").item("kube-public", "cluster-info");
    second.client.get(&info).await.unwrap();
}
