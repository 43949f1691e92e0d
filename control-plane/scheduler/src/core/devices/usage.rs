//! What claims have of the devices.

use super::inventory::{Device, DeviceId};
use skep_object::Quantity;
use std::collections::{BTreeMap, HashMap};

/// Amounts of capacities by name.
pub type Amounts = BTreeMap<String, Quantity>;

/// A device that a claim has, or a share of one.
#[derive(Clone, Debug, PartialEq)]
pub struct AllocatedDevice {
    /// The device.
    pub id: DeviceId,
    /// What the claim takes of the capacities of a device that several claims can have; none if no other claim can have it.
    pub share: Option<Amounts>,
}

/// How a device is used.
#[derive(Clone, Debug, Default)]
pub(super) struct DeviceUse {
    /// Number of claims that keep it from others; more than one only after a mistake of somebody else.
    pub(super) owners: usize,
    /// Number of shares.
    shares: usize,
    /// The sum of the shares.
    pub(super) taken: Amounts,
}

/// The devices that claims have.
#[derive(Clone, Debug, Default)]
pub struct DevicesInUse(HashMap<DeviceId, DeviceUse>);

impl DevicesInUse {
    /// Counts a device of a claim.
    pub fn add(&mut self, device: &AllocatedDevice) {
        let known = self.0.entry(device.id.clone()).or_default();
        let Some(share) = &device.share else {
            known.owners += 1;
            return;
        };
        known.shares += 1;
        for (name, amount) in share {
            let sum = known.taken.entry(name.clone()).or_default();
            *sum = sum.add(amount);
        }
    }

    /// Ends the use of a device that was added.
    pub fn remove(&mut self, device: &AllocatedDevice) {
        let Some(known) = self.0.get_mut(&device.id) else { return };
        match &device.share {
            None => known.owners = known.owners.saturating_sub(1),
            Some(share) => {
                known.shares = known.shares.saturating_sub(1);
                for (name, amount) in share {
                    if let Some(sum) = known.taken.get_mut(name) {
                        *sum = sum.sub(amount);
                    }
                }
            }
        }
        if known.owners == 0 && known.shares == 0 {
            self.0.remove(&device.id);
        }
    }

    /// The devices in use.
    pub fn ids(&self) -> impl Iterator<Item = &DeviceId> {
        self.0.keys()
    }

    /// How a device is used; none if it is free.
    pub(super) fn of(&self, device: &DeviceId) -> Option<&DeviceUse> {
        self.0.get(device)
    }
}

/// Whether a device has room for a share beside what others take.
pub(super) fn has_room<'a>(
    device: &Device,
    share: &Amounts,
    others: impl Iterator<Item = &'a Amounts> + Clone,
) -> bool {
    device.capacities.iter().all(|capacity| {
        let of = |amounts: &Amounts| amounts.get(&capacity.name).copied().unwrap_or_default();
        others.clone().fold(of(share), |sum, other| sum.add(&of(other))) <= capacity.total
    })
}
