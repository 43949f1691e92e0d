//! A copy of the Service maps, and the view that they were updated to. A new view is compared with it, so that the cost
//! of an update depends on what changed, not on the number of Services.

use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use skep_abi::{Addr, Range, ServiceKey, proto};

use crate::model::{HostPort, ServiceSpec, ServiceView};
use crate::report::Shortage;
use crate::room::{Entries, Reducer};
use crate::rows::{Conflict, Set, sets, sets_beside};
use crate::stale_peers::{Live, LiveEndpoints, has_removed};
use crate::tables::{self, Allocator, Tables, Write, plan_part};

/// The copy of the maps, and the view that they were updated to.
#[derive(Debug)]
pub(crate) struct Services {
    tables: Tables,
    ids: Allocator,
    /// What the maps may contain.
    room: Entries,
    reducer: Reducer,
    /// None before the first view and during an update: if that fails, the next plan compares everything.
    last: Option<AppliedView>,
    /// The last view that was applied completely; none before the first one.
    view: Option<Arc<ServiceView>>,
    /// The endpoints whose sockets are kept, according to the last view; none before the first one.
    endpoints: Option<Arc<LiveEndpoints>>,
    /// The Service of each backend set, by the set's number; computed when a name is asked for.
    owners: Option<HashMap<u32, Arc<ServiceSpec>>>,
    /// The front ends of the API address.
    api: Vec<HostPort>,
}

#[derive(Debug)]
struct AppliedView {
    view: Arc<ServiceView>,
    conflicts: Vec<Conflict>,
    demand: Demand,
}

/// What a view asks of the maps.
#[derive(Debug, Default)]
struct Demand {
    /// See [`Entries::at_most`]; with the API address.
    at_most: Entries,
    /// The part of the view that fits; none if all of it surely does.
    reduced: Option<ServiceView>,
}

/// An update of the maps to a view.
pub(crate) struct Plan {
    /// In the order in which they must be applied.
    pub(crate) writes: Vec<Write>,
    /// The backend sets after the update: all, or only those that changed.
    sets: Vec<Set>,
    /// The old numbers of the changed sets; none if all sets were compared.
    old_ids: Option<BTreeSet<u32>>,
    conflicts: Vec<Conflict>,
    /// What does not fit into the maps.
    pub(crate) shortage: Shortage,
    demand: Demand,
}

impl Plan {
    fn new(
        writes: Vec<Write>,
        sets: Vec<Set>,
        old_ids: Option<BTreeSet<u32>>,
        conflicts: Vec<Conflict>,
    ) -> Self {
        Self { writes, sets, old_ids, conflicts, shortage: Shortage::default(), demand: Demand::default() }
    }

    /// Front ends that are claimed twice.
    pub(crate) fn conflicts(&self) -> impl Iterator<Item = &str> {
        self.conflicts.iter().map(|conflict| conflict.claim.as_str())
    }
}

impl Services {
    /// Starts with the entries of the maps. New numbers start after `start`, see [`Allocator::starting_after`].
    pub(crate) fn new(tables: Tables, start: u32) -> Self {
        let ids = Allocator::starting_after(start);
        Self {
            tables,
            ids,
            room: Entries::ROOM,
            reducer: Reducer::default(),
            last: None,
            view: None,
            endpoints: None,
            owners: None,
            api: Vec::new(),
        }
    }

    /// The same for maps with this room.
    pub(crate) fn with_room(self, room: Entries) -> Self {
        Self { room, ..self }
    }

    /// The entries of the maps.
    pub(crate) const fn tables(&self) -> &Tables {
        &self.tables
    }

    /// The last view, and its endpoints whose sockets are kept; none before the first view.
    pub(crate) fn endpoints(&self) -> Option<(Arc<ServiceView>, Arc<LiveEndpoints>)> {
        self.view.clone().zip(self.endpoints.clone())
    }

    /// Namespace and name of the Service that a backend set belongs to, according to the last view. None for a host port.
    pub(crate) fn name(&mut self, id: u32) -> Option<String> {
        if self.owners.is_none()
            && let Some(last) = &self.last
        {
            self.owners = Some(owners(&last.view, &self.tables));
        }
        let service = self.owners.as_ref()?.get(&id)?;
        Some(format!("{}/{}", service.namespace, service.name))
    }

