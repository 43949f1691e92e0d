mod domains;

use super::*;
use serde_json::{Value, json};
use skep_client::Collection;
use skep_dataplane::{AttachedPod, EgressRules, Error, PodAttachment, PolicyRoom, Result};
use skep_memory_api::Api;
use skep_object::{Object, Reason};
use skep_testing::wait;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use tempfile::TempDir;

/// The lowest number of a rule set that a policy causes; lower ones are for pods that are open or closed.
const FIRST_SET: u64 = 2;
const CLOSED: u64 = 1;

/// Longer than any test takes.
const PATIENCE: Duration = Duration::from_secs(3600);

/// The maps of the dataplane.
#[derive(Default)]
struct Contents {
    attached: Vec<PodAttachment>,
    tables: PolicyTables,
    egress: EgressRules,
    /// None until something was written.
    active: Option<bool>,
    /// The result of further writes.
    error: Option<fn() -> Error>,
}

#[derive(Clone)]
struct Maps(watch::Sender<Contents>);

impl PolicyWriter for Maps {
    fn list_attached(&self) -> Result<Vec<AttachedPod>> {
        let attached = self.0.borrow().attached.clone();
        Ok(attached.into_iter().map(|pod| AttachedPod { pod, attached: true }).collect())
    }

    fn policy_tables(&self) -> PolicyTables {
        self.0.borrow().tables.clone()
    }

    fn policy_room(&self) -> PolicyRoom {
        PolicyRoom { blocks: 100, ..PolicyRoom::default() }
    }

    fn sync_policies(&self, tables: &PolicyTables, active: bool) -> Result<skep_dataplane::PolicyReport> {
        self.0.send_modify(|contents| {
            contents.tables = tables.clone();
            contents.active = Some(active);
        });
        match self.0.borrow().error {
            Some(error) => Err(error()),
            None => Ok(skep_dataplane::PolicyReport::default()),
        }
    }

    fn connected_peers(&self) -> Result<BTreeSet<IpAddr>> {
        Ok(BTreeSet::new())
    }

    fn sync_egress_rules(&self, rules: &EgressRules) -> Result<()> {
        self.0.send_modify(|contents| contents.egress = rules.clone());
        Ok(())
    }

    fn has_egress_rules(&self) -> bool {
        !self.0.borrow().egress.is_empty()
    }
}

impl Maps {
    /// Waits until the maps meet a condition.
    async fn until(&self, condition: impl Fn(&Contents) -> bool) {
        self.0.subscribe().wait_for(condition).await.unwrap();
    }

    /// Waits until connections to the pod with this interface are subject to policies.
    async fn until_isolated(&self, ifindex: u32) {
        let is_isolated = |contents: &Contents| {
            let pod = contents.tables.pods.get(&ifindex);
            contents.active == Some(true) && pod.is_some_and(|pod| pod.ingress >= FIRST_SET)
        };
        self.until(is_isolated).await;
    }
}

/// A node with its API server.
struct Node {
    api: Arc<Api>,
    maps: Maps,
    policies: Policies,
    status: AgentStatus,
    dir: TempDir,
}

impl Node {
    /// Starts to enforce policies in a cluster with the namespace `d`, after `prepare` has changed it.
    fn start(prepare: impl FnOnce(&Api)) -> Self {
        Self::start_with(None, prepare)
    }

    /// The same with the address of a DNS server.
    fn start_with(dns: Option<SocketAddr>, prepare: impl FnOnce(&Api)) -> Self {
        let api = Api::start();
        // Most clusters have no ClusterNetworkPolicies. Nodes may read their own pods, and the PodPeers of all.
        api.refuse_reads("clusternetworkpolicies", Some(Reason::NotFound));
        api.refuse_reads("pods", Some(Reason::Forbidden));
        api.put(
            "namespaces",
            json!({"metadata": {"name": "d", "labels": {"kubernetes.io/metadata.name": "d"}}}),
        );
        prepare(&api);
        let maps = Maps(watch::channel(Contents::default()).0);
        Self::start_agent(api, maps, dns, tempfile::tempdir().unwrap())
    }

