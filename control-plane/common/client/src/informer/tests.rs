use super::*;
use crate::follow::BACKOFF;
use crate::{DeleteOptions, ObjectList, Patch, Target, WatchOptions, WatchStream, WriteOptions};
use async_trait::async_trait;
use futures::StreamExt;
use serde_json::{Value, json};
use skep_object::Status;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// A client that returns prepared responses to list and watch requests, in order.
#[derive(Default)]
pub(crate) struct Script {
    pub(crate) lists: Mutex<VecDeque<Result<ObjectList, Status>>>,
    /// The continue token of each list request.
    pub(crate) listed_from: Mutex<Vec<Option<String>>>,
    pub(crate) watches: Mutex<VecDeque<Vec<Result<WatchEvent, Status>>>>,
    pub(crate) watched_from: Mutex<Vec<Option<u64>>>,
    /// Time from the start of each watch to its first event.
    pub(crate) silence: Duration,
    /// When each watch has started.
    pub(crate) watched_at: Mutex<Vec<Instant>>,
}

fn object(name: &str, revision: u64) -> Arc<Object> {
    let value = json!({"apiVersion": "v1", "kind": "X", "metadata": {"namespace": "d", "name": name}});
    Arc::new(Object::from_value(value, revision, &[]).unwrap())
}

pub(crate) fn unexpected<T>() -> Result<T, Status> {
    Err(Status::internal("unexpected request"))
}

#[async_trait]
impl Client for Script {
    async fn list(&self, _: &Collection, options: &ListOptions) -> Result<ObjectList, Status> {
        self.listed_from.lock().push(options.continue_token.clone());
        self.lists.lock().pop_front().unwrap_or_else(unexpected)
    }
    async fn watch(&self, _: &Collection, options: &WatchOptions) -> Result<WatchStream, Status> {
        self.watched_from.lock().push(options.revision);
        self.watched_at.lock().push(Instant::now());
        let Some(events) = self.watches.lock().pop_front() else {
            return Ok(futures::stream::pending().boxed());
        };
        if !self.silence.is_zero() {
            tokio::time::sleep(self.silence).await;
        }
        Ok(futures::stream::iter(events).boxed())
    }
    async fn get(&self, _: &Target) -> Result<Arc<Object>, Status> {
        unexpected()
    }
    async fn create(&self, _: &Collection, _: Value, _: &WriteOptions) -> Result<Arc<Object>, Status> {
        unexpected()
    }
    async fn create_subresource(
        &self,
        _: &Target,
        _: Value,
        _: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        unexpected()
    }
    async fn update(&self, _: &Target, _: Value, _: &WriteOptions) -> Result<Arc<Object>, Status> {
        unexpected()
    }
    async fn patch(&self, _: &Target, _: &Patch, _: &WriteOptions) -> Result<Arc<Object>, Status> {
        unexpected()
    }
    async fn delete(&self, _: &Target, _: &DeleteOptions) -> Result<Option<Arc<Object>>, Status> {
        unexpected()
    }
    async fn delete_collection(
        &self,
        _: &Collection,
        _: &ListOptions,
        _: &DeleteOptions,
    ) -> Result<(), Status> {
        unexpected()
    }
}

pub(crate) fn list(items: &[(&str, u64)], revision: u64) -> Result<ObjectList, Status> {
    Ok(ObjectList {
        items: items.iter().map(|(n, r)| object(n, *r)).collect(),
        revision,
        continue_token: None,
    })
}

