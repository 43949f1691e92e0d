//! Tests of single decisions.

use super::*;
use serde_json::{Value, json};
use skep_object::Object;

fn object(name: &str, spec: Value) -> Object {
    Object::from_value(
        json!({"metadata": {"name": name, "uid": format!("uid-{name}")}, "spec": spec}),
        0,
        &[],
    )
    .unwrap()
}

/// A level that neither lends nor borrows.
pub(super) fn level(name: &str, shares: u32, response: LimitResponse) -> PriorityLevel {
    let response = match response {
        LimitResponse::Queue(queuing) => json!({"type": "Queue", "queuing": {
            "queues": queuing.queues, "handSize": queuing.hand_size, "queueLengthLimit": queuing.queue_length_limit,
        }}),
        _ => json!({"type": "Reject"}),
    };
    let limited =
        json!({"nominalConcurrencyShares": shares, "borrowingLimitPercent": 0, "limitResponse": response});
    PriorityLevel::read(&object(name, json!({"type": "Limited", "limited": limited}))).unwrap()
}

/// A schema for all requests of some users, who have a flow each.
pub(super) fn schema(name: &str, level: &str, users: &[&str]) -> FlowSchema {
    let subjects: Vec<Value> =
        users.iter().map(|name| json!({"kind": "User", "user": {"name": name}})).collect();
    let resources = json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "clusterScope": true, "namespaces": ["*"]});
    let spec = json!({
        "priorityLevelConfiguration": {"name": level}, "matchingPrecedence": 100,
        "distinguisherMethod": {"type": "ByUser"},
        "rules": [{"subjects": subjects, "resourceRules": [resources]}],
    });
    FlowSchema::read(&object(name, spec)).unwrap()
}

/// Queues for which two flows practically never collide.
const MANY: LimitResponse =
    LimitResponse::Queue(config::Queuing { queues: 10_000_000, hand_size: 1, queue_length_limit: 3 });

const NOW: Duration = Duration::ZERO;

/// A server with 4 seats for `jane` and `joe`, and 5 for others.
fn limiter(response: LimitResponse) -> Limiter {
    let mut limiter = Limiter::new(9, NOW);
    let schemas = vec![schema("people", "people", &["jane", "joe"]), schema("lost", "none", &["*"])];
    limiter.configure(vec![level("people", 4, response)], schemas, NOW);
    limiter
}

fn arrive(limiter: &mut Limiter, user: &str, seats: u64) -> Outcome {
    let info = Arc::new(RequestInfo::parse("GET", "/api/v1/pods", ""));
    limiter.arrive(&UserInfo::new(user, &[]), &info, Some(seats), NOW).1
}

fn number(outcome: Outcome) -> u64 {
    match outcome {
        Outcome::Started(id) | Outcome::Waiting(id) => id,
        Outcome::Rejected(_) => panic!("rejected"),
    }
}

#[test]
fn requests_beyond_the_limit_are_rejected_without_queues() {
    let mut limiter = limiter(LimitResponse::Reject);
    let ids: Vec<u64> = (0..4).map(|_| number(arrive(&mut limiter, "jane", 1))).collect();
    assert_eq!(arrive(&mut limiter, "joe", 1), Outcome::Rejected(1));
    assert!(
        matches!(arrive(&mut limiter, "other", 1), Outcome::Started(_)),
        "other levels have their own seats"
    );
    limiter.leave(ids[0], NOW);
    limiter.leave(ids[0], NOW);
    assert!(matches!(arrive(&mut limiter, "joe", 1), Outcome::Started(_)));
    assert_eq!(arrive(&mut limiter, "joe", 1), Outcome::Rejected(1), "one request gives back one seat");
}

