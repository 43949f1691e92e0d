//! `cargo xtask manual`: the documents as an mdBook. mdBook reads one folder, so it gets a copy of `docs/` that also has the pages from
//! the repository's root, and in which links to other files lead to the source repository.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::layout::Layout;
use crate::markdown::{DOCS, SUMMARY, pages};
use crate::publish::Addresses;
use crate::repository::{files, read_tree};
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
    stage(&layout.root, &staged, &addresses)?;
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

/// The paths of the files below `folder`, relative to `root`.
fn paths(root: &Path, folder: &str) -> Result<Vec<String>> {
    let relative = |file: &PathBuf| Some(file.strip_prefix(root).ok()?.to_str()?.to_owned());
    Ok(files(&root.join(folder))?.iter().filter_map(relative).collect())
}

/// Writes the copy that mdBook reads.
fn stage(root: &Path, staged: &Path, addresses: &Addresses) -> Result<()> {
    let read = |path: &str| fs::read(root.join(path)).with_context(|| path.to_owned());
    let mut content = paths(root, DOCS)?;
    content.extend(pages(&String::from_utf8(read(SUMMARY)?)?));
    let _ = fs::remove_dir_all(staged);
    for path in &content {
        let (mut bytes, to) = (read(path)?, staged.join(DOCS).join(in_book(path)));
        if path.ends_with(".md") {
            bytes = page(path, &String::from_utf8(bytes)?, &content, addresses).into_bytes();
        }
        fs::create_dir_all(to.with_file_name(""))?;
        fs::write(to, bytes)?;
    }
    Ok(fs::write(staged.join("book.toml"), read("book.toml")?)?)
}

fn in_book(path: &str) -> &str {
    path.strip_prefix(DOCS).unwrap_or(path)
}

/// The text of a page in the book, which has the files in `content`.
fn page(path: &str, text: &str, content: &[String], addresses: &Addresses) -> String {
    let link = |target: &str| {
        let (to, anchor) = markdown::resolve(path, target);
        let url = match content.contains(&to) {
            true => "../".repeat(in_book(path).matches('/').count()) + in_book(&to),
            false => addresses.source_file(&to),
        };
        if anchor.is_empty() { url } else { format!("{url}#{anchor}") }
    };
    let line = |(line, is_code): (&str, bool)| {
        if is_code { line.to_owned() } else { markdown::map_links(line, link) }
    };
    markdown::lines(&addresses.fill_in(text)).map(|one| line(one) + "\n").collect()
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
    use crate::publish::VERSION;

    #[test]
    fn links_lead_to_pages_of_the_book_or_to_the_source_repository() {
        let addresses = "downloads = 'https://a.test'\nimages = 'b.test'\nsource = 'https://c.test'";
        let addresses = Addresses::parse(addresses).unwrap();
        let content = ["docs/a.md", "docs/map.png", "CHANGELOG.md"].map(str::to_owned);
        let staged = |path, text| page(path, text, &content, &addresses);
        assert_eq!(
            staged("docs/a.md", "[a](../CHANGELOG.md#x) ![b](map.png) [c](../src/b.rs) [d](https://d.test)"),
            format!(
                "[a](CHANGELOG.md#x) ![b](map.png) [c](https://c.test/blob/v{VERSION}/src/b.rs) [d](https://d.test)\n"
            )
        );
        assert_eq!(
            staged("CHANGELOG.md", "[a](docs/a.md)\n```\nf[0](x) https://downloads.example.com/skep/v1\n```"),
            "[a](a.md)\n```\nf[0](x) https://a.test/v1\n```\n"
        );
    }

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
