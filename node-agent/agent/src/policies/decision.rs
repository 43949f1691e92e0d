//! Which policies decide about a connection of a pod on this node, found by compiling them one by one.

use super::Policies;
use serde_json::json;
use skep_abi::policy::node;
use skep_dataplane::PodAttachment;
use skep_dataplane::trace::{Direction, PodConnection, Ruling, table_ruling};
use skep_object::Object;
use skep_policy::api::{ClusterPolicy, ClusterTier};
use skep_policy::{Cluster, Connection, LocalPod, Party, REPORT_ONLY, Verdicts, compile};
use skep_views::View as _;
use std::sync::Arc;

/// The policies that decide about a connection, as `KIND NAMESPACE/NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// No policy applies to the pod in this direction.
    Open,
    /// These allow it.
    Allow(Vec<String>),
    /// These NetworkPolicies apply to the pod, and none of them allows it.
    Deny(Vec<String>),
    /// A ClusterNetworkPolicy with this name denies it, by the rule with this name or else this number, which begins at 1.
    Forbid { policy: String, rule: String },
    /// The same for a NodePolicy.
    Guard { policy: String, rule: String },
}

impl Policies {
    /// The policies that decide about a connection of the pod with this interface, according to the API. With `with_reports`, reporting
    /// policies count as enforced.
    ///
    /// # Errors
    /// When the policies or the pod are not known, with the reason.
    pub(crate) fn decision(
        &self,
        interface: PodAttachment,
        connection: &PodConnection,
        with_reports: bool,
    ) -> Result<Decision, String> {
        let place = Some(interface.ifindex).filter(|key| *key >= node::HOST);
        let cluster = {
            let state = self.0.state.lock();
            if let Some(missing) = state.missing() {
                return Err(missing);
            }
            Cluster { enforces_all: with_reports, ..state.cluster_of(interface) }
        };
        if let Some(denial) = of_nodes(&cluster, connection, place) {
            return Ok(denial);
        }
        let unknown = || "the API server has not sent the Pod".to_owned();
        let pod = cluster.local.first().filter(|pod| pod.pod.is_some()).ok_or_else(unknown)?;
        Ok(decide(&cluster, pod, connection))
    }
}

/// The NodePolicy that denies a connection of the first pod, or one from outside to a `place` of the node.
fn of_nodes(cluster: &Cluster, connection: &PodConnection, place: Option<u32>) -> Option<Decision> {
    cluster.node_policies.first()?;
    let own = Party { address: connection.pod, pod: cluster.local.first()?.pod.as_deref(), domain: None };
    let other = Party { address: connection.peer, pod: None, domain: None };
    let (client, server) = match (place, connection.direction) {
        (Some(_), _) => (other, own),
        // A DNS server on a node counts as a pod.
        (None, Direction::Egress)
            if !cluster
                .dns
                .iter()
                .any(|dns| (dns.address, dns.port) == (connection.peer, connection.port)) =>
        {
            (own, other)
        }
        (None, _) => return None,
    };
    let verdicts =
        Verdicts::new(&Cluster { policies: Vec::new(), cluster_policies: Vec::new(), ..cluster.clone() });
    let connection =
        Connection { client, server, protocol: connection.protocol.number(), port: connection.port };
    let (policy, rule) = verdicts.node_refusal(&connection, place)?;
    Some(Decision::Guard { policy: policy.to_owned(), rule: rule.to_owned() })
}

/// A connection, and what policies for it are compiled with.
struct Question<'a> {
    pod: &'a LocalPod,
    connection: &'a PodConnection,
    /// The cluster without policies and without all other pods.
    base: Cluster,
}

impl Question<'_> {
    /// What these policies say together.
    fn ruling(&self, policies: &[Arc<Object>], cluster_policies: &[Arc<Object>]) -> Ruling {
        let (policies, cluster_policies) = (policies.to_vec(), cluster_policies.to_vec());
        let cluster = Cluster { policies, cluster_policies, ..self.base.clone() };
        table_ruling(&compile(&cluster), self.pod.ifindex, self.connection)
    }
}

fn decide(cluster: &Cluster, pod: &LocalPod, connection: &PodConnection) -> Decision {
    let own = pod.pod.as_ref().map(|pod| &*pod.namespace).unwrap_or_default();
    let peer = cluster.addresses.get(&connection.peer);
    let peer_namespace = peer.map(|peer| &*peer.namespace).unwrap_or_default();
    // DNS servers that are processes of the node count as pods of the last one.
    let namespaces = [own, peer_namespace, "kube-system"];
    let namespaces = cluster.namespaces.iter().filter(|(name, _)| namespaces.contains(&&***name));
    let domains = cluster.domains.iter().filter(|(_, addresses)| addresses.contains(&connection.peer));
    let base = Cluster {
        namespaces: namespaces.map(|(name, labels)| (name.clone(), labels.clone())).collect(),
        addresses: peer.map(|peer| (connection.peer, peer.clone())).into_iter().collect(),
        local: vec![pod.clone()],
        nodes: cluster.nodes.clone(),
        dns: cluster.dns.clone(),
        pod_ranges: cluster.pod_ranges.clone(),
        domains: domains.map(|(name, _)| (name.clone(), vec![connection.peer])).collect(),
        enforces_all: cluster.enforces_all,
        ..Cluster::default()
    };
    let question = Question { pod, connection, base };
    question
        .of_admins(&cluster.cluster_policies, own)
        .or_else(|| question.of_namespace(&cluster.policies, own))
        .or_else(|| question.of_baseline(&cluster.cluster_policies))
        .unwrap_or(Decision::Open)
}

