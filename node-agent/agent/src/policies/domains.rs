//! The addresses that pods got for DNS names in their network policies, and until when they may connect to them. Pure: no clock or I/O.

use skep_object::domain;
use skep_policy::{Origin, Refused};
use skep_reports::ResolvedDomain;
use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

/// How long an address stays allowed when its record has expired: clients connect a little later, and some ask less often.
const GRACE: Duration = Duration::from_secs(60);
/// Maximum time to live of a record.
const MAX_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of addresses of a name. Those that expire first make room.
const MAX_PER_NAME: usize = 500;
/// Maximum number of addresses of all names together. Those of the namespace that has most make room.
const MAX_ADDRESSES: usize = 16_384;
/// How many more make room then, so that not every lookup has to search for them.
const SPARE: usize = 128;
/// How long a policy is reported after it has lost addresses.
const REPORTED_FOR: Duration = Duration::from_secs(600);

/// The lowest address in the order of [`IpAddr`].
const FIRST: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// A name with one of its addresses.
type Key = (Box<str>, IpAddr);

/// Names with their addresses, and for how many seconds these stay allowed.
pub(super) type SavedDomains = Vec<(Box<str>, IpAddr, u64)>;

/// The addresses of DNS names. Times are those since the start of the agent.
#[derive(Debug, Default)]
pub(super) struct DomainAddresses {
    /// Until when each address is allowed.
    allowed: BTreeMap<Key, Duration>,
    /// The policies with each pattern.
    pub(super) owners: BTreeMap<Box<str>, BTreeSet<Arc<Origin>>>,
    /// Policies that have lost addresses to make room, and until when they are reported.
    displaced: BTreeMap<Arc<Origin>, Duration>,
    /// Number of changes, also of times.
    pub(super) changes: u64,
    /// This number when the last address was added.
    pub(super) last_added: u64,
}

/// The address that expires first.
fn first_to_expire<'a>(allowed: impl Iterator<Item = (&'a Key, &'a Duration)>) -> Option<Key> {
    allowed.min_by_key(|(_, until)| **until).map(|(key, _)| key.clone())
}

impl DomainAddresses {
    /// Takes over what an earlier agent has saved. The time in which no agent ran does not count.
    pub(super) fn restore(saved: SavedDomains, now: Duration) -> Self {
        let until = |seconds| now + Duration::from_secs(seconds).clamp(GRACE, MAX_LIFETIME + GRACE);
        let allowed = saved.into_iter().map(|(name, address, seconds)| ((name, address), until(seconds)));
        Self { allowed: allowed.collect(), ..Self::default() }
    }

    /// All addresses for the next agent.
    pub(super) fn saved(&self, now: Duration) -> SavedDomains {
        let left = |until: &Duration| until.saturating_sub(now).as_secs();
        self.allowed.iter().map(|((name, address), until)| (name.clone(), *address, left(until))).collect()
    }

    /// The addresses of each name.
    pub(super) fn by_name(&self) -> BTreeMap<Box<str>, Vec<IpAddr>> {
        let mut by_name: BTreeMap<Box<str>, Vec<IpAddr>> = BTreeMap::new();
        for (name, address) in self.allowed.keys() {
            by_name.entry(name.clone()).or_default().push(*address);
        }
        by_name
    }

    fn of_name(&self, name: &str) -> impl Iterator<Item = (&Key, &Duration)> {
        let first: Key = (name.into(), FIRST);
        self.allowed.range(first..).take_while(move |((known, _), _)| **known == *name)
    }

    /// Allows the addresses that a name has now.
    pub(super) fn add(&mut self, resolved: &ResolvedDomain, now: Duration) {
        let lifetime = Duration::from_secs(resolved.seconds.into()).min(MAX_LIFETIME);
        let until = now + lifetime + GRACE;
        self.changes += 1;
        for address in &resolved.addresses {
            match self.allowed.entry((resolved.name.clone(), *address)) {
                Entry::Occupied(mut known) => {
                    let before = known.get_mut();
                    *before = until.max(*before);
                }
                Entry::Vacant(new) => {
                    new.insert(until);
                    self.last_added = self.changes;
                }
            }
        }
        while self.of_name(&resolved.name).count() > MAX_PER_NAME {
            self.remove(first_to_expire(self.of_name(&resolved.name)));
        }
        if self.allowed.len() > MAX_ADDRESSES {
            self.make_room(now);
        }
    }