    /// Records a write that was applied to the maps.
    pub(crate) fn apply(&mut self, write: &Write) {
        self.tables.apply(write);
    }

    /// The writes that update the maps to `view`. Call [`Services::applied`] when they are complete; until then the
    /// maps may be partially updated.
    pub(crate) fn plan(&mut self, view: &ServiceView) -> Plan {
        let last = self.last.take().map(|last| (difference(&last.view, view), last));
        let size = |view| Entries::at_most(view, &self.room);
        let api = ServiceView { services: Vec::new(), host_ports: self.api.clone() };
        let at_most = match &last {
            Some(([removed, added], last)) => last.demand.at_most.minus(size(removed)).plus(size(added)),
            None => size(view).plus(size(&api)),
        };
        let (reduced, shortage) = if at_most.surely_fit(&self.room) {
            self.reducer = Reducer::default();
            (None, Shortage::default())
        } else {
            let (reduced, shortage) = self.reducer.reduce(view, &self.api, &self.room);
            (Some(reduced), shortage)
        };
        let fitting = reduced.as_ref().unwrap_or(view);
        let plan = last.and_then(|(changes, last)| {
            let changes = match (&last.demand.reduced, &reduced) {
                (None, None) => changes,
                (before, _) => difference(before.as_ref().unwrap_or(&last.view), fitting),
            };
            self.plan_changes(last.conflicts, changes)
        });
        let plan = plan.unwrap_or_else(|| self.plan_all(fitting));
        Plan { shortage, demand: Demand { at_most, reduced }, ..plan }
    }

    /// The last view, if there is one. The next plan compares everything.
    pub(crate) fn take_view(&mut self) -> Option<Arc<ServiceView>> {
        self.last.take().map(|last| last.view)
    }

    /// Replaces the front ends of the API address for later plans. Returns the writes that change these alone, for maps without a view.
    pub(crate) fn set_api(&mut self, api: &[HostPort]) -> Vec<Write> {
        let old = std::mem::replace(&mut self.api, api.to_vec());
        let of = |ports: &[HostPort]| sets_beside(ports, &ServiceView::default()).0;
        // An earlier agent may have written the new ones.
        plan_part(&self.tables, &of(&[&old, api].concat()), &of(api), &mut self.ids)
    }

    /// A plan that compares everything.
    fn plan_all(&mut self, view: &ServiceView) -> Plan {
        let (mut all, conflicts) = sets_beside(&self.api, view);
        self.put_shrinking_first(&mut all);
        Plan::new(tables::plan(&self.tables, &all, &mut self.ids), all, None, conflicts)
    }

    /// Orders the sets of an update so that room is given back before others take it.
    fn put_shrinking_first(&self, sets: &mut [Set]) {
        sets.sort_by_cached_key(|set| {
            let Some(row) = set.keys().find_map(|key| self.tables.services.get(&key)) else { return 2 };
            let first = (Range { service: row.id, addr: Addr::default() }, 0);
            let ranges = self.tables.ranges.range(first..).take_while(|(range, _)| range.service == row.id);
            let changes =
                [set.targets.len().cmp(&(row.count as usize)), set.ranges.len().cmp(&ranges.count())];
            match (changes.contains(&Ordering::Less), changes.contains(&Ordering::Greater)) {
                (_, false) => 0,
                (true, true) => 1,
                (false, true) => 2,
            }
        });
    }

    /// An equivalent plan, computed from the changed Services only; none if several Services claim one of their front
    /// ends.
    fn plan_changes(&mut self, conflicts: Vec<Conflict>, [removed, added]: [ServiceView; 2]) -> Option<Plan> {
        let ((removed, old_conflicts), (mut added, new_conflicts)) = (sets(&removed), sets(&added));
        let removed_keys: BTreeSet<ServiceKey> = removed.iter().flat_map(Set::keys).collect();
        let added_keys: BTreeSet<ServiceKey> = added.iter().flat_map(Set::keys).collect();
        let has_conflicts = !(old_conflicts.is_empty() && new_conflicts.is_empty())
            || conflicts.iter().any(|c| removed_keys.contains(&c.key) || added_keys.contains(&c.key))
            || added_keys.difference(&removed_keys).any(|key| self.tables.services.contains_key(key));
        if has_conflicts {
            return None;
        }
        let old_ids =
            removed_keys.iter().filter_map(|key| self.tables.services.get(key)).map(|row| row.id).collect();
        self.put_shrinking_first(&mut added);
        let writes = plan_part(&self.tables, &removed, &added, &mut self.ids);
        Some(Plan::new(writes, added, Some(old_ids), conflicts))
    }

