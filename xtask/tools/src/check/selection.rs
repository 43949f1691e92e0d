//! Which crates `cargo xtask check` builds and tests. Pure: the workspace and the changed files decide.

use std::collections::BTreeSet;

use anyhow::{Result, bail};

use crate::workspace::{Package, Workspace};

/// Is selected with all crates, so that they get the features of the whole workspace.
const FEATURES: &str = "skep-features";
/// Folders outside of a crate, and the crate whose tests use them.
const TESTED_BY: &[(&str, &str)] = &[("ebpf/programs/", "skep-dataplane")];

/// Names of crates.
pub(super) type Crates<'a> = BTreeSet<&'a str>;

/// The crate with this name, which may lack `skep-`, or with this file or folder.
pub(super) fn named<'a>(workspace: &'a Workspace, word: &str) -> Result<&'a str> {
    let names = || workspace.packages.iter().map(|package| package.name.as_str());
    let with_name =
        names().find(|name| *name == word).or(names().find(|name| name.strip_prefix("skep-") == Some(word)));
    let path = format!("{}/", word.trim_start_matches("./").trim_end_matches('/'));
    if let Some(name) = with_name.or_else(|| owner(workspace, &path)) {
        return Ok(name);
    }
    let is_similar = |name: &&str| {
        name.contains(word) || name.strip_prefix("skep-").is_some_and(|short| word.contains(short))
    };
    match Vec::from_iter(names().filter(is_similar)).join(", ").as_str() {
        "" => bail!("there is no crate {word}: give a name from ARCHITECTURE.md, or the path of a file"),
        similar => bail!("there is no crate {word}; similar names: {similar}"),
    }
}

/// The crate that tests a file.
pub(super) fn owner<'a>(workspace: &'a Workspace, file: &str) -> Option<&'a str> {
    let own = workspace.packages.iter().map(|package| (workspace.folder(package), package.name.as_str()));
    let all = own.chain(TESTED_BY.iter().map(|(folder, name)| ((*folder).to_owned(), *name)));
    all.filter(|(folder, _)| file.starts_with(folder))
        .max_by_key(|(folder, _)| folder.len())
        .map(|found| found.1)
}

/// These crates, and all whose programs or tests contain one of them.
pub(super) fn with_dependents<'a>(workspace: &'a Workspace, mut crates: Crates<'a>) -> Crates<'a> {
    let users = |crates: &Crates<'_>, in_tests: bool| {
        let uses = |package: &&Package| {
            let mut used = package.dependencies.iter().filter(|used| crates.contains(used.name.as_str()));
            package.name != FEATURES && used.any(|used| in_tests || used.kind.as_deref() != Some("dev"))
        };
        Crates::from_iter(workspace.packages.iter().filter(uses).map(|package| package.name.as_str()))
    };
    loop {
        let more = users(&crates, false);
        if more.is_subset(&crates) {
            return &users(&crates, true) | &crates;
        }
        crates.extend(more);
    }
}

/// Cargo's arguments that select these crates.
pub(super) fn packages(crates: &Crates<'_>) -> Vec<String> {
    crates.iter().chain([&FEATURES]).map(|name| format!("--package={name}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Layout;

    fn workspace() -> Workspace {
        Workspace::read(&Layout::find()).unwrap()
    }

    #[test]
    fn a_file_belongs_to_the_innermost_crate() {
        let workspace = workspace();
        for (file, name) in [
            ("node-agent/agent/src/main.rs", Some("skep-agent")),
            ("node-agent/pods/src/lib.rs", Some("skep-pods")),
            ("node-agent/pods/archives-notes.txt", Some("skep-pods")),
            ("ebpf/programs/src/maps.rs", Some("skep-dataplane")),
            ("docs/tutorial.md", None),
            ("Cargo.toml", None),
        ] {
            assert_eq!(owner(&workspace, file), name, "{file}");
        }
    }

    #[test]
    fn a_crate_is_found_by_its_name_or_a_path() {
        let workspace = workspace();
        for word in
            ["skep-pods", "pods", "node-agent/pods", "./node-agent/pods/", "node-agent/pods/src/lib.rs"]
        {
            assert_eq!(named(&workspace, word).unwrap(), "skep-pods", "{word}");
        }
        assert_eq!(named(&workspace, "skep").unwrap(), "skep");
        assert!(named(&workspace, "pod").unwrap_err().to_string().contains("skep-pods"));
    }

    #[test]
    fn dependents_include_users_in_tests_but_not_their_users() {
        let workspace = workspace();
        let of = |name| with_dependents(&workspace, Crates::from([name]));
        assert!(of("skep-store").is_superset(&Crates::from(["skep-store", "skep-registry", "skep-server"])));
        assert!(!of("skep-store").contains("skep-object") && !of("skep-base").contains(FEATURES));
        assert!(
            of("skep-memory-api").contains("skep-client") && !of("skep-memory-api").contains("skep-views")
        );
    }
}
