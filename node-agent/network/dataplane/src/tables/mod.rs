//! Plans the writes that update the Service maps to the current Services. Does no I/O: the input is the content of the
//! maps, the result a list of writes.
//!
//! The order of writes matters. Entries that nothing refers to are removed first. Then, for one backend set after the
//! other: the backends and slots of a new generation, the Services that refer to them, and the removal of what is unused
//! now. So the maps are consistent after each write, an update needs room for one additional set only, and an agent that
//! is killed in between only leaves unused entries, which the next plan removes. Pure: no clock or I/O.

use std::collections::{BTreeMap, BTreeSet};

use skep_abi::service::backend_flags;
use skep_abi::{Addr, Backend, Range, Service, ServiceKey, SlotKey};

use crate::rows::{Front, Set, Target};

/// Contents of the maps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tables {
    /// `SERVICES`.
    pub services: BTreeMap<ServiceKey, Service>,
    /// `SLOTS`.
    pub slots: BTreeMap<SlotKey, u32>,
    /// `BACKENDS`.
    pub backends: BTreeMap<u32, Backend>,
    /// `RANGES`: network, and prefix length as in the map.
    pub ranges: BTreeSet<(Range, u32)>,
    /// Number of front ends of each backend set, by the set's number.
    front_end_counts: BTreeMap<u32, u32>,
    /// Number of front ends at each address.
    address_counts: BTreeMap<Addr, u32>,
}

/// A write to a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write {
    /// Writes a backend.
    PutBackend(u32, Backend),
    /// Writes a slot.
    PutSlot(SlotKey, u32),
    /// Allows a source range.
    PutRange(Range, u32),
    /// Writes a Service: new connections use it from here on.
    PutService(ServiceKey, Service),
    /// Removes a Service.
    DeleteService(ServiceKey),
    /// Removes an unused slot.
    DeleteSlot(SlotKey),
    /// Removes an unused backend.
    DeleteBackend(u32),
    /// Removes a source range.
    DeleteRange(Range, u32),
}

impl Tables {
    /// Applies the write to this copy of the maps.
    pub fn apply(&mut self, write: &Write) {
        match *write {
            Write::PutBackend(id, backend) => drop(self.backends.insert(id, backend)),
            Write::PutSlot(key, id) => drop(self.slots.insert(key, id)),
            Write::PutRange(range, prefix) => drop(self.ranges.insert((range, prefix))),
            Write::PutService(key, service) => {
                *self.front_end_counts.entry(service.id).or_default() += 1;
                let former = self.services.insert(key, service);
                if former.is_none() {
                    *self.address_counts.entry(key.addr).or_default() += 1;
                }
                self.uncount_front_end(former);
            }
            Write::DeleteService(key) => {
                let former = self.services.remove(&key);
                if former.is_some() {
                    decrement(&mut self.address_counts, &key.addr);
                }
                self.uncount_front_end(former);
            }
            Write::DeleteSlot(key) => drop(self.slots.remove(&key)),
            Write::DeleteBackend(id) => drop(self.backends.remove(&id)),
            Write::DeleteRange(range, prefix) => drop(self.ranges.remove(&(range, prefix))),
        }
    }

    /// Updates the count after a front end was removed or replaced.
    fn uncount_front_end(&mut self, former: Option<Service>) {
        if let Some(Service { id, .. }) = former {
            decrement(&mut self.front_end_counts, &id);
        }
    }

    /// Number of front ends at an address.
    pub(crate) fn front_ends_at(&self, addr: Addr) -> u32 {
        self.address_counts.get(&addr).copied().unwrap_or(0)
    }

    /// An upper bound for the entries of `SERVICES`, `SLOTS` or `BACKENDS` during these writes.
    pub(crate) fn peak_entries(&self, writes: &[Write]) -> usize {
        let mut peaks = [self.services.len() + self.address_count(), self.slots.len(), self.backends.len()];
        for write in writes {
            match write {
                // A front end and its address.
                Write::PutService(..) => peaks[0] += 2,
                Write::PutSlot(..) => peaks[1] += 1,
                Write::PutBackend(..) => peaks[2] += 1,
                _ => {}
            }
        }
        peaks.into_iter().max().unwrap_or(0)
    }

    /// Number of addresses with front ends.
    pub(crate) fn address_count(&self) -> usize {
        self.address_counts.len()
    }

    /// The part of the maps that belongs to these sets: their front ends, and all entries with the numbers of those.
    fn part(&self, sets: &[Set]) -> Self {
        let mut part = Self::default();
        for key in sets.iter().flat_map(Set::keys) {
            if let Some(service) = self.services.get(&key) {
                part.apply(&Write::PutService(key, *service));
            }
        }
        for id in part.front_end_counts.keys() {
            let first = SlotKey { service: *id, generation: 0, index: 0 };
            let slots = self.slots.range(first..).take_while(|(slot, _)| slot.service == *id);
            part.slots.extend(slots);
            let first = (Range { service: *id, addr: Addr::default() }, 0);
            part.ranges.extend(self.ranges.range(first..).take_while(|(range, _)| range.service == *id));
        }
        let backends = part.slots.values().filter_map(|id| Some((*id, *self.backends.get(id)?)));
        part.backends = backends.collect();
        part
    }

