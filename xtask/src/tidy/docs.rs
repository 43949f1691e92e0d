//! Rules for documents: the targets of links, their anchors and paths in backticks must exist, the manual's table of contents must list
//! all pages, and the glossary's terms must be in the files that it names. Programs must name pages by their installed paths.

use std::collections::BTreeMap;
use std::path::Path;

use super::sources::{is_test, product_lines};
use super::{Fault, Source};
use crate::markdown::{self, DOCS, SUMMARY};
use crate::publish::pages::INSTALLED;

/// The most words that a task page should have.
const TASK_WORDS: usize = 1200;
/// The line of the table of contents after which pages may be longer.
const REFERENCE: &str = "\n# Reference\n";

/// Checks all Markdown files.
#[must_use]
pub fn check(root: &Path, files: &[Source]) -> Vec<Fault> {
    let documents = || files.iter().filter(|file| file.path.ends_with(".md"));
    let anchors: BTreeMap<_, _> =
        documents().map(|file| (&file.path, markdown::anchors(&file.text))).collect();
    let mut faults = unlisted_pages(files);
    faults.extend(pages_of_messages(files));
    for file in documents() {
        let mut in_glossary = false;
        for (number, (line, is_code)) in markdown::lines(&file.text).enumerate() {
            if line.starts_with("## ") {
                in_glossary = line == "## Glossary";
            }
            let at = format!("{}:{}", file.path, number + 1);
            for link in markdown::links(line).iter().filter(|_| !is_code) {
                let (path, anchor) = markdown::resolve(&file.path, link);
                let has_anchor =
                    anchor.is_empty() || anchors.get(&path).is_none_or(|all| all.contains(anchor));
                if !root.join(&path).exists() || !has_anchor {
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

/// The pages that messages and help texts of the product name, and that packages do not have at that path.
fn pages_of_messages(files: &[Source]) -> Vec<Fault> {
    let is_installed = |word: &str| {
        let Some(link) = word.strip_prefix(INSTALLED) else { return false };
        let (path, anchor) = markdown::resolve(SUMMARY, link);
        let page = files.iter().find(|file| file.path == path && path.starts_with(DOCS));
        page.is_some_and(|page| anchor.is_empty() || markdown::anchors(&page.text).contains(anchor))
    };
    let is_product = |path: &str| {
        ["control-plane/", "node-agent/"].iter().any(|folder| path.starts_with(folder))
            && path.ends_with(".rs")
            && !is_test(path)
    };
    let mut faults = Vec::new();
    for file in files.iter().filter(|file| is_product(&file.path) && file.text.contains(".md")) {
        let has_help = file.text.contains("clap::");
        for ((number, code), line) in product_lines(&file.text).zip(file.text.lines()) {
            let is_shown = !code.trim().is_empty() || has_help && line.trim_start().starts_with("///");
            let words = line.split(|c: char| !c.is_alphanumeric() && !"/.:#-_".contains(c));
            for word in words.map(|word| word.trim_end_matches(['.', ':'])) {
                let is_page = (word.ends_with(".md") || word.contains(".md#")) && !word.contains("://");
                if is_shown && is_page && !is_installed(word) {
                    let what = format!("packages do not have {word}: name a page in {INSTALLED}");
                    faults.push(Fault { at: format!("{}:{number}", file.path), what });
                }
            }
        }
    }
    faults
}

/// The pages that the manual would lack.
fn unlisted_pages(files: &[Source]) -> Vec<Fault> {
    let Some(summary) = files.iter().find(|file| file.path == SUMMARY) else { return Vec::new() };
    let listed = markdown::pages(&summary.text);
    let pages = files.iter().map(|file| &file.path).filter(|path| path.starts_with(DOCS) && *path != SUMMARY);
    let fault = |path: &String| Fault { at: path.clone(), what: format!("is not listed in {SUMMARY}") };
    pages.filter(|path| !listed.contains(path)).map(fault).collect()
}

/// The task pages that have too many words. Those are the pages before the reference in the table of contents.
#[must_use]
pub fn long_pages(files: &[Source]) -> Vec<Fault> {
    let Some(summary) = files.iter().find(|file| file.path == SUMMARY) else { return Vec::new() };
    let tasks = markdown::pages(summary.text.split(REFERENCE).next().unwrap_or_default());
    let warning = |page: &Source| {
        let words = page.text.split_whitespace().filter(|word| word.contains(char::is_alphanumeric)).count();
        let what =
            format!("has {words} words, more than {TASK_WORDS}: move details to a page of the reference");
        (words > TASK_WORDS).then(|| Fault { at: page.path.clone(), what })
    };
    files.iter().filter(|file| tasks.contains(&file.path)).filter_map(warning).collect()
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
    fn links_to_missing_files_and_anchors_are_reported() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let text = "[a](xtask/src/lib.rs#L1) [b](https://example.org/x) [c](#here)\n[d](src/none.rs)\n# Here\n[e](README.md#there)";
        let faults = check(root.parent().unwrap(), &[source("README.md", text)]);
        assert_eq!(Vec::from_iter(faults.iter().map(|fault| &fault.at)), ["README.md:2", "README.md:4"]);
    }

    #[test]
    fn pages_that_the_manual_lacks_are_reported() {
        let files = [(SUMMARY, "- [A](a.md)"), ("docs/a.md", ""), ("docs/b.md", ""), ("README.md", "")];
        let faults = unlisted_pages(&files.map(|(path, text)| source(path, text)));
        assert_eq!(Vec::from_iter(faults.iter().map(|fault| &fault.at)), ["docs/b.md"]);
    }

    #[test]
    fn only_long_pages_before_the_reference_get_a_warning() {
        let (full, long) = ("| word ".repeat(TASK_WORDS), "word ".repeat(TASK_WORDS + 1));
        let summary = "- [A](a.md)\n- [B](b.md)\n\n# Reference\n\n- [C](c.md)";
        let files = [(SUMMARY, summary), ("docs/a.md", &full), ("docs/b.md", &long), ("docs/c.md", &long)];
        let warnings = long_pages(&files.map(|(path, text)| source(path, text)));
        assert_eq!(Vec::from_iter(warnings.iter().map(|warning| &warning.at)), ["docs/b.md"]);
    }

    #[test]
    fn missing_paths_in_backticks_are_reported() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let text = "`xtask/src/lib.rs` and `xtask/src/nothing.rs`, `cargo xtask/…`\n";
        let faults = check(root, &[source("docs/page.md", text)]);
        assert_eq!(faults.len(), 1, "{faults:?}");
        assert!(faults[0].what.contains("nothing.rs"));
    }

    #[test]
    fn programs_may_name_only_pages_that_packages_have() {
        for (code, faults) in [
            (r#"bail!("see /usr/share/skep/manual/a.md.")"#, 0),
            (r#""/usr/share/skep/manual/a.md#here, https://a.test/b.md""#, 0),
            ("/// As docs/a.md says.", 0),
            ("use clap::Args;\n/// As docs/a.md says.", 1),
            (r#""use https://, as in `docs/a.md`""#, 1),
            (r#""/usr/share/skep/manual/b.md""#, 1),
            (r#""/usr/share/skep/manual/a.md#there""#, 1),
        ] {
            let files = [source("docs/a.md", "# Here"), source("node-agent/agent/src/a.rs", code)];
            assert_eq!(check(Path::new("."), &files).len(), faults, "{code}");
        }
    }
}
