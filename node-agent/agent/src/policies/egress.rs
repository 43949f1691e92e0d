//! Which egress address each pod of this node gets for which destination. Pure: no clock or I/O.

use skep_base::cidr::IpNet;
use skep_dataplane::{EgressRules, Network};
use skep_policy::{Cluster, Labels, Pod};
use skep_pools::{EgressPolicy, Pool};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

/// The EgressPolicies of the cluster, in the order of their names, and its pools.
#[derive(Default)]
pub(super) struct Egress {
    pub(super) policies: Vec<Arc<EgressPolicy>>,
    pub(super) pools: Vec<Arc<Pool>>,
}

/// What the policies say about a pod and a destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Assignment {
    /// The name of the policy that decides.
    pub(crate) policy: String,
    /// The address, or why the pod has none.
    pub(crate) address: Result<IpAddr, Lack>,
}

/// Why a policy has no address for a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Lack {
    /// It has none of the destination's family.
    Family,
    /// The cause and the remedy of a mistake.
    Mistake(String),
}

impl Egress {
    fn selecting(&self, pod: &Pod, namespace: &Labels) -> Vec<&EgressPolicy> {
        let all = self.policies.iter().map(|policy| &**policy);
        all.filter(|policy| policy.namespaces.matches(namespace) && policy.pods.matches(&pod.labels))
            .collect()
    }

    /// Of the policies of a pod that cover a network, the one with the longest prefix decides, and then the first.
    fn assign(&self, policies: &[&EgressPolicy], pod: &Pod, to: &IpNet) -> Option<Assignment> {
        let covering = policies.iter().filter_map(|policy| Some((Reverse(policy.covers(to)?), *policy)));
        let (_, policy) = covering.min_by_key(|(length, _)| *length)?;
        let permitted = |address: IpAddr| match self.pools.iter().find(|pool| pool.contains(address)) {
            _ if policy.node.is_some() => Ok(address),
            Some(pool) if pool.admits(&pod.namespace) => Ok(address),
            Some(pool) => Err(format!(
                "the AddressPool {} is not for the namespace {}: add it to spec.namespaces",
                pool.name, pod.namespace
            )),
            None => Err(format!("{address} is in no AddressPool: add it to one")),
        };
        let address = policy
            .address_for(to.addr())
            .ok_or(Lack::Family)
            .and_then(|address| permitted(address).map_err(Lack::Mistake));
        Some(Assignment { policy: policy.name.clone(), address })
    }

    /// What the policies say about one destination of the first pod of a node.
    pub(super) fn assignment(&self, cluster: &Cluster, to: IpAddr) -> Option<Assignment> {
        let pod = cluster.local.first()?.pod.as_deref()?;
        self.assign(&self.selecting(pod, cluster.namespaces.get(&pod.namespace)?), pod, &to.into())
    }

