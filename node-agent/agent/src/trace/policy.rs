//! Explains what network policies say about a connection.

use crate::policies::Decision;
use skep_dataplane::DropReason;
use skep_dataplane::trace::{Direction, PodConnection, Ruling, TestVerdict};
use skep_reports::TraceStep;

/// A pod of the node and a connection of it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Subject<'a> {
    /// Name of the node.
    pub(super) node: &'a str,
    /// Namespace and name of the pod.
    pub(super) pod: &'a str,
    pub(super) connection: PodConnection,
}

impl Subject<'_> {
    pub(super) fn stage(&self) -> &'static str {
        match self.connection.direction {
            Direction::Egress => "egress policies",
            Direction::Ingress => "ingress policies",
        }
    }

    /// The connection as its rules see it.
    fn described(&self) -> String {
        let PodConnection { peer, port, protocol, direction, .. } = self.connection;
        let protocol = super::protocol_name(protocol);
        match direction {
            Direction::Egress => format!("{protocol} port {port} of {peer}"),
            Direction::Ingress => format!("{protocol} port {port} for {peer}"),
        }
    }

    fn status(&self) -> String {
        format!(
            "if that lasts longer than a few seconds, look for the cause in `kubectl skep status {}`",
            self.node
        )
    }
}

/// The step, from what the node's maps say and which policies decide according to the API.
pub(super) fn explain(
    subject: &Subject<'_>,
    ruling: Ruling,
    decision: &Result<Decision, String>,
) -> TraceStep {
    let (stage, pod) = (subject.stage(), subject.pod);
    match (ruling, decision) {
        (Ruling::Exempt, _) => {
            TraceStep::pass(stage, format!("pod {pod} may always be reached by itself and by its own node"))
        }
        (Ruling::Closed, _) => TraceStep::fail(
            stage,
            format!("the network policies of pod {pod} are not known to {} yet", subject.node),
            subject.status(),
        ),
        (Ruling::Open | Ruling::Allow, Ok(Decision::Deny(names))) => {
            late(subject, "allows", &listed(names, "do not allow it", "does not allow it"))
        }
        (Ruling::Open | Ruling::Allow, Ok(Decision::Forbid { policy, .. })) => {
            late(subject, "allows", &format!("ClusterNetworkPolicy {policy} denies it"))
        }
        (Ruling::Open | Ruling::Allow, Ok(Decision::Guard { policy, .. })) => {
            late(subject, "allows", &format!("NodePolicy {policy} denies it"))
        }
        (Ruling::Allow, Ok(Decision::Allow(names))) => {
            TraceStep::pass(stage, listed(names, "allow it", "allows it"))
        }
        (Ruling::Open, _) => TraceStep::pass(stage, format!("no network policy restricts pod {pod} here")),
        (Ruling::Allow, _) => TraceStep::pass(stage, format!("the rules of pod {pod} allow it")),
        (Ruling::Deny, Ok(Decision::Deny(names))) => TraceStep::fail(
            stage,
            format!(
                "{} to pod {pod}, and no policy allows {}",
                listed(names, "apply", "applies"),
                subject.described()
            ),
            format!(
                "allow it with an {} rule in one of these policies, or in another one",
                subject.connection.direction.name()
            ),
        ),
        (Ruling::Deny, Ok(Decision::Forbid { policy, rule })) => TraceStep::fail(
            stage,
            format!("ClusterNetworkPolicy {policy} denies {} by its rule {rule}", subject.described()),
            "change that policy; a NetworkPolicy can only override it if its tier is Baseline",
        ),
        (Ruling::Deny, Ok(Decision::Guard { policy, rule })) => TraceStep::fail(
            stage,
            format!("NodePolicy {policy} denies {} by its rule {rule}", subject.described()),
            "add a rule before that one which accepts the pod by `namespaces` or `pods`",
        ),
        (Ruling::Deny, Ok(Decision::Open)) => {
            late(subject, "denies", "no policy applies to the pod any more")
        }
        (Ruling::Deny, Ok(Decision::Allow(names))) => {
            late(subject, "denies", &listed(names, "allow it", "allows it"))
        }
        (Ruling::Deny, Err(why)) => TraceStep::fail(
            stage,
            format!("the network policies of pod {pod} do not allow {}", subject.described()),
            format!(
                "allow it with an {} rule; the names of the policies are missing: {why}",
                subject.connection.direction.name()
            ),
        ),
    }
}

/// The node has not applied a change of the API yet.
fn late(subject: &Subject<'_>, does: &str, although: &str) -> TraceStep {
    let finding = format!("{} still {does} {}, although {although}", subject.node, subject.described());
    match does {
        "denies" => TraceStep::fail(subject.stage(), finding, subject.status()),
        _ => TraceStep::unknown(subject.stage(), finding, subject.status()),
    }
}

