//! The watches that feed the graph: one for each resource, whichever version of it is served.

use super::Collector;
use super::graph::Uid;
use crate::ManagedResource;
use crate::runtime::{Key, Queue};
use skep_client::{Client, Informer};
use skep_object::GroupResource;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// How long a removed resource is still watched, so that its last deletions are seen.
const UNWATCH_DELAY: Duration = Duration::from_secs(30);

struct Watch {
    /// Of its resource in the collector's list.
    index: usize,
    task: JoinHandle<()>,
    /// Says that the resource is no longer served; none if that has happened.
    removal: Option<oneshot::Sender<()>>,
}

pub(super) struct Watches {
    collector: Arc<Collector>,
    queue: Queue,
    all: HashMap<GroupResource, Watch>,
}

impl Watches {
    pub(super) fn new(collector: Arc<Collector>, queue: Queue) -> Self {
        Watches { collector, queue, all: HashMap::new() }
    }

    /// Starts to watch a resource, in place of a former watch. The objects of that watch stay in the graph until the new one has its list.
    pub(super) async fn watch(&mut self, resource: ManagedResource, informer: Informer) {
        let name = resource.group_resource();
        let former = self.all.remove(&name);
        let replaces = former.is_some();
        let index = match former {
            Some(Watch { index, task, .. }) => {
                task.abort();
                let _ = task.await;
                self.collector.resources.write()[index] = resource;
                index
            }
            None => {
                let mut all = self.collector.resources.write();
                all.push(resource);
                all.len() - 1
            }
        };
        self.collector.unlisted.lock().insert(index, Instant::now());
        let feed = Feed { collector: self.collector.clone(), queue: self.queue.clone(), index };
        let (removal, removed) = oneshot::channel();
        let task = tokio::spawn(async move {
            let end = async {
                // Without a sender, the resources do not change any more.
                if removed.await.is_err() {
                    return std::future::pending().await;
                }
                feed.collector.unlisted.lock().remove(&index);
                tokio::time::sleep(UNWATCH_DELAY).await;
            };
            tokio::select! {
                () = feed.follow(informer, replaces) => {}
                () = end => {}
            }
            feed.forget_except(&HashSet::new());
        });
        self.all.insert(name, Watch { index, task, removal: Some(removal) });
    }

    /// Watches new and changed resources, and stops watching removed ones.
    pub(super) async fn change(&mut self, mut now: Vec<ManagedResource>, client: &Arc<dyn Client>) {
        let mut wanted = HashSet::new();
        // An aggregated server may have another version of a custom resource.
        now.retain(|resource| wanted.insert(resource.group_resource()));
        for (_, watch) in self.all.iter_mut().filter(|(name, _)| !wanted.contains(name)) {
            let _ = watch.removal.take().map(|removal| removal.send(()));
        }
        for resource in now {
            let is_current = |watch: &Watch| {
                watch.removal.is_some() && self.collector.resources.read()[watch.index] == resource
            };
            if !self.all.get(&resource.group_resource()).is_some_and(is_current) {
                let informer = Informer::all(client.clone(), resource.collection.clone());
                self.watch(resource, informer).await;
            }
        }
    }
}

/// Writes the objects of one resource into the graph.
struct Feed {
    collector: Arc<Collector>,
    queue: Queue,
    index: usize,
}

impl Feed {
    fn enqueue(&self, uids: Vec<Uid>) {
        uids.iter().for_each(|uid| self.queue.add(Key::new("", uid)));
    }

    fn forget_except(&self, kept: &HashSet<Uid>) {
        let affected = self.collector.graph.lock().forget(self.index, kept);
        self.enqueue(affected);
    }

    /// `replaces` says whether the graph may have objects from a former watch.
    async fn follow(&self, informer: Informer, replaces: bool) {
        let mut changes = informer.subscribe();
        informer.synced().await;
        let mut listed = changes.len();
        while listed > 0
            && let Some(change) = changes.recv().await
        {
            self.enqueue(self.collector.update_graph(self.index, &change));
            listed -= 1;
        }
        if replaces {
            self.forget_except(&informer.list().iter().map(|object| object.meta().uid.clone()).collect());
        }
        self.collector.unlisted.lock().remove(&self.index);
        while let Some(change) = changes.recv().await {
            self.enqueue(self.collector.update_graph(self.index, &change));
        }
    }
}
