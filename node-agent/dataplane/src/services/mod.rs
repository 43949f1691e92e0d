//! A copy of the Service maps, and the view that they were updated to. A new view is compared with it, so that the cost
//! of an update depends on what changed, not on the number of Services.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use skep_abi::{Addr, ServiceKey, proto};

use crate::model::{HostPort, ServiceSpec, ServiceView};
use crate::report::Shortage;
use crate::room::{Entries, reduce};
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
    /// Whether everything fitted.
    is_complete: bool,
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
}

impl Plan {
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
        // If something did not fit, any change may have made room for it.
        let last = self.last.take().filter(|last| last.is_complete);
        let changes = last.and_then(|last| self.plan_changes(last, view));
        changes
            .filter(|plan| Entries::after(&self.tables, &plan.writes).fit(&self.room))
            .unwrap_or_else(|| self.plan_all(view))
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

    /// A plan that compares everything, and leaves out what does not fit.
    fn plan_all(&mut self, view: &ServiceView) -> Plan {
        let (mut all, mut conflicts) = sets_beside(&self.api, view);
        let mut shortage = Shortage::default();
        if !Entries::of(&all).fit(&self.room) {
            let (reduced, missing) = reduce(view, &self.room);
            (all, conflicts) = sets_beside(&self.api, &reduced);
            shortage = missing;
        }
        let writes = tables::plan(&self.tables, &all, &mut self.ids);
        Plan { writes, sets: all, old_ids: None, conflicts, shortage }
    }

    /// An equivalent plan, computed from the changed Services only; none if several Services claim one of their front
    /// ends.
    fn plan_changes(&mut self, last: AppliedView, view: &ServiceView) -> Option<Plan> {
        let [removed, added] = difference(&last.view, view);
        let ((removed, old_conflicts), (added, new_conflicts)) = (sets(&removed), sets(&added));
        let removed_keys: BTreeSet<ServiceKey> = removed.iter().flat_map(Set::keys).collect();
        let added_keys: BTreeSet<ServiceKey> = added.iter().flat_map(Set::keys).collect();
        let has_conflicts = !(old_conflicts.is_empty() && new_conflicts.is_empty())
            || last.conflicts.iter().any(|c| removed_keys.contains(&c.key) || added_keys.contains(&c.key))
            || added_keys.difference(&removed_keys).any(|key| self.tables.services.contains_key(key));
        if has_conflicts {
            return None;
        }
        let old_ids =
            removed_keys.iter().filter_map(|key| self.tables.services.get(key)).map(|row| row.id).collect();
        let writes = plan_part(&self.tables, &removed, &added, &mut self.ids);
        let (conflicts, shortage) = (last.conflicts, Shortage::default());
        Some(Plan { writes, sets: added, old_ids: Some(old_ids), conflicts, shortage })
    }

    /// Records that a plan was carried out, and the maps match `view` as far as it fits. Returns whether an endpoint was
    /// removed that may have connected sockets.
    pub(crate) fn applied(&mut self, view: &ServiceView, plan: Plan) -> bool {
        let id = |set: &Set| set.keys().find_map(|key| self.tables.services.get(&key)).map(|row| row.id);
        let now: LiveEndpoints =
            plan.sets.into_iter().filter_map(|set| Some((id(&set)?, live(set)))).collect();
        let is_complete = plan.shortage == Shortage::default();
        let view = self.view.insert(Arc::new(view.clone())).clone();
        self.last = Some(AppliedView { view, conflicts: plan.conflicts, is_complete });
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
    let only = |services, of: &ServiceView, other: &ServiceView| ServiceView {
        services,
        host_ports: of.host_ports.iter().filter(|port| !other.host_ports.contains(port)).cloned().collect(),
    };
    [only(services(before, after), old, new), only(services(after, before), new, old)]
}

#[cfg(test)]
mod tests;