#[test]
fn waiting_requests_start_or_leave_their_queue() {
    let mut limiter = limiter(MANY);
    let running: Vec<u64> = (0..4).map(|_| number(arrive(&mut limiter, "jane", 1))).collect();
    let waiting: Vec<Outcome> = (0..3).map(|_| arrive(&mut limiter, "jane", 1)).collect();
    assert!(waiting.iter().all(|outcome| matches!(outcome, Outcome::Waiting(_))), "{waiting:?}");
    assert_eq!(arrive(&mut limiter, "jane", 1), Outcome::Rejected(1), "her queue is full");
    let joe = arrive(&mut limiter, "joe", 1);
    assert!(matches!(joe, Outcome::Waiting(_)), "his is not");
    let waiting: Vec<u64> = waiting.into_iter().map(number).collect();
    assert_eq!(limiter.leave(waiting[0], NOW), None, "the client has gone");
    assert_eq!(limiter.time_out(waiting[1], NOW), Some(1));
    assert_eq!(limiter.time_out(waiting[1], NOW), None);
    running.iter().for_each(|id| assert_eq!(limiter.leave(*id, NOW), None));
    limiter.started.sort_unstable();
    assert_eq!(limiter.started, [waiting[2], number(joe)]);
    assert_eq!(limiter.time_out(waiting[2], NOW), None, "it has its seat");
}

#[test]
fn request_wider_than_its_level_is_handled_alone() {
    let mut limiter = limiter(MANY);
    let running = number(arrive(&mut limiter, "jane", 1));
    let queues = &mut limiter.levels.get_mut("people").unwrap().queues;
    let width = Width { initial: 9, ..Width::ONE };
    assert_eq!(queues.arrive(1000, width, 7, NOW), Arrival::Queued(7, 1));
    let mut started = Vec::new();
    queues.dispatch(&mut started);
    assert!(started.is_empty(), "another request is running");
    limiter.leave(running, NOW);
    let queues = &limiter.levels["people"].queues;
    assert_eq!((queues.waiting, queues.executing, queues.seats), (0, 1, 9));
}

#[test]
fn queue_is_full_also_while_its_next_request_needs_more_than_the_free_seats() {
    let mut queues = Queues::new(MANY, NOW);
    queues.set_limit(4, NOW);
    assert!(matches!(queues.arrive(0, Width::ONE, 7, NOW), Arrival::Started(..)));
    let wide = Width { initial: 4, ..Width::ONE };
    let arrivals = [1, 2, 3].map(|id| queues.arrive(id, wide, 7, NOW));
    assert_eq!(arrivals, [1, 2, 3].map(|length| Arrival::Queued(7, length)));
    assert_eq!(queues.arrive(4, Width::ONE, 7, NOW), Arrival::Rejected("queue-full"));
}

#[test]
fn flow_cannot_save_up_seats_that_it_did_not_use() {
    let mut queues = Queues::new(MANY, NOW);
    queues.set_limit(4, NOW);
    for (id, flow) in [(0, 1), (1, 2), (2, 2)] {
        assert!(matches!(queues.arrive(id, Width::ONE, flow, NOW), Arrival::Started(..)));
    }
    // Two flows share three seats for 10 seconds; the first uses one of them.
    let later = Duration::from_secs(10);
    assert!(matches!(queues.arrive(3, Width::ONE, 1, later), Arrival::Started(..)));
    assert_eq!(queues.get(1).unwrap().next, 15_000_000_000 + Width::ONE.work());
}

#[test]
fn writes_keep_their_seats_while_watchers_are_served() {
    let mut limiter = limiter(LimitResponse::Reject);
    let watch = RequestInfo::parse("GET", "/api/v1/pods", "watch=1");
    let keys: Vec<Option<u64>> = (0..20).map(|_| limiter.begin_watch(&watch)).collect();
    let info = Arc::new(RequestInfo::parse("DELETE", "/api/v1/namespaces/d/pods/p", ""));
    let jane = UserInfo::new("jane", &[]);
    let id = number(limiter.arrive(&jane, &info, None, NOW).1);
    assert_eq!((limiter.executing(false), limiter.executing(true)), (1, 0));
    assert_eq!(limiter.leave(id, NOW), Some(Duration::from_millis(5)));
    assert_eq!((limiter.executing(false), limiter.levels["people"].queues.seats), (0, 2));
    assert_eq!(limiter.leave(id, NOW), None);
    limiter.release(id, NOW);
    limiter.release(id, NOW);
    assert_eq!(limiter.levels["people"].queues.seats, 0);
    keys.into_iter().flatten().for_each(|key| limiter.end_watch(key));
    let id = number(limiter.arrive(&jane, &info, None, NOW).1);
    assert_eq!(limiter.leave(id, NOW), None, "nobody watches any more");
}

