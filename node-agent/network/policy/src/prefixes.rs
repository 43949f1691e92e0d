//! Verdicts as entries of a longest-prefix table.

use skep_abi::policy::{verdict, verdict_prefix};

use crate::traffic::{ALL_PORTS, PROTOCOLS, Range, Traffic, combine};

/// A verdict for all protocols, for one of them, or for an aligned range of its ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    /// IP protocol; zero for all.
    pub(crate) proto: u8,
    /// The first port.
    pub(crate) port: u16,
    /// Length of the prefix ([`verdict_prefix`]).
    pub(crate) length: u32,
    /// One of [`verdict`].
    pub(crate) verdict: u32,
}

/// The entries that allow exactly `allowed`, if `otherwise` is allowed where no entry applies. Uses few entries, and entries that deny only
/// where necessary, since any entry may be missing from a full table.
pub(crate) fn entries(allowed: &Traffic, otherwise: &Traffic) -> Vec<Entry> {
    let mut entries = Vec::new();
    // Protocols without ports have no entry of their own, so that for all protocols is the only one for them.
    let all = (allowed.others != otherwise.others).then_some(allowed.others);
    if let Some(is_allowed) = all {
        let verdict = verdict_of(is_allowed);
        entries.push(Entry { proto: 0, port: 0, length: verdict_prefix::CLASS, verdict });
    }
    for (index, proto) in PROTOCOLS.into_iter().enumerate() {
        let otherwise = match all {
            Some(is_allowed) => all_or_none(is_allowed),
            None => otherwise.ports[index].as_slice(),
        };
        entries.extend(of_protocol(proto, &allowed.ports[index], otherwise));
    }
    entries
}

fn of_protocol(proto: u8, allowed: &[Range], otherwise: &[Range]) -> Vec<Entry> {
    let direct = differences(proto, allowed, otherwise);
    let mut choices = vec![direct];
    if choices[0].iter().all(|entry| entry.verdict == verdict::ALLOW) {
        // Repeating what is allowed anyway can join ranges.
        choices.push(differences(proto, allowed, &[]));
    } else {
        // A verdict for the protocol, and exceptions.
        for is_allowed in [false, true] {
            let mut entries = differences(proto, allowed, all_or_none(is_allowed));
            let verdict = verdict_of(is_allowed);
            entries.push(Entry { proto, port: 0, length: verdict_prefix::PROTO, verdict });
            choices.push(entries);
        }
    }
    choices.into_iter().min_by_key(Vec::len).unwrap_or_default()
}

/// Entries for the ports whose verdict is another one than `otherwise`.
fn differences(proto: u8, allowed: &[Range], otherwise: &[Range]) -> Vec<Entry> {
    let opened = combine(allowed, otherwise, |a, b| a && !b);
    let closed = combine(allowed, otherwise, |a, b| !a && b);
    let mut entries = Vec::new();
    for (ranges, verdict) in [(opened, verdict::ALLOW), (closed, verdict::DENY)] {
        for (port, bits) in ranges.into_iter().flat_map(aligned) {
            entries.push(Entry { proto, port, length: verdict_prefix::PROTO + bits, verdict });
        }
    }
    entries
}

/// The fewest aligned ranges that make up a range: their first ports, and the number of bits that each fixes.
fn aligned((first, last): Range) -> Vec<(u16, u32)> {
    let (mut port, end) = (u32::from(first), u32::from(last) + 1);
    let mut ranges = Vec::new();
    while port < end {
        let bits = port.trailing_zeros().min((end - port).ilog2());
        ranges.push((port as u16, u16::BITS - bits));
        port += 1 << bits;
    }
    ranges
}

fn verdict_of(is_allowed: bool) -> u32 {
    if is_allowed { verdict::ALLOW } else { verdict::DENY }
}

fn all_or_none(is_all: bool) -> &'static [Range] {
    if is_all { &[ALL_PORTS] } else { &[] }
}

#[cfg(test)]
mod tests {
    use skep_abi::proto::{ICMP, SCTP, TCP, UDP};

    use super::*;

