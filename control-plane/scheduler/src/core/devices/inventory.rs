//! The devices that drivers publish in ResourceSlices.

use super::capacity::Capacity;
use super::usage::DevicesInUse;
use super::views::{Entry, Slice, SliceSpec};
use crate::core::model::Node;
use serde_json::Value;
use skep_object::Quantity;
use skep_object::selector::NodeTerm;
use skep_object::taint::Taint;
use skep_views::devices::NodeSelector;
use skep_views::{DeviceTaintRule, FromTree};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

/// Identifies a device.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeviceId {
    /// Its driver.
    pub driver: Arc<str>,
    /// Its pool, unique for the driver.
    pub pool: Arc<str>,
    /// Its name in the pool.
    pub device: Arc<str>,
}

impl std::fmt::Display for DeviceId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}/{}", self.driver, self.pool, self.device)
    }
}

/// The nodes that can use devices.
#[derive(Clone, Debug)]
pub(super) enum NodeAccess {
    /// The node with this name.
    Node(String),
    /// All nodes.
    All,
    /// Nodes that match one of the terms.
    Selected {
        /// The terms.
        terms: Vec<NodeTerm>,
        /// The NodeSelector from which they were read.
        selector: NodeSelector,
    },
}

impl NodeAccess {
    /// Reads the fields of a ResourceSlice or device.
    fn read(node: &str, is_for_all: bool, selector: Option<&NodeSelector>) -> Option<Self> {
        if !node.is_empty() {
            return Some(NodeAccess::Node(node.to_owned()));
        }
        if is_for_all {
            return Some(NodeAccess::All);
        }
        selector.map(|selector| NodeAccess::Selected { terms: selector.parse(), selector: selector.clone() })
    }

    fn of_slice(spec: &SliceSpec) -> Option<Self> {
        NodeAccess::read(&spec.node_name, spec.all_nodes, spec.node_selector.as_ref())
    }

    fn includes(&self, node: &Node) -> bool {
        match self {
            NodeAccess::Node(name) => *name == node.name,
            NodeAccess::All => true,
            NodeAccess::Selected { terms, .. } => {
                terms.iter().any(|term| term.matches(&node.name, &node.labels))
            }
        }
    }
}

/// A device.
#[derive(Clone, Debug)]
pub(super) struct Device {
    /// Its identity.
    pub(super) id: DeviceId,
    /// The nodes that can use it.
    pub(super) nodes: Arc<NodeAccess>,
    /// Its taints.
    pub(super) taints: Vec<Taint>,
    /// Whether several claims can have it, each with a share of its capacities.
    pub(super) is_shared: bool,
    /// Whether its allocation is only for the node that was chosen.
    pub(super) binds_to_node: bool,
    /// Its capacities.
    pub(super) capacities: Vec<Capacity>,
    /// What it consumes of the counters of its pool, by their positions in the inventory.
    pub(super) counters: Vec<(usize, Quantity)>,
    /// Whether others are preferred, because devices of its pool need time until a pod can be bound.
    is_slow: bool,
    /// Its entry in the ResourceSlice.
    pub(super) entry: Arc<Value>,
}

impl Device {
    /// The value of an attribute with a qualified name: an object with one field, which is named like the type.
    pub(super) fn attribute(&self, name: &str) -> Option<&Value> {
        let attributes = self.entry.get("attributes")?;
        let own = || {
            let (domain, id) = name.split_once('/')?;
            attributes.get(id).filter(|_| *domain == *self.id.driver)
        };
        attributes.get(name).or_else(own)
    }
}

/// The counters of a pool by set and name, with their positions in the inventory.
type CounterPositions<'v> = BTreeMap<(&'v str, &'v str), usize>;

/// Adds the counters of a pool to `totals`; none if they contradict each other.
fn read_counters<'v>(specs: &'v [SliceSpec], totals: &mut Vec<Quantity>) -> Option<CounterPositions<'v>> {
    let (mut positions, mut sets) = (CounterPositions::new(), BTreeSet::new());
    for set in specs.iter().flat_map(|spec| &spec.shared_counters) {
        if !sets.insert(&set.name) {
            return None;
        }
        for (counter, total) in &set.counters {
            positions.insert((set.name.as_str(), counter.as_str()), totals.len());
            totals.push(total.value?);
        }
    }
    Some(positions)
}

/// What a device consumes of the counters of its pool; none if it names one that does not exist.
fn consumption(device: &Entry, positions: &CounterPositions<'_>) -> Option<Vec<(usize, Quantity)>> {
    let mut consumed = Vec::new();
    for one in &device.consumes {
        for (counter, amount) in &one.counters {
            consumed.push((*positions.get(&(one.set.as_str(), counter.as_str()))?, amount.value?));
        }
    }
    Some(consumed)
}

/// The devices of all complete pools.
#[derive(Debug, Default)]
pub struct Inventory {
    devices: Vec<Arc<Device>>,
    /// Positions of the devices that only one node can use, by its name.
    local: HashMap<String, Vec<usize>>,
    /// Positions of the other devices.
    elsewhere: Vec<usize>,
    /// The whole amounts of all counters.
    counters: Vec<Quantity>,
    /// Positions of the devices that consume counters.
    counted: HashMap<DeviceId, usize>,
    /// Pools that are being updated or contradict themselves, and who can use their devices.
    unsettled: Vec<(String, NodeAccess)>,
}

