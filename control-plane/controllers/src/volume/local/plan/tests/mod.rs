use super::*;
use crate::testing::view;
use crate::volume::local::model::{
    has_finalizer, is_elsewhere, is_released, with_finalizer, without_finalizer,
};
use crate::volume::plan::PROVISIONER;
use serde_json::json;
use skep_object::json::text;
use skep_object::local_volumes::{self, LocalVolumes};
use skep_object::well_known::SELECTED_NODE;

mod existing;

const NAME: &str = "pvc-0a1";

fn now() -> Timestamp {
    "2026-05-01T12:00:00Z".parse().unwrap()
}

fn node(requests: &[(&str, Request)]) -> Node {
    let requests = requests.iter().map(|(name, request)| ((*name).to_owned(), request.clone()));
    Node {
        name: "n1".to_owned(),
        uid: "u1".to_owned(),
        hostname: "host1".to_owned(),
        directory: Some(LocalVolumes {
            path: "/var/lib/skep/volumes".to_owned(),
            free: "10Gi".to_owned(),
            ..LocalVolumes::default()
        }),
        requests: requests.collect(),
    }
}

fn claim() -> Claim {
    Claim {
        tree: json!({
            "metadata": {"name": "data", "namespace": "d", "uid": "0a1", "resourceVersion": "7", "annotations": {
                PROVISIONER[0]: local_volumes::PROVISIONER, SELECTED_NODE: "n1"}},
            "spec": {"storageClassName": "skep-local", "accessModes": ["ReadWriteOnce"], "volumeMode": "Filesystem",
                "resources": {"requests": {"storage": "2Gi"}}},
        }),
        class: Some(view(
            &json!({"metadata": {"name": "skep-local"}, "volumeBindingMode": "WaitForFirstConsumer",
            "reclaimPolicy": "Delete", "mountOptions": ["noatime"]}),
        )),
    }
}

/// The PersistentVolume of [`claim`] in a phase.
fn volume(phase: &str) -> Value {
    let node = node(&[]);
    let mut volume = claim().volume(&node, node.directory.as_ref().unwrap());
    volume["status"] = json!({"phase": phase});
    volume
}

/// That volume after its claim and the object itself were deleted.
fn purged() -> Value {
    let mut volume = volume("Released");
    volume["metadata"]["deletionTimestamp"] = now().to_string().into();
    volume
}

fn without_claims(volumes: &[Value]) -> Vec<Volume> {
    volumes.iter().cloned().map(Volume::from).collect()
}

fn create() -> Request {
    Request::Create(claim().terms())
}

fn failed(why: &str) -> Request {
    Request::Failed(why.to_owned())
}

/// The plan for a node with these requests, after the progress of an earlier plan.
fn next(before: &Plan, requests: &[(&str, Request)], claims: &[Claim], volumes: &[Value]) -> Plan {
    plan(&node(requests), claims, &without_claims(volumes), &before.progress, now())
}

fn requests(all: &[(&str, Request)]) -> Requests {
    node(all).requests
}

#[test]
fn a_volume_is_created_once_the_node_has_made_its_directory() {
    let claims = [claim()];
    let asked = next(&Plan::default(), &[], &claims, &[]);
    assert_eq!((&asked.requests, asked.actions.len()), (&requests(&[(NAME, create())]), 0));
    let waiting = next(&asked, &[(NAME, create())], &claims, &[]);
    assert_eq!((&waiting.requests, waiting.actions.len()), (&asked.requests, 0));

    let done = next(&waiting, &[], &claims, &[]);
    let [Action::Create(volume)] = done.actions.as_slice() else { panic!("{done:?}") };
    assert!(done.requests.is_empty());
    assert_eq!(volume["metadata"]["name"], NAME);
    assert_eq!(volume["spec"]["local"]["path"], "/var/lib/skep/volumes/pvc-0a1");
    assert_eq!(volume["spec"]["capacity"], json!({"storage": "2Gi"}));
    assert_eq!(volume["spec"]["claimRef"]["uid"], "0a1");
    assert_eq!(volume["spec"]["mountOptions"], json!(["noatime"]));
    let terms = &volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
    assert_eq!(terms[0]["matchExpressions"][0]["values"], json!(["host1"]));
    assert!(has_finalizer(volume));

    let bound = next(&done, &[], &[], std::slice::from_ref(volume));
    assert_eq!(bound, Plan::default());
}

#[test]
fn after_a_restart_a_pending_request_is_not_forgotten() {
    let seen = next(&Plan::default(), &[(NAME, create())], &[claim()], &[]);
    assert!(matches!(next(&seen, &[], &[claim()], &[]).actions.as_slice(), [Action::Create(_)]));
}

#[test]
fn a_node_that_was_registered_anew_is_asked_again() {
    let first = node(&[]);
    let asked = plan(&first, &[claim()], &[], &Progress::default().of(&first), now());
    assert_eq!(asked.progress.clone().of(&first), asked.progress);
    let second = Node { uid: "u2".to_owned(), ..node(&[]) };
    let again = plan(&second, &[claim()], &[], &asked.progress.of(&second), now());
    assert_eq!((&again.requests, again.actions.len()), (&asked.requests, 0), "it has made no directory");
}

