//! Rules for dependencies between crates.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use serde_json::Value;

use super::Fault;
use crate::layout::Layout;
use crate::run::{cargo, text};

/// For each crate, the crates of this workspace that it may depend on outside of tests.
const ALLOWED: &[(&str, &[&str])] = &[
    ("skep-abi", &[]),
    ("skep-allocations", &[]),
    ("skep-tls", &[]),
    ("skep-api", &["skep-tls"]),
    ("skep-store", &[]),
    ("skep-cel", &["skep-api"]),
    ("skep-client", &["skep-api", "skep-metrics", "skep-tls"]),
    ("skep-metrics", &[]),
    ("skep-streams", &[]),
    ("skep-peers", &["skep-store"]),
    (
        "skep-apiserver",
        &["skep-api", "skep-client", "skep-metrics", "skep-peers", "skep-store", "skep-streams", "skep-tls"],
    ),
    ("skep-scheduler", &["skep-api", "skep-client", "skep-metrics"]),
    ("skep-controllers", &["skep-api", "skep-client"]),
    (
        "skep-server",
        &[
            "skep-api",
            "skep-apiserver",
            "skep-cel",
            "skep-client",
            "skep-controllers",
            "skep-peers",
            "skep-scheduler",
            "skep-store",
        ],
    ),
    ("skep-pods", &["skep-api", "skep-client", "skep-metrics", "skep-streams", "skep-tls"]),
    ("skep-dataplane", &["skep-abi"]),
    ("skep-observe", &["skep-abi", "skep-dataplane", "skep-metrics"]),
    ("skep-policy", &["skep-abi", "skep-api", "skep-dataplane"]),
    ("skep-import", &[]),
    ("skep-local-peer", &[]),
    (
        "skep-agent",
        &[
            "skep-abi",
            "skep-api",
            "skep-client",
            "skep-dataplane",
            "skep-import",
            "skep-local-peer",
            "skep-metrics",
            "skep-observe",
            "skep-pods",
            "skep-policy",
        ],
    ),
    ("skep-kubectl", &["skep-client", "skep-observe"]),
    ("skep-cni", &[]),
    ("skep-dns", &["skep-api", "skep-client", "skep-local-peer", "skep-metrics", "skep-observe"]),
    ("skep", &["skep-client", "skep-dataplane", "skep-streams", "skep-tls"]),
    ("skep-bench", &["skep-abi", "skep-client", "skep-dataplane", "skep-peers", "skep-store"]),
    ("skep-features", &[]),
    ("skep-images", &[]),
    ("skep-rpm", &[]),
    ("skep-guest", &["skep-dataplane"]),
    (
        "xtask",
        &[
            "skep",
            "skep-api",
            "skep-client",
            "skep-dataplane",
            "skep-features",
            "skep-images",
            "skep-import",
            "skep-observe",
            "skep-streams",
        ],
    ),
    ("skep-fuzz", &["skep-allocations", "skep-api", "skep-apiserver", "skep-cel", "skep-dns"]),
    ("skep-operator", &[]),
    ("skep-reference", &[]),
    ("skep-tests", &["skep-api", "skep-client", "skep-dataplane", "skep-images", "skep-pods", "xtask"]),
];

/// Direct dependencies that a crate must not have, with the reason.
const FOREIGN: &[(&str, &[&str], &str)] = &[
    ("skep-api", &["tokio", "hyper", "k8s-openapi", "openraft", "sled"], "the object model does no I/O"),
    ("skep-cel", &["tokio", "hyper", "k8s-openapi"], "evaluating expressions does no I/O"),
    ("skep-store", &["hyper", "k8s-openapi", "axum"], "the store is independent of Kubernetes"),
    ("skep-abi", &["tokio", "serde", "aya"], "the eBPF programs use it, without an allocator"),
    (
        "skep-cni",
        &["tokio", "hyper", "aya", "k8s-openapi", "tonic"],
        "containerd starts it for each pod, so it must be small",
    ),
    ("skep-scheduler", &["skep-store", "openraft", "sled"], "only the API server uses the store"),
    ("skep-controllers", &["skep-store", "openraft", "sled"], "only the API server uses the store"),
    (
        "skep-dataplane",
        &["skep-client", "hyper", "tonic"],
        "it is independent of the API server and containerd",
    ),
];

