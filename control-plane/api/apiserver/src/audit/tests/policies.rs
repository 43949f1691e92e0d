//! Which requests a policy records, and what is wrong with invalid ones.

use super::super::policy::{Extent, Level, Stage};
use super::super::read;
use super::{policy, site};
use skep_registry::request::{RequestInfo, UserInfo};

/// The example of Kubernetes' documentation.
const EXAMPLE: &str = r#"
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: ["RequestReceived"]
rules:
- level: RequestResponse
  resources: [{group: "", resources: ["pods"]}]
- level: Metadata
  resources: [{group: "", resources: ["pods/log", "pods/status"]}]
- level: None
  resources: [{group: "", resources: ["configmaps"], resourceNames: ["controller-leader"]}]
- level: None
  users: ["system:kube-proxy"]
  verbs: ["watch"]
  resources: [{group: "", resources: ["endpoints", "services"]}]
- level: None
  userGroups: ["system:authenticated"]
  nonResourceURLs: ["/api*", "/version"]
- level: Request
  resources: [{group: "", resources: ["configmaps"]}]
  namespaces: ["kube-system"]
- level: Metadata
  resources: [{group: "", resources: ["secrets", "configmaps"]}]
- level: Request
  resources: [{group: ""}, {group: "extensions"}]
- level: Metadata
  omitStages: ["RequestReceived"]
"#;

fn extent(policy: &str, user: &str, method: &str, path: &str) -> Extent {
    let (policy, mistakes) = read::policy(policy.as_bytes()).unwrap();
    assert_eq!(mistakes, [""; 0]);
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    policy.extent(Some(&UserInfo::new(user, &[])), &RequestInfo::parse(method, path, query))
}

#[test]
fn example_of_the_documentation_records_what_its_comments_say() {
    for (user, method, path, level) in [
        ("jane", "POST", "/api/v1/namespaces/d/pods", Level::RequestResponse),
        ("jane", "GET", "/api/v1/namespaces/d/pods/p/log", Level::Metadata),
        ("jane", "PUT", "/api/v1/namespaces/d/pods/p/status", Level::Metadata),
        ("jane", "POST", "/api/v1/namespaces/d/pods/p/exec", Level::Request),
        ("jane", "GET", "/api/v1/namespaces/d/configmaps/controller-leader", Level::None),
        ("system:kube-proxy", "GET", "/api/v1/services?watch=1", Level::None),
        ("system:kube-proxy", "GET", "/api/v1/services", Level::Request),
        ("jane", "GET", "/api/v1/services?watch=1", Level::Request),
        ("jane", "GET", "/apis/apps", Level::None),
        ("jane", "GET", "/version", Level::None),
        ("jane", "GET", "/version/x", Level::Metadata),
        ("jane", "PUT", "/api/v1/namespaces/kube-system/configmaps/c", Level::Request),
        ("jane", "PUT", "/api/v1/namespaces/d/configmaps/c", Level::Metadata),
        ("jane", "GET", "/api/v1/secrets", Level::Metadata),
        ("jane", "GET", "/apis/apps/v1/deployments", Level::Metadata),
    ] {
        let extent = extent(EXAMPLE, user, method, path);
        assert_eq!(extent.level, level, "{user} {method} {path}");
        assert!(extent.omit_stages.contains(Stage::RequestReceived));
        assert!(!extent.omit_stages.contains(Stage::ResponseComplete));
    }
}

#[test]
fn wildcards_match_as_upstream() {
    let rule = |pattern: &str| {
        format!(
            "{{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{{level: Metadata, resources: [{{group: '*', resources: ['{pattern}']}}]}}]}}"
        )
    };
    let (pod, log) = ("/api/v1/namespaces/d/pods/p", "/api/v1/namespaces/d/pods/p/log");
    let scale = "/apis/apps/v1/namespaces/d/deployments/a/scale";
    for (pattern, matched) in [
        ("*", [true, true, true]),
        ("pods", [true, false, false]),
        ("pods/*", [true, true, false]),
        ("pods/log", [false, true, false]),
        ("*/scale", [false, false, true]),
        ("*/*", [false, false, false]),
    ] {
        let recorded =
            [pod, log, scale].map(|path| extent(&rule(pattern), "a", "GET", path).level != Level::None);
        assert_eq!(recorded, matched, "{pattern}");
    }
}