    /// The backends in the slots of a Service's generation, if all from which the programs select exist. Others may follow
    /// them.
    fn members(&self, service: &Service) -> Option<Vec<u32>> {
        let first = SlotKey { service: service.id, generation: service.generation, index: 0 };
        let slots = self.slots.range(first..=SlotKey { index: u32::MAX, ..first });
        let in_place = slots.zip(0..).map(|((slot, id), index)| (slot.index == index).then_some(*id));
        let members: Option<Vec<u32>> = in_place.collect();
        members.filter(|members| members.len() >= service.count as usize)
    }
}

/// Counts one less; a count of zero is removed.
fn decrement<K: Ord>(counts: &mut BTreeMap<K, u32>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

/// Sequential numbers. A freed number is reused last: conntrack may still have it, and must not find another backend.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Sequence {
    next: u32,
}

impl Sequence {
    fn next_free(&mut self, used: impl Fn(u32) -> bool) -> u32 {
        loop {
            self.next = self.next.wrapping_add(1);
            if self.next != 0 && !used(self.next) {
                return self.next;
            }
        }
    }
}

/// Allocates numbers of backend sets and backends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Allocator {
    services: Sequence,
    backends: Sequence,
}

impl Allocator {
    /// Both sequences start after `start`. Each agent must start elsewhere: the maps do not show which numbers were
    /// freed earlier, while connections with them may still exist.
    #[must_use]
    pub const fn starting_after(start: u32) -> Self {
        Self { services: Sequence { next: start }, backends: Sequence { next: start } }
    }
}

/// The writes that update `current` to `sets`, in the order in which they must be applied.
#[must_use]
pub fn plan(current: &Tables, sets: &[Set], ids: &mut Allocator) -> Vec<Write> {
    Planner::new(current, current, ids).plan(sets)
}

/// The writes that remove the sets `removed` and add the sets `added`. Other sets are not compared, so they must not
/// claim the same front ends.
#[must_use]
pub fn plan_part(current: &Tables, removed: &[Set], added: &[Set], ids: &mut Allocator) -> Vec<Write> {
    Planner::new(&current.part(removed), current, ids).plan(added)
}

struct Planner<'a> {
    /// The entries that may change.
    current: &'a Tables,
    /// All entries, for the numbers in use.
    all: &'a Tables,
    ids: &'a mut Allocator,
    /// The current number of each backend of a set.
    known: BTreeMap<(u32, Addr, u16), u32>,
    desired: Tables,
    /// The number of the set that is being planned, from 1 on.
    step: usize,
    /// Each with its step.
    writes: Vec<(usize, Write)>,
}

impl<'a> Planner<'a> {
    fn new(current: &'a Tables, all: &'a Tables, ids: &'a mut Allocator) -> Self {
        Self {
            current,
            all,
            ids,
            known: current.backends.iter().map(|(id, b)| ((b.service, b.addr, b.port), *id)).collect(),
            desired: Tables::default(),
            step: 0,
            writes: Vec::new(),
        }
    }

    fn plan(mut self, sets: &[Set]) -> Vec<Write> {
        let assigned = self.assign_ids(sets);
        for (set, id) in sets.iter().zip(assigned) {
            self.step += 1;
            self.plan_set(set, id);
        }
        self.remove_unused(sets);
        self.writes.sort_by_key(|(step, _)| *step);
        self.writes.into_iter().map(|(_, write)| write).collect()
    }

    fn write(&mut self, write: Write) {
        self.writes.push((self.step, write));
    }

    /// The ID of each set: the ID that its first existing front end refers to, unless an earlier set has taken that ID.
    fn assign_ids(&mut self, sets: &[Set]) -> Vec<u32> {
        let mut assigned = BTreeSet::new();
        let current = self.current;
        let held: Vec<Option<u32>> = sets
            .iter()
            .map(|set| {
                let mut ids = set.keys().filter_map(|key| current.services.get(&key)).map(|s| s.id);
                ids.find(|id| *id != 0 && assigned.insert(*id))
            })
            .collect();
        let taken = |id| self.all.front_end_counts.contains_key(&id);
        held.into_iter().map(|id| id.unwrap_or_else(|| self.ids.services.next_free(taken))).collect()
    }

