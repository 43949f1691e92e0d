//! When the volumes of a pod are refreshed with contents from the API. Pure: no clock or I/O.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::PodStatus;
use skep_pods_lifecycle::pod::admit::NodeView;
use skep_pods_lifecycle::pod::observed::{ObservedPod, State};
use skep_pods_lifecycle::pod::sandbox::PodId;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

/// Interval between refreshes, in milliseconds.
const PERIOD: i64 = 45_000;
/// In a large cluster, the node's time to cache objects extends the interval, by at most this many seconds. A token is renewed at a refresh
/// in the last two minutes of its shortest life.
const LONGEST_EXTENSION: u32 = 30;
/// The pods of a namespace on a node refresh within this many milliseconds. The first one reads their ConfigMaps and Secrets, and the
/// others find them in the cache of [`skep_pods_api_client::Api`].
const TOGETHER: i64 = 2_000;
/// Interval between refreshes while a new container is not ready.
const STARTING_PERIOD: SignedDuration = SignedDuration::from_secs(3);
/// How long the start of a container waits for a refresh. Containers must also restart while the API server does not answer.
pub(super) const LONGEST_WAIT: Duration = Duration::from_secs(2);

/// A number below `limit` that depends only on the value.
fn spread(value: impl Hash, limit: i64) -> i64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish().cast_signed().rem_euclid(limit)
}

/// The first time after `now` at which a pod refreshes. Other nodes and namespaces have other times.
pub(super) fn next(now: Timestamp, node: &NodeView, pod: &PodId<'_>) -> Timestamp {
    let period = PERIOD + 1000 * i64::from(node.cache_ttl.min(LONGEST_EXTENSION));
    let phase = spread((&node.name, pod.namespace), period) + spread(pod.uid, TOGETHER);
    now + SignedDuration::from_millis(period - (now.as_millisecond() - phase).rem_euclid(period))
}

/// The time of an additional refresh, in the first period after a container has `started`. Operators write their webhook's certificate
/// into a Secret that they have mounted, and fail their startup probe unless the file appears soon.
pub(super) fn while_starting(
    status: &PodStatus,
    started: Timestamp,
    refreshed: Timestamp,
) -> Option<Timestamp> {
    let mut containers = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    let waits = containers.any(|c| !c.ready && c.state.as_ref().is_some_and(|state| state.running.is_some()));
    let at = started.max(refreshed) + STARTING_PERIOD;
    (waits && at <= started + SignedDuration::from_millis(PERIOD)).then_some(at)
}

/// Whether a refresh precedes this attempt to start a container: after an exit, a kubelet provides the current files, too. An init
/// container may have written them, or a program has exited in order to read them.
pub(super) fn precedes_start(observed: &ObservedPod, attempt: u32) -> bool {
    let newest = observed.containers.iter().max_by_key(|c| c.created_at);
    attempt > 0 || newest.is_some_and(|c| c.state == State::Exited)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_pods_lifecycle::pod::observed::Container;

    #[test]
    fn a_new_container_gets_changes_sooner_until_it_is_ready() {
        let second = |second| Timestamp::from_second(second).unwrap();
        for list in ["containerStatuses", "initContainerStatuses"] {
            let next = |state: &str, ready: bool, refreshed: i64| {
                let status = serde_json::json!({list: [{"ready": ready, "state": {state: {}}}]});
                while_starting(&serde_json::from_value(status).unwrap(), second(100), second(refreshed))
            };
            assert_eq!(next("running", false, 0), Some(second(103)));
            assert_eq!(next("running", false, 103), Some(second(106)));
            assert_eq!(next("running", false, 145), None);
            assert_eq!(next("running", true, 103), None);
            assert_eq!(next("waiting", false, 103), None);
        }
    }

    #[test]
    fn a_container_that_follows_an_exit_starts_with_current_files() {
        let precedes = |states: &[State], attempt| {
            let container = |(created_at, &state)| Container { state, created_at, ..Container::default() };
            let containers = (0..).zip(states).map(container).collect();
            precedes_start(&ObservedPod { containers, ..ObservedPod::default() }, attempt)
        };
        assert!(!precedes(&[], 0));
        assert!(precedes(&[State::Exited], 0));
        assert!(!precedes(&[State::Exited, State::Running], 0));
        assert!(precedes(&[State::Exited, State::Running], 1));
    }

    #[test]
    fn pods_of_a_namespace_refresh_together_whenever_they_have_started() {
        let phase = |node: &str, number: i64| {
            let (now, uid) = (Timestamp::from_millisecond(number * 7_919).unwrap(), number.to_string());
            let pod = PodId { namespace: "d", name: "p", uid: &uid };
            let node = &NodeView { name: node.into(), ..NodeView::default() };
            let at = next(now, node, &pod);
            assert!(at > now && at.duration_since(now).as_millis() <= PERIOD.into());
            assert_eq!(next(at, node, &pod).duration_since(at).as_millis(), i128::from(PERIOD));
            at.as_millisecond()
        };
        let is_near = |time: i64| (time - phase("n", 0) + TOGETHER).rem_euclid(PERIOD) < 2 * TOGETHER;
        assert!((1..50).all(|number| is_near(phase("n", number))));
        assert!((1..50).filter(|node| is_near(phase(&node.to_string(), 0))).count() < 25);
    }

    #[test]
    fn pods_of_a_large_cluster_refresh_less_often() {
        let pod = PodId { namespace: "d", name: "p", uid: "u" };
        for (ttl, seconds) in [("0", 45), ("15", 60), ("300", 75), ("-1", 45), ("soon", 45)] {
            let metadata = serde_json::json!({"annotations": {"node.alpha.kubernetes.io/ttl": ttl}});
            let node = NodeView::read(&serde_json::json!({"metadata": metadata}));
            let at = next(Timestamp::UNIX_EPOCH, &node, &pod);
            assert_eq!(next(at, &node, &pod).duration_since(at).as_secs(), seconds, "{ttl}");
        }
    }
}
