//! After random changes, the controllers that plan only what has changed have the results of plain rules that scan all objects.

use super::{daemon_set, node, pod, readiness, runtime, service, settle, start};
use crate::simulation::{Scenario, scenarios};
use crate::testing::Api;
use serde_json::{Value, json};
use skep_object::Object;
use skep_object::json::{list, text};
use skep_object::well_known::{SERVICE_NAME, ZONE};
use skep_views::{PodObject, Service, View};
use std::sync::Arc;

const STEPS: usize = 20;
/// The number of a pod that changes in each step, since the deletion of a node or its new zone shows only after a change of a pod.
const ANCHOR: usize = 999;

fn label<'a>(object: &'a Object, key: &str) -> &'a str {
    object.meta().labels.get(key).map_or("", |value| value)
}

fn sorted(lines: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut lines: Vec<String> = lines.into_iter().collect();
    lines.sort();
    lines
}

fn random_pod(scenario: &mut Scenario, number: usize) -> Value {
    let mut tree = pod(number, scenario.pick(&["web", "web", "web", "other"]), scenario.percent(70));
    tree["spec"]["nodeName"] = format!("n{}", scenario.below(3)).into();
    // The ports of a pod are immutable, so this is another pod with the same name.
    if scenario.percent(30) {
        tree["metadata"]["uid"] = format!("second-{number}").into();
        tree["spec"]["containers"][0]["ports"][0]["containerPort"] = 9090.into();
    }
    let first = tree["status"]["podIPs"][0].clone();
    match scenario.below(8) {
        0 => tree["status"]["podIPs"] = json!([]),
        1 | 2 => tree["status"]["podIPs"] = json!([first, {"ip": format!("fd00::{number}")}]),
        3 => tree["status"]["phase"] = "Failed".into(),
        4 => tree["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into(),
        _ => {}
    }
    tree
}

fn random_service(scenario: &mut Scenario) -> Value {
    let mut tree = service("web", "web");
    tree["spec"]["ipFamilies"] =
        scenario.pick(&[json!(["IPv4"]), json!(["IPv4", "IPv6"]), json!(["IPv4", "IPv6"])]);
    tree["spec"]["publishNotReadyAddresses"] = scenario.percent(30).into();
    tree
}

/// Changes one object. Pods and nodes have numbers below `size`.
fn change(api: &Api, scenario: &mut Scenario, size: usize, step: usize) {
    let any = |scenario: &mut Scenario, all: Vec<Arc<Object>>| (!all.is_empty()).then(|| scenario.pick(&all));
    let number = scenario.below(size);
    let (resource, tree) = match scenario.below(24) {
        0 => ("services", random_service(scenario)),
        1 if scenario.percent(40) => ("daemonsets", daemon_set(step + 2)),
        2..=5 => {
            let resource =
                scenario.pick(&["pods", "pods", "pods", "pods", "nodes", "endpointslices", "endpoints"]);
            let Some(object) = any(scenario, api.all(resource)) else { return };
            scenario.record(format!("{step}: {resource} {} is deleted", object.meta().name));
            return api.remove(resource, &object);
        }
        6..=9 => ("nodes", node(number, scenario.pick(&["a", "b"]), scenario.pick(&["z", "z", "z", "y"]))),
        10..=13 => {
            let daemons = api.all("pods").into_iter().filter(|pod| label(pod, "app") == "daemon").collect();
            let Some(mut tree) = any(scenario, daemons).map(|pod| pod.value()) else { return };
            tree["status"]["conditions"] = readiness(scenario.percent(80));
            ("pods", tree)
        }
        _ => ("pods", random_pod(scenario, number)),
    };
    scenario.record(format!("{step}: {resource} {tree}"));
    api.put(resource, tree);
}

/// The endpoints in the slices of a Service as lines, with `placeholder` and the family for an empty slice.
fn in_slices(api: &Api, service: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for slice in api.all("endpointslices").iter().filter(|slice| label(slice, SERVICE_NAME) == service) {
        let slice = slice.value();
        let endpoints = list(&slice, "/endpoints");
        assert!(endpoints.len() <= 100);
        lines.extend(endpoints.is_empty().then(|| format!("placeholder {}", text(&slice, "/addressType"))));
        lines.extend(endpoints.iter().map(|endpoint| {
            let (ip, zone) = (text(endpoint, "/addresses/0"), text(endpoint, "/zone"));
            format!("{ip} {} {} {zone}", slice["ports"][0]["port"], endpoint["conditions"]["ready"])
        }));
    }
    sorted(lines)
}

fn in_endpoints(api: &Api) -> Vec<String> {
    let (tree, mut lines) = (api.all("endpoints")[0].value(), Vec::new());
    for subset in list(&tree, "/subsets") {
        for (field, is_ready) in [("/addresses", true), ("/notReadyAddresses", false)] {
            let line =
                |address| format!("{} {} {is_ready}", text(address, "/ip"), subset["ports"][0]["port"]);
            lines.extend(list(subset, field).iter().map(line));
        }
    }
    sorted(lines)
}

fn check_service(api: &Api) {
    let service = api.all("services").into_iter().find(|service| &*service.meta().name == "web").unwrap();
    let (spec, nodes) = (&Service::of(&service).spec, api.all("nodes"));
    let pods = PodObject::all(api.all("pods").into_iter().filter(|pod| label(pod, "app") == "web"));
    let (mut slices, mut endpoints) = (Vec::new(), Vec::new());
    for family in &spec.ip_families {
        let before = slices.len();
        for pod in pods.iter().filter(|pod| !pod.is_finished()) {
            let mut ips = pod.status.pod_ips.iter().map(|ip| &ip.ip);
            let Some(ip) = ips.find(|ip| ip.contains(':') == (family == "IPv6")) else { continue };
            let port = pod.spec.containers[0].ports[0].container_port;
            let is_ready = spec.publish_not_ready_addresses || (pod.is_ready() && !pod.meta().deleting());
            let node = nodes.iter().find(|node| pod.spec.node_name == *node.meta().name);
            if node.is_some() || spec.publish_not_ready_addresses {
                slices.push(format!("{ip} {port} {is_ready} {}", node.map_or("", |node| label(node, ZONE))));
            }
            if family == "IPv4" && (spec.publish_not_ready_addresses || !pod.meta().deleting()) {
                endpoints.push(format!("{ip} {port} {is_ready}"));
            }
        }
        if slices.len() == before {
            slices.push(format!("placeholder {family}"));
        }
    }
    assert_eq!(in_slices(api, "web"), sorted(slices));
    assert_eq!(in_endpoints(api), sorted(endpoints));
}

fn check_nodes(api: &Api) {
    let nodes = api.all("nodes");
    let server = |node: &Arc<Object>| {
        format!("{} 10053 true {}", skep_views::Node::of(node).status.addresses[0].address, label(node, ZONE))
    };
    assert_eq!(in_slices(api, "kube-dns"), sorted(nodes.iter().map(server)));

    let fitting = nodes.iter().filter(|node| label(node, "pool") == "a");
    let pods = PodObject::all(api.all("pods").into_iter().filter(|pod| label(pod, "app") == "daemon"));
    let target = |pod: &PodObject| {
        pod.spec.affinity.as_ref().unwrap().required_node_terms[0].match_fields[0].values[0].to_string()
    };
    assert_eq!(sorted(pods.iter().map(target)), sorted(fitting.map(|node| node.meta().name.to_string())));
    let set = api.all("daemonsets")[0].value();
    let image = "/spec/containers/0/image";
    let is_updated =
        |pod: &&PodObject| text(&pod.object.value(), image) == text(&set["spec"]["template"], image);
    let ready = pods.iter().filter(|pod| pod.is_ready()).count();
    for (field, number) in [
        ("desiredNumberScheduled", pods.len()),
        ("currentNumberScheduled", pods.len()),
        ("updatedNumberScheduled", pods.iter().filter(is_updated).count()),
        ("numberReady", ready),
        ("numberAvailable", ready),
        ("numberUnavailable", pods.len() - ready),
        ("numberMisscheduled", 0),
    ] {
        assert_eq!(set["status"][field].as_u64().unwrap_or(0), number as u64, "{field}");
    }
}

#[test]
fn endpoints_and_daemon_pods_agree_with_plain_rules_after_random_changes() {
    for mut scenario in scenarios(6, 600) {
        // Small clusters need placeholders, and large ones several slices.
        let (existing, size) = if scenario.seed % 6 == 0 { (102, 110) } else { (3, 4) };
        runtime().block_on(async {
            let api = Api::start();
            for number in 0..existing {
                api.put("nodes", node(number, if number < 5 { "a" } else { "b" }, "z"));
                api.put("pods", pod(number, "web", true));
            }
            api.put("services", random_service(&mut scenario));
            api.put("daemonsets", daemon_set(1));
            start(&api, "endpointslice,endpoint,daemonset,cluster-dns").await;
            for step in 0..STEPS {
                for _ in 0..=scenario.below(4) {
                    change(&api, &mut scenario, size, step);
                    // Some changes arrive during a round.
                    for _ in 0..scenario.below(3) {
                        tokio::task::yield_now().await;
                    }
                }
                settle().await;
                let mut anchor = pod(ANCHOR, "web", step % 2 == 0);
                anchor["status"]["podIPs"] = json!([]);
                api.put("pods", anchor);
                settle().await;
                check_service(&api);
                check_nodes(&api);
            }
        });
    }
}
