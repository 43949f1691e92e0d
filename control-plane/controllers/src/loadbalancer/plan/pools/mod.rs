//! Which Service gets which addresses of pools.
//!
//! The statuses of Services are the only record. A Service keeps an address as long as it may have it; of two that may not share one, the
//! older one does. An address is assigned only when no other status has it any more, except those of Services that share it.

use super::{Decision, Problem};
use crate::loadbalancer::model::{Cluster, Service};
use crate::loadbalancer::request::family;
use crate::runtime::Key;
use skep_pools::{Pool, Range};
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::IpAddr;

/// How many addresses with its sharing key a Service tries before it gets one of its own. It bounds the cost of one key for many Services.
const SHARING_TRIES: usize = 16;

/// Why a Service lacks an address of a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::loadbalancer) enum Refusal {
    /// What it asks for is malformed, with the reason.
    Malformed(String),
    /// The requested pool does not exist.
    NoSuchPool(String),
    /// The pool is for other namespaces.
    NotAdmitted(String),
    /// The requested address is in no pool, or not in the requested one.
    Outside(IpAddr, Option<String>),
    /// The requested address is that of a node or of the API servers.
    Reserved(IpAddr, String),
    /// Another Service has the requested address, with the reason why they cannot share it.
    Taken(IpAddr, Key, &'static str),
    /// No pool that the Service may use has addresses of this family.
    NoFamily(String),
    /// These pools have no free address of this family.
    Exhausted(String, Vec<String>),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const LIST: &str = "`kubectl get addresspools` lists the pools";
        match self {
            Refusal::Malformed(why) => f.write_str(why),
            Refusal::NoSuchPool(name) => {
                write!(
                    f,
                    "the AddressPool {name} does not exist: correct the annotation address-pool; {LIST}"
                )
            }
            Refusal::NotAdmitted(name) => write!(
                f,
                "the AddressPool {name} is for other namespaces: use another pool, or add this namespace to the pool"
            ),
            Refusal::Outside(ip, None) => {
                write!(
                    f,
                    "the requested address {ip} is in no AddressPool: request another one, or add it to a pool; {LIST}"
                )
            }
            Refusal::Outside(ip, Some(name)) => write!(
                f,
                "the requested address {ip} is not in the requested AddressPool {name}: request only one of the two"
            ),
            Refusal::Reserved(ip, owner) => {
                write!(f, "the requested address {ip} belongs to {owner}: request another one")
            }
            Refusal::Taken(ip, Key { namespace, name }, why) => write!(
                f,
                "the requested address {ip} belongs to the Service {namespace}/{name}, and {why}: request another address, or \
                 change one of the Services"
            ),
            Refusal::NoFamily(family) => write!(
                f,
                "no AddressPool that this Service may use has {family} addresses: add some to a pool, or change the Service's \
                 ipFamilies; {LIST}"
            ),
            Refusal::Exhausted(family, pools) => write!(
                f,
                "no {family} address is free in the AddressPool {}: add addresses to the pool, or delete a Service that has one",
                pools.join(" or ")
            ),
        }
    }
}

/// How much of a pool is in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::loadbalancer) struct Usage {
    pub(in crate::loadbalancer) pool: String,
    pub(in crate::loadbalancer) assigned: u128,
    pub(in crate::loadbalancer) available: u128,
}

/// Whether a Service asks for one of the pools, or for an address in one.
pub(super) fn is_requested(service: &Service, cluster: &Cluster) -> bool {
    let request = &service.request;
    let is_named = |pool: &Pool| request.pool.as_ref() == Some(&pool.name);
    cluster.pools.iter().any(|pool| is_named(pool) || request.addresses.iter().any(|ip| pool.contains(*ip)))
}

/// Whether any pool assigns addresses to a Service that does not ask for them.
pub(super) fn is_offered(key: &Key, cluster: &Cluster) -> bool {
    cluster.pools.iter().any(|pool| offers(pool, key))
}

fn offers(pool: &Pool, key: &Key) -> bool {
    pool.auto_assign && pool.admits(&key.namespace)
}

