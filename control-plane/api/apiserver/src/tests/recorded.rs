//! Compares authorization decisions with those of a kube-apiserver for the same objects and requests.

use super::secure::{ROOT, secure};
use serde_json::{Value, json};
use skep_auth::authz::rbac::Rule;
use skep_auth::authz::{self, defaults};
use skep_client::Client;
use skep_registry::request::UserInfo;
use skep_testing::wait;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const RECORDED: &str = include_str!("../../../../../tests/fixtures/authorization/kube-apiserver.json");

/// Checks by a recorded `/version` that the responses come from a kube-apiserver 1.36: those of Skep would prove nothing.
pub(super) fn check_recorded_version(version: &Value) -> Result<(), String> {
    let name = version["gitVersion"].as_str().unwrap_or_default();
    if name.contains("skep") {
        return Err(format!(
            "recorded from Skep itself ({name}); record them again from a kube-apiserver 1.36"
        ));
    }
    if !name.starts_with("v1.36.") {
        return Err(format!("recorded from version {name:?}; record them again from a kube-apiserver 1.36"));
    }
    Ok(())
}

#[test]
fn fixtures_are_recorded_from_a_kube_apiserver() {
    let refused = check_recorded_version(&crate::endpoints::version()).unwrap_err();
    assert!(refused.contains("Skep itself"), "{refused}");
    assert!(check_recorded_version(&json!({"gitVersion": "v1.35.4"})).is_err());
    assert!(check_recorded_version(&json!({})).is_err());
    assert!(check_recorded_version(&json!({"gitVersion": "v1.36.2"})).is_ok());
}

#[tokio::test]
async fn authorization_matches_a_kube_apiserver() {
    let recorded: Value = serde_json::from_str(RECORDED).unwrap();
    check_recorded_version(&recorded["version"]).unwrap();
    let test_server = secure().await;
    let client: Arc<dyn Client> = test_server.server.local_client(UserInfo::new("root", &["system:masters"]));
    let aggregation = tokio::spawn(authz::aggregate_cluster_roles(client));
    for object in recorded["objects"].as_array().unwrap() {
        test_server.make(object["path"].as_str().unwrap(), object["body"].clone()).await;
    }
    // The rules of aggregated roles are computed in the background.
    wait::until("the role admin has its rules", async || {
        let path = "/apis/rbac.authorization.k8s.io/v1/clusterroles/admin";
        let admin = test_server.send(ROOT, "GET", path, &Value::Null).await;
        admin.body["rules"].as_array().is_some_and(|rules| rules.len() > 20)
    })
    .await;

    let reviews = recorded["reviews"].as_array().unwrap();
    assert!(reviews.len() >= 300, "{} answers", reviews.len());
    let mut wrong = Vec::new();
    for review in reviews {
        let body = json!({"spec": review["request"]});
        let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
        let answer = test_server.send(ROOT, "POST", path, &body).await;
        assert_eq!(answer.code, 201, "{}", answer.body);
        let (ours, theirs) = (&answer.body["status"], &review["response"]);
        // Where several bindings allow something, a kube-apiserver names any of them.
        let by_any = |status: &Value| {
            status["reason"]
                .as_str()
                .is_some_and(|reason| reason.starts_with("RBAC: allowed by ClusterRoleBinding "))
        };
        let same_reason = ours["reason"] == theirs["reason"] || (by_any(ours) && by_any(theirs));
        if ours["allowed"] != theirs["allowed"] || !same_reason {
            wrong.push(format!("{}\n  ours:   {ours}\n  theirs: {theirs}", review["request"]));
        }
    }
    aggregation.abort();
    assert!(wrong.is_empty(), "{} of {} answers differ:\n{}", wrong.len(), reviews.len(), wrong.join("\n"));
}

/// Whether a default object of this name exists only in the recorded server's Kubernetes distribution.
fn is_from_the_distribution(name: &str) -> bool {
    name.contains("openshift") || name.starts_with("system:node-admin") || name == "system:node-reader"
}

