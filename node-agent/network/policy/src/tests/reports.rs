//! Limits and side effects of policies that only report. `random` compares their verdicts with the model.

use std::sync::Arc;

use serde_json::json;
use skep_abi::policy::{REPORTING, pod_flags};
use skep_abi::proto::TCP;
use skep_object::Object;

use super::{Network, network_policy};
use crate::tables::MAX_REPORTING;
use crate::{LocalPod, REPORT_ONLY};

/// Two pods, and a policy that allows no ingress and has this value of the annotation.
fn closed_with(value: &str) -> Network {
    let mut network = Network::new(&["x/a", "x/b"]);
    let mut tree = network_policy("x", "closed", &json!({"podSelector": {}})).value();
    tree["metadata"]["annotations"] = json!({REPORT_ONLY: value});
    network.cluster.policies = vec![Arc::new(Object::from_value(tree, 1, &[]).unwrap())];
    network
}

#[test]
fn only_the_value_true_suspends_a_policy_and_the_check_of_source_addresses() {
    for (value, reports) in [("true", true), ("True", false), ("yes", false), ("false", false), ("", false)] {
        let mut network = closed_with(value);
        network.update();
        let has_any_source = network.tables.pods[&1].flags & pod_flags::ANY_SOURCE != 0;
        assert_eq!([network.connects("x/a", "x/b", TCP, 80), has_any_source], [reports; 2], "{value:?}");
    }
}

#[test]
fn a_node_with_too_many_pods_says_that_it_reports_nothing() {
    for (pods, expected) in [(MAX_REPORTING, (MAX_REPORTING, 0)), (MAX_REPORTING + 1, (0, 1))] {
        let mut network = closed_with("true");
        let first = network.cluster.local[0].clone();
        network.cluster.local =
            (1..=pods as u32).map(|ifindex| LocalPod { ifindex, ..first.clone() }).collect();
        let problems = network.update().problems;
        assert_eq!(
            (network.tables.pods.range(REPORTING..).count(), problems.len()),
            expected,
            "{problems:?}"
        );
        assert!(network.connects("x/a", "x/b", TCP, 80));
    }
}
