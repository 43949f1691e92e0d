//! Conditions of the Node object.
//! Source: kubelet `updateRuntimeUp`, `nodestatus/setters.go`.

use jiff::Timestamp;
use k8s_cri::v1::RuntimeCondition;
use serde_json::{Value, json};
use skep_views::Condition;

/// Health of the node at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Health {
    /// Reasons why the node is not ready; empty if it is ready.
    pub problems: Vec<String>,
    /// Other problems that the container runtime reports: reason and message.
    pub warnings: Vec<(String, String)>,
    /// Memory pressure.
    pub memory: bool,
    /// Disk pressure.
    pub disk: bool,
    /// PID pressure.
    pub pids: bool,
    /// Why a shutdown would give pods less time than the settings say.
    pub short_shutdown: Option<String>,
}

/// The type of the condition for [`Health::short_shutdown`]. A node has it only if it has ever applied.
pub const SHORT_SHUTDOWN: &str = "ShutdownGracePeriodLimited";

/// The conditions of the Node object; transition times of unchanged conditions are kept.
pub fn conditions(h: &Health, before: &[Condition], now: Timestamp) -> Vec<Value> {
    let now = Timestamp::from_second(now.as_second()).unwrap_or_default();
    let ready = h.problems.is_empty();
    let rows = [
        (
            "MemoryPressure",
            h.memory,
            if h.memory { "KubeletHasInsufficientMemory" } else { "KubeletHasSufficientMemory" },
            if h.memory {
                "kubelet has insufficient memory available"
            } else {
                "kubelet has sufficient memory available"
            }
            .to_owned(),
        ),
        (
            "DiskPressure",
            h.disk,
            if h.disk { "KubeletHasDiskPressure" } else { "KubeletHasNoDiskPressure" },
            if h.disk { "kubelet has disk pressure" } else { "kubelet has no disk pressure" }.to_owned(),
        ),
        (
            "PIDPressure",
            h.pids,
            if h.pids { "KubeletHasInsufficientPID" } else { "KubeletHasSufficientPID" },
            if h.pids {
                "kubelet has insufficient PID available"
            } else {
                "kubelet has sufficient PID available"
            }
            .to_owned(),
        ),
        (
            "Ready",
            ready,
            if ready { "KubeletReady" } else { "KubeletNotReady" },
            if ready { "kubelet is posting ready status".to_owned() } else { h.problems.join(", ") },
        ),
    ];
    let shutdown = match &h.short_shutdown {
        Some(why) => Some((SHORT_SHUTDOWN, true, "DelayNotGranted", why.clone())),
        None => (before.iter().any(|c| c.kind == SHORT_SHUTDOWN))
            .then(|| (SHORT_SHUTDOWN, false, "DelayGranted", "a shutdown waits as configured".to_owned())),
    };
    rows.into_iter()
        .chain(shutdown)
        .map(|(kind, on, reason, message)| {
            let status = if on { "True" } else { "False" };
            let old = Condition::find(before, kind, status.into());
            let since = old.and_then(|c| c.last_transition_time).unwrap_or(now);
            json!({
                "type": kind, "status": status, "reason": reason, "message": message,
                "lastHeartbeatTime": now, "lastTransitionTime": since,
            })
        })
        .collect()
}

/// The conditions that the agent sets, sorted and without their times.
pub fn own_conditions(all: &[Condition]) -> Vec<Condition> {
    const OWN: [&str; 5] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure", SHORT_SHUTDOWN];
    let own = all.iter().filter(|c| OWN.contains(&c.kind.as_str()));
    let mut own: Vec<Condition> =
        own.map(|c| Condition { last_transition_time: None, ..c.clone() }).collect();
    own.sort_by(|a, b| a.kind.cmp(&b.kind));
    own
}

