//! Three servers of a release are upgraded one at a time, under load. As behind a load balancer, a server gets no new requests from
//! its stop until it is ready again. No request is repeated.

use super::*;
use skep_client::{ListOptions, WatchEvent, WatchOptions};
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use tokio::sync::{RwLock, RwLockReadGuard};
use tokio::task::JoinSet;

const WRITERS: usize = 4;
/// The last object that is written.
const END: &str = "end";

struct Load {
    /// A client of each server, which is locked during the server's upgrade.
    clients: [RwLock<HttpClient>; 3],
    writes: AtomicUsize,
    is_over: AtomicBool,
}

impl Load {
    /// The first available server from a position on.
    fn server(&self, from: usize) -> RwLockReadGuard<'_, HttpClient> {
        (from..from + 3).find_map(|at| self.clients[at % 3].try_read().ok()).unwrap()
    }

    /// Creates objects, and reads each from the next server. Returns their names.
    async fn write(self: Arc<Self>, writer: usize) -> Vec<String> {
        let mut names = Vec::new();
        while !self.is_over.load(Relaxed) {
            let (name, at) = (format!("map-{writer}-{}", names.len()), writer + names.len());
            create(
                &self.server(at),
                &maps("load"),
                json!({"metadata": {"name": name}, "data": {"name": name}}),
            )
            .await;
            let read = self.server(at + 1).get(&maps("load").object(&name)).await.unwrap();
            assert_eq!(read.value()["data"]["name"], name);
            names.push(name);
            self.writes.fetch_add(1, Relaxed);
        }
        names
    }

    /// Watches until [`END`]. When its server stops, the watch continues on the one that is upgraded next. Returns the names in all events.
    async fn watch(self: Arc<Self>, mut revision: u64) -> Vec<String> {
        let mut names = Vec::new();
        for at in 0..4 {
            let options = WatchOptions { revision: Some(revision), ..WatchOptions::default() };
            let mut events = self.server(at).watch(&maps("load"), &options).await.unwrap();
            while let Some(event) = poll_fn(|context| events.as_mut().poll_next(context)).await {
                let WatchEvent::Added(object) = event.unwrap() else { panic!("objects are only created") };
                assert!(object.revision() > revision, "{} after {revision}", object.revision());
                revision = object.revision();
                names.push(object.meta().name.to_string());
                if &*object.meta().name == END {
                    return names;
                }
            }
        }
        panic!("the watch has ended more often than servers were stopped")
    }

    /// Waits for further writes; fails if a client has failed.
    async fn goes_on(&self, clients: &mut JoinSet<Vec<String>>) {
        let goal = self.writes.load(Relaxed) + 100;
        tokio::select! {
            () = until("writes go on", async || self.writes.load(Relaxed) >= goal) => {}
            ended = clients.join_next() => panic!("a client has ended: {ended:?}"),
        }
    }
}

impl Server {
    /// The status code of a GET.
    async fn status(&self, path: &str) -> u16 {
        let answer = self.admin().send(http::Method::GET, path, "application/json", Vec::new().into()).await;
        answer.map_or_else(|status| status.code, |_| 200)
    }

    async fn stop(&mut self) {
        let process = self.process.take().unwrap();
        let id = process.child.id().to_string();
        assert!(Command::new("sh").args(["-c", "kill $0", &id]).status().unwrap().success());
        process.ends(true).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the server of the last release: run `cargo xtask test server-upgrade`"]
async fn three_servers_are_upgraded_without_a_failed_request_or_a_lost_write() {
    let released = std::env::var_os("SKEP_RELEASED_SERVER").expect("run `cargo xtask test server-upgrade`");
    let dir = tempfile::tempdir().unwrap();
    let mut servers = ["one", "two", "three"]
        .map(|name| Server { program: PathBuf::from(&released), ..Server::new(dir.path().join(name)) });
    let [one, two, three] = &mut servers;
    one.flags.push("--load-balancer=nodes".to_owned());
    two.flags = one.flags.clone();
    three.flags = one.flags.clone();
    one.start().await;
    two.join(one).await;
    three.join(one).await;
    let admin = one.admin();
    create(&admin, &Collection::core("namespaces"), json!({"metadata": {"name": "load"}})).await;
    // A controller publishes the CA there.
    until("the namespace is complete", async || {
        admin.get(&maps("load").object("kube-root-ca.crt")).await.is_ok()
    })
    .await;
    let before = admin.list(&maps("load"), &ListOptions::default()).await.unwrap();

    let clients = servers.each_ref().map(|server| RwLock::new(server.admin()));
    let load = Arc::new(Load { clients, writes: AtomicUsize::new(0), is_over: AtomicBool::new(false) });
    let watch = tokio::spawn(load.clone().watch(before.revision));
    let mut writers: JoinSet<_> = (0..WRITERS).map(|writer| load.clone().write(writer)).collect();
    for (server, client) in servers.iter_mut().zip(&load.clients) {
        load.goes_on(&mut writers).await;
        let mut client = client.write().await;
        server.stop().await;
        load.goes_on(&mut writers).await;
        server.program = PROGRAM.into();
        server.start().await;
        until("the server is ready", async || server.status("/readyz").await == 200).await;
        server.change(json!({})).await.unwrap();
        *client = server.admin();
    }
    for server in &servers {
        assert_eq!(server.setting("load-balancer").await, "nodes");
    }
    load.goes_on(&mut writers).await;
    load.is_over.store(true, Relaxed);

    let mut written = writers.join_all().await.concat();
    create(&load.server(0), &maps("load"), json!({"metadata": {"name": END}})).await;
    written.push(END.to_owned());
    written.sort();
    until("the watch has reached the last write", async || watch.is_finished()).await;
    let mut watched = watch.await.unwrap();
    watched.sort();
    assert_eq!(watched, written);
    let expected: BTreeSet<&str> = written.iter().map(String::as_str).chain(["kube-root-ca.crt"]).collect();
    for server in &servers {
        let list = server.admin().list(&maps("load"), &ListOptions::default()).await.unwrap();
        assert_eq!(list.items.iter().map(|object| &*object.meta().name).collect::<BTreeSet<_>>(), expected);
    }
}