impl Inventory {
    /// Reads ResourceSlices. Of each pool, only the slices of the latest generation count, and only if all of them are there.
    pub fn new(slices: &[Value]) -> Self {
        let mut pools: BTreeMap<_, Vec<SliceSpec>> = BTreeMap::new();
        for spec in slices.iter().filter_map(|slice| Slice::from_tree(slice).spec) {
            let pool = pools.entry((spec.driver.clone(), spec.pool.name.clone())).or_default();
            match pool.first().map(|known| spec.pool.generation.cmp(&known.pool.generation)) {
                Some(Ordering::Less) => {}
                Some(Ordering::Greater) => *pool = vec![spec],
                Some(Ordering::Equal) | None => pool.push(spec),
            }
        }
        let mut inventory = Inventory::default();
        for ((driver, pool), specs) in pools {
            inventory.add_pool(&driver, &pool, specs);
        }
        inventory
    }

    fn add_pool(&mut self, driver: &str, pool: &str, specs: Vec<SliceSpec>) {
        let is_complete =
            specs.first().and_then(|spec| spec.pool.slice_count) == u64::try_from(specs.len()).ok();
        let entries: Vec<Entry> = specs.iter().flat_map(|spec| &spec.devices).map(Entry::from_tree).collect();
        let is_unique = BTreeSet::from_iter(entries.iter().map(|entry| &entry.name)).len() == entries.len();
        let counters_before = self.counters.len();
        let consumed = read_counters(&specs, &mut self.counters).and_then(|positions| {
            entries.iter().map(|entry| consumption(entry, &positions)).collect::<Option<Vec<_>>>()
        });
        let Some(consumed) = consumed.filter(|_| is_complete && is_unique) else {
            self.counters.truncate(counters_before);
            let nodes = specs.iter().filter_map(NodeAccess::of_slice);
            self.unsettled.extend(nodes.map(|nodes| (format!("{driver}/{pool}"), nodes)));
            return;
        };
        let is_slow = entries.iter().any(|entry| !entry.binding_conditions.is_empty());
        let mut entries = entries.into_iter().zip(consumed);
        let (driver, pool): (Arc<str>, Arc<str>) = (driver.into(), pool.into());
        for spec in specs {
            let of_slice = NodeAccess::of_slice(&spec).map(Arc::new);
            for (tree, (entry, counters)) in spec.devices.into_iter().zip(&mut entries) {
                let own =
                    || NodeAccess::read(&entry.node_name, entry.all_nodes, entry.node_selector.as_ref());
                let Some(nodes) = of_slice.clone().or_else(|| own().map(Arc::new)) else { continue };
                let capacities = entry.capacity.iter().filter_map(|(name, one)| Capacity::read(name, one));
                self.add(Arc::new(Device {
                    id: DeviceId {
                        driver: driver.clone(),
                        pool: pool.clone(),
                        device: entry.name.as_str().into(),
                    },
                    nodes,
                    taints: entry.taints.into(),
                    is_shared: entry.is_shared,
                    binds_to_node: entry.binds_to_node,
                    capacities: capacities.collect(),
                    counters,
                    is_slow,
                    entry: Arc::new(tree),
                }));
            }
        }
    }

    /// Adds the taint of a rule to the devices that it selects.
    pub(super) fn taint(&mut self, rule: &DeviceTaintRule) {
        for device in &mut self.devices {
            if rule.selects(&device.id.driver, &device.id.pool, &device.id.device) {
                Arc::make_mut(device).taints.push(rule.spec.taint.clone());
            }
        }
    }

    /// Adds the pools of another inventory, and shares their devices.
    pub(super) fn append(&mut self, other: &Inventory) {
        let offset = self.counters.len();
        self.counters.extend(&other.counters);
        self.unsettled.extend_from_slice(&other.unsettled);
        for mut device in other.devices.iter().cloned() {
            if offset > 0 && !device.counters.is_empty() {
                Arc::make_mut(&mut device).counters.iter_mut().for_each(|(position, _)| *position += offset);
            }
            self.add(device);
        }
    }

    fn add(&mut self, device: Arc<Device>) {
        let position = self.devices.len();
        if !device.counters.is_empty() {
            self.counted.insert(device.id.clone(), position);
        }
        match &*device.nodes {
            NodeAccess::Node(name) => self.local.entry(name.clone()).or_default().push(position),
            NodeAccess::All | NodeAccess::Selected { .. } => self.elsewhere.push(position),
        }
        self.devices.push(device);
    }

    /// What the devices in use leave of all counters.
    pub(super) fn free_counters(&self, in_use: &DevicesInUse) -> Vec<Quantity> {
        let mut free = self.counters.clone();
        let counted = in_use.ids().filter_map(|id| self.devices.get(*self.counted.get(id)?));
        for (position, amount) in counted.flat_map(|device| &device.counters) {
            if let Some(left) = free.get_mut(*position) {
                *left = left.sub(amount);
            }
        }
        free
    }

    /// The devices that a node can use, in the order in which they are tried: by driver and pool, slow ones last.
    pub(super) fn on(&self, node: &Node) -> Vec<&Device> {
        let own = self.local.get(&node.name).into_iter().flatten();
        let mut positions: Vec<usize> = own.chain(&self.elsewhere).copied().collect();
        positions.sort_unstable();
        let all = positions.into_iter().filter_map(|position| self.devices.get(position)).map(Arc::as_ref);
        let mut all: Vec<&Device> = all.filter(|device| device.nodes.includes(node)).collect();
        all.sort_by_key(|device| device.is_slow);
        all
    }

    /// A pool with devices for a node that is being updated or contradicts itself.
    pub(super) fn unsettled_on(&self, node: &Node) -> Option<&str> {
        let found = self.unsettled.iter().find(|(_, nodes)| nodes.includes(node));
        found.map(|(pool, _)| pool.as_str())
    }
}