/// Why the runtime's conditions make the node not ready, and other problems that it reports (reason and
/// message).
///
/// Only `RuntimeReady` and `NetworkReady` affect readiness. containerd has another condition that is false as
/// soon as its configuration uses a deprecated option.
pub fn of_runtime(conditions: &[RuntimeCondition]) -> (Vec<String>, Vec<(String, String)>) {
    const REQUIRED: [(&str, &str); 2] = [
        ("RuntimeReady", "container runtime not ready"),
        ("NetworkReady", "container runtime network not ready"),
    ];
    let problem = |(kind, what): (&str, &str)| match conditions.iter().find(|c| c.r#type == kind) {
        None => Some(format!("{what}: the runtime does not report {kind}")),
        Some(c) if !c.status => {
            Some(format!("{what}: {kind}=false reason:{} message:{}", c.reason, c.message))
        }
        Some(_) => None,
    };
    let others =
        conditions.iter().filter(|c| !c.status && REQUIRED.iter().all(|(kind, _)| c.r#type != *kind));
    let warning = |c: &RuntimeCondition| {
        let reason = if c.reason.is_empty() { &c.r#type } else { &c.reason };
        (reason.clone(), c.message.clone())
    };
    (REQUIRED.into_iter().filter_map(problem).collect(), others.map(warning).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_views::FromTree;

    fn condition(kind: &str, status: bool, reason: &str, message: &str) -> RuntimeCondition {
        RuntimeCondition { r#type: kind.into(), status, reason: reason.into(), message: message.into() }
    }

    fn read(conditions: &[Value]) -> Vec<Condition> {
        conditions.iter().map(Condition::from_tree).collect()
    }

    #[test]
    fn a_short_shutdown_is_a_condition_until_it_is_corrected() {
        let after = |why: Option<&str>, before: &[Value]| {
            let health = Health { short_shutdown: why.map(str::to_owned), ..Health::default() };
            conditions(&health, &read(before), Timestamp::UNIX_EPOCH).split_off(4)
        };
        assert!(after(None, &[]).is_empty());
        let short = after(Some("30 of 60 s"), &[]);
        assert!(short[0]["status"] == "True" && short[0]["message"] == "30 of 60 s");
        assert_eq!(after(None, &short)[0]["status"], "False");
    }

    #[test]
    fn deprecation_warning_does_not_affect_readiness() {
        let deprecated = condition(
            "ContainerdHasNoDeprecationWarnings",
            false,
            "ContainerdHasDeprecationWarnings",
            "{\"io.containerd.deprecation/cri-registry-mirrors\":\"…\"}",
        );
        let ready = [condition("RuntimeReady", true, "", ""), condition("NetworkReady", true, "", "")];
        let (problems, warnings) = of_runtime(&[ready.as_slice(), &[deprecated]].concat());
        assert_eq!(problems, Vec::<String>::new());
        assert_eq!(warnings.len(), 1);
        assert_eq!(warnings[0].0, "ContainerdHasDeprecationWarnings");
        assert!(warnings[0].1.contains("cri-registry-mirrors"));
    }

    #[test]
    fn missing_or_false_runtime_conditions_affect_readiness() {
        let down = condition("NetworkReady", false, "NetworkPluginNotReady", "cni plugin not initialized");
        let (problems, warnings) = of_runtime(&[condition("RuntimeReady", true, "", ""), down]);
        assert_eq!(
            problems,
            [
                "container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady message:cni plugin not initialized"
            ]
        );
        assert_eq!(warnings, []);
        let (problems, _) = of_runtime(&[]);
        assert_eq!(problems.len(), 2, "{problems:?}");
    }

    #[test]
    fn unchanged_conditions_keep_their_transition_time() {
        let t = |s: i64| Timestamp::from_second(s).unwrap();
        let bad = Health { problems: vec!["x".into(), "y".into()], ..Health::default() };
        let first = conditions(&bad, &[], t(100));
        let ready = |l: &[Value]| l.iter().find(|c| c["type"] == "Ready").cloned().unwrap();
        assert_eq!(ready(&first)["reason"], "KubeletNotReady");
        assert_eq!(ready(&first)["message"], "x, y");
        let second = conditions(&Health::default(), &read(&first), t(200));
        assert_eq!(ready(&second)["lastTransitionTime"], "1970-01-01T00:03:20Z");
        let third = conditions(&Health::default(), &read(&second), t(300));
        assert_eq!(ready(&third)["lastTransitionTime"], "1970-01-01T00:03:20Z");
        assert_eq!(ready(&third)["lastHeartbeatTime"], "1970-01-01T00:05:00Z");
        assert_eq!(third[0]["lastTransitionTime"], "1970-01-01T00:01:40Z");
    }
}
