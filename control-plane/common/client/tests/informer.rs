//! Informers and followers, with prepared responses to their lists and watches.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use parking_lot::Mutex;
use serde_json::json;
use skep_client::follow::BACKOFF;
use skep_client::{
    Change, Collection, CollectionUpdate, Follower, Informer, ListOptions, ObjectList, WatchEvent,
};
use skep_memory_api::{Api, Script};
use skep_object::{Object, Status};
use std::sync::Arc;
use std::time::Duration;

fn object(name: &str, revision: u64) -> Arc<Object> {
    let value = json!({"apiVersion": "v1", "kind": "X", "metadata": {"namespace": "d", "name": name}});
    Arc::new(Object::from_value(value, revision, &[]).unwrap())
}

fn failure() -> Result<ObjectList, Status> {
    Err(Status::internal("the list has failed"))
}

fn list(items: &[(&str, u64)], revision: u64) -> Result<ObjectList, Status> {
    Ok(ObjectList {
        items: items.iter().map(|(n, r)| object(n, *r)).collect(),
        revision,
        continue_token: None,
    })
}

#[tokio::test(start_paused = true)]
async fn informers_recover_from_errors_and_expired_watches() {
    let api = Api::scripted(Script {
        lists: [failure(), list(&[("a", 1), ("b", 2)], 2), list(&[("b", 9), ("c", 8)], 9)].into(),
        watches: [
            vec![Ok(WatchEvent::Modified(object("a", 3))), Ok(WatchEvent::Deleted(object("b", 4)))],
            vec![
                Ok(WatchEvent::Bookmark { revision: 6, initial_events_end: false }),
                Err(Status::expired("too old")),
            ],
        ]
        .into(),
        ..Script::default()
    });
    let informer = Informer::all(api.clone(), Collection::core("xs"));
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
    assert_eq!(api.requests().watched_from, [Some(2), Some(4), Some(9)]);
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_has_lasted_is_continued_without_delay() {
    let lost = || vec![Err(Status::unavailable("connection lost"))];
    let silence = Duration::from_secs(60);
    let api = Api::scripted(Script {
        lists: [list(&[], 7)].into(),
        // The third one ends without an error.
        watches: [lost(), lost(), Vec::new()].into(),
        silence,
        ..Script::default()
    });
    let _informer = Informer::all(api.clone(), Collection::core("xs"));
    tokio::time::sleep(silence * 4).await;
    assert_eq!(api.requests().watched_from, [Some(7); 4], "the collection is listed once");
    let started = api.requests().watched_at;
    // The clock of this test stands still while anything runs.
    assert!(started.windows(2).all(|pair| pair[1] - pair[0] < silence + BACKOFF.first), "{started:?}");
}

#[tokio::test(start_paused = true)]
async fn late_subscribers_get_existing_objects() {
    let api = Api::scripted(Script { lists: [list(&[("a", 1)], 1)].into(), ..Script::default() });
    let informer = Informer::all(api, Collection::core("xs"));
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
        Api::scripted(Script {
            lists: [Ok(ObjectList { items, revision: 4, continue_token: None })].into(),
            watches: [events].into(),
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

#[tokio::test(start_paused = true)]
async fn an_interrupted_list_begins_again_with_its_first_page() {
    let page = |name: &str, revision, token: Option<&str>| {
        let page = list(&[(name, 1)], revision).unwrap();
        Ok(ObjectList { continue_token: token.map(str::to_owned), ..page })
    };
    let pages = [
        page("a", 5, Some("more")),
        failure(),
        page("a", 7, Some("rest")),
        // Written since the first page, from which the watch therefore continues.
        page("b", 8, None),
    ];
    let api = Api::scripted(Script { lists: pages.into(), ..Script::default() });
    let options = ListOptions { limit: 1, ..ListOptions::default() };
    let mut follower = Follower::new(api.clone(), Collection::core("xs"), options);
    let mut received = Vec::new();
    for _ in 0..4 {
        received.push(match follower.next_update().await {
            Ok(CollectionUpdate::Page { items, is_first, is_last }) => {
                Some((items[0].meta().name.to_string(), is_first, is_last))
            }
            Ok(CollectionUpdate::Event(event)) => panic!("{event:?}"),
            Err(_) => None,
        });
    }
    let page = |name: &str, is_first, is_last| Some((name.to_owned(), is_first, is_last));
    assert_eq!(received, [page("a", true, false), None, page("a", true, false), page("b", false, true)]);
    let tokens = [None, Some("more".to_owned()), None, Some("rest".to_owned())];
    assert_eq!(api.requests().listed_from, tokens);
    let watch = tokio::time::timeout(Duration::from_secs(60), follower.next_update()).await;
    assert!(watch.is_err() && follower.reached() == 7);
    assert_eq!(api.requests().watched_from, [Some(7)]);
}
