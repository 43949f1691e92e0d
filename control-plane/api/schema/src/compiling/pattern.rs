//! Regular expressions in the syntax of Go's `regexp`, run by the `regex-automata` crate.

use crate::compiling::{self, Exceeded};
use regex_automata::meta::Regex;
use regex_automata::nfa::thompson::WhichCaptures;
use regex_syntax::hir::{Hir, HirKind};
use skep_object::budget::{MAX_TEXT, cut};
use std::fmt;
use std::sync::Arc;

/// Maximum size of an automaton in bytes.
const SIZE_MAX: usize = 10 << 20;
/// Maximum size of the states that searches with an expression keep, in bytes.
const CACHE_MAX: usize = 64 << 10;
/// Go's maximum count of a repetition, also as the product of nested ones.
const REPEAT_MAX: u32 = 1000;
/// What the parser needs in bytes: for a byte of an expression, and for a class that may have all characters of Unicode. If case is
/// ignored, it visits each of them, which takes as long as to compile much more.
const PARSED_BYTE: usize = 256;
const PARSED_CLASS: usize = 8 << 10;
const FOLDED_CLASS: usize = 256 << 10;

/// Error messages of the parser, with those of Go for the same errors.
const MESSAGES: &[(&str, &str)] = &[
    ("unclosed group", "missing closing )"),
    ("unopened group", "unexpected )"),
    ("unclosed character class", "missing closing ]"),
    ("repetition operator missing expression", "missing argument to repetition operator"),
    (
        "look-around, including look-ahead and look-behind, is not supported",
        "invalid or unsupported Perl syntax",
    ),
];

/// A regular expression of a schema.
#[derive(Clone)]
pub struct Pattern {
    text: Arc<str>,
    compiled: Result<Arc<Regex>, Arc<str>>,
}

impl Pattern {
    /// Compiles an expression within the [budget](compiling); see [`Pattern::error`] for invalid ones.
    pub fn new(text: &str) -> Self {
        compiling::pattern(text, || {
            let describe =
                |why: String| format!("error parsing regexp: {why}: `{}`", cut(text, MAX_TEXT)).into();
            Pattern { text: text.into(), compiled: compile(text).map(Arc::new).map_err(describe) }
        })
    }

    /// The text in the schema.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// The error, if the expression is invalid.
    pub fn error(&self) -> Option<&str> {
        self.compiled.as_ref().err().map(|why| &**why)
    }

    /// Whether it matches part of the text. Invalid expressions match nothing.
    pub fn matches(&self, text: &str) -> bool {
        self.compiled.as_ref().is_ok_and(|regex| regex.is_match(text))
    }

    /// The first match.
    pub fn find<'t>(&self, text: &'t str) -> Option<&'t str> {
        self.compiled.as_ref().ok()?.find(text).and_then(|found| text.get(found.range()))
    }

    /// Up to `most` matches.
    pub fn find_all<'t>(&self, text: &'t str, most: usize) -> Vec<&'t str> {
        let Ok(regex) = &self.compiled else { return Vec::new() };
        regex.find_iter(text).take(most).filter_map(|found| text.get(found.range())).collect()
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pattern({:?})", self.text)
    }
}

fn compile(text: &str) -> Result<Regex, String> {
    let charge = |bytes: usize| compiling::charge(bytes).map_err(|why: Exceeded| why.to_string());
    charge(parsing_cost(text))?;
    let parsed = regex_syntax::ParserBuilder::new().nest_limit(100).build().parse(&translate(text));
    let tree = parsed.map_err(|error| {
        // The last line is the message, those before show the position.
        let shown = error.to_string();
        let why = shown.lines().last().unwrap_or_default().trim_start_matches("error: ");
        MESSAGES.iter().find(|row| row.0 == why).map_or(why, |row| row.1).to_owned()
    })?;
    if !repeats_at_most(&tree, REPEAT_MAX) {
        return Err("invalid repeat count".to_owned());
    }
    let limit = SIZE_MAX.min(compiling::left());
    let config = Regex::config().nfa_size_limit(Some(limit)).hybrid_cache_capacity(CACHE_MAX);
    // The other engines need memory that does not depend on the size of the automaton.
    let config = config.which_captures(WhichCaptures::Implicit).dfa(false).onepass(false).backtrack(false);
    let built = Regex::builder().configure(config).build_from_hir(&tree);
    charge(CACHE_MAX + built.as_ref().map_or(limit, Regex::memory_usage))?;
    built.map_err(|_| format!("expression exceeds the limit of {} MiB", SIZE_MAX >> 20))
}

/// An upper bound of the bytes that parsing needs.
fn parsing_cost(text: &str) -> usize {
    let escapes = text
        .split('\\')
        .skip(1)
        .filter(|rest| rest.starts_with(['p', 'P', 'u', 'U']) || rest.starts_with("x{"));
    let mut flags =
        text.split("(?").skip(1).flat_map(|rest| rest.chars().take_while(char::is_ascii_alphabetic));
    let classes = match flags.any(|flag| flag == 'i') {
        true => {
            FOLDED_CLASS
                * (escapes.count()
                    + text.split('-').filter(|rest| !rest.chars().take(1).all(|c| c.is_ascii())).count())
        }
        false => PARSED_CLASS * escapes.count(),
    };
    PARSED_BYTE * text.len() + classes
}

