use super::*;
use crate::core::{Decision, schedule};
use serde_json::json;
use skep_object::Meta;

const RESOURCE: &str = "example.com/fakecpu";

fn node(name: &str, amount: i64) -> Node {
    let tree = json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, "zone": "z"}},
        "status": {"allocatable": {"pods": "110", RESOURCE: amount.to_string()}},
    });
    Node::read(&Object::from_value(tree, 1, &[]).unwrap()).unwrap()
}

fn pod(name: &str, priority: i64, amount: i64) -> Pod {
    let meta = Meta {
        name: name.into(),
        namespace: "d".into(),
        uid: name.into(),
        labels: [("app".into(), name.into())].into(),
        ..Meta::default()
    };
    let spec = json!({"priority": priority, "containers": [{"resources": {"requests": {RESOURCE: amount.to_string()}}}]});
    Pod::from_tree(meta, &json!({"spec": spec}))
}

fn on(node: &str, pod: Pod) -> Arc<Pod> {
    Arc::new(Pod { node: node.into(), ..pod })
}

fn started(at: i64, pod: Pod) -> Pod {
    Pod { started: Some(at), ..pod }
}

fn cluster(nodes: &[Node], pods: &[Arc<Pod>]) -> Cluster {
    let mut cluster = Cluster::default();
    nodes.iter().cloned().for_each(|n| cluster.put_node(n));
    pods.iter().cloned().for_each(|p| cluster.put_pod(p));
    cluster
}

fn failure(pod: &Pod, cluster: &Cluster) -> FitError {
    match schedule(pod, cluster, &[], 0) {
        Decision::Unschedulable(failure) => failure,
        Decision::Bind(node) => panic!("bound to {node}"),
    }
}

fn attempt(pod: &Pod, cluster: &Cluster, budgets: &[Budget]) -> Outcome {
    let mut all = Budgets::default();
    budgets.iter().enumerate().for_each(|(number, budget)| all.set(number.to_string(), Some(budget.clone())));
    preempt(pod, cluster, &failure(pod, cluster), &all, 0)
}

/// The node and its victims.
fn evicted(outcome: Outcome) -> (String, Vec<String>) {
    match outcome {
        Outcome::Evict { node, victims } => (node, victims.iter().map(|v| v.meta.name.to_string()).collect()),
        other => panic!("{other:?}"),
    }
}

fn on_node(node: &str, victims: &[&str]) -> (String, Vec<String>) {
    (node.into(), victims.iter().map(|v| (*v).to_owned()).collect())
}

fn budget(app: &str, allowed: i64) -> Budget {
    Budget {
        namespace: "d".into(),
        selector: LabelSelector::parse(&format!("app={app}")).unwrap(),
        allowed,
        disrupted: BTreeSet::new(),
    }
}

#[test]
fn the_fewest_and_least_important_pods_are_preempted() {
    let pods = [("p1", 1, 200), ("p2", 2, 300), ("p3", 3, 450)].map(|(n, p, a)| on("a", pod(n, p, a)));
    let c = cluster(&[node("a", 1000)], &pods);
    assert_eq!(evicted(attempt(&pod("p4", 4, 500), &c, &[])), on_node("a", &["p2", "p1"]));
    assert_eq!(evicted(attempt(&pod("p4", 4, 100), &c, &[])), on_node("a", &["p1"]));
}

#[test]
fn pods_that_started_earlier_are_reprieved_first() {
    let pods = [("old", 10), ("new", 30), ("middle", 20)].map(|(n, at)| on("a", started(at, pod(n, 1, 2))));
    let waiting = on("a", pod("unstarted", 1, 2));
    let c = cluster(&[node("a", 8)], &[pods.as_slice(), &[waiting]].concat());
    assert_eq!(evicted(attempt(&pod("p", 5, 4), &c, &[])), on_node("a", &["new", "unstarted"]));
}