#[test]
fn requests_survive_the_deletion_of_their_level() {
    let mut limiter = limiter(MANY);
    let ids: Vec<u64> = (0..5).map(|_| number(arrive(&mut limiter, "jane", 1))).collect();
    limiter.configure(Vec::new(), Vec::new(), NOW);
    assert!(limiter.levels["people"].is_deleted);
    let info = Arc::new(RequestInfo::parse("GET", "/api/v1/pods", ""));
    let (classification, _) = limiter.arrive(&UserInfo::new("jane", &[]), &info, None, NOW);
    assert_eq!(classification.level, "", "the mandatory level has no object here");
    ids.iter().for_each(|id| assert_eq!(limiter.leave(*id, NOW), None));
    limiter.adjust(NOW);
    assert!(!limiter.levels.contains_key("people"));
}

#[test]
fn slow_readers_lose_their_seats() {
    let mut limiter = limiter(LimitResponse::Reject);
    let id = number(arrive(&mut limiter, "jane", 1));
    let minute = Duration::from_secs(60);
    limiter.expire(minute, minute);
    assert_eq!(limiter.levels["people"].queues.seats, 1);
    limiter.expire(minute, 2 * minute);
    assert_eq!(limiter.levels["people"].queues.seats, 0);
    assert_eq!(limiter.leave(id, 2 * minute), None);
    assert_eq!(limiter.levels["people"].queues.seats, 0);
}

#[test]
fn metrics_and_debug_pages_show_requests_and_limits() {
    let mut limiter = limiter(MANY);
    for _ in 0..8 {
        arrive(&mut limiter, "jane", 1);
    }
    let mut out = skep_metrics::Exposition::default();
    limiter.expose(&mut out);
    let text = out.into_text();
    let flow = "flow_schema=\"people\",priority_level=\"people\"";
    for line in [
        "nominal_limit_seats{priority_level=\"people\"} 4",
        "current_limit_seats{priority_level=\"people\"} 4",
        &format!("current_executing_requests{{{flow}}} 4"),
        &format!("current_inqueue_requests{{{flow}}} 3"),
        &format!("dispatched_requests_total{{{flow}}} 4"),
        &format!("rejected_requests_total{{{flow},reason=\"queue-full\"}} 1"),
        &format!("request_wait_duration_seconds_count{{{flow},execute=\"true\"}} 4"),
        &format!("request_queue_length_after_enqueue_count{{{flow}}} 7"),
    ] {
        assert!(text.contains(&format!("apiserver_flowcontrol_{line}\n")), "{line}\n{text}");
    }

    let cells = |page: &str, row: &str| -> Vec<String> {
        let line = page.lines().find(|line| line.starts_with(row)).unwrap_or_else(|| panic!("{row}\n{page}"));
        line.split(',').map(|cell| cell.trim().to_owned()).collect()
    };
    let levels = limiter.dump_levels();
    assert!(levels.starts_with("PriorityLevelName, ActiveQueues, IsIdle, "), "{levels}");
    assert_eq!(cells(&levels, "people"), ["people", "1", "false", "false", "3", "4", "4", "1", "0", "0"]);
    assert_eq!(cells(&limiter.dump_queues(), "people")[2..5], ["3", "4", "4"]);
    let clock = Clock("2026-01-02T03:04:05Z".parse().unwrap());
    let requests = limiter.dump_requests(true, clock);
    assert_eq!(requests.lines().count(), 8);
    let row = cells(&requests, "people");
    assert_eq!(row[1], "people");
    assert_eq!(row[3..10], ["-1", "jane", "2026-01-02T03:04:05Z", "1", "0", "0s", "2026-01-02T03:04:05Z"]);
    assert_eq!(row[10..], ["jane", "list", "/api/v1/pods", "", "", "v1", "pods", ""]);
}
