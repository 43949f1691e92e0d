//! `cargo xtask manual`: the documents as an mdBook.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use crate::layout::Layout;
use crate::markdown::DOCS;
use crate::publish::Addresses;
use crate::publish::pages::{self, paths};
use crate::repository::read_tree;
use crate::run::{captured, command};
use crate::{conda, markdown, tidy};

/// Builds the manual, and returns its folder.
///
/// # Errors
/// When a link or an anchor is broken, and when mdBook cannot be installed, fails or warns.
pub fn build(layout: &Layout) -> Result<PathBuf> {
    let addresses = Addresses::read(&layout.root)?;
    let faults = tidy::docs::check(&layout.root, &read_tree(&layout.root)?);
    let faults: Vec<String> = faults.iter().map(|fault| format!("{}: {}", fault.at, fault.what)).collect();
    ensure!(faults.is_empty(), "correct the documents:\n{}", faults.join("\n"));
    let (staged, book) = (layout.target.join("manual-source"), layout.target.join("manual"));
    let _ = fs::remove_dir_all(&staged);
    pages::write(&layout.root, &staged.join(DOCS), &addresses)?;
    fs::copy(layout.root.join("book.toml"), staged.join("book.toml"))?;
    let mut mdbook =
        command(conda::install(&layout.tools(), "mdbook", &["mdbook=0.5.2"])?.join("bin/mdbook"));
    mdbook.env("MDBOOK_OUTPUT__HTML__GIT_REPOSITORY_URL", &addresses.source).env("MDBOOK_LOG", "warn");
    let warnings = captured(mdbook.arg("build").arg(&staged).arg("--dest-dir").arg(&book))?.stderr;
    // Text such as `<name>` is missing from a page, for example.
    ensure!(warnings.is_empty(), "mdBook warns:\n{}", String::from_utf8_lossy(&warnings));
    let broken = broken_links(&book)?;
    ensure!(broken.is_empty(), "the built manual has broken links:\n{}", broken.join("\n"));
    Ok(book)
}

/// The links within a built book whose file or anchor is missing.
fn broken_links(book: &Path) -> Result<Vec<String>> {
    let mut pages = BTreeMap::new();
    for path in paths(book, "")?.into_iter().filter(|path| path.ends_with(".html")) {
        pages.insert(path.clone(), fs::read_to_string(book.join(path))?);
    }
    let mut broken = Vec::new();
    for (path, html) in &pages {
        let targets = [" href=\"", " src=\""].into_iter().flat_map(|attribute| html.split(attribute).skip(1));
        for target in targets.filter_map(|rest| rest.split('"').next()).filter(|target| !target.contains(':'))
        {
            let (to, anchor) = markdown::resolve(path, target);
            let has_anchor =
                || pages.get(&to).is_some_and(|html| html.contains(&format!(" id=\"{anchor}\"")));
            if !book.join(&to).exists() || !(anchor.is_empty() || has_anchor()) {
                broken.push(format!("{path}: {target}"));
            }
        }
    }
    Ok(broken)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_files_and_anchors_of_a_built_book_are_found() {
        let book = tempfile::tempdir().unwrap();
        let links = ["b.html#x", "b.html#y", "c.html", "#x", "https://a.test"];
        fs::write(book.path().join("a.html"), links.map(|link| format!("<a href=\"{link}\">")).concat())
            .unwrap();
        fs::write(book.path().join("b.html"), "<h2 id=\"x\">").unwrap();
        assert_eq!(broken_links(book.path()).unwrap(), ["a.html: b.html#y", "a.html: c.html", "a.html: #x"]);
    }
}
