//! Explains how packets get from this node to an address.

use crate::addresses::{parse_subnet, pod_cidrs};
use futures::TryStreamExt as _;
use netlink_packet_route::route::{RouteAttribute, RouteType};
use rtnetlink::RouteMessageBuilder;
use serde_json::Value;
use skep_reports::{Problem, TraceOutcome, TraceStep, UnreachablePeer};
use skep_views::{ConditionStatus, FromTree as _, NodeDetails};
use skep_wireguard::key;
use std::net::IpAddr;

const STAGE: &str = "route";

/// The remedy for a connection to an excluded machine.
pub(super) const EXCLUSION_REMEDY: &str =
    "check the excluded machine and its network; `kubectl skep status` shows which nodes exclude it";

/// The kernel's route to an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// Packets leave on the interface with this index.
    Interface(u32),
    /// There is none, or one that refuses packets.
    Missing(String),
}

/// Asks the kernel for the route to an address.
///
/// # Errors
/// When it cannot be asked.
pub(super) async fn find(to: IpAddr) -> Result<Route, String> {
    let handle = skep_pod_interfaces::veth::open().map_err(|error| error.to_string())?;
    let length = if to.is_ipv4() { 32 } else { 128 };
    let query = RouteMessageBuilder::<IpAddr>::new().destination_prefix(to, length);
    let query = query.map_err(|error| error.to_string())?.build();
    let route = match handle.route().get(query).execute().try_next().await {
        Ok(Some(route)) => route,
        Ok(None) => return Ok(Route::Missing("the kernel has no answer".to_owned())),
        Err(rtnetlink::Error::NetlinkError(error)) => return Ok(Route::Missing(error.to_io().to_string())),
        Err(error) => return Err(error.to_string()),
    };
    let refuses =
        matches!(route.header.kind, RouteType::Unreachable | RouteType::BlackHole | RouteType::Prohibit);
    let interface = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    });
    Ok(match interface.filter(|_| !refuses) {
        Some(index) => Route::Interface(index),
        None => Route::Missing("the route refuses packets".to_owned()),
    })
}

/// Another node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PeerNode {
    pub(super) name: String,
    /// Why it is not Ready; `None` if it is.
    pub(super) trouble: Option<String>,
    /// See [`key::encrypts_only_pods`].
    pub(super) encrypts_only_pods: bool,
}

impl PeerNode {
    /// The node of this API object, if the address is its own or in its pod CIDR.
    pub(super) fn with_address(node: &Value, ip: IpAddr) -> Option<Self> {
        let details = NodeDetails::from_tree(node);
        let mut ranges = pod_cidrs(&details).into_iter().chain(parse_subnet(&details.spec.pod_cidr));
        if !ranges.any(|range| range.contains(&ip)) && !details.ips().any(|own| own == ip) {
            return None;
        }
        let trouble = match details.ready_condition() {
            Some(ready) if ready.status == ConditionStatus::True => None,
            Some(ready) if ready.message.is_empty() => Some("no reason is given".to_owned()),
            Some(ready) => Some(ready.message.to_string()),
            None => Some("it has not reported its state yet".to_owned()),
        };
        let name = details.metadata.name.to_string();
        Some(Self { name, trouble, encrypts_only_pods: key::encrypts_only_pods(node) })
    }
}

/// What is known of the way to an address.
#[derive(Clone, Debug)]
pub(super) struct Reachability<'a> {
    /// Name of this node.
    pub(super) node: &'a str,
    pub(super) to: IpAddr,
    pub(super) route: Route,
    /// Index of the tunnel's interface; zero without one.
    pub(super) tunnel: u32,
    /// Whether the tunnel is encrypted.
    pub(super) is_encrypted: bool,
    /// The node at its end; `None` for addresses outside the cluster.
    pub(super) peer: Option<PeerNode>,
    /// Whether the address is in the cluster's pod CIDR, and this program connects its pods.
    pub(super) is_pod: bool,
    /// Whether the client has a pod's address.
    pub(super) is_from_pod: bool,
}

