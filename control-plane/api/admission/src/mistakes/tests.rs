use super::mistaken_keys;
use super::table::{Map, ROWS};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;

/// The names below `skep.dev` that are no keys: controllers, types, API versions, resources, a prefix, and an annotation of sandboxes.
const OTHER_NAMES: &str = "skep.dev/address-pool skep.dev/agent skep.dev/gateway skep.dev/local skep.dev/metrics-token \
    skep.dev/no-pause skep.dev/separate-gateway network.skep.dev/v1 network.skep.dev/wireguard";

/// Adds the names below `skep.dev` in the files of a folder that have an extension, without those of tests and of the table.
fn names_in(path: &Path, extension: &str, names: &mut BTreeSet<String>) {
    let stem = path.file_stem().unwrap().to_str().unwrap();
    if ["tests", "target", "mistakes"].contains(&stem) {
        return;
    }
    if path.is_dir() {
        return path.read_dir().unwrap().for_each(|entry| names_in(&entry.unwrap().path(), extension, names));
    }
    if path.extension().is_some_and(|one| one == extension) {
        let text = std::fs::read_to_string(path).unwrap();
        let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let is_part = |c: char| c.is_ascii_alphanumeric() || "-./".contains(c);
        for (before, after) in text.split(|c| !is_part(c)).filter_map(|word| word.split_once("skep.dev/")) {
            let name = after.split(['/', '.']).next().unwrap().trim_end_matches('-');
            let domain = before.rsplit('/').next().unwrap();
            names.extend((!name.is_empty()).then(|| format!("{domain}skep.dev/{name}")));
        }
    }
}

#[test]
fn the_table_has_the_keys_of_the_source_and_the_manual_and_no_others() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let of = |folders: &[&str], extension| {
        let mut names = BTreeSet::new();
        folders.iter().for_each(|folder| names_in(&root.join(folder), extension, &mut names));
        names.retain(|name| OTHER_NAMES.split(' ').all(|other| other != name));
        names
    };
    let table: BTreeSet<String> = ROWS.iter().map(|row| row.key.to_owned()).collect();
    let source = of(&["control-plane", "node-agent"], "rs");
    assert_eq!(Vec::from_iter(source.symmetric_difference(&table)), [""; 0], "change mistakes/table.rs");
    let manual = &of(&["docs"], "md") | &of(&["charts"], "yaml");
    assert_eq!(Vec::from_iter(manual.difference(&table)), [""; 0], "these are not in the table");
    let undocumented = ROWS.iter().filter(|row| !row.kinds.is_empty() && !manual.contains(row.key));
    assert_eq!(Vec::from_iter(undocumented.map(|row| row.key)), [""; 0], "these are not in the manual");
}

#[test]
fn each_key_with_a_character_missing_or_doubled_is_a_mistake_that_names_the_key() {
    for row in ROWS.iter().filter(|row| !row.kinds.is_empty()) {
        let (key, kind) = (row.key, row.kinds.split(' ').next().unwrap());
        for at in key.find('/').unwrap() + 1..key.len() {
            for wrong in [[&key[..at], &key[at + 1..]].concat(), [&key[..=at], &key[at..]].concat()] {
                let found =
                    mistaken_keys("", kind, &json!({"metadata": {row.map.names().0: {&wrong: "true"}}}));
                assert!(
                    found.len() == 1 && found[0].ends_with(&format!("the nearest is {key}")),
                    "{found:?}"
                );
            }
        }
    }
}

#[test]
fn values_kinds_and_templates_are_checked() {
    let metadata = |map: Map, key: &str, value: &str| json!({"metadata": {map.names().0: {key: value}}});
    let with = |key, value| metadata(Map::Annotation, key, value);
    let pod = || with("skep.dev/request-metrics", "true");
    let both = json!({"metadata": pod()["metadata"], "spec": {"template": pod()}});
    let job = |pod: Value| json!({"spec": {"jobTemplate": {"spec": {"template": pod}}}});
    for (kind, object, expected) in [
        ("Service", with("skep.dev/backend-selection", "consistent-hash"), ""),
        ("Service", with("skep.dev/backend-selection", "consistant-hash"), "must be consistent-hash"),
        ("Service", with("skep.dev/unreachable-nodes", "Keep"), "must be keep"),
        ("Service", with("notskep.dev/anything", "a"), ""),
        ("Ingress", with("skep.dev/rate-limit", "1/s"), "nearest is gateway.skep.dev/rate-limit"),
        ("HTTPRoute", with("gateway.skep.dev/rate-limit", "600/m burst=50"), ""),
        ("HTTPRoute", with("gateway.skep.dev/rate-limit", "10"), "must be like 10/s"),
        (
            "Gateway",
            with("gateway.skep.dev/rate-limit", "1/s"),
            "of the Ingress or IngressClass or HTTPRoute",
        ),
        ("NetworkPolicy", with("skep.dev/egress-domains", "a.example:443,\n *.example.org"), ""),
        ("NetworkPolicy", with("skep.dev/egress-domains", "https://a.example"), "must be a list"),
        ("NetworkPolicy", with("skep.dev/report-only", "yes"), "must be true or false"),
        ("Namespace", with("skep.dev/report-only", "true"), "move it to the labels"),
        ("Pod", with("skep.dev/endpoint-removal-timeout", "0"), ""),
        ("Pod", with("skep.dev/endpoint-removal-timeout", "5"), "must be a duration"),
        ("Pod", with("skep.dev/routes", "/a/{b} /c/*,/d"), ""),
        ("Namespace", metadata(Map::Label, "skep.dev/allow-any-source", "true"), ""),
        ("Namespace", with("skep.dev/allow-any-source", "true"), "move it to the labels"),
        ("Namespace", metadata(Map::Label, "skep.dev/request-metrics", "true"), "move it to the annotations"),
        ("Deployment", pod(), "Pod or pod template"),
        ("Deployment", both, ""),
        ("CronJob", job(pod()), ""),
        ("CronJob", job(with("skep.dev/route", "/a")), "nearest is skep.dev/routes"),
    ] {
        let found = mistaken_keys("", kind, &object);
        assert!(
            found.len() == usize::from(!expected.is_empty()) && found.concat().contains(expected),
            "{object} {found:?}"
        );
    }
    assert!(mistaken_keys("example.com", "Database", &pod()).is_empty());
}
