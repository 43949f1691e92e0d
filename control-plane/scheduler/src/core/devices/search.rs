//! The search for devices that satisfy all claims of a pod on a node. It takes the first solution, as upstream.
//!
//! The number of combinations grows exponentially with the devices that a claim asks for, so the search ends after [`STEPS_MAX`] steps
//! without a solution. Devices that can replace each other are tried once.

use super::NoDevices;
use super::inventory::{Device, Inventory};
use super::request::{Alternative, CLAIM_MAX, ClaimRequest, Constraint};
use super::usage::{Amounts, DevicesInUse, has_room};
use crate::core::model::Node;
use skep_object::Quantity;
use std::collections::{HashMap, HashSet};
use std::fmt::Write;
use std::sync::Arc;

/// Maximum number of times that the search on a node looks at a device.
const STEPS_MAX: usize = 20_000;
/// Maximum number of devices for all claims of a pod, which limits the depth of the recursion.
const POD_MAX: usize = 512;

/// A device that is chosen for a claim, or can be.
#[derive(Clone, Debug)]
pub(super) struct Selection<'a> {
    /// Position of the claim.
    pub(super) claim: usize,
    /// The request, or its alternative.
    pub(super) alternative: &'a Alternative,
    /// The device.
    pub(super) device: &'a Device,
    /// What the claim takes of it if others can have the rest.
    pub(super) share: Option<Arc<Amounts>>,
    /// Position among the devices of the node.
    position: usize,
    /// The counters that have to be free for it.
    counters: &'a [(usize, Quantity)],
}

/// An alternative with the devices that it can have.
struct Candidates<'a> {
    devices: Vec<Selection<'a>>,
    /// Number of devices that it needs.
    count: usize,
}

impl Candidates<'_> {
    /// Leaves out devices that agree with too few others in an attribute in which all must agree; none if too few are left.
    fn in_groups(mut self, constraints: &[Constraint]) -> Option<Self> {
        let first = self.devices.first().map(|first| first.alternative)?;
        for constraint in constraints.iter().filter(|constraint| constraint.unites(first)) {
            let value = |candidate: &Selection<'_>| {
                format!("{:?}", candidate.device.attribute(&constraint.attribute))
            };
            let mut sizes: HashMap<String, usize> = HashMap::new();
            for candidate in &self.devices {
                *sizes.entry(value(candidate)).or_default() += 1;
            }
            let count = self.count;
            self.devices.retain(|candidate| sizes.get(&value(candidate)).is_some_and(|size| *size >= count));
        }
        (self.devices.len() >= self.count).then_some(self)
    }
}

/// The devices that a node can use, and what is left of them.
#[derive(Clone, Copy)]
pub(super) struct Supply<'a> {
    /// All devices.
    pub(super) inventory: &'a Inventory,
    /// Those that claims have.
    pub(super) in_use: &'a DevicesInUse,
    /// What these leave of all counters.
    pub(super) free_counters: &'a [Quantity],
}

struct Search<'a> {
    claims: &'a [&'a ClaimRequest],
    supply: Supply<'a>,
    devices: Vec<&'a Device>,
    /// The alternatives of all requests of all claims.
    requests: Vec<Vec<Candidates<'a>>>,
    selected: Vec<Selection<'a>>,
    /// What the selected devices consume of counters.
    consumed: HashMap<usize, Quantity>,
    steps: usize,
    /// The kind of each device, and their number; empty until a device did not lead to a solution.
    kinds: (Vec<usize>, usize),
}

