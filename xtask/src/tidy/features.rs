//! Checks that every library is compiled once: that cargo chooses the same features for it whether `xtask` is built alone, the
//! programs for `cargo xtask up`, the tests of one crate, or the whole workspace with its tests.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use serde::Deserialize;

use super::Fault;
use crate::builder;
use crate::layout::Layout;
use crate::run::{cargo, text};

/// Where missing features are added.
const FILE: &str = "xtask/features/Cargo.toml";

/// Output of `cargo build --unit-graph`.
#[derive(Deserialize)]
struct Graph {
    units: Vec<Unit>,
}

/// One call of the compiler.
#[derive(Deserialize)]
struct Unit {
    pkg_id: String,
    target: Target,
    mode: String,
    profile: Profile,
    features: Vec<String>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

#[derive(Deserialize)]
struct Profile {
    opt_level: String,
}

/// For each call of the compiler, the sets of features it is made with.
type Builds = BTreeMap<(String, String, String, String), BTreeSet<Vec<String>>>;

/// Compares the features of all libraries.
///
/// # Errors
/// When cargo fails.
pub fn check(layout: &Layout) -> Result<Vec<Fault>> {
    let whole = builds(layout, &["--workspace", "--all-targets"])?;
    let mut faults = compare(&builds(layout, &["--package", "xtask"])?, &whole);
    faults.extend(compare(&builds(layout, &["--package", "xtask-base"])?, &whole));
    faults.extend(compare(&builds(layout, &["--package", "xtask-tools"])?, &whole));
    // What `cargo xtask check` selects with each crate.
    faults.extend(compare(&builds_of("test", layout, &["--package", "skep-features", "--lib"])?, &whole));
    let programs = builds(layout, &builder::dev_selection())?;
    faults.extend(compare(&programs, &whole));
    for ((library, ..), _) in programs.iter().filter(|(_, sets)| sets.len() > 1) {
        let what = format!(
            "{library} would be compiled twice: give it the same features in both lists of dependencies"
        );
        faults.push(Fault { at: FILE.to_owned(), what });
    }
    faults.sort();
    faults.dedup();
    Ok(faults)
}

fn builds(layout: &Layout, selection: &[&str]) -> Result<Builds> {
    builds_of("build", layout, selection)
}

fn builds_of(command: &str, layout: &Layout, selection: &[&str]) -> Result<Builds> {
    let mut build = cargo();
    build.current_dir(&layout.root).args([command, "--locked", "-Z", "unstable-options", "--unit-graph"]);
    // Allows `-Z` with a stable cargo.
    let graph = text(build.args(selection).env("RUSTC_BOOTSTRAP", "1"))?;
    let graph: Graph = serde_json::from_str(&graph).context("cargo's unit graph has an unknown shape")?;
    let mut builds = Builds::new();
    for unit in graph.units.into_iter().filter(|unit| unit.pkg_id.starts_with("registry+")) {
        let library = unit.pkg_id.rsplit('#').next().unwrap_or_default().to_owned();
        let key = (library, unit.target.name, unit.mode, unit.profile.opt_level);
        builds.entry(key).or_default().insert(unit.features);
    }
    Ok(builds)
}

fn compare(part: &Builds, whole: &Builds) -> Vec<Fault> {
    let mut faults = Vec::new();
    for (key, sets) in part {
        let known = whole.get(key);
        for set in sets.iter().filter(|set| known.is_none_or(|known| !known.contains(*set))) {
            let all: BTreeSet<&String> = known.into_iter().flatten().flatten().collect();
            let missing: Vec<&str> =
                all.into_iter().filter(|feature| !set.contains(feature)).map(String::as_str).collect();
            faults.push(Fault {
                at: FILE.to_owned(),
                what: format!(
                    "{} would be compiled twice: add a dependency on it with the features {}",
                    key.0,
                    missing.join(", ")
                ),
            });
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(features: &[&str]) -> Builds {
        let key = ("tokio@1.0.0".to_owned(), "tokio".to_owned(), "build".to_owned(), "1".to_owned());
        Builds::from([(key, BTreeSet::from([features.iter().map(|&f| f.to_owned()).collect()]))])
    }

    #[test]
    fn a_library_with_two_sets_of_features_is_named() {
        assert_eq!(compare(&with(&["fs", "rt"]), &with(&["fs", "rt"])), []);
        let faults = compare(&with(&["rt"]), &with(&["fs", "rt"]));
        assert!(
            faults.len() == 1
                && faults[0].what.contains("tokio@1.0.0")
                && faults[0].what.ends_with("features fs")
        );
    }
}
