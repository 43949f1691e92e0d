//! When the volumes of a pod are refreshed with contents from the API. Pure: no clock or I/O.

use crate::pod::admit::NodeView;
use crate::pod::sandbox::PodId;
use jiff::{SignedDuration, Timestamp};
use std::hash::{DefaultHasher, Hash, Hasher};

/// Interval between refreshes, in milliseconds.
const PERIOD: i64 = 45_000;
/// In a large cluster, the node's time to cache objects extends the interval, by at most this many seconds. A token is renewed at a refresh
/// in the last two minutes of its shortest life.
const LONGEST_EXTENSION: u32 = 30;
/// The pods of a namespace on a node refresh within this many milliseconds. The first one reads their ConfigMaps and Secrets, and the
/// others find them in the cache of [`crate::api::Api`].
const TOGETHER: i64 = 2_000;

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

#[cfg(test)]
mod tests {
    use super::*;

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
