//! Explains the translation of a Service's address.

use super::route::{EXCLUSION_REMEDY, exclusion};
use skep_dataplane::DropReason;
use skep_dataplane::trace::{Avoidance, Choice, TestVerdict, Translation};
use skep_reports::{TraceStep, UnreachablePeer};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

const STAGE: &str = "translation";
/// Maximum number of addresses in a sentence.
const MAX_LISTED: usize = 3;

/// The connection, and what the API says about its destination.
#[derive(Clone, Debug)]
pub(super) struct Target<'a> {
    /// Name of the node.
    pub(super) node: &'a str,
    /// The client's address.
    pub(super) client: IpAddr,
    /// The address that it connects to.
    pub(super) to: SocketAddr,
    /// Namespace and name of the Service; `None` for the `hostPort` of a pod.
    pub(super) service: Option<String>,
    /// The backends that the node should have.
    pub(super) planned: Option<BTreeSet<SocketAddr>>,
    /// The machines that do not answer the node's probes.
    pub(super) unreachable: &'a [UnreachablePeer],
}

/// The step, and the backend with which the connection continues.
pub(super) fn explain(target: &Target<'_>, translation: &Translation) -> (TraceStep, Option<SocketAddr>) {
    let Target { node, client, to, .. } = target;
    let service =
        target.service.as_ref().map_or("the pod with this hostPort".to_owned(), |it| format!("Service {it}"));
    let known: BTreeSet<SocketAddr> = translation.backends.iter().copied().collect();
    let is_outdated = target.planned.as_ref().is_some_and(|planned| *planned != known);
    let selected = match translation.choice {
        Choice::Refusal(reason) => return (refusal(target, &service, reason, is_outdated), None),
        Choice::Affinity(backend) | Choice::Hash(backend) => Some(backend),
        Choice::Random => translation.candidates().next(),
    };
    let Some(backend) = selected else {
        return (refusal(target, &service, DropReason::NoBackend, is_outdated), None);
    };
    let how = match (translation.choice, translation.candidates().count()) {
        (Choice::Affinity(_), _) => {
            let seconds = translation.affinity_seconds;
            format!(
                "{backend}, which session affinity keeps for this client ({seconds} s after its last connection)"
            )
        }
        (Choice::Hash(_), count) => {
            format!("{backend}, which consistent hashing selects for this client among {count}")
        }
        (_, 1) if translation.backends.len() > 1 => format!("{backend}, its only reachable backend"),
        (_, 1) => format!("{backend}, its only backend"),
        (_, count) => format!("one of {count} backends at random, here {backend}"),
    };
    let local =
        if translation.only_local { "; only backends on this node count (traffic policy Local)" } else { "" };
    let ranges =
        if translation.is_restricted { format!("; {client} is in its source ranges") } else { String::new() };
    let packets = if translation.by_packet { "; packet by packet, not in the socket" } else { "" };
    let excluded = excluded_backends(target, translation);
    let may_get_excluded = match translation.choice {
        Choice::Random => translation.avoidance != Avoidance::Complete,
        _ => translation.excluded.contains(&backend),
    };
    let finding = format!("{node} translates {to} of {service} to {how}{local}{ranges}{packets}{excluded}");
    let step = match &target.planned {
        Some(planned) if is_outdated => TraceStep::unknown(
            STAGE,
            format!("{finding}, but according to the API the backends are {}", listed(planned.iter())),
            status(node),
        ),
        _ if may_get_excluded => TraceStep::unknown(STAGE, finding, EXCLUSION_REMEDY),
        _ => TraceStep::pass(STAGE, finding),
    };
    (step, Some(backend))
}

/// The end of the finding that names the backends on excluded machines; empty if there are none.
fn excluded_backends(target: &Target<'_>, translation: &Translation) -> String {
    if translation.excluded.is_empty() {
        return String::new();
    }
    let with_node = |backend: &SocketAddr| match exclusion(target.unreachable, backend.ip()) {
        Some(peer) => format!("{backend} on {}", peer.node),
        None => backend.to_string(),
    };
    let backends = listed(translation.excluded.iter().map(with_node));
    let effect = match translation.avoidance {
        Avoidance::Complete => "",
        Avoidance::Impossible => ", but used since there is no other backend",
        Avoidance::Disabled => ", but used because of the annotation skep.dev/unreachable-nodes",
    };
    format!("; excluded as unreachable{effect} ({backends})")
}

