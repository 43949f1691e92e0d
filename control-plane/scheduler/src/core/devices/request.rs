//! The requests of ResourceClaims that have no devices yet.

use super::NoDevices;
use super::capacity::Capacity;
use super::inventory::Device;
use super::usage::Amounts;
use serde_json::Value;
use skep_api::expressions::devices::{Compilation, DeviceCondition, DeviceValues};
use skep_object::Quantity;
use skep_object::device_claims::{ADMIN_ACCESS, DEVICES_MAX};
use skep_object::taint::{Toleration, find_untolerated};
use skep_views::devices::{CelSelector, Demand, DeviceClass, Request, ResourceClaim, Rule};
use skep_views::{FromTree, Text};
use std::sync::Arc;

/// The effects of the taints that a request has to tolerate.
pub(super) const BLOCKING_EFFECTS: [&str; 2] = ["NoSchedule", "NoExecute"];

/// Maximum number of devices of a claim.
pub(super) const CLAIM_MAX: usize = DEVICES_MAX as usize;
/// Maximum number of alternatives of a request (`FirstAvailableDeviceRequestMaxSize`).
const ALTERNATIVES_MAX: i64 = 8;

/// What claims refer to.
#[derive(Clone, Copy)]
pub struct Definitions<'a> {
    /// Finds a DeviceClass by its name.
    pub class: &'a dyn Fn(&str) -> Option<Value>,
    /// Compiles a selector.
    pub compile: &'a dyn Fn(&str) -> Compilation,
    /// Whether the namespace of the claim allows admin access.
    pub admin_access: bool,
}

/// A claim that has no devices yet.
#[derive(Debug)]
pub struct ClaimRequest {
    /// Its name.
    pub(super) name: String,
    /// Its uid.
    pub(super) uid: Box<str>,
    /// Its requests, each with its alternatives in order of preference.
    pub(super) requests: Vec<Arc<[Alternative]>>,
    /// What its devices must have in common.
    pub(super) constraints: Vec<Constraint>,
    /// Parameters for the drivers.
    pub(super) config: Vec<Value>,
}

impl ClaimRequest {
    /// Reads a claim. The error says what it waits for.
    pub fn read(claim: &Value, definitions: &Definitions<'_>) -> Result<Self, String> {
        let ResourceClaim { metadata, devices, .. } = ResourceClaim::from_tree(claim);
        let name = metadata.name.to_string();
        let mut requests: Vec<Arc<[Alternative]>> = Vec::new();
        for request in devices.requests {
            requests.push(Arc::from(alternatives(&name, request, definitions)?));
        }
        let fewest = |request: &Arc<[Alternative]>| {
            request.iter().map(|one| one.count.unwrap_or(1)).min().unwrap_or_default()
        };
        let count = requests.iter().map(fewest).fold(0, usize::saturating_add);
        if count > CLAIM_MAX {
            return Err(format!(
                "claim {name}: number of requested devices {count} exceeds the claim limit of {CLAIM_MAX}"
            ));
        }
        Ok(ClaimRequest {
            name,
            uid: metadata.uid.into(),
            requests,
            constraints: devices.constraints.into_iter().filter_map(Constraint::read).collect(),
            config: devices.config.into(),
        })
    }
}

/// The alternatives of a request; one if it has no list of them.
fn alternatives(
    claim: &str,
    request: Request,
    definitions: &Definitions<'_>,
) -> Result<Vec<Alternative>, String> {
    let name = request.name;
    if let Some(exactly) = request.exactly {
        return Ok(vec![Alternative::read(claim, name, exactly, definitions)?]);
    }
    let read = |(preference, one): (i64, Demand)| {
        let read = Alternative::read(claim, format!("{name}/{}", one.name), one, definitions);
        read.map(|one| Alternative { preference, ..one })
    };
    let ranked = (1..=ALTERNATIVES_MAX).rev().zip(request.first_available);
    let all = ranked.map(read).collect::<Result<Vec<_>, _>>()?;
    if all.is_empty() { Err(format!("claim {claim}, request {name}: unknown request type")) } else { Ok(all) }
}

/// A selector of a claim or class.
#[derive(Debug)]
struct Selector {
    condition: Arc<dyn DeviceCondition>,
    /// Where it is, for errors.
    position: String,
}

fn selectors(
    all: &[CelSelector],
    owner: &str,
    definitions: &Definitions<'_>,
) -> Result<Vec<Selector>, String> {
    let compile = |(number, selector): (usize, &CelSelector)| {
        let position = format!("{owner}: selector #{number}");
        match (definitions.compile)(&selector.expression) {
            Ok(condition) => Ok(Selector { condition, position }),
            Err(why) => Err(format!("{position}: CEL compile error: {why}")),
        }
    };
    all.iter().enumerate().map(compile).collect()
}

