use super::probe::FORMATS;
use super::*;
use serde_json::json;
use std::collections::BTreeSet;
use xtask::layout::Layout;

fn recorded() -> Recording {
    Recording::parse(&fixture("kube-apiserver.tsv").unwrap()).unwrap()
}

#[test]
fn recorded_requests_have_the_outcomes_of_a_kube_apiserver() {
    let dir = tempfile::tempdir().unwrap();
    let skep = Skep::start(&Layout::find().bin().join("skep-server"), dir.path()).unwrap();
    let found = recorded().compare(&mut Server::prepare(&skep.kubeconfig).unwrap()).unwrap();
    let lines: Vec<&str> = found.iter().map(|difference| difference.text.as_str()).collect();
    assert!(lines.is_empty(), "{} outcomes differ:\n{}", lines.len(), lines.join("\n"));
}

#[test]
fn recording_has_all_formats_and_several_users() {
    let rows = recorded().rows;
    for (format, _) in FORMATS {
        assert!(rows.iter().filter(|(probe, _)| probe.format == *format).count() >= 50, "{format}");
    }
    assert!(rows.iter().map(|(probe, _)| &probe.user).collect::<BTreeSet<_>>().len() >= 2);
}

#[test]
fn every_kind_that_can_be_created_has_a_sample() {
    let kinds: BTreeSet<_> =
        samples::samples().unwrap().into_iter().map(|sample| sample.example.gvk).collect();
    let table = skep_kinds::table();
    // kube-apiserver has no answers for this project's own kinds.
    let upstream = table.rows().filter(|row| row.gvk.group != "network.skep.dev");
    let missing = upstream.filter(|row| row.verbs.contains(&"create") && !kinds.contains(&row.gvk));
    assert_eq!(missing.map(|row| &*row.gvk.kind).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn outcomes_differ_by_verdict_by_effect_and_by_cause() {
    let known = Known::of("v1.36.2").unwrap();
    let old = json!({"metadata": {"uid": "a"}, "spec": {"a": 1}});
    let accepted =
        |spec: Value| Outcome::of(200, &json!({"metadata": {"uid": "b"}, "spec": spec}), Some(&old), &known);
    let refused = |fields: &[&str]| {
        let causes: Vec<Value> = fields.iter().map(|field| json!({"field": field})).collect();
        Outcome::of(422, &json!({"details": {"causes": causes}}), Some(&old), &known)
    };
    assert_eq!(accepted(json!({"a": 1})).to_json(), json!([200]));
    assert_eq!(accepted(json!({"b": false})).to_json(), json!([200, "-/spec/a", "/spec/b=false"]));
    assert!(accepted(json!({"a": 1})).difference(&accepted(json!({"a": 1, "b": {}}))).is_some());
    assert!(refused(&["a"]).difference(&refused(&["b"])).is_some());
    assert_eq!(refused(&["a", "b"]).difference(&refused(&["b"])), None);
    let wrongly_accepted = refused(&["spec"]).difference(&accepted(json!({"a": 1}))).unwrap();
    assert!(!known.explains(&wrongly_accepted) && !known.skips("PodSpec.hostUsers"));
}

#[test]
fn changes_between_versions_only_excuse_older_servers() {
    let skips = |version: &str| Known::of(version).unwrap().skips("PodSpec.hostnameOverride");
    assert!(skips("v1.34.3") && !skips("v1.36.2"));
}
