//! Rules for documents: the targets of links and paths in backticks must exist, and the glossary's terms must be in the files that it
//! names.

use std::path::Path;

use super::{Fault, Source};

/// Checks all Markdown files.
#[must_use]
pub fn check(root: &Path, files: &[Source]) -> Vec<Fault> {
    let mut faults = Vec::new();
    for file in files.iter().filter(|file| file.path.ends_with(".md")) {
        let folder = Path::new(&file.path).parent().unwrap_or(Path::new(""));
        let mut in_glossary = false;
        for (number, line) in file.text.lines().enumerate() {
            if line.starts_with("## ") {
                in_glossary = line == "## Glossary";
            }
            let at = format!("{}:{}", file.path, number + 1);
            for link in links(line) {
                if !root.join(folder).join(&link).exists() {
                    faults.push(Fault {
                        at: at.clone(),
                        what: format!("links to {link}, which does not exist"),
                    });
                }
            }
            for term in missing_terms(root, line).filter(|_| in_glossary) {
                faults.push(Fault {
                    at: at.clone(),
                    what: format!("none of the files contains the term {term:?}"),
                });
            }
            for path in named_paths(line).filter(|path| !root.join(path).exists()) {
                faults.push(Fault { at: at.clone(), what: format!("names {path}, which does not exist") });
            }
        }
    }
    faults
}

/// Targets of links to files, without anchors.
fn links(line: &str) -> impl Iterator<Item = String> {
    line.split("](").skip(1).filter_map(|rest| {
        let target = rest.split(')').next()?.split('#').next()?.trim();
        (!target.is_empty() && !target.contains("://") && !target.starts_with("mailto:"))
            .then(|| target.to_owned())
    })
}

/// The terms of a glossary row that are in none of its files: `| term, other term | meaning | `file` |`.
fn missing_terms<'a>(root: &Path, row: &'a str) -> impl Iterator<Item = &'a str> {
    let files = named_paths(row).filter_map(|path| std::fs::read_to_string(root.join(path)).ok());
    // A term may be broken over two lines of a comment.
    let words = |text: &str| {
        let words = text.split_whitespace().filter(|word| !["//", "///", "//!"].contains(word));
        words.collect::<Vec<_>>().join(" ").to_lowercase()
    };
    let texts: Vec<String> = files.map(|text| words(&text)).collect();
    let terms = row.split('|').nth(1).unwrap_or_default().split([',', '(', ')']).map(str::trim);
    terms.filter(move |term| {
        let term = term.to_lowercase();
        !texts.is_empty() && !texts.iter().any(|text| text.contains(&term))
    })
}

/// Words in backticks that are paths from the repository's root.
pub(super) fn named_paths(line: &str) -> impl Iterator<Item = &str> {
    const ROOTS: [&str; 7] =
        ["control-plane/", "docs/", "ebpf/", "install/", "node-agent/", "tests/", "xtask/"];
    line.split('`').skip(1).step_by(2).filter(|word| {
        ROOTS.iter().any(|root| word.starts_with(root)) && !word.contains([' ', '*', '…', '<', '{'])
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::source;

    #[test]
    fn terms_that_a_search_does_not_find_are_reported() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let row = "| glossary row, flux capacitor | meaning | `xtask/src/tidy/edges.rs` |";
        assert_eq!(missing_terms(root, row).collect::<Vec<_>>(), ["glossary row", "flux capacitor"]);
        let found = "| dependencies (rules) | meaning | `xtask/src/tidy/edges.rs` |";
        assert_eq!(missing_terms(root, found).count(), 0);
    }

    #[test]
    fn links_to_missing_files_are_reported() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let text = "[a](src/lib.rs#L1) [b](https://example.org/x) [c](#here)\n[d](src/none.rs)\n";
        let faults = check(root, &[source("README.md", text)]);
        assert_eq!(faults.len(), 1, "{faults:?}");
        assert_eq!(faults[0].at, "README.md:2");
    }

    #[test]
    fn missing_paths_in_backticks_are_reported() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let text = "`xtask/src/lib.rs` and `xtask/src/nothing.rs`, `cargo xtask/…`\n";
        let faults = check(root, &[source("docs/page.md", text)]);
        assert_eq!(faults.len(), 1, "{faults:?}");
        assert!(faults[0].what.contains("nothing.rs"));
    }
}
