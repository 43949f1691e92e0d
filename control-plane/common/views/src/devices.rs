//! ResourceClaims, ResourceSlices, DeviceClasses and DeviceTaintRules. Parts that are copied into an allocation stay trees.

use crate::{Condition, ObjectMeta, Reference, Text};
use jiff::Timestamp;
use serde_json::Value;
use skep_object::Quantity;
use skep_object::selector::NodeTerm;
use skep_object::taint::{Taint, Toleration};
use std::collections::BTreeMap;

views! {
    /// A ResourceClaim, or the spec of a template of one.
    pub struct ResourceClaim: View {
        metadata: ObjectMeta = "metadata",
        devices: RequestedDevices = "spec" / "devices",
        status: ClaimStatus = "status",
    }

    /// What a ResourceClaim asks for.
    pub struct RequestedDevices {
        requests: Box<[Request]> = "requests",
        constraints: Box<[Rule]> = "constraints",
        /// Each is a [`Rule`], too.
        config: Box<[Value]> = "config",
    }

    /// A request for devices.
    pub struct Request {
        name: String = "name",
        exactly: Option<Demand> = "exactly",
        first_available: Box<[Demand]> = "firstAvailable",
    }

    /// An exact request, or an alternative.
    pub struct Demand {
        name: Text = "name",
        class: String = "deviceClassName",
        selectors: Box<[CelSelector]> = "selectors",
        admin_access: bool = "adminAccess",
        mode: Text = "allocationMode",
        count: Option<u64> = "count",
        tolerations: Box<[Value]> = "tolerations",
        capacity: BTreeMap<Text, Quantity> = "capacity" / "requests",
    }

    /// A condition on devices.
    pub struct CelSelector {
        expression: Text = "cel" / "expression",
    }

    /// A constraint or a configuration, for some requests.
    pub struct Rule {
        requests: Box<[Text]> = "requests",
        same: String = "matchAttribute",
        distinct: String = "distinctAttribute",
    }

    /// What a ResourceClaim has got, and for whom.
    pub struct ClaimStatus {
        allocation: Option<Allocated> = "allocation",
        /// What the drivers report.
        devices: Box<[GrantedDevice]> = "devices",
        users: Box<[Reference]> = "reservedFor",
    }

    /// `status.allocation` of a claim.
    pub struct Allocated {
        time: Option<Timestamp> = "allocationTimestamp",
        results: Option<Box<[GrantedDevice]>> = "devices" / "results",
        nodes: Option<NodeSelector> = "nodeSelector",
    }

    /// A result of an allocation, or the report of a driver about one.
    pub struct GrantedDevice {
        driver: Text = "driver",
        pool: Text = "pool",
        device: Text = "device",
        share: Option<Text> = "shareID",
        admin_access: bool = "adminAccess",
        tolerations: Box<[Toleration]> = "tolerations",
        consumed: BTreeMap<Text, Quantity> = "consumedCapacity",
        binding_conditions: Box<[Text]> = "bindingConditions",
        failure_conditions: Box<[Text]> = "bindingFailureConditions",
        /// Only in reports.
        conditions: Box<[Condition]> = "conditions",
    }

    /// The nodes that can use devices.
    pub struct NodeSelector {
        terms: Box<[Value]> = "nodeSelectorTerms",
    }

    /// A ResourceSlice without the attributes and capacities of its devices, which are large.
    pub struct ResourceSlice: View {
        name: String = "metadata" / "name",
        spec: SliceSpec = "spec",
    }

    /// The spec of a ResourceSlice.
    pub struct SliceSpec {
        driver: Text = "driver",
        pool: SlicePool = "pool",
        devices: Box<[Device]> = "devices",
    }

    /// The pool of a ResourceSlice.
    pub struct SlicePool {
        name: Text = "name",
        generation: i64 = "generation",
        slice_count: Option<u64> = "resourceSliceCount",
    }

    /// A device in a ResourceSlice.
    pub struct Device {
        name: Text = "name",
        taints: Box<[Taint]> = "taints",
    }

    /// A DeviceClass.
    pub struct DeviceClass: View {
        created: Text = "metadata" / "creationTimestamp",
        spec: DeviceClassSpec = "spec",
    }

    /// The spec of a DeviceClass.
    pub struct DeviceClassSpec {
        selectors: Box<[CelSelector]> = "selectors",
        config: Box<[Value]> = "config",
        extended_resource: Option<Text> = "extendedResourceName",
    }

    /// A DeviceTaintRule.
    pub struct DeviceTaintRule: View {
        spec: DeviceTaintRuleSpec = "spec",
    }

    /// The spec of a DeviceTaintRule.
    pub struct DeviceTaintRuleSpec {
        /// Without a selector, the rule selects no device.
        selector: Option<DeviceSelector> = "deviceSelector",
        taint: Taint = "taint",
    }

    /// The devices that have all given names.
    pub struct DeviceSelector {
        driver: Option<Text> = "driver",
        pool: Option<Text> = "pool",
        device: Option<Text> = "device",
    }
}

impl ResourceClaim {
    /// The devices that are allocated for it.
    pub fn granted(&self) -> &[GrantedDevice] {
        self.status.allocation.as_ref().and_then(|all| all.results.as_deref()).unwrap_or_default()
    }
}

impl NodeSelector {
    /// Its terms, parsed.
    pub fn parse(&self) -> Vec<NodeTerm> {
        self.terms.iter().map(NodeTerm::from_structure).collect()
    }
}

impl SliceSpec {
    /// The names of its driver and of its pool, which together identify the pool.
    pub fn pool_id(&self) -> (String, String) {
        (self.driver.to_string(), self.pool.name.to_string())
    }
}

fn allows(wanted: Option<&Text>, name: &str) -> bool {
    wanted.is_none_or(|wanted| **wanted == *name)
}

impl DeviceTaintRule {
    /// Whether the rule can select devices of a pool.
    pub fn selects_pool(&self, driver: &str, pool: &str) -> bool {
        let selector = self.spec.selector.as_ref();
        selector.is_some_and(|only| allows(only.driver.as_ref(), driver) && allows(only.pool.as_ref(), pool))
    }

    /// Whether the rule selects a device.
    pub fn selects(&self, driver: &str, pool: &str, device: &str) -> bool {
        let only = self.spec.selector.as_ref().and_then(|selector| selector.device.as_ref());
        self.selects_pool(driver, pool) && allows(only, device)
    }
}