fn refusal(target: &Target<'_>, service: &str, reason: DropReason, is_outdated: bool) -> TraceStep {
    let Target { node, client, to, planned, .. } = target;
    match reason {
        DropReason::SourceRange => TraceStep::fail(
            STAGE,
            format!("{client} is not in the source ranges of {service} (loadBalancerSourceRanges)"),
            "connect to its ClusterIP, or add the address to the ranges",
        ),
        _ if is_outdated => {
            let planned = planned.as_ref().map(|planned| listed(planned.iter())).unwrap_or_default();
            let finding =
                format!("{node} has no backend for {to} of {service}, although the API has {planned}");
            TraceStep::fail(STAGE, finding, status(node))
        }
        DropReason::NoLocalBackend => TraceStep::without_endpoint(
            STAGE,
            format!("{service} has the traffic policy Local, and no ready endpoint on {node}"),
            "run one of its pods on that node, or set the policy to Cluster",
        ),
        _ => TraceStep::without_endpoint(
            STAGE,
            format!("{service} has no ready endpoint for {to}"),
            "trace the connection to service/NAME:PORT, which names the cause",
        ),
    }
}

fn status(node: &str) -> String {
    format!("if that lasts longer than a few seconds, look for the cause in `kubectl skep status {node}`")
}

fn listed(addresses: impl ExactSizeIterator<Item: ToString>) -> String {
    let count = addresses.len();
    let first: Vec<String> = addresses.take(MAX_LISTED).map(|address| address.to_string()).collect();
    match count {
        0 => "none".to_owned(),
        count if count > MAX_LISTED => format!("{} and {} more", first.join(", "), count - MAX_LISTED),
        _ => first.join(", "),
    }
}