    /// Removes addresses of the namespaces that have most, those that expire first. ClusterNetworkPolicies count as one namespace. A name
    /// that several namespaces allow counts for each, and stays as long as it would for the one that has fewest.
    fn make_room(&mut self, now: Duration) {
        let policies = |name: &str| {
            let patterns = domain::patterns_of(name);
            patterns.filter_map(|pattern| self.owners.get(pattern.as_str())).flatten().collect::<Vec<_>>()
        };
        let mut by_namespaces: BTreeMap<BTreeSet<&str>, Vec<(Duration, &Key)>> = BTreeMap::new();
        let all: Vec<(Duration, &Key)> = self.allowed.iter().map(|(key, until)| (*until, key)).collect();
        for same_name in all.chunk_by(|(_, a), (_, b)| a.0 == b.0) {
            let namespaces = policies(&same_name[0].1.0).into_iter().map(|policy| &*policy.namespace);
            by_namespaces.entry(namespaces.collect()).or_default().extend(same_name);
        }
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for (namespaces, addresses) in &by_namespaces {
            namespaces.iter().for_each(|namespace| *counts.entry(namespace).or_default() += addresses.len());
        }
        let mut ranked = Vec::new();
        for (namespaces, addresses) in &by_namespaces {
            // Names that no policy has any more go first.
            let count = namespaces.iter().map(|namespace| counts[namespace]).min().unwrap_or(usize::MAX);
            ranked.extend(addresses.iter().map(|&(until, key)| (Reverse(count), until, key)));
        }
        let excess = ranked.len() - (MAX_ADDRESSES - SPARE);
        let (removed, ..) = ranked.select_nth_unstable(excess);
        let valid = removed.iter().filter(|(_, until, _)| *until > now);
        let losers = valid.flat_map(|(.., (name, _))| policies(name));
        self.displaced.extend(losers.map(|policy| (policy.clone(), now + REPORTED_FOR)));
        let removed: Vec<Key> = removed.iter().map(|(.., key)| Key::clone(key)).collect();
        removed.iter().for_each(|key| _ = self.allowed.remove(key));
    }

    /// The policies that have lately lost addresses to make room.
    pub(super) fn displaced(&self) -> Vec<Refused> {
        let refused = |policy: &Arc<Origin>| {
            let owner = match &*policy.namespace {
                "" => "ClusterNetworkPolicies need more than their".to_owned(),
                namespace => format!("the namespace {namespace} needs more than its"),
            };
            let message = format!(
                "{policy}: addresses of its DNS names stop being allowed early on this node, because {owner} share of the \
                 {MAX_ADDRESSES} addresses of such names. Use fewer names or narrower patterns, or allow address ranges"
            );
            Refused { policy: policy.clone(), message }
        };
        self.displaced.keys().map(refused).collect()
    }

    fn remove(&mut self, key: Option<Key>) {
        key.and_then(|key| self.allowed.remove(&key));
    }

    /// Whether the time of any address or report is over.
    pub(super) fn has_expired(&self, now: Duration) -> bool {
        self.allowed.values().chain(self.displaced.values()).any(|until| *until <= now)
    }

