//! Rules for dependencies between crates.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::Fault;
use crate::layout::Layout;
use crate::workspace::{Dependency, Package, Workspace};

/// The bottom layer.
const COMMON: &str = "control-plane/common/";
/// What Ingresses and routes mean. This and the bottom layer are all that code outside `control-plane/` may import from there.
const ROUTES: &str = "control-plane/gateway/routes/";

/// For the crates below a folder, the folders of this workspace that they may depend on outside of tests. The first row that matches
/// applies. Cargo itself refuses cycles.
const LAYERS: &[(&str, &[&str])] = &[
    (COMMON, &[COMMON]),
    // They are clients of the API server.
    ("control-plane/gateway/controller/", &[COMMON, "control-plane/controllers/", "control-plane/gateway/"]),
    ("control-plane/gateway/", &[COMMON]),
    ("control-plane/controllers/", &[COMMON]),
    ("control-plane/scheduler/", &[COMMON, "control-plane/api/schema/"]),
    ("control-plane/store/transport/", &[COMMON, "control-plane/store/"]),
    // It is independent of Kubernetes.
    ("control-plane/store/", &["control-plane/common/base/"]),
    ("control-plane/", &["control-plane/"]),
    ("ebpf/", &["ebpf/"]),
    ("node-agent/", &[COMMON, ROUTES, "ebpf/", "node-agent/"]),
    // They are not shipped.
    ("tests/", &[""]),
    ("xtask/", &[""]),
];

/// The one exception: static pods get the defaults and the validation of the API server.
const EXCEPTION: (&str, &str) = ("skep-agent", "skep-kinds");

/// What pure crates must not use.
const RUNTIMES: &[&str] = &["tokio", "hyper", "k8s-openapi", "openraft", "sled"];

/// Direct dependencies that crates must not have, with the reason.
const FOREIGN: &[(&[&str], &[&str], &str)] = &[
    (&["skep-object", "skep-api", "skep-kinds", "skep-cel"], RUNTIMES, "it does no I/O"),
    (&["skep-store"], &["hyper", "k8s-openapi", "axum"], "the store is independent of Kubernetes"),
    (&["skep-abi"], &["tokio", "serde", "aya"], "the eBPF programs use it, without an allocator"),
    (
        &["skep-cni"],
        &["tokio", "hyper", "aya", "k8s-openapi", "tonic"],
        "containerd starts it for each pod, so it must be small",
    ),
    (&["skep-shim"], &["hyper", "aya", "k8s-openapi", "tonic"], "each pod has one, so it must be small"),
    (&["skep-scheduler", "skep-controllers"], &["openraft", "sled"], "only the API server uses the store"),
    (
        &["skep-dataplane"],
        &["skep-client", "hyper", "tonic"],
        "it is independent of the API server and containerd",
    ),
];

/// A crate of the workspace.
#[derive(Debug, PartialEq, Eq)]
pub struct Member {
    /// Its folder relative to the repository, with a slash at the end.
    folder: String,
    /// Its dependencies, without those of tests.
    dependencies: BTreeSet<String>,
}

/// The crates of the workspace by name.
pub type Members = BTreeMap<String, Member>;

/// Reads the crates of the workspace.
///
/// # Errors
/// When `cargo metadata` fails.
pub fn workspace(layout: &Layout) -> Result<Members> {
    Workspace::read(layout).map(|workspace| members(&workspace))
}

fn members(workspace: &Workspace) -> Members {
    // Dependencies of build scripts count only if they are crates of this workspace.
    let counts = |one: &&Dependency| match one.kind.as_deref() {
        None => true,
        Some("build") => one.name.starts_with("skep-"),
        Some(_) => false,
    };
    let member = |package: &Package| {
        let dependencies = package.dependencies.iter().filter(counts).map(|one| one.name.clone()).collect();
        (package.name.clone(), Member { folder: workspace.folder(package), dependencies })
    };
    workspace.packages.iter().map(member).collect()
}

/// Finds forbidden dependencies.
#[must_use]
pub fn check(members: &Members) -> Vec<Fault> {
    let mut faults = Vec::new();
    for (name, Member { folder, dependencies }) in members {
        let fault = |what: String| Fault { at: name.clone(), what };
        let Some((_, allowed)) = LAYERS.iter().find(|(below, _)| folder.starts_with(below)) else {
            faults.push(fault(format!("{folder} is in no layer (xtask/src/tidy/edges.rs)")));
            continue;
        };
        for (dependency, other) in dependencies.iter().filter_map(|name| members.get_key_value(name)) {
            let is_allowed = allowed.iter().any(|below| other.folder.starts_with(below));
            if !is_allowed && (name.as_str(), dependency.as_str()) != EXCEPTION {
                faults
                    .push(fault(format!("must not depend on {dependency}, only on {}", allowed.join(", "))));
            }
        }
        for (_, foreign, why) in FOREIGN.iter().filter(|(of, ..)| of.contains(&name.as_str())) {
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

    fn members(list: &[(&str, &str, &[&str])]) -> Members {
        let member = |(name, folder, to): &(&str, &str, &[&str])| {
            let dependencies = to.iter().map(|&one| one.to_owned()).collect();
            ((*name).to_owned(), Member { folder: (*folder).to_owned(), dependencies })
        };
        list.iter().map(member).collect()
    }

    #[test]
    fn forbidden_dependencies_are_reported() {
        let faults = check(&members(&[
            ("skep-api", "control-plane/api/schema/", &["serde", "tokio"]),
            ("skep-client", "control-plane/common/client/", &["skep-api", "tokio"]),
            ("skep-novel", "node-agent/novel/", &["skep-api", "skep-client"]),
            ("skep-scheduler", "control-plane/scheduler/", &["skep-api", "skep-store"]),
            ("skep-store", "control-plane/store/", &[]),
        ]));
        let found: Vec<String> = faults.iter().map(|fault| format!("{} {}", fault.at, fault.what)).collect();
        let expected = [
            "skep-api must not depend on tokio",
            "skep-client must not depend on skep-api",
            "skep-novel must not depend on skep-api",
            "skep-scheduler must not depend on skep-store",
        ];
        assert_eq!(found.len(), expected.len(), "{found:?}");
        assert!(found.iter().zip(expected).all(|(found, start)| found.starts_with(start)), "{found:?}");
    }

    #[test]
    fn crate_outside_of_the_layers_is_reported() {
        assert_eq!(check(&members(&[("skep-novel", "novel/", &[])])).len(), 1);
    }

    #[test]
    fn dependencies_of_tests_and_build_scripts_are_ignored() {
        let metadata = json!({"workspace_root": "/r", "packages": [{"name": "a", "manifest_path": "/r/x/a/Cargo.toml", "targets": [], "dependencies": [
            {"name": "b", "kind": "dev"}, {"name": "c", "kind": null},
            {"name": "d", "kind": "build"}, {"name": "skep-d", "kind": "build"}]}]});
        let workspace = serde_json::from_value(metadata).unwrap();
        assert_eq!(super::members(&workspace), members(&[("a", "x/a/", &["c", "skep-d"])]));
    }
}
