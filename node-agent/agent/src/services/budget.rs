//! Limits the memory that the Services of a namespace take before they reach the maps. Each port has its own list of endpoints, so a few
//! small objects with many ports could fill the agent's memory. Pure: no clock or I/O.

use super::Key;
use skep_abi::limits;
use skep_views::EndpointSlice;
use std::collections::{BTreeMap, BTreeSet};

/// The lists of so many ports take less memory than the objects, and are not counted.
pub(super) const FREE_PORTS: usize = 4;

/// The endpoints that a slice costs, if its Service has this number of ports.
pub(super) fn slice_cost(slice: &EndpointSlice, ports: usize) -> usize {
    slice.ports.len().min(ports).saturating_sub(FREE_PORTS) * slice.endpoints.len()
}

#[derive(Default)]
struct Entry {
    created: u64,
    cost: usize,
    is_refused: bool,
}

/// The Services that cost anything, by namespace and name.
pub(super) struct Budget {
    /// For each namespace.
    limit: usize,
    namespaces: BTreeMap<Box<str>, BTreeMap<Box<str>, Entry>>,
    changed: BTreeSet<Box<str>>,
}

impl Budget {
    /// Several times what maps of this scale hold, because they leave out endpoints that are not ready, or meant for other zones.
    pub(super) fn new(map_scale: u32) -> Self {
        let limit = 4 * limits::SLOTS as usize * map_scale as usize;
        Self { limit, namespaces: BTreeMap::new(), changed: BTreeSet::new() }
    }

    /// Notes the cost of a Service, which is zero once it is deleted.
    pub(super) fn set(&mut self, (namespace, name): &Key, created: u64, cost: usize) {
        if cost > 0 {
            let entry =
                self.namespaces.entry(namespace.clone()).or_default().entry(name.clone()).or_default();
            (entry.created, entry.cost) = (created, cost);
        } else if self.namespaces.get_mut(namespace).and_then(|all| all.remove(name)).is_none() {
            return;
        }
        self.changed.insert(namespace.clone());
    }

    /// Decides anew after changes: the oldest Services of a namespace come first. Returns those whose result differs.
    pub(super) fn decide(&mut self) -> Vec<Key> {
        let mut differing = Vec::new();
        for namespace in std::mem::take(&mut self.changed) {
            let Some(all) = self.namespaces.get_mut(&namespace) else { continue };
            let (mut by_age, mut left): (Vec<_>, _) = (all.iter_mut().collect(), self.limit);
            by_age.sort_by_key(|(_, entry)| entry.created);
            for (name, entry) in by_age {
                let rest = left.checked_sub(entry.cost);
                left = rest.unwrap_or(left);
                if std::mem::replace(&mut entry.is_refused, rest.is_none()) != rest.is_none() {
                    differing.push((namespace.clone(), name.clone()));
                }
            }
            if all.is_empty() {
                self.namespaces.remove(&namespace);
            }
        }
        differing
    }

    /// Whether the endpoints of a Service are left out.
    pub(super) fn refuses(&self, (namespace, name): &Key) -> bool {
        self.namespaces.get(namespace).and_then(|all| all.get(name)).is_some_and(|entry| entry.is_refused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_many_ports_cost_anything() {
        let slice = json!({"ports": vec![json!({"port": 1}); 104], "endpoints": vec![json!({}); 1000]});
        let slice: EndpointSlice = serde_json::from_value(slice).unwrap();
        assert_eq!([4, 5, 5000].map(|ports| slice_cost(&slice, ports)), [0, 1000, 100_000]);
    }

    #[test]
    fn the_newest_services_of_a_namespace_wait_for_its_own_budget() {
        let mut budget = Budget::new(1);
        let key = |namespace: &str, name: &str| -> Key { (namespace.into(), name.into()) };
        let (old, new, other, most) = (key("a", "z"), key("a", "y"), key("b", "x"), budget.limit - 1);
        [(&new, 2), (&old, 1), (&other, 3)].into_iter().for_each(|(key, at)| budget.set(key, at, most));
        assert_eq!(budget.decide(), std::slice::from_ref(&new));
        assert_eq!([&old, &new, &other].map(|key| budget.refuses(key)), [false, true, false]);
        budget.set(&old, 1, 0);
        assert_eq!((budget.decide(), budget.refuses(&new)), (vec![new.clone()], false));
        [&new, &other].into_iter().for_each(|key| budget.set(key, 0, 0));
        assert!(budget.decide().is_empty() && budget.namespaces.is_empty());
    }
}