    /// Records that a plan was carried out, and the maps match `view` as far as it fits. Returns whether an endpoint was
    /// removed that may have connected sockets.
    pub(crate) fn applied(&mut self, view: &ServiceView, plan: Plan) -> bool {
        let id = |set: &Set| set.keys().find_map(|key| self.tables.services.get(&key)).map(|row| row.id);
        let now: LiveEndpoints =
            plan.sets.into_iter().filter_map(|set| Some((id(&set)?, live(set)))).collect();
        let view = self.view.insert(Arc::new(view.clone())).clone();
        self.last = Some(AppliedView { view, conflicts: plan.conflicts, demand: plan.demand });
        self.owners = None;
        if let (Some(endpoints), Some(old_ids)) = (&mut self.endpoints, plan.old_ids) {
            let endpoints = Arc::make_mut(endpoints);
            let before = old_ids.into_iter().filter_map(|id| Some((id, endpoints.remove(&id)?))).collect();
            let lost = has_removed(&before, &now);
            endpoints.extend(now);
            return lost;
        }
        let lost = self.endpoints.as_ref().is_none_or(|before| has_removed(before, &now));
        self.endpoints = Some(Arc::new(now));
        lost
    }
}

fn live(set: Set) -> Live {
    let (protocol, kept) = set.kept;
    let can_move = protocol == proto::UDP && !set.keeps_unreachable;
    let targets = if can_move { &set.targets[set.cluster_start as usize..] } else { &[] };
    // With consistent hashing, a backend has many slots.
    let substitutes: BTreeSet<Addr> = targets.iter().map(|target| target.addr).collect();
    Live { protocol, kept, substitutes: substitutes.into_iter().collect() }
}

/// The Service of each backend set. All front ends of a Service port lead to the set of its ClusterIP.
fn owners(view: &ServiceView, tables: &Tables) -> HashMap<u32, Arc<ServiceSpec>> {
    let mut owners = HashMap::new();
    for service in &view.services {
        for port in &service.ports {
            for ip in &service.cluster_ips {
                let key = ServiceKey::new(Addr::from(*ip), port.port.to_be(), port.protocol.number());
                if let Some(row) = tables.services.get(&key) {
                    owners.entry(row.id).or_insert_with(|| service.clone());
                }
            }
        }
    }
    owners
}

/// The Services and host ports that are only in the old view, and those that are only in the new one. A changed Service
/// is in both results.
pub(crate) fn difference(old: &ServiceView, new: &ServiceView) -> [ServiceView; 2] {
    let same = |(a, b): &(&Arc<ServiceSpec>, &Arc<ServiceSpec>)| Arc::ptr_eq(a, b);
    let (mut before, mut after) = (&old.services[..], &new.services[..]);
    // Usually one Service changed: skips the equal ones before and after it.
    let equal_before = before.iter().zip(after).take_while(same).count();
    (before, after) = (&before[equal_before..], &after[equal_before..]);
    let equal_after = before.iter().rev().zip(after.iter().rev()).take_while(same).count();
    (before, after) = (&before[..before.len() - equal_after], &after[..after.len() - equal_after]);
    let services = |all: &[Arc<ServiceSpec>], others: &[Arc<ServiceSpec>]| {
        let others: HashSet<*const ServiceSpec> = others.iter().map(Arc::as_ptr).collect();
        all.iter().filter(|service| !others.contains(&Arc::as_ptr(service))).cloned().collect()
    };
    let only = |services, of: &ServiceView, other: &ServiceView| {
        let others: BTreeSet<&HostPort> = other.host_ports.iter().collect();
        ServiceView {
            services,
            host_ports: of.host_ports.iter().filter(|port| !others.contains(port)).cloned().collect(),
        }
    };
    [only(services(before, after), old, new), only(services(after, before), new, old)]
}

#[cfg(test)]
mod tests;
