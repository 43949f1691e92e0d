//! Lists and removes servers, and follows them in the endpoints of the Service `kubernetes`.

use super::{Cluster, ClusterServer, Machine, PATIENCE};
use crate::background::administrator;
use crate::server::ApiServer;
use crate::servers::{PATH, Record, Server, Servers, id_text};
use futures::StreamExt;
use http::Method;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_client::{Client, Collection, Config, Credentials, HttpClient, WatchOptions, WriteOptions};
use skep_object::Status;
use skep_pki::Pki;
use skep_testing::wait::until;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

const JSON: &str = "application/json";

impl ClusterServer {
    fn id(&self) -> String {
        id_text(self.store.member_id())
    }

    /// The servers as this one lists them.
    async fn list(&self) -> Result<Vec<Server>, Status> {
        let mut answer = self.client.json(Method::GET, PATH, JSON, None).await?;
        serde_json::from_value(answer["servers"].take()).map_err(Status::internal)
    }

    /// Has this server remove another one. Repeats the request while the leader changes.
    async fn remove(&self, id: &str) -> Result<Value, Status> {
        let path = format!("{PATH}/{id}");
        loop {
            match self.client.json(Method::DELETE, &path, JSON, None).await {
                Err(status) if status.code == 503 => {}
                done => return done,
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_server_lists_all() {
    let cluster = Cluster::start().await;
    let mut expected: Vec<_> = cluster
        .servers
        .iter()
        .map(|server| (server.id(), format!("https://{}", server.servers.api)))
        .collect();
    expected.sort();
    for server in &cluster.servers {
        // The leader may not have heard from all yet.
        until("all servers answer", async || {
            let Ok(list) = server.list().await else { return false };
            let mut found: Vec<_> = list.iter().map(|one| (one.id.clone(), one.api.clone())).collect();
            found.sort();
            found == expected
                && list.iter().all(|one| one.voter && one.answering && !one.version.is_empty())
                && list.iter().filter(|one| one.leader).count() == 1
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_server_can_be_removed_but_not_one_that_is_needed() {
    let mut cluster = Cluster::start().await;
    let (leader, _) = cluster.leader().await;
    let lost = cluster.servers.remove((leader + 1) % 3);
    let id = lost.id();
    lost.stop().await;
    let [first, second] = &cluster.servers[..] else { panic!("two servers are left") };
    until("the loss is noticed", async || {
        let list = first.list().await.unwrap_or_default();
        list.iter().any(|one| one.id == id && !one.answering)
    })
    .await;
    let refused = first.remove(&second.id()).await.unwrap_err();
    assert!(refused.code == 409 && refused.message.contains("no quorum"), "{refused:?}");

    // On a slow machine the others can be silent for a moment, too.
    until("the lost server is removed", async || first.remove(&id).await.is_ok()).await;
    for server in [first, second] {
        until("two servers are left", async || server.list().await.is_ok_and(|list| list.len() == 2)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_server_knows_that() {
    let mut cluster = Cluster::start().await;
    let (leader, _) = cluster.leader().await;
    let removed = cluster.servers.remove((leader + 1) % 3);
    for server in &cluster.servers {
        until("it is removed", async || server.remove(&removed.id()).await.is_ok()).await;
    }
    tokio::time::timeout(PATIENCE, removed.store.removed()).await.unwrap();
    let namespaces = Collection::core("namespaces").object("default");
    for server in &cluster.servers {
        server.client.get(&namespaces).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_loses_the_others_ends_the_watches_of_clients_that_know_them() {
    let isolation = Duration::from_secs(3);
    let machines = [0; 3].map(|_| Machine { isolation, ..Machine::new() });
    let mut cluster = Cluster::start_on(machines).await;
    let apis: Vec<SocketAddr> = cluster.servers.iter().map(|server| server.servers.api).collect();
    let left = cluster.servers.remove(0);
    left.client.set_servers("test", &apis);
    let from = WatchOptions { revision: Some(left.store.revision()), ..WatchOptions::default() };
    let mut events = left.client.watch(&Collection::core("namespaces"), &from).await.unwrap();
    for server in cluster.servers {
        server.stop().await;
    }
    let end = tokio::time::timeout(PATIENCE, events.next()).await.unwrap();
    assert_eq!(end.unwrap().unwrap_err().code, 503);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_administrators_may_use_the_paths() {
    let server = ClusterServer::first(Machine::new()).await;
    let Servers { pki, api, .. } = &*server.servers;
    let identity = pki.client("bob", &["system:nodes".to_owned()], Timestamp::now()).unwrap();
    let credentials = Credentials::Certificate {
        certificate: identity.cert_pem.into_bytes(),
        key: identity.key_pem.into_bytes(),
    };
    let client = HttpClient::new(&Config::new(format!("https://{api}"), pki.ca_pem(), credentials), "test");
    let client = client.unwrap();
    let own = format!("/{}", server.id());
    let own = own.as_str();
    for (method, path) in
        [(Method::GET, ""), (Method::PUT, own), (Method::DELETE, own), (Method::POST, "/keys")]
    {
        let refused = client.json(method, &format!("{PATH}{path}"), JSON, None).await.unwrap_err();
        assert_eq!(refused.code, 403, "{path}");
    }
}

/// Maintains the endpoints whenever the server leads.
async fn maintain_endpoints(api: Arc<ApiServer>, servers: Arc<Servers>) {
    let mut leadership = servers.store.leadership();
    loop {
        let elected = leadership.wait_for(|now| now.term.is_some()).await.map(|now| now.term);
        let Ok(Some(term)) = elected else { return };
        let endpoints = servers.endpoints(api.actor_client(administrator(), term), term);
        tokio::select! {
            () = endpoints.maintain() => {}
            _ = leadership.wait_for(|now| now.term != Some(term)) => {}
        }
    }
}

impl ClusterServer {
    /// Has the server name an address that pods could reach, unlike its own, and maintain the endpoints. Nothing connects to that address.
    async fn publish(&mut self, address: &str) {
        let Servers { pki, settings, .. } = &*self.servers;
        let servers = Arc::new(Servers {
            store: self.store.clone(),
            pki: pki.clone(),
            api: address.parse().unwrap(),
            settings: settings.clone(),
            is_reachable: true,
            is_stopping: AtomicBool::new(false),
        });
        servers.clone().announce().await;
        self.tasks.push(tokio::spawn(maintain_endpoints(self.api.clone(), servers.clone())));
        self.servers = servers;
    }

    /// Waits until the Service `kubernetes` has these endpoints.
    async fn expect_endpoints(&self, expected: &[&str]) {
        let endpoints = Collection::core("endpoints").item("default", "kubernetes");
        until(&format!("the endpoints are {expected:?}"), async || {
            let Ok(found) = self.client.get(&endpoints).await else { return false };
            let found = found.value();
            let addresses = found["subsets"][0]["addresses"].as_array().into_iter().flatten();
            addresses.map(|address| &address["ip"]).eq(expected)
        })
        .await;
    }
}

/// Three servers to which the Service `kubernetes` leads, and their addresses.
async fn published_cluster() -> (Cluster, [&'static str; 3]) {
    let mut cluster = Cluster::start().await;
    let addresses = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];
    for (server, address) in cluster.servers.iter_mut().zip(addresses) {
        server.publish(&format!("{address}:6443")).await;
    }
    cluster.servers[0].expect_endpoints(&addresses).await;
    (cluster, addresses)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_service_of_the_cluster_leads_to_the_servers_that_answer() {
    let (mut cluster, addresses) = published_cluster().await;

    let (leader, _) = cluster.leader().await;
    let machine = cluster.servers.remove(leader).stop().await;
    let left: Vec<&str> = addresses.into_iter().filter(|address| *address != addresses[leader]).collect();
    cluster.servers[0].expect_endpoints(&left).await;

    let mut returned = ClusterServer::restart(machine).await;
    returned.publish(&format!("{}:6443", addresses[leader])).await;
    cluster.servers[1].expect_endpoints(&addresses).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_stops_leaves_the_service_while_it_still_answers() {
    let (mut cluster, addresses) = published_cluster().await;

    let (leader, _) = cluster.leader().await;
    let (first, last) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut left = addresses.to_vec();
    for at in [first, leader] {
        let ClusterServer { servers, api, .. } = &cluster.servers[at];
        servers.leave_endpoints(api.registry().caches()).await;
        left.retain(|address| *address != addresses[at]);
        cluster.servers[at].expect_endpoints(&left).await;
    }
    let ClusterServer { servers, api, .. } = &cluster.servers[last];
    servers.leave_endpoints(api.registry().caches()).await;
    cluster.servers[last].expect_endpoints(&[addresses[last]]).await;

    let machine = cluster.servers.remove(first).stop().await;
    let mut returned = ClusterServer::restart(machine).await;
    returned.publish(&format!("{}:6443", addresses[first])).await;
    returned.expect_endpoints(&[addresses[first]]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_starts_again_replaces_a_record_that_it_does_not_know_yet() {
    let mut cluster = Cluster::start().await;
    let (leader, _) = cluster.leader().await;
    let stopped = cluster.servers.remove((leader + 1) % 3);
    let id = stopped.store.member_id();
    let last = Record { stopping: true, ..Record::new(stopped.servers.api) };
    let machine = stopped.stop().await;
    let other = &cluster.servers[0].servers;
    other.write_record(id, &last).await.unwrap();
    let _returned = ClusterServer::restart(machine).await;
    until("the record says that it runs", async || !other.records()[&id].stopping).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_running_server_is_too_old() {
    use crate::servers::upgrade::running_before;
    let mut cluster = Cluster::start().await;
    let others = [cluster.servers.remove(2), cluster.servers.remove(1)];
    let own = &cluster.servers[0].servers;
    let mut found = None;
    // A server that has just joined may still replace its record.
    until("a server with an old record answers", async || {
        for other in &others {
            let stale = Record { version: "0.3.0".to_owned(), ..Record::new(other.servers.api) };
            own.write_record(other.store.member_id(), &stale).await.unwrap();
        }
        own.store.barrier().await.unwrap();
        found = running_before("99.0.0", &own.store, &own.pki).await;
        found.is_some()
    })
    .await;
    assert_eq!(running_before("0.4.0", &own.store, &own.pki).await, None, "they run this version");
    let (url, version) = found.unwrap();
    assert_eq!(version, env!("CARGO_PKG_VERSION"));
    assert!(others.iter().any(|other| url == format!("https://{}", other.servers.api)), "{url}");
    for other in others {
        other.stop().await;
    }
    assert_eq!(running_before("99.0.0", &own.store, &own.pki).await, None, "they are stopped");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_kinds_and_fields_wait_until_the_last_old_server_is_upgraded_or_removed() {
    let drivers = Collection::of("storage.k8s.io", "v1", "csidrivers");
    let bundles = "/apis/certificates.k8s.io/v1/clustertrustbundles";
    for is_removed in [false, true] {
        let mut cluster = Cluster::start().await;
        let (old, upgraded) = (cluster.servers.remove(2), cluster.servers.remove(1));
        let (id, current) = (old.store.member_id(), Record::new(old.servers.api));
        upgraded.servers.write_record(id, &Record { kubernetes: Some(36), ..current.clone() }).await.unwrap();
        let machine = upgraded.stop().await;
        let pki = Pki::open(&machine.pki()).unwrap();
        let peer = machine.open_store(&pki, false).await;
        // Unlike the record of a real old server, this one is so recent that the store may not have applied it yet.
        peer.store.barrier().await.unwrap();
        let upgraded = ClusterServer::start(machine, peer, pki).await;
        let keeps_field = async |name: &str| {
            let driver = json!({"metadata": {"name": name}, "spec": {"preventPodSchedulingIfMissing": true}});
            let created = upgraded.client.create(&drivers, driver, &WriteOptions::default()).await.unwrap();
            created.value()["spec"]["preventPodSchedulingIfMissing"] == true
        };
        assert!(!keeps_field("before").await);
        assert_eq!(upgraded.client.json(Method::GET, bundles, JSON, None).await.unwrap_err().code, 404);

        if is_removed {
            cluster.servers[0].remove(&old.id()).await.unwrap();
        } else {
            old.servers.write_record(id, &current).await.unwrap();
        }
        let caches = upgraded.api.registry().caches();
        until("the cluster is upgraded", async || caches.common_minor() > 36).await;
        assert!(keeps_field("after").await);
        upgraded.client.json(Method::GET, bundles, JSON, None).await.unwrap();
    }
}