/// The single permissions of a role: verb, group, resource and name, or verb and path.
fn rights(object: &Value) -> BTreeSet<String> {
    let rules: Vec<Rule> = serde_json::from_value(object["rules"].clone()).unwrap_or_default();
    let mut out = BTreeSet::new();
    for rule in &rules {
        for verb in &rule.verbs {
            out.extend(rule.non_resource_urls.iter().map(|url| format!("{verb} {url}")));
            for (group, resource) in
                rule.api_groups.iter().flat_map(|g| rule.resources.iter().map(move |r| (g, r)))
            {
                let name = |name: &str| format!("{verb} {group}/{resource} {name}");
                match rule.resource_names.as_slice() {
                    [] => drop(out.insert(name(""))),
                    names => out.extend(names.iter().map(|n| name(n))),
                }
            }
        }
    }
    out
}

/// The default roles that Kubernetes 1.37 adds to the recorded ones, each with a binding of its name.
const NEWER_ROLES: [&str; 4] = [
    "system:cluster-trust-bundle-discovery",
    "system:controller:kube-apiserver-serving-clustertrustbundle-publisher",
    "system:controller:podcertificaterequestcleaner",
    "system:controller:storage-version-migrator-controller",
];

/// The permissions that Kubernetes 1.37 adds to recorded roles: role, verbs, group and resource.
const NEWER_RIGHTS: [(&str, &str, &str); 6] = [
    (
        "system:controller:device-taint-eviction-controller",
        "get list watch",
        "resource.k8s.io/devicetaintrules",
    ),
    (
        "system:controller:device-taint-eviction-controller",
        "patch update",
        "resource.k8s.io/devicetaintrules/status",
    ),
    ("system:controller:node-controller", "get list watch", "coordination.k8s.io/leases"),
    ("system:kube-scheduler", "get list watch", "resource.k8s.io/devicetaintrules"),
    ("system:node", "get list watch", "certificates.k8s.io/clustertrustbundles"),
    ("system:node", "create get list watch", "certificates.k8s.io/podcertificaterequests"),
];

#[test]
fn default_roles_and_bindings_match_a_kube_apiserver() {
    let recorded: Value = serde_json::from_str(RECORDED).unwrap();
    let key = |resource: &str, object: &Value| {
        let text = |key: &str| object["metadata"][key].as_str().unwrap_or_default().to_owned();
        (resource.to_owned(), text("namespace"), text("name"))
    };
    let theirs: BTreeMap<_, &Value> = recorded["defaults"]
        .as_array()
        .unwrap()
        .iter()
        .map(|object| (key(object["resource"].as_str().unwrap(), object), object))
        .filter(|((_, _, name), _)| !is_from_the_distribution(name))
        .collect();
    let all = defaults::all().unwrap();
    let ours: BTreeMap<_, &Value> = all
        .iter()
        .map(|default| (key(default.resource, &default.object), &default.object))
        .filter(|((_, _, name), _)| {
            !["skep:", "kubeadm:", crate::bootstrap::METRICS_READER]
                .iter()
                .chain(&NEWER_ROLES)
                .any(|own| name.starts_with(own))
        })
        .collect();
    let names =
        |all: &BTreeMap<(String, String, String), &Value>| all.keys().cloned().collect::<BTreeSet<_>>();
    assert_eq!(names(&ours), names(&theirs));
    for (name, ours) in &ours {
        let theirs = theirs[name];
        assert_eq!(ours["metadata"]["labels"], theirs["metadata"]["labels"], "{name:?}");
        for field in ["aggregationRule", "roleRef", "subjects"] {
            assert_eq!(ours.get(field), theirs.get(field), "{field} of {name:?}");
        }
        // The rules of an aggregated role are computed from other roles.
        if ours.get("aggregationRule").is_none() {
            let mut expected = rights(theirs);
            let newer = NEWER_RIGHTS.iter().filter(|(role, ..)| name.0 == "clusterroles" && name.2 == *role);
            for (_, verbs, resource) in newer {
                expected.extend(verbs.split(' ').map(|verb| format!("{verb} {resource} ")));
            }
            assert_eq!(rights(ours), expected, "{name:?}");
        }
    }
    assert!(ours.len() >= 130, "{} objects", ours.len());
}