impl Question<'_> {
    /// The first ClusterNetworkPolicy that NetworkPolicies cannot override. It decides if the ones before it leave the connection to
    /// NetworkPolicies, and it does not.
    fn of_admins(&self, policies: &[Arc<Object>], namespace: &str) -> Option<Decision> {
        let deny_all = deny_all(namespace)?;
        let mut considered = Vec::new();
        for policy in of_tier(policies, ClusterTier::Admin) {
            considered.push(policy.clone());
            if self.ruling(&[], &considered) == Ruling::Deny {
                return Some(self.forbidden(&considered[..considered.len() - 1], policy));
            }
            if self.ruling(std::slice::from_ref(&deny_all), &considered) == Ruling::Allow {
                return Some(Decision::Allow(vec![name("ClusterNetworkPolicy", policy)]));
            }
        }
        None
    }

    /// The NetworkPolicies that apply to the pod; `None` if there are none. Each of them can only allow more.
    fn of_namespace(&self, policies: &[Arc<Object>], namespace: &str) -> Option<Decision> {
        let (mut allowing, mut others) = (Vec::new(), Vec::new());
        for policy in policies.iter().filter(|policy| *policy.meta().namespace == *namespace) {
            match self.ruling(std::slice::from_ref(policy), &[]) {
                Ruling::Open | Ruling::Exempt => {}
                Ruling::Allow => allowing.push(name("NetworkPolicy", policy)),
                Ruling::Deny | Ruling::Closed => others.push(name("NetworkPolicy", policy)),
            }
        }
        match (allowing.is_empty(), others.is_empty()) {
            (false, _) => Some(Decision::Allow(allowing)),
            (true, false) => Some(Decision::Deny(others)),
            (true, true) => None,
        }
    }

    /// The ClusterNetworkPolicy that denies a connection for which there are no other policies.
    fn of_baseline(&self, policies: &[Arc<Object>]) -> Option<Decision> {
        let mut considered = Vec::new();
        for policy in of_tier(policies, ClusterTier::Baseline) {
            considered.push(policy.clone());
            if self.ruling(&[], &considered) == Ruling::Deny {
                return Some(self.forbidden(&considered[..considered.len() - 1], policy));
            }
        }
        None
    }

    /// The decision of a policy that denies the connection after `earlier` ones: the first rule that does so.
    fn forbidden(&self, earlier: &[Arc<Object>], policy: &Object) -> Decision {
        let (mut tree, field) = (policy.value(), self.connection.direction.name());
        let rules = tree["spec"][field].as_array().cloned().unwrap_or_default();
        let allows_so_far = |last: &usize| {
            tree["spec"][field] = rules[..=*last].into();
            let shortened = Object::from_value(tree.clone(), 0, &[]).ok().map(Arc::new);
            self.ruling(&[], &[earlier, shortened.as_slice()].concat()) != Ruling::Deny
        };
        let index = Vec::from_iter(0..rules.len()).partition_point(allows_so_far);
        let rule = rules.get(index).and_then(|rule| rule["name"].as_str()).filter(|name| !name.is_empty());
        let rule = rule.map_or_else(|| (index + 1).to_string(), str::to_owned);
        Decision::Forbid { policy: policy.meta().name.to_string(), rule }
    }
}

fn name(kind: &str, policy: &Object) -> String {
    format!("{kind} {}", policy.meta().key())
}

/// The ClusterNetworkPolicies of a tier in the order in which they decide.
fn of_tier(policies: &[Arc<Object>], tier: ClusterTier) -> Vec<&Arc<Object>> {
    let mut all: Vec<(i64, &Arc<Object>)> = Vec::new();
    for policy in policies {
        let spec = ClusterPolicy::decode(policy).spec;
        if spec.tier == tier {
            all.push((spec.priority, policy));
        }
    }
    all.sort_by(|(a, first), (b, second)| (a, &first.meta().name).cmp(&(b, &second.meta().name)));
    all.into_iter().map(|(_, policy)| policy).collect()
}

