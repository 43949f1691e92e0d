use super::*;
use crate::core::plugins::limits::CsiVolume;
use serde_json::{Value, json};
use skep_object::Object;

fn node(cpu: &str, labels: Value, spec: Value) -> Node {
    let tree = json!({
        "metadata": {"name": "a", "labels": labels}, "spec": spec,
        "status": {"allocatable": {"cpu": cpu, "pods": "10"}},
    });
    Node::read(&Object::from_value(tree, 1, &[]).unwrap()).unwrap()
}

/// A pod on the node `a`, or a waiting one.
fn pod(app: &str, spec: Value) -> Pod {
    let meta = json!({"name": app, "namespace": "d", "uid": app, "labels": {"app": app}});
    let pod = Pod::from_tree(serde_json::from_value(meta).unwrap(), &json!({"spec": spec}));
    Pod { node: "a".into(), ..pod }
}

fn cpu(amount: &str) -> Value {
    json!({"containers": [{"resources": {"requests": {"cpu": amount}}}]})
}

fn port(port: u16) -> Value {
    json!({"containers": [{"ports": [{"containerPort": 80, "hostPort": port, "hostIP": "0.0.0.0"}]}]})
}

fn claim(name: &str) -> Value {
    json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]})
}

/// Required `podAffinity` or `podAntiAffinity` to the pods of an app.
fn terms(kind: &str, app: &str) -> Value {
    let term = json!({"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": "zone"});
    json!({"affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}})
}

fn spread(app: &str) -> Value {
    let selector = json!({"matchLabels": {"app": app}});
    json!({"topologySpreadConstraints": [
        {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": selector}]})
}

#[test]
fn a_node_helps_only_if_it_no_longer_has_what_rejected_the_pod() {
    let plain = node("4", json!({}), json!({}));
    let large = node("8", json!({}), json!({}));
    let labelled = node("4", json!({"disk": "ssd"}), json!({}));
    let cordoned = node("4", json!({}), json!({"unschedulable": true}));
    let tainted = node("4", json!({}), json!({"taints": [{"key": "k", "effect": "NoSchedule"}]}));
    for (plugin, spec, worse, better) in [
        (Plugin::TaintToleration, json!({}), &tainted, &plain),
        (Plugin::NodeUnschedulable, json!({}), &cordoned, &plain),
        (Plugin::NodeAffinity, json!({"nodeSelector": {"disk": "ssd"}}), &plain, &labelled),
        (Plugin::NodeResourcesFit, cpu("6"), &plain, &large),
    ] {
        let waiting = pod("p", spec);
        let helps = |old: Option<&Node>, new: &Node| {
            let mut cluster = Cluster::default();
            cluster.put_node(new.clone());
            node_may_help(&cluster, old, new, &waiting, plugin)
        };
        assert!(helps(None, better) && helps(Some(worse), better), "{plugin:?}");
        assert!(!helps(None, worse) && !helps(Some(better), worse), "{plugin:?}");
        assert!(!helps(Some(better), better), "{plugin:?}: another change");
    }
}

#[test]
fn a_pod_that_leaves_helps_those_that_it_kept_out() {
    let mut cluster = Cluster::default();
    cluster.put_node(node("4", json!({}), json!({})));
    for (plugin, gone, waiting, other) in [
        (Plugin::NodeResourcesFit, cpu("1"), cpu("4"), cpu("5")),
        (Plugin::NodePorts, port(80), port(80), port(81)),
        (Plugin::VolumeRestrictions, claim("a"), claim("a"), claim("b")),
        (Plugin::PodTopologySpread, json!({}), spread("gone"), spread("other")),
        (
            Plugin::InterPodAffinity,
            json!({}),
            terms("podAntiAffinity", "gone"),
            terms("podAntiAffinity", "x"),
        ),
    ] {
        let gone = pod("gone", gone);
        let helps = |waiting: Value| pod_may_help(&cluster, Some(&gone), None, &pod("p", waiting), plugin);
        assert!(helps(waiting) && !helps(other), "{plugin:?}");
    }
    let excluding = pod("gone", terms("podAntiAffinity", "p"));
    let helps = |plugin| pod_may_help(&cluster, Some(&excluding), None, &pod("p", json!({})), plugin);
    assert!(helps(Plugin::InterPodAffinity) && !helps(Plugin::TaintToleration));
    let elsewhere = Pod { node: "b".into(), ..pod("gone", json!({})) };
    let waiting = pod("p", cpu("1"));
    assert!(!pod_may_help(&cluster, Some(&elsewhere), None, &waiting, Plugin::NodeResourcesFit));
}

#[test]
fn a_pod_that_arrives_or_changes_helps_those_that_need_it() {
    let mut cluster = Cluster::default();
    cluster.put_node(node("4", json!({}), json!({})));
    let (web, db) = (pod("web", cpu("2")), pod("db", cpu("2")));
    let helps = |old: Option<&Pod>, new: &Pod, waiting: Value, plugin| {
        pod_may_help(&cluster, old, Some(new), &pod("p", waiting), plugin)
    };
    let (affinity, anti_affinity) = (terms("podAffinity", "db"), terms("podAntiAffinity", "web"));
    for (old, new, waiting, expected) in [
        (None, &db, &affinity, true),
        (None, &web, &affinity, false),
        (None, &web, &anti_affinity, false),
        (Some(&web), &db, &affinity, true),
        (Some(&web), &db, &anti_affinity, true),
        (Some(&db), &db, &affinity, false),
    ] {
        assert_eq!(helps(old, new, waiting.clone(), Plugin::InterPodAffinity), expected, "{waiting}");
    }
    let resized = |amount: &str| pod("web", cpu(amount));
    assert!(helps(Some(&web), &resized("1"), cpu("4"), Plugin::NodeResourcesFit));
    assert!(!helps(Some(&web), &web, cpu("4"), Plugin::NodeResourcesFit));
    assert!(!helps(None, &web, cpu("4"), Plugin::NodeResourcesFit));
}

#[test]
fn resources_help_only_where_the_pod_did_not_get_them_before() {
    let plain = node("4", json!({}), json!({}));
    let tainted = node("4", json!({}), json!({"taints": [{"key": "k", "effect": "NoSchedule"}]}));
    let mut with_gpu = plain.clone();
    with_gpu.allocatable.set("example.com/gpu", 1);
    let gpu = json!({"containers": [{"resources": {"requests": {"cpu": "1", "example.com/gpu": "1"}}}]});
    for (old, new, waiting, expected) in [
        (&tainted, &plain, cpu("1"), true),
        (&plain, &tainted, cpu("1"), false),
        (&plain, &with_gpu, cpu("1"), false),
        (&plain, &with_gpu, gpu.clone(), true),
    ] {
        let mut cluster = Cluster::default();
        cluster.put_node(new.clone());
        let helps =
            node_may_help(&cluster, Some(old), new, &pod("p", waiting.clone()), Plugin::NodeResourcesFit);
        assert_eq!(helps, expected, "{waiting}");
    }
    let gone = pod("gone", cpu("1"));
    for (node, waiting, expected) in [
        (&plain, cpu("4"), true),
        (&tainted, cpu("4"), false),
        (&plain, cpu("3"), false),
        // Devices may be on a node without a device plugin, but not because the pod has left.
        (&plain, gpu, false),
    ] {
        let mut cluster = Cluster::default();
        cluster.put_node(node.clone());
        let helps = pod_may_help(&cluster, Some(&gone), None, &pod("p", waiting), Plugin::NodeResourcesFit);
        assert_eq!(helps, expected, "{:?}", node.taints);
    }
}

#[test]
fn only_pods_that_cannot_be_preempted_prevent_preemption() {
    let with_priority = |priority: i64, name: &str| pod(name, cpu("2")).with(|spec| spec.priority = priority);
    let mut cluster = Cluster::default();
    cluster.put_node(node("4", json!({}), json!({})));
    cluster.put_pod(Arc::new(with_priority(1, "low")));
    let waiting = pod("p", cpu("4")).with(|spec| spec.priority = 5);
    let patient = waiting.clone().with(|spec| spec.may_preempt = false);
    for (priority, waiting, expected) in [(5, &waiting, true), (1, &waiting, false), (5, &patient, false)] {
        let gone = with_priority(priority, "gone");
        let helps = pod_may_help(&cluster, Some(&gone), None, waiting, Plugin::NodeResourcesFit);
        assert_eq!(helps, expected, "{priority}");
    }
}

#[test]
fn pods_that_are_nominated_to_a_node_use_its_resources() {
    let mut cluster = Cluster::default();
    cluster.put_node(node("4", json!({}), json!({})));
    let helps = |cluster: &Cluster, amount: &str| {
        let (gone, waiting) = (pod("gone", cpu("1")), pod("p", cpu(amount)));
        pod_may_help(cluster, Some(&gone), None, &waiting, Plugin::NodeResourcesFit)
    };
    assert_eq!(["2", "4"].map(|amount| helps(&cluster, amount)), [false, true]);
    cluster.nominate(Arc::new(pod("nominated", cpu("2"))), "a");
    assert_eq!(["2", "4"].map(|amount| helps(&cluster, amount)), [true, false]);
}

#[test]
fn a_pod_that_terminates_helps_those_that_spread_from_it() {
    let cluster = Cluster::default();
    let (running, waiting) = (pod("web", json!({})), pod("p", spread("web")));
    let mut terminating = running.clone();
    terminating.meta.deletion_timestamp = Some("2026-05-01T12:00:00Z".into());
    for (old, new, expected) in [
        (&running, Some(&running), false),
        (&running, Some(&terminating), true),
        (&running, None, true),
        (&terminating, None, false),
    ] {
        let helps = pod_may_help(&cluster, Some(old), new, &waiting, Plugin::PodTopologySpread);
        assert_eq!(helps, expected, "{:?}", new.map(|pod| pod.meta.deleting()));
    }
}

#[test]
fn a_volume_that_turns_out_to_be_attached_helps_pods_with_volumes() {
    let before = pod("web", claim("a"));
    let volume = CsiVolume { driver: "d".into(), handle: "h".into() };
    let after = Pod { volumes: vec![volume], ..before.clone() };
    let helps = |new: &Pod| {
        let (cluster, waiting) = (Cluster::default(), pod("p", claim("b")));
        pod_may_help(&cluster, Some(&before), Some(new), &waiting, Plugin::NodeVolumeLimits)
    };
    assert!(helps(&after) && !helps(&before));
}

#[test]
fn a_namespace_helps_its_own_pods_and_those_that_select_it() {
    let selecting = json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"labelSelector": {}, "namespaceSelector": {"matchLabels": {"team": "x"}}, "topologyKey": "zone"}]}}});
    for (namespace, waiting, expected) in [
        ("d", json!({}), [true, true]),
        ("e", json!({}), [false, false]),
        ("e", terms("podAffinity", "web"), [false, false]),
        ("e", selecting, [true, false]),
    ] {
        let waiting = pod("p", waiting);
        let helps = [Plugin::InterPodAffinity, Plugin::DynamicResources]
            .map(|plugin| namespace_may_help(namespace, &waiting, plugin));
        assert_eq!(helps, expected, "{namespace}");
    }
    assert!(!namespace_may_help("d", &pod("p", json!({})), Plugin::NodeResourcesFit));
}