/// Decides on the Services of `keys`; the others only occupy addresses.
pub(super) fn plan(
    keys: &[&Key],
    services: &BTreeMap<Key, Service>,
    cluster: &Cluster,
) -> (Vec<Decision>, Vec<Usage>) {
    let mut candidates: Vec<_> = keys.iter().filter_map(|key| services.get_key_value(*key)).collect();
    candidates.sort_by_key(|(key, service)| (&service.created, *key));
    let mut ledger = Ledger::new(cluster);
    let mut kept: Vec<Vec<IpAddr>> = vec![Vec::new(); candidates.len()];
    // An address that may have been written must not displace one that has been.
    for is_promised in [false, true] {
        for (&(key, service), kept) in candidates.iter().zip(&mut kept) {
            let held = if is_promised { &service.promised } else { service.pool_addresses() };
            held.iter().for_each(|ip| ledger.keep(key, service, *ip, kept));
        }
    }
    let kept_by: HashMap<&Key, &Vec<IpAddr>> = candidates.iter().map(|(key, _)| *key).zip(&kept).collect();
    for (key, service) in services {
        let held = service.pool_addresses().iter().chain(&service.promised);
        let lost = held.filter(|ip| !kept_by.get(key).is_some_and(|kept| kept.contains(ip)));
        for ip in lost.chain(&service.other_addresses) {
            ledger.occupied.entry(*ip).or_default().push(key);
        }
    }
    // Otherwise a Service could get by chance the address that another one asks for.
    let mut candidates: Vec<_> = candidates.into_iter().zip(kept).collect();
    candidates.sort_by_key(|((_, service), _)| service.request.addresses.is_empty());
    let mut decisions = Vec::new();
    for ((key, service), mut addresses) in candidates {
        let problem = ledger.complete(key, service, &mut addresses).map(Problem::Pool);
        addresses.sort_by_key(|ip| service.families.iter().position(|wanted| wanted == family(*ip)));
        let is_written = addresses == service.pool_addresses() && !service.has_addresses();
        decisions.push(Decision { service: key.clone(), write: (!is_written).then_some(addresses), problem });
    }
    (decisions, cluster.pools.iter().map(|pool| ledger.usage(pool)).collect())
}

/// The Services that have one address.
struct Users<'a> {
    first: (&'a Key, &'a Service),
    /// One of those that only nodes with an endpoint answer.
    local: Option<(&'a Key, &'a Service)>,
    ports: HashMap<&'a str, &'a Key>,
}

impl<'a> Users<'a> {
    /// A Service with which another one cannot share the address, and why.
    fn objection(&self, key: &Key, service: &Service, pool: &Pool) -> Option<(&'a Key, &'static str)> {
        let (first, of_first) = self.first;
        if service.request.sharing_key.is_none()
            || service.request.sharing_key != of_first.request.sharing_key
        {
            return Some((first, "they lack the same value in the annotation metallb.io/allow-shared-ip"));
        }
        // Keys are no secrets. A stranger's port 80 at the address would get certificates for the names that lead there.
        if key.namespace != first.namespace && pool.namespaces.is_empty() {
            return Some((
                first,
                "sharing between namespaces needs a pool that lists both in spec.namespaces",
            ));
        }
        if let Some(owner) = service.ports.iter().find_map(|port| self.ports.get(port.as_str())) {
            return Some((owner, "they have a port in common"));
        }
        let (local, of_local) = self.local.filter(|_| service.is_local)?;
        let has_same_pods =
            local.namespace == key.namespace && of_local.request.selector == service.request.selector;
        (!has_same_pods)
            .then_some((local, "both have externalTrafficPolicy: Local, but select different pods"))
    }
}

/// The owner of the reserved addresses that are no node's.
pub(in crate::loadbalancer) const API_SERVER: &str = "the API server";

