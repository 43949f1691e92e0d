//! Pure: finds the entry of the table for a request, without reading all entries of its host.

use crate::headers;
use crate::refusal::Refusal;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use skep_routes::path::Path;
use skep_routes::table::{Condition, Entry, Host, Listener, PathMatch, Table, ValueMatch};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// Hosts with more entries get an index.
const FEW: usize = 8;

pub(crate) const NO_ROUTE: Refusal = Refusal::new(StatusCode::NOT_FOUND, "no route matches the request");
pub(crate) const AMBIGUOUS: Refusal =
    Refusal::bad_request("backends may read this path as that of another route");

/// A table with the indexes of its large hosts.
#[derive(Default)]
pub(crate) struct Routing {
    pub(crate) table: Table,
    /// By the address of the host's entries, which `table` keeps alive.
    indexes: HashMap<usize, Arc<Index>>,
}

/// The positions of the entries of one host, by the text with which a path must begin.
#[derive(Default)]
struct Index {
    by_text: HashMap<Box<[u8]>, Vec<usize>>,
    /// The lengths of the texts, each with whether a text of that length may end within a segment.
    lengths: BTreeMap<usize, bool>,
}

impl Index {
    fn of(host: &Host) -> Self {
        let mut index = Index::default();
        for (position, entry) in host.iter().enumerate() {
            let (text, ends_anywhere) = match &entry.path {
                PathMatch::Exact(text) | PathMatch::Prefix(text) => (&**text, false),
                PathMatch::Start(text) => (&**text, true),
                PathMatch::Pattern(_) => ("", true),
            };
            index.by_text.entry(text.as_bytes().into()).or_default().push(position);
            *index.lengths.entry(text.len()).or_default() |= ends_anywhere;
        }
        index
    }

    /// The first position that `matches`, among those that the path allows.
    fn first(&self, path: &[u8], matches: impl Fn(usize) -> bool) -> Option<usize> {
        let mut first = None;
        for (&length, &ends_anywhere) in self.lengths.range(..=path.len()).rev() {
            if ends_anywhere || path.get(length).is_none_or(|byte| *byte == b'/') {
                let positions = self.by_text.get(&path[..length]).into_iter().flatten().copied();
                let mut earlier =
                    positions.take_while(|position| first.is_none_or(|first| *position < first));
                first = earlier.find(|position| matches(*position)).or(first);
            }
        }
        first
    }
}

fn address(host: &Host) -> usize {
    host.as_ptr().addr()
}

fn hosts(table: &Table) -> impl Iterator<Item = &Host> {
    table.ports.values().flat_map(|port| port.listeners.values()).flat_map(|listener| listener.hosts.values())
}

