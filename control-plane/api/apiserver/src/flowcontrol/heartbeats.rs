//! Lets the lease renewals of a large cluster begin together. They are spread evenly, so each one would otherwise wake the threads, fill
//! the CPU's caches and sync the log for itself. Pure: the caller passes the time.

use skep_auth::authz::node;
use skep_registry::request::{RequestInfo, UserInfo};
use std::time::Duration;

/// Renewals wait for the next multiple of this time.
const TICK: Duration = Duration::from_millis(100);
/// They wait only if the second before had at least this many, as with 300 nodes.
const MANY: u32 = 30;

/// Whether a node renews its lease.
pub(super) fn is_renewal(user: &UserInfo, info: &RequestInfo) -> bool {
    info.namespace == node::LEASES
        && matches!(info.verb.as_str(), "patch" | "update")
        && node::name_of(user).is_some()
}

/// Numbers of writes in a second.
#[derive(Clone, Copy, Default)]
struct Counts {
    renewals: u32,
    others: u32,
}

/// Counts writes by the second.
#[derive(Default)]
pub(super) struct Heartbeats {
    second: u64,
    current: Counts,
    before: Counts,
}

impl Heartbeats {
    /// Counts a write. Returns the time until which it waits, if it does. Among many other writes, waiting would only delay a renewal.
    pub(super) fn arrive(&mut self, is_renewal: bool, now: Duration) -> Option<Duration> {
        if now.as_secs() > self.second {
            let before = if now.as_secs() == self.second + 1 { self.current } else { Counts::default() };
            *self = Heartbeats { second: now.as_secs(), current: Counts::default(), before };
        }
        let count = if is_renewal { &mut self.current.renewals } else { &mut self.current.others };
        *count = count.saturating_add(1);
        let waits = is_renewal && self.before.renewals >= MANY.max(self.before.others);
        let ticks = now.subsec_nanos() / TICK.subsec_nanos() + 1;
        waits.then(|| Duration::from_secs(now.as_secs()) + TICK * ticks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn only_the_renewals_of_many_nodes_in_a_quiet_cluster_wait_and_begin_together() {
        let mut heartbeats = Heartbeats::default();
        // The second, its renewals and other writes, and at how many different times waiting renewals begin.
        for (second, renewals, others, expected) in [
            (0, 29, 0, 0),
            (1, 500, 20, 0),
            (2, 500, 501, 10),
            (3, 500, 0, 0),
            (4, 500, 0, 10),
            (6, 500, 0, 0),
        ] {
            let second = Duration::from_secs(second);
            assert!((0..others).all(|_| heartbeats.arrive(false, second).is_none()));
            let arrivals = (0..renewals).map(|n| second + Duration::from_secs(1) * n / renewals);
            let starts = arrivals.filter_map(|now| {
                heartbeats.arrive(true, now).inspect(|start| assert!(now < *start && *start <= now + TICK))
            });
            assert_eq!(starts.collect::<BTreeSet<_>>().len(), expected, "{second:?}");
        }
    }

    #[test]
    fn other_requests_are_no_renewals() {
        let node = UserInfo::new("system:node:a", &["system:nodes"]);
        let of = |method, namespace: &str| {
            let path = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/a");
            RequestInfo::parse(method, &path, "")
        };
        assert!(is_renewal(&node, &of("PUT", node::LEASES)) && is_renewal(&node, &of("PATCH", node::LEASES)));
        assert!(
            !is_renewal(&node, &of("GET", node::LEASES)) && !is_renewal(&node, &of("PUT", "kube-system"))
        );
        assert!(!is_renewal(&UserInfo::new("system:node:a", &[]), &of("PUT", node::LEASES)));
    }
}