    fn plan_set(&mut self, set: &Set, id: u32) {
        // The programs know backends of earlier datagrams by their number, and do not look for their slots.
        let targets = set.targets.iter().chain(&set.retained);
        let flags = if set.keeps_unreachable { backend_flags::NEVER_EXCLUDED } else { 0 };
        let members: Vec<u32> = targets.map(|target| self.backend(id, target, flags)).collect();
        let rows = set.keys().filter_map(|key| self.current.services.get(&key)).filter(|s| s.id == id);
        let (mut latest, mut same) = (0, None);
        for row in rows {
            latest = row.generation.max(latest);
            if same.is_none() && self.current.members(row).as_ref() == Some(&members) {
                same = Some(row.generation);
            }
        }
        let generation = same.unwrap_or_else(|| self.free_generation(id, latest));
        for (index, member) in members.iter().enumerate() {
            let slot = SlotKey { service: id, generation, index: index as u32 };
            self.desired.slots.insert(slot, *member);
            if same.is_none() {
                self.write(Write::PutSlot(slot, *member));
            }
        }
        for &(addr, prefix) in &set.ranges {
            let range = (Range { service: id, addr }, 32 + u32::from(prefix));
            if self.desired.ranges.insert(range) && !self.current.ranges.contains(&range) {
                self.write(Write::PutRange(range.0, range.1));
            }
        }
        for (key, front) in &set.fronts {
            let service = row(set, front, id, generation);
            self.desired.services.insert(*key, service);
            if self.current.services.get(key) != Some(&service) {
                self.write(Write::PutService(*key, service));
            }
        }
    }

    /// The number of a backend of a set; plans a write if it is new or changed.
    fn backend(&mut self, service: u32, target: &Target, flags: u16) -> u32 {
        let backend = Backend {
            addr: target.addr,
            port: target.port,
            flags: if target.local { flags | backend_flags::LOCAL } else { flags },
            service,
            reserved: 0,
        };
        let name = (service, target.addr, target.port);
        let id = match self.known.get(&name) {
            Some(id) => *id,
            None => {
                let id = self.ids.backends.next_free(|id| self.all.backends.contains_key(&id));
                self.known.insert(name, id);
                id
            }
        };
        // A Maglev table has many slots per backend.
        let first = self.desired.backends.insert(id, backend).is_none();
        if first && self.current.backends.get(&id) != Some(&backend) {
            self.write(Write::PutBackend(id, backend));
        }
        id
    }

    /// The next generation without slots: an interrupted update may have left some.
    fn free_generation(&self, service: u32, current: u32) -> u32 {
        let mut generation = current.wrapping_add(1);
        loop {
            let first = SlotKey { service, generation, index: 0 };
            let last = SlotKey { service, generation, index: u32::MAX };
            if self.all.slots.range(first..=last).next().is_none() {
                return generation;
            }
            generation = generation.wrapping_add(1);
        }
    }

    /// Adds the removals, each in the step that makes its entry unused.
    fn remove_unused(&mut self, sets: &[Set]) {
        let (current, desired) = (self.current, &self.desired);
        // Maps each old set ID to the last step that still uses it.
        let mut last_use: BTreeMap<u32, usize> = BTreeMap::new();
        for (index, set) in sets.iter().enumerate() {
            let former = set.keys().filter_map(|key| current.services.get(&key));
            last_use.extend(former.map(|service| (service.id, index + 1)));
        }
        let step_of = |service: u32| last_use.get(&service).copied().unwrap_or(0);
        let in_use: BTreeSet<(u32, u32)> = current.services.values().map(|s| (s.id, s.generation)).collect();
        let services = current.services.keys().filter(|k| !desired.services.contains_key(k));
        self.writes.extend(services.map(|k| (0, Write::DeleteService(*k))));
        let slots = current.slots.keys().filter(|k| !desired.slots.contains_key(k));
        self.writes.extend(slots.map(|k| {
            let step = if in_use.contains(&(k.service, k.generation)) { step_of(k.service) } else { 0 };
            (step, Write::DeleteSlot(*k))
        }));
        let backends = current.backends.iter().filter(|(k, _)| !desired.backends.contains_key(k));
        self.writes.extend(backends.map(|(k, backend)| (step_of(backend.service), Write::DeleteBackend(*k))));
        let ranges = current.ranges.iter().filter(|r| !desired.ranges.contains(r));
        self.writes.extend(ranges.map(|(range, prefix)| {
            let removal = Write::DeleteRange(*range, *prefix);
            (step_of(range.service), removal)
        }));
    }
}

fn row(set: &Set, front: &Front, id: u32, generation: u32) -> Service {
    Service {
        id,
        generation,
        count: set.targets.len() as u32,
        local_count: set.local_count,
        cluster_start: set.cluster_start,
        affinity_seconds: set.affinity_seconds,
        flags: front.flags,
        reserved: 0,
    }
}

#[cfg(test)]
pub(crate) mod tests;
