//! The work for one change is the same in a small cluster and in a large one. It is counted in allocated bytes, which grow with each
//! object that is listed, decoded or copied.

use super::{daemon_set, node, pod, readiness, runtime, service, settle, start};
use crate::objects::controller_reference;
use crate::testing::Api;
use serde_json::{Value, json};
use skep_allocations::Meter;

/// The bytes that controllers allocate for a change of an object, which must cause a write of each of the `written` resources.
fn work(
    api: std::sync::Arc<Api>,
    selection: &str,
    resource: &str,
    versions: &[Value],
    written: &[&str],
) -> usize {
    runtime().block_on(async {
        start(&api, selection).await;
        let mut least = usize::MAX;
        // Now and then a change creates an index or doubles a table.
        for version in versions {
            let meter = Meter::start(usize::MAX);
            let revision = api.put(resource, version.clone()).revision();
            settle().await;
            least = least.min(meter.stop().total);
            assert!(
                written.iter().all(|resource| api.last(resource) > revision),
                "one of {written:?} is stale"
            );
        }
        least
    })
}

fn assert_same(small: usize, large: usize) {
    assert!(large < small + small / 10, "{large} bytes instead of {small}");
}

#[test]
fn a_pod_costs_the_same_beside_100_and_10000_others() {
    let cost = |others: usize| {
        let api = Api::start();
        api.put("nodes", node(0, "a", "z"));
        for number in 0..others {
            let metadata =
                json!({"name": format!("other-{number}"), "namespace": "d", "labels": {"app": "other"}});
            api.put("pods", json!({"metadata": metadata}));
        }
        for number in 0..others / 100 {
            api.put("services", service(&format!("other-{number}"), &number.to_string()));
        }
        let (metadata, selector) =
            (json!({"name": "web", "namespace": "d"}), json!({"matchLabels": {"app": "web"}}));
        api.put("services", service("web", "web"));
        api.put("replicasets", json!({"metadata": metadata, "spec": {"selector": selector, "replicas": 1}}));
        let budget = json!({"selector": selector, "minAvailable": 1});
        api.put("poddisruptionbudgets", json!({"metadata": metadata, "spec": budget}));
        let version = |is_ready| {
            let mut pod = pod(0, "web", is_ready);
            pod["metadata"]["ownerReferences"] =
                json!([controller_reference("apps/v1", "ReplicaSet", "web", "web")]);
            pod
        };
        api.put("pods", version(false));
        let written = ["replicasets", "endpointslices", "endpoints", "poddisruptionbudgets"];
        work(api, "*,-nodeipam,-nodelifecycle", "pods", &[true, false, true].map(version), &written)
    };
    assert_same(cost(100), cost(10_000));
}

#[test]
fn a_pod_costs_one_slice_however_large_its_service_is() {
    let cost = |pods: usize| {
        let api = Api::start();
        api.put("nodes", node(0, "a", "z"));
        api.put("services", service("web", "web"));
        (0..pods).for_each(|number| _ = api.put("pods", pod(number, "web", false)));
        let versions = [true, false, true].map(|is_ready| pod(0, "web", is_ready));
        work(api, "endpointslice", "pods", &versions, &["endpointslices"])
    };
    assert_same(cost(150), cost(1050));
}

#[test]
fn a_node_costs_the_same_beside_150_and_550_others() {
    let cost = |nodes: usize, selection: &str, written: &str| {
        let api = Api::start();
        (0..nodes).for_each(|number| _ = api.put("nodes", node(number, "a", "z")));
        api.put("daemonsets", daemon_set(1));
        let versions = [("b", "y"), ("a", "z"), ("b", "y")].map(|(pool, zone)| node(0, pool, zone));
        work(api, selection, "nodes", &versions, &[written])
    };
    for (selection, written) in [("daemonset", "daemonsets"), ("cluster-dns", "endpointslices")] {
        assert_same(cost(150, selection, written), cost(550, selection, written));
    }
}

#[test]
fn a_heartbeat_causes_no_write() {
    runtime().block_on(async {
        let api = Api::start();
        api.put("daemonsets", daemon_set(1));
        let mut tree = node(0, "a", "z");
        tree["status"]["conditions"] = readiness(true);
        api.put("nodes", tree);
        start(&api, "*").await;
        let mut tree = api.all("nodes")[0].value();
        tree["status"]["conditions"][0]["lastHeartbeatTime"] = "2026-01-01T00:00:00Z".into();
        let revision = api.put("nodes", tree).revision();
        settle().await;
        assert_eq!(api.put("leases", json!({"metadata": {"name": "next"}})).revision(), revision + 1);
    });
}