    /// The rules of all pods of a node, and the problems. Pods that are not known, or have no room, cannot reach the outside.
    pub(super) fn rules(&self, cluster: &Cluster) -> (EgressRules, BTreeSet<String>) {
        let (mut rules, mut problems) = (EgressRules::default(), BTreeSet::new());
        let mut known: HashMap<&Pod, BTreeMap<IpNet, Option<Assignment>>> = HashMap::new();
        for local in cluster.local.iter().filter(|_| !self.policies.is_empty()) {
            let pod =
                local.pod.as_deref().and_then(|pod| Some((pod, cluster.namespaces.get(&pod.namespace)?)));
            let Some((pod, namespace)) = pod else {
                rules.refuse(local.ifindex);
                continue;
            };
            let assignments = known.entry(pod).or_insert_with(|| {
                let policies = self.selecting(pod, namespace);
                // The maps have IPv4 within `::/0`.
                let always =
                    policies.first().map(|_| [EgressPolicy::EVERYWHERE[0], EgressPolicy::LINK_LOCAL]);
                let named =
                    policies.iter().flat_map(|policy| policy.to.iter().chain(&policy.except)).copied();
                named
                    .chain(always.into_iter().flatten())
                    .map(|to| (to, self.assign(&policies, pod, &to)))
                    .collect()
            });
            if rules.len() + assignments.len() > EgressRules::ROOM {
                rules.refuse(local.ifindex);
                problems.insert(format!(
                    "some pods cannot reach the outside, because their EgressPolicies have more than {} networks together: use fewer",
                    EgressRules::ROOM
                ));
                continue;
            }
            for (to, assignment) in assignments {
                let to = Network { addr: to.addr(), prefix: to.prefix_len() };
                let Some(Assignment { policy, address }) = assignment else {
                    rules.except(local.ifindex, to);
                    continue;
                };
                rules.add(local.ifindex, to, address.as_ref().ok().copied());
                if let Err(Lack::Mistake(why)) = address {
                    problems.insert(format!(
                        "EgressPolicy {policy} refuses the connections of its pods, because {why}"
                    ));
                }
            }
        }
        (rules, problems)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_policy::LocalPod;

    fn policy(name: &str, mut spec: Value) -> Arc<EgressPolicy> {
        spec["namespaceSelector"] = json!({});
        Arc::new(EgressPolicy::parse(&json!({"metadata": {"name": name}, "spec": spec})).unwrap())
    }

    fn cluster(namespace: &str) -> Cluster {
        let pod = Pod { namespace: namespace.into(), labels: Arc::default(), ports: Arc::new([]) };
        let local = vec![LocalPod { ifindex: 7, pod: Some(Arc::new(pod)), any_source: false }];
        Cluster {
            local,
            namespaces: ["shop", "other"].map(|name| (name.into(), Arc::default())).into(),
            ..Cluster::default()
        }
    }

    fn egress() -> Egress {
        let pool = json!({"metadata": {"name": "p"}, "spec": {"addresses": ["192.0.2.0/24"], "namespaces": ["shop"]}});
        let policies = vec![
            policy("all", json!({"addresses": ["192.0.2.1"], "except": ["10.0.0.0/8"]})),
            policy(
                "bank",
                json!({"addresses": ["192.0.2.2"], "to": ["10.1.0.0/16", "203.0.113.0/24"], "except": ["203.0.113.0/28"]}),
            ),
            policy("late", json!({"addresses": ["192.0.2.3"], "to": ["203.0.113.0/24"]})),
            policy(
                "other",
                json!({"addresses": ["192.0.2.4"], "podSelector": {"matchLabels": {"a": "b"}}, "to": ["10.0.0.0/8"]}),
            ),
        ];
        Egress { policies, pools: vec![Arc::new(Pool::parse(&pool).unwrap())] }
    }

    #[test]
    fn the_longest_prefix_decides_and_then_the_name() {
        let own = |last: u8| Some(Ok(IpAddr::from([192, 0, 2, last])));
        for (to, expected) in [
            ("198.51.100.1", own(1)),
            ("10.1.0.1", own(2)),
            ("203.0.113.99", own(2)),
            ("203.0.113.1", own(3)),
            ("10.2.0.1", None),
            ("169.254.169.254", None),
            ("2001:db8::1", Some(Err(Lack::Family))),
        ] {
            assert_eq!(
                egress().assignment(&cluster("shop"), to.parse().unwrap()).map(|one| one.address),
                expected,
                "{to}"
            );
        }
        let (rules, problems) = egress().rules(&cluster("shop"));
        assert_eq!((rules.len(), problems.len()), (7, 0));
    }

    #[test]
    fn pods_that_may_not_use_the_address_or_are_not_known_get_none() {
        let (_, problems) = egress().rules(&cluster("other"));
        assert!(
            problems.len() == 3 && problems.iter().all(|one| one.contains("not for the namespace other")),
            "{problems:?}"
        );
        let mut refused = EgressRules::default();
        refused.refuse(7);
        assert_eq!(egress().rules(&cluster("new")).0, refused);
        assert!(Egress::default().rules(&cluster("new")).0.is_empty());
    }
}
