//! The ResourceSlices by pool, so that after a change only the slices of one pool are decoded again.

use super::Inventory;
use crate::core::work;
use serde_json::Value;
use skep_object::Object;
use skep_object::json::text;
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Default)]
struct Pool {
    /// By name.
    slices: BTreeMap<Box<str>, Arc<Object>>,
    /// Its devices; none after a change.
    inventory: Option<Inventory>,
}

/// All ResourceSlices.
#[derive(Default)]
pub struct Pools {
    /// By driver and name.
    pools: BTreeMap<[String; 2], Pool>,
    /// The devices of all pools; none after a change.
    inventory: Option<Arc<Inventory>>,
}

impl Pools {
    /// Applies a change of a slice.
    pub fn apply(&mut self, old: Option<&Arc<Object>>, new: Option<&Arc<Object>>) {
        self.inventory = None;
        for (slice, is_present) in [(old, false), (new, true)] {
            let Some(slice) = slice else { continue };
            let tree = slice.value();
            let key = ["/spec/driver", "/spec/pool/name"].map(|pointer| text(&tree, pointer).to_owned());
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

    /// All devices.
    pub fn inventory(&mut self) -> Arc<Inventory> {
        let combine = || {
            let mut all = Inventory::default();
            for Pool { slices, inventory } in self.pools.values_mut() {
                all.append(inventory.get_or_insert_with(|| {
                    work::visit(slices.len());
                    Inventory::new(&slices.values().map(|slice| slice.value()).collect::<Vec<Value>>())
                }));
            }
            Arc::new(all)
        };
        self.inventory.get_or_insert_with(combine).clone()
    }
}
