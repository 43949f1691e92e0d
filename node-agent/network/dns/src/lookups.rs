//! Joins the queries that a resolver makes for one name with the domains of its search list. Pure: no clock or I/O.
//!
//! A pod that looks for `db` asks for `db.NAMESPACE.svc.ZONE`, `db.svc.ZONE`, `db.ZONE`, `db` in each further domain, and `db`, until one
//! exists. So only the next query, or its absence, tells what a failure means.

use crate::clients::Exchange;
use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use jiff::{SignedDuration, Timestamp};
use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

/// Time within which the next response of a search follows, if it is from the zone.
const PAUSE: SignedDuration = SignedDuration::from_secs(2);
/// The same if it needs an upstream server, which may be silent.
const UPSTREAM_PAUSE: SignedDuration = SignedDuration::from_secs(6);
/// Maximum number of unfinished lookups of a client, and of all. Beyond it, the client's oldest one ends.
const LIMITS: (usize, usize) = (128, 4096);
/// Maximum number of queries of a lookup.
const MAX_ATTEMPTS: u8 = 64;

/// What a resolver has added to the name, in the order of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Suffix {
    /// Nothing yet: a name with many dots is tried before the search.
    NoneYet,
    Namespace,
    Services,
    Zone,
    /// A domain of the node, or of the pod's `dnsConfig`.
    Other,
    /// Nothing, after the search.
    None,
}

/// The names that a program may have asked for if its resolver asks for `name`, as their lengths. Names end with a dot.
fn stems(name: &str, zone: &str) -> Vec<(usize, Suffix)> {
    let without =
        |name: &str, end: &str| name.strip_suffix(end).filter(|stem| stem.ends_with('.')).map(str::len);
    let in_zone = without(name, zone);
    let in_services = in_zone.and_then(|end| without(&name[..end], "svc."));
    let in_namespace = in_services.and_then(|end| Some(name[..end - 1].rfind('.')? + 1));
    let all = [
        (in_namespace, Suffix::Namespace),
        (in_services, Suffix::Services),
        (in_zone, Suffix::Zone),
        (Some(name.len()), Suffix::NoneYet),
    ];
    all.into_iter().filter_map(|(length, suffix)| Some((length?, suffix))).collect()
}

/// A response, with what the zone knows about it.
pub(crate) struct Attempt<'a> {
    pub(crate) exchange: &'a Exchange,
    pub(crate) has_records: bool,
    /// Whether it is about a missing Service in an existing namespace.
    pub(crate) misses_service: bool,
}

/// What a response with an error has turned out to be. Each one gets exactly one verdict.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// Another query of the same lookup has decided; with the client and the response time.
    Search(IpAddr, Duration),
    /// The lookup has failed at this time. The query has the name that the program asked for.
    Failed(Exchange, Timestamp),
}

#[derive(Debug)]
struct Lookup {
    /// The name of the first query, in lower case.
    first: String,
    record: RecordType,
    /// The possible [`stems`] of it, each with the suffix of the last query. The second query leaves one.
    stems: Vec<(usize, Suffix)>,
    /// The last response, if it is an error without a verdict.
    pending: Option<Exchange>,
    /// The code that tells most about the name: that of a missing Service, or else that for the name without a suffix.
    code: Option<ResponseCode>,
    began_without_suffix: bool,
    /// Whether further errors are no news: the failure is reported, or the name lacks only an IPv6 address.
    is_decided: bool,
    attempts: u8,
    last: Timestamp,
}

/// How a query continues a lookup: its rank among other lookups, the stem, of which a longer one is more likely, and the new suffix.
type Continuation = (u8, Reverse<usize>, Suffix);

