//! Follows the API: runs the plan of routes, and gives the server its table, its endpoints and the Secrets that the table names.

use crate::endpoints::Slices;
use crate::server::Server;
use skep_base::Backoff;
use skep_client::{Client, Collection, CollectionUpdate, Follower, ListOptions, WatchEvent};
use skep_routes::{Key, Kind, Name, Plan};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

/// Objects on one page of a list. The memory of the largest page stays with the process.
const PAGE: usize = 200;
/// Watches on one connection; API servers limit the streams of each.
const WATCHES_PER_CLIENT: usize = 200;
/// How often ports that could not be opened are tried again, and the metrics of deleted routes are removed.
const UPKEEP: Duration = Duration::from_secs(2);

/// How long a new table waits for its new Secrets, and how long the right to read one is expected to follow its route.
const PATIENCE: Duration = Duration::from_secs(1);
const RIGHTS: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(300));

/// Makes a client with a connection of its own.
pub(crate) type Connect = Box<dyn Fn() -> anyhow::Result<Arc<dyn Client>>>;

/// What a watch follows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    All(Kind),
    Slices,
    One(Key),
}

/// An update of a source, with the revision that it reaches. `None` if the gateway may not read the object yet.
type Update = (Source, Option<CollectionUpdate>, u64);

struct Following<'a> {
    server: &'a mut Server,
    connect: Connect,
    clients: Vec<Arc<dyn Client>>,
    sender: mpsc::Sender<Update>,
    tasks: JoinSet<()>,
    references: BTreeMap<Key, AbortHandle>,
    /// Sources whose list is incomplete.
    listing: BTreeSet<Source>,
    plan: Plan,
    has_planned: bool,
    /// Since when the plan has a table that is not served.
    unserved: Option<Instant>,
    slices: Slices,
}

/// Keeps the server up to date; returns only if no client can be made.
pub(crate) async fn follow(server: &mut Server, connect: Connect) -> anyhow::Result<()> {
    let (sender, mut receiver) = mpsc::channel(4);
    let (clients, tasks, references, listing, plan, slices) = Default::default();
    let mut state = Following {
        server,
        connect,
        clients,
        sender,
        tasks,
        references,
        listing,
        plan,
        has_planned: false,
        unserved: None,
        slices,
    };
    for source in Kind::followed().map(Source::All).chain([Source::Slices]) {
        state.watch(source)?;
    }
    let (mut upkeep, mut has_changed) = (tokio::time::interval(UPKEEP), false);
    loop {
        tokio::select! {
            Some(update) = receiver.recv() => {
                state.apply(update);
                // What has arrived meanwhile is planned together.
                for _ in 0..PAGE {
                    if receiver.is_empty() {
                        tokio::task::yield_now().await;
                    }
                    let Ok(update) = receiver.try_recv() else { break };
                    state.apply(update);
                }
                has_changed |= state.publish()?;
            }
            _ = upkeep.tick() => {
                let has_new_table = state.publish()? | std::mem::take(&mut has_changed);
                state.upkeep(has_new_table);
            }
        }
    }
}

