//! The manual in one folder, for mdBook and for packages: a copy of `docs/` that also has the pages from the repository's root, and in
//! which links to other files lead to the source repository.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::Addresses;
use crate::markdown::{self, DOCS, SUMMARY, pages};
use crate::repository::files;

/// Where packages have the manual. Minimal systems do not install the files in `/usr/share/doc`.
pub(crate) const INSTALLED: &str = "/usr/share/skep/manual/";

/// The paths of the files below `folder`, relative to `root`.
pub(crate) fn paths(root: &Path, folder: &str) -> Result<Vec<String>> {
    let relative = |file: &PathBuf| Some(file.strip_prefix(root).ok()?.to_str()?.to_owned());
    Ok(files(&root.join(folder))?.iter().filter_map(relative).collect())
}

/// Writes the copy into `folder`.
pub(crate) fn write(root: &Path, folder: &Path, addresses: &Addresses) -> Result<()> {
    let read = |path: &str| fs::read(root.join(path)).with_context(|| path.to_owned());
    let mut content = paths(root, DOCS)?;
    content.extend(pages(&String::from_utf8(read(SUMMARY)?)?));
    for path in &content {
        let (mut bytes, to) = (read(path)?, folder.join(in_book(path)));
        if path.ends_with(".md") {
            bytes = page(path, &String::from_utf8(bytes)?, &content, addresses).into_bytes();
        }
        fs::create_dir_all(to.with_file_name(""))?;
        fs::write(to, bytes)?;
    }
    Ok(())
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
}
