//! ResourceSlices with what the shared view leaves out, since only an allocation needs it. What selectors read stays a tree.

use serde_json::Value;
use skep_object::Quantity;
use skep_object::taint::Taint;
use skep_views::devices::{NodeSelector, SlicePool};
use skep_views::{Text, views};
use std::collections::BTreeMap;

views! {
    /// A ResourceSlice.
    pub(super) struct Slice {
        spec: Option<SliceSpec> = "spec",
    }

    pub(super) struct SliceSpec {
        driver: Text = "driver",
        pool: SlicePool = "pool",
        node_name: Text = "nodeName",
        all_nodes: bool = "allNodes",
        node_selector: Option<NodeSelector> = "nodeSelector",
        shared_counters: Box<[CounterSet]> = "sharedCounters",
        /// Each is an [`Entry`].
        devices: Box<[Value]> = "devices",
    }

    pub(super) struct CounterSet {
        name: Text = "name",
        counters: BTreeMap<Text, Counter> = "counters",
    }

    pub(super) struct Counter {
        value: Option<Quantity> = "value",
    }

    /// A device in a ResourceSlice.
    pub(super) struct Entry {
        name: Text = "name",
        node_name: Text = "nodeName",
        all_nodes: bool = "allNodes",
        node_selector: Option<NodeSelector> = "nodeSelector",
        taints: Box<[Taint]> = "taints",
        is_shared: bool = "allowMultipleAllocations",
        capacity: BTreeMap<Text, CapacityEntry> = "capacity",
        consumes: Box<[Consumption]> = "consumesCounters",
        binds_to_node: bool = "bindsToNode",
        binding_conditions: Box<[Text]> = "bindingConditions",
    }

    pub(super) struct Consumption {
        set: Text = "counterSet",
        counters: BTreeMap<Text, Counter> = "counters",
    }

    pub(super) struct CapacityEntry {
        value: Option<Quantity> = "value",
        policy: RequestPolicy = "requestPolicy",
    }

    pub(super) struct RequestPolicy {
        default: Option<Quantity> = "default",
        options: Box<[Quantity]> = "validValues",
        range: ValidRange = "validRange",
    }

    pub(super) struct ValidRange {
        min: Option<Quantity> = "min",
        max: Option<Quantity> = "max",
        step: Option<Quantity> = "step",
    }
}