/// The step. `problems` are those that the agent of this node reports.
pub(super) fn explain(way: &Reachability<'_>, problems: &[Problem]) -> TraceStep {
    let Reachability { node, to, .. } = way;
    let status = || format!("look for the cause in `kubectl skep status {node}`");
    let Some(peer) = &way.peer else {
        return match &way.route {
            _ if way.is_pod => TraceStep::fail(
                STAGE,
                format!("{to} is a pod address, but no node has it in its pod CIDR"),
                "the node was removed from the cluster: remove its pods, too",
            ),
            Route::Interface(_) => {
                TraceStep::pass(STAGE, format!("{node} has a route to {to}, which belongs to no node"))
            }
            Route::Missing(why) => TraceStep::fail(
                STAGE,
                format!("{node} has no route to {to} ({why})"),
                "add a route, or a default route, on that machine",
            ),
        };
    };
    let name = &peer.name;
    if name == node {
        return if way.is_pod {
            missing_pod(node, *to)
        } else {
            TraceStep::pass(STAGE, format!("{to} belongs to {node} itself"))
        };
    }
    if let Some(problem) = problems.iter().find(|problem| concerns(problem, name)) {
        let (finding, remedy) = problem.message.split_once(": ").unwrap_or((problem.message.as_str(), ""));
        return TraceStep::fail(STAGE, finding, if remedy.is_empty() { status() } else { remedy.to_owned() });
    }
    let through = match &way.route {
        Route::Interface(index) if *index == way.tunnel && way.is_encrypted => "encrypted, through WireGuard",
        Route::Interface(index) if *index == way.tunnel => "through the VXLAN tunnel",
        Route::Interface(_) if way.is_encrypted && way.is_pod => {
            let finding =
                format!("{node} drops packets to {to} on node {name}, since their route is not encrypted");
            return TraceStep::fail(STAGE, finding, status());
        }
        Route::Interface(_) if way.is_encrypted && peer.encrypts_only_pods => {
            "directly, not encrypted until that node is upgraded"
        }
        Route::Interface(_) if way.is_encrypted && way.is_from_pod => "encrypted, through WireGuard",
        Route::Interface(_) if way.is_encrypted => "directly, not encrypted: both ends have a node's address",
        Route::Interface(_) => "directly",
        Route::Missing(why) => {
            return TraceStep::fail(
                STAGE,
                format!("{node} has no route to {to} on node {name} ({why})"),
                status(),
            );
        }
    };
    let finding = format!("{node} sends packets to node {name} {through}");
    match &peer.trouble {
        None => TraceStep::pass(STAGE, finding),
        Some(why) => TraceStep::unknown(
            STAGE,
            format!("{finding}, but node {name} is not Ready ({why})"),
            format!("check the machine and its agent; `kubectl describe node {name}` has the details"),
        ),
    }
}

/// The excluded machine that has this address.
pub(super) fn exclusion(peers: &[UnreachablePeer], address: IpAddr) -> Option<&UnreachablePeer> {
    let has_address = |range: &String| parse_subnet(range).is_some_and(|range| range.contains(&address));
    peers.iter().find(|peer| peer.is_excluded() && peer.ranges.iter().any(has_address))
}

/// The step of the way to an address, with the exclusion of its machine unless the step fails anyway.
pub(super) fn with_exclusion(step: TraceStep, peers: &[UnreachablePeer], to: IpAddr) -> TraceStep {
    match exclusion(peers, to) {
        Some(UnreachablePeer { node, probe, excluded_since: Some(since), .. })
            if step.outcome != TraceOutcome::Fail =>
        {
            let since = since.parse().map_or(since.clone(), |at: jiff::Timestamp| format!("{at:.0}"));
            let finding = format!(
                "{}; {node} is excluded since {since}, as {probe} does not answer probes",
                step.finding
            );
            TraceStep::unknown(STAGE, finding, EXCLUSION_REMEDY)
        }
        _ => step,
    }
}

/// The step for an address in the pod CIDR of a node that none of its pods has.
pub(super) fn missing_pod(node: &str, address: IpAddr) -> TraceStep {
    let finding = format!("{node} has no pod with the address {address}");
    TraceStep::fail(STAGE, finding, "use the address of a pod that exists, or a Service")
}