/// Whether no part is repeated more often than `most`, not counting repetitions without an upper bound beyond their minimum.
fn repeats_at_most(tree: &Hir, most: u32) -> bool {
    let count = match tree.kind() {
        HirKind::Repetition(repetition) => repetition.max.unwrap_or(repetition.min).max(1),
        _ => 1,
    };
    count <= most && tree.kind().subs().iter().all(|part| repeats_at_most(part, most / count))
}

/// Translates Go's syntax to that of the `regex-syntax` crate. In Go, classes such as `\d` are ASCII only, braces without a repetition
/// are literal, and there are no set operations.
fn translate(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 16);
    let mut rest = text;
    let mut class = false;
    let mut first = false;
    while let Some(c) = rest.chars().next() {
        let after = &rest[c.len_utf8()..];
        let opening = std::mem::take(&mut first);
        rest = after;
        match c {
            '\\' => {
                let Some(escaped) = after.chars().next() else {
                    out.push('\\');
                    continue;
                };
                rest = &after[escaped.len_utf8()..];
                match escaped {
                    'd' => out.push_str("[0-9]"),
                    'D' => out.push_str("[^0-9]"),
                    'w' => out.push_str("[0-9A-Za-z_]"),
                    'W' => out.push_str("[^0-9A-Za-z_]"),
                    's' => out.push_str("[\\t\\n\\x0c\\r ]"),
                    'S' => out.push_str("[^\\t\\n\\x0c\\r ]"),
                    'b' if !class => out.push_str("(?-u:\\b)"),
                    // Escaped, they would match the start and the end of a word.
                    '<' | '>' => out.push(escaped),
                    'Q' if !class => {
                        let (quoted, behind) = rest.split_once("\\E").unwrap_or((rest, ""));
                        out.push_str(&regex_syntax::escape(quoted));
                        rest = behind;
                    }
                    other => {
                        out.push('\\');
                        out.push(other);
                    }
                }
            }
            '[' if class => {
                match after.strip_prefix(':').and_then(|name| name[..name.floor_char_boundary(16)].find(":]"))
                {
                    // A named class.
                    Some(end) => {
                        out.push('[');
                        out.push_str(&after[..end + 3]);
                        rest = &after[end + 3..];
                    }
                    None => out.push_str("\\["),
                }
            }
            '[' => {
                class = true;
                first = true;
                out.push('[');
                if let Some(behind) = after.strip_prefix('^') {
                    out.push('^');
                    rest = behind;
                }
            }
            // Directly after the opening bracket, it is literal.
            ']' if class && opening => out.push_str("\\]"),
            ']' if class => {
                class = false;
                out.push(']');
            }
            '&' | '~' if class => {
                out.push('\\');
                out.push(c);
            }
            '{' if !class && !repeats(after) => out.push_str("\\{"),
            other => out.push(other),
        }
    }
    out
}

/// Whether a brace starts a repetition.
fn repeats(after: &str) -> bool {
    let rest = after.trim_start_matches(|c: char| c.is_ascii_digit() || c == ',');
    let Some(inside) = rest.starts_with('}').then(|| &after[..after.len() - rest.len()]) else {
        return false;
    };
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    match inside.split_once(',') {
        Some((low, high)) => digits(low) && (high.is_empty() || digits(high)),
        None => digits(inside),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_like_gos_regexp() {
        for (pattern, text, expected) in [
            ("^[a-z]+$", "abc", true),
            ("^[a-z]+$", "abc\n", false),
            (r"^\d+$", "12", true),
            // Go does not match Arabic digits.
            (r"^\d+$", "\u{0661}", false),
            (r"^\w$", "é", false),
            (r"^[\w.-]+$", "a.b-c", true),
            (r"^{x}$", "{x}", true),
            (r"^a{2}$", "aa", true),
            (r"^a{2,}$", "aaa", true),
            (r"^(a{1,2}b*){1,500}$", "aaab", true),
            (r"^[[a]+$", "[a", true),
            (r"^[]a]+$", "]a", true),
            (r"^[^]a]+$", "bc", true),
            (r"^[a&&b]$", "&", true),
            (r"^[[:alpha:]]+$", "ab", true),
            (r"\Qa.b\E", "xa.by", true),
            (r"\Qa.b\E", "xaxby", false),
            (r"^(/[^/]+)*$", "/a/b", true),
            (r"\bfoo\b", "a foo b", true),
            (r"^.$", "é", true),
            (r"^(?P<x>a)$", "a", true),
            (r"^https?:\/\/", "http://x", true),
            (r"^\<[^\<\>]+\>$", "<a>", true),
        ] {
            let read = Pattern::new(pattern);
            assert_eq!(read.error(), None, "{pattern}");
            assert_eq!(read.matches(text), expected, "{pattern} {text}");
        }
        for pattern in
            ["[a", "(a", "*", r"\8", "(?!a)", "a{1000000}{1000}", "a{1001}", "a{1001,}", "(a{2}){501}"]
        {
            let read = Pattern::new(pattern);
            assert!(read.error().is_some() && !read.matches("a"), "{pattern}");
        }
    }
}
