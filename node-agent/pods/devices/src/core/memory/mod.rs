//! Memory of NUMA nodes, and how containers get that of as few of them as possible.
//! Source: kubelet `cm/memorymanager/policy_static.go`.

use super::alignment::{ANY, Hints, NodeMask, combinations, node_bit, nodes};
use super::cpus::is_assignable;
use k8s_openapi::api::core::v1::{Container, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde::{Deserialize, Serialize};
use skep_pods_host::machine::cpu_set::CpuSet;
use skep_pods_lifecycle::pod::resources::units;
use std::collections::BTreeMap;
use std::str::FromStr;

/// The type of memory in pages of normal size.
pub const MEMORY: &str = "memory";

/// Bytes by type of memory: [`MEMORY`], or huge pages such as `hugepages-2Mi`.
pub type Sizes = BTreeMap<String, u64>;

/// Whether this resource is a type of memory.
pub fn is_memory(resource: &str) -> bool {
    resource == MEMORY || resource.starts_with("hugepages-")
}

/// Whether containers have memory of certain NUMA nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum MemoryPolicy {
    /// Memory comes from any NUMA node.
    #[default]
    None,
    /// Containers of Guaranteed pods have memory of as few NUMA nodes as possible.
    Static,
}

impl FromStr for MemoryPolicy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "None" => Ok(Self::None),
            "Static" => Ok(Self::Static),
            _ => Err(format!("unknown policy {text:?}; use None or Static")),
        }
    }
}

/// Memory for the system by NUMA node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReservedMemory(BTreeMap<u32, Sizes>);

impl ReservedMemory {
    /// The sum of all NUMA nodes.
    pub fn total(&self) -> Sizes {
        let mut out = Sizes::new();
        for (kind, size) in self.0.values().flatten() {
            let sum = out.entry(kind.clone()).or_default();
            *sum = sum.saturating_add(*size);
        }
        out
    }
}

impl FromStr for ReservedMemory {
    type Err = String;

    /// Reads `0:memory=1Gi,hugepages-2Mi=4Mi,1:memory=1Gi`; as in the kubelet, a semicolon may be before the number of a NUMA node.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut out: BTreeMap<u32, Sizes> = BTreeMap::new();
        let mut last = None;
        for part in text.split([',', ';']).map(str::trim).filter(|part| !part.is_empty()) {
            let bad = || {
                format!(
                    "invalid reservation {part:?}; use the number of a NUMA node, a type of memory and a size, such as 0:memory=1Gi"
                )
            };
            let amount = match part.split_once(':') {
                Some((number, amount)) => {
                    last = Some(number.trim().parse::<u32>().map_err(|_| bad())?);
                    amount
                }
                None => part,
            };
            let (node, (kind, size)) = last.zip(amount.split_once('=')).ok_or_else(bad)?;
            let (kind, size) = (kind.trim(), units(&Quantity(size.trim().to_owned())));
            let size = size.and_then(|size| u64::try_from(size).ok()).filter(|size| *size > 0);
            let size = size.filter(|_| is_memory(kind)).ok_or_else(bad)?;
            if out.entry(node).or_default().insert(kind.to_owned(), size).is_some() {
                return Err(format!("{kind} of NUMA node {node} is reserved twice; name it once"));
            }
        }
        Ok(Self(out))
    }
}

/// The memory that a container of a Guaranteed pod requests; its limits equal its requests.
pub fn requested(spec: &PodSpec, c: &Container) -> Sizes {
    if !is_assignable(spec) {
        return Sizes::new();
    }
    let limits = c.resources.iter().flat_map(|r| r.limits.iter().flatten());
    let sizes = limits.filter(|(name, _)| is_memory(name));
    let sizes = sizes.filter_map(|(name, amount)| Some((name.clone(), u64::try_from(units(amount)?).ok()?)));
    sizes.filter(|(_, size)| *size > 0).collect()
}

/// Memory that a container has on certain NUMA nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignedMemory {
    /// The NUMA nodes.
    pub nodes: NodeMask,
    /// How much it has on all of them together, without what containers have taken over that start after it has ended.
    pub sizes: Sizes,
}

impl AssignedMemory {
    /// The NUMA nodes as a list for `cpuset.mems`.
    pub fn list(&self) -> String {
        nodes(self.nodes).collect::<CpuSet>().to_string()
    }

