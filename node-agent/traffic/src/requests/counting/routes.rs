//! Routes that stand for many paths: those that a pod declares, and those that are found because a position has many values.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use skep_protocols::{ID, segment_label};

/// Maximum number of a pod's patterns, and of the bytes of each.
const MAX_PATTERNS: usize = 64;
const MAX_LENGTH: usize = 200;
/// As the last segment, it stands for any number of them.
const REST: &str = "*";

/// A route whose segments in braces stand for any segment.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Pattern(Arc<str>);

fn segments(route: &str) -> impl Iterator<Item = &str> + Clone {
    route.split('/').filter(|segment| !segment.is_empty())
}

fn is_variable(segment: &str) -> bool {
    segment.starts_with('{') && segment.ends_with('}')
}

/// Whether a route has a segment that a client has chosen, and that may therefore be a name or a token.
pub(super) fn has_words(route: &str, patterns: &Patterns) -> bool {
    !segments(route).all(is_variable) && patterns.find(route).is_none()
}

impl Pattern {
    /// Reads a pattern in one of the usual spellings. It is compared with routes, so its identifiers are replaced in the same way.
    /// An error is the remedy.
    fn parse(text: &str) -> Result<Self, String> {
        if !text.starts_with('/') {
            return Err("begin it with a slash".into());
        }
        if text.len() > MAX_LENGTH {
            return Err(format!("shorten it to {MAX_LENGTH} bytes"));
        }
        let (mut all, mut labels) = (segments(text).peekable(), Vec::new());
        while let Some(segment) = all.next() {
            let name = [("{", "}"), ("<", ">"), (":", "")]
                .into_iter()
                .find_map(|(start, end)| segment.strip_prefix(start)?.strip_suffix(end));
            let is_rest =
                segment == "**" || name.is_some_and(|name| name.contains('*') || name.ends_with("..."));
            let segment = match name {
                _ if segment == REST || is_rest && all.peek().is_none() => REST.to_owned(),
                Some(name) => format!("{{{name}}}"),
                None if segment.contains(['{', '}', '<', '>', '*']) => {
                    return Err("write {name} or * as a whole segment, and ** only at the end".into());
                }
                None if segment.contains(['?', '#']) => return Err("remove the query".into()),
                None => segment.to_owned(),
            };
            labels.push(segment_label(segment.as_bytes()).to_owned());
        }
        Ok(Self(format!("/{}", labels.join("/")).into()))
    }

    fn matches(&self, route: &str) -> bool {
        let (mut own, mut theirs) = (segments(&self.0).peekable(), segments(route));
        while let Some(segment) = own.next() {
            if segment == REST && own.peek().is_none() {
                return true;
            }
            if !theirs.next().is_some_and(|other| other == segment || segment == REST || is_variable(segment))
            {
                return false;
            }
        }
        theirs.next().is_none()
    }
}

/// The patterns that a pod declares.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Patterns {
    valid: Vec<Pattern>,
    /// The first one that is ignored, with the remedy.
    pub(crate) mistake: Option<(String, String)>,
}

impl Patterns {
    /// Reads patterns between commas or white space.
    pub(crate) fn parse(text: &str) -> Self {
        let mut all = Self::default();
        for text in text.split(|one: char| one == ',' || one.is_whitespace()).filter(|text| !text.is_empty())
        {
            let remedy = match Pattern::parse(text) {
                Ok(pattern) if all.valid.len() < MAX_PATTERNS => {
                    all.valid.push(pattern);
                    continue;
                }
                Ok(_) => format!("list at most {MAX_PATTERNS} patterns"),
                Err(remedy) => remedy,
            };
            all.mistake.get_or_insert_with(|| (text.chars().take(MAX_LENGTH).collect(), remedy));
        }
        all
    }

    pub(super) fn is_empty(&self) -> bool {
        self.valid.is_empty()
    }

    /// The first one that matches.
    pub(super) fn find(&self, route: &str) -> Option<&Arc<str>> {
        self.valid.iter().find(|pattern| pattern.matches(route)).map(|pattern| &pattern.0)
    }
}

/// Among routes of the same length and beginning, the position with the most values, if it has at least so many.
pub(super) fn widest<'a>(routes: impl Iterator<Item = &'a str>, least: usize) -> Option<Fold> {
    let mut values: HashMap<(&str, usize), HashSet<&str>> = HashMap::new();
    for route in routes {
        let length = segments(route).count();
        for (at, _) in route.match_indices('/') {
            let (start, rest) = route.split_at(at + 1);
            values
                .entry((start, length))
                .or_default()
                .extend(segments(rest).next().filter(|value| !is_variable(value)));
        }
    }
    let (count, (start, length)) =
        values.into_iter().map(|(position, values)| (values.len(), position)).max()?;
    (count >= least).then(|| Fold { start: start.into(), length })
}

/// A position with many values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Fold {
    /// What precedes it, with the slash.
    start: Box<str>,
    /// The number of segments of the routes.
    length: usize,
}

impl Fold {
    /// The route with this position replaced; `None` if it is not concerned.
    pub(super) fn apply(&self, route: &str) -> Option<Arc<str>> {
        let rest = route.strip_prefix(&*self.start).filter(|_| segments(route).count() == self.length)?;
        let (value, end) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        (!is_variable(value)).then(|| [&*self.start, ID, end].concat().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_pattern_that_matches_names_the_route() {
        let patterns = Patterns::parse("/products/new, /products/{name},/files/*,nothing,/a/*/17/b\"");
        for (route, expected) in [
            ("/products/new", Some("/products/new")),
            ("/products/hat", Some("/products/{name}")),
            ("/products/{id}", Some("/products/{name}")),
            ("/products/hat/reviews", None),
            ("/products", None),
            ("/files/a/b/...", Some("/files/*")),
            ("/a/x/{id}/{id}", Some("/a/*/{id}/{id}")),
            ("/nothing", None),
        ] {
            assert_eq!(patterns.find(route).map(|found| &**found), expected, "{route}");
        }
        assert_eq!(Patterns::parse(&"/a,".repeat(1000)).valid.len(), MAX_PATTERNS);
    }

    #[test]
    fn only_the_position_with_many_values_is_folded() {
        let routes = ["/u/a/posts", "/u/b/posts", "/u/c/likes", "/u/{id}/posts", "/u/d", "/", "other"];
        assert_eq!(widest(routes.into_iter(), 4), None);
        let fold = widest(routes.into_iter(), 3).unwrap();
        assert_eq!(fold.apply("/u/z/likes").as_deref(), Some("/u/{id}/likes"));
        assert_eq!(
            ["/u/z", "/v/z/likes", "/u/{id}/likes"].map(|route| fold.apply(route)),
            [None, None, None]
        );
    }

    #[test]
    fn usual_spellings_are_accepted_and_others_are_mistakes() {
        let expected = Patterns::parse("/users/{name},/files/*");
        assert_eq!((expected.valid.len(), &expected.mistake), (2, &None));
        for text in
            ["/users/:name /files/**", "/users/<name>\n/files/{path...}\n", "/users/{name}, /files/{*path},"]
        {
            assert_eq!(Patterns::parse(text), expected, "{text}");
        }
        for text in ["/users/{name", "files/*", "/files/*.txt", "/a/**/b", "/a?b", &"/a".repeat(101)] {
            let Patterns { valid, mistake } = Patterns::parse(&format!("{text},/b"));
            assert!(valid.len() == 1 && text.starts_with(&mistake.unwrap().0), "{text}");
        }
        assert!(Patterns::parse(&"/a,".repeat(MAX_PATTERNS + 1)).mistake.is_some());
    }
}
