//! Links and headings of Markdown documents. Pure: no clock or I/O.

use std::collections::BTreeSet;

/// The folder of the manual's pages.
pub(crate) const DOCS: &str = "docs/";
/// The manual's table of contents.
pub(crate) const SUMMARY: &str = "docs/SUMMARY.md";

/// The paths of the pages in the table of contents.
pub(crate) fn pages(summary: &str) -> Vec<String> {
    summary.lines().flat_map(links).map(|link| resolve(SUMMARY, &link).0).collect()
}

/// The lines of a document, each with whether it is in a block of code.
pub(crate) fn lines(text: &str) -> impl Iterator<Item = (&str, bool)> {
    text.lines().scan(false, |is_code, line| {
        let is_fence = line.trim_start().starts_with("```");
        *is_code ^= is_fence;
        Some((line, *is_code || is_fence))
    })
}

/// The line with `replace` applied to the targets of its links, except to those with a scheme.
pub(crate) fn map_links(line: &str, mut replace: impl FnMut(&str) -> String) -> String {
    let mut parts = line.split("](");
    let mut mapped = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        mapped.push_str("](");
        match part.split_once(')') {
            Some((target, rest)) if !target.contains("://") && !target.starts_with("mailto:") => {
                mapped.push_str(&format!("{}){rest}", replace(target.trim())));
            }
            _ => mapped.push_str(part),
        }
    }
    mapped
}

/// The targets of a line's links, except those with a scheme.
pub(crate) fn links(line: &str) -> Vec<String> {
    let mut targets = Vec::new();
    map_links(line, |target| {
        targets.push(target.to_owned());
        String::new()
    });
    targets
}

/// The path from the root and the anchor, which may be empty, of a link in the file `from`.
pub(crate) fn resolve<'a>(from: &str, target: &'a str) -> (String, &'a str) {
    let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
    if path.is_empty() {
        return (from.to_owned(), anchor);
    }
    let mut names: Vec<&str> = from.split('/').collect();
    names.pop();
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." if names.last().is_some_and(|last| *last != "..") => drop(names.pop()),
            _ => names.push(name),
        }
    }
    (names.join("/"), anchor)
}

/// The anchors that mdBook and code forges give the headings of a document.
pub(crate) fn anchors(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for (line, _) in lines(text).filter(|(line, is_code)| !is_code && line.starts_with('#')) {
        let Some(title) = line.trim_start_matches('#').strip_prefix(' ') else { continue };
        let title = map_links(title.trim(), |_| String::new()).to_lowercase().replace(' ', "-");
        let name = title.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "");
        let mut candidates =
            (0..).map(|number| if number == 0 { name.clone() } else { format!("{name}-{number}") });
        anchors.extend(candidates.find(|candidate| !anchors.contains(candidate)));
    }
    anchors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anchors_have_no_punctuation_and_are_numbered_when_they_repeat() {
        let text =
            "# Skep's `kube-proxy`, 0.2\n## Use\n```sh\n# comment\n```\n### Use\n## [A link](a.md)\n#none";
        assert_eq!(Vec::from_iter(anchors(text)), ["a-link", "skeps-kube-proxy-02", "use", "use-1"]);
    }

    #[test]
    fn links_are_resolved_from_the_folder_of_their_file() {
        assert_eq!(resolve("docs/a.md", "../xtask/./src/#x"), ("xtask/src".to_owned(), "x"));
        assert_eq!(resolve("docs/a.md", "#x"), ("docs/a.md".to_owned(), "x"));
        assert_eq!(resolve("a.md", "../../b.md"), ("../../b.md".to_owned(), ""));
    }
}
