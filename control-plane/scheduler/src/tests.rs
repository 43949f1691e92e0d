//! Tests of the state that the shell keeps.

use super::{
    Arc, AssumedVolume, Instant, Node, Plugin, Pod, Spread, State, default_constraints, json, oneshot,
};
use skep_api::expressions::devices::{Compilation, DeviceCompiler};
use skep_object::{LabelSelector, Object};
use std::time::Duration;

/// A state with the node `a`, which takes one pod, and with a pod `waiting`, which these plugins have rejected.
pub(crate) fn with_waiting(mut waiting: Pod, plugins: &[Plugin]) -> State {
    waiting.meta.uid = "waiting".into();
    let (mut state, now) = (State::default(), Instant::now());
    let mut node = Node { name: "a".into(), ..Node::default() };
    node.allocatable.set("pods", 1);
    state.put_node(node);
    state.queue.put(Arc::new(waiting));
    state.queue.pop(now);
    state.queue.reject("waiting", plugins.iter().copied().collect(), now);
    state
}

/// Whether the pod `waiting` is tried again as soon as its backoff allows.
pub(crate) fn is_woken(state: &State) -> bool {
    state.queue.next_due().is_some_and(|due| due <= Instant::now() + Duration::from_secs(1))
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_was_deleted_before_it_was_bound_does_not_come_back() {
    let mut pod = Pod::default();
    pod.meta.uid = "u".into();
    let pod = Arc::new(pod);
    let mut state = State::default();
    state.queue.put(pod.clone());
    state.assumed.insert("u".into(), oneshot::channel().0);
    assert!(state.withdraw(&pod, &[], true) && state.queue.next_due().is_some());
    // As when the informer reports the deletion.
    state.queue.remove("u");
    assert!(!state.withdraw(&pod, &[], true) && state.queue.next_due().is_none());
}

#[tokio::test(start_paused = true)]
async fn the_next_attempt_has_the_latest_version_of_a_pod() {
    let (mut state, now) = (State::default(), Instant::now());
    let version = |generation: i64| {
        let mut pod = Pod::default();
        (pod.meta.uid, pod.meta.generation) = ("u".into(), generation);
        Arc::new(pod)
    };
    state.queue.put(version(1));
    let attempt = state.queue.pop(now).unwrap();
    state.assumed.insert("u".into(), oneshot::channel().0);
    state.queue.update(version(2));
    assert!(state.queue.pop(now).is_none(), "it is being bound");
    assert!(state.withdraw(&attempt, &[], true));
    let next = state.queue.pop(now + Duration::from_secs(1)).unwrap();
    assert_eq!(next.meta.generation, 2);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_chosen_in_vain_is_free_for_others() {
    let at = |node: &str| {
        let mut pod = Pod { node: node.into(), ..Pod::default() };
        pod.meta.uid = "u".into();
        Arc::new(pod)
    };
    // Another client has bound the pod. Its failed binding may be seen before that, or after.
    let assume = |state: &mut State| {
        state.assumed.insert("u".into(), oneshot::channel().0);
        state.cluster.put_pod(at("a"));
        assert!(!is_woken(state));
    };
    let mut state = with_waiting(Pod::default(), &[Plugin::NodeResourcesFit]);
    assume(&mut state);
    assert!(!state.withdraw(&at(""), &[], false) && is_woken(&state));
    let mut state = with_waiting(Pod::default(), &[Plugin::NodeResourcesFit]);
    assume(&mut state);
    state.count_pod(&at("b"));
    assert!(is_woken(&state));
}

#[tokio::test(start_paused = true)]
async fn volumes_that_were_chosen_in_vain_are_free_for_others() {
    let using = |claims: &[&str]| {
        let claims = claims.iter().map(|claim| (*claim).to_owned()).collect();
        Pod { claims, ..Pod::default() }
    };
    let claim = Object::from_value(json!({"metadata": {"name": "other"}}), 1, &[]).unwrap();
    let chosen = AssumedVolume::new("v", &claim);
    for (claims, choices, expected) in [
        (vec![], vec![], false),
        (vec!["data"], vec![], true),
        // Without a volume, only the node for which one is provisioned was chosen.
        (vec!["other"], vec![], false),
        (vec!["other"], vec![chosen], true),
    ] {
        let mut state = with_waiting(using(&["data"]), &[Plugin::VolumeBinding]);
        state.withdraw(&using(&claims), &choices, false);
        assert_eq!(is_woken(&state), expected, "{claims:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_place_of_a_nominated_pod_is_free_for_others_once_it_goes() {
    for (priority, expected) in [(1, true), (2, false)] {
        let waiting = Pod::default().with(|spec| spec.priority = priority);
        let mut state = with_waiting(waiting, &[Plugin::NodeResourcesFit]);
        let mut nominated = Pod::default().with(|spec| spec.priority = 1);
        nominated.meta.uid = "u".into();
        state.cluster.nominate(Arc::new(nominated), "a");
        state.pod_deleted("u");
        assert_eq!(is_woken(&state), expected, "pods of a higher priority did not wait for it");
    }
}

#[tokio::test(start_paused = true)]
async fn changes_of_a_node_wake_the_pods_that_are_nominated_to_it() {
    let pod = |uid: &str| {
        let mut pod = Pod { node: "a".into(), ..Pod::default() };
        pod.meta.uid = uid.into();
        Arc::new(pod)
    };
    // None of these changes helps against the plugin.
    let changes: [fn(&mut State); 3] = [
        |state| state.pod_deleted("victim"),
        |state| {
            let node = state.cluster.node("a").unwrap().0.clone();
            state.put_node(Node { unschedulable: true, ..node });
        },
        |state| state.remove_node("a"),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        for (nominated, expected) in [("b", false), ("a", true)] {
            let mut state = with_waiting(Pod::default(), &[Plugin::DynamicResources]);
            state.cluster.put_pod(pod("victim"));
            state.cluster.nominate(pod("waiting"), nominated);
            change(&mut state);
            assert_eq!(is_woken(&state), expected, "change {number}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_terminates_wakes_those_that_spread_from_it() {
    let selector = LabelSelector::parse("app=web").unwrap();
    let constraint = default_constraints(selector).swap_remove(0);
    let waiting = Pod::default().with(|spec| spec.spread = vec![Spread { hard: true, ..constraint }]);
    let mut state = with_waiting(waiting, &[Plugin::PodTopologySpread]);
    let mut pod = Pod { node: "a".into(), ..Pod::default() };
    pod.meta.uid = "u".into();
    pod.meta.labels.insert("app".into(), "web".into());
    state.cluster.put_pod(Arc::new(pod.clone()));
    state.count_pod(&Arc::new(pod.clone()));
    assert!(!is_woken(&state));
    pod.meta.deletion_timestamp = Some("2026-05-01T12:00:00Z".into());
    state.count_pod(&Arc::new(pod));
    assert!(is_woken(&state));
}

#[tokio::test(start_paused = true)]
async fn a_deleted_node_frees_the_claims_of_its_pods() {
    let mut state = with_waiting(Pod::default(), &[Plugin::VolumeRestrictions]);
    state.remove_node("a");
    assert!(is_woken(&state));
}

#[tokio::test(start_paused = true)]
async fn a_node_wakes_the_pods_that_it_may_help() {
    let mut state = with_waiting(Pod::default(), &[Plugin::TaintToleration]);
    let node = |unschedulable: bool| Node { name: "b".into(), unschedulable, ..Node::default() };
    state.put_node(node(false));
    assert!(is_woken(&state));
    let mut state = with_waiting(Pod::default(), &[Plugin::NodeUnschedulable]);
    for (unschedulable, expected) in [(true, false), (true, false), (false, true)] {
        state.put_node(node(unschedulable));
        assert_eq!(is_woken(&state), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn many_pods_are_bound_in_few_turns_of_a_busy_runtime() {
    #[derive(Debug)]
    struct NoSelectors;
    impl DeviceCompiler for NoSelectors {
        fn compile(&self, text: &str) -> Compilation {
            Err(text.to_owned())
        }
    }
    const PODS: usize = 100;
    let api = skep_memory_api::Api::start();
    api.put("nodes", json!({"metadata": {"name": "a"}, "status": {"allocatable": {"pods": "110"}}}));
    for number in 0..PODS {
        let spec = json!({"schedulerName": "default-scheduler", "containers": [{"name": "c"}]});
        api.put("pods", json!({"metadata": {"name": number.to_string(), "namespace": "d"}, "spec": spec}));
    }
    let (elect, elected) = oneshot::channel();
    let elected = async { elected.await.unwrap() };
    tokio::spawn(super::run(api.clone(), Arc::default(), Arc::new(NoSelectors), elected));
    // The clock advances when the informers have all objects.
    tokio::time::sleep(Duration::from_secs(1)).await;
    elect.send(()).unwrap();
    for _ in 0..PODS / 5 {
        tokio::task::yield_now().await;
    }
    // This API counts a binding as a read.
    assert_eq!(api.requests().reads, PODS);
}