#[test]
fn pods_of_the_same_priority_are_not_preempted() {
    let c = cluster(&[node("a", 2), node("b", 1)], &[on("a", pod("p1", 5, 2))]);
    let p = pod("p", 5, 2);
    let outcome = attempt(&p, &c, &[]);
    assert_eq!(
        outcome.message(&failure(&p, &c)),
        "0/2 nodes are available: 2 Insufficient example.com/fakecpu. no new claims to deallocate, preemption: \
         0/2 nodes are available: 1 No preemption victims found for incoming pod, \
         1 Preemption is not helpful for scheduling."
    );
    assert!(matches!(outcome, Outcome::NotHelpful(..)));
}

#[test]
fn preemption_policy_never_is_respected() {
    let c = cluster(&[node("a", 2)], &[on("a", pod("p1", 1, 2))]);
    let p = pod("p", 5, 2).with(|spec| spec.may_preempt = false);
    let outcome = attempt(&p, &c, &[]);
    assert_eq!(
        outcome.message(&failure(&p, &c)),
        "0/1 nodes are available: 1 Insufficient example.com/fakecpu. no new claims to deallocate, preemption: \
         not eligible due to preemptionPolicy=Never."
    );
}

#[test]
fn the_message_says_whether_claims_were_looked_at() {
    let blocked = Some((Plugin::DynamicResources, "resourceclaim in use".to_owned()));
    for (blocked, has_device_claims, expected) in [
        (None, false, "no new claims to deallocate, preemption: x"),
        (None, true, "still not schedulable, preemption: x"),
        (blocked, true, "resourceclaim in use. no new claims to deallocate, preemption: x"),
    ] {
        let failure = FitError { total: 1, blocked, has_device_claims, ..FitError::default() };
        let message = Outcome::Ineligible("x").message(&failure);
        assert!(message.ends_with(expected), "{message}");
    }
}

#[test]
fn budgets_are_violated_only_if_unavoidable() {
    let pods = [on("a", pod("p1", 1, 2)), on("b", pod("p2", 2, 2))];
    let c = cluster(&[node("a", 2), node("b", 2)], &pods);
    let p = pod("p", 5, 2);
    assert_eq!(
        evicted(attempt(&p, &c, &[])),
        on_node("a", &["p1"]),
        "the pod of lower priority is preempted"
    );
    assert_eq!(
        evicted(attempt(&p, &c, &[budget("p1", 0)])),
        on_node("b", &["p2"]),
        "budgets take precedence over priorities"
    );
    assert_eq!(
        evicted(attempt(&p, &c, &[budget("p1", 1)])),
        on_node("a", &["p1"]),
        "the budget allows one disruption"
    );
    assert_eq!(evicted(attempt(&p, &c, &[budget("p1", 0), budget("p2", 0)])), on_node("a", &["p1"]));
    let disrupted = Budget { disrupted: ["p1".to_owned()].into(), ..budget("p1", 0) };
    assert_eq!(
        evicted(attempt(&p, &c, &[disrupted])),
        on_node("a", &["p1"]),
        "the pod is already counted as disrupted"
    );
    // On one node pods without a budget are preempted before pods with one, whatever their priority.
    let c = cluster(&[node("a", 4)], &[on("a", pod("p1", 1, 2)), on("a", pod("p2", 2, 2))]);
    assert_eq!(evicted(attempt(&p, &c, &[budget("p1", 0)])), on_node("a", &["p2"]));
}

