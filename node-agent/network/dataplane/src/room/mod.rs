//! Decides what the Service maps hold if not everything fits. Pure: no clock or I/O.
//!
//! Namespaces have equal shares of each map, and what one does not need goes to the others. A namespace within its share gets all it
//! asks for. In any other, host ports and older Services come first, and the tables of consistent hashing, which are the largest entries by
//! far, come last. The result depends only on the view.

mod size;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use crate::model::{HostPort, ServiceSpec, ServiceView};
use crate::report::Shortage;
pub(crate) use size::Entries;
use size::Size;

/// What several Services need together. They may share addresses, as all NodePorts do.
#[derive(Default)]
struct Sum {
    entries: Entries,
    addresses: HashSet<IpAddr>,
}

impl Sum {
    fn with(&self, entries: Entries, addresses: &[IpAddr]) -> Entries {
        let services = addresses.iter().filter(|ip| !self.addresses.contains(ip)).count();
        self.entries.plus(entries).plus(Entries { services, ..Entries::default() })
    }

    fn add(&mut self, entries: Entries, addresses: &[IpAddr]) {
        self.entries = self.with(entries, addresses);
        self.addresses.extend(addresses);
    }
}

/// The most that a namespace gets of a map, so that these demands, each cut to it, fit into the room.
fn share(mut demands: Vec<usize>, mut room: usize) -> usize {
    demands.sort_unstable();
    for (index, demand) in demands.iter().enumerate() {
        let equal = room / (demands.len() - index);
        if *demand > equal {
            return equal;
        }
        room -= demand;
    }
    usize::MAX
}

/// What a Service gets. A host port gets all or nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Grant {
    Nothing,
    /// Front ends that refuse new connections.
    FrontEnds,
    /// Its endpoints, but no tables of consistent hashing.
    Endpoints,
    All,
}

/// A Service or host port that asks for room.
struct Claim<'a> {
    namespace: &'a str,
    /// None for a host port.
    service: Option<&'a ServiceSpec>,
    size: &'a Size,
    grant: Grant,
}