/// What is wrong if the program does something else with a packet to the Service's address than the maps say.
pub(super) fn contradiction(
    to: SocketAddr,
    translation: &Translation,
    verdict: &TestVerdict,
) -> Option<String> {
    let is_expected = match (translation.choice, verdict) {
        // Policies apply to the backend, after the translation.
        (
            _,
            TestVerdict::Drop {
                reason:
                    DropReason::Policy
                    | DropReason::SourceAddress
                    | DropReason::TunnelSender
                    | DropReason::NoEgressAddress
                    | DropReason::NoEgressHolder,
                ..
            },
        ) => true,
        (Choice::Refusal(expected), TestVerdict::Drop { reason, .. }) => expected == *reason,
        (Choice::Refusal(_), TestVerdict::Pass(_)) | (_, TestVerdict::Drop { .. }) => false,
        (_, TestVerdict::Pass(backend)) => {
            let is_avoided =
                translation.avoidance == Avoidance::Complete && translation.excluded.contains(backend);
            translation.backends.contains(backend) && !is_avoided
        }
    };
    let found = match verdict {
        TestVerdict::Pass(backend) => format!("sends packets to {backend}"),
        TestVerdict::Drop { reason, .. } => format!("drops packets ({})", reason.name()),
    };
    (!is_expected).then(|| {
        format!("the program skep_from_pod {found} for {to}, but the maps say {:?}", translation.choice)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_reports::TraceOutcome;

    fn at(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    fn backends(last: &[u8]) -> Vec<SocketAddr> {
        last.iter().map(|last| SocketAddr::from(([10, 244, 0, *last], 8080))).collect()
    }

    fn target(planned: &[u8]) -> Target<'static> {
        Target {
            node: "node-1",
            client: IpAddr::from([10, 244, 0, 9]),
            to: at("10.96.0.10:80"),
            service: Some("default/web".into()),
            planned: Some(backends(planned).into_iter().collect()),
            unreachable: &[],
        }
    }

    fn translation(known: &[u8], choice: Choice) -> Translation {
        Translation { backends: backends(known), choice, ..Translation::default() }
    }

    #[test]
    fn selection_is_explained() {
        let (step, backend) = explain(&target(&[1, 2]), &translation(&[1, 2], Choice::Random));
        assert_eq!((step.outcome, backend), (TraceOutcome::Pass, Some(at("10.244.0.1:8080"))));
        assert!(step.finding.contains("Service default/web to one of 2 backends at random"), "{step:?}");
        let kept = Choice::Affinity(at("10.244.0.2:8080"));
        let (step, backend) = explain(&target(&[1, 2]), &translation(&[1, 2], kept));
        assert!(
            step.finding.contains("session affinity") && backend == Some(at("10.244.0.2:8080")),
            "{step:?}"
        );
        assert!(!step.finding.contains("packet by packet"), "{step:?}");
        let by_packet = Translation { by_packet: true, ..translation(&[1], Choice::Random) };
        let (step, _) = explain(&target(&[1]), &by_packet);
        assert!(step.finding.contains("its only backend; packet by packet"), "{step:?}");
    }

    #[test]
    fn excluded_backends_are_named_and_doubtful_only_if_the_client_may_get_one() {
        let unreachable = &[UnreachablePeer {
            node: "node-3".into(),
            ranges: vec!["10.244.0.0/31".into()],
            excluded_since: Some(String::new()),
            ..UnreachablePeer::default()
        }];
        let (lost, other) = (at("10.244.0.1:8080"), at("10.244.0.2:8080"));
        for (avoidance, choice, outcome, selected, words) in [
            (
                Avoidance::Complete,
                Choice::Random,
                TraceOutcome::Pass,
                other,
                "its only reachable backend; excluded",
            ),
            (Avoidance::Impossible, Choice::Affinity(lost), TraceOutcome::Unknown, lost, "no other backend"),
            (Avoidance::Disabled, Choice::Random, TraceOutcome::Unknown, lost, "annotation"),
        ] {
            let found = Translation { excluded: [lost].into(), avoidance, ..translation(&[1, 2], choice) };
            let (step, backend) = explain(&Target { unreachable, ..target(&[1, 2]) }, &found);
            assert_eq!((step.outcome, backend), (outcome, Some(selected)), "{step:?}");
            assert!(
                step.finding.contains(words) && step.finding.ends_with("(10.244.0.1:8080 on node-3)"),
                "{step:?}"
            );
            let defect = contradiction(at("10.96.0.10:80"), &found, &TestVerdict::Pass(lost));
            assert_eq!(defect.is_some(), avoidance == Avoidance::Complete, "{avoidance:?}");
        }
    }

    #[test]
    fn refusals_have_remedies() {
        for (reason, cause) in [
            (DropReason::NoBackend, "no ready endpoint"),
            (DropReason::NoLocalBackend, "policy Local"),
            (DropReason::SourceRange, "source ranges"),
        ] {
            let (step, backend) = explain(&target(&[]), &translation(&[], Choice::Refusal(reason)));
            assert_eq!((step.outcome, backend), (TraceOutcome::Fail, None));
            assert!(step.finding.contains(cause) && !step.remedy.is_empty(), "{step:?}");
        }
    }

    #[test]
    fn differences_from_the_api_are_shown() {
        let (step, backend) = explain(&target(&[1, 2, 3, 4, 5]), &translation(&[1], Choice::Random));
        assert_eq!((step.outcome, backend), (TraceOutcome::Unknown, Some(at("10.244.0.1:8080"))));
        assert!(
            step.finding.ends_with("10.244.0.3:8080 and 2 more") && step.remedy.contains("status node-1"),
            "{step:?}"
        );
        let refused = translation(&[], Choice::Refusal(DropReason::NoBackend));
        let (step, _) = explain(&target(&[1]), &refused);
        assert!(step.finding.contains("although the API has 10.244.0.1:8080"), "{step:?}");
    }

    #[test]
    fn packets_to_other_backends_are_contradictions() {
        let drop = |reason| TestVerdict::Drop { reason, ifindex: 7, inbound: false };
        let random = translation(&[1, 2], Choice::Random);
        let refused = translation(&[], Choice::Refusal(DropReason::NoBackend));
        let to = at("10.96.0.10:80");
        for (translation, verdict) in [
            (&random, TestVerdict::Pass(at("10.244.0.2:8080"))),
            (&random, drop(DropReason::Policy)),
            (&refused, drop(DropReason::NoBackend)),
        ] {
            assert_eq!(contradiction(to, translation, &verdict), None);
        }
        for (translation, verdict) in [
            (&random, TestVerdict::Pass(at("10.244.0.3:8080"))),
            (&random, drop(DropReason::NoBackend)),
            (&refused, TestVerdict::Pass(to)),
        ] {
            assert!(contradiction(to, translation, &verdict).is_some(), "{verdict:?}");
        }
    }
}
