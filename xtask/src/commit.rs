//! The commit that results are recorded with.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::run::{command, text};

/// The record of the checks of a release.
pub(crate) const RELEASE_RECORD: &str = "tests/release.json";

/// Some files of the repository: those that match a path of `included`, and none of `excluded`.
#[derive(Clone, Copy)]
pub(crate) struct Files {
    included: &'static [&'static str],
    excluded: &'static [&'static str],
}

/// All files except the records that a release updates while it runs.
pub(crate) const ALL: Files =
    Files { included: &["."], excluded: &["tests/conformance/*.json", RELEASE_RECORD] };

/// The files that decide what packages, images and the chart contain, apart from the manual.
pub(crate) const PRODUCT: Files = Files {
    included: &[
        ".cargo",
        "Cargo.lock",
        "Cargo.toml",
        "LICENSE",
        "charts",
        "control-plane",
        "ebpf",
        "node-agent",
        "xtask/base",
        "xtask/images",
        "xtask/rpm",
        "xtask/src/cross.rs",
        "xtask/src/lock_file.rs",
        "xtask/src/markdown.rs",
        "xtask/src/package",
        "xtask/src/publish",
    ],
    excluded: SOURCES.excluded,
};

/// All files except tests and documents.
pub(crate) const SOURCES: Files =
    Files { included: &["."], excluded: &["*/tests/*", "*/tests.rs", "*.md", "ebpf/verifier.tsv"] };

/// Whether `path` is the file `named`, or is in that folder.
pub(crate) fn is_below(path: &str, named: &str) -> bool {
    named == "." || path.strip_prefix(named).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Whether a path matches a pattern with at most one `*`, or with one at each end.
fn matches(path: &str, pattern: &str) -> bool {
    let Some((begin, end)) = pattern.split_once('*') else { return is_below(path, pattern) };
    let Some(rest) = path.strip_prefix(begin) else { return false };
    end.strip_suffix('*').map_or_else(|| rest.ends_with(end), |middle| rest.contains(middle))
}

/// The path of each file of the last commit, with its mode and the ID of its object.
pub(crate) fn objects(root: &Path) -> Result<BTreeMap<String, String>> {
    let list = Files { included: &["."], excluded: &[] }.git(root, &["ls-tree", "-r", "-z", "HEAD"])?;
    let entries = list.split('\0').filter_map(|entry| entry.split_once('\t'));
    Ok(entries.map(|(id, path)| (path.to_owned(), id.to_owned())).collect())
}

impl Files {
    pub(crate) fn contains(self, path: &str) -> bool {
        self.included.iter().any(|named| is_below(path, named))
            && !self.excluded.iter().any(|pattern| matches(path, pattern))
    }

    fn git(self, root: &Path, arguments: &[&str]) -> Result<String> {
        let mut git = command("git");
        git.arg("-C").arg(root).args(arguments).arg("--").args(self.included);
        text(git.args(self.excluded.iter().map(|path| format!(":!{path}"))))
            .context("this needs a clone of the repository")
    }

    /// The last commit that changed one of these files.
    pub(crate) fn last(self, root: &Path) -> Result<String> {
        Ok(self.git(root, &["log", "-1", "--format=%H"])?.chars().take(12).collect())
    }

    /// As [`Self::last`], but fails if the checkout has changes, also in other files than these.
    pub(crate) fn clean(self, root: &Path) -> Result<String> {
        let changes = ALL.git(root, &["status", "--porcelain", "--untracked-files=normal"])?;
        ensure!(
            changes.is_empty(),
            "the checkout has changes: commit or remove them\n{}",
            changes.trim_end()
        );
        self.last(root)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::ffi::OsStr;
    use std::fs;

    use super::*;
    use crate::layout::Layout;

    #[test]
    fn each_folder_is_known_to_be_part_of_the_product_or_not() {
        let root = Layout::find().root;
        for path in PRODUCT.included {
            assert!(root.join(path).exists(), "{path}");
        }
        let others = [".ci", ".github", "docs", "tests", "xtask"];
        for file in crate::repository::files(&root).unwrap() {
            let path = file.strip_prefix(&root).unwrap().to_string_lossy();
            let Some((folder, _)) = path.split_once('/') else { continue };
            assert!(PRODUCT.included.contains(&folder) || others.contains(&folder), "{folder}");
        }
    }

    #[test]
    fn the_modules_that_make_packages_are_part_of_the_product() {
        let root = Layout::find().root;
        let is_product = |file: &Path| PRODUCT.included.iter().any(|path| file.starts_with(root.join(path)));
        let (modules, files) = (root.join("xtask/src"), crate::repository::files(&root).unwrap());
        let (inside, outside): (Vec<_>, Vec<_>) =
            files.iter().filter(|file| file.starts_with(&modules)).partition(|file| is_product(file));
        let names = BTreeSet::from_iter(
            outside
                .iter()
                .filter_map(|file| Path::new(file.strip_prefix(&modules).ok()?.iter().next()?).file_stem()),
        );
        assert!(inside.len() > 3 && names.len() > 3);
        for file in inside {
            let text = fs::read_to_string(file).unwrap();
            for name in crate::tidy::cycles::names_after(&text, "crate::") {
                assert!(!names.contains(OsStr::new(&name)), "{} uses {name}", file.display());
            }
        }
    }
}
