//! The compact objects of a kind in an informer, from compact answers or from ordinary ones.

use super::{CONTENT_TYPE, Kind, Line, PAGE, edits};
use crate::follow::BACKOFF;
use crate::net::{LineStream, MAX_RESPONSE, collect, lines, parse_list, watch_events};
use crate::{Client, CollectionUpdate, HttpClient, Informer, ListOptions, WatchEvent};
use bytes::{Bytes, BytesMut};
use futures::future::{BoxFuture, Either};
use futures::{StreamExt, TryStreamExt};
use http::{Method, Response, header};
use hyper::body::Incoming;
use skep_object::{Object, Reason, Status};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The compact objects of a kind; clones share them.
#[derive(Clone)]
pub struct Mirror {
    kind: Kind,
    informer: Informer,
    /// Whether its owner answers [`Line::Report`].
    reports: bool,
    reached: watch::Sender<u64>,
    asked: watch::Sender<u64>,
    is_compact: watch::Sender<bool>,
}

fn is_compact(response: &Response<Incoming>) -> bool {
    response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == CONTENT_TYPE)
}

/// The lines of a compact answer; [`Line::Error`] becomes an error.
fn compact_lines(response: Response<Incoming>) -> LineStream {
    let checked = |line: BytesMut| match Line::parse(&line) {
        Some(Line::Error(json)) => {
            Err(Status::from_value(&serde_json::from_slice(json).unwrap_or_default(), 500))
        }
        _ => Ok(line),
    };
    lines(response.into_body()).map(move |line| line.and_then(checked)).boxed()
}

impl Mirror {
    /// Without objects, until it follows a server or gets lines from a [`Reader`].
    pub fn new(kind: Kind) -> Self {
        Mirror {
            kind,
            informer: Informer::fed(),
            reports: false,
            reached: watch::Sender::default(),
            asked: watch::Sender::default(),
            is_compact: watch::Sender::default(),
        }
    }

    /// The mirror of an agent, which follows the server from now on. The agent has to answer [`Mirror::asked`].
    pub fn start(client: HttpClient, kind: Kind) -> Self {
        let mirror = Mirror { reports: true, ..Mirror::new(kind) };
        let following = mirror.clone();
        tokio::spawn(async move { following.follow(&client).await });
        mirror
    }

    /// Its kind.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Its objects.
    pub fn informer(&self) -> &Informer {
        &self.informer
    }

    /// Tells when [`Informer::reached`] advances, which it also does without a change of an object.
    pub fn reached(&self) -> watch::Receiver<u64> {
        self.reached.subscribe()
    }

    /// The revision of the last [`Line::Report`].
    pub fn asked(&self) -> watch::Receiver<u64> {
        self.asked.subscribe()
    }

    /// Whether the last request was a watch that is compact and has not failed.
    pub fn is_compact(&self) -> watch::Receiver<bool> {
        self.is_compact.subscribe()
    }

    /// A reader for the lines of one answer.
    pub fn reader(&self) -> Reader<'_> {
        Reader { mirror: self, is_list: false, changed: BTreeMap::new() }
    }

    /// Follows the server forever, from the revision that the objects have reached. The future may be dropped at any time.
    pub fn follow<'a>(&'a self, client: &'a HttpClient) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let (mut delays, mut was_forbidden) = (BACKOFF.delays(), false);
            let mut must_list = !self.informer.is_synced();
            loop {
                let began = Instant::now();
                let result = if must_list { self.list(client).await } else { self.watch(client).await };
                let Err(status) = result else {
                    delays.reset();
                    if !std::mem::take(&mut must_list) {
                        // Avoids a tight loop if the server ends watches immediately.
                        sleep_until(began + BACKOFF.first).await;
                    }
                    continue;
                };
                self.set_compact(false);
                let (path, is_forbidden) =
                    (self.kind.collection().path(), status.reason == Reason::Forbidden);
                if !std::mem::replace(&mut was_forbidden, is_forbidden) && is_forbidden {
                    tracing::warn!(%path, %status, "the API server refuses a list or watch; retrying until a role permits it");
                } else {
                    tracing::debug!(%path, %status, "list or watch failed; retrying");
                }
                let has_lasted = !must_list && began.elapsed() > delays.upcoming();
                must_list |= status.is_expired();
                if has_lasted {
                    delays.reset();
                }
                // Another server may continue a watch at once. Lists of all nodes must not come at the same time.
                if must_list || !has_lasted {
                    sleep(delays.failed()).await;
                }
            }
        })
    }

    fn set_compact(&self, is_compact: bool) {
        self.is_compact.send_if_modified(|known| std::mem::replace(known, is_compact) != is_compact);
    }

    async fn list(&self, client: &HttpClient) -> Result<(), Status> {
        let (path, limit, mut reader) = (self.kind.list_path(), client.timeout(), self.reader());
        let late = |_| Status::timeout(format!("{path}: no response within {limit:?}"));
        let response =
            timeout(limit, client.send(Method::GET, &path, "", Bytes::new())).await.map_err(late)??;
        if is_compact(&response) {
            let mut lines = compact_lines(response);
            while let Some(line) = timeout(limit, lines.try_next()).await.map_err(late)?? {
                if reader.read(&line)? {
                    return Ok(());
                }
            }
            return Err(Status::unavailable(format!("{path}: the list is incomplete")));
        }
        let body = timeout(limit, collect(response, MAX_RESPONSE)).await.map_err(late)??;
        let mut page = parse_list(&body).map_err(Status::internal)?;
        // Later pages show the same revision.
        let revision = page.revision;
        reader.is_list = true;
        loop {
            page.items.iter().try_for_each(|object| reader.reduce(object))?;
            if page.continue_token.is_none() {
                reader.finish(revision);
                return Ok(());
            }
            let next =
                ListOptions { limit: PAGE, continue_token: page.continue_token, ..ListOptions::default() };
            page = client.list(&self.kind.collection(), &next).await?;
        }
    }

    async fn watch(&self, client: &HttpClient) -> Result<(), Status> {
        let path = self.kind.watch_path(self.informer.reached(), self.reports);
        let decode = |response: Response<Incoming>| {
            self.set_compact(is_compact(&response));
            match is_compact(&response) {
                true => compact_lines(response).map_ok(Either::Left).boxed(),
                false => watch_events(response.into_body()).map_ok(Either::Right).boxed(),
            }
        };
        let (mut items, mut reader) = (client.watch_as(&path, decode).await?, self.reader());
        while let Some(item) = items.try_next().await? {
            match item {
                Either::Left(line) => _ = reader.read(&line)?,
                Either::Right(event) => reader.read_event(&event)?,
            }
        }
        Ok(())
    }
}