    /// Starts an agent with maps and a directory that an earlier one may have left.
    fn start_agent(api: Arc<Api>, maps: Maps, dns: Option<SocketAddr>, dir: TempDir) -> Self {
        let client: Arc<dyn Client> = api.clone();
        let pods = Informer::start(client.clone(), Collection::core("pods"), "", "spec.nodeName=n1");
        let slices =
            Informer::all(client.clone(), Collection::of("discovery.k8s.io", "v1", "endpointslices"));
        let events = Recorder::start(client.clone(), "skep-agent", "n1");
        let (policies, status) = (Policies::new(AnySource::default(), &[], events), AgentStatus::default());
        let node = vec![IpAddr::from([192, 0, 2, 1])];
        let domains = DomainSettings { server: dns, file: dir.path().join(DOMAIN_FILE) };
        let writer = Arc::new(maps.clone());
        policies.0.clone().spawn(&client, [pods, slices], node, domains, writer, status.clone());
        Node { api, maps, policies, status, dir }
    }

    fn delete(&self, resource: &str, name: &str) {
        self.api.remove(resource, &self.api.named(resource, name));
    }

    /// Attaches the interface of a pod in the namespace `d`.
    fn attach(&self, ifindex: u32, name: &str, uid: &str) {
        self.maps.0.send_modify(|contents| {
            contents.attached.push(PodAttachment {
                ifindex,
                addresses: vec![IpAddr::from([10, 244, 1, ifindex as u8])],
                uid: uid.into(),
                namespace: "d".into(),
                name: name.into(),
            });
        });
        self.policies.interface_changed();
    }
}

/// A pod in the namespace `d`.
fn pod(name: &str, uid: &str, node: &str, ip: Option<&str>) -> Value {
    let ips: Vec<Value> = ip.into_iter().map(|ip| json!({"ip": ip})).collect();
    json!({
        "metadata": {"namespace": "d", "name": name, "uid": uid, "labels": {"app": name}},
        "spec": {"nodeName": node, "containers": [{"name": "c"}]},
        "status": {"phase": "Running", "podIPs": ips},
    })
}

/// Isolates all pods of the namespace `d`, except from these peers.
fn policy(name: &str, from: &[Value]) -> Value {
    let rules: Vec<Value> = if from.is_empty() { Vec::new() } else { vec![json!({"from": from})] };
    let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": rules});
    json!({"metadata": {"namespace": "d", "name": name}, "spec": spec})
}

#[tokio::test]
async fn pods_are_isolated_from_the_first_policy_to_the_last() {
    let node = Node::start(|api| _ = api.put("pods", pod("web", "u1", "n1", None)));
    node.maps.until(|contents| contents.active == Some(false)).await;
    node.attach(7, "web", "u1");
    for name in ["a", "b"] {
        node.api.put("networkpolicies", policy(name, &[]));
    }
    node.maps.until_isolated(7).await;
    assert_eq!(node.api.lists("podpeers"), 0, "no policy refers to other pods");
    node.delete("networkpolicies", "a");
    node.delete("networkpolicies", "b");
    node.maps.until(|contents| contents.active == Some(false)).await;
}

