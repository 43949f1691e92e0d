//! What must be checked before a target is called healthy: the conditions and warnings of its objects, and the nodes of its pods.
//! None of this needs traffic.

use crate::answer::{Answer, Cause, Kind, Verdict, found, unknown};
use crate::facts::{Facts, Pod, Target};
use crate::loss::lossy_paths;
use crate::objects::{Reported, described};
use crate::words::{clock, counted, kubectl, listed};
use skep_reports::{Peer, ServiceName};
use skep_views::Event;
use skep_views::ingress::ServiceBackend;
use skep_views::service::{Port, TargetPort};
use std::net::IpAddr;

/// The reason of the Event by which a CronJob reports a run that it has skipped. Its type is `Normal`.
pub const SKIPPED_RUN: &str = "JobAlreadyActive";
/// Seconds after which a controller should have reported about a new object.
const REPORT: f64 = 60.0;
/// Seconds for which a warning counts if nothing else is wrong.
const FRESH: f64 = 60.0;
/// Seconds after which a new pod should be ready.
pub(crate) const START: f64 = 120.0;

/// The most important thing that is wrong with some objects, or with the nodes of some pods. What is proven comes before what is suspect.
pub(crate) fn finding(facts: &Facts, objects: &[&Reported], pods: &[&Pod]) -> Option<Answer> {
    let of_objects = objects.iter().filter_map(|object| of_object(facts, object));
    let all =
        of_objects.chain(blocked_drain(facts, pods)).chain(pods.iter().find_map(|pod| of_node(facts, pod)));
    all.min_by_key(|answer| answer.verdict != Verdict::Cause)
}

fn describe(Reported { kind, meta, .. }: &Reported) -> String {
    let namespace = meta.namespace.non_empty().map(|name| format!("-n {name} ")).unwrap_or_default();
    kubectl(&format!("describe {namespace}{}/{}", kind.to_lowercase(), meta.name))
}

fn blame(kind: Kind, object: &Reported, text: &str) -> Answer {
    let (namespace, name) = (object.meta.namespace.to_string(), object.meta.name.as_str());
    let cause = Cause { kind, namespace, object: format!("{}/{name}", object.kind), ..Cause::default() };
    found(cause, format!("{object} {text}."), describe(object))
}

/// The latest warning about an object, if it is at most so many seconds old. Nodes name themselves without their UID.
fn warning<'a>(facts: &'a Facts, Reported { kind, meta, .. }: &Reported, seconds: f64) -> Option<&'a Event> {
    let is_about = |event: &&Event| {
        let about = &event.involved_object;
        about.kind == *kind && about.name == meta.name && (*kind == "Node" || about.uid == meta.uid)
    };
    let latest = facts.warnings.iter().filter(is_about).max_by_key(|event| event.last_seen());
    latest.filter(|event| facts.age(event.last_seen()) <= seconds)
}

