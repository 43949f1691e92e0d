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

/// Counts renewals by the second.
#[derive(Default)]
pub(super) struct Heartbeats {
    second: u64,
    in_this_second: u32,
    in_the_second_before: u32,
}

impl Heartbeats {
    /// Counts a renewal. Returns the time until which it waits, if it does.
    pub(super) fn arrive(&mut self, now: Duration) -> Option<Duration> {
        if now.as_secs() > self.second {
            let in_the_second_before = if now.as_secs() == self.second + 1 { self.in_this_second } else { 0 };
            *self = Heartbeats { second: now.as_secs(), in_this_second: 0, in_the_second_before };
        }
        self.in_this_second = self.in_this_second.saturating_add(1);
        let ticks = now.subsec_nanos() / TICK.subsec_nanos() + 1;
        (self.in_the_second_before >= MANY).then(|| Duration::from_secs(now.as_secs()) + TICK * ticks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn only_the_renewals_of_many_nodes_wait_and_begin_together() {
        let mut heartbeats = Heartbeats::default();
        let mut starts_in = |second: u64, count: u32| {
            let arrivals =
                (0..count).map(|n| Duration::from_secs(second) + Duration::from_secs(1) * n / count);
            let starts = arrivals.filter_map(|now| {
                heartbeats.arrive(now).inspect(|start| assert!(now < *start && *start <= now + TICK))
            });
            starts.collect::<BTreeSet<_>>().len()
        };
        assert_eq!(
            [starts_in(0, 29), starts_in(1, 500), starts_in(2, 500), starts_in(4, 500)],
            [0, 0, 10, 0]
        );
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