/// Whether a problem is about the way to a node.
fn concerns(problem: &Problem, node: &str) -> bool {
    // The first part names the nodes, the second the reason.
    let about = problem.message.split(": ").next().unwrap_or_default();
    matches!(problem.subject.as_str(), "routes" | "reachability") && about.ends_with(&format!(" {node}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn node(ready: &str) -> Value {
        json!({
            "metadata": {"name": "node-2"}, "spec": {"podCIDR": "10.244.2.0/24", "podCIDRs": ["10.244.2.0/24", "fd00:2::/64"]},
            "status": {
                "addresses": [{"type": "Hostname", "address": "node-2"}, {"type": "InternalIP", "address": "192.0.2.2"}],
                "conditions": [{"type": "Ready", "status": ready, "message": "no heartbeat"}],
            },
        })
    }

    fn way(route: Route, peer: Option<PeerNode>) -> Reachability<'static> {
        Reachability {
            node: "node-1",
            to: IpAddr::from([10, 244, 2, 5]),
            route,
            tunnel: 9,
            is_encrypted: false,
            is_from_pod: false,
            peer,
            is_pod: true,
        }
    }

    #[test]
    fn addresses_belong_to_the_node_with_their_range() {
        let find = |ip: &str| PeerNode::with_address(&node("True"), ip.parse().unwrap());
        for ip in ["10.244.2.5", "fd00:2::5", "192.0.2.2"] {
            assert_eq!(
                find(ip),
                Some(PeerNode { name: "node-2".into(), trouble: None, encrypts_only_pods: false }),
                "{ip}"
            );
        }
        assert_eq!(find("10.244.3.5"), None);
        let silent = PeerNode::with_address(&node("Unknown"), IpAddr::from([192, 0, 2, 2])).unwrap();
        assert_eq!(silent.trouble.as_deref(), Some("no heartbeat"));
    }

    #[test]
    fn way_to_another_node_is_explained() {
        let peer = |trouble: Option<&str>| {
            Some(PeerNode {
                name: "node-2".into(),
                trouble: trouble.map(str::to_owned),
                encrypts_only_pods: false,
            })
        };
        let step = explain(&way(Route::Interface(2), peer(None)), &[]);
        assert_eq!(
            (step.outcome, step.finding.as_str()),
            (TraceOutcome::Pass, "node-1 sends packets to node node-2 directly")
        );
        assert!(explain(&way(Route::Interface(9), peer(None)), &[]).finding.contains("VXLAN"));
        let encrypted = |index, is_pod| {
            let way = Reachability { is_encrypted: true, is_pod, ..way(Route::Interface(index), peer(None)) };
            explain(&way, &[])
        };
        assert!(encrypted(9, true).finding.ends_with("encrypted, through WireGuard"));
        assert!(encrypted(2, false).finding.contains("not encrypted"));
        for encrypts_only_pods in [false, true] {
            let peer = peer(None).map(|peer| PeerNode { encrypts_only_pods, ..peer });
            let to_node = Reachability { is_pod: false, ..way(Route::Interface(2), peer) };
            let step = explain(&Reachability { is_encrypted: true, is_from_pod: true, ..to_node }, &[]);
            assert_eq!(step.finding.contains("not encrypted"), encrypts_only_pods, "{step:?}");
        }
        assert_eq!(encrypted(2, true).outcome, TraceOutcome::Fail);
        assert_eq!(
            explain(&way(Route::Interface(2), peer(Some("dead"))), &[]).outcome,
            TraceOutcome::Unknown
        );
        let missing = explain(&way(Route::Missing("No route to host".into()), peer(None)), &[]);
        assert_eq!(missing.outcome, TraceOutcome::Fail);
        let gone = explain(&way(Route::Interface(2), None), &[]);
        assert!(gone.finding.contains("no node has it"), "{gone:?}");
        let deleted = Reachability { node: "node-2", ..way(Route::Interface(2), peer(None)) };
        assert_eq!(explain(&deleted, &[]).finding, "node-2 has no pod with the address 10.244.2.5");
        let foreign = Reachability { is_pod: false, ..deleted };
        assert_eq!(explain(&foreign, &[]).outcome, TraceOutcome::Pass, "another CNI plugin connects it");
        let outside = Reachability { is_pod: false, ..way(Route::Interface(2), None) };
        assert_eq!(explain(&outside, &[]).outcome, TraceOutcome::Pass);
    }

    #[test]
    fn way_to_an_excluded_machine_may_fail() {
        let peer = |range: &str, since: Option<&str>| UnreachablePeer {
            node: "node-2".into(),
            probe: "10.244.2.1".into(),
            ranges: vec![range.into()],
            excluded_since: since.map(str::to_owned),
            ..UnreachablePeer::default()
        };
        let peers = [peer("10.244.2.0/24", Some("2026-01-01T12:00:00.25Z")), peer("10.244.3.0/24", None)];
        let to =
            |step: &TraceStep, third| with_exclusion(step.clone(), &peers, IpAddr::from([10, 244, third, 5]));
        let (direct, missing) =
            (TraceStep::pass(STAGE, "directly"), TraceStep::fail(STAGE, "no route", "add one"));
        let finding =
            "directly; node-2 is excluded since 2026-01-01T12:00:00Z, as 10.244.2.1 does not answer probes";
        assert_eq!(to(&direct, 2), TraceStep::unknown(STAGE, finding, EXCLUSION_REMEDY));
        assert_eq!([to(&direct, 3), to(&direct, 4), to(&missing, 2)], [direct.clone(), direct, missing]);
    }

    #[test]
    fn problems_that_the_agent_reports_are_causes() {
        let problem = |node: &str| Problem {
            subject: "reachability".into(),
            message: format!(
                "pods on node-1 cannot reach pods on {node}: the network drops them; allow them"
            ),
        };
        let peer = Some(PeerNode { name: "node-2".into(), trouble: None, encrypts_only_pods: false });
        let way = way(Route::Interface(2), peer);
        let step = explain(&way, &[problem("node-20"), problem("node-2")]);
        assert_eq!(step.finding, "pods on node-1 cannot reach pods on node-2");
        assert_eq!(step.remedy, "the network drops them; allow them");
        assert_eq!(explain(&way, &[problem("node-20")]).outcome, TraceOutcome::Pass);
    }
}
