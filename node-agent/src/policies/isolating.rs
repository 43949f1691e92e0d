//! Names of the policies that isolate a pod, to explain dropped packets.

use super::Policies;
use crate::dataplane::DataplaneHandle;
use parking_lot::Mutex;
use skep_abi::policy::rule_set;
use skep_dataplane::trace::Direction;
use skep_object::Object;
use skep_policy::{Cluster, LocalPod, compile};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// How long names are reused: packets are often dropped in great numbers.
const LIFETIME: Duration = Duration::from_secs(2);

/// Policies of a pod for connections to it and from it.
#[derive(Clone, Default)]
struct Names {
    ingress: Vec<String>,
    egress: Vec<String>,
}

/// Finds the policies that isolate this node's pods.
pub(crate) struct IsolatingPolicies {
    policies: Policies,
    dataplane: DataplaneHandle,
    /// By interface.
    known: Mutex<HashMap<u32, (Instant, Names)>>,
}

impl IsolatingPolicies {
    pub(crate) fn new(policies: Policies, dataplane: DataplaneHandle) -> Self {
        Self { policies, dataplane, known: Mutex::default() }
    }

    /// The policies that isolate the pod with this interface in a direction, as `NAMESPACE/NAME`; none if they are not known.
    pub(crate) fn names(&self, ifindex: u32, direction: Direction) -> Vec<String> {
        let mut known = self.known.lock();
        known.retain(|_, (read, _)| read.elapsed() < LIFETIME);
        let (_, names) = known.entry(ifindex).or_insert_with(|| (Instant::now(), self.read(ifindex)));
        match direction {
            Direction::Ingress => names.ingress.clone(),
            Direction::Egress => names.egress.clone(),
        }
    }

    fn read(&self, ifindex: u32) -> Names {
        let attached = self.dataplane.0.list_attached().unwrap_or_default();
        let pod = attached.into_iter().map(|attached| attached.pod).find(|pod| pod.ifindex == ifindex);
        // To compile the policies takes longer than others should wait for the state.
        let cluster = pod.map(|pod| self.policies.0.state.lock().cluster_of(pod));
        cluster.map(names).unwrap_or_default()
    }
}

/// Compiles the policies one by one to see which of them apply to the pod, the only one of this node.
fn names(mut cluster: Cluster) -> Names {
    let mut names = Names::default();
    let Some(LocalPod { ifindex, pod: Some(pod), .. }) = cluster.local.first().cloned() else { return names };
    cluster.addresses.clear();
    let policies = std::mem::take(&mut cluster.policies);
    let cluster_policies = std::mem::take(&mut cluster.cluster_policies);
    let mut add = |policy: &Object, cluster: &Cluster| {
        let tables = compile(cluster);
        let Some(sets) = tables.pods.get(&ifindex) else { return };
        for (set, names) in [(sets.ingress, &mut names.ingress), (sets.egress, &mut names.egress)] {
            if set >= rule_set::FIRST {
                names.push(policy.meta().key());
            }
        }
    };
    for policy in policies.iter().filter(|policy| *policy.meta().namespace == *pod.namespace) {
        cluster.policies = vec![policy.clone()];
        add(policy, &cluster);
    }
    cluster.policies.clear();
    for policy in &cluster_policies {
        cluster.cluster_policies = vec![policy.clone()];
        add(policy, &cluster);
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_policy::{Labels, Pod};
    use std::collections::BTreeMap;
    use std::sync::Arc;

    fn policy(namespace: &str, name: &str, spec: Value) -> Arc<Object> {
        let tree = json!({"apiVersion": "v1", "kind": "X",
            "metadata": {"namespace": namespace, "name": name}, "spec": spec});
        Arc::new(Object::from_value(tree, 1, &[]).unwrap())
    }

    #[test]
    fn policies_are_named_for_the_direction_in_which_they_isolate_the_pod() {
        let labels = Arc::new(Labels::from([("app".into(), "web".into())]));
        let pod = Arc::new(Pod { namespace: "shop".into(), labels, ports: Arc::new([]) });
        let everything = json!({"namespaces": {}});
        let deny = json!([{"action": "Deny", "from": [everything]}]);
        let found = names(Cluster {
            policies: vec![
                policy("other", "in", json!({})),
                policy("shop", "db", json!({"podSelector": {"matchLabels": {"app": "db"}}})),
                policy("shop", "in", json!({})),
                policy("shop", "out", json!({"policyTypes": ["Egress"]})),
            ],
            cluster_policies: vec![policy(
                "",
                "all",
                json!({"tier": "Admin", "subject": everything, "ingress": deny}),
            )],
            namespaces: BTreeMap::from([("shop".into(), Arc::new(Labels::new()))]),
            local: vec![LocalPod { ifindex: 7, pod: Some(pod), any_source: false }],
            ..Cluster::default()
        });
        assert_eq!(
            (found.ingress, found.egress),
            (vec!["shop/in".into(), "all".into()], vec!["shop/out".into()])
        );
    }
}
