//! Objects that several servers read and write at the same time.

use super::{Cluster, ClusterServer, HttpClient};
use crate::background::administrator;
use serde_json::{Value, json};
use skep_client::{Client, Collection, DeleteOptions, ListOptions, Target, WriteOptions};
use skep_object::Status;
use skep_store::Term;
use skep_testing::wait::until;

fn config_maps() -> Collection {
    Collection::core("configmaps").within("default")
}

/// A ConfigMap with a counter.
fn counter(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"count": "0"}})
}

async fn create(client: &dyn Client, name: &str) -> Result<Target, Status> {
    client.create(&config_maps(), counter(name), &WriteOptions::default()).await?;
    Ok(config_maps().object(name))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_server_sees_at_once_what_another_has_written() {
    let cluster = Cluster::start().await;
    for (at, writer) in cluster.servers.iter().enumerate() {
        let name = format!("of-{at}");
        let target = create(&writer.client, &name).await.unwrap();
        for reader in &cluster.servers {
            reader.client.get(&target).await.unwrap();
            let list = reader.client.list(&config_maps(), &ListOptions::default()).await.unwrap();
            assert!(list.items.iter().any(|item| *item.meta().name == *name), "{name}");
        }
        let other = &cluster.servers[(at + 1) % 3];
        other.client.delete(&target, &DeleteOptions::default()).await.unwrap();
        for reader in &cluster.servers {
            assert_eq!(reader.client.get(&target).await.unwrap_err().code, 404, "{name}");
        }
        create(&writer.client, &name).await.unwrap();
    }
}

/// Increments a counter as clients do: reads it, and writes it on the condition that nobody else has.
async fn increment(client: HttpClient, target: Target, times: u32) {
    for _ in 0..times {
        loop {
            let mut map = client.get(&target).await.unwrap().value();
            let count: u32 = map["data"]["count"].as_str().unwrap().parse().unwrap();
            map["data"]["count"] = (count + 1).to_string().into();
            match client.update(&target, map, &WriteOptions::default()).await {
                Ok(_) => break,
                Err(status) => assert_eq!(status.code, 409, "{status:?}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_update_is_lost_when_clients_of_all_servers_change_an_object() {
    const TIMES: u32 = 20;
    let cluster = Cluster::start().await;
    let target = create(&cluster.servers[0].client, "shared").await.unwrap();
    let clients = cluster.servers.iter().map(|server| server.client.clone());
    let writers: Vec<_> =
        clients.map(|client| tokio::spawn(increment(client, target.clone(), TIMES))).collect();
    for writer in writers {
        writer.await.unwrap();
    }
    for reader in &cluster.servers {
        let map = reader.client.get(&target).await.unwrap().value();
        assert_eq!(map["data"]["count"], (3 * TIMES).to_string());
    }
}

/// Creates a ConfigMap as an actor of the leader in a term.
async fn act(server: &ClusterServer, term: Term, name: &str) -> Result<Target, Status> {
    create(&*server.api.actor_client(administrator(), term), name).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_actor_cannot_write_after_its_term() {
    let mut cluster = Cluster::start().await;
    let (leader, former) = cluster.leader().await;
    cluster.servers.remove(leader).stop().await;
    until("another server leads", async || cluster.leader().await.1 > former).await;
    for server in &cluster.servers {
        let refused = act(server, former, "late").await.unwrap_err();
        assert!(refused.code == 503 && refused.message.contains("does not lead"), "{refused:?}");
        assert_eq!(server.client.get(&config_maps().object("late")).await.unwrap_err().code, 404);
    }
    // On a slow machine the new term can be over, too.
    until("an actor of the leader writes", async || {
        let (leader, term) = cluster.leader().await;
        act(&cluster.servers[leader], term, "in-time").await.is_ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resource_that_one_server_has_defined_is_served_by_all() {
    let cluster = Cluster::start().await;
    let definitions = Collection::of("apiextensions.k8s.io", "v1", "customresourcedefinitions");
    let definition = json!({
        "metadata": {"name": "widgets.example.com"},
        "spec": {
            "group": "example.com", "scope": "Namespaced",
            "names": {"plural": "widgets", "singular": "widget", "kind": "Widget"},
            "versions": [{
                "name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}},
            }],
        },
    });
    let maintainer = &cluster.servers[2];
    let client = maintainer.api.local_client(administrator());
    let maintaining = tokio::spawn(maintainer.definitions.clone().maintain(client, None));
    cluster.servers[1].client.create(&definitions, definition, &WriteOptions::default()).await.unwrap();
    until("the definition is established", async || {
        let found = cluster.servers[0].client.get(&definitions.object("widgets.example.com")).await;
        let conditions = found.unwrap().value()["status"]["conditions"].as_array().cloned();
        conditions.into_iter().flatten().any(|one| one["type"] == "Established" && one["status"] == "True")
    })
    .await;

    let widgets = Collection::of("example.com", "v1", "widgets").within("default");
    for (at, server) in cluster.servers.iter().enumerate() {
        let caches = server.api.registry().caches();
        // It gives up where that takes a second.
        until("a server has caught up", async || crate::gate::catch_up::all(caches).await).await;
        let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": format!("of-{at}")}});
        server.client.create(&widgets, widget, &WriteOptions::default()).await.unwrap();
    }
    maintaining.abort();
}