/// Who has which address.
struct Ledger<'a> {
    cluster: &'a Cluster,
    users: HashMap<IpAddr, Users<'a>>,
    /// Addresses that Services have otherwise, or are about to lose. They are not assigned, but displace nobody: anybody who may create a
    /// Service may name an external IP.
    occupied: HashMap<IpAddr, Vec<&'a Key>>,
    /// The addresses by namespace and sharing key.
    shared: HashMap<(&'a str, &'a str), Vec<IpAddr>>,
    /// For each range, the offset below which no address is free.
    searched: BTreeMap<Range, u128>,
}

impl<'a> Ledger<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        let (users, occupied, shared, searched) = Default::default();
        Ledger { cluster, users, occupied, shared, searched }
    }

    /// Lets a Service keep an address if it may still have it, and adds it to `kept`.
    fn keep(&mut self, key: &'a Key, service: &'a Service, ip: IpAddr, kept: &mut Vec<IpAddr>) {
        let is_other = |other: &IpAddr| family(*other) == family(ip) && *other != ip;
        let is_wanted = service.has_family(ip)
            && !kept.iter().any(|other| family(*other) == family(ip))
            && !service.request.addresses.iter().any(is_other);
        // Any node can name any address as its own, so that displaces nobody.
        let is_of_server = self.cluster.reserved.get(&ip).is_some_and(|owner| owner == API_SERVER);
        if is_wanted && !is_of_server && self.check_use(key, service, ip).is_ok() {
            self.enter(key, service, ip);
            kept.push(ip);
        }
    }

    /// Adds the addresses that a Service lacks. If it lacks one that it needs, it gets none.
    fn complete(
        &mut self,
        key: &'a Key,
        service: &'a Service,
        addresses: &mut Vec<IpAddr>,
    ) -> Option<Refusal> {
        let request = &service.request;
        if let Some(why) = &request.malformed {
            return Some(Refusal::Malformed(why.clone()));
        }
        let (mut new, mut lacking) = (Vec::new(), Vec::new());
        for wanted in
            service.families.iter().filter(|wanted| !addresses.iter().any(|ip| family(*ip) == *wanted))
        {
            let requested = request.addresses.iter().find(|ip| family(**ip) == wanted);
            let found = match requested {
                Some(ip) => self.check(key, service, *ip).map(|()| *ip),
                None => self.choose(key, service, wanted),
            };
            match found {
                Ok(ip) => new.push(ip),
                Err(refusal) if request.prefers_dual_stack && requested.is_none() => lacking.push(refusal),
                Err(refusal) => return Some(refusal),
            }
        }
        for ip in new {
            self.enter(key, service, ip);
            addresses.push(ip);
        }
        // That no pool has a second family is no news for a Service that only prefers it.
        lacking.sort_by_key(|refusal| matches!(refusal, Refusal::NoFamily(_)));
        let matters = |refusal: &Refusal| addresses.is_empty() || !matches!(refusal, Refusal::NoFamily(_));
        lacking.into_iter().find(matters)
    }

    /// The pool with this name, if the Service may use it.
    fn named(&self, key: &Key, name: &str) -> Result<&'a Pool, Refusal> {
        let pool = self.cluster.pools.iter().find(|pool| pool.name == name);
        let pool = pool.ok_or_else(|| Refusal::NoSuchPool(name.to_owned()))?;
        if pool.admits(&key.namespace) { Ok(pool) } else { Err(Refusal::NotAdmitted(name.to_owned())) }
    }

    /// Checks that a Service may get an address.
    fn check(&self, key: &Key, service: &Service, ip: IpAddr) -> Result<(), Refusal> {
        self.check_use(key, service, ip)?;
        self.cluster.reserved.get(&ip).map_or(Ok(()), |owner| Err(Refusal::Reserved(ip, owner.clone())))
    }

    /// The same regardless of the addresses of machines.
    fn check_use(&self, key: &Key, service: &Service, ip: IpAddr) -> Result<(), Refusal> {
        let pool = match &service.request.pool {
            Some(name) => Some(self.named(key, name)?).filter(|pool| pool.contains(ip)),
            // Pools overlap only if they were written at the same time.
            None => (self.cluster.pools.iter().map(|pool| &**pool).filter(|pool| pool.contains(ip)))
                .min_by_key(|pool| !pool.admits(&key.namespace)),
        };
        let pool = pool.ok_or_else(|| Refusal::Outside(ip, service.request.pool.clone()))?;
        if !pool.admits(&key.namespace) {
            return Err(Refusal::NotAdmitted(pool.name.clone()));
        }
        let occupant = self.occupied.get(&ip).and_then(|keys| keys.iter().find(|other| **other != key));
        let objection = self.users.get(&ip).and_then(|users| users.objection(key, service, pool));
        let occupant =
            occupant.map(|other| (*other, "that Service has it as an external IP or in its status"));
        objection.or(occupant).map_or(Ok(()), |(other, why)| Err(Refusal::Taken(ip, other.clone(), why)))
    }

    /// An address for a Service that requests none of this family: one to share, or the lowest free one of the first pool.
    fn choose(&mut self, key: &'a Key, service: &'a Service, wanted: &str) -> Result<IpAddr, Refusal> {
        let sharing_key = service.request.sharing_key.as_deref();
        let shared =
            sharing_key.and_then(|sharing_key| self.shared.get(&(key.namespace.as_str(), sharing_key)));
        let mut shared = shared.into_iter().flatten().rev().take(SHARING_TRIES);
        if let Some(ip) = shared.find(|ip| family(**ip) == wanted && self.check(key, service, **ip).is_ok()) {
            return Ok(*ip);
        }
        let mut pools: Vec<&Pool> = match &service.request.pool {
            Some(name) => vec![self.named(key, name)?],
            None => self.cluster.pools.iter().map(|pool| &**pool).filter(|pool| offers(pool, key)).collect(),
        };
        let has_family = |range: &&Range| family(range.first) == wanted;
        pools.retain(|pool| pool.ranges.iter().any(|range| has_family(&range)));
        pools.sort_by_key(|pool| (pool.namespaces.is_empty(), &pool.name));
        let mut ranges = pools.iter().flat_map(|pool| &pool.ranges).filter(has_family);
        ranges.find_map(|range| self.lowest_free(range)).ok_or_else(|| match pools.is_empty() {
            true => Refusal::NoFamily(wanted.to_owned()),
            false => {
                Refusal::Exhausted(wanted.to_owned(), pools.iter().map(|pool| pool.name.clone()).collect())
            }
        })
    }

    fn lowest_free(&mut self, range: &Range) -> Option<IpAddr> {
        let offset = self.searched.entry(*range).or_default();
        loop {
            let ip = range.nth(*offset)?;
            if !(self.users.contains_key(&ip)
                || self.occupied.contains_key(&ip)
                || self.cluster.reserved.contains_key(&ip))
            {
                return Some(ip);
            }
            *offset += 1;
        }
    }

    fn enter(&mut self, key: &'a Key, service: &'a Service, ip: IpAddr) {
        let users = self.users.entry(ip).or_insert_with(|| {
            if let Some(sharing_key) = &service.request.sharing_key {
                self.shared.entry((&key.namespace, sharing_key)).or_default().push(ip);
            }
            Users { first: (key, service), local: None, ports: HashMap::new() }
        });
        users.local = users.local.or(service.is_local.then_some((key, service)));
        users.ports.extend(service.ports.iter().map(|port| (port.as_str(), key)));
    }

    fn usage(&self, pool: &Pool) -> Usage {
        let count =
            |all: &mut dyn Iterator<Item = &IpAddr>| all.filter(|ip| pool.contains(**ip)).count() as u128;
        let occupied = self.occupied.keys().filter(|ip| !self.users.contains_key(ip));
        let assigned = count(&mut self.users.keys().chain(occupied));
        let reserved = count(
            &mut self
                .cluster
                .reserved
                .keys()
                .filter(|ip| !self.occupied.contains_key(ip) && !self.users.contains_key(ip)),
        );
        let size = pool.ranges.iter().map(Range::size).fold(0, u128::saturating_add);
        Usage { pool: pool.name.clone(), assigned, available: size.saturating_sub(assigned + reserved) }
    }
}

#[cfg(test)]
mod tests;