/// Finds devices for all claims. The error says why there are none.
pub(super) fn search<'a>(
    claims: &'a [&'a ClaimRequest],
    supply: Supply<'a>,
    node: &Node,
) -> Result<Vec<Selection<'a>>, NoDevices> {
    let devices = supply.inventory.on(node);
    let mut problem = None;
    let mut requests = Vec::new();
    for (position, claim) in claims.iter().enumerate() {
        for request in &claim.requests {
            let mut alternatives = Vec::new();
            for alternative in request.iter() {
                if alternative.count.is_none()
                    && let Some(pool) = supply.inventory.unsettled_on(node)
                {
                    problem.get_or_insert_with(|| {
                        NoDevices::Unsatisfied(format!(
                            "claim {}, request {}: asks for all devices, but resource pool {pool} is currently being updated",
                            claim.name, alternative.name
                        ))
                    });
                    continue;
                }
                let found = candidates(position, alternative, &devices, supply, &mut problem);
                alternatives.extend(found.and_then(|found| found.in_groups(&claim.constraints)));
            }
            requests.push(alternatives);
        }
    }
    let mut search = Search {
        claims,
        supply,
        devices,
        requests,
        selected: Vec::new(),
        consumed: HashMap::new(),
        steps: 0,
        kinds: (Vec::new(), 0),
    };
    if search.satisfy(0) {
        return Ok(search.selected);
    }
    let default = if search.steps > STEPS_MAX {
        "gave up trying to allocate devices after too many attempts"
    } else {
        "cannot allocate all claims"
    };
    Err(problem.unwrap_or_else(|| NoDevices::Unsatisfied(default.to_owned())))
}

/// The devices that an alternative can have; none if they are too few. A selector that fails for a device does not select it.
fn candidates<'a>(
    claim: usize,
    alternative: &'a Alternative,
    devices: &[&'a Device],
    supply: Supply<'a>,
    problem: &mut Option<NoDevices>,
) -> Option<Candidates<'a>> {
    let (mut found, mut all) = (Vec::new(), 0);
    for (position, device) in devices.iter().copied().enumerate() {
        match alternative.selects(device) {
            Ok(true) => {}
            Ok(false) => continue,
            Err(why) => {
                problem.get_or_insert(why);
                // Perhaps the device is one of "all".
                alternative.count?;
                continue;
            }
        }
        let used = supply.in_use.of(&device.id);
        let mut share = None;
        if device.is_shared {
            share = alternative.share_of(device).map(Arc::new);
            let taken = used.into_iter().map(|used| &used.taken);
            let is_offered = share
                .as_ref()
                .is_some_and(|share| alternative.admin_access || has_room(device, share, taken.clone()));
            // "All" means those with enough capacity.
            if !is_offered {
                continue;
            }
        }
        all += 1;
        // Those of a device in use are taken already.
        let is_counted = !alternative.admin_access && used.is_none();
        let counters: &'a [(usize, Quantity)] = if is_counted { device.counters.as_slice() } else { &[] };
        let is_free = alternative.admin_access
            || used.is_none_or(|used| device.is_shared && used.owners == 0)
                && counters.iter().all(|(counter, amount)| *amount <= supply.free_counters[*counter]);
        if is_free && alternative.tolerates(device) {
            found.push(Selection { claim, alternative, device, share, position, counters });
        }
    }
    let count = alternative.count.unwrap_or(all);
    (count > 0 && count <= found.len()).then_some(Candidates { devices: found, count })
}

