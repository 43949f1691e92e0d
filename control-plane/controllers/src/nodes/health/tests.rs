use super::*;
use crate::testing::Api;
use skep_object::well_known::UNREACHABLE;

fn node(revision: u64, ready: &str, beat: &str) -> Object {
    let conditions: Vec<Value> = REPORTED
        .iter()
        .map(|kind| json!({"type": kind, "status": ready, "lastHeartbeatTime": beat}))
        .collect();
    let tree = json!({"metadata": {"name": "n"}, "status": {"conditions": conditions}});
    Object::from_value(tree, revision, &[]).unwrap()
}

fn lease(revision: u64, renewed: &str) -> Object {
    let tree = json!({"metadata": {"name": "n"}, "spec": {"renewTime": renewed}});
    Object::from_value(tree, revision, &[]).unwrap()
}

#[test]
fn only_heartbeats_and_lease_renewals_count_as_signs_of_life() {
    let mut report = Report::default();
    let mut heartbeats = |node: &Object, lease: Option<&Object>| {
        let before = report.heartbeats.clone();
        report.update(node, lease);
        report.heartbeats != before
    };
    assert!(heartbeats(&node(1, "True", "a"), None));
    assert!(!heartbeats(&node(1, "True", "a"), None));
    // An update by another client, such as this controller.
    assert!(!heartbeats(&node(2, "Unknown", "a"), None));
    assert!(heartbeats(&node(3, "True", "b"), None));
    assert!(heartbeats(&node(3, "True", "b"), Some(&lease(4, "x"))));
    assert!(!heartbeats(&node(3, "True", "b"), Some(&lease(5, "x"))));
    assert!(heartbeats(&node(3, "True", "b"), Some(&lease(6, "y"))));
    assert_eq!((report.ready.as_str(), report.unknown, report.tainted), ("True", false, false));
}

#[test]
fn conditions_of_an_unreachable_node_become_unknown() {
    let now = json!("2026-01-01T00:00:00Z");
    let network = json!({"type": "NetworkUnavailable", "status": "False"});
    let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": "2025-12-31T23:59:00Z"});
    let after = unknown(&[network.clone(), ready], &now).unwrap();
    assert_eq!(after.len(), 5);
    assert_eq!(after[0], network, "not reported by the agent");
    assert_eq!((&after[1]["status"], &after[1]["reason"]), (&json!("Unknown"), &json!("NodeStatusUnknown")));
    assert_eq!(after[1]["lastHeartbeatTime"], "2025-12-31T23:59:00Z");
    assert_eq!(after[2]["reason"], "NodeStatusNeverUpdated");
    assert_eq!(unknown(&after, &now), None);
}

#[test]
fn zones_are_distinguished_by_region() {
    let zone_of = |labels: &[(&str, &str)]| {
        let labels = labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
        zone(&Meta { labels, ..Meta::default() })
    };
    assert_eq!(&*zone_of(&[]), "");
    assert_eq!(zone_of(&[(REGION[0], "r"), (ZONE[0], "a")]), zone_of(&[(REGION[1], "r"), (ZONE[1], "a")]));
    assert_ne!(zone_of(&[(REGION[0], "r"), (ZONE[0], "a")]), zone_of(&[(REGION[0], "s"), (ZONE[0], "a")]));
}

#[tokio::test(start_paused = true)]
async fn the_deletion_of_a_node_is_recorded() {
    let api = Api::start();
    let recorder = Recorder::start(api.clone(), "test", "");
    let node = |name: &str| Some(api.put("nodes", json!({"metadata": {"name": name}})));
    record_removal(&recorder, &Change { old: node("a"), new: node("a") });
    record_removal(&recorder, &Change { old: node("b"), new: None });
    let events = api.events(1).await;
    assert_eq!(events[0]["reason"], "RemovingNode");
    assert_eq!(events[0]["involvedObject"]["name"], "b");
}

/// A cluster with simulated agents and a paused clock.
struct Cluster {
    api: Arc<Api>,
    controller: Controller,
    queue: Queue,
    beats: u32,
    /// Whether the workers that mark pods get their turn.
    marks_pods: bool,
}