/// The names with a verb in the plural or singular.
fn listed(names: &[String], many: &str, one: &str) -> String {
    format!("{} {}", names.join(", "), if names.len() == 1 { one } else { many })
}

/// What is wrong if the program does something else with a packet than the maps say. `ifindex` is the interface of the pod.
pub(super) fn contradiction(
    subject: &Subject<'_>,
    ifindex: u32,
    ruling: Ruling,
    verdict: &TestVerdict,
) -> Option<String> {
    let is_denied = match verdict {
        // The way to the outside is a step of its own.
        TestVerdict::Pass(_)
        | TestVerdict::Drop { reason: DropReason::NoEgressAddress | DropReason::NoEgressHolder, .. } => false,
        // The rules of a receiver on the same node are a step of their own.
        TestVerdict::Drop { reason: DropReason::Policy, ifindex: at, .. } => *at == ifindex,
        TestVerdict::Drop { reason, .. } => {
            let (pod, reason) = (subject.pod, reason.name());
            let packet = subject.described();
            return Some(format!("the program at the interface of pod {pod} drops {packet}: {reason}"));
        }
    };
    let (does, says) = if is_denied { ("denies", "allow") } else { ("allows", "deny") };
    (is_denied == ruling.passes()).then(|| {
        format!(
            "the program at the interface of pod {} {does} {}, but the maps {says} it",
            subject.pod,
            subject.described()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_dataplane::Protocol;
    use skep_reports::TraceOutcome;

    fn subject(direction: Direction) -> Subject<'static> {
        let (pod, peer) = ("10.244.0.5".parse().unwrap(), "10.244.1.6".parse().unwrap());
        let connection = PodConnection { pod, peer, port: 80, protocol: Protocol::Tcp, direction };
        Subject { node: "node-1", pod: "default/web", connection }
    }

    fn names(list: &[&str]) -> Vec<String> {
        list.iter().map(|&name| name.to_owned()).collect()
    }

    #[test]
    fn denial_names_the_policies_and_the_missing_rule() {
        let decision = Ok(Decision::Deny(names(&["NetworkPolicy default/a", "NetworkPolicy default/b"])));
        let step = explain(&subject(Direction::Ingress), Ruling::Deny, &decision);
        assert_eq!((step.outcome, step.stage.as_str()), (TraceOutcome::Fail, "ingress policies"));
        let expected = "NetworkPolicy default/a, NetworkPolicy default/b apply to pod default/web, and no policy allows TCP port 80 for 10.244.1.6";
        assert_eq!(step.finding, expected);
        assert!(step.remedy.contains("ingress rule"), "{step:?}");
    }

    #[test]
    fn changes_that_the_node_has_not_applied_are_shown() {
        let subject = subject(Direction::Egress);
        let allowed = Ok(Decision::Allow(names(&["NetworkPolicy default/a"])));
        let forbidden = Ok(Decision::Forbid { policy: "b".into(), rule: "1".into() });
        for (ruling, decision, outcome) in [
            (Ruling::Allow, &allowed, TraceOutcome::Pass),
            (Ruling::Deny, &allowed, TraceOutcome::Fail),
            (Ruling::Open, &forbidden, TraceOutcome::Unknown),
            (Ruling::Deny, &forbidden, TraceOutcome::Fail),
            (Ruling::Open, &Ok(Decision::Open), TraceOutcome::Pass),
            (Ruling::Closed, &Ok(Decision::Open), TraceOutcome::Fail),
        ] {
            let step = explain(&subject, ruling, decision);
            assert_eq!(step.outcome, outcome, "{step:?}");
            assert_eq!(step.remedy.is_empty(), outcome == TraceOutcome::Pass, "{step:?}");
        }
    }

    #[test]
    fn other_verdicts_of_the_program_are_contradictions() {
        let subject = subject(Direction::Egress);
        let denial = |ifindex| TestVerdict::Drop { reason: DropReason::Policy, ifindex, inbound: false };
        let pass = TestVerdict::Pass("10.244.1.6:80".parse().unwrap());
        let is_fine = |ruling, verdict| contradiction(&subject, 7, ruling, &verdict).is_none();
        assert!(is_fine(Ruling::Allow, pass) && is_fine(Ruling::Deny, denial(7)));
        assert!(is_fine(Ruling::Allow, denial(8)), "denied by the receiver");
        assert!(!is_fine(Ruling::Allow, denial(7)) && !is_fine(Ruling::Deny, pass));
        let malformed = TestVerdict::Drop { reason: DropReason::Malformed, ifindex: 7, inbound: false };
        assert!(!is_fine(Ruling::Deny, malformed));
    }
}
