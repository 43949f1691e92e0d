//! Patterns for DNS names, by which network policies select addresses: a name, or `*.` with a domain for all names below that.

/// Reads a pattern, in any case and with or without a dot at the end. The result is in lower case and without that dot; `None` if the
/// pattern is invalid.
pub fn pattern(text: &str) -> Option<Box<str>> {
    let text = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let name = text.strip_prefix("*.").unwrap_or(&text);
    let labels: Vec<&str> = name.split('.').collect();
    // The last label of an IP address is a number, that of a name is not.
    let is_address = labels.last().is_some_and(|label| label.bytes().all(|byte| byte.is_ascii_digit()));
    let is_name = name.len() <= 253 && labels.len() > 1 && !is_address && labels.into_iter().all(is_label);
    is_name.then(|| text.into())
}

fn is_label(label: &str) -> bool {
    let is_part = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    (1..=63).contains(&label.len())
        && label.bytes().all(is_part)
        && !label.starts_with('-')
        && !label.ends_with('-')
}

/// The patterns that match a name, which must be in lower case and without a dot at the end.
pub fn patterns_of(name: &str) -> impl Iterator<Item = String> {
    let above = name.match_indices('.').map(|(dot, _)| format!("*{}", &name[dot..]));
    std::iter::once(name.to_owned()).chain(above)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_compared_without_case_and_last_dot() {
        for (text, expected) in [
            ("Example.COM.", "example.com"),
            ("*.example.com", "*.example.com"),
            ("_a.xn--bcher-kva.example", "_a.xn--bcher-kva.example"),
            ("1.example", "1.example"),
        ] {
            assert_eq!(pattern(text).as_deref(), Some(expected), "{text}");
        }
    }

    #[test]
    fn invalid_patterns_are_refused() {
        let long = format!("{}.example", "a".repeat(64));
        let longest = format!("{}example", "a.".repeat(125));
        for text in [
            "",
            ".",
            "example",
            "*",
            "*.com",
            "a.*.example",
            "*a.example.com",
            "a..example",
            "-a.example",
            "a-.example",
            "bücher.example",
            "a b.example",
            "192.0.2.1",
            "http://a.example",
            long.as_str(),
            longest.as_str(),
        ] {
            assert_eq!(pattern(text), None, "{text}");
        }
    }

    #[test]
    fn names_match_themselves_and_all_domains_above() {
        let matches = |pattern: &str, name: &str| patterns_of(name).any(|one| one == pattern);
        assert!(matches("example.com", "example.com") && !matches("example.com", "www.example.com"));
        for (name, expected) in [
            ("www.example.com", true),
            ("a.b.example.com", true),
            ("example.com", false),
            ("myexample.com", false),
        ] {
            assert_eq!(matches("*.example.com", name), expected, "{name}");
        }
    }
}
