//! Decides what the Service maps hold if not everything fits. Does no I/O.
//!
//! Older Services come first, so that nobody can displace them by creating new ones. The tables of consistent hashing,
//! which are the largest entries by far, only get room that no Service needs for its endpoints. Pure: no clock or I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_abi::service::flags;
use skep_abi::{Addr, limits};

use crate::model::{ServiceSpec, ServiceView};
use crate::report::Shortage;
use crate::rows::{Set, sets};
use crate::tables::{Tables, Write};

/// Number of entries in each of the Service maps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Entries {
    /// Front ends, and one entry for each of their addresses.
    pub(crate) services: usize,
    pub(crate) slots: usize,
    pub(crate) backends: usize,
    pub(crate) ranges: usize,
}

/// The usable part of a map. The rest is for updates: a backend set that changes is stored twice for a moment.
const fn usable(limit: u32) -> usize {
    (limit - limit / 8) as usize
}

impl Entries {
    /// What Services may use in maps of the default sizes.
    pub(crate) const ROOM: Self =
        Self::in_maps(limits::SERVICES, limits::SLOTS, limits::BACKENDS, limits::RANGES);

    /// What Services may use in maps of these sizes.
    pub(crate) const fn in_maps(services: u32, slots: u32, backends: u32, ranges: u32) -> Self {
        // Front ends are replaced in place, and removed before new ones are added.
        let services = services as usize;
        Self { services, slots: usable(slots), backends: usable(backends), ranges: usable(ranges) }
    }

    /// What these sets need.
    pub(crate) fn of(sets: &[Set]) -> Self {
        let of_addresses = Self { services: addresses(sets).len(), ..Self::default() };
        sets.iter().fold(of_addresses, |sum, set| {
            // A table of consistent hashing has many slots per backend.
            let is_hashed = set.fronts.iter().any(|(_, front)| front.flags & flags::CONSISTENT != 0);
            let backends =
                if is_hashed { set.targets.iter().collect::<BTreeSet<_>>().len() } else { set.targets.len() };
            let (services, ranges, others) = (set.fronts.len(), set.ranges.len(), set.retained.len());
            let (slots, backends) = (set.targets.len() + others, backends + others);
            sum.plus(Self { services, slots, backends, ranges })
        })
    }

    /// What the maps contain after these writes, whose removals concern existing entries only.
    pub(crate) fn after(tables: &Tables, writes: &[Write]) -> Self {
        let mut count = Self {
            services: tables.services.len() + tables.address_count(),
            slots: tables.slots.len(),
            backends: tables.backends.len(),
            ranges: tables.ranges.len(),
        };
        // The number of front ends at each address that changes.
        let mut front_ends: BTreeMap<Addr, u32> = BTreeMap::new();
        for write in writes {
            match write {
                Write::PutService(key, _) if tables.services.contains_key(key) => {}
                Write::PutService(key, _) => {
                    let at = front_ends.entry(key.addr).or_insert_with(|| tables.front_ends_at(key.addr));
                    count.services += 1 + usize::from(*at == 0);
                    *at += 1;
                }
                Write::PutSlot(key, _) => count.slots += usize::from(!tables.slots.contains_key(key)),
                Write::PutBackend(id, _) => count.backends += usize::from(!tables.backends.contains_key(id)),
                Write::PutRange(range, prefix) => {
                    count.ranges += usize::from(!tables.ranges.contains(&(*range, *prefix)));
                }
                Write::DeleteService(key) => {
                    let at = front_ends.entry(key.addr).or_insert_with(|| tables.front_ends_at(key.addr));
                    *at -= 1;
                    count.services -= 1 + usize::from(*at == 0);
                }
                Write::DeleteSlot(_) => count.slots -= 1,
                Write::DeleteBackend(_) => count.backends -= 1,
                Write::DeleteRange(..) => count.ranges -= 1,
            }
        }
        count
    }