#[tokio::test(start_paused = true)]
async fn informers_recover_from_errors_and_expired_watches() {
    let script = Arc::new(Script {
        lists: Mutex::new(
            [unexpected(), list(&[("a", 1), ("b", 2)], 2), list(&[("b", 9), ("c", 8)], 9)].into(),
        ),
        watches: Mutex::new(
            [
                vec![Ok(WatchEvent::Modified(object("a", 3))), Ok(WatchEvent::Deleted(object("b", 4)))],
                vec![
                    Ok(WatchEvent::Bookmark { revision: 6, initial_events_end: false }),
                    Err(Status::expired("too old")),
                ],
            ]
            .into(),
        ),
        ..Script::default()
    });
    let informer = Informer::all(script.clone(), Collection::core("xs"));
    let mut changes = informer.subscribe();
    let summary = |change: &Change| {
        let side =
            |o: &Option<Arc<Object>>| o.as_ref().map(|o| format!("{}@{}", o.meta().name, o.revision()));
        (side(&change.old), side(&change.new))
    };
    // A handler that panics affects neither the view nor the other handlers.
    informer.add_event_handler(|change| assert_ne!(change.new.as_ref().map_or(0, |o| o.revision()), 3));
    let handled = Arc::new(Mutex::new(Vec::new()));
    let sink = handled.clone();
    informer.add_event_handler(move |change| sink.lock().push(summary(change)));
    informer.synced().await;
    let mut received = Vec::new();
    for _ in 0..7 {
        received.push(summary(&changes.recv().await.unwrap()));
    }
    let row = |old: Option<&str>, new: Option<&str>| (old.map(str::to_owned), new.map(str::to_owned));
    assert_eq!(
        received,
        [
            row(None, Some("a@1")),
            row(None, Some("b@2")),
            row(Some("a@1"), Some("a@3")),
            row(Some("b@2"), None),
            row(Some("a@3"), None), // deleted while the watch had expired
            row(None, Some("b@9")),
            row(None, Some("c@8")),
        ]
    );
    tokio::task::yield_now().await;
    assert_eq!(*handled.lock(), received);
    assert_eq!(informer.namespace("d").len(), 2);
    assert!(informer.get("d", "a").is_none());
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(*script.watched_from.lock(), [Some(2), Some(4), Some(9)]);
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_has_lasted_is_continued_without_delay() {
    let lost = || vec![Err(Status::unavailable("connection lost"))];
    let silence = Duration::from_secs(60);
    let script = Arc::new(Script {
        lists: Mutex::new([list(&[], 7)].into()),
        // The third one ends without an error.
        watches: Mutex::new([lost(), lost(), Vec::new()].into()),
        silence,
        ..Script::default()
    });
    let _informer = Informer::all(script.clone(), Collection::core("xs"));
    tokio::time::sleep(silence * 4).await;
    assert_eq!(*script.watched_from.lock(), [Some(7); 4], "the collection is listed once");
    let started = script.watched_at.lock();
    // The clock of this test stands still while anything runs.
    assert!(started.windows(2).all(|pair| pair[1] - pair[0] < silence + BACKOFF.first), "{started:?}");
}

#[tokio::test(start_paused = true)]
async fn late_subscribers_get_existing_objects() {
    let script = Arc::new(Script { lists: Mutex::new([list(&[("a", 1)], 1)].into()), ..Script::default() });
    let informer = Informer::all(script, Collection::core("xs"));
    informer.synced().await;
    let first = informer.subscribe().recv().await.unwrap();
    assert!(first.old.is_none() && first.new.is_some());
    let handled = Arc::new(Mutex::new(Vec::new()));
    let sink = handled.clone();
    informer.add_event_handler(move |change| sink.lock().push((change.old.is_none(), change.new.is_some())));
    assert_eq!(*handled.lock(), [(true, true)]);
}

#[tokio::test(start_paused = true)]
async fn the_label_index_follows_changes() {
    let of = |namespace: &str, name: &str, revision: u64, app: &str| {
        let metadata = json!({"namespace": namespace, "name": name, "labels": {"early": app, "late": app}});
        let value = json!({"apiVersion": "v1", "kind": "X", "metadata": metadata});
        Arc::new(Object::from_value(value, revision, &[]).unwrap())
    };
    let items = vec![of("d", "a", 1, "web"), of("d", "b", 2, "web"), of("e", "a", 3, "web"), object("c", 4)];
    let events = vec![
        Ok(WatchEvent::Modified(of("d", "a", 5, "db"))),
        Ok(WatchEvent::Added(of("d", "x", 6, "web"))),
        Ok(WatchEvent::Deleted(of("d", "b", 7, "web"))),
    ];
    let informer = Informer::all(
        Arc::new(Script {
            lists: Mutex::new([Ok(ObjectList { items, revision: 4, continue_token: None })].into()),
            watches: Mutex::new([events].into()),
            ..Script::default()
        }),
        Collection::core("xs"),
    );
    let found = |label: &'static str, app: &str| -> Vec<String> {
        informer.labelled("d", label, app).iter().map(|o| o.meta().name.to_string()).collect()
    };
    assert!(found("early", "web").is_empty(), "nothing is listed yet");
    while informer.reached() < 7 {
        tokio::task::yield_now().await;
    }
    for label in ["early", "late"] {
        assert_eq!((found(label, "web"), found(label, "db")), (vec!["x".to_owned()], vec!["a".to_owned()]));
    }
}