/// The dependencies of each crate.
pub type Edges = BTreeMap<String, BTreeSet<String>>;

/// The workspace's crates with their dependencies, without those of tests.
///
/// # Errors
/// When `cargo metadata` fails.
pub fn workspace(layout: &Layout) -> Result<Edges> {
    let mut metadata = cargo();
    metadata.current_dir(&layout.root).args(["metadata", "--no-deps", "--format-version", "1"]);
    parse(&serde_json::from_str(&text(&mut metadata)?)?).context("cargo metadata has an unknown shape")
}

fn parse(metadata: &Value) -> Option<Edges> {
    let mut edges = Edges::new();
    for package in metadata["packages"].as_array()? {
        // Dependencies of build scripts count only if they are crates of this workspace.
        let counts = |one: &&Value| match one["kind"].as_str() {
            None => true,
            Some("build") => one["name"].as_str().is_some_and(|name| name.starts_with("skep-")),
            Some(_) => false,
        };
        let dependencies = package["dependencies"].as_array()?.iter().filter(counts);
        let names = dependencies.filter_map(|one| one["name"].as_str().map(str::to_owned)).collect();
        edges.insert(package["name"].as_str()?.to_owned(), names);
    }
    Some(edges)
}

/// Finds forbidden dependencies.
#[must_use]
pub fn check(edges: &Edges) -> Vec<Fault> {
    let mut faults = Vec::new();
    for (name, dependencies) in edges {
        let fault = |what: String| Fault { at: name.clone(), what };
        let Some((_, allowed)) = ALLOWED.iter().find(|(of, _)| of == name) else {
            faults.push(fault(
                "add this crate to the table of allowed dependencies (xtask/src/tidy/edges.rs)".to_owned(),
            ));
            continue;
        };
        for dependency in dependencies.iter().filter(|one| edges.contains_key(*one)) {
            if !allowed.contains(&dependency.as_str()) {
                faults.push(fault(format!("must not depend on {dependency}")));
            }
        }
        for (_, foreign, why) in FOREIGN.iter().filter(|(of, ..)| of == name) {
            for library in foreign.iter().filter(|library| dependencies.contains(**library)) {
                faults.push(fault(format!("must not depend on {library}: {why}")));
            }
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn edges(list: &[(&str, &[&str])]) -> Edges {
        list.iter()
            .map(|(name, to)| ((*name).to_owned(), to.iter().map(|&one| one.to_owned()).collect()))
            .collect()
    }

    #[test]
    fn forbidden_dependencies_are_reported() {
        let faults = check(&edges(&[
            ("skep-api", &["serde", "tokio"]),
            ("skep-scheduler", &["skep-store"]),
            ("skep-store", &[]),
        ]));
        let messages: Vec<&str> = faults.iter().map(|fault| fault.what.as_str()).collect();
        assert_eq!(faults.len(), 3, "{messages:?}");
        assert!(messages[0].contains("tokio") && messages[1].contains("skep-store"), "{messages:?}");
    }

    #[test]
    fn crate_without_a_row_is_reported() {
        assert_eq!(check(&edges(&[("skep-novel", &[])])).len(), 1);
        assert_eq!(check(&edges(&[("skep-client", &["skep-api", "tokio"]), ("skep-api", &[])])), []);
    }

    #[test]
    fn dependencies_of_tests_and_build_scripts_are_ignored() {
        let metadata = json!({"packages": [{"name": "a", "dependencies": [
            {"name": "b", "kind": "dev"}, {"name": "c", "kind": null},
            {"name": "d", "kind": "build"}, {"name": "skep-d", "kind": "build"}]}]});
        assert_eq!(parse(&metadata), Some(edges(&[("a", &["c", "skep-d"])])));
    }
}
