//! Names the policy and the rule that have dropped a packet.

use super::{Decision, Policies};
use nix::time::{ClockId, clock_gettime};
use skep_abi::policy::REPORTING;
use skep_dataplane::PodAttachment;
use skep_dataplane::trace::{Direction, PodConnection};
use skep_traffic::connections::Refusal;
use std::time::{Duration, Instant};

/// How long an answer is used again.
const PERIOD: Duration = Duration::from_secs(2);
/// The CPU time that the search for answers may take in a period. A port scan would otherwise delay all events of the node. The time
/// in which a search waits for a CPU or a lock does not count, or a busy node would name only its first drops.
const EFFORT: Duration = Duration::from_millis(100);

/// The answers of the present period.
#[derive(Debug, Default)]
pub(super) struct Recent {
    began: Option<Instant>,
    spent: Duration,
    answers: Vec<(PodConnection, Refusal)>,
}

impl Recent {
    /// An answer that is known, or new if there is time for that.
    fn answer(
        &mut self,
        connection: PodConnection,
        asked: Instant,
        cpu_time: impl Fn() -> Duration,
        search: impl FnOnce() -> Refusal,
    ) -> Refusal {
        if self.began.is_none_or(|began| asked - began >= PERIOD) {
            *self = Recent { began: Some(asked), ..Recent::default() };
        }
        match self.answers.iter().find(|(known, _)| *known == connection) {
            Some((_, answer)) => answer.clone(),
            None if self.spent >= EFFORT => Refusal::default(),
            None => {
                let before = cpu_time();
                let answer = search();
                self.answers.push((connection, answer.clone()));
                self.spent += cpu_time().saturating_sub(before);
                answer
            }
        }
    }
}

/// The CPU time that this thread has used. Linux always has that clock.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(Duration::from).unwrap_or_default()
}

impl Policies {
    /// What has dropped a packet of the pod with this interface; nothing if that is not known. Only protocols with ports have a
    /// `connection`. For a packet that `is_reported`, it is what would have dropped it.
    pub(crate) fn refusal(
        &self,
        interface: &PodAttachment,
        direction: Direction,
        connection: Option<PodConnection>,
        is_reported: bool,
    ) -> Refusal {
        let isolating =
            self.isolating(interface.ifindex | if is_reported { REPORTING } else { 0 }, direction);
        let (in_namespace, cluster_wide): (Vec<_>, Vec<_>) =
            isolating.into_iter().partition(|key| key.contains('/'));
        // NetworkPolicies drop what none of them allows, so they decide together.
        let of_namespace = Refusal { policies: in_namespace, rule: String::new() };
        let Some(connection) = connection.filter(|_| !cluster_wide.is_empty()) else {
            return match (of_namespace.policies.len(), cluster_wide.len()) {
                (_, 0) => of_namespace,
                (0, 1) => Refusal { policies: cluster_wide, ..of_namespace },
                _ => Refusal::default(),
            };
        };
        let search = || match self.decision(interface.clone(), &connection, is_reported) {
            Ok(Decision::Forbid { policy, rule } | Decision::Guard { policy, rule }) => {
                Refusal { policies: vec![policy], rule }
            }
            Ok(Decision::Deny(_)) => of_namespace,
            // The policies have changed since.
            _ => Refusal::default(),
        };
        self.0.refusals.lock()[usize::from(is_reported)].answer(connection, Instant::now(), cpu_time, search)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_dataplane::Protocol;
    use std::cell::Cell;

    fn connection(port: u16) -> PodConnection {
        let address = [10, 0, 0, 1].into();
        PodConnection {
            pod: address,
            peer: address,
            port,
            protocol: Protocol::Tcp,
            direction: Direction::Ingress,
        }
    }

    fn named() -> Refusal {
        Refusal { policies: vec!["guard".into()], ..Refusal::default() }
    }

    #[test]
    fn a_scan_gets_no_names_beyond_the_effort_of_a_period() {
        let (mut recent, start, used) = (Recent::default(), Instant::now(), Cell::new(Duration::ZERO));
        let mut is_named = |port, after| {
            let search = || {
                used.set(used.get() + EFFORT / 2);
                named()
            };
            recent.answer(connection(port), start + after, || used.get(), search) == named()
        };
        assert_eq!([1, 2, 3, 1].map(|port| is_named(port, Duration::ZERO)), [true, true, false, true]);
        assert!(is_named(3, PERIOD));
    }

    #[test]
    fn a_search_that_waits_leaves_the_effort_to_the_next_ones() {
        let (mut recent, start) = (Recent::default(), Instant::now());
        recent.answer(connection(1), start, cpu_time, || {
            std::thread::sleep(EFFORT);
            named()
        });
        assert_eq!(recent.answer(connection(2), start, cpu_time, named), named());
    }
}