impl Cluster {
    async fn of(nodes: &[&str]) -> Self {
        let api = Api::start();
        for name in nodes {
            let pod = json!({"metadata": {"name": name, "namespace": "d"}, "spec": {"nodeName": name},
                "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
            api.put("pods", pod);
            api.put("nodes", json!({"metadata": {"name": name}}));
        }
        let (pods, now) = (api.informer("pods").await, Instant::now());
        let controller = Controller {
            client: api.clone(),
            nodes: api.informer("nodes").await,
            leases: api.informer("leases").await,
            by_node: PodIndex::follow(&pods),
            pods,
            uptime: Uptime::start(),
            events: Recorder::start(api.clone(), "test", ""),
            started: now,
            marking: Queue::default(),
            state: Mutex::new(State {
                reports: HashMap::new(),
                grace_start: now,
                evictions: Evictions::default(),
                unmarked: BTreeSet::new(),
            }),
        };
        Cluster { api, controller, queue: Queue::default(), beats: 0, marks_pods: true }
    }

    /// Waits until the informers have seen all writes.
    async fn sync(&self) {
        for (view, resource) in [
            (&self.controller.nodes, "nodes"),
            (&self.controller.pods, "pods"),
            (&self.controller.leases, "leases"),
        ] {
            while view.reached() < self.api.last(resource) {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Advances the clock while the agents of `reporting` nodes send heartbeats.
    async fn pass(&mut self, seconds: u64, reporting: &[&str]) {
        for _ in 0..seconds.div_ceil(5) {
            tokio::time::advance(PERIOD).await;
            self.beats += 1;
            for name in reporting {
                let mut node = self.node(name);
                let beat = format!("{:09}", self.beats);
                let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": beat});
                node["status"] = json!({"conditions": [ready]});
                self.api.put("nodes", node);
            }
            self.sync().await;
            self.controller.check_all(&self.queue).await;
            let nodes = self.controller.nodes.list();
            nodes.iter().for_each(|node| self.queue.add(Key::of(node)));
            while !self.queue.is_empty() {
                let key = self.queue.next().await;
                self.controller.reconcile(&key).await.unwrap();
                self.queue.done(&key);
                self.sync().await;
            }
            while self.marks_pods && !self.controller.marking.is_empty() {
                let key = self.controller.marking.next().await;
                self.controller.mark_pods(&key.name).await.unwrap();
                self.controller.marking.done(&key);
                self.sync().await;
            }
        }
    }

    fn node(&self, name: &str) -> Value {
        self.controller.nodes.get("", name).unwrap().value()
    }

    /// Whether the node has the `NoExecute` taint.
    fn evicts(&self, name: &str) -> bool {
        let node = self.node(name);
        let taints = node["spec"]["taints"].as_array().cloned().unwrap_or_default();
        taints.iter().any(|taint| taint["key"] == UNREACHABLE && taint["effect"] == "NoExecute")
    }

    fn pod_is_ready(&self, name: &str) -> bool {
        self.controller.pods.get("d", name).unwrap().value()["status"]["conditions"][0]["status"] == "True"
    }
}

#[tokio::test(start_paused = true)]
async fn pods_are_evicted_from_an_unreachable_node_only_while_another_is_ready() {
    let mut cluster = Cluster::of(&["a", "b"]).await;
    cluster.pass(10, &["a", "b"]).await;
    cluster.pass(45, &["a"]).await;
    assert!(!cluster.evicts("b") && cluster.pod_is_ready("b"), "within the grace period");
    cluster.pass(15, &["a"]).await;
    assert!(cluster.evicts("b") && !cluster.pod_is_ready("b"));
    assert!(!cluster.evicts("a") && cluster.pod_is_ready("a"));

    // Now the last node is unreachable too.
    cluster.pass(60, &[]).await;
    assert!(!cluster.evicts("a") && !cluster.evicts("b"));
    assert_eq!(cluster.node("a")["status"]["conditions"][0]["status"], "Unknown");

    // One node is ready again: the other gets a new grace period.
    cluster.pass(45, &["a"]).await;
    assert!(!cluster.evicts("b"));
    cluster.pass(20, &["a"]).await;
    assert!(cluster.evicts("b"));
    cluster.pass(5, &["a", "b"]).await;
    assert!(!cluster.evicts("b"));
}

#[tokio::test(start_paused = true)]
async fn taints_do_not_wait_for_pods_and_those_of_a_node_that_returns_stay_ready() {
    let mut cluster = Cluster::of(&["a", "b", "c"]).await;
    cluster.pass(10, &["a", "b", "c"]).await;
    cluster.marks_pods = false;
    cluster.pass(60, &["a"]).await;
    for name in ["b", "c"] {
        assert_eq!(cluster.node(name)["spec"]["taints"][0]["key"], UNREACHABLE);
        assert!(cluster.pod_is_ready(name));
    }
    cluster.marks_pods = true;
    cluster.pass(5, &["a", "b"]).await;
    assert!(cluster.pod_is_ready("b") && !cluster.pod_is_ready("c"));
}

#[tokio::test(start_paused = true)]
async fn a_lease_is_read_again_before_its_node_counts_as_lost() {
    let mut cluster = Cluster::of(&["a", "b"]).await;
    cluster.pass(5, &["a", "b"]).await;
    // An informer of another server, which never has the lease of `a`.
    let stale = Api::start();
    cluster.controller.leases = stale.informer("leases").await;
    let lease = json!({"metadata": {"name": "a", "namespace": NODE_LEASES}, "spec": {"renewTime": "x"}});
    let revision = cluster.api.put("leases", lease).revision();
    (0..revision).for_each(|_| _ = stale.put("leases", json!({"metadata": {"name": "other"}})));
    cluster.pass(GRACE.as_secs() + 15, &["b"]).await;
    assert!(cluster.pod_is_ready("a"));
    cluster.pass(GRACE.as_secs(), &["b"]).await;
    assert!(!cluster.pod_is_ready("a"), "the same renewal counts once");
}
