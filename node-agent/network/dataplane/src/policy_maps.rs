//! Typed handles on the maps of network policies.

use std::collections::BTreeMap;

use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{Array, HashMap, Map, MapData};
use skep_abi::policy::{ANY_CLASS, verdict_prefix};
use skep_abi::{Addr, PodPolicies, PolicyState, VerdictKey};

use crate::error::Result;
use crate::maps::{Raw, map_error, open, optional, removed};
use crate::pins::Pins;
use crate::policy_plan::Write;
use crate::policy_tables::PolicyTables;

/// All maps of network policies that user space reads or writes with their types.
pub(crate) struct PolicyMaps {
    state: Array<MapData, Raw<PolicyState>>,
    classes: HashMap<MapData, Raw<Addr>, u64>,
    blocks: LpmTrie<MapData, Raw<Addr>, u64>,
    verdicts: LpmTrie<MapData, Raw<VerdictKey>, u32>,
    pods: HashMap<MapData, u32, Raw<PodPolicies>>,
}

impl std::fmt::Debug for PolicyMaps {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PolicyMaps")
    }
}

impl PolicyMaps {
    /// Opens the pins, and checks the sizes of keys and values.
    pub(crate) fn open(pins: &Pins) -> Result<Self> {
        Ok(Self {
            state: open!(pins, "POLICY", Array),
            classes: open!(pins, "PEER_CLASSES", HashMap),
            blocks: open!(pins, "BLOCK_CLASSES", LpmTrie),
            verdicts: open!(pins, "VERDICTS", LpmTrie),
            pods: open!(pins, "POD_POLICIES", HashMap),
        })
    }

    /// Reads all maps.
    pub(crate) fn tables(&self) -> Result<PolicyTables> {
        let mut tables = PolicyTables { pods: self.pods()?, ..PolicyTables::default() };
        for entry in self.classes.iter() {
            let (addr, class) = entry.map_err(map_error("PEER_CLASSES"))?;
            tables.classes.insert(addr.0, class);
        }
        for entry in self.blocks.iter() {
            let (key, class) = entry.map_err(map_error("BLOCK_CLASSES"))?;
            tables.blocks.insert((key.data().0, key.prefix_len()), class);
        }
        for entry in self.verdicts.iter() {
            let (key, verdict) = entry.map_err(map_error("VERDICTS"))?;
            tables.verdicts.insert((key.data().0, key.prefix_len()), verdict);
        }
        Ok(tables)
    }

    /// The rule sets of all pods.
    pub(crate) fn pods(&self) -> Result<BTreeMap<u32, PodPolicies>> {
        let mut pods = BTreeMap::new();
        for entry in self.pods.iter() {
            let (ifindex, policies) = entry.map_err(map_error("POD_POLICIES"))?;
            pods.insert(ifindex, policies.0);
        }
        Ok(pods)
    }

    /// The rule sets of a pod.
    pub(crate) fn pod(&self, ifindex: u32) -> Result<Option<PodPolicies>> {
        Ok(optional("POD_POLICIES", self.pods.get(&ifindex, 0))?.map(|policies| policies.0))
    }

    /// The class of an address, as the programs find it.
    pub(crate) fn class_of(&self, addr: Addr) -> Result<u64> {
        if let Some(class) = optional("PEER_CLASSES", self.classes.get(&Raw(addr), 0))? {
            return Ok(class);
        }
        let block = optional("BLOCK_CLASSES", self.blocks.get(&Key::new(Addr::BITS, Raw(addr)), 0))?;
        Ok(block.unwrap_or(ANY_CLASS))
    }

    /// The verdict for the longest prefix of a key.
    pub(crate) fn verdict(&self, key: VerdictKey) -> Result<Option<u32>> {
        optional("VERDICTS", self.verdicts.get(&Key::new(verdict_prefix::PORT, Raw(key)), 0))
    }

    pub(crate) fn set_pod(&mut self, ifindex: u32, policies: PodPolicies) -> Result<()> {
        self.pods.insert(ifindex, Raw(policies), 0).map_err(map_error("POD_POLICIES"))
    }

    pub(crate) fn remove_pod(&mut self, ifindex: u32) -> Result<()> {
        removed("POD_POLICIES", self.pods.remove(&ifindex)).map(drop)
    }

    /// Makes the programs check all connections again.
    pub(crate) fn raise_epoch(&mut self) -> Result<()> {
        let state = self.state.get(&0, 0).map_err(map_error("POLICY"))?.0;
        let next = PolicyState { epoch: state.epoch.wrapping_add(1), ..state };
        self.state.set(0, Raw(next), 0).map_err(map_error("POLICY"))
    }

    /// Applies one write of a plan.
    pub(crate) fn apply(&mut self, write: &Write) -> Result<()> {
        match *write {
            Write::PutVerdict(key, prefix, verdict) => {
                self.verdicts.insert(&Key::new(prefix, Raw(key)), verdict, 0).map_err(map_error("VERDICTS"))
            }
            Write::PutClass(addr, class) => {
                self.classes.insert(Raw(addr), class, 0).map_err(map_error("PEER_CLASSES"))
            }
            Write::PutBlock(addr, prefix, class) => {
                self.blocks.insert(&Key::new(prefix, Raw(addr)), class, 0).map_err(map_error("BLOCK_CLASSES"))
            }
            Write::PutPod(ifindex, policies) => self.set_pod(ifindex, policies),
            Write::DeleteBlock(addr, prefix) => {
                removed("BLOCK_CLASSES", self.blocks.remove(&Key::new(prefix, Raw(addr)))).map(drop)
            }
            Write::DeleteClass(addr) => removed("PEER_CLASSES", self.classes.remove(&Raw(addr))).map(drop),
            Write::DeleteVerdict(key, prefix) => {
                removed("VERDICTS", self.verdicts.remove(&Key::new(prefix, Raw(key)))).map(drop)
            }
            Write::DeletePod(ifindex) => self.remove_pod(ifindex),
        }
    }
}