    /// What a longest-prefix table with these entries says.
    fn found(entries: &[Entry], proto: u8, port: u16) -> Option<bool> {
        let applies = |entry: &&Entry| match entry.length.checked_sub(verdict_prefix::PROTO) {
            None => true,
            Some(bits) => {
                let ignored = u16::BITS - bits;
                entry.proto == proto && u32::from(port) >> ignored == u32::from(entry.port) >> ignored
            }
        };
        let longest = entries.iter().filter(applies).max_by_key(|entry| entry.length)?;
        Some(longest.verdict == verdict::ALLOW)
    }

    fn check(allowed: &Traffic, otherwise: &Traffic) -> Vec<Entry> {
        let entries = entries(allowed, otherwise);
        let bounds = allowed.ports.iter().chain(&otherwise.ports).flatten();
        let near =
            bounds.flat_map(|&(first, last)| [first.saturating_sub(1), first, last, last.saturating_add(1)]);
        let ports: Vec<u16> = near.chain([0, 1, 443, u16::MAX]).collect();
        for proto in [TCP, UDP, SCTP, ICMP] {
            for &port in &ports {
                let port = if proto == ICMP { 0 } else { port };
                let verdict = found(&entries, proto, port).unwrap_or_else(|| otherwise.contains(proto, port));
                assert_eq!(verdict, allowed.contains(proto, port), "{proto} {port}: {entries:?}");
            }
        }
        entries
    }

    #[test]
    fn ranges_become_few_aligned_prefixes() {
        assert_eq!(aligned((80, 80)), [(80, 16)]);
        assert_eq!(aligned((8080, 8090)), [(8080, 13), (8088, 15), (8090, 16)]);
        assert_eq!(aligned(ALL_PORTS), [(0, 0)]);
        assert_eq!(aligned((1, u16::MAX)).len(), 16);
        assert_eq!(aligned((u16::MAX, u16::MAX)), [(u16::MAX, 16)]);
    }

    #[test]
    fn rules_without_ports_need_one_entry() {
        assert_eq!(check(&Traffic::all(), &Traffic::default()).len(), 1);
        assert_eq!(check(&Traffic::all(), &Traffic::range(TCP, (80, 90))).len(), 1);
        assert_eq!(check(&Traffic::default(), &Traffic::all()).len(), 1);
        assert_eq!(check(&Traffic::all(), &Traffic::all()), []);
        assert_eq!(check(&Traffic::default(), &Traffic::default()), []);
    }

    #[test]
    fn entries_join_what_is_allowed_anyway() {
        let joined = check(&Traffic::range(TCP, (80, 83)), &Traffic::range(TCP, (81, 81)));
        assert_eq!(joined, [Entry { proto: TCP, port: 80, length: 150, verdict: verdict::ALLOW }]);
    }

    #[test]
    fn only_exceptions_are_denied() {
        let web = Traffic::range(TCP, (80, 80));
        assert_eq!(check(&Traffic::all().without(&web), &Traffic::all()).len(), 1);
        assert_eq!(check(&Traffic::all().without(&web), &Traffic::default()).len(), 2);
        let no_tcp_but_web = Traffic::all().without(&Traffic::range(TCP, ALL_PORTS)).or(&web);
        assert_eq!(check(&no_tcp_but_web, &Traffic::all()).len(), 2);
        let additions = check(&Traffic::range(UDP, (1, u16::MAX)).or(&web), &web);
        assert!(additions.iter().all(|entry| entry.verdict == verdict::ALLOW), "{additions:?}");
    }

    #[test]
    fn random_sets_are_allowed_exactly() {
        let mut random = skep_testing::Random::new(1);
        for _ in 0..300 {
            let mut set = || {
                let mut set = if random.one_in(3) { Traffic::all() } else { Traffic::default() };
                for _ in 0..random.below(4) {
                    let first = random.below(100_u16) * 655;
                    let last = first.saturating_add(random.pick(&[0, 1, 7, 3000, u16::MAX]));
                    let range = Traffic::range(random.pick(&PROTOCOLS), (first, last));
                    set = if random.one_in(2) { set.or(&range) } else { set.without(&range) };
                }
                set
            };
            let (allowed, otherwise) = (set(), set());
            check(&allowed, &otherwise);
        }
    }
}