#[test]
fn a_rule_overrides_the_managed_fields_and_adds_its_stages() {
    let text = "{apiVersion: audit.k8s.io/v1, kind: Policy, omitManagedFields: true, omitStages: [Panic], rules: [
        {level: Request, users: [a], omitManagedFields: false, omitStages: [ResponseStarted]}, {level: Request}]}";
    let (first, second) = (extent(text, "a", "GET", "/x"), extent(text, "b", "GET", "/x"));
    assert_eq!((first.omit_managed_fields, second.omit_managed_fields), (false, true));
    let omitted = |extent: Extent| Stage::ALL.map(|stage| extent.omit_stages.contains(stage));
    assert_eq!(omitted(first), [false, true, false, true]);
    assert_eq!(omitted(second), [false, false, false, true]);
}

#[test]
fn mistakes_are_reported_with_their_place() {
    let with = |rule: &str| format!("apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n- {rule}\n");
    for (text, message) in [
        (with("{levl: None}"), "unknown field \"rules[0].levl\""),
        (with("{level: None, users: a}"), "rules[0].users: Invalid value: \"a\": must be a list"),
        (with("{level: None, verbs: [get, 1]}"), "rules[0].verbs[1]: Invalid value: 1: must be a string"),
        (with("{level: None, users: [null]}"), "rules[0].users[0]: Invalid value: null: must be a string"),
        (with("null"), "rules[0]: Invalid value: null: must be an object"),
        (with("{verbs: [get]}"), "rules[0].level: Required value"),
        (
            with("{level: All}"),
            "rules[0].level: Unsupported value: \"All\": supported values: \"None\", \"Metadata\", \"Request\", \"RequestResponse\"",
        ),
        (
            with("{level: None, omitStages: [Done]}"),
            "rules[0].omitStages[0]: Invalid value: \"Done\": allowed stages are",
        ),
        (
            with("{level: None, nonResourceURLs: [api]}"),
            "rules[0].nonResourceURLs[0]: Invalid value: \"api\"",
        ),
        (with("{level: None, nonResourceURLs: ['/a*/b']}"), "must be the final character"),
        (
            with("{level: None, nonResourceURLs: [/a], namespaces: [d]}"),
            "both regular resources and non-resource URLs",
        ),
        (
            with("{level: None, resources: [{group: apps/v1}]}"),
            "rules[0].resources[0].group: Invalid value: \"apps/v1\"",
        ),
        (with("{level: None, resources: [{resourceNames: [a]}]}"), "requires at least one resource"),
        (
            "{apiVersion: audit.k8s.io/v1beta1, kind: Policy, rules: [{level: None}]}".into(),
            "apiVersion: Unsupported value",
        ),
        ("{apiVersion: audit.k8s.io/v1, kind: Policy}".into(), "rules: Required value"),
        ("[]".into(), "the policy: Invalid value: []: must be an object"),
        ("{".into(), "error converting YAML to JSON"),
    ] {
        let error = read::policy(text.as_bytes()).unwrap_err();
        assert!(error.contains(message), "{text}: {error}");
    }
}

#[test]
fn unknown_and_repeated_fields_are_reported_and_ignored() {
    let text = "{apiVersion: audit.k8s.io/v1, kind: Policy, omitStage: [Panic], rules: [{level: None, level: Request, user: [a]}]}";
    let (policy, mistakes) = read::policy(text.as_bytes()).unwrap();
    let info = RequestInfo::parse("GET", "/x", "");
    assert_eq!(policy.extent(Some(&UserInfo::new("b", &[])), &info).level, Level::Request);
    for (mistake, wanted) in mistakes.iter().zip([
        "key \"level\" already set in map",
        "unknown field \"omitStage\"",
        "unknown field \"rules[0].user\"",
    ]) {
        assert!(mistake.contains(wanted), "{mistake}");
    }
    assert_eq!(mistakes.len(), 3);
}

#[tokio::test]
async fn changed_policy_is_used_and_an_invalid_one_is_not() {
    let site = site(&policy("None")).await;
    let path = site.dir.path().join("policy.yaml");
    site.server.get("/api/v1/pods").await;
    assert!(site.events().is_empty());
    std::fs::write(&path, policy("Metadata")).unwrap();
    site.audit.reload();
    std::fs::write(&path, "broken: [").unwrap();
    site.audit.reload();
    site.server.get("/api/v1/pods").await;
    assert_eq!(site.events().len(), 2);
}
