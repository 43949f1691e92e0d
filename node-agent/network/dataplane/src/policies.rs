//! Updates the maps of network policies, and with them the flags of pods' addresses and of the configuration.

use std::collections::BTreeMap;

use skep_abi::PodPolicies;
use skep_abi::config::{features, flags};
use skep_abi::pod::endpoint_flags;
use skep_abi::policy::node::HOST;

use crate::error::Result;
use crate::maps::Maps;
use crate::pins::Pins;
use crate::policy_maps::PolicyMaps;
use crate::policy_plan::{Sizes, Write, fit, plan, rule_sets};
use crate::policy_tables::{CLOSED, PolicyTables};
use crate::report::PolicyReport;
use crate::{kernel_config, local_endpoints};

/// The maps, and a copy of their entries. Only this process writes them.
#[derive(Debug)]
pub(crate) struct Policies {
    maps: PolicyMaps,
    tables: PolicyTables,
    room: Sizes,
    /// Whether connections must be checked again. Also at the start: the agent before may have been killed after a
    /// change.
    has_changed: bool,
}

impl Policies {
    /// Opens and reads the maps.
    pub(crate) fn open(pins: &Pins, room: Sizes) -> Result<Self> {
        let maps = PolicyMaps::open(pins)?;
        Ok(Self { tables: maps.tables()?, maps, room, has_changed: true })
    }

    /// Opens the maps again, after they were replaced by copies.
    pub(crate) fn reopen(&mut self, pins: &Pins) -> Result<()> {
        self.maps = PolicyMaps::open(pins)?;
        Ok(())
    }

    /// The entries of the maps.
    pub(crate) const fn tables(&self) -> &PolicyTables {
        &self.tables
    }

    /// The room in the maps.
    pub(crate) const fn room(&self) -> Sizes {
        self.room
    }

    /// Whether policies apply to the pod of an interface now.
    pub(crate) fn isolates(&self, ifindex: u32) -> Result<bool> {
        Ok(self.maps.pod(ifindex)?.is_some_and(|policies| policies.is_isolated()))
    }

    /// See [`crate::Dataplane::sync_policies`].
    pub(crate) fn sync(
        &mut self,
        node: &mut Maps,
        tables: &PolicyTables,
        active: bool,
    ) -> Result<PolicyReport> {
        if !active {
            // First, so that the order of all other writes does not matter.
            kernel_config::set_flag(node, flags::POLICIES, false)?;
        }
        let guards_node = active && tables.pods.contains_key(&HOST);
        if !guards_node {
            kernel_config::set_feature(node, features::NODE_POLICIES, false)?;
        }
        let (tables, too_large) = fit(tables, self.room);
        // Attaching and detaching pods changes these entries, too.
        self.tables.pods = self.maps.pods()?;
        let attached = node.pods()?;
        let sets = if active {
            rule_sets(attached.iter().map(|(ifindex, _)| *ifindex), &self.tables.pods, &tables.pods)
        } else {
            BTreeMap::new()
        };
        let plan = plan(&self.tables, &tables, &sets, self.room);
        let mut writes = plan.first.len() + plan.last.len();
        self.write(&plan.first)?;
        for (ifindex, record) in &attached {
            let isolated = sets.get(ifindex).is_some_and(PodPolicies::is_isolated);
            if local_endpoints::set_flag(node, *ifindex, record, endpoint_flags::ISOLATED, isolated)? {
                self.has_changed = true;
                writes += 1;
            }
        }
        self.write(&plan.last)?;
        if self.has_changed {
            self.maps.raise_epoch()?;
            self.has_changed = false;
        }
        if active {
            kernel_config::set_flag(node, flags::POLICIES, true)?;
            kernel_config::set_feature(node, features::NODE_POLICIES, guards_node)?;
        }
        let isolated = sets.range(..HOST).filter(|(_, policies)| policies.is_isolated()).count();
        let report = PolicyReport { isolated, verdicts: self.tables.verdicts.len(), writes };
        too_large.map_or(Ok(report), Err)
    }

    /// Applies the writes in order.
    fn write(&mut self, writes: &[Write]) -> Result<()> {
        for write in writes {
            self.has_changed = true;
            self.maps.apply(write)?;
            self.tables.apply(write);
        }
        Ok(())
    }
}

/// Closes a new pod if policies are enforced. Returns the flags with which its addresses must begin.
pub(crate) fn begin(pins: &Pins, node: &Maps, ifindex: u32, is_new: bool) -> Result<u32> {
    if node.config()?.flags & flags::POLICIES == 0 {
        return Ok(0);
    }
    let mut maps = PolicyMaps::open(pins)?;
    let policies = match maps.pod(ifindex)?.filter(|_| !is_new) {
        Some(known) => known,
        None => {
            maps.set_pod(ifindex, CLOSED)?;
            // An earlier pod may have had the same address, and connections that would continue otherwise.
            maps.raise_epoch()?;
            CLOSED
        }
    };
    Ok(if policies.is_isolated() { endpoint_flags::ISOLATED } else { 0 })
}

/// Removes the rule sets of a pod.
pub(crate) fn forget(pins: &Pins, ifindex: u32) -> Result<()> {
    PolicyMaps::open(pins)?.remove_pod(ifindex)
}
