//! The listeners of a host, from the Ingresses that hold it.

use super::annotations::Canary;
use super::ingress::{Ingress, OPERATORS, Path, PathKind, Purpose, Site, is_challenge, redirect, refusal};
use crate::table::{
    Backend, Block, Condition, Entry, Filter, Host, Listener, Location, Mode, PathEdit, PathMatch, Pattern,
    Rule, Upstream,
};
use crate::{Key, Name};
use http::StatusCode;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// An Ingress that claims a host.
#[derive(Clone, Copy)]
pub(super) struct Claim<'a> {
    pub(super) key: &'a Key,
    pub(super) ingress: &'a Ingress,
    pub(super) site: &'a Site,
}

impl<'a> Claim<'a> {
    pub(super) fn namespace(&self) -> &'a str {
        &self.key.name.namespace
    }

    /// Claims with the same scope affect each other. Rules without a host are open to all namespaces, so each has its own scope there.
    fn scope(&self) -> &'a str {
        if self.site.host.is_empty() { self.namespace() } else { "" }
    }
}

/// The Secrets of a host that are tried in each handshake.
const MAX_CERTIFICATES: usize = 4;

/// The Secrets with the certificates of a host. Those that name the host for TLS come first.
pub(super) fn certificates(claims: &[Claim]) -> Vec<Name> {
    let mut claims: Vec<&Claim> = claims.iter().filter(|claim| !claim.ingress.switches.is_canary).collect();
    claims.sort_by_key(|claim| (claim.ingress.is_outpost, !claim.site.has_tls));
    let mut names = Vec::new();
    for name in claims.iter().filter_map(|claim| claim.site.certificate.as_ref()) {
        if names.len() < MAX_CERTIFICATES && !names.contains(name) {
            names.push(name.clone());
        }
    }
    names
}

/// The filter that all rules of a scope begin with.
fn common<'a>(claims: &[Claim<'a>]) -> BTreeMap<&'a str, Filter> {
    let mut scopes: BTreeMap<&str, Vec<Filter>> = BTreeMap::new();
    for (scope, filter) in
        claims.iter().filter_map(|claim| Some((claim.scope(), claim.ingress.of_host.as_ref()?)))
    {
        let filters = scopes.entry(scope).or_default();
        // The Ingresses of one chart often have the same.
        if filters.last() != Some(filter) {
            filters.push(filter.clone());
        }
    }
    scopes.into_iter().filter_map(|(scope, filters)| Some((scope, Block::of(filters)?))).collect()
}

/// The Ingresses with a path that an earlier claim has, too, with other filters or backends.
pub(super) fn shadowed<'a>(claims: &[Claim<'a>]) -> BTreeSet<&'a Key> {
    let (mut firsts, mut shadowed) = (BTreeMap::new(), BTreeSet::new());
    for claim in claims.iter().filter(|claim| !claim.ingress.switches.is_canary) {
        let router = claim.ingress.switches.router;
        for path in claim.site.paths.iter().filter(|path| path.kind.is_written()) {
            let place = (&path.text, path.kind == PathKind::Exact, router.is_plain_only, router.priority);
            let first: &Rule = firsts.entry(place).or_insert(&*path.rule);
            if first.route != *claim.key
                && (&first.filters, &first.backends) != (&path.rule.filters, &path.rule.backends)
            {
                shadowed.insert(claim.key);
            }
        }
    }
    shadowed
}

/// Traefik's priority of a path, which by default is the length of its rule: ``Host(`NAME`) && PathPrefix(`PATH`)``.
fn priority(claim: &Claim, path: &Path) -> i64 {
    let host = if claim.site.host.is_empty() { 0 } else { 12 + claim.site.host.len() };
    let length = host + path.text.len() + if path.kind == PathKind::Exact { 8 } else { 14 };
    match path.kind {
        PathKind::Root => i64::MAX,
        PathKind::Default | PathKind::Alias => i64::MIN,
        _ => claim.ingress.switches.router.priority.unwrap_or(length as i64),
    }
}

