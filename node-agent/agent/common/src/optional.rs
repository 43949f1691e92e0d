//! Follows a small collection that the API server may lack, such as one of another distribution without the chart's definitions.

use crate::tasks;
use skep_client::{Client, Collection, CollectionUpdate, Follower, ListOptions, WatchEvent};
use skep_object::{Object, Status};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Interval between searches for the kind, until it is installed.
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);
/// Refusals in a row after which known objects are dropped. A server that has just started may not know definitions and roles yet.
const CERTAIN: u32 = 5;

/// All objects, by name; `None` until they are known.
pub type Objects = watch::Receiver<Option<Arc<Vec<Arc<Object>>>>>;

/// Follows the objects of a collection that match `options`. There are none while the server refuses to list them.
pub fn follow(client: Arc<dyn Client>, collection: Collection, options: ListOptions) -> Objects {
    let (published, objects) = watch::channel(None);
    let mut follower = Follower::new(client, collection, options);
    tasks::spawn(async move {
        let (mut known, mut refusals) = (BTreeMap::new(), 0);
        loop {
            let update = follower.next_update().await;
            refusals = if update.as_ref().is_err_and(is_refusal) { refusals + 1 } else { 0 };
            let is_complete = match update {
                Ok(update) => apply(&mut known, update),
                Err(_) if refusals >= CERTAIN => {
                    known.clear();
                    true
                }
                Err(_) => false,
            };
            if is_complete {
                published.send_replace(Some(Arc::new(known.values().cloned().collect())));
            }
            if refusals >= CERTAIN {
                tokio::time::sleep(SEARCH_INTERVAL).await;
            }
        }
    });
    objects
}

/// Whether the server lacks a collection, or does not let the agent read it.
pub fn is_refusal(status: &Status) -> bool {
    matches!(status.code, 403 | 404)
}

/// Returns whether `known` has changed and is complete.
fn apply(known: &mut BTreeMap<Box<str>, Arc<Object>>, update: CollectionUpdate) -> bool {
    let named = |object: Arc<Object>| (object.meta().name.clone(), object);
    match update {
        CollectionUpdate::Page { items, is_first, is_last } => {
            if is_first {
                known.clear();
            }
            known.extend(items.into_iter().map(named));
            return is_last;
        }
        CollectionUpdate::Event(WatchEvent::Added(object) | WatchEvent::Modified(object)) => {
            known.extend([named(object)])
        }
        CollectionUpdate::Event(WatchEvent::Deleted(object)) => drop(known.remove(&object.meta().name)),
        CollectionUpdate::Event(WatchEvent::Bookmark { .. }) => return false,
    }
    true
}