impl Lookup {
    fn continuation(
        &self,
        name: &str,
        stems: &[(usize, Suffix)],
        code: ResponseCode,
    ) -> Option<Continuation> {
        let of_stem = |&(length, before): &(usize, Suffix)| {
            let is_whole = name.strip_prefix(&self.first[..length])?.is_empty();
            let suffix = stems.iter().find(|stem| stem.0 == length).map(|stem| stem.1);
            let is_other = stems.len() == 1 || (suffix == Some(Suffix::Namespace) && name != self.first);
            let (rank, next) = match (before, suffix) {
                (Suffix::NoneYet, _) if is_whole => return None,
                (_, _) if is_whole && self.began_without_suffix => return None,
                // Resolvers repeat a query after the failure of a server.
                (Suffix::None, _) if is_whole && code == ResponseCode::ServFail => (2, Suffix::None),
                (Suffix::None, _) => return None,
                (_, _) if is_whole => (u8::from(before < Suffix::Zone), Suffix::None),
                (Suffix::NoneYet, Some(next @ Suffix::Namespace))
                | (Suffix::Namespace, Some(next @ Suffix::Services))
                | (Suffix::Services, Some(next @ Suffix::Zone)) => (0, next),
                (Suffix::Zone | Suffix::Other, _) if is_other => {
                    (u8::from(before == Suffix::Other), Suffix::Other)
                }
                _ => return None,
            };
            Some((rank, Reverse(length), next))
        };
        self.stems.iter().filter_map(of_stem).min().filter(|_| self.attempts < MAX_ATTEMPTS)
    }

    fn advance(&mut self, (_, Reverse(length), next): Continuation, first_code: Option<ResponseCode>) {
        if self.attempts == 1 {
            let began = self.stems.iter().find(|stem| stem.0 == length).map(|stem| stem.1);
            self.began_without_suffix = began == Some(Suffix::NoneYet);
            self.code = self.code.or(first_code.filter(|_| self.began_without_suffix));
            // A search that seems to begin later has found the name in the pod's namespace, without such a record.
            self.is_decided = self.record == RecordType::AAAA && began > Some(Suffix::Namespace);
        }
        (self.stems, self.attempts) = (vec![(length, next)], self.attempts + 1);
    }

    fn is_over(&self, now: Timestamp) -> bool {
        let needs_upstream = matches!(self.stems[..], [(_, suffix)] if suffix >= Suffix::Zone);
        now.duration_since(self.last).abs() > if needs_upstream { UPSTREAM_PAUSE } else { PAUSE }
    }

    /// The verdict on the last response, if no other follows.
    fn end(&mut self) -> Option<Verdict> {
        let mut exchange = self.pending.take()?;
        if std::mem::replace(&mut self.is_decided, true) {
            return Some(search(&exchange));
        }
        if let Some(name) = self.stems.last().and_then(|stem| Name::from_ascii(&self.first[..stem.0]).ok()) {
            exchange.query = Query::query(name, self.record);
        }
        exchange.code = self.code.unwrap_or(exchange.code);
        Some(Verdict::Failed(exchange, self.last))
    }
}

fn search(exchange: &Exchange) -> Verdict {
    Verdict::Search(exchange.client.ip(), exchange.took)
}

/// The lookups that may go on.
#[derive(Debug, Default)]
pub(crate) struct Lookups {
    /// By client, and by the time of their last response.
    open: HashMap<IpAddr, Vec<Lookup>>,
    count: usize,
    settled: Timestamp,
}

impl Lookups {
    /// Whether a response without an error can matter.
    pub(crate) fn has_client(&self, client: IpAddr) -> bool {
        self.open.contains_key(&client)
    }