    /// Removes addresses whose time is over, except those to which pods are connected.
    pub(super) fn remove_expired(&mut self, now: Duration, connected: &BTreeSet<IpAddr>) {
        let before = self.allowed.len() + self.displaced.len();
        self.displaced.retain(|_, until| *until > now);
        self.allowed.retain(|(_, address), until| *until > now || connected.contains(address));
        self.changes += u64::from(self.allowed.len() + self.displaced.len() != before);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn resolved(name: &str, addresses: impl IntoIterator<Item = u32>, seconds: u32) -> ResolvedDomain {
        let addresses = addresses.into_iter().map(|address| Ipv4Addr::from(address).into()).collect();
        ResolvedDomain { name: name.into(), addresses, seconds }
    }

    fn address(number: u32) -> IpAddr {
        Ipv4Addr::from(number).into()
    }

    #[test]
    fn addresses_are_allowed_until_their_record_has_expired_and_no_pod_is_connected() {
        let mut domains = DomainAddresses::default();
        domains.add(&resolved("a.example", [1, 2, 3], 10), SECOND);
        domains.add(&resolved("a.example", [2], 30), 2 * SECOND);
        let end = 11 * SECOND + GRACE;
        assert!(!domains.has_expired(end - SECOND) && domains.has_expired(end));
        domains.remove_expired(end, &BTreeSet::from([address(3)]));
        let left = BTreeMap::from([("a.example".into(), vec![address(2), address(3)])]);
        assert_eq!(domains.by_name(), left);
        domains.remove_expired(32 * SECOND + GRACE, &BTreeSet::new());
        assert_eq!(domains.by_name(), BTreeMap::new());
    }

    #[test]
    fn changes_tell_whether_an_address_is_new() {
        let mut domains = DomainAddresses::default();
        domains.add(&resolved("a.example", [1], 10), SECOND);
        assert_eq!((domains.changes, domains.last_added), (1, 1));
        domains.add(&resolved("a.example", [1], 10), 5 * SECOND);
        assert_eq!((domains.changes, domains.last_added), (2, 1), "only its time is new");
        domains.remove_expired(6 * SECOND, &BTreeSet::new());
        assert_eq!(domains.changes, 2);
        domains.add(&resolved("b.example", [1], 10), 5 * SECOND);
        assert_eq!((domains.changes, domains.last_added), (3, 3));
    }

    #[test]
    fn the_next_agent_allows_the_same_addresses_for_the_remaining_time() {
        let mut domains = DomainAddresses::default();
        domains.add(&resolved("a.example", [1], 600), SECOND);
        domains.add(&resolved("b.example", [2], 0), SECOND);
        let saved = domains.saved(101 * SECOND);
        assert_eq!(saved[0], ("a.example".into(), address(1), 560));
        let restored = DomainAddresses::restore(saved, SECOND);
        assert_eq!(restored.by_name(), domains.by_name());
        assert!(!restored.has_expired(GRACE) && restored.has_expired(GRACE + SECOND), "b.example");
        assert_eq!((restored.changes, restored.last_added), (0, 0), "they are in the maps already");
    }

    #[test]
    fn addresses_that_expire_first_make_room() {
        let mut domains = DomainAddresses::default();
        domains.add(&resolved("old.example", [1], 0), SECOND);
        for round in 1..=3 {
            let addresses = (round * 300..).take(300);
            domains.add(&resolved("a.example", addresses, 60), round * SECOND);
        }
        assert_eq!(domains.of_name("a.example").count(), MAX_PER_NAME);
        let newest = domains.of_name("a.example").filter(|((_, ip), _)| *ip >= address(900));
        assert_eq!(newest.count(), 300);
        for number in 0..MAX_ADDRESSES as u32 {
            domains.add(&resolved(&format!("n{number}.example"), [number], 3600), SECOND);
        }
        assert_eq!(domains.allowed.len(), MAX_ADDRESSES + 1 + MAX_PER_NAME - 4 * (SPARE + 1));
        assert_eq!(domains.of_name("old.example").count() + domains.of_name("a.example").count(), 0);
    }

    #[test]
    fn the_namespace_with_most_addresses_makes_room_and_is_named() {
        let policy = |namespace: &str| {
            let (name, uid, api_version) = ("names".into(), "u".into(), "networking.k8s.io/v1".into());
            Arc::new(Origin { namespace: namespace.into(), name, uid, kind: "NetworkPolicy", api_version })
        };
        let mut domains = DomainAddresses::default();
        // The large namespace also allows the name of the small one.
        for (pattern, namespace) in [("api.example", "shop"), ("*.example", "crawler")] {
            domains.owners.insert(pattern.into(), BTreeSet::from([policy(namespace)]));
        }
        domains.add(&resolved("api.example", 0..10, 0), SECOND);
        for number in 0..200 {
            domains.add(&resolved(&format!("n{number}.example"), (number * 100..).take(100), 3600), SECOND);
            assert!(domains.allowed.len() <= MAX_ADDRESSES);
        }
        assert_eq!(domains.of_name("api.example").count(), 10, "although they expire first");
        assert!(domains.allowed.len() >= MAX_ADDRESSES - SPARE, "one namespace may use nearly all");
        let [Refused { message, .. }] = &domains.displaced()[..] else { panic!("{:?}", domains.displaced()) };
        assert!(
            message.starts_with("NetworkPolicy crawler/names: ") && message.contains("namespace crawler")
        );
        domains.remove_expired(SECOND + REPORTED_FOR, &BTreeSet::new());
        assert_eq!(domains.displaced(), []);
    }
}