/// Decides what each claim gets of the room, of which `used` is taken. Returns the share of a namespace.
fn allot(claims: &mut [Claim<'_>], mut used: Sum, room: &Entries) -> Entries {
    let mut demands: HashMap<&str, Sum> = HashMap::new();
    for Claim { namespace, size, .. } in &*claims {
        demands.entry(namespace).or_default().add(size.entries.plus(size.tables()), &size.addresses);
    }
    let free = room.minus(used.entries);
    let of = |map: fn(&Entries) -> usize| {
        share(demands.values().map(|sum| map(&sum.entries)).collect(), map(&free))
    };
    let share = Entries {
        services: of(|entries| entries.services),
        slots: of(|entries| entries.slots),
        backends: of(|entries| entries.backends),
        ranges: of(|entries| entries.ranges),
    };
    let mut by_age: Vec<&mut Claim<'_>> = claims.iter_mut().collect();
    by_age.sort_by_key(|claim| {
        claim.service.map(|service| (service.created, &service.namespace, &service.name))
    });
    let mut held: HashMap<&str, Sum> = HashMap::new();
    // Each round raises the claims with one grant to another one, up to a limit for each namespace, and may leave out namespaces that
    // want more than their share of the slots.
    for (from, to, limit, is_for_all) in [
        (Grant::Nothing, Grant::Endpoints, &share, true),
        (Grant::Endpoints, Grant::All, &share, false),
        (Grant::Nothing, Grant::Endpoints, room, true),
        (Grant::Nothing, Grant::FrontEnds, room, true),
        (Grant::Endpoints, Grant::All, &share, true),
        (Grant::Endpoints, Grant::All, room, true),
    ] {
        for claim in by_age.iter_mut().filter(|claim| claim.grant == from) {
            let Claim { namespace, service, size, .. } = **claim;
            let (entries, addresses) = match to {
                Grant::Endpoints => (size.entries, &size.addresses[..]),
                Grant::FrontEnds if service.is_some() => {
                    (Entries { services: size.entries.services, ..Entries::default() }, &size.addresses[..])
                }
                Grant::All if is_for_all || demands[namespace].entries.slots <= share.slots => {
                    (size.tables(), &[][..])
                }
                _ => continue,
            };
            let own = held.entry(namespace).or_default();
            // What needs no room is granted also beyond a limit.
            let is_free = entries == Entries::default();
            if is_free || (own.with(entries, addresses).fit(limit) && used.with(entries, addresses).fit(room))
            {
                own.add(entries, addresses);
                used.add(entries, addresses);
                claim.grant = to;
            }
        }
    }
    share
}

/// A Service, its size, and the form in which it was last given to the maps.
#[derive(Debug)]
struct Measured {
    service: Arc<ServiceSpec>,
    size: Size,
    granted: (Grant, Arc<ServiceSpec>),
}

impl Measured {
    fn new(service: &Arc<ServiceSpec>, room: &Entries) -> Self {
        Self {
            service: service.clone(),
            size: Size::of(service, room),
            granted: (Grant::All, service.clone()),
        }
    }

    /// The Service with only what it gets: the same `Arc` as long as that stays the same.
    fn with(&mut self, grant: Grant) -> Option<Arc<ServiceSpec>> {
        if grant != self.granted.0 {
            let random = || ServiceSpec { consistent: false, ..ServiceSpec::clone(&self.service) };
            let service = match grant {
                Grant::Nothing => return None,
                Grant::FrontEnds => {
                    Arc::new(ServiceSpec { is_refused: true, source_ranges: Vec::new(), ..random() })
                }
                Grant::Endpoints => Arc::new(random()),
                Grant::All => self.service.clone(),
            };
            self.granted = (grant, service);
        }
        Some(self.granted.1.clone())
    }
}

/// Reduces views to what fits. It keeps the Services of the last one, so that a large Service costs time only when it changes.
#[derive(Debug, Default)]
pub(crate) struct Reducer {
    /// By the address of the Service.
    known: HashMap<usize, Measured>,
}

impl Reducer {
    /// The part of a view that fits into `room` beside the front ends of the API address, and what it lacks.
    pub(crate) fn reduce(
        &mut self,
        view: &ServiceView,
        api: &[HostPort],
        room: &Entries,
    ) -> (ServiceView, Shortage) {
        let key = |service: &Arc<ServiceSpec>| Arc::as_ptr(service).addr();
        let measure =
            |service| self.known.remove(&key(service)).unwrap_or_else(|| Measured::new(service, room));
        let mut services: Vec<Measured> = view.services.iter().map(measure).collect();
        let mut ports: Vec<(&HostPort, Size)> =
            view.host_ports.iter().map(|port| (port, Size::of_host_port(port))).collect();
        ports.sort_by_key(|(port, _)| *port);

        let claim = |namespace, service, size| Claim { namespace, service, size, grant: Grant::Nothing };
        let of_services =
            services.iter().map(|one| claim(&one.service.namespace, Some(&*one.service), &one.size));
        let mut claims: Vec<Claim<'_>> =
            of_services.chain(ports.iter().map(|(port, size)| claim(&port.namespace, None, size))).collect();
        let mut used = Sum::default();
        api.iter().map(Size::of_host_port).for_each(|size| used.add(size.entries, &size.addresses));
        let share = allot(&mut claims, used, room);

        let grants: Vec<Grant> = claims.iter().map(|claim| claim.grant).collect();
        let (of_services, of_ports) = grants.split_at(services.len());
        let (mut reduced, mut pods) = (ServiceView::default(), BTreeSet::new());
        for ((port, _), grant) in ports.iter().zip(of_ports) {
            match grant {
                Grant::All => reduced.host_ports.push(HostPort::clone(port)),
                _ => drop(pods.insert((&port.namespace, &port.name))),
            }
        }
        let mut shortage = Shortage {
            refused: names(&claims, |grant| matches!(grant, Grant::Nothing | Grant::FrontEnds)),
            random: names(&claims, |grant| grant == Grant::Endpoints),
            host_ports: pods.into_iter().map(|(namespace, name)| format!("{namespace}/{name}")).collect(),
            shares: Vec::new(),
        };
        if shortage != Shortage::default() {
            let Entries { services, slots, backends, ranges } = share;
            let all = [
                ("addresses and ports", services),
                ("endpoints", slots.min(backends)),
                ("source ranges", ranges),
            ];
            shortage.shares = all.into_iter().filter(|(_, share)| *share != usize::MAX).collect();
        }
        reduced.services =
            services.iter_mut().zip(of_services).filter_map(|(one, grant)| one.with(*grant)).collect();
        self.known = services.into_iter().map(|one| (key(&one.service), one)).collect();
        (reduced, shortage)
    }
}

/// The Services with some grants, the oldest first.
fn names(claims: &[Claim<'_>], is_meant: impl Fn(Grant) -> bool) -> Vec<String> {
    let services = claims.iter().filter(|claim| is_meant(claim.grant)).filter_map(|claim| claim.service);
    let by_age: BTreeSet<_> =
        services.map(|service| (service.created, &service.namespace, &service.name)).collect();
    by_age.into_iter().map(|(_, namespace, name)| format!("{namespace}/{name}")).collect()
}

#[cfg(test)]
mod tests;