fn of_object(facts: &Facts, object: &Reported) -> Option<Answer> {
    let Reported { kind, meta, spec, status, backends } = object;
    let is_overdue = facts.age(meta.creation_timestamp) >= REPORT;
    let words = |event: &Event| format!("{}: {}", event.reason, event.message.trim_end_matches('.'));
    if let Some((part, condition)) = object.faults().next() {
        let since = condition.last_transition_time;
        let since = since.map(|_| format!("It has done so since {}.", clock(facts.now, facts.age(since))));
        let answer = blame(Kind::Condition, object, &format!("reports{part} {}", described(condition)));
        return Some(answer.with(since));
    }
    if let Some(event) = warning(facts, object, f64::INFINITY).filter(|_| object.lacks_pods()) {
        return Some(blame(Kind::Config, object, &format!("lacks pods. {}", words(event))));
    }
    if let Some(text) = backends.iter().find_map(|backend| missing_port(facts, &meta.namespace, backend)) {
        return Some(blame(Kind::Port, object, &text));
    }
    let is_skip = |event: &&Event| event.reason == SKIPPED_RUN && event.last_seen() > status.scheduled;
    if warning(facts, object, f64::INFINITY).filter(is_skip).is_some() {
        let began = clock(facts.now, facts.age(status.scheduled));
        let text =
            format!("skips its runs: the Job of {began} has not ended, and the concurrencyPolicy is Forbid");
        return Some(Answer {
            next: kubectl(&format!("get jobs -n {}", meta.namespace)),
            ..blame(Kind::Waiting, object, &text)
        });
    }
    if spec.is_suspended {
        return Some(blame(Kind::Suspended, object, "is suspended, and starts no pods"));
    }
    if spec.is_paused && status.updated < status.replicas {
        let outdated = counted((status.replicas - status.updated) as f64, "outdated pod");
        return Some(blame(Kind::Suspended, object, &format!("is paused, with {outdated}")));
    }
    if status.failed > 0 && status.completed.is_none() {
        let failed = counted(status.failed as f64, "failed pod");
        return Some(blame(Kind::Crash, object, &format!("has {failed}, and is not complete")));
    }
    if is_overdue && spec.kind == "LoadBalancer" && status.addresses.is_empty() {
        let why = warning(facts, object, f64::INFINITY).map(|event| words(event) + ".");
        return Some(blame(Kind::NoAddress, object, "has no address of a load balancer").with(why));
    }
    let is_ignored = match *kind {
        "Ingress" => status.addresses.is_empty(),
        "HTTPRoute" => status.parents.is_empty(),
        "Gateway" => status.listeners.is_empty(),
        _ => false,
    };
    if is_overdue && is_ignored {
        let summary = format!("No controller has reported about {object}. Check its class or its parents.");
        return Some(unknown(summary, describe(object)));
    }
    let event = warning(facts, object, FRESH)?;
    Some(unknown(format!("{object} has the warning {}.", words(event)), describe(object)))
}

/// The rest of a sentence about an Ingress whose backend names a port that the Service does not have.
fn missing_port(
    facts: &Facts,
    namespace: &str,
    ServiceBackend { name, port }: &ServiceBackend,
) -> Option<String> {
    let ports =
        &facts.service(&ServiceName { namespace: namespace.to_owned(), name: name.to_string() })?.ports;
    // An Ingress may also name the number of a targetPort.
    let is_meant = |own: &Port| match port.number {
        Some(number) => {
            own.number() == Some(number) || own.target_port == Some(TargetPort::Number(number.into()))
        }
        None => own.name == port.name,
    };
    (!ports.is_empty() && !ports.iter().any(is_meant)).then(|| {
        let wanted = port.number.map_or(port.name.to_string(), |number| number.to_string());
        format!(
            "leads to port {wanted} of Service {name}, which has only {}",
            listed(ports.iter().filter_map(Port::number))
        )
    })
}

/// Pressure on the node of a pod that works so far.
fn of_node(facts: &Facts, pod: &Pod) -> Option<Answer> {
    let condition = facts.nodes.get(&pod.node).filter(|_| pod.is_live())?.faults.first()?;
    let Pod { namespace, name, node, .. } = pod;
    let summary =
        format!("Pod {namespace}/{name} is on node {node}, which reports {}.", described(condition));
    Some(unknown(summary, kubectl(&format!("skep why node/{node}"))))
}

/// A budget that keeps one of some pods on a cordoned node.
fn blocked_drain(facts: &Facts, pods: &[&Pod]) -> Option<Answer> {
    let is_cordoned = |pod: &Pod| facts.nodes.get(&pod.node).is_some_and(|node| node.is_cordoned);
    // A drain leaves the pods of DaemonSets alone.
    let mut leaving = pods.iter().filter(|pod| pod.is_live() && pod.kind != "DaemonSet" && is_cordoned(pod));
    leaving.find_map(|Pod { namespace, name, node, labels, .. }| {
        let budget = facts.objects.iter().find(|object| object.protects(namespace, labels))?;
        let text = format!("allows no eviction of pod {name}, so the cordoned node {node} cannot be drained");
        Some(blame(Kind::Budget, budget, &text))
    })
}

/// The answer for a Gateway. Its requests are judged by their routes.
pub(crate) fn gateway(facts: &Facts, target: &Target) -> Answer {
    if let Some(answer) = finding(facts, &Vec::from_iter(&facts.objects), &[]) {
        return answer;
    }
    if let Some((host, fault)) = &facts.bad_certificate {
        return bad_certificate(target, host, fault);
    }
    let summary = format!(
        "{target} and the routes of its namespace report no fault, and no certificate is known to be invalid. For its requests, ask \
         about a route."
    );
    let next = kubectl(&format!("get httproutes -n {}", target.namespace));
    Answer { verdict: Verdict::Healthy, summary, next, ..Answer::default() }
}