/// The listeners for HTTP and HTTPS. Of equal paths, that of the first claim wins.
pub(super) fn listeners(name: &Arc<str>, claims: &[Claim]) -> [Listener; 2] {
    let (canaries, mut claims): (Vec<Claim>, Vec<Claim>) =
        claims.iter().partition(|claim| claim.ingress.switches.is_canary);
    claims.sort_by_key(|claim| !claim.ingress.switches.router.is_plain_only);
    let has_priorities = claims.iter().any(|claim| claim.ingress.switches.router.priority.is_some());
    let scopes =
        |has: fn(&Claim) -> bool| claims.iter().filter(|claim| has(claim)).map(Claim::scope).collect();
    let with_regex: BTreeSet<&str> = scopes(|claim| claim.ingress.switches.uses_regex);
    let with_tls: BTreeSet<&str> = scopes(|claim| claim.site.has_tls);
    let closed: BTreeSet<&str> = scopes(|claim| claim.ingress.closes_hosts);
    let mut alternatives = BTreeMap::new();
    for claim in canaries.iter().rev() {
        for (canary, path) in
            claim.ingress.canary.iter().flat_map(|one| claim.site.paths.iter().map(move |path| (one, path)))
        {
            alternatives.insert((claim.namespace(), &path.text, path.kind), (&**canary, &*path.rule));
        }
    }

    let mut paths: Vec<(&Claim, &Path)> =
        claims.iter().flat_map(|claim| claim.site.paths.iter().map(move |path| (claim, path))).collect();
    if paths.iter().any(|(_, path)| path.kind != PathKind::Alias) {
        paths.retain(|(_, path)| path.kind != PathKind::Alias);
    }
    let is_regex = |claim: &Claim, path: &Path| path.kind.is_written() && with_regex.contains(claim.scope());
    // Each entry with its place in the order (expressions of one length by descending text), whether HTTP is redirected, and its claim.
    let (mut entries, common) = (Vec::new(), common(&claims));
    let with_common = |claim: &Claim, rule: Arc<Rule>| match common.get(claim.scope()) {
        Some(first) => Arc::new(Rule {
            filters: [first].into_iter().chain(&rule.filters).cloned().collect(),
            ..Rule::clone(&rule)
        }),
        None => rule,
    };
    let is_redirected =
        |claim: &Claim| claim.ingress.switches.redirects.unwrap_or(with_tls.contains(claim.scope()));
    for claim in claims.iter().filter(|claim| !closed.contains(claim.scope())) {
        for (path, is_preferred, rule) in &claim.ingress.locations {
            let order = match path {
                PathMatch::Exact(_) => Order::Root,
                PathMatch::Pattern(_) => Order::Location,
                PathMatch::Start(text) | PathMatch::Prefix(text) if *is_preferred => {
                    Order::Preferred(Reverse(text.len()))
                }
                PathMatch::Start(text) | PathMatch::Prefix(text) => Order::Length(Reverse(text.len())),
            };
            let entry = Entry {
                path: path.clone(),
                conditions: Box::default(),
                rule: with_common(claim, rule.clone()),
            };
            entries.push((
                (true, Reverse(i64::MAX), order, None),
                is_redirected(claim),
                claim,
                Arc::new(entry),
            ));
        }
    }
    let has_locations = !entries.is_empty();
    for (claim, path) in paths {
        let mut matched = if is_regex(claim, path) { as_regex(path) } else { as_text(path) };
        // ingress-nginx also has the prefix of an Ingress without expressions with a final slash, which makes it longer.
        let is_plain = path.kind == PathKind::Prefix && !claim.ingress.switches.uses_regex;
        if is_regex(claim, path) && is_plain && !path.text.ends_with('/') {
            let pattern = Pattern::new(&format!("(?i)^(?:{}/)", path.text)).map(PathMatch::Pattern);
            matched
                .extend(pattern.map(|pattern| (Order::Length(Reverse(path.text.len() + 1)), pattern, None)));
        }
        let text = Reverse(is_regex(claim, path).then_some(&path.text));
        let rank = if has_priorities { priority(claim, path) } else { i64::MAX };
        let is_ordinary = !is_challenge(&path.text);
        let alternative = alternatives.get(&(claim.namespace(), &path.text, path.kind));
        for (order, matcher, own) in matched {
            let rules = match (own, alternative) {
                _ if closed.contains(claim.scope()) => vec![(None, Arc::new(refusal(claim.key)))],
                (Some(rule), _) => vec![(None, Arc::new(rule))],
                (None, Some((canary, rule))) => with_canary(&path.rule, canary, rule),
                (None, None) => vec![(None, path.rule.clone())],
            };
            for (condition, rule) in rules {
                let rule = if is_ordinary { with_common(claim, rule) } else { rule };
                let entry =
                    Entry { path: matcher.clone(), conditions: condition.into_iter().collect(), rule };
                entries.push((
                    (is_ordinary || !has_locations && !has_priorities, Reverse(rank), order, Some(text)),
                    is_ordinary && is_redirected(claim),
                    claim,
                    Arc::new(entry),
                ));
            }
        }
    }
    entries.sort_by_key(|(order, ..)| *order);

    let secure: Host = entries
        .iter()
        .filter(|(.., claim, _)| !claim.ingress.switches.router.is_plain_only)
        .map(|(.., entry)| entry.clone())
        .collect();
    let plain = entries
        .iter()
        .map(|(_, redirects, _, entry)| if *redirects { to_https(entry) } else { entry.clone() });
    let listener = |mode, host: Host| Listener {
        name: name.clone(),
        mode,
        hosts: [("", host)].into_iter().collect(),
        ..Listener::default()
    };
    let https = match passthrough(&claims, !closed.is_empty() || common.values().any(Filter::is_guard)) {
        Some(entry) => listener(Mode::Passthrough, Arc::new([Arc::new(entry)])),
        None => {
            let secrets = claims.iter().flat_map(|claim| &claim.ingress.secrets);
            let authorities: BTreeSet<&Name> = secrets
                .filter(|(_, purpose)| *purpose == Purpose::Authorities)
                .map(|(name, _)| name)
                .collect();
            let client_authorities = authorities.into_iter().cloned().collect();
            Listener {
                certificates: certificates(&claims),
                client_authorities,
                ..listener(Mode::Http, secure)
            }
        }
    };
    [listener(Mode::Http, plain.collect()), https]
}