/// Namespace and name.
type Key = (Box<str>, Box<str>);

/// Applies an answer to a [`Mirror`]. An incomplete list or batch has no effect.
pub struct Reader<'a> {
    mirror: &'a Mirror,
    is_list: bool,
    /// The changes since the last [`Line::Reached`]; `None` for a deletion.
    changed: BTreeMap<Key, Option<Arc<Object>>>,
}

impl Reader<'_> {
    /// Reads a line; returns whether it has completed a list or a batch.
    ///
    /// # Errors
    /// 410 if the line is invalid or does not fit the objects, which then have to be listed again.
    pub fn read(&mut self, line: &[u8]) -> Result<bool, Status> {
        let invalid = || Status::expired("a line of a compact watch does not fit the known objects");
        match Line::parse(line).ok_or_else(invalid)? {
            Line::List => (self.is_list, self.changed) = (true, BTreeMap::new()),
            Line::Object(revision, json) => self.put(json, revision)?,
            Line::Edited { revision, key, checksum, edits } => {
                let old = self.get(key).filter(|old| crc32fast::hash(old.body()) == checksum);
                let new = old.and_then(|old| edits::apply(old.body(), edits));
                self.put(&new.ok_or_else(invalid)?, revision)?;
            }
            Line::Deleted(key) => self.remove(key),
            Line::Reached(revision) => {
                self.finish(revision);
                return Ok(true);
            }
            Line::Report(revision) => _ = self.mirror.asked.send_replace(revision),
            Line::Error(_) => return Err(invalid()),
        }
        Ok(false)
    }

    /// Reads an event of an ordinary watch.
    pub(super) fn read_event(&mut self, event: &WatchEvent) -> Result<(), Status> {
        let revision = match event {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                self.reduce(object)?;
                object.revision()
            }
            WatchEvent::Deleted(object) => {
                self.remove((&object.meta().namespace, &object.meta().name));
                object.revision()
            }
            WatchEvent::Bookmark { revision, .. } => *revision,
        };
        self.finish(revision.max(self.mirror.informer.reached()));
        Ok(())
    }

    fn get(&self, (namespace, name): (&str, &str)) -> Option<Arc<Object>> {
        let changed = self.changed.get(&(namespace.into(), name.into())).cloned();
        changed.unwrap_or_else(|| self.mirror.informer.get(namespace, name))
    }

    fn reduce(&mut self, object: &Object) -> Result<(), Status> {
        self.put(&self.mirror.kind.reduce(object), object.revision())
    }

    fn put(&mut self, json: &[u8], revision: u64) -> Result<(), Status> {
        // A buffer of its own, since the object is kept for long.
        let new = Object::from_stored(Bytes::copy_from_slice(json), revision, &[]);
        let new = new.map_err(|error| Status::expired(format!("a compact object is invalid: {error}")))?;
        let key = (new.meta().namespace.clone(), new.meta().name.clone());
        let is_same = |old: &Arc<Object>| {
            (old.revision() == revision || self.mirror.kind.skips_equal_versions())
                && old.body() == new.body()
        };
        // So a second list takes little memory beside the first.
        let kept = self.get((&key.0, &key.1)).filter(is_same);
        self.changed.insert(key, Some(kept.unwrap_or_else(|| Arc::new(new))));
        Ok(())
    }

    fn remove(&mut self, (namespace, name): (&str, &str)) {
        self.changed.insert((namespace.into(), name.into()), None);
    }

    /// Applies the changes. The revision advances only after the last one, because a batch is not in the order of revisions.
    fn finish(&mut self, revision: u64) {
        let (informer, changed) = (&self.mirror.informer, std::mem::take(&mut self.changed));
        if std::mem::take(&mut self.is_list) {
            let items = changed.into_values().flatten().collect();
            informer.apply(CollectionUpdate::Page { items, is_first: true, is_last: true }, revision);
        } else {
            let before = informer.reached();
            for ((namespace, name), new) in changed {
                let deleted = || informer.get(&namespace, &name).map(WatchEvent::Deleted);
                if let Some(event) = new.map(WatchEvent::Modified).or_else(deleted) {
                    informer.apply(CollectionUpdate::Event(event), before);
                }
            }
            let bookmark = WatchEvent::Bookmark { revision, initial_events_end: false };
            informer.apply(CollectionUpdate::Event(bookmark), revision);
        }
        self.mirror.reached.send_if_modified(|known| std::mem::replace(known, revision) != revision);
    }
}