/// One way to satisfy a request.
#[derive(Debug)]
pub(super) struct Alternative {
    /// Its name in allocations: `request`, or `request/alternative`.
    pub(super) name: String,
    /// More for earlier entries in a list of alternatives, zero without a list.
    pub(super) preference: i64,
    /// The DeviceClass.
    pub(super) class: String,
    /// Parameters of the class for the drivers.
    pub(super) class_config: Vec<Value>,
    /// Number of devices; none for all that match.
    pub(super) count: Option<usize>,
    /// Whether the devices may be in use by others.
    pub(super) admin_access: bool,
    /// Its tolerations as the claim has them.
    pub(super) declared_tolerations: Vec<Value>,
    tolerations: Vec<Toleration>,
    selectors: Vec<Selector>,
    /// Capacities that a device must have at least.
    capacity: Vec<(String, Quantity)>,
}

impl Alternative {
    fn read(claim: &str, name: String, row: Demand, definitions: &Definitions<'_>) -> Result<Self, String> {
        let class_name = &row.class;
        let class = (definitions.class)(class_name);
        let class = class.ok_or_else(|| {
            format!("claim {claim}, request {name}: device class {class_name} does not exist")
        })?;
        let spec = DeviceClass::from_tree(&class).spec;
        let mut all = selectors(&spec.selectors, &format!("class {class_name}"), definitions)?;
        all.extend(selectors(&row.selectors, &format!("claim {claim}, request {name}"), definitions)?);
        if row.admin_access && !definitions.admin_access {
            return Err(format!(
                "claim {claim}, request {name}: admin access to devices requires the label {ADMIN_ACCESS}: \"true\" on the namespace"
            ));
        }
        let count = usize::try_from(row.count.unwrap_or(1)).unwrap_or(usize::MAX);
        Ok(Alternative {
            name,
            preference: 0,
            class: row.class,
            class_config: spec.config.into(),
            count: (row.mode != "All").then_some(count),
            admin_access: row.admin_access,
            tolerations: row.tolerations.iter().map(Toleration::from_tree).collect(),
            declared_tolerations: row.tolerations.into(),
            selectors: all,
            capacity: row.capacity.iter().map(|(name, amount)| (name.to_string(), *amount)).collect(),
        })
    }

    /// Whether it selects a device, whoever uses that.
    pub(super) fn selects(&self, device: &Device) -> Result<bool, NoDevices> {
        let has = |(name, wanted): &(String, Quantity)| {
            let mut capacities = device.capacities.iter();
            capacities.any(|capacity| capacity.name == *name && capacity.total >= *wanted)
        };
        if !self.capacity.iter().all(has) {
            return Ok(false);
        }
        let values = DeviceValues { driver: &device.id.driver, entry: &device.entry };
        for selector in &self.selectors {
            match selector.condition.matches(&values) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(why) => {
                    let (position, id) = (&selector.position, &device.id);
                    return Err(NoDevices::SelectorFailed(format!(
                        "{position} on device {id}: CEL runtime error: {why}"
                    )));
                }
            }
        }
        Ok(true)
    }

    /// What it takes of a device that several claims can have; none if the device does not offer such a share.
    pub(super) fn share_of(&self, device: &Device) -> Option<Amounts> {
        let share = |capacity: &Capacity| {
            let requested = self.capacity.iter().find(|(name, _)| *name == capacity.name);
            Some((capacity.name.clone(), capacity.taken_by(requested.map(|(_, amount)| *amount))?))
        };
        device.capacities.iter().map(share).collect()
    }

    /// Whether it tolerates the taints of a device.
    pub(super) fn tolerates(&self, device: &Device) -> bool {
        find_untolerated(&device.taints, &self.tolerations, &BLOCKING_EFFECTS).is_none()
    }
}

/// Whether a list of references to requests contains an alternative or its request; an empty list contains all.
pub(super) fn refers(requests: &[Text], alternative: &str) -> bool {
    let request = alternative.split('/').next().unwrap_or_default();
    requests.is_empty() || requests.iter().any(|one| one == alternative || one == request)
}

/// An attribute in which the devices of a claim must agree, or differ.
#[derive(Debug)]
pub(super) struct Constraint {
    requests: Box<[Text]>,
    /// Its qualified name.
    pub(super) attribute: String,
    is_distinct: bool,
}

impl Constraint {
    fn read(Rule { requests, same, distinct }: Rule) -> Option<Self> {
        let is_distinct = same.is_empty();
        let attribute = if is_distinct { distinct } else { same };
        (!attribute.is_empty()).then_some(Constraint { requests, attribute, is_distinct })
    }

    /// Whether all devices of an alternative must have the same value.
    pub(super) fn unites(&self, alternative: &Alternative) -> bool {
        !self.is_distinct && refers(&self.requests, &alternative.name)
    }

    /// Whether an alternative may get a device beside the others of the claim.
    pub(super) fn allows<'d>(
        &self,
        (alternative, device): (&Alternative, &Device),
        mut others: impl Iterator<Item = (&'d Alternative, &'d Device)>,
    ) -> bool {
        if !refers(&self.requests, &alternative.name) {
            return true;
        }
        let Some(value) = device.attribute(&self.attribute) else { return false };
        others.all(|(other, device)| {
            let is_same = device.attribute(&self.attribute) == Some(value);
            !refers(&self.requests, &other.name) || is_same != self.is_distinct
        })
    }
}