/// Numbers devices by kind: those of one kind can replace each other in every solution. Returns the number of kinds, too.
fn kinds(
    claims: &[&ClaimRequest],
    devices: &[&Device],
    requests: &[Vec<Candidates<'_>>],
) -> (Vec<usize>, usize) {
    let mut keys = vec![String::new(); devices.len()];
    for (number, candidates) in requests.iter().flatten().enumerate() {
        for candidate in &candidates.devices {
            // Writing to a string does not fail.
            let _ = write!(keys[candidate.position], "{number},");
            if candidate.device.is_shared || candidate.alternative.admin_access {
                let _ = write!(keys[candidate.position], "only {},", candidate.position);
            }
        }
    }
    let mut numbers = HashMap::new();
    let number = |(mut key, device): (String, &&Device)| {
        if key.is_empty() {
            return usize::MAX; // nobody can have it
        }
        for constraint in claims.iter().flat_map(|claim| &claim.constraints) {
            let _ = write!(key, "{:?},", device.attribute(&constraint.attribute));
        }
        let _ = write!(key, "{:?}", device.counters);
        let next = numbers.len();
        *numbers.entry(key).or_insert(next)
    };
    let kinds = keys.into_iter().zip(devices).map(number).collect();
    (kinds, numbers.len())
}

impl<'a> Search<'a> {
    /// Selects devices for the requests from this one on.
    fn satisfy(&mut self, request: usize) -> bool {
        let Some(count) = self.requests.get(request).map(Vec::len) else { return true };
        (0..count).any(|alternative| self.select((request, alternative), 0, 0))
    }

    /// Selects the rest of the devices for an alternative that has `done` of them, from the candidate `from` on.
    fn select(&mut self, at: (usize, usize), done: usize, from: usize) -> bool {
        let candidates = &self.requests[at.0][at.1];
        let missing = candidates.count - done;
        if missing == 0 {
            return self.satisfy(at.0 + 1);
        }
        // With a later one, too few would be left.
        let last = candidates.devices.len() - missing;
        let mut failed = HashSet::new();
        for next in from..=last {
            self.steps += 1;
            if self.steps > STEPS_MAX || self.selected.len() == POD_MAX {
                return false;
            }
            let selection = self.candidate(at, next);
            if self.is_taken(&selection) || !failed.is_empty() && failed.contains(&self.kind(&selection)) {
                continue;
            }
            let kind = if self.is_possible(&selection) {
                self.add(selection);
                if self.select(at, done + 1, next + 1) {
                    return true;
                }
                self.remove_last().map(|selection| self.kind(&selection))
            } else {
                Some(self.kind(&selection))
            };
            failed.extend(kind);
            if failed.len() == self.kinds.1 {
                return false;
            }
        }
        false
    }

    fn candidate(&self, at: (usize, usize), number: usize) -> Selection<'a> {
        let mut candidate = self.requests[at.0][at.1].devices[number].clone();
        if candidate.device.is_shared && self.shares(candidate.position).next().is_some() {
            // The first share has taken them.
            candidate.counters = &[];
        }
        candidate
    }

    fn kind(&mut self, selection: &Selection<'a>) -> usize {
        if self.kinds.0.is_empty() {
            self.kinds = kinds(self.claims, &self.devices, &self.requests);
        }
        self.kinds.0[selection.position]
    }

    /// What the selected claims take of a device that several can have.
    fn shares(&self, position: usize) -> impl Iterator<Item = &Amounts> + Clone {
        let of_device = self.selected.iter().filter(move |other| other.position == position);
        of_device.filter(|other| !other.alternative.admin_access).filter_map(|other| other.share.as_deref())
    }

    fn add(&mut self, selection: Selection<'a>) {
        for (counter, amount) in selection.counters {
            let sum = self.consumed.entry(*counter).or_default();
            *sum = sum.add(amount);
        }
        self.selected.push(selection);
    }

    fn remove_last(&mut self) -> Option<Selection<'a>> {
        let selection = self.selected.pop()?;
        for (counter, amount) in selection.counters {
            if let Some(sum) = self.consumed.get_mut(counter) {
                *sum = sum.sub(amount);
            }
        }
        Some(selection)
    }

    /// Whether a device cannot be selected because it is selected already.
    fn is_taken(&self, new: &Selection<'a>) -> bool {
        let is_admin = new.alternative.admin_access;
        let mut same_device = self.selected.iter().filter(|other| other.position == new.position);
        same_device.any(|other| if is_admin { other.claim == new.claim } else { !new.device.is_shared })
    }

    /// Whether a device can be added to those that are selected.
    fn is_possible(&self, new: &Selection<'a>) -> bool {
        let claim = new.claim;
        let same_claim = || self.selected.iter().filter(move |other| other.claim == claim);
        let has_counter = |(counter, amount): &(usize, Quantity)| {
            let consumed = self.consumed.get(counter).copied().unwrap_or_default();
            consumed.add(amount) <= self.supply.free_counters[*counter]
        };
        let has_share = |share: &Arc<Amounts>| {
            let used = self.supply.in_use.of(&new.device.id).into_iter().map(|used| &used.taken);
            new.alternative.admin_access || has_room(new.device, share, used.chain(self.shares(new.position)))
        };
        let others = || same_claim().map(|other| (other.alternative, other.device));
        let constraints = &self.claims[claim].constraints;
        new.counters.iter().all(has_counter)
            && new.share.as_ref().is_none_or(has_share)
            && same_claim().count() < CLAIM_MAX
            && constraints.iter().all(|one| one.allows((new.alternative, new.device), others()))
    }
}
