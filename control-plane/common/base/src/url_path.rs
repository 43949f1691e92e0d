//! Paths in URLs.

/// The path and query to which a reference without scheme and host leads from `base`, another path and query (RFC 3986, 5.2).
pub fn resolve(base: &str, to: &str) -> String {
    let (base_path, _) = base.split_once('?').unwrap_or((base, ""));
    if to.is_empty() {
        return base.to_owned();
    }
    let (path, query) = to.split_at(to.find('?').unwrap_or(to.len()));
    if path.is_empty() {
        return format!("{base_path}{query}");
    }
    let directory =
        if path.starts_with('/') { "" } else { base_path.rsplit_once('/').map_or("", |(d, _)| d) };
    let mut segments: Vec<&str> = Vec::new();
    let whole = format!("{directory}/{}", path.trim_start_matches('/'));
    let mut parts = whole.split('/').skip(1).peekable();
    while let Some(part) = parts.next() {
        let is_last = parts.peek().is_none();
        match part {
            "." | ".." => {
                if part == ".." {
                    segments.pop();
                }
                if is_last {
                    segments.push("");
                }
            }
            _ => segments.push(part),
        }
    }
    format!("/{}{query}", segments.join("/"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn references_are_resolved_as_in_rfc_3986() {
        let examples = [
            ("g", "/b/c/g"),
            ("./g/", "/b/c/g/"),
            ("/g", "/g"),
            ("?y", "/b/c/d?y"),
            ("", "/b/c/d?q"),
            ("..", "/b/"),
            ("../../../g?y/../x", "/g?y/../x"),
        ];
        for (reference, resolved) in examples {
            assert_eq!(super::resolve("/b/c/d?q", reference), resolved, "{reference}");
        }
    }
}