#[tokio::test]
async fn pods_send_from_any_address_only_where_that_is_allowed() {
    const KEY: &str = "skep.dev/allow-any-source";
    let node = Node::start(|api| {
        let mut vpn = pod("vpn", "u1", "n1", None);
        vpn["metadata"]["annotations"] = json!({KEY: "true"});
        api.put("pods", vpn);
        api.put("pods", pod("web", "u2", "n1", None));
        api.put("networkpolicies", policy("deny", &[]));
    });
    node.attach(7, "vpn", "u1");
    node.attach(8, "web", "u2");
    node.maps.until_isolated(8).await;
    let allowed = |contents: &Contents| [7, 8].map(|ifindex| contents.tables.pods[&ifindex].flags != 0);
    assert_eq!(allowed(&node.maps.0.borrow()), [false, false], "by default only in labelled namespaces");
    for (labels, expected) in [(json!({}), false), (json!({KEY: "true"}), true), (json!({KEY: "no"}), false)]
    {
        node.api.put("namespaces", json!({"metadata": {"name": "d", "labels": labels}}));
        node.maps.until(|contents| allowed(contents) == [expected, false]).await;
    }
    node.policies.0.state.lock().any_source = AnySource::AllNamespaces;
    node.api.put("namespaces", json!({"metadata": {"name": "d"}}));
    node.maps.until(|contents| allowed(contents) == [true, false]).await;
}

#[tokio::test]
async fn a_replaced_policy_does_not_wait_for_new_lists() {
    let node = Node::start(|api| {
        api.put("pods", pod("web", "u1", "n1", None));
        api.put("networkpolicies", policy("deny", &[]));
    });
    node.attach(7, "web", "u1");
    node.maps.until_isolated(7).await;
    node.delete("networkpolicies", "deny");
    node.maps.until(|contents| contents.active == Some(false)).await;
    node.api.put("networkpolicies", policy("deny", &[]));
    node.maps.until_isolated(7).await;
    assert_eq!(node.api.lists("namespaces"), 1);
}

#[tokio::test(start_paused = true)]
async fn changed_policies_do_not_wait_for_the_whole_pause_after_an_update() {
    let list = |mut tree: Value| {
        tree["apiVersion"] = "v1".into();
        tree["kind"] = "X".into();
        let object = Object::from_value(tree, 1, &[]).unwrap();
        CollectionUpdate::Page { items: vec![Arc::new(object)], is_first: true, is_last: true }
    };
    let shared = Shared::default();
    let pause_after = async |source: Source, update: CollectionUpdate| {
        shared.apply(source, update);
        let began = tokio::time::Instant::now();
        shared.pause_after(Duration::from_millis(50)).await;
        began.elapsed()
    };
    let client = list(pod("client", "u9", "n2", Some("10.244.2.9")));
    assert!(pause_after(Source::Peers, client).await >= Duration::from_millis(450));
    let deny = list(policy("deny", &[]));
    assert!(pause_after(Source::Policies, deny.clone()).await < Duration::from_millis(100));
    assert!(pause_after(Source::Policies, deny).await >= Duration::from_millis(450), "nothing has changed");
}

#[tokio::test]
async fn pods_do_not_wait_in_a_cluster_without_policies() {
    let node = Node::start(|_| ());
    node.attach(7, "web", "u1");
    node.policies.0.wait_for(7, PATIENCE).await.unwrap();
    node.attach(8, "other", "u2");
    assert_eq!(node.policies.0.wait_for(8, Duration::ZERO).await, Ok(()), "although its Pod is not known");
}

#[tokio::test]
async fn a_new_pod_waits_until_its_own_rules_are_in_force() {
    let node = Node::start(|api| {
        api.put("networkpolicies", policy("deny", &[]));
        api.put("pods", pod("web", "earlier", "n1", None));
    });
    node.attach(7, "web", "u1");
    node.maps.until(|contents| contents.tables.pods.get(&7).is_some_and(|pod| pod.ingress == CLOSED)).await;
    let error = node.policies.0.wait_for(7, Duration::ZERO).await.unwrap_err();
    assert!(error.ends_with("the API server has not sent the Pod or its Namespace"), "{error}");
    node.api.put("pods", pod("web", "u1", "n1", None));
    node.policies.0.wait_for(7, PATIENCE).await.unwrap();
    node.maps.until_isolated(7).await;

    // Deleted by force: its containers still run.
    node.delete("pods", "web");
    node.api.put("pods", pod("next", "u2", "n1", None));
    node.attach(8, "next", "u2");
    node.maps.until_isolated(8).await;
    assert!(node.maps.0.borrow().tables.pods[&7].ingress >= FIRST_SET);
}