#[test]
fn the_node_is_selected_by_upstreams_criteria_in_their_order() {
    let p = pod("p", 9, 4);
    let two = |pods: &[(&str, &str, i64, i64, i64)]| {
        let pods: Vec<Arc<Pod>> = pods
            .iter()
            .map(|(at, name, pr, amount, t)| on(at, started(*t, pod(name, *pr, *amount))))
            .collect();
        evicted(attempt(&p, &cluster(&[node("a", 4), node("b", 4)], &pods), &[])).0
    };
    assert_eq!(
        two(&[("a", "x", 3, 4, 1), ("b", "y", 2, 2, 1), ("b", "z", 2, 2, 1)]),
        "b",
        "lowest maximum priority"
    );
    assert_eq!(
        two(&[("a", "x", 3, 2, 1), ("a", "w", 2, 2, 1), ("b", "y", 3, 2, 1), ("b", "z", 1, 2, 1)]),
        "b",
        "lowest sum of priorities"
    );
    assert_eq!(two(&[("a", "x", 3, 2, 1), ("a", "w", -5, 2, 1), ("b", "y", 3, 4, 1)]), "b", "fewest victims");
    assert_eq!(two(&[("a", "x", 3, 4, 10), ("b", "y", 3, 4, 20)]), "b", "latest start");
    assert_eq!(
        two(&[("a", "x", 3, 4, 10), ("b", "y", 3, 4, 10)]),
        "a",
        "the first node if all criteria are equal"
    );
}

#[test]
fn pods_of_lower_priority_do_not_take_a_nominated_node() {
    let mut c = cluster(&[node("a", 4)], &[]);
    c.nominate(Arc::new(pod("high", 5, 3)), "a");
    assert_eq!(
        failure(&pod("low", 1, 2), &c).message(),
        "0/1 nodes are available: 1 Insufficient example.com/fakecpu."
    );
    assert_eq!(schedule(&pod("low", 1, 1), &c, &[], 0), Decision::Bind("a".into()));
    assert_eq!(
        schedule(&pod("higher", 6, 2), &c, &[], 0),
        Decision::Bind("a".into()),
        "a pod of higher priority may use it"
    );
    assert_eq!(
        schedule(&pod("high", 5, 3), &c, &[], 0),
        Decision::Bind("a".into()),
        "a pod may use its own nomination"
    );
    c.forget_nomination("high");
    assert_eq!(schedule(&pod("low", 1, 2), &c, &[], 0), Decision::Bind("a".into()));
}

#[test]
fn a_pod_is_bound_to_its_nominated_node_even_if_another_scores_higher() {
    let mut c = cluster(&[node("a", 9), node("b", 9)], &[on("b", pod("x", 1, 1))]);
    let p = pod("p", 5, 2);
    c.nominate(Arc::new(p.clone()), "b");
    for cycle in 0..4 {
        assert_eq!(schedule(&p, &c, &[], cycle), Decision::Bind("b".into()));
    }
    c.remove_node("b");
    assert_eq!(schedule(&p, &c, &[], 0), Decision::Bind("a".into()));
}

#[test]
fn a_pod_does_not_preempt_again_while_its_victims_terminate() {
    let mut victim = Pod { preempted: true, ..pod("v", 1, 4) };
    victim.meta.deletion_timestamp = Some("2026-05-01T12:00:00Z".into());
    let mut c = cluster(&[node("a", 4), node("b", 4)], &[on("a", victim), on("b", pod("x", 2, 4))]);
    let p = pod("p", 5, 4);
    c.nominate(Arc::new(p.clone()), "a");
    let why = "not eligible due to a terminating pod on the nominated node.";
    assert!(matches!(attempt(&p, &c, &[]), Outcome::Ineligible(message) if message == why));
    // A nomination to a node that became infeasible does not block preemption elsewhere.
    let cordoned = Node { unschedulable: true, ..node("a", 4) };
    c.put_node(cordoned);
    assert_eq!(evicted(attempt(&p, &c, &[])), on_node("b", &["x"]));
}

