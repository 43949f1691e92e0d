//! The ResourceSlices by pool, so that after a change only the slices of one pool are decoded again.

use super::Inventory;
use super::request::BLOCKING_EFFECTS;
use crate::core::work;
use serde_json::Value;
use skep_object::Object;
use skep_views::devices::ResourceSlice;
use skep_views::{DeviceTaintRule, View};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Default)]
struct Pool {
    /// By name.
    slices: BTreeMap<Box<str>, Arc<Object>>,
    /// Its devices; none after a change.
    inventory: Option<Inventory>,
}

/// All ResourceSlices, and the rules that add taints to their devices.
#[derive(Default)]
pub struct Pools {
    /// By driver and name.
    pools: BTreeMap<[String; 2], Pool>,
    /// The rules that keep devices from being allocated, by name.
    rules: BTreeMap<Box<str>, Arc<DeviceTaintRule>>,
    /// The devices of all pools; none after a change.
    inventory: Option<Arc<Inventory>>,
}

impl Pools {
    /// Applies a change of a slice.
    pub fn apply(&mut self, old: Option<&Arc<Object>>, new: Option<&Arc<Object>>) {
        self.inventory = None;
        for (slice, is_present) in [(old, false), (new, true)] {
            let Some(slice) = slice else { continue };
            let (driver, pool) = ResourceSlice::decode(slice).spec.pool_id();
            let key = [driver, pool];
            let Pool { mut slices, .. } = self.pools.remove(&key).unwrap_or_default();
            match is_present {
                true => slices.insert(slice.meta().name.clone(), slice.clone()),
                false => slices.remove(&slice.meta().name),
            };
            if !slices.is_empty() {
                self.pools.insert(key, Pool { slices, inventory: None });
            }
        }
    }

    /// Applies the latest version of a rule. Returns whether a device may have lost a taint.
    pub fn apply_rule(&mut self, name: &str, rule: Option<Arc<DeviceTaintRule>>) -> bool {
        let new = rule.filter(|rule| BLOCKING_EFFECTS.contains(&rule.spec.taint.effect.as_str()));
        let old = match &new {
            Some(new) => self.rules.insert(name.into(), new.clone()),
            None => self.rules.remove(name),
        };
        if old == new {
            return false;
        }
        for ([driver, name], pool) in &mut self.pools {
            if old.iter().chain(&new).any(|rule| rule.selects_pool(driver, name)) {
                (pool.inventory, self.inventory) = (None, None);
            }
        }
        old.is_some()
    }

    /// All devices.
    pub fn inventory(&mut self) -> Arc<Inventory> {
        let combine = || {
            let mut all = Inventory::default();
            for Pool { slices, inventory } in self.pools.values_mut() {
                all.append(inventory.get_or_insert_with(|| {
                    work::visit(slices.len());
                    let trees: Vec<Value> = slices.values().map(|slice| slice.value()).collect();
                    let mut pool = Inventory::new(&trees);
                    self.rules.values().for_each(|rule| pool.taint(rule));
                    pool
                }));
            }
            Arc::new(all)
        };
        self.inventory.get_or_insert_with(combine).clone()
    }
}
