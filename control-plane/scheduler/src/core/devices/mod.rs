//! Dynamic resource allocation: the devices that the ResourceClaims of a pod get on a node (`DynamicResources`).

mod allocation;
mod binding;
mod capacity;
mod extended;
mod inventory;
mod pools;
mod request;
mod reservation;
mod search;
mod usage;
mod views;

pub use allocation::Allocation;
pub use binding::{Readiness, has_binding_conditions, readiness};
pub use extended::{ContainerRequest, ExtendedClaim, ExtendedResource, container_requests};
pub use inventory::{DeviceId, Inventory};
pub use pools::Pools;
pub use request::{ClaimRequest, Definitions};
pub use reservation::{allocated_devices, release, reserve};
pub use usage::{AllocatedDevice, Amounts, DevicesInUse};

use super::fit::FitError;
use super::model::Node;
use super::plugins::filter::Rejection;
use search::{Selection, Supply, search};
use serde_json::Value;
use skep_object::Quantity;
use skep_object::device_claims::{is_reserved_for, users};
use skep_object::selector::NodeTerm;
use skep_views::FromTree;
use skep_views::devices::ResourceClaim;
use std::sync::{Arc, OnceLock};

/// Worded as upstream's.
const ELSEWHERE: &str = "resourceclaim not available on the node";

/// Why claims get no devices on a node.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoDevices {
    /// A selector fails with an error for one of the node's devices.
    #[error("{0}")]
    SelectorFailed(String),
    /// The requests cannot be satisfied.
    #[error("{0}")]
    Unsatisfied(String),
}

/// The error of a selector, if that is why a node has no devices. Other nodes are not used then, so that the mistake gets noticed.
pub(super) fn selector_error(rejection: &Rejection) -> Option<&str> {
    rejection.reasons.first().filter(|_| rejection.selector_failed).map(AsRef::as_ref)
}

/// A claim that has devices.
#[derive(Clone, Debug)]
pub struct AllocatedClaim {
    name: String,
    /// Terms of which a node must match one; none if all nodes can use the devices.
    nodes: Option<Vec<NodeTerm>>,
    /// Whether no other pod uses it.
    is_free: bool,
}

impl AllocatedClaim {
    /// Reads a claim for the pod with this uid.
    pub fn read(claim: &Value, pod: &str) -> Self {
        let ResourceClaim { metadata, status, .. } = ResourceClaim::from_tree(claim);
        AllocatedClaim {
            name: metadata.name.to_string(),
            nodes: status.allocation.and_then(|allocation| Some(allocation.nodes?.parse())),
            is_free: users(claim).is_empty() || users(claim).len() == 1 && is_reserved_for(claim, pod),
        }
    }

    fn is_available_on(&self, node: &Node) -> bool {
        let matches = |terms: &Vec<NodeTerm>| terms.iter().any(|one| one.matches(&node.name, &node.labels));
        self.nodes.as_ref().is_none_or(matches)
    }
}

/// What the claims of a pod require of its node.
#[derive(Debug, Default)]
pub struct DeviceNeeds {
    /// Why no node is feasible yet.
    pub blocked: Option<String>,
    /// The claims that have devices.
    pub allocated: Vec<AllocatedClaim>,
    /// The claims that have none yet.
    pub requests: Vec<ClaimRequest>,
    /// The extended resources of the pod that DeviceClasses provide.
    pub extended: Vec<ExtendedResource>,
    /// A claim for extended resources from an earlier attempt, which has to be deleted first.
    pub obsolete: Option<String>,
    /// All devices.
    pub inventory: Arc<Inventory>,
    /// The devices that claims have.
    pub in_use: Arc<DevicesInUse>,
    /// What these leave of all counters, which is the same for all nodes.
    pub(crate) free_counters: OnceLock<Vec<Quantity>>,
}

impl DeviceNeeds {
    /// Why this node is not feasible.
    pub fn rejection(&self, node: &Node) -> Option<Rejection> {
        if !self.allocated.iter().all(|claim| claim.is_available_on(node)) {
            return Some(Rejection::unresolvable(ELSEWHERE));
        }
        Some(match self.allocate(node).err()? {
            NoDevices::SelectorFailed(why) => {
                Rejection { selector_failed: true, ..Rejection::unresolvable(why) }
            }
            NoDevices::Unsatisfied(why) => Rejection::unresolvable(why),
        })
    }

    /// The devices that the claims without any would get on a node. The error says why there are none.
    pub fn allocate(&self, node: &Node) -> Result<Vec<Allocation>, NoDevices> {
        let extended = extended::claim_on(&self.extended, node).map_err(NoDevices::Unsatisfied)?;
        let claims = self.requests.iter().chain(extended.iter().map(|(claim, _)| claim));
        let claims: Vec<&ClaimRequest> = claims.collect();
        if claims.is_empty() {
            return Ok(Vec::new());
        }
        let free_counters = self.free_counters.get_or_init(|| self.inventory.free_counters(&self.in_use));
        let supply = Supply { inventory: &self.inventory, in_use: &self.in_use, free_counters };
        let selected = search(&claims, supply, node)?;
        let of_claim = |(position, claim): (usize, &&ClaimRequest)| {
            let own: Vec<&Selection<'_>> = selected.iter().filter(|one| one.claim == position).collect();
            let parts = extended.as_ref().filter(|_| position == self.requests.len());
            Allocation::new(claim, &own, &node.name, parts.map(|(_, parts)| parts.clone()))
        };
        Ok(claims.iter().enumerate().map(of_claim).collect())
    }

    /// How much a feasible node is preferred: more where requests get alternatives that they list earlier.
    pub fn preference(&self, node: &Node) -> i64 {
        let mut alternatives =
            self.requests.iter().flat_map(|claim| &claim.requests).flat_map(|request| request.iter());
        if alternatives.all(|alternative| alternative.preference == 0) {
            return 0;
        }
        self.allocate(node).map_or(0, |claims| claims.iter().map(|claim| claim.preference).sum())
    }

    /// Whether a DeviceClass provides this extended resource on nodes that have none of it.
    pub fn provides(&self, resource: &str) -> bool {
        self.extended.iter().any(|one| one.name == resource)
    }

    /// How many devices for this extended resource a node has, and how many of them are in use; `None` if no DeviceClass provides it.
    pub fn device_counts(&self, resource: &str, node: &Node) -> Option<(i64, i64)> {
        let request = self.extended.iter().find(|one| one.name == resource)?.any_request()?;
        let mut devices = self.inventory.on(node);
        devices.retain(|device| request.selects(device) == Ok(true));
        let used = devices.iter().filter(|device| self.in_use.of(&device.id).is_some()).count();
        Some((i64::try_from(devices.len()).ok()?, i64::try_from(used).ok()?))
    }

    /// A claim that nobody else uses, but whose devices keep the pod from nodes. Without them, it could get others.
    pub fn to_deallocate(&self, failure: &FitError) -> Option<&str> {
        let mut reasons = failure.rejections.values().flat_map(|rejection| &rejection.reasons);
        let free = self.allocated.iter().find(|claim| claim.is_free && claim.nodes.is_some())?;
        reasons.any(|reason| reason == ELSEWHERE).then_some(free.name.as_str())
    }
}

#[cfg(test)]
mod tests;