/// A NetworkPolicy that allows nothing.
fn deny_all(namespace: &str) -> Option<Arc<Object>> {
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"namespace": namespace, "name": "deny-all", "annotations": {REPORT_ONLY: "false"}},
        "spec": {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]},
    });
    Object::from_value(policy, 0, &[]).ok().map(Arc::new)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;
    use skep_dataplane::Protocol;
    use skep_dataplane::trace::Direction;
    use skep_policy::{Labels, Pod};
    use std::collections::BTreeMap;

    fn object(kind: &str, name: &str, spec: Value) -> Arc<Object> {
        let (group, namespace) = match kind {
            "NetworkPolicy" => ("networking.k8s.io/v1", "default"),
            _ => ("policy.networking.k8s.io/v1alpha2", ""),
        };
        let tree = json!({"apiVersion": group, "kind": kind,
            "metadata": {"namespace": namespace, "name": name}, "spec": spec});
        Arc::new(Object::from_value(tree, 1, &[]).unwrap())
    }

    fn pod(app: &str) -> Arc<Pod> {
        let labels = Arc::new(Labels::from([("app".into(), app.into())]));
        Arc::new(Pod { namespace: "default".into(), labels, ports: Arc::new([]) })
    }

    /// What decides about a connection from the pod `client` to port 80 of `web`, which is on this node.
    fn decision(policies: Vec<Arc<Object>>, cluster_policies: Vec<Arc<Object>>) -> Decision {
        let client = "10.244.1.5".parse().unwrap();
        let web = LocalPod { ifindex: 7, pod: Some(pod("web")), any_source: false };
        let cluster = Cluster {
            policies,
            cluster_policies,
            namespaces: BTreeMap::from([("default".into(), Arc::new(Labels::new()))]),
            addresses: BTreeMap::from([(client, pod("client"))]),
            local: vec![web.clone()],
            ..Cluster::default()
        };
        let connection = PodConnection {
            pod: "10.244.0.5".parse().unwrap(),
            peer: client,
            port: 80,
            protocol: Protocol::Tcp,
            direction: Direction::Ingress,
        };
        decide(&cluster, &web, &connection)
    }

    /// A NetworkPolicy that lets one application connect to all pods.
    fn from(app: &str) -> Arc<Object> {
        let peer = json!({"podSelector": {"matchLabels": {"app": app}}});
        object("NetworkPolicy", app, json!({"podSelector": {}, "ingress": [{"from": [peer]}]}))
    }

    fn cluster_wide(name: &str, tier: &str, priority: i64, action: &str) -> Arc<Object> {
        let everything = json!({"namespaces": {}});
        let rule = json!({"action": action, "from": [everything]});
        object(
            "ClusterNetworkPolicy",
            name,
            json!({"tier": tier, "priority": priority, "subject": everything, "ingress": [rule]}),
        )
    }

    fn names(list: &[&str]) -> Vec<String> {
        list.iter().map(|&name| name.to_owned()).collect()
    }

    #[test]
    fn network_policies_that_allow_the_connection_are_named() {
        let other = object("NetworkPolicy", "other", json!({"podSelector": {"matchLabels": {"app": "db"}}}));
        assert_eq!(decision(vec![], vec![]), Decision::Open);
        assert_eq!(decision(vec![other.clone()], vec![]), Decision::Open);
        let denied = Decision::Deny(names(&["NetworkPolicy default/admin", "NetworkPolicy default/db"]));
        assert_eq!(decision(vec![from("admin"), from("db"), other], vec![]), denied);
        let allowed = Decision::Allow(names(&["NetworkPolicy default/client"]));
        assert_eq!(decision(vec![from("admin"), from("client")], vec![]), allowed);
    }

    #[test]
    fn the_first_rule_that_denies_is_named() {
        let rule = |name: &str, action: &str, port: u16| {
            let protocols = json!([{"tcp": {"destinationPort": {"number": port}}}]);
            json!({"name": name, "action": action, "from": [{"namespaces": {}}], "protocols": protocols})
        };
        for (name, expected) in [("no-web", "no-web"), ("", "3")] {
            let rules = [
                rule("a", "Deny", 22),
                rule("b", "Accept", 443),
                rule(name, "Deny", 80),
                rule("d", "Deny", 80),
            ];
            let spec =
                json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "ingress": rules});
            let found = decision(vec![from("client")], vec![object("ClusterNetworkPolicy", "guard", spec)]);
            assert_eq!(found, Decision::Forbid { policy: "guard".into(), rule: expected.into() });
        }
    }

    #[test]
    fn cluster_policies_decide_before_and_after_network_policies() {
        let forbidden = |name: &str| Decision::Forbid { policy: name.into(), rule: "1".into() };
        let allow = cluster_wide("allow", "Admin", 5, "Accept");
        let deny = cluster_wide("deny", "Admin", 9, "Deny");
        let pass = cluster_wide("pass", "Admin", 1, "Pass");
        let first = Decision::Allow(names(&["ClusterNetworkPolicy allow"]));
        assert_eq!(decision(vec![from("db")], vec![deny.clone(), allow.clone()]), first);
        assert_eq!(decision(vec![from("client")], vec![deny.clone()]), forbidden("deny"));
        let passed = decision(vec![from("client")], vec![deny, allow, pass]);
        assert_eq!(passed, Decision::Allow(names(&["NetworkPolicy default/client"])));
        let last = cluster_wide("last", "Baseline", 1, "Deny");
        assert_eq!(decision(vec![], vec![last.clone()]), forbidden("last"));
        let allowed = Decision::Allow(names(&["NetworkPolicy default/client"]));
        assert_eq!(decision(vec![from("client")], vec![last]), allowed);
    }
}
