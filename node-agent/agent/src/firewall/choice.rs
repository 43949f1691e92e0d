//! Pure: whether the eBPF programs or the kernel forward the packets of pods, and why.

use skep_dataplane::Forwarding;
use skep_firewall::survey::{Finding, Kind};
use std::time::{Duration, Instant};

/// How long rules have to stay away before they count as removed: a firewall has none, or only some, while it is reloaded.
const RELOAD: Duration = Duration::from_secs(10);

/// The setting `host-routing`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum HostRouting {
    Auto,
    Ebpf,
    Kernel,
}

/// The path of packets, and its reason. `found` is the finding that takes precedence.
pub(super) fn choose(setting: HostRouting, found: Option<&Finding>) -> (Forwarding, String) {
    match (setting, found) {
        (HostRouting::Kernel, _) => (Forwarding::Kernel, "host-routing is set to kernel".to_owned()),
        (HostRouting::Ebpf, None) => (Forwarding::Ebpf, "host-routing is set to ebpf".to_owned()),
        (HostRouting::Ebpf, Some(Finding { name, .. })) => {
            (Forwarding::Bypass, format!("host-routing is set to ebpf, which bypasses {name}"))
        }
        (HostRouting::Auto, None) => {
            (Forwarding::Ebpf, "no rule of the host applies to packets of pods".to_owned())
        }
        (HostRouting::Auto, Some(Finding { kind: Kind::RulesForOthers, name })) => {
            (Forwarding::BetweenPods, format!("only between pods: {name} may apply to their other packets"))
        }
        (HostRouting::Auto, Some(Finding { kind: Kind::Refusal, name })) => {
            (Forwarding::Bypass, format!("the host's firewall only refuses to forward by default ({name})"))
        }
        (HostRouting::Auto, Some(Finding { kind: Kind::Rules, name })) => {
            (Forwarding::Kernel, format!("{name} may apply to packets of pods"))
        }
    }
}

/// The findings of successive checks, without the gaps of a firewall that is reloaded.
#[derive(Clone, Debug, Default)]
pub(super) struct Debounced {
    found: Option<Finding>,
    /// Since when checks have found less than that.
    missing_since: Option<Instant>,
}

impl Debounced {
    /// The finding that counts after a check: a new one at once, the lack of a former one after [`RELOAD`].
    pub(super) fn update(&mut self, found: Option<Finding>, now: Instant) -> Option<&Finding> {
        let kind = |found: &Option<Finding>| found.as_ref().map(|found| found.kind);
        if kind(&found) >= kind(&self.found) || now >= *self.missing_since.get_or_insert(now) + RELOAD {
            *self = Self { found, missing_since: None };
        }
        self.found.as_ref()
    }

    /// Whether only the evaluation of rules keeps packets on the path of the eBPF programs.
    pub(super) fn relies_on_evaluation(&self) -> bool {
        self.found.as_ref().is_none_or(|found| found.kind < Kind::Rules)
    }

    /// Whether another check has to confirm the last one.
    pub(super) fn is_pending(&self) -> bool {
        self.missing_since.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Forwarding::{BetweenPods, Bypass, Ebpf, Kernel};
    use Kind::{Refusal, Rules, RulesForOthers};

    fn finding(kind: Kind) -> Finding {
        Finding { kind, name: "chain a".to_owned() }
    }

    #[test]
    fn setting_overrides_the_findings() {
        for (setting, expected) in [
            (HostRouting::Auto, [Ebpf, BetweenPods, Bypass, Kernel]),
            (HostRouting::Ebpf, [Ebpf, Bypass, Bypass, Bypass]),
            (HostRouting::Kernel, [Kernel; 4]),
        ] {
            for (kind, expected) in
                [None, Some(RulesForOthers), Some(Refusal), Some(Rules)].into_iter().zip(expected)
            {
                let (path, reason) = choose(setting, kind.map(finding).as_ref());
                assert_eq!(path, expected, "{setting:?} {kind:?}");
                assert_eq!(reason.contains("chain a"), kind.is_some() && setting != HostRouting::Kernel);
                assert_eq!(reason.contains("host-routing"), setting != HostRouting::Auto, "{reason}");
            }
        }
    }

    #[test]
    fn new_rules_count_at_once_and_a_reload_changes_nothing() {
        let (mut debounced, began) = (Debounced::default(), Instant::now());
        for (second, found, counts) in [
            (0, None, None),
            (1, Some(Refusal), Some(Refusal)),
            (2, Some(Rules), Some(Rules)),
            // Two reloads.
            (20, None, Some(Rules)),
            (25, Some(Refusal), Some(Rules)),
            (29, Some(Rules), Some(Rules)),
            (40, None, Some(Rules)),
            (41, Some(Rules), Some(Rules)),
            // The administrator's rules are deleted, and then the firewall is turned off.
            (50, Some(Refusal), Some(Rules)),
            (60, Some(Refusal), Some(Refusal)),
            (61, None, Some(Refusal)),
            (70, None, Some(Refusal)),
            (71, None, None),
        ] {
            let result = debounced.update(found.map(finding), began + Duration::from_secs(second));
            assert_eq!(result.map(|found| found.kind), counts, "after {second} s");
            assert_eq!(debounced.is_pending(), found != counts, "after {second} s");
        }
    }
}