#[test]
fn pods_that_conflict_with_anti_affinity_are_preempted() {
    let near = |kind: &str| {
        json!({"priority": 5, "affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": [
            {"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "x"}}}]}}})
    };
    let meta = Meta { name: "p".into(), namespace: "d".into(), uid: "p".into(), ..Meta::default() };
    let alone = Pod::from_tree(meta.clone(), &json!({"spec": near("podAntiAffinity")}));
    let c = cluster(&[node("a", 4)], &[on("a", pod("x", 1, 1)), on("a", pod("y", 1, 1))]);
    assert_eq!(evicted(attempt(&alone, &c, &[])), on_node("a", &["x"]));
    // The conflicting pod runs on another node of the zone, which preemption does not consider.
    let c = cluster(&[node("a", 4), node("b", 4)], &[on("a", pod("x", 1, 1)), on("b", pod("y", 1, 1))]);
    assert_eq!(evicted(attempt(&alone, &c, &[])), on_node("a", &["x"]));
    let together = Pod::from_tree(meta, &json!({"spec": near("podAffinity")}));
    let c = cluster(&[node("a", 4)], &[on("a", pod("y", 1, 1))]);
    assert!(
        matches!(attempt(&together, &c, &[]), Outcome::NotHelpful(..)),
        "preemption cannot satisfy affinity"
    );
}

#[test]
fn a_pod_waits_also_for_what_keeps_it_from_preempting() {
    let term = json!({"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "x"}}});
    let spec = json!({
        "priority": 5, "containers": [{"resources": {"requests": {RESOURCE: "4"}}}],
        "affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}},
    });
    let meta = Meta { name: "p".into(), namespace: "d".into(), uid: "p".into(), ..Meta::default() };
    let together = Pod::from_tree(meta, &json!({"spec": spec}));
    let c = cluster(&[node("a", 4)], &[on("a", pod("y", 1, 4))]);
    let failure = failure(&together, &c);
    assert_eq!(Vec::from_iter(failure.plugins()), [Plugin::NodeResourcesFit]);
    let outcome = preempt(&together, &c, &failure, &Budgets::default(), 0);
    assert_eq!(
        Vec::from_iter(outcome.plugins(&failure)),
        [Plugin::NodeResourcesFit, Plugin::InterPodAffinity],
        "a pod that it must be near to helps, although no resources are free"
    );
}

#[test]
fn a_read_write_once_pod_claim_is_preempted_by_priority() {
    let using = |name: &str, priority: i64| Pod { claims: vec!["c".into()], ..pod(name, priority, 1) };
    let c = cluster(&[node("a", 4), node("b", 4)], &[on("a", using("x", 2)), on("a", pod("y", 1, 1))]);
    let alone = |priority: i64| Pod { exclusive: vec!["c".into()], ..using("p", priority) };
    let why = "0/2 nodes are available: 2 node(s) unavailable due to PersistentVolumeClaim with \
               ReadWriteOncePod access mode already in-use by another pod.";
    assert_eq!(failure(&alone(1), &c).message(), why);
    assert_eq!(evicted(attempt(&alone(5), &c, &[])), on_node("a", &["x"]));
    assert!(matches!(attempt(&alone(2), &c, &[]), Outcome::NotHelpful(..)));
    assert!(
        matches!(schedule(&using("p", 1), &c, &[], 0), Decision::Bind(_)),
        "a claim without ReadWriteOncePod may be shared"
    );
}

#[test]
fn pods_that_violate_a_spread_constraint_are_preempted() {
    let spec = json!({"priority": 5, "topologySpreadConstraints": [{
        "maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchExpressions": [{"key": "app", "operator": "Exists"}]}}]});
    let meta = Meta {
        name: "p".into(),
        namespace: "d".into(),
        uid: "p".into(),
        labels: [("app".into(), "p".into())].into(),
        ..Meta::default()
    };
    let spread = Pod::from_tree(meta, &json!({"spec": spec}));
    let full = Node { unschedulable: true, ..node("b", 4) };
    let c = cluster(&[node("a", 4), full], &[on("a", pod("x", 1, 1)), on("a", pod("y", 2, 1))]);
    assert_eq!(evicted(attempt(&spread, &c, &[])), on_node("a", &["y", "x"]));
}