#[test]
fn many_claims_do_not_exceed_the_size_of_annotations() {
    let claims: Vec<Claim> = (0..MAX_REQUESTS + 1)
        .map(|number| {
            let mut claim = claim();
            claim.tree["metadata"]["uid"] = format!("{number:04}").into();
            claim
        })
        .collect();
    let asked = next(&Plan::default(), &[], &claims, &[]);
    assert_eq!((asked.requests.len(), asked.actions.len()), (MAX_REQUESTS, 0));
    let rest = next(&asked, &[], &claims, &[]);
    assert_eq!((rest.requests.len(), rest.actions.len()), (1, MAX_REQUESTS));
}

#[test]
fn claims_go_to_another_node_if_this_one_cannot_make_the_volume() {
    let reason = |node: &Node, progress: &Progress| {
        let plan = plan(node, &[claim()], &[], progress, now());
        let [Action::ReportClaim(_, why), Action::Reschedule(_)] = plan.actions.as_slice() else {
            panic!("{plan:?}")
        };
        assert_eq!((plan.requests.len(), plan.progress.sent.len()), (0, 0), "the next attempt is a new one");
        why.clone()
    };
    let asked = next(&Plan::default(), &[], &[claim()], &[]).progress;
    let why = reason(&node(&[(NAME, failed("read-only file system"))]), &asked);
    assert!(why.contains("n1 cannot make the volume: read-only file system"), "{why}");
    let mut full = node(&[]);
    full.directory =
        Some(LocalVolumes { path: "/v".to_owned(), free: "1Gi".to_owned(), ..LocalVolumes::default() });
    let why = reason(&full, &Progress::default());
    assert!(why.contains("only 1Gi") && why.contains("requests 2Gi"), "{why}");
    let without = Node { directory: None, ..node(&[]) };
    assert!(reason(&without, &Progress::default()).contains("--local-volumes-dir"));
}

