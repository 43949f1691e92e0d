//! Reports of the dataplane.

use std::net::IpAddr;

use skep_abi::{DropReason, Traffic};

use crate::attach::Attached;

/// What [`crate::Dataplane::open`] adopted and created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// Maps adopted with their entries.
    pub maps_adopted: usize,
    /// New maps.
    pub maps_created: usize,
    /// Programs adopted.
    pub programs_adopted: usize,
    /// Programs loaded, or replaced by those of another object.
    pub programs_loaded: usize,
    /// Links adopted, with new programs if these changed.
    pub links_adopted: usize,
    /// New links.
    pub links_created: usize,
    /// Why XDP is not used on the main uplink, if it is configured; see [`crate::XdpMode`].
    pub xdp_unavailable: Option<String>,
    /// The older layout that was taken over, if any.
    pub older_layout: Option<u32>,
    /// Entries copied from maps that changed between the layouts.
    pub entries_copied: usize,
}

impl OpenReport {
    pub(crate) fn count(&mut self, attached: Attached) {
        match attached {
            Attached::Adopted => self.links_adopted += 1,
            Attached::Created => self.links_created += 1,
        }
    }
}

/// What [`crate::Dataplane::sync_services`] did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SyncReport {
    /// Front ends (address, port, protocol) after the update.
    pub services: usize,
    /// Backends after the update, counted once per backend set.
    pub backends: usize,
    /// Map writes; zero if the maps were up to date.
    pub writes: usize,
    /// Front ends that were ignored because another Service has the same address, port and protocol.
    pub conflicts: Vec<String>,
    /// What did not fit into the maps.
    pub shortage: Shortage,
}

/// Services for which the maps have too little room, oldest first, as `namespace/name`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shortage {
    /// New connections to these are refused.
    pub refused: Vec<String>,
    /// These select backends at random instead of by consistent hashing.
    pub random: Vec<String>,
    /// Pods that do not get all their host ports, by name.
    pub host_ports: Vec<String>,
    /// What is short, each with the share that any namespace can have. Only namespaces that want more lack anything.
    pub shares: Vec<(&'static str, usize)>,
}

/// What [`crate::Dataplane::sync_policies`] did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PolicyReport {
    /// Attached pods that a policy applies to, or whose policies are not known yet.
    pub isolated: usize,
    /// Verdicts after the update.
    pub verdicts: usize,
    /// Map writes; zero if the maps were up to date.
    pub writes: usize,
}

/// A pod's interface to attach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodAttachment {
    /// Index of the host's side of the pod's veth pair, in the agent's network namespace.
    pub ifindex: u32,
    /// The pod's addresses: at most one per IP version.
    pub addresses: Vec<IpAddr>,
    /// The pod's UID.
    pub uid: String,
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
}

/// A pod's interface that is, or was, attached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttachedPod {
    /// The pod and its interface.
    pub pod: PodAttachment,
    /// Whether both programs are still on the interface; false once the interface is gone.
    pub attached: bool,
}

/// Traffic and drops of a pod's interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodTraffic {
    /// The pod and its interface.
    pub pod: PodAttachment,
    /// Packets and bytes.
    pub traffic: Traffic,
    /// Dropped packets by reason.
    pub drops: Vec<Drops>,
    /// Connections that reporting policies would have dropped: those to the pod, and those from it.
    pub reported: [u64; 2],
}

/// Packets dropped, or connections refused, for one reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Drops {
    /// The reason.
    pub reason: DropReason,
    /// Whether the packets were sent to the pod (or into the node).
    pub inbound: bool,
    /// Packets, or connections refused.
    pub packets: u64,
    /// Bytes of those packets.
    pub bytes: u64,
}

/// All counters of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Counters of pods.
    pub pods: Vec<PodTraffic>,
    /// Connections to the node itself that reporting policies would have dropped.
    pub node_reported: u64,
    /// Drops on other interfaces, by index, and in socket hooks (index 0).
    pub node_drops: Vec<(u32, Drops)>,
}

/// One loaded program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgramStatus {
    /// Its name.
    pub name: String,
    /// Its ID in the kernel.
    pub id: u32,
    /// The kernel's hash of its instructions.
    pub tag: u64,
    /// Instructions that the verifier processed; `None` before Linux 5.16.
    pub verified_instructions: Option<u32>,
    /// Bytes of machine code.
    pub jited_bytes: u32,
    /// Bytes of eBPF code after the kernel's rewriting.
    pub translated_bytes: u32,
    /// Where it is attached: `cgroup connect4`, `veth0 ingress (tcx)`.
    pub attach_points: Vec<String>,
}

/// One map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapStatus {
    /// Its name.
    pub name: String,
    /// Its ID in the kernel.
    pub id: u32,
    /// Number of entries.
    pub entries: u64,
    /// Maximum number of entries.
    pub max_entries: u32,
    /// Kernel memory in bytes.
    pub bytes: u64,
}

/// Status of a node's dataplane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The node's name as in the path of its pins (dots as underscores).
    pub node: String,
    /// The layout of its maps.
    pub layout: u32,
    /// Programs by name.
    pub programs: Vec<ProgramStatus>,
    /// Maps by name.
    pub maps: Vec<MapStatus>,
    /// Attached pods.
    pub pods: Vec<AttachedPod>,
}

impl Status {
    /// Kernel memory of all maps, in bytes.
    #[must_use]
    pub fn map_bytes(&self) -> u64 {
        self.maps.iter().map(|m| m.bytes).sum()
    }
}
