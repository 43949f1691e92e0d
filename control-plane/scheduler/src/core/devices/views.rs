//! ResourceSlices, DeviceClasses and ResourceClaims. Parts that are copied into an allocation, or that selectors read, stay trees.

use jiff::Timestamp;
use serde_json::Value;
use skep_object::Quantity;
use skep_object::selector::NodeTerm;
use skep_object::taint::Taint;
use skep_views::{Condition, Text, views};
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

    pub(super) struct SlicePool {
        name: Text = "name",
        generation: i64 = "generation",
        slice_count: Option<u64> = "resourceSliceCount",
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

    pub(super) struct NodeSelector {
        terms: Box<[Value]> = "nodeSelectorTerms",
    }

    /// A DeviceClass.
    pub(super) struct Class {
        spec: ClassSpec = "spec",
    }

    pub(super) struct ClassSpec {
        selectors: Box<[CelSelector]> = "selectors",
        config: Box<[Value]> = "config",
    }

    pub(super) struct CelSelector {
        expression: Text = "cel" / "expression",
    }

    /// A ResourceClaim without its status.
    pub(super) struct Requested {
        metadata: Identity = "metadata",
        devices: RequestedDevices = "spec" / "devices",
    }

    pub(super) struct Identity {
        name: String = "name",
        uid: Text = "uid",
    }

    pub(super) struct RequestedDevices {
        requests: Box<[Request]> = "requests",
        constraints: Box<[Rule]> = "constraints",
        /// Each is a [`Rule`], too.
        config: Box<[Value]> = "config",
    }

    pub(super) struct Request {
        name: String = "name",
        exactly: Option<Demand> = "exactly",
        first_available: Box<[Demand]> = "firstAvailable",
    }

    /// An exact request, or an alternative.
    pub(super) struct Demand {
        name: Text = "name",
        class: String = "deviceClassName",
        selectors: Box<[CelSelector]> = "selectors",
        admin_access: bool = "adminAccess",
        mode: Text = "allocationMode",
        count: Option<u64> = "count",
        tolerations: Box<[Value]> = "tolerations",
        capacity: BTreeMap<Text, Quantity> = "capacity" / "requests",
    }

    /// A constraint or a configuration, for some requests.
    pub(super) struct Rule {
        requests: Box<[Text]> = "requests",
        same: String = "matchAttribute",
        distinct: String = "distinctAttribute",
    }

    /// A ResourceClaim without its spec.
    pub(super) struct Granted {
        metadata: Identity = "metadata",
        status: GrantedStatus = "status",
    }

    pub(super) struct GrantedStatus {
        allocation: Option<Allocated> = "allocation",
        /// What the drivers report.
        devices: Box<[GrantedDevice]> = "devices",
    }

    /// `status.allocation` of a claim.
    pub(super) struct Allocated {
        time: Option<Timestamp> = "allocationTimestamp",
        results: Box<[GrantedDevice]> = "devices" / "results",
        nodes: Option<NodeSelector> = "nodeSelector",
    }

    /// A result of an allocation, or the report of a driver about one.
    pub(super) struct GrantedDevice {
        driver: Text = "driver",
        pool: Text = "pool",
        device: Text = "device",
        share: Option<Text> = "shareID",
        admin_access: bool = "adminAccess",
        consumed: BTreeMap<Text, Quantity> = "consumedCapacity",
        binding_conditions: Box<[Text]> = "bindingConditions",
        failure_conditions: Box<[Text]> = "bindingFailureConditions",
        /// Only in reports.
        conditions: Box<[Condition]> = "conditions",
    }
}

impl NodeSelector {
    /// Its terms, parsed.
    pub(super) fn parse(&self) -> Vec<NodeTerm> {
        self.terms.iter().map(NodeTerm::from_structure).collect()
    }
}
