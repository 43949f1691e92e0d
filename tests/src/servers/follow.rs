//! A watch that continues through another server when its own is lost.

use std::collections::BTreeMap;
use std::mem;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures::StreamExt;
use skep_client::{Client, Collection, Config, HttpClient, ListOptions, WatchEvent, WatchOptions};
use skep_object::{Object, Status};
use tokio::sync::watch;
use tokio::time::sleep;

/// Delay before another attempt.
const PAUSE: Duration = Duration::from_millis(50);

/// How often each server was lost or came back: even numbers are those of running servers.
pub(super) type Changes = Vec<u64>;

/// What a watch does when its server is lost.
#[derive(Clone, Copy)]
pub(super) struct Rules {
    /// How long it waits for its end. Through a server that is cut off, it does not end.
    pub(super) patience: Duration,
    /// Whether it may list the objects again. It must do so if the next server has not kept the changes since its revision.
    pub(super) may_list: bool,
}

/// The objects of a collection, as a watch shows them.
pub(super) struct Objects<F> {
    collection: Collection,
    selector: &'static str,
    /// Called with the events that show one state: a single one of a watch, or all of a list.
    apply: F,
    /// The latest versions by name.
    latest: BTreeMap<Box<str>, Arc<Object>>,
    revision: u64,
}

impl<F: FnMut(&[WatchEvent]) -> Result<()>> Objects<F> {
    /// Those that match a label selector.
    pub(super) fn new(collection: Collection, selector: &'static str, apply: F) -> Self {
        Objects { collection, selector, apply, latest: BTreeMap::new(), revision: 0 }
    }

    /// Reads all objects, and applies the differences as events. Returns whether the server has answered.
    async fn list(&mut self, client: &HttpClient) -> Result<bool> {
        let list = client.list(&self.collection, &ListOptions::labels(self.selector)).await;
        let Ok(list) = list else {
            sleep(PAUSE).await;
            return Ok(false);
        };
        let (mut former, mut events) = (mem::take(&mut self.latest), Vec::new());
        for object in list.items {
            let name = object.meta().name.clone();
            let is_known = former.remove(&name).is_some_and(|old| old.meta().uid == object.meta().uid);
            self.latest.insert(name, object.clone());
            events.push(if is_known { WatchEvent::Modified(object) } else { WatchEvent::Added(object) });
        }
        events.extend(former.into_values().map(WatchEvent::Deleted));
        self.revision = list.revision;
        (self.apply)(&events)?;
        Ok(true)
    }

    /// Applies events until the watch ends, and returns the reason; none if it did not begin, because the server was lost a moment ago
    /// or has no quorum.
    async fn watch(&mut self, client: &HttpClient) -> Result<Option<Status>> {
        let options = WatchOptions {
            label_selector: self.selector.to_owned(),
            revision: Some(self.revision),
            ..WatchOptions::default()
        };
        let mut events = match client.watch(&self.collection, &options).await {
            Ok(events) => events,
            Err(status) if status.is_expired() => return Ok(Some(status)),
            Err(_) => {
                sleep(PAUSE).await;
                return Ok(None);
            }
        };
        while let Some(event) = events.next().await {
            match event {
                Ok(event) => self.accept(&event)?,
                Err(status) => return Ok(Some(status)),
            }
        }
        Ok(Some(Status::unavailable("the stream ended")))
    }

    fn accept(&mut self, event: &WatchEvent) -> Result<()> {
        let (object, is_deleted) = match event {
            WatchEvent::Bookmark { revision, .. } => {
                self.revision = *revision;
                return Ok(());
            }
            WatchEvent::Added(object) | WatchEvent::Modified(object) => (object, false),
            WatchEvent::Deleted(object) => (object, true),
        };
        let (name, revision) = (&object.meta().name, object.revision());
        ensure!(revision > self.revision, "{name} at revision {revision} follows revision {}", self.revision);
        self.revision = revision;
        if is_deleted {
            self.latest.remove(name);
        } else {
            self.latest.insert(name.clone(), object.clone());
        }
        (self.apply)(slice::from_ref(event))
    }
}

/// Watches objects, beginning with the server `server`.
///
/// # Errors
/// When an event is refused or not in order, and when the watch through a running server ends. There is no other end.
pub(super) async fn follow<F: FnMut(&[WatchEvent]) -> Result<()> + Send>(
    configs: Arc<[Config]>,
    mut changes: watch::Receiver<Changes>,
    mut server: usize,
    rules: Rules,
    mut objects: Objects<F>,
) -> Result<()> {
    let path = objects.collection.path();
    let mut is_listed = false;
    loop {
        let state = changes.borrow_and_update().clone();
        let current = server;
        let mut next = (0..state.len()).map(|step| (current + step) % state.len());
        server = next.find(|server| state[*server].is_multiple_of(2)).unwrap_or(current);
        let client = HttpClient::new(&configs[server], "skep-tests")?;
        let events = async {
            is_listed = is_listed || objects.list(&client).await?;
            if is_listed { objects.watch(&client).await } else { Ok(None) }
        };
        let lost = async {
            while changes.changed().await.is_ok() {
                if changes.borrow()[server] != state[server] {
                    return sleep(rules.patience).await;
                }
            }
            std::future::pending::<()>().await;
        };
        let end = tokio::select! {
            end = events => end.map_err(|error| error.context(format!("{path} through server {}", server + 1)))?,
            () = lost => None,
        };
        let Some(status) = end else { continue };
        if status.is_expired() && rules.may_list {
            is_listed = false;
        } else if changes.borrow()[server] == state[server] {
            bail!("the watch of {path} ended, though server {} runs: {status}", server + 1);
        }
    }
}