    const fn plus(self, other: Self) -> Self {
        Self {
            services: self.services + other.services,
            slots: self.slots + other.slots,
            backends: self.backends + other.backends,
            ranges: self.ranges + other.ranges,
        }
    }

    /// Whether they fit into this room.
    pub(crate) const fn fit(&self, room: &Self) -> bool {
        self.services <= room.services
            && self.slots <= room.slots
            && self.backends <= room.backends
            && self.ranges <= room.ranges
    }
}

/// The addresses of all front ends.
fn addresses(sets: &[Set]) -> BTreeSet<Addr> {
    sets.iter().flat_map(Set::keys).map(|key| key.addr).collect()
}

/// What several Services need together. They may share addresses, as all NodePorts do.
struct Sum {
    entries: Entries,
    addresses: BTreeSet<Addr>,
}

impl Sum {
    fn of(sets: &[Set]) -> Self {
        Self { entries: Entries::of(sets), addresses: addresses(sets) }
    }

    /// Adds a Service if there is room for it; returns whether there is.
    fn add(&mut self, service: &Arc<ServiceSpec>, room: &Entries) -> bool {
        let other = Self::of(&sets_of(service));
        let shared = other.addresses.intersection(&self.addresses).count();
        let sum = self.entries.plus(other.entries);
        let sum = Entries { services: sum.services - shared, ..sum };
        let has_room = sum.fit(room);
        if has_room {
            self.entries = sum;
            self.addresses.extend(other.addresses);
        }
        has_room
    }
}

/// The part of a view that fits into `room`, and what it lacks.
pub(crate) fn reduce(view: &ServiceView, room: &Entries) -> (ServiceView, Shortage) {
    let mut by_age: Vec<&Arc<ServiceSpec>> = view.services.iter().collect();
    by_age.sort_by_key(|service| (service.created, &service.namespace, &service.name));
    let mut reduced = ServiceView { services: Vec::new(), host_ports: view.host_ports.clone() };
    let mut used = Sum::of(&sets(&reduced).0);
    let (mut shortage, mut hashed) = (Shortage::default(), Vec::new());
    for service in by_age {
        let random = with_random_selection(service);
        if used.add(&random, room) {
            if service.consistent {
                hashed.push((reduced.services.len(), service));
            }
            reduced.services.push(random);
            continue;
        }
        shortage.refused.push(name(service));
        let refusing = without_backends(service);
        if used.add(&refusing, room) {
            reduced.services.push(refusing);
        }
    }
    let mut used = used.entries;
    for (index, service) in hashed {
        let chosen = &mut reduced.services[index];
        let sum = Entries { slots: used.slots + slots(service) - slots(chosen), ..used };
        if sum.fit(room) {
            used = sum;
            *chosen = service.clone();
        } else {
            shortage.random.push(name(service));
        }
    }
    (reduced, shortage)
}

fn name(service: &ServiceSpec) -> String {
    format!("{}/{}", service.namespace, service.name)
}

/// The backend sets of a single Service.
fn sets_of(service: &Arc<ServiceSpec>) -> Vec<Set> {
    sets(&ServiceView { services: vec![service.clone()], host_ports: Vec::new() }).0
}

/// Number of slots that a single Service needs.
fn slots(service: &Arc<ServiceSpec>) -> usize {
    Entries::of(&sets_of(service)).slots
}

fn with_random_selection(service: &Arc<ServiceSpec>) -> Arc<ServiceSpec> {
    if !service.consistent {
        return service.clone();
    }
    Arc::new(ServiceSpec { consistent: false, ..ServiceSpec::clone(service) })
}

/// The Service without entries for its endpoints.
fn without_backends(service: &ServiceSpec) -> Arc<ServiceSpec> {
    Arc::new(ServiceSpec {
        is_refused: true,
        consistent: false,
        source_ranges: Vec::new(),
        ..service.clone()
    })
}

#[cfg(test)]
mod tests;