#[test]
fn unsupported_claims_are_refused_with_a_remedy() {
    let refusal = |pointer: &str, value: Value| {
        let mut claim = claim();
        let (parent, field) = pointer.rsplit_once('/').unwrap();
        claim.tree.pointer_mut(parent).unwrap()[field] = value;
        let plan = next(&Plan::default(), &[], &[claim.clone()], &[]);
        let [Action::ReportClaim(_, why)] = plan.actions.as_slice() else { panic!("{plan:?}") };
        assert!(plan.requests.is_empty());
        assert_eq!(next(&plan, &[], &[claim], &[]).actions, [], "reported again at once");
        why.clone()
    };
    assert!(refusal("/spec/volumeMode", "Block".into()).contains("volumeMode: Filesystem"));
    for mode in ["ReadWriteMany", "ReadOnlyMany"] {
        let why = refusal("/spec/accessModes", json!(["ReadWriteOnce", mode]));
        assert!(why.contains(mode) && why.contains("with ReadWriteOnce"), "{why}");
    }
    let source = json!({"kind": "PersistentVolumeClaim", "name": "other"});
    assert!(refusal("/spec/dataSource", source).contains("spec.dataSource"));
    let mut single = claim();
    single.tree["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
    assert_eq!(single.problem(), None);
    let immediate = Claim { class: Some(view(&json!({"volumeBindingMode": "Immediate"}))), ..claim() };
    assert!(immediate.problem().unwrap().contains("WaitForFirstConsumer"));
    for (name, right) in
        [("allowOvercommit", "\"true\" or"), ("enforceSize", "\"true\" or"), ("keepDeletedFor", "24h")]
    {
        let mut wrong = claim();
        wrong.class.as_mut().unwrap().parameters = view(&json!({name: "yes"}));
        assert!(wrong.problem().is_some_and(|why| why.contains(name) && why.contains(right)), "{name}");
    }
    assert!(Claim { class: None, ..claim() }.problem().unwrap().contains("\"skep-local\" does not exist"));
}

#[test]
fn the_directory_of_a_deleted_claim_is_removed() {
    // The claim is deleted while the node works, or after it has finished.
    let asked = next(&Plan::default(), &[], &[claim()], &[]);
    for present in [&[(NAME, create())][..], &[]] {
        let removed = next(&asked, present, &[], &[]);
        assert_eq!(removed.requests, requests(&[(NAME, Request::Remove)]));
        assert_eq!(next(&removed, &[], &[], &[]), Plan::default());
        // The claim has come back to this node.
        let again = next(&removed, &[(NAME, Request::Remove)], &[claim()], &[]);
        assert_eq!(again.requests, requests(&[(NAME, create())]));
    }
}

#[test]
fn volumes_in_use_are_never_removed() {
    let asked = next(&Plan::default(), &[], &[claim()], &[]);
    for phase in ["Pending", "Available", "Bound"] {
        let volumes = [volume(phase)];
        for present in [&[(NAME, create())][..], &[]] {
            let plan = next(&asked, present, &[], &volumes);
            assert!(!plan.requests.values().any(|request| *request == Request::Remove), "{phase}: {plan:?}");
            assert_eq!(
                discarded(&node(present), &[], &without_claims(&volumes), &asked.progress),
                Vec::<String>::new()
            );
        }
    }
    assert_eq!(discarded(&node(&[]), &[], &[], &asked.progress), [NAME]);
}

#[test]
fn purged_volumes_are_deleted_after_their_data() {
    let volumes = [purged()];
    let asked = next(&Plan::default(), &[], &[], &volumes);
    assert_eq!((&asked.requests, asked.actions.len()), (&requests(&[(NAME, Request::Remove)]), 0));
    let done = next(&asked, &[], &[], &volumes);
    assert_eq!(done.actions, [Action::Delete(volumes[0].clone())]);
    assert_eq!(next(&done, &[], &[], &volumes).actions, done.actions, "a failed deletion is not repeated");
    assert_eq!(next(&done, &[], &[], &[]), Plan::default());
}

#[test]
fn data_stays_if_an_administrator_retains_the_volume_in_time() {
    let asked = next(&Plan::default(), &[], &[], &[purged()]);
    let mut retained = purged();
    retained["spec"]["persistentVolumeReclaimPolicy"] = "Retain".into();
    let plan = next(&asked, &[(NAME, Request::Remove)], &[], &[retained]);
    assert!(plan.requests.is_empty() && plan.progress == Progress::default());
    let [Action::Update(changed)] = plan.actions.as_slice() else { panic!("{plan:?}") };
    assert!(!has_finalizer(changed), "nothing would remove the finalizer later");
}

#[test]
fn data_outside_of_the_present_directory_does_not_count_as_deleted() {
    let volumes = [purged()];
    let asked = next(&Plan::default(), &[], &[], &volumes);
    let mut moved = node(&[]);
    moved.directory =
        Some(LocalVolumes { path: "/srv".to_owned(), free: "10Gi".to_owned(), ..LocalVolumes::default() });
    let found = plan(&moved, &[], &without_claims(&volumes), &asked.progress, now());
    let [Action::ReportVolume(_, why)] = found.actions.as_slice() else { panic!("{found:?}") };
    assert!(why.contains("/var/lib/skep/volumes/pvc-0a1 on node n1"), "{why}");
    assert!(found.requests.is_empty());
}

#[test]
fn edited_annotations_do_not_make_a_volume_look_unused() {
    let mut edited = volume("Bound");
    let (own, other) = (node(&[]), Node { name: "n2".to_owned(), hostname: "host2".to_owned(), ..node(&[]) });
    assert!(!is_elsewhere(&edited, &own) && is_elsewhere(&edited, &other));
    edited["metadata"]["annotations"]["skep.dev/local-volume-node"] = "n2".into();
    assert!(!is_elsewhere(&edited, &own));
    edited["metadata"]["annotations"] = json!({});
    assert!(!is_elsewhere(&edited, &own) && !is_released(&edited));
    // Its provisioner is unknown now, which must neither delete the data nor keep the object.
    edited["status"]["phase"] = "Released".into();
    assert!(!is_released(&edited));
    assert_eq!(with_finalizer(&without_finalizer(&edited)), None);
}

#[test]
fn failed_deletions_are_reported_and_repeated_after_a_while() {
    let volumes = [purged()];
    let busy = [(NAME, failed("busy"))];
    let first = next(&Plan::default(), &busy, &[], &volumes);
    let [Action::ReportVolume(_, why)] = first.actions.as_slice() else { panic!("{first:?}") };
    assert!(why.contains("busy"));
    assert_eq!(first.requests, requests(&[(NAME, Request::Remove)]));
    let soon = next(&first, &busy, &[], &volumes);
    assert_eq!((soon.requests, soon.actions), (requests(&busy), vec![]));
    let later = now() + SignedDuration::from_secs(i64::from(RETRY_SECONDS));
    let later = plan(&node(&busy), &[], &without_claims(&volumes), &first.progress, later);
    assert_eq!((later.requests, later.actions.len()), (requests(&[(NAME, Request::Remove)]), 1));
}

#[test]
fn entries_that_name_no_volume_are_removed() {
    assert_eq!(next(&Plan::default(), &[("../etc", Request::Remove)], &[], &[]), Plan::default());
}

#[test]
fn volumes_of_a_deleted_node_are_deleted_and_its_claims_move() {
    let actions = without_node("n1", &[claim()], &without_claims(&[purged(), volume("Bound")]), now());
    assert!(
        matches!(
            actions.as_slice(),
            [Action::ReportClaim(..), Action::Reschedule(_), Action::Delete(gone)] if gone["status"]["phase"] == "Released"
        ),
        "{actions:?}"
    );
    assert_eq!(without_node("", &[claim()], &[], now()), [], "the scheduler has not selected a node yet");
}
