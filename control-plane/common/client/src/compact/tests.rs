//! Tests of the format. Those with a server are in `skep-apiserver`.

use super::*;
use crate::WatchEvent;
use bytes::BytesMut;
use serde_json::{Value, json};
use std::sync::Arc;

fn slice(revision: u64, ready: impl Iterator<Item = bool>) -> Object {
    let endpoint = |(number, ready): (usize, bool)| {
        let pod = json!({"kind": "Pod", "namespace": "d", "name": format!("web-{number}"), "uid": format!("u{number}")});
        json!({"addresses": [format!("10.0.{}.{}", number / 250, number % 250)], "conditions": {"ready": ready}, "targetRef": pod})
    };
    let endpoints: Vec<Value> = ready.enumerate().map(endpoint).collect();
    let slice =
        json!({"metadata": {"namespace": "d", "name": "s"}, "endpoints": endpoints, "ports": [{"port": 80}]});
    Object::from_value(slice, revision, &[]).unwrap()
}

fn change(old: Option<&Object>, new: &Object) -> BytesMut {
    let (old, mut out) = (old.map(|old| Kind::Slices.reduce(old)), BytesMut::new());
    write_change(new, old.as_deref(), Some(&Kind::Slices.reduce(new)), &mut out);
    out.truncate(out.len() - 1);
    out
}

fn mirror_with(object: &Object) -> Mirror {
    let mirror = Mirror::new(Kind::Slices);
    let mut reader = mirror.reader();
    for line in [b"*", &change(None, object)[..], b"= 1"] {
        reader.read(line).unwrap();
    }
    mirror
}

#[test]
fn a_changed_endpoint_is_sent_alone_whatever_the_size_of_its_slice() {
    for size in [10, 1000] {
        let (old, new) = (slice(1, (0..size).map(|_| true)), slice(2, (0..size).map(|at| at != 5)));
        let (mirror, line) = (mirror_with(&old), change(Some(&old), &new));
        assert!(line.len() < 180, "{line:?}");
        let mut reader = mirror.reader();
        assert!(!reader.read(&line).unwrap());
        assert_eq!(mirror.informer().list()[0].revision(), 1, "the batch is incomplete");
        assert!(reader.read(b"= 3").unwrap());
        let kept = &mirror.informer().list()[0];
        assert_eq!((kept.revision(), kept.body()), (2, &Kind::Slices.reduce(&new)));
        assert_eq!((mirror.informer().reached(), *mirror.reached().borrow()), (3, 3));
    }
}

#[test]
fn the_revision_advances_after_all_changes_of_a_batch() {
    let mirror = mirror_with(&slice(1, [true].into_iter()));
    let (informer, seen) = (mirror.informer().clone(), Arc::new(parking_lot::Mutex::new(Vec::new())));
    let noted = seen.clone();
    mirror.informer().add_event_handler(move |_| noted.lock().push(informer.reached()));
    let mut reader = mirror.reader();
    for line in [r#"+ 7 {"metadata":{"namespace":"d","name":"a"}}"#, "- d/s", "= 9"] {
        reader.read(line.as_bytes()).unwrap();
    }
    assert_eq!(*seen.lock(), [1, 1, 1]);
}

#[test]
fn lines_that_do_not_fit_demand_a_new_list() {
    let versions = [0, 1, 2].map(|unready| slice(unready + 1, (0..10).map(|at| at != unready)));
    let mirror = mirror_with(&versions[0]);
    let checksum = crc32fast::hash(mirror.informer().list()[0].body());
    let edited = |edits: &str| format!("~ 2 d/s {checksum} {edits}");
    let of_another_version = String::from_utf8(change(Some(&versions[1]), &versions[2]).to_vec()).unwrap();
    let invalid = ["", "x", "= x", "+ 2 {", "- s", "~ 2 d/other 0 0 0 {}"].map(str::to_owned);
    let edits = ["0 99999 ", "99999 1 ", "1 18446744073709551615 ", "0 5 ", "0", ""].map(edited);
    for line in invalid.into_iter().chain(edits).chain([of_another_version]) {
        assert!(mirror.reader().read(line.as_bytes()).unwrap_err().is_expired(), "{line}");
    }
}

#[test]
fn heartbeats_of_an_ordinary_watch_change_no_node() {
    let mirror = Mirror::new(Kind::Nodes);
    let mut changes = mirror.informer().subscribe();
    for (revision, ready) in [(1, "True"), (2, "True"), (3, "False")] {
        let conditions = json!([{"type": "Ready", "status": ready, "lastHeartbeatTime": revision}]);
        let node =
            json!({"metadata": {"name": "n"}, "status": {"conditions": conditions, "images": [revision]}});
        let event = WatchEvent::Modified(Arc::new(Object::from_value(node, revision, &[]).unwrap()));
        mirror.reader().read_event(&event).unwrap();
        assert_eq!((changes.try_recv().is_ok(), mirror.informer().reached()), (revision != 2, revision));
    }
}