impl Following<'_> {
    fn watch(&mut self, source: Source) -> anyhow::Result<AbortHandle> {
        let client = match self.clients.iter().find(|client| Arc::strong_count(client) <= WATCHES_PER_CLIENT)
        {
            Some(client) => client.clone(),
            None => self.clients.push_mut((self.connect)()?).clone(),
        };
        let mut list = ListOptions { limit: PAGE as _, ..ListOptions::default() };
        let collection = match &source {
            Source::All(kind) => kind.collection(),
            Source::Slices => Collection::of("discovery.k8s.io", "v1", "endpointslices"),
            Source::One(key) => {
                list = ListOptions {
                    field_selector: format!("metadata.name={}", key.name.name),
                    ..ListOptions::default()
                };
                key.kind.collection().within(&*key.name.namespace)
            }
        };
        self.listing.insert(source.clone());
        let start = move || Follower::new(client.clone(), collection.clone(), list.clone());
        Ok(self.tasks.spawn(pass_on(start, source, self.sender.clone())))
    }

    fn apply(&mut self, (source, update, reached): Update) {
        if matches!(update, None | Some(CollectionUpdate::Page { is_last: true, .. })) {
            self.listing.remove(&source);
        }
        let (shared, Some(update)) = (&self.server.shared, update) else { return };
        match (source, update) {
            (Source::All(kind), update) => self.plan.apply(kind, &update),
            (Source::One(key), _) if !self.references.contains_key(&key) => {}
            (Source::One(key), update) => match update {
                CollectionUpdate::Page { items, .. } => {
                    shared.secrets.set(&key, items.first().map(|item| &**item))
                }
                CollectionUpdate::Event(WatchEvent::Added(new) | WatchEvent::Modified(new)) => {
                    shared.secrets.set(&key, Some(&new))
                }
                CollectionUpdate::Event(WatchEvent::Deleted(_)) => shared.secrets.set(&key, None),
                CollectionUpdate::Event(WatchEvent::Bookmark { .. }) => {}
            },
            (Source::Slices, update) => {
                match update {
                    CollectionUpdate::Page { items, is_first, is_last } => {
                        if is_first {
                            self.slices.begin_list();
                        }
                        items.iter().for_each(|slice| self.slices.set(slice));
                        if !is_last {
                            return;
                        }
                        self.slices.end_list();
                    }
                    CollectionUpdate::Event(WatchEvent::Added(new) | WatchEvent::Modified(new)) => {
                        self.slices.set(&new)
                    }
                    CollectionUpdate::Event(WatchEvent::Deleted(old)) => self.slices.remove(&Name::of(&old)),
                    CollectionUpdate::Event(WatchEvent::Bookmark { .. }) => {}
                }
                self.slices.publish(&shared.endpoints);
                shared.endpoints.reach(reached);
            }
        }
    }

    /// Plans, and returns whether a new table is served.
    fn publish(&mut self) -> anyhow::Result<bool> {
        if !self.has_planned && !self.listing.is_empty() {
            return Ok(false);
        }
        if !self.plan.update().is_empty() | !std::mem::replace(&mut self.has_planned, true) {
            self.unserved.get_or_insert_with(Instant::now);
            self.follow_new_references()?;
        }
        // A listener that gets another Secret keeps its certificate meanwhile.
        let is_complete = !matches!(self.listing.last(), Some(Source::One(_)));
        let has_clients = self.server.shared.is_ready.load(Relaxed);
        let is_due = |since: &mut Instant| is_complete || !has_clients || since.elapsed() >= PATIENCE;
        let has_changed = self.unserved.take_if(is_due).is_some();
        if has_changed {
            self.server.set_table(self.plan.table().clone());
            self.forget_old_references();
        }
        self.listen();
        Ok(has_changed)
    }

    fn follow_new_references(&mut self) -> anyhow::Result<()> {
        if self.plan.references().eq(self.references.keys()) {
            return Ok(());
        }
        let new = self.plan.references().filter(|key| !self.references.contains_key(key));
        for key in new.cloned().collect::<Vec<_>>() {
            let task = self.watch(Source::One(key.clone()))?;
            self.references.insert(key, task);
        }
        Ok(())
    }

    fn forget_old_references(&mut self) {
        if self.plan.references().count() == self.references.len() {
            return;
        }
        let named: BTreeSet<&Key> = self.plan.references().collect();
        for (key, task) in self.references.extract_if(.., |key, _| !named.contains(key)) {
            task.abort();
            self.server.shared.secrets.set(&key, None);
            self.listing.remove(&Source::One(key));
        }
    }

    /// A new gateway opens its ports and becomes ready when it has all that the first table names.
    fn listen(&mut self) {
        let is_complete = self.has_planned && self.listing.is_empty();
        if !is_complete && !self.server.shared.is_ready.load(Relaxed) {
            return;
        }
        match self.server.listen() {
            Ok(()) if !self.server.shared.is_ready.swap(true, Relaxed) => tracing::info!("ready"),
            Ok(()) => {}
            Err(error) => tracing::warn!("{error:#}; retrying"),
        }
    }

    fn upkeep(&mut self, has_changed: bool) {
        while self.tasks.try_join_next().is_some() {}
        drop(self.server.shared.metrics.collect());
        if has_changed {
            let routing = self.server.shared.routing.borrow().clone();
            self.server.shared.metrics.retain(routing.entries().map(|entry| &entry.rule.route));
        }
    }
}

async fn pass_on(start: impl Fn() -> Follower, source: Source, sender: mpsc::Sender<Update>) {
    let (mut follower, mut delays, began) = (start(), RIGHTS.delays(), Instant::now());
    loop {
        let update = match (follower.next_update().await, &source) {
            (Ok(update), _) => Some(update),
            // Nobody has applied the kind's definition.
            (Err(status), Source::All(kind)) if kind.is_custom() && status.code == 404 => {
                Some(CollectionUpdate::Page { items: Vec::new(), is_first: true, is_last: true })
            }
            // The role follows the routes by some milliseconds.
            (Err(status), Source::One(_)) if status.code == 403 && began.elapsed() < PATIENCE => {
                tokio::time::sleep(delays.failed()).await;
                follower = start();
                continue;
            }
            (Err(status), Source::One(_)) if matches!(status.code, 400 | 403 | 404) => None,
            (Err(_), _) => continue,
        };
        if sender.send((source.clone(), update, follower.reached())).await.is_err() {
            return;
        }
    }
}