/// The place of an entry; the lesser one is tried first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Order {
    Root,
    Exact,
    /// The redirect to a path with a final slash.
    Slash,
    /// The locations of snippets: prefixes that win against expressions, and expressions.
    Preferred(Reverse<usize>),
    Location,
    Length(Reverse<usize>),
    Last,
}

/// The entries of a path, each with its own rule unless it has that of the path.
type Matched = Vec<(Order, PathMatch, Option<Rule>)>;

fn as_text(path: &Path) -> Matched {
    let text: Box<str> = crate::path::of_rule(&path.text).into();
    let trimmed = text.trim_end_matches('/');
    let (order, matcher) = match path.kind {
        PathKind::Root => (Order::Root, PathMatch::Exact(text.clone())),
        PathKind::Exact => (Order::Exact, PathMatch::Exact(text.clone())),
        PathKind::Specific if text.len() > 1 => {
            (Order::Length(Reverse(text.len())), PathMatch::Start(text.clone()))
        }
        PathKind::Prefix | PathKind::Specific => {
            (Order::Length(Reverse(trimmed.len())), PathMatch::Prefix(trimmed.into()))
        }
        PathKind::Default | PathKind::Alias => (Order::Last, PathMatch::Prefix("".into())),
    };
    let mut matched = vec![(order, matcher, None)];
    if path.kind == PathKind::Specific && !trimmed.is_empty() && trimmed != &*text {
        let location = Location::Edited {
            is_https: None,
            host: None,
            port: None,
            path: Some(PathEdit::Full(text.clone())),
        };
        let rule = redirect(&path.rule.route, StatusCode::MOVED_PERMANENTLY, location);
        matched.push((Order::Slash, PathMatch::Exact(trimmed.into()), Some(rule)));
    }
    matched
}

fn as_regex(path: &Path) -> Matched {
    let order = Order::Length(Reverse(path.text.len()));
    if let Ok(pattern) = path.pattern() {
        return vec![(order, PathMatch::Pattern(pattern.clone()), None)];
    }
    // Whatever begins like the invalid expression is refused. The character before an operator may be optional.
    let mut start = path.text.split(OPERATORS).next().unwrap_or_default().to_owned();
    if path.text[start.len()..].starts_with(['*', '?', '{']) {
        start.pop();
    }
    let pattern = Pattern::new(&format!("(?i)^{}", start.replace(')', "\\)")));
    vec![(
        order,
        pattern.map_or(PathMatch::Start(start.into()), PathMatch::Pattern),
        Some(refusal(&path.rule.route)),
    )]
}

/// The variants of a rule that has a canary, which has all settings of the rule but its Service.
fn with_canary(rule: &Arc<Rule>, canary: &Canary, other: &Rule) -> Vec<(Option<Condition>, Arc<Rule>)> {
    let upstream = |rule: &Rule| rule.backends.first()?.upstream.clone();
    let (Some(main), Some(other)) = (upstream(rule), upstream(other)) else {
        return vec![(None, rule.clone())];
    };
    let alternative = Upstream { is_http2: main.is_http2, tls: main.tls.clone(), ..other };
    let weighted = |weight: u32| {
        let shares = [(canary.total - weight, &main), (weight, &alternative)].into_iter();
        let backend = |(weight, upstream): (u32, &Upstream)| Backend {
            weight,
            upstream: Some(upstream.clone()),
            filters: Box::default(),
        };
        Arc::new(Rule {
            backends: shares.filter(|(weight, _)| *weight > 0).map(backend).collect(),
            ..Rule::clone(rule)
        })
    };
    let chosen = canary
        .conditions
        .iter()
        .map(|(condition, gets)| (Some(condition.clone()), weighted(if *gets { canary.total } else { 0 })));
    chosen.chain([(None, weighted(canary.weight))]).collect()
}

fn to_https(entry: &Entry) -> Arc<Entry> {
    let location = Location::Edited { is_https: Some(true), host: None, port: None, path: None };
    let rule = Arc::new(redirect(&entry.rule.route, StatusCode::PERMANENT_REDIRECT, location));
    Arc::new(Entry { rule, ..entry.clone() })
}

/// The entry for `ssl-passthrough`: the rule of the root path. Checks of requests cannot be made, so they close the connection.
fn passthrough(claims: &[Claim], is_closed: bool) -> Option<Entry> {
    let asking =
        claims.iter().filter(|claim| claim.ingress.switches.is_passthrough && !claim.site.host.is_empty());
    let is_root = |path: &&Path| &*path.text == "/" && !matches!(path.kind, PathKind::Root | PathKind::Alias);
    let rule = &asking.flat_map(|claim| &claim.site.paths).find(is_root)?.rule;
    let authenticates = rule.filters.iter().any(Filter::needs_request);
    let rule = if authenticates || is_closed { Arc::new(refusal(&rule.route)) } else { rule.clone() };
    Some(Entry { path: PathMatch::Prefix("".into()), conditions: Box::default(), rule })
}