#[tokio::test]
async fn peers_are_read_from_pods_where_the_api_server_has_no_podpeers() {
    for (resource, refused) in [("podpeers", None), ("pods", Some("podpeers"))] {
        let node = Node::start(|api| {
            if let Some(refused) = refused {
                api.refuse_reads(refused, Some(Reason::NotFound));
                api.refuse_reads(resource, None);
            }
            api.put(resource, pod("client", "u9", "n2", Some("10.244.2.9")));
            api.put("pods", pod("web", "u1", "n1", None));
            api.put(
                "networkpolicies",
                policy("allow", &[json!({"podSelector": {"matchLabels": {"app": "client"}}})]),
            );
        });
        node.attach(7, "web", "u1");
        node.maps.until_isolated(7).await;
        let known = IpAddr::from([10, 244, 2, 9]);
        let contents = node.maps.0.borrow();
        let has_class = contents.tables.classes.keys().any(|address| IpAddr::from(*address) == known);
        assert!(has_class, "{resource}: written before the peers were known");
    }
}

#[tokio::test]
async fn peers_are_followed_once_the_node_has_a_pod_and_their_namespace_is_selected() {
    let node = Node::start(|api| {
        let mut client = pod("client", "u9", "n2", Some("10.244.2.9"));
        client["metadata"]["namespace"] = "e".into();
        api.put("podpeers", client);
        api.put("namespaces", json!({"metadata": {"name": "e"}}));
        let peers =
            [json!({"podSelector": {}}), json!({"namespaceSelector": {"matchLabels": {"team": "a"}}})];
        api.put("networkpolicies", policy("allow", &peers));
    });
    node.maps.until(|contents| contents.active == Some(true)).await;
    assert_eq!(node.api.lists("podpeers"), 0, "the policy is for pods on other nodes");
    node.api.put("pods", pod("web", "u1", "n1", None));
    node.attach(7, "web", "u1");
    node.policies.0.wait_for(7, PATIENCE).await.unwrap();
    let known = IpAddr::from([10, 244, 2, 9]);
    let has_class =
        |contents: &Contents| contents.tables.classes.keys().any(|one| IpAddr::from(*one) == known);
    assert_eq!((node.api.lists("podpeers"), has_class(&node.maps.0.borrow())), (1, false));
    for (labels, expected) in [(json!({"team": "a"}), true), (json!({}), false)] {
        node.api.put("namespaces", json!({"metadata": {"name": "e", "labels": labels}}));
        node.maps.until(|contents| has_class(contents) == expected).await;
    }
}

#[tokio::test]
async fn nothing_changes_while_the_api_server_refuses_what_policies_need() {
    let node = Node::start(|api| {
        api.refuse_reads("namespaces", Some(Reason::Forbidden));
        api.put("pods", pod("web", "u1", "n1", None));
        api.put("networkpolicies", policy("deny", &[]));
    });
    node.attach(7, "web", "u1");
    // The problem is reported after an attempt to update.
    wait::until("a problem is reported", async || !node.status.problems().is_empty()).await;
    let problem = node.status.problems().remove(0).message;
    assert!(
        problem.starts_with("cannot read namespaces") && problem.contains("namespaces is refused"),
        "{problem}"
    );
    assert_eq!(node.maps.0.borrow().active, None);
    let error = node.policies.0.wait_for(7, Duration::ZERO).await.unwrap_err();
    assert!(error.ends_with("the API server has not sent namespaces: namespaces is refused"), "{error}");
    node.api.refuse_reads("namespaces", None);
    node.policies.0.wait_for(7, PATIENCE).await.unwrap();
    node.maps.until_isolated(7).await;
    wait::until("the problem has ended", async || node.status.problems().is_empty()).await;
}

