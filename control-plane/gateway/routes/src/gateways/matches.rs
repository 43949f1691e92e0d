//! The matches of HTTPRoutes and GRPCRoutes, and their precedence. Errors are phrases for the route's status.

use super::filters::header_name;
use crate::gateway_api::{MatchSpec, NamedValue};
use crate::table::{Condition, MAX_PATTERNS, PathMatch, Pattern, ValueMatch};
use std::collections::HashSet;

/// The greater one wins; the fields are compared in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Precedence {
    /// 2 for an exact path, 1 for a regular expression, 0 for a prefix.
    class: u8,
    /// Of the path, or of the gRPC service.
    length: u32,
    /// 1 with an HTTP method, or the length of the gRPC method.
    method: u32,
    headers: u32,
    query: u32,
}

pub(super) struct Match {
    pub(super) precedence: Precedence,
    pub(super) path: PathMatch,
    pub(super) conditions: Vec<Condition>,
}

/// Reads the matches of one route.
#[derive(Default)]
pub(super) struct Matches {
    patterns: usize,
}

fn count(number: usize) -> u32 {
    number.try_into().unwrap_or(u32::MAX)
}

impl Matches {
    pub(super) fn http(&mut self, spec: &MatchSpec) -> Result<Match, String> {
        let value = spec.path.value.as_deref().unwrap_or("/");
        let normal = crate::path::of_rule(value);
        let prefix = normal.trim_end_matches('/');
        let (class, length, path) = match spec.path.kind.as_deref().unwrap_or("PathPrefix") {
            "Exact" => (2, value.len(), PathMatch::Exact((*normal).into())),
            "RegularExpression" => (1, value.len(), PathMatch::Pattern(self.pattern(value)?)),
            "PathPrefix" => (0, prefix.len(), PathMatch::Prefix(prefix.into())),
            other => return Err(format!("the type of path {other:?} is not supported")),
        };
        let mut conditions = self.headers(spec)?;
        let headers = conditions.len();
        let mut seen = HashSet::new();
        for parameter in spec.query.iter().filter(|entry| seen.insert(&entry.name)) {
            conditions.push(Condition::Query(parameter.name.as_str().into(), self.value(parameter)?));
        }
        let query = count(conditions.len() - headers);
        let method = spec.method.http.as_deref();
        if let Some(name) = method {
            conditions.push(Condition::Method(name.parse().map_err(|_| format!("{name:?} is no method"))?));
        }
        let (length, method, headers) = (count(length), method.is_some().into(), count(headers));
        Ok(Match { precedence: Precedence { class, length, method, headers, query }, path, conditions })
    }

    pub(super) fn grpc(&mut self, spec: &MatchSpec) -> Result<Match, String> {
        let called = &spec.method.grpc;
        let (service, method) = (called.service.as_str(), called.method.as_str());
        let or_any = |part: &str| format!("(?:{})", if part.is_empty() { "[^/]+" } else { part });
        let path = match (called.kind.as_deref().unwrap_or("Exact"), service, method) {
            (_, "", "") => PathMatch::Prefix("".into()),
            ("Exact", _, "") => PathMatch::Prefix(format!("/{service}").into()),
            ("Exact", "", _) => {
                PathMatch::Pattern(self.pattern(&format!("/[^/]+/{}", regex::escape(method)))?)
            }
            ("Exact", ..) => PathMatch::Exact(format!("/{service}/{method}").into()),
            ("RegularExpression", ..) => {
                PathMatch::Pattern(self.pattern(&format!("/{}/{}", or_any(service), or_any(method)))?)
            }
            (other, ..) => return Err(format!("the type of match {other:?} is not supported")),
        };
        let mut conditions = self.headers(spec)?;
        // An HTTPRoute with the same host name keeps the other requests.
        conditions.push(Condition::Grpc);
        let (length, method, headers) = (count(service.len()), count(method.len()), count(conditions.len()));
        Ok(Match {
            precedence: Precedence { length, method, headers, ..Default::default() },
            path,
            conditions,
        })
    }

    fn headers(&mut self, spec: &MatchSpec) -> Result<Vec<Condition>, String> {
        let (mut conditions, mut seen) = (Vec::new(), HashSet::new());
        for header in &spec.headers {
            let name = header_name(&header.name)?;
            if seen.insert(name.clone()) {
                conditions.push(Condition::Header(name, self.value(header)?));
            }
        }
        Ok(conditions)
    }

    fn value(&mut self, spec: &NamedValue) -> Result<ValueMatch, String> {
        match spec.kind.as_deref().unwrap_or("Exact") {
            "Exact" => Ok(ValueMatch::Exact(spec.value.as_str().into())),
            "RegularExpression" => self.pattern(&spec.value).map(ValueMatch::Pattern),
            other => Err(format!("the type of match {other:?} is not supported")),
        }
    }

    /// An expression that must match the whole text.
    fn pattern(&mut self, expression: &str) -> Result<Pattern, String> {
        self.patterns += 1;
        if self.patterns > MAX_PATTERNS {
            return Err(format!("the route has more than {MAX_PATTERNS} regular expressions; split it"));
        }
        Pattern::new(&format!("^(?:{expression})$"))
            .map_err(|error| format!("the regular expression {expression:?} is not supported: {error}"))
    }
}