impl Routing {
    /// The routing for the next table; the indexes of unchanged hosts are shared.
    pub(crate) fn next(&self, table: Table) -> Self {
        let mut indexes = HashMap::new();
        for host in hosts(&table).filter(|host| host.len() > FEW) {
            let index =
                || self.indexes.get(&address(host)).cloned().unwrap_or_else(|| Arc::new(Index::of(host)));
            indexes.entry(address(host)).or_insert_with(index);
        }
        Routing { table, indexes }
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Arc<Entry>> {
        hosts(&self.table).flat_map(|host| host.iter())
    }

    /// The entry for a request, and the path for its backend: that of the client if all its readings have the same rule, or else the
    /// normal form.
    ///
    /// # Errors
    /// If none matches, or the lenient reading of the path leads to an earlier or a guarded one: its filters would be bypassed.
    pub(crate) fn entry<'a, 'p>(
        &self,
        listener: &'a Listener,
        host: &str,
        path: &'p Path<'_>,
        head: &Parts,
    ) -> Result<(&'a Arc<Entry>, &'p str), Refusal> {
        let find = |path: &str| {
            let mut hosts = listener.hosts_for(host).enumerate();
            hosts.find_map(|(rank, host)| self.position(host, path, head).map(|at| ((rank, at), &host[at])))
        };
        let (rank, entry) = find(&path.normal).ok_or(NO_ROUTE)?;
        match path.lenient.as_deref().and_then(find) {
            Some((other_rank, other))
                if other.rule != entry.rule && (other_rank < rank || is_guarded_otherwise(other, entry)) =>
            {
                Err(AMBIGUOUS)
            }
            _ => {
                let is_same =
                    |reading: &String| find(reading).is_some_and(|(_, other)| other.rule == entry.rule);
                let sent = path.sent.as_ref().filter(|sent| sent.readings.iter().all(is_same));
                Ok((entry, sent.map_or(&*path.normal, |sent| sent.text)))
            }
        }
    }

    fn position(&self, host: &Host, path: &str, head: &Parts) -> Option<usize> {
        let matches = |position: usize| {
            let entry = &host[position];
            matches_path(&entry.path, path) && entry.conditions.iter().all(|condition| holds(condition, head))
        };
        match (host.len() > FEW).then(|| self.indexes.get(&address(host))).flatten() {
            Some(index) => index.first(path.as_bytes(), matches),
            None => (0..host.len()).find(|position| matches(*position)),
        }
    }
}

/// Whether an entry checks its clients in a way in which another one does not.
fn is_guarded_otherwise(entry: &Entry, other: &Entry) -> bool {
    entry.rule.filters.iter().any(|guard| guard.is_guard() && !other.rule.filters.contains(guard))
}

fn matches_path(wanted: &PathMatch, path: &str) -> bool {
    match wanted {
        PathMatch::Exact(text) => path == &**text,
        PathMatch::Prefix(text) => {
            path.strip_prefix(&**text).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        }
        PathMatch::Start(text) => path.starts_with(&**text),
        PathMatch::Pattern(pattern) => pattern.0.is_match(path.as_bytes()),
    }
}

/// Whether a request is one of gRPC.
pub(crate) fn is_grpc(head: &Parts) -> bool {
    head.headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

fn holds(condition: &Condition, head: &Parts) -> bool {
    let is = |wanted: &ValueMatch, value: &[u8]| match wanted {
        ValueMatch::Exact(text) => text.as_bytes() == value,
        ValueMatch::Pattern(pattern) => pattern.0.is_match(value),
    };
    match condition {
        Condition::Method(method) => head.method == method,
        Condition::Header(name, wanted) => {
            headers::joined(&head.headers, name).is_some_and(|value| is(wanted, &value))
        }
        Condition::Query(name, wanted) => {
            let mut pairs = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
            pairs.find(|(key, _)| **key == **name).is_some_and(|(_, value)| is(wanted, value.as_bytes()))
        }
        Condition::Cookie(name, wanted) => {
            headers::cookie(&head.headers, name).is_some_and(|value| is(wanted, value))
        }
        Condition::Grpc => is_grpc(head),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;
    use skep_routes::Kind;
    use skep_routes::table::{Pattern, Rule};
    use std::cell::Cell;

    fn host(paths: impl Iterator<Item = PathMatch>) -> Host {
        let rule = Arc::new(Rule::of(Kind::Ingress.key("n", "a")));
        paths.map(|path| Arc::new(Entry { path, conditions: Box::default(), rule: rule.clone() })).collect()
    }

    #[test]
    fn the_index_finds_what_a_search_of_all_entries_finds() {
        let random = Random::seeded(1);
        let text = || -> String {
            (0..random.below(5)).map(|_| ["/a", "/b", "a", "/"][random.below(4) as usize]).collect()
        };
        let pattern = PathMatch::Pattern(Pattern::new("^/b.*a$").unwrap());
        for _ in 0..300 {
            let host = host((0..20).map(|_| match random.below(20) {
                0 => pattern.clone(),
                1..4 => PathMatch::Start(format!("/{}", text()).into()),
                4..12 => PathMatch::Prefix(format!("/a{}", text()).trim_end_matches('/').into()),
                _ => PathMatch::Exact(format!("/{}", text()).into()),
            }));
            let index = Index::of(&host);
            for path in (0..30).map(|_| format!("/{}", text())) {
                let matches = |at: usize| matches_path(&host[at].path, &path);
                assert_eq!(
                    index.first(path.as_bytes(), matches),
                    (0..20).find(|at| matches(*at)),
                    "{path} {host:?}"
                );
            }
        }
    }

    #[test]
    fn a_lookup_reads_one_of_5000_entries() {
        let host = host((0..5000).map(|number| PathMatch::Prefix(format!("/app/{number}").into())));
        let read = Cell::new(0);
        let found = Index::of(&host).first(b"/app/4321/a/b", |at| {
            read.set(read.get() + 1);
            matches_path(&host[at].path, "/app/4321/a/b")
        });
        assert_eq!((found, read.get()), (Some(4321), 1));
    }
}