    /// Takes memory over from ended containers of the same pod. Then the sum is what the pod has at most at a time.
    pub fn take_over<'a>(&self, ended: impl Iterator<Item = &'a mut Self>) {
        let mut missing = self.sizes.clone();
        for one in ended.filter(|one| one.nodes == self.nodes) {
            for (kind, size) in &mut one.sizes {
                if let Some(missing) = missing.get_mut(kind) {
                    let part = (*size).min(*missing);
                    *size -= part;
                    *missing -= part;
                }
            }
        }
    }
}

/// The memory that containers can have, by NUMA node. Nodes without memory are left out.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemoryTable(BTreeMap<u32, Sizes>);

impl MemoryTable {
    /// What the machine has on its NUMA nodes, without the reserved memory. On the machine, [`MEMORY`] includes huge pages.
    pub fn new(machine: BTreeMap<u32, Sizes>, reserved: &ReservedMemory) -> Result<Self, String> {
        let mut table = machine;
        table.retain(|_, sizes| sizes.values().any(|size| *size > 0));
        for sizes in table.values_mut() {
            let huge: u64 = sizes.iter().filter(|(kind, _)| *kind != MEMORY).map(|(_, size)| size).sum();
            if let Some(normal) = sizes.get_mut(MEMORY) {
                *normal = normal.saturating_sub(huge);
            }
        }
        let numbers: CpuSet = table.keys().copied().collect();
        for (node, sizes) in &reserved.0 {
            let Some(available) = table.get_mut(node) else {
                return Err(format!(
                    "--reserved-memory names NUMA node {node}, but this machine has memory on {numbers}"
                ));
            };
            for (kind, size) in sizes {
                let available = available.entry(kind.clone()).or_default();
                *available = available.checked_sub(*size).ok_or_else(|| {
                    format!(
                        "--reserved-memory reserves {size} bytes of {kind} on NUMA node {node}, which has {available}"
                    )
                })?;
            }
        }
        Ok(Self(table))
    }

    /// The NUMA nodes with memory.
    pub fn nodes(&self) -> NodeMask {
        self.0.keys().fold(0, |mask, node| mask | node_bit(*node))
    }

    /// NUMA node, type and size of all memory that containers can have.
    pub fn blocks(&self) -> impl Iterator<Item = (u32, &str, u64)> {
        let all = self
            .0
            .iter()
            .flat_map(|(node, sizes)| sizes.iter().map(move |(kind, size)| (*node, kind.as_str(), *size)));
        all.filter(|(.., size)| *size > 0)
    }

    fn has(&self, nodes: NodeMask, request: &Sizes, used: &[&AssignedMemory]) -> bool {
        request.iter().all(|(kind, size)| {
            let own = self.0.iter().filter(|(node, _)| node_bit(**node) & nodes != 0);
            let available: u64 = own.filter_map(|(_, sizes)| sizes.get(kind)).sum();
            let taken: u64 =
                used.iter().filter(|one| one.nodes == nodes).filter_map(|one| one.sizes.get(kind)).sum();
            available.saturating_sub(taken) >= *size
        })
    }

    /// Where the requested memory could come from; `None` without a request. `used` is what containers have that run at the same time,
    /// `ended` what those of the same pod have that end before.
    pub fn hints(
        &self,
        request: &Sizes,
        used: &[&AssignedMemory],
        ended: &[&AssignedMemory],
    ) -> Option<Hints> {
        if request.is_empty() {
            return None;
        }
        // Which NUMA node of several a container uses is up to the kernel. So those of two containers are the same, or have none in
        // common; else one could use up the memory of the other.
        let is_apart = |nodes: NodeMask| {
            used.iter().chain(ended).all(|other| other.nodes == nodes || other.nodes & nodes == 0)
        };
        let mut hints = Hints::default();
        for nodes in combinations(self.nodes()).filter(|nodes| self.has(*nodes, request, &[])) {
            let count = nodes.count_ones();
            hints.least = if hints.least == 0 { count } else { hints.least.min(count) };
            if is_apart(nodes) && self.has(nodes, request, used) {
                hints.sufficient.insert(nodes);
            }
        }
        Some(hints)
    }

    /// The NUMA nodes whose memory a container gets: as few as possible, with all of the preferred ones if they can be among them.
    pub fn choose(&self, hints: &Hints, preferred: NodeMask) -> Result<NodeMask, &'static str> {
        let preferred = if preferred == ANY { 0 } else { preferred & self.nodes() };
        let best =
            hints.sufficient.iter().min_by_key(|nodes| (preferred & !**nodes != 0, nodes.count_ones()));
        best.copied().ok_or(
            "[memorymanager] failed to get the default NUMA affinity, no NUMA nodes with enough memory is available",
        )
    }
}

#[cfg(test)]
mod tests;