    /// Adds a response. `zone` is in lower case, and ends with a dot.
    pub(crate) fn add(&mut self, attempt: &Attempt<'_>, zone: &str, now: Timestamp) -> Vec<Verdict> {
        let is_due = now.duration_since(self.settled).abs() > PAUSE;
        let mut verdicts = if is_due { self.settle(now) } else { Vec::new() };
        let Exchange { client, query, code, .. } = attempt.exchange;
        let (name, record) = (query.name().to_ascii().to_ascii_lowercase(), query.query_type());
        let (stems, has_failed) = (stems(&name, zone), *code != ResponseCode::NoError);
        let open = self.open.entry(client.ip()).or_default();
        self.count -= open.len();
        let candidates = open.iter().enumerate().filter(|(_, one)| one.record == record && !one.is_over(now));
        let found =
            candidates.filter_map(|(at, one)| Some((one.continuation(&name, &stems, *code)?, at))).min();
        let mut lookup = match found {
            Some((continuation, at)) => {
                let mut lookup = open.remove(at);
                let before = lookup.pending.take();
                lookup.advance(continuation, before.as_ref().map(|before| before.code));
                verdicts.extend(before.as_ref().map(search));
                lookup
            }
            None => Lookup {
                first: name,
                record,
                stems,
                pending: None,
                code: None,
                began_without_suffix: false,
                is_decided: false,
                attempts: 1,
                last: now,
            },
        };
        (lookup.last, lookup.pending) = (now, has_failed.then(|| attempt.exchange.clone()));
        lookup.is_decided |= !has_failed && record == RecordType::AAAA;
        if attempt.misses_service {
            lookup.code = Some(*code);
        }
        let is_last = matches!(lookup.stems[..], [(_, Suffix::None)]);
        // The zone has denied a name of its own, so the domains that may follow need not be awaited.
        let is_denied = lookup.began_without_suffix
            && matches!(lookup.stems[..], [(_, Suffix::Zone)])
            && lookup.first.ends_with(zone);
        if is_last || is_denied {
            verdicts.extend(lookup.end());
        }
        // Most resolvers go on after a name that exists without such a record.
        let may_go_on = has_failed || (found.is_some() && !attempt.has_records);
        if may_go_on && (!is_last || *code == ResponseCode::ServFail) {
            open.push(lookup);
            if open.len() > LIMITS.0 || self.count + open.len() > LIMITS.1 {
                let oldest = open.iter().position(|one| one.pending.is_none()).unwrap_or(0);
                verdicts.extend(open.remove(oldest).end());
            }
        }
        self.count += open.len();
        if open.is_empty() {
            self.open.remove(&client.ip());
        }
        verdicts
    }