pub(crate) fn bad_certificate(target: &Target, host: &str, fault: &str) -> Answer {
    let (namespace, name) = (target.namespace.clone(), host.to_owned());
    found(
        Cause { kind: Kind::Certificate, namespace, name, ..Cause::default() },
        format!("{fault} Clients that verify it cannot connect to {host}."),
        kubectl(&format!("skep trace https://{host}")),
    )
}

/// The answer for a node. The facts have its pods.
pub(crate) fn node(facts: &Facts, name: &str) -> Answer {
    let (next, status) = (kubectl(&format!("describe node {name}")), kubectl(&format!("skep status {name}")));
    let Some(node) = facts.nodes.get(name) else {
        return unknown(format!("Node {name} was not read."), next);
    };
    let blame = |kind, text: &str, next: &str| {
        let cause = Cause { kind, node: name.to_owned(), ..Cause::default() };
        found(cause, format!("Node {name} {}.", text.trim_end_matches('.')), next.to_owned())
    };
    let pods = facts.namespaces.values().flat_map(|namespace| namespace.pods.values());
    let pods = Vec::from_iter(pods.filter(|pod| pod.node == name && pod.is_live()));
    let is_late = |pod: &&&Pod| !pod.is_ready && facts.age(pod.changed.or(pod.created)) >= START;
    let late = Vec::from_iter(pods.iter().filter(is_late));
    let answer = if !node.is_ready {
        let since = clock(facts.now, facts.age(node.changed));
        blame(Kind::Node, &format!("is not Ready since {since}: {}", node.message), &next)
    } else if !node.excluded_by.is_empty() {
        blame(Kind::Node, &format!("does not answer the probes of {}", listed(&node.excluded_by)), &status)
    } else if let Some(condition) = node.faults.first() {
        blame(Kind::Condition, &format!("reports {}", described(condition)), &next)
    } else if let [first, others @ ..] = node.problems.as_slice() {
        blame(Kind::Condition, &format!("has a problem with {first}"), &status).with(others.to_vec())
    } else if let Some(answer) = blocked_drain(facts, &pods) {
        answer
    } else if node.is_cordoned {
        blame(Kind::Suspended, "is cordoned, and gets no new pods", &kubectl(&format!("uncordon {name}")))
    } else if let Some(Err(why)) = &node.history {
        unknown(format!("Node {name} is Ready, but its agent has not answered: {}.", why.trim()), status)
    } else if let Some(path) = lossy_path(facts, name) {
        unknown(format!("Node {name} may lose packets: {path}."), status)
    } else if let Some(answer) = facts.objects.iter().find_map(|object| of_object(facts, object)) {
        answer
    } else if let Some(Pod { namespace, name: pod, .. }) = late.first() {
        let names = listed(late.iter().map(|pod| format!("{}/{}", pod.namespace, pod.name)));
        let summary = format!("No fault of node {name} was found, but these pods are not ready: {names}.");
        unknown(summary, kubectl(&format!("skep why pod/{pod} -n {namespace}")))
    } else {
        let summary =
            format!("Node {name} is Ready, and neither its conditions nor its agent report a problem.");
        Answer { verdict: Verdict::Healthy, summary, ..Answer::default() }
    };
    let ready = pods.iter().filter(|pod| pod.is_ready).count();
    answer.with([format!("Ready: {ready} of {}.", counted(pods.len() as f64, "pod"))])
}

/// The path from or to a node with the most retransmissions in the last minute, if they suggest loss.
fn lossy_path(facts: &Facts, name: &str) -> Option<String> {
    let node_of = |peer: &Peer| {
        let address = peer.address.parse::<IpAddr>().ok()?;
        let mut nodes = facts.nodes.iter();
        let owner = nodes.find(|(_, node)| node.ranges.iter().any(|range| range.contains(&address)));
        owner.map(|(name, _)| name.clone())
    };
    let histories = facts.nodes.values().filter_map(|node| node.history.as_ref()?.as_ref().ok());
    let paths = lossy_paths(histories.flat_map(|history| &history.timeline), node_of, 60);
    paths.iter().find(|path| path.nodes.iter().any(|node| node == name)).map(ToString::to_string)
}