#[tokio::test]
async fn a_full_map_is_reported_and_stops_no_pod() {
    let node = Node::start(|api| {
        api.put("pods", pod("web", "u1", "n1", None));
        api.put("networkpolicies", policy("deny", &[]));
    });
    let error: fn() -> Error = || Error::PoliciesTooLarge { name: "VERDICTS", needed: 9, size: 8 };
    node.maps.0.send_modify(|contents| contents.error = Some(error));
    node.attach(7, "web", "u1");
    node.policies.0.wait_for(7, PATIENCE).await.unwrap();
    wait::until("a problem is reported", async || !node.status.problems().is_empty()).await;
    let problem = node.status.problems().remove(0);
    assert!(problem.subject == "network policies" && problem.message.contains("VERDICTS"), "{problem:?}");
}

#[tokio::test]
async fn a_policy_without_room_is_named_in_an_event_and_as_a_problem() {
    let block = |last: u8| json!({"ipBlock": {"cidr": format!("100.64.0.{last}/32")}});
    let node = Node::start(|api| {
        api.put("pods", pod("web", "u1", "n1", None));
        api.put("networkpolicies", policy("big", &(0..=100).map(block).collect::<Vec<_>>()));
        api.put("networkpolicies", policy("small", &[block(200)]));
    });
    node.attach(7, "web", "u1");
    node.policies.0.wait_for(7, PATIENCE).await.unwrap();
    assert_eq!(node.maps.0.borrow().tables.blocks.len(), 1, "the small policy is in force");
    assert_eq!(node.policies.isolating(7, Direction::Ingress), ["d/big", "d/small"]);
    assert_eq!(node.policies.isolating(7, Direction::Egress), [""; 0]);
    let event = node.api.events(1).await.remove(0);
    let about = &event["involvedObject"];
    let found = [&event["reason"], &about["kind"], &about["namespace"], &about["name"]];
    assert_eq!(found, ["PolicyTooLarge", "NetworkPolicy", "d", "big"]);
    wait::until("a problem is reported", async || !node.status.problems().is_empty()).await;
    let expected = "NetworkPolicy d/big: its ingress rules allow nothing on this node, because the namespace d needs more than its \
                    share of the 100 entries of the eBPF map BLOCK_CLASSES. Use fewer or larger address ranges, or raise the setting \
                    ebpf-map-scale";
    assert_eq!(node.status.problems().remove(0).message, expected);
    assert_eq!(event["message"], expected);
    node.delete("networkpolicies", "big");
    wait::until("the problem has ended", async || node.status.problems().is_empty()).await;
}

#[tokio::test]
async fn a_pod_waits_while_its_rules_cannot_be_written() {
    let node = Node::start(|api| {
        api.put("pods", pod("web", "u1", "n1", None));
        api.put("networkpolicies", policy("deny", &[]));
    });
    let error: fn() -> Error = || Error::Invalid("the map is gone".into());
    node.maps.0.send_modify(|contents| contents.error = Some(error));
    node.attach(7, "web", "u1");
    wait::until("a problem is reported", async || !node.status.problems().is_empty()).await;
    let why = node.policies.0.wait_for(7, Duration::ZERO).await.unwrap_err();
    assert!(why.ends_with("cannot apply changes of network policies: the map is gone"), "{why}");
    node.maps.0.send_modify(|contents| contents.error = None);
    node.policies.0.wait_for(7, PATIENCE).await.unwrap();
}

#[tokio::test]
async fn cluster_network_policies_apply_where_the_kind_is_installed() {
    let node = Node::start(|api| {
        api.refuse_reads("clusternetworkpolicies", None);
        api.put("pods", pod("web", "u1", "n1", None));
        let rule = json!({"action": "Deny", "from": [{"namespaces": {}}]});
        let spec = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "ingress": [rule]});
        api.put("clusternetworkpolicies", json!({"metadata": {"name": "deny"}, "spec": spec}));
    });
    node.attach(7, "web", "u1");
    node.maps.until_isolated(7).await;
    assert!(node.api.lists("podpeers") > 0);
}