    /// Ends the lookups that have not gone on.
    pub(crate) fn settle(&mut self, now: Timestamp) -> Vec<Verdict> {
        let mut verdicts = Vec::new();
        self.open.retain(|_, open| {
            verdicts.extend(open.extract_if(.., |one| one.is_over(now)).filter_map(|mut one| one.end()));
            open.shrink_to(2 * open.len());
            !open.is_empty()
        });
        (self.count, self.settled) = (self.open.values().map(Vec::len).sum(), now);
        verdicts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::tests::exchange;
    use ResponseCode::{NXDomain, NoError, ServFail};

    const SEARCHED: [&str; 4] =
        [".shop.svc.cluster.local.", ".svc.cluster.local.", ".cluster.local.", ".corp.example."];

    /// The names that a pod with `ndots:5` tries.
    fn tried(name: &str) -> Vec<String> {
        SEARCHED.iter().chain(&["."]).map(|suffix| format!("{name}{suffix}")).collect()
    }

    /// The failures after these queries. The Service `web.shop` has an IPv4 address; upstream servers respond with `upstream`, and take
    /// five seconds for a failure.
    fn failures(names: &[String], record: RecordType, upstream: ResponseCode) -> Vec<String> {
        let (mut lookups, mut verdicts) = (Lookups::default(), Vec::new());
        let (mut now, mut errors) = (Timestamp::UNIX_EPOCH, 0);
        for name in names {
            let code = match name.as_str() {
                "web.shop.svc.cluster.local." | "shop.svc.cluster.local." | "example.com." => NoError,
                _ if name.ends_with(".cluster.local.") => NXDomain,
                _ => upstream,
            };
            now += SignedDuration::from_millis(if code == ServFail { 5000 } else { 1 });
            errors += usize::from(code != NoError);
            let mut exchange = exchange(name, code);
            exchange.query = Query::query(exchange.query.name().clone(), record);
            let is_service = name.split_once('.').is_some_and(|(_, rest)| rest == &SEARCHED[0][1..]);
            let attempt = Attempt {
                exchange: &exchange,
                has_records: code == NoError && record == RecordType::A && !name.starts_with("shop"),
                misses_service: is_service && code == NXDomain,
            };
            verdicts.extend(lookups.add(&attempt, "cluster.local.", now));
            assert!(lookups.count <= LIMITS.0);
        }
        verdicts.extend(lookups.settle(now + SignedDuration::from_mins(1)));
        assert_eq!((verdicts.len(), lookups.count, lookups.open.len()), (errors, 0, 0), "{names:?}");
        let failure = |verdict| match verdict {
            Verdict::Failed(exchange, at) => {
                exchange.event(at).query.map(|query| format!("{} {}", query.name, query.code))
            }
            Verdict::Search(..) => None,
        };
        verdicts.into_iter().filter_map(failure).collect()
    }

    #[test]
    fn a_failed_lookup_is_reported_once_with_the_name_of_the_program() {
        for record in [RecordType::A, RecordType::AAAA] {
            for name in
                ["db", "db.shop", "db.shop.svc", "db.shop.svc.cluster.local", "db.shpo", "a.example.com"]
            {
                let names = tried(name);
                assert_eq!(failures(&names, record, NXDomain), [format!("{name} NXDOMAIN")]);
                let absolute = [format!("{name}.")];
                assert_eq!(failures(&absolute, record, NXDomain), [format!("{name} NXDOMAIN")]);
                let with_few_dots = [&absolute, &names[..4]].concat();
                assert_eq!(failures(&with_few_dots, record, NXDomain), [format!("{name} NXDOMAIN")]);
            }
        }
        assert_eq!(failures(&tried("shop"), RecordType::A, NXDomain), ["shop NXDOMAIN"], "a namespace");
    }

    #[test]
    fn a_full_name_of_the_zone_fails_without_a_wait_for_other_domains() {
        let name = "db-2.db.shop.svc.cluster.local";
        let names = [&[format!("{name}.")], &tried(name)[..4]].concat();
        assert_eq!(failures(&names, RecordType::A, ServFail), [format!("{name} NXDOMAIN")]);
        let mut lookups = Lookups::default();
        let verdicts = names[..4].iter().flat_map(|name| {
            let attempt =
                Attempt { exchange: &exchange(name, NXDomain), has_records: false, misses_service: false };
            lookups.add(&attempt, "cluster.local.", Timestamp::UNIX_EPOCH)
        });
        assert!(matches!(verdicts.last(), Some(Verdict::Failed(..))));
    }

    #[test]
    fn a_dead_upstream_server_is_blamed_only_for_names_outside() {
        for (name, code) in [("db", "NXDOMAIN"), ("db.shop", "NXDOMAIN"), ("a.example.com", "SERVFAIL")] {
            // glibc and Go repeat such a query and go on; musl repeats it and gives up.
            for order in [&[0, 1, 2, 3, 3, 4, 4][..], &[0, 1, 2, 3, 3, 3]] {
                let names: Vec<String> = order.iter().map(|at| tried(name)[*at].clone()).collect();
                assert_eq!(failures(&names, RecordType::A, ServFail), [format!("{name} {code}")]);
            }
        }
    }

    #[test]
    fn attempts_before_a_success_are_no_failures() {
        for (name, attempts) in
            [("web.shop", 2), ("web.shop.svc", 3), ("web.shop.svc.cluster.local", 5), ("example.com", 5)]
        {
            for upstream in [NXDomain, ServFail] {
                assert_eq!(failures(&tried(name)[..attempts], RecordType::A, upstream), [""; 0], "{name}");
            }
        }
        for name in ["web", "web.shop"] {
            assert_eq!(failures(&tried(name), RecordType::AAAA, NXDomain), [""; 0], "{name} has IPv4");
        }
    }

    #[test]
    fn concurrent_lookups_stay_apart_and_are_limited() {
        let all = ["db", "example.com", "db.shop", "db"].map(tried);
        let mixed: Vec<String> = (0..5).flat_map(|at| all.iter().map(move |one| one[at].clone())).collect();
        assert_eq!(
            failures(&mixed, RecordType::A, NXDomain),
            ["db NXDOMAIN", "db.shop NXDOMAIN", "db NXDOMAIN"]
        );
        let flood: Vec<String> = (0..300).map(|number| format!("n{number}.example.")).collect();
        assert_eq!(failures(&flood, RecordType::A, NXDomain).len(), 300);
    }
}
