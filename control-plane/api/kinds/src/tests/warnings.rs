//! The warnings that kinds give for a new object.

use serde_json::{Value, json};
use skep_object::well_known::BETA_ZONE;

/// Asserts that a new object of a resource, given as `GROUP/PLURAL`, gets warnings that begin with these texts.
fn assert_warns(resource: &str, object: &Value, expected: &[&str]) {
    let (group, plural) = resource.split_once('/').unwrap();
    let table = crate::table();
    let found = table.get(group, "v1", plural).unwrap().strategy.warnings(object, None);
    let agrees = found.iter().zip(expected).all(|(found, expected)| found.starts_with(*expected));
    assert!(agrees && found.len() == expected.len(), "{resource}: {found:?}");
}

#[test]
fn deprecated_node_labels_cause_warnings_in_all_kinds_that_select_nodes() {
    let (expressions, labels) = (json!([{"key": "a"}, {"key": BETA_ZONE}]), json!({BETA_ZONE: "a"}));
    let terms = json!({"nodeSelectorTerms": [{"matchExpressions": expressions}]});
    assert_warns(
        "/persistentvolumes",
        &json!({"spec": {"nodeAffinity": {"required": terms}}}),
        &["spec.nodeAffinity.required.nodeSelectorTerms[0].matchExpressions[1].key: failure-domain"],
    );
    assert_warns(
        "storage.k8s.io/storageclasses",
        &json!({"allowedTopologies": [{"matchLabelExpressions": expressions}]}),
        &["allowedTopologies[0].matchLabelExpressions[1].key: deprecated since v1.17"],
    );
    assert_warns(
        "storage.k8s.io/csistoragecapacities",
        &json!({"nodeTopology": {"matchExpressions": expressions, "matchLabels": labels}}),
        &["nodeTopology.matchExpressions[1].key: ", "nodeTopology.matchLabels.failure-domain"],
    );
    assert_warns(
        "node.k8s.io/runtimeclasses",
        &json!({"scheduling": {"nodeSelector": labels}}),
        &["scheduling.nodeSelector: deprecated since v1.17"],
    );
    assert_warns(
        "/podtemplates",
        &json!({"template": {"spec": {"nodeSelector": {"node-role.kubernetes.io/master": ""}}}}),
        &["template.spec.nodeSelector[node-role.kubernetes.io/master]: use "],
    );
}

#[test]
fn cidrs_in_another_than_the_canonical_form_cause_warnings() {
    let cidrs = json!(["10.0.0.0/8", "fd00::/64", "FD00::/64"]);
    assert_warns(
        "/services",
        &json!({"spec": {"loadBalancerSourceRanges": cidrs}}),
        &["spec.loadBalancerSourceRanges[2]: IPv6 CIDR value"],
    );
    assert_warns("/nodes", &json!({"spec": {"podCIDRs": cidrs}}), &["spec.podCIDRs[2]: IPv6 CIDR value"]);
    let block = json!({"cidr": "fd00:0::/8", "except": cidrs});
    assert_warns(
        "networking.k8s.io/networkpolicies",
        &json!({"spec": {"egress": [{"to": [{"ipBlock": block}]}]}}),
        &["spec.egress[0].to[0].ipBlock.cidr: ", "spec.egress[0].to[0].ipBlock.except[2]: "],
    );
}

#[test]
fn values_that_are_probably_mistakes_cause_warnings() {
    assert_warns("/nodes", &json!({"spec": {"externalID": "a"}}), &["spec.externalID: "]);
    assert_warns(
        "resource.k8s.io/resourceslices",
        &json!({"spec": {"driver": "GPU.example.com"}}),
        &["spec.driver: "],
    );
    let hard = json!({"cpu": "2", "limits.cpu": "1", "requests.memory": "1Gi", "limits.memory": "1Gi"});
    assert_warns(
        "/resourcequotas",
        &json!({"spec": {"hard": hard}}),
        &["ResourceQuota cpu (2) should be less than limits.cpu (1)"],
    );
    let preferred = "preferredDuringSchedulingIgnoredDuringExecution";
    let term = json!({"preference": {"matchExpressions": [{"key": "a", "values": ["b", "-"]}]}});
    assert_warns(
        "/pods",
        &json!({"metadata": {"name": "p"}, "spec": {"affinity": {"nodeAffinity": {preferred: [term]}}}}),
        &[&format!(
            "spec.affinity.nodeAffinity.{preferred}[0].preference.matchExpressions[0].values[1]: - is invalid"
        )],
    );
}
