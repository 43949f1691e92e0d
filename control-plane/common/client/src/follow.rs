//! Follows a collection by list and watch without keeping its objects: the basis of [`crate::Informer`], and for programs that need little
//! of many objects.

use crate::{Client, Collection, ListOptions, ObjectList, WatchEvent, WatchOptions, WatchStream};
use futures::StreamExt;
use skep_base::{Backoff, Delays};
use skep_object::{Object, Reason, Status};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Minimum and maximum delay before a failed list or watch is retried; it doubles after each failure. A watch that has lasted longer is
/// continued at once, since another server may serve it. The maximum adds to the time for which a restart of the server holds up pods.
pub const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(6));

/// What a [`Follower`] receives.
#[derive(Clone, Debug)]
pub enum CollectionUpdate {
    /// A page of a list. Objects that are on none of its pages do not exist any more.
    Page {
        /// The objects, by namespace and name.
        items: Vec<Arc<Object>>,
        /// Whether a new list begins; a list before it may be incomplete.
        is_first: bool,
        /// Whether the list is complete.
        is_last: bool,
    },
    /// A later change, or a bookmark.
    Event(WatchEvent),
}

/// The next request, or the running watch.
enum Position {
    List { token: Option<String> },
    Watch,
    Watching { events: WatchStream, from: u64, since: Instant },
}

/// Lists a collection, then watches it; lists it again when the watch cannot be continued.
pub struct Follower {
    client: Arc<dyn Client>,
    collection: Collection,
    list: ListOptions,
    position: Position,
    reached: u64,
    /// Delay after the next failure.
    delays: Delays,
    /// When the next request may be sent.
    retry_at: Option<Instant>,
    is_forbidden: bool,
}

impl Follower {
    /// Follows the objects that match the selectors of `list`. Its limit is the size of a page; 0 lists all objects at once.
    pub fn new(client: Arc<dyn Client>, collection: Collection, list: ListOptions) -> Self {
        Follower {
            client,
            collection,
            list,
            position: Position::List { token: None },
            reached: 0,
            delays: BACKOFF.delays(),
            retry_at: None,
            is_forbidden: false,
        }
    }

    /// The revision up to which all changes were received, once a list is complete.
    pub fn reached(&self) -> u64 {
        self.reached
    }

    /// Waits for the next update. No update is lost if the future is dropped.
    ///
    /// # Errors
    /// When a request fails. The next call tries again, after a delay that grows with each failure.
    pub async fn next_update(&mut self) -> Result<CollectionUpdate, Status> {
        loop {
            if let Some(at) = self.retry_at {
                tokio::time::sleep_until(at).await;
                self.retry_at = None;
            }
            let now = Instant::now();
            match &mut self.position {
                Position::List { token } => {
                    let options = ListOptions { continue_token: token.clone(), ..self.list.clone() };
                    return match self.client.list(&self.collection, &options).await {
                        Ok(page) => Ok(self.listed(page, options.continue_token.is_none())),
                        Err(status) => Err(self.failed(status)),
                    };
                }
                Position::Watch => {
                    let options = WatchOptions {
                        label_selector: self.list.label_selector.clone(),
                        field_selector: self.list.field_selector.clone(),
                        revision: Some(self.reached),
                        bookmarks: true,
                        ..WatchOptions::default()
                    };
                    match self.client.watch(&self.collection, &options).await {
                        Ok(events) => {
                            self.position = Position::Watching { events, from: self.reached, since: now };
                        }
                        Err(status) => return Err(self.failed(status)),
                    }
                }
                Position::Watching { events, from, since } => {
                    let (from, since) = (*from, *since);
                    let event = events.next().await;
                    match event {
                        Some(Ok(event)) => {
                            self.reached = self.reached.max(revision(&event));
                            return Ok(CollectionUpdate::Event(event));
                        }
                        Some(Err(status)) => {
                            let has_lasted = since.elapsed() > self.delays.upcoming();
                            let status = self.failed(status);
                            if !has_lasted {
                                return Err(status);
                            }
                            self.delays.reset();
                            self.retry_at = None;
                        }
                        None => {
                            self.position = Position::Watch;
                            self.delays.reset();
                            // Avoids a tight loop if the server ends watches immediately.
                            self.retry_at = (self.reached == from).then_some(since + BACKOFF.first);
                        }
                    }
                }
            }
        }
    }

    fn listed(&mut self, page: ObjectList, is_first: bool) -> CollectionUpdate {
        if is_first {
            // Later pages show the same revision.
            self.reached = page.revision;
        }
        self.delays.reset();
        self.is_forbidden = false;
        let is_last = page.continue_token.is_none();
        self.position = match page.continue_token {
            None => Position::Watch,
            token => Position::List { token },
        };
        CollectionUpdate::Page { items: page.items, is_first, is_last }
    }

    /// Logs a failure, and decides how to continue after it.
    fn failed(&mut self, status: Status) -> Status {
        let path = self.collection.path();
        let is_forbidden = status.reason == Reason::Forbidden;
        // Only the first time, since every retry is refused until a role permits it.
        if is_forbidden && !self.is_forbidden {
            tracing::warn!(%path, %status, "the API server refuses a list or watch; retrying until a role permits it");
        } else {
            tracing::debug!(%path, %status, "list or watch failed; retrying");
        }
        self.is_forbidden = is_forbidden;
        // A watch resumes, unless its revision is too old or the resource was removed.
        let must_list =
            matches!(self.position, Position::List { .. }) || status.is_expired() || status.code == 404;
        self.position = if must_list { Position::List { token: None } } else { Position::Watch };
        self.retry_at = Some(Instant::now() + self.delays.failed());
        status
    }
}

fn revision(event: &WatchEvent) -> u64 {
    match event {
        WatchEvent::Added(object) | WatchEvent::Modified(object) | WatchEvent::Deleted(object) => {
            object.revision()
        }
        WatchEvent::Bookmark { revision, .. } => *revision,
    }
}
