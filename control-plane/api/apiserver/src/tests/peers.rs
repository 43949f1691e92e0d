//! PodPeers, which are served from the stored Pods.

use super::watches::Lines;
use super::{TestServer, names, test_server, version};
use serde_json::{Value, json};
use skep_registry::registry::{WatchEvent, WatchQuery, WatchStart};
use std::time::Duration;

const POD: &str = "/api/v1/namespaces/d/pods/a";
const PEERS: &str = "/apis/network.skep.dev/v1/podpeers";
const WITHIN_D: &str = "/apis/network.skep.dev/v1/namespaces/d/podpeers";
const PEER: &str = "/apis/network.skep.dev/v1/namespaces/d/podpeers/a";

/// Creates a pod with the label `app: NAME`; returns its resource version.
async fn pod(server: &TestServer, namespace: &str, name: &str, host_network: bool) -> u64 {
    let env = json!([{"name": "PASSWORD", "value": "a"}]);
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {
            "hostNetwork": host_network, "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "c", "image": "web:1", "env": env}],
        },
    });
    let answer = server.json("POST", &format!("/api/v1/namespaces/{namespace}/pods"), pod).await;
    assert_eq!(answer.code, 201, "{}", answer.body);
    version(&answer.body)
}

/// Changes an object; returns its new resource version.
async fn patch(server: &TestServer, path: &str, change: Value) -> u64 {
    let answer = server.send("PATCH", path, "application/merge-patch+json", change.to_string()).await;
    assert_eq!(answer.code, 200, "{}", answer.body);
    version(&answer.body)
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_are_listed_and_selected_like_their_pods() {
    let server = test_server().await;
    pod(&server, "d", "a", false).await;
    pod(&server, "d", "b", true).await;
    pod(&server, "e", "c", false).await;
    for (path, wanted) in [
        (PEERS.to_owned(), &["a", "b", "c"][..]),
        (WITHIN_D.to_owned(), &["a", "b"]),
        (format!("{PEERS}?resourceVersion=0"), &["a", "b", "c"]),
        (format!("{PEERS}?labelSelector=app%21%3Db"), &["a", "c"]),
        (format!("{PEERS}?fieldSelector=spec.hostNetwork%3Dfalse"), &["a", "c"]),
        (format!("{WITHIN_D}?fieldSelector=metadata.name%3Db"), &["b"]),
    ] {
        let answer = server.get(&path).await;
        assert_eq!((answer.code, &answer.body["kind"]), (200, &json!("PodPeerList")), "{path}");
        assert_eq!(names(&answer.body), wanted, "{path}");
    }
    let first = server.get(&format!("{PEERS}?limit=2")).await.body;
    let token = first["metadata"]["continue"].as_str().unwrap();
    let second = server.get(&format!("{PEERS}?limit=2&continue={token}")).await.body;
    assert_eq!((names(&first), names(&second)), (vec!["a".into(), "b".into()], vec!["c".into()]));
    assert_eq!(first["metadata"]["resourceVersion"], second["metadata"]["resourceVersion"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_has_the_version_of_its_pod_without_the_rest_of_the_specification() {
    let server = test_server().await;
    let made = pod(&server, "d", "a", false).await;
    let peer = server.get(PEER).await.body;
    assert_eq!((version(&peer), &peer["kind"]), (made, &json!("PodPeer")));
    assert_eq!(peer["spec"]["containers"], json!([{"name": "c"}]));
    assert_eq!(server.get(&format!("{WITHIN_D}/b")).await.code, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_cannot_be_written() {
    let server = test_server().await;
    pod(&server, "d", "a", false).await;
    for (method, path) in
        [("POST", WITHIN_D), ("DELETE", WITHIN_D), ("PUT", PEER), ("PATCH", PEER), ("DELETE", PEER)]
    {
        let answer = server.json(method, path, json!({})).await;
        assert_eq!(
            (answer.code, &answer.body["reason"]),
            (405, &json!("MethodNotAllowed")),
            "{method} {path}"
        );
    }
    assert_eq!(server.get(POD).await.code, 200);
    let table = server.server.registry().caches().table();
    let listed = crate::discovery::resource_list(&table, "network.skep.dev", "v1").unwrap();
    let listed = listed["resources"].as_array().unwrap().iter().find(|one| one["name"] == "podpeers");
    assert_eq!(listed.unwrap()["verbs"], json!(["get", "list", "watch"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_omit_changes_that_peers_do_not_show() {
    let server = test_server().await;
    let made = pod(&server, "d", "a", false).await;
    let initial = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let mut lines = Lines::of(&server, &format!("{PEERS}?watch=true&{initial}")).await;
    let status = format!("{POD}/status");
    patch(&server, POD, json!({"metadata": {"annotations": {"a": "b"}}})).await;
    patch(&server, &status, json!({"status": {"message": "pulling"}})).await;
    let labelled = patch(&server, POD, json!({"metadata": {"labels": {"app": "web"}}})).await;
    patch(&server, &status, json!({"status": {"message": "starting"}})).await;
    let address = json!({"phase": "Running", "podIPs": [{"ip": "10.244.0.5"}]});
    let running = patch(&server, &status, json!({"status": address})).await;
    patch(&server, &status, json!({"status": {"message": "ready"}})).await;
    assert_eq!(server.json("DELETE", POD, json!({})).await.code, 200);
    let mut events = Vec::new();
    while events.last().is_none_or(|event: &Value| event["type"] != "DELETED") {
        events.push(lines.next().await.unwrap());
    }
    let types: Vec<&Value> = events.iter().map(|event| &event["type"]).collect();
    assert_eq!(types, ["ADDED", "BOOKMARK", "MODIFIED", "MODIFIED", "DELETED"], "{events:?}");
    let versions: Vec<u64> = events.iter().map(|event| version(&event["object"])).collect();
    assert_eq!([versions[0], versions[2], versions[3]], [made, labelled, running]);
    assert!(versions[4] > running, "a deletion has a revision of its own");
    assert!(events.iter().all(|event| event["object"]["kind"] == "PodPeer"), "{events:?}");
    assert_eq!(events[3]["object"]["status"], address);
}

#[tokio::test]
async fn bookmarks_pass_changes_that_peers_do_not_show() {
    let server = test_server().await;
    pod(&server, "d", "a", false).await;
    let registry = server.server.registry();
    let row = registry.caches().row("network.skep.dev", "v1", "podpeers").unwrap();
    let query = WatchQuery {
        namespace: String::new(),
        selection: Default::default(),
        begin: WatchStart::Now,
        mark_initial_end: false,
        bookmarks: true,
        timeout: Duration::from_secs(300),
    };
    let mut watch = registry.watch(&row, query).await.unwrap();
    let changed = patch(&server, POD, json!({"metadata": {"annotations": {"a": "b"}}})).await;
    registry.caches().fresh().await.unwrap();
    tokio::time::pause();
    let events = watch.next().await.unwrap().unwrap();
    let [WatchEvent::Bookmark { revision, initial_end: false }] = events[..] else { panic!("{events:?}") };
    assert!(revision >= changed, "{revision}");
}
