//! What EndpointSlices, Node objects and answers of other agents mean for a pod that is being deleted. Pure functions.

use skep_object::well_known::SLICE_MANAGED_BY;
use skep_views::endpoints::Endpoint;
use skep_views::{EndpointSlice, NodeDetails};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The controller of Services with a selector.
const OF_SELECTORS: &str = "endpointslice-controller.k8s.io";
/// How long an agent that did not answer is left out.
pub(super) const SILENCE: Duration = Duration::from_secs(60);
/// How long a revision that an agent has reached is used for other pods. Revisions may start again at a lower one, when the cluster is
/// restored from a snapshot.
const FRESH: Duration = Duration::from_secs(2);

/// Whether an EndpointSlice with these labels changes when one of its pods is deleted. Those that people write, also by Endpoints, keep a
/// deleted pod.
pub(super) fn follows_pods(labels: &BTreeMap<Box<str>, Box<str>>) -> bool {
    labels.get(SLICE_MANAGED_BY).is_some_and(|manager| **manager == *OF_SELECTORS)
}

/// Whether the removal of an endpoint is still to come. With `publishNotReadyAddresses` it stays ready until its pod is gone.
fn is_in_use(endpoint: &Endpoint) -> bool {
    endpoint.is_ready() && !endpoint.conditions.terminating
}

fn endpoints_of<'a>(slice: &'a EndpointSlice, uid: &str) -> impl Iterator<Item = &'a Endpoint> {
    slice.endpoints.iter().filter(move |endpoint| endpoint.target.uid.as_deref() == Some(uid))
}

/// Whether a slice has an endpoint of the pod with this uid.
pub(super) fn lists(slice: &EndpointSlice, uid: &str) -> bool {
    endpoints_of(slice, uid).next().is_some()
}

/// The revision at which all these slices, given with theirs, have taken a pod out of use; `None` if one has not.
pub(super) fn removal(slices: &[(u64, EndpointSlice)], uid: &str) -> Option<u64> {
    let is_used = slices.iter().any(|(_, slice)| endpoints_of(slice, uid).any(is_in_use));
    // Without any slice, the Services were deleted.
    (!is_used).then(|| slices.iter().map(|(revision, _)| *revision).max().unwrap_or(0))
}

/// The address of a node's agent; `None` if the node is not Ready.
pub(super) fn agent_of(node: &NodeDetails) -> Option<SocketAddr> {
    let port = node.status.agent_port.filter(|port| *port > 0 && node.is_ready())?;
    Some(SocketAddr::new(*node.ips_in_cluster().first()?, port))
}

/// Answer of another agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// Its Service maps have reached this revision.
    Reached(u64),
    /// They have not reached the requested one yet.
    Behind,
    /// There was none, or the agent does not know the question, such as a kubelet or an older version.
    Missing,
}

impl Answer {
    /// Whether an agent that gave this answer some time ago needs not be asked for a revision.
    pub(super) fn suffices(self, revision: u64, at: Instant, now: Instant) -> bool {
        let age = now.saturating_duration_since(at);
        match self {
            Answer::Reached(reached) => reached >= revision && age < FRESH,
            Answer::Behind => false,
            Answer::Missing => age < SILENCE,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_views::FromTree as _;

    fn slice(revision: u64, endpoints: &[(&str, Value)]) -> (u64, EndpointSlice) {
        let endpoint = |(uid, conditions): &(&str, Value)| {
            let pod = json!({"kind": "Pod", "uid": uid});
            json!({"addresses": ["10.244.0.5"], "conditions": conditions, "targetRef": pod})
        };
        let endpoints: Vec<Value> = endpoints.iter().map(endpoint).collect();
        (revision, serde_json::from_value(json!({"addressType": "IPv4", "endpoints": endpoints})).unwrap())
    }

    #[test]
    fn pod_is_in_use_until_no_slice_has_it_as_ready() {
        let (ready, leaving) = (json!({"ready": true}), json!({"ready": false, "terminating": true}));
        let other = slice(9, &[("other", ready.clone())]);
        assert!(!lists(&other.1, "p"));
        let both = |second: &Value| [slice(5, &[("p", leaving.clone())]), slice(7, &[("p", second.clone())])];
        assert!(lists(&both(&ready)[1].1, "p"));
        assert_eq!(removal(&both(&ready), "p"), None);
        assert_eq!(removal(&both(&Value::Null), "p"), None, "ready is the default");
        assert_eq!(removal(&both(&leaving), "p"), Some(7));
        assert_eq!(removal(&[other], "p"), Some(9), "the slice does not have the pod any more");
        assert_eq!(removal(&[], "p"), Some(0));
    }

    #[test]
    fn endpoint_that_stays_ready_while_it_terminates_is_not_waited_for() {
        let published = json!({"ready": true, "serving": true, "terminating": true});
        assert_eq!(removal(&[slice(5, &[("p", published)])], "p"), Some(5));
    }

    #[test]
    fn slices_that_keep_deleted_pods_are_not_waited_for() {
        let managed_by = |manager: &str| follows_pods(&[(SLICE_MANAGED_BY.into(), manager.into())].into());
        assert!(managed_by("endpointslice-controller.k8s.io"));
        assert!(!managed_by("endpointslicemirroring-controller.k8s.io") && !follows_pods(&BTreeMap::new()));
    }

    #[test]
    fn slices_without_endpoints_or_references_list_nothing() {
        for endpoints in [json!(null), json!([]), json!([{"addresses": ["10.0.0.1"]}])] {
            let slice: EndpointSlice = serde_json::from_value(json!({"endpoints": endpoints})).unwrap();
            assert!(!lists(&slice, "p") && !lists(&slice, ""), "{slice:?}");
        }
    }

    #[test]
    fn only_agents_of_ready_nodes_are_asked() {
        let agent = |ready: &str, port: u16, address: &str| {
            let node = json!({"metadata": {"name": "n"}, "status": {
                "conditions": [{"type": "DiskPressure", "status": "False"}, {"type": "Ready", "status": ready}],
                "addresses": [{"type": "Hostname", "address": "n"}, {"type": "InternalIP", "address": address}],
                "daemonEndpoints": {"kubeletEndpoint": {"Port": port}}}});
            agent_of(&NodeDetails::from_tree(&node))
        };
        assert_eq!(agent("True", 10250, "10.0.0.2"), Some("10.0.0.2:10250".parse().unwrap()));
        assert_eq!(agent("True", 10250, "fd00::2"), Some("[fd00::2]:10250".parse().unwrap()));
        assert_eq!(agent("Unknown", 10250, "10.0.0.2"), None);
        assert_eq!(agent("True", 0, "10.0.0.2"), None);
        assert_eq!(agent("True", 10250, "n"), None);
        assert_eq!(agent_of(&NodeDetails::default()), None);
    }

    #[test]
    fn agents_are_asked_again_when_their_answer_is_too_old() {
        let at = Instant::now();
        let suffices = |answer: Answer, seconds| answer.suffices(5, at, at + Duration::from_secs(seconds));
        assert!(suffices(Answer::Reached(5), 1) && !suffices(Answer::Reached(5), 2));
        assert!(!suffices(Answer::Reached(4), 0) && !suffices(Answer::Behind, 0));
        assert!(suffices(Answer::Missing, 59) && !suffices(Answer::Missing, 60));
    }
}
