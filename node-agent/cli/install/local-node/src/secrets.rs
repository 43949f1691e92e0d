//! Redacts keys, tokens and passwords in texts.

/// The text that replaces a secret.
const REDACTED: &str = "(hidden)";

/// Redacts private keys, bootstrap tokens, bearer tokens, credentials in kubeconfigs, and passwords in URLs.
pub fn redact(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut in_key = false;
    for line in text.split_inclusive('\n') {
        if in_key || (line.contains("-----BEGIN") && line.contains("PRIVATE KEY")) {
            if !in_key {
                out.push_str(REDACTED);
                out.push('\n');
            }
            in_key = !line.contains("-----END");
            continue;
        }
        out.push_str(&redact_line(line));
    }
    out
}

/// The permissions of a file: one with secrets is for root alone.
pub fn mode(text: &str) -> u32 {
    if redact(text) == text { 0o644 } else { 0o600 }
}

/// Whether a character separates words. A secret is one word, or in quotation marks.
fn is_separator(c: char) -> bool {
    c.is_whitespace()
        || matches!(c, '"' | '\'' | ',' | ';' | '<' | '>' | '(' | ')' | '{' | '}' | '[' | ']' | '=' | '\\')
}

fn redact_line(line: &str) -> String {
    let mut out = String::new();
    let mut rest = line;
    // Whether the last word is the name of a secret, which then follows, and the quotation mark with which that begins.
    let (mut follows_name, mut quote) = (false, None::<&str>);
    while !rest.is_empty() {
        let end = match quote.filter(|_| !rest.starts_with(':')) {
            Some(quote) => quoted_length(rest, quote),
            None => rest.find(is_separator).unwrap_or(rest.len()),
        };
        let (word, after) = rest.split_at(end);
        // In JSON there is a colon between name and value.
        if word == ":" {
            out.push(':');
        } else if word.is_empty() {
            follows_name &= quote.is_none();
        } else {
            let hide = follows_name || is_secret(word);
            follows_name = names_secret(word, after);
            out.push_str(if hide { REDACTED } else { "" });
            out.push_str(&if hide { String::new() } else { without_password(word) });
        }
        let next = after.find(|c| !is_separator(c)).unwrap_or(after.len());
        let mark = after[..next].find(['"', '\'']).filter(|_| follows_name);
        // JSON within a string has a backslash before each mark.
        quote = mark.map(|at| &after[at - usize::from(after[..at].ends_with('\\'))..=at]);
        let next = mark.map_or(next, |at| at + 1);
        out.push_str(&after[..next]);
        rest = &after[next..];
    }
    out
}

/// The length of a text that ends with this quotation mark, or with the line.
fn quoted_length(text: &str, quote: &str) -> usize {
    let mut marks = text.match_indices(quote).map(|(at, _)| at);
    let end = marks.find(|at| quote.starts_with('\\') || !text[..*at].ends_with('\\'));
    end.unwrap_or(text.trim_end().len())
}

/// Whether a word is the name of a secret, given the text after it.
fn names_secret(word: &str, after: &str) -> bool {
    let name = word.trim_end_matches(':').to_ascii_lowercase();
    let has_value = word.ends_with(':')
        || after.trim_start().starts_with('=')
        || after.starts_with("\":")
        || after.starts_with("\\\":");
    // Such as client-secret or identitytoken, but no path.
    let is_secret = ["password", "passwd", "secret", "token"].iter().any(|end| name.ends_with(end));
    let is_secret = (is_secret && !name.contains('/'))
        || ["auth", "authorization", "client-key-data"].contains(&name.as_str());
    ["bearer", "basic", "--token"].contains(&name.as_str()) || has_value && is_secret
}

/// Whether a word is a bootstrap token or a JSON web token.
fn is_secret(word: &str) -> bool {
    let word = word.trim_end_matches(['.', ':']);
    let plain = |part: &str| part.bytes().all(|b| b.is_ascii_digit() || b.is_ascii_lowercase());
    let bootstrap = |part: &str| {
        part.split_once('.')
            .is_some_and(|(id, secret)| id.len() == 6 && secret.len() == 16 && plain(id) && plain(secret))
    };
    bootstrap(word) || (word.starts_with("eyJ") && word.matches('.').count() == 2)
}

/// A URL without user name and password.
fn without_password(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
    let authority = rest.split('/').next().unwrap_or(rest);
    match authority.rfind('@') {
        Some(at) => format!("{scheme}://{REDACTED}{}", &rest[at..]),
        None => word.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_secrets_are_redacted() {
        for (text, expected) in [
            ("skep join a:6443 --token abcdef.0123456789abcdef x\n", "skep join a:6443 --token (hidden) x\n"),
            ("got abcdef.0123456789abcdef.", "got (hidden)"),
            (
                "Authorization: Bearer opaque token is wrong",
                "Authorization: (hidden) (hidden) token is wrong",
            ),
            ("token=abc password: def\n", "token=(hidden) password: (hidden)\n"),
            ("https-proxy: http://me:pass@proxy:3128/a\n", "https-proxy: http://(hidden)@proxy:3128/a\n"),
            ("Authorization: Bearer eyJh.b.c", "Authorization: (hidden) (hidden)"),
            ("client-key-data: LS0t\nserver: x\n", "client-key-data: (hidden)\nserver: x\n"),
            ("a\n-----BEGIN EC PRIVATE KEY-----\nMHc\n-----END EC PRIVATE KEY-----\nb\n", "a\n(hidden)\nb\n"),
            ("{\"password\":\"x\",\"a\":\"b\"}", "{\"password\":\"(hidden)\",\"a\":\"b\"}"),
            ("{\"password\": \"(x, y\", \"a\": \"b\"}", "{\"password\": \"(hidden)\", \"a\": \"b\"}"),
            ("{\\\"token\\\":\\\"x y\\\"}", "{\\\"token\\\":\\\"(hidden)\\\"}"),
            ("  password = \"a, b=c\" # of ann\n", "  password = \"(hidden)\" # of ann\n"),
            (
                "identitytoken = 'x'\n--oidc-client-secret=y\n",
                "identitytoken = '(hidden)'\n--oidc-client-secret=(hidden)\n",
            ),
            ("password: \"\\\"a\\\"b\" # c\n", "password: \"(hidden)\" # c\n"),
            ("password: \"\" # none\n", "password: \"\" # none\n"),
            ("/run/token: no such file\n", "/run/token: no such file\n"),
            (
                "10.0.0.1:6443 https://10.0.0.1:6443/api v1.36.0\n",
                "10.0.0.1:6443 https://10.0.0.1:6443/api v1.36.0\n",
            ),
            ("grüße, 世界 =\n", "grüße, 世界 =\n"),
        ] {
            assert_eq!(redact(text), expected);
        }
    }
}
