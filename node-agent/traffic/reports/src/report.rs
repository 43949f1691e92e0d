//! The status of a node's dataplane, which the agent serves and `kubectl skep status` shows.

use serde::{Deserialize, Serialize};

/// The header in which answers about traffic have [`NodeReport::limitation`].
pub const LIMITATION_HEADER: &str = "skep-limitation";

/// The dataplane of one node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeReport {
    /// Name of the node.
    pub node: String,
    /// Version of the agent.
    pub version: String,
    /// Layout of the maps.
    pub layout: u32,
    /// The loaded programs.
    pub programs: Vec<ProgramReport>,
    /// The maps.
    pub maps: Vec<MapReport>,
    /// Number of pod interfaces with attached programs.
    pub attached_pods: usize,
    /// Number of pod interfaces that have lost their programs.
    pub detached_pods: usize,
    /// The last update of the Service maps; absent before the first one.
    pub last_sync: Option<SyncReport>,
    /// The cluster's network policies; absent before they are known.
    pub policies: Option<PolicyReport>,
    /// Who forwards the packets of pods; absent before the first check of the host's rules, and beside another CNI plugin.
    pub host_routing: Option<RoutingReport>,
    /// The encryption of pod traffic to other nodes; absent without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<EncryptionReport>,
    /// The sessions with the BGPPeers that select the node.
    pub bgp_sessions: Vec<BgpSession>,
    /// The addresses of pools and of the API servers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<AddressReport>,
    /// The machines that do not answer the node's probes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<UnreachablePeer>,
    /// Whether the kernel can abort sockets of removed endpoints; absent before the first attempt.
    pub ends_sockets: Option<bool>,
    /// What Skep does not do on the node, because its settings leave that to other programs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limitation: Option<String>,
    /// What is not working, and why; empty if the node is healthy.
    pub problems: Vec<Problem>,
}

/// One loaded program.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ProgramReport {
    /// Its name.
    pub name: String,
    /// Its ID in the kernel.
    pub id: u32,
    /// The kernel's hash of its instructions, as hexadecimal digits.
    pub tag: String,
    /// Instructions that the verifier processed (since Linux 5.16).
    pub verified_instructions: Option<u32>,
    /// Where it is attached.
    pub attached_to: Vec<String>,
}

/// One map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MapReport {
    /// Its name.
    pub name: String,
    /// Number of entries.
    pub entries: u64,
    /// Maximum number of entries.
    pub max_entries: u64,
    /// Kernel memory in bytes.
    pub bytes: u64,
}

/// An update of the Service maps.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SyncReport {
    /// When it ended (RFC 3339).
    pub at: String,
    /// Duration in seconds.
    pub seconds: f64,
    /// Number of front ends.
    pub services: usize,
    /// Number of backends.
    pub backends: usize,
    /// Number of map writes.
    pub writes: usize,
}

/// Network policies on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicyReport {
    /// Whether the agent enforces them. Beside another CNI plugin, that is the plugin's task.
    pub enforced: bool,
    /// Number of policies in the cluster.
    pub policies: usize,
    /// Number of pods on the node to which at least one applies.
    pub isolated_pods: usize,
    /// When the rules of the node's pods last changed (RFC 3339); absent if the agent has not changed any.
    pub last_change: Option<String>,
}

/// Who forwards packets between the pods of a node and its other interfaces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RoutingReport {
    /// Whether the eBPF programs do, instead of the kernel's network stack.
    pub ebpf: bool,
    /// The setting, or the rules of the host that have decided.
    pub reason: String,
}

impl RoutingReport {
    /// The name of the path, as in the setting `host-routing`.
    #[must_use]
    pub const fn path(&self) -> &'static str {
        if self.ebpf { "ebpf" } else { "kernel" }
    }
}

/// The WireGuard interface of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct EncryptionReport {
    /// Its public key.
    pub key: String,
    /// Number of other nodes whose keys it has.
    pub peers: usize,
    /// Number of these with a handshake in the last three minutes; only traffic causes one.
    pub connected: usize,
}

/// The session with a BGP router.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BgpSession {
    /// Name of the BGPPeer.
    pub name: String,
    /// The router's address.
    pub address: String,
    /// `connecting`, `established`, or `down` with a problem that says why.
    pub state: String,
    /// Number of announced prefixes.
    pub routes: usize,
    /// Whether the router keeps the routes while the agent restarts.
    pub graceful_restart: bool,
}

impl BgpSession {
    /// The state in which routes are announced.
    pub const ESTABLISHED: &str = "established";

    /// Whether it has that state.
    #[must_use]
    pub fn is_established(&self) -> bool {
        self.state == Self::ESTABLISHED
    }
}

/// What a node knows about an address of a pool or of the API servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AddressReport {
    /// The address.
    pub address: String,
    /// Its Services, as `namespace/name`; none for the API servers.
    pub services: Vec<String>,
    /// The EgressPolicies that use it instead.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub egress_policies: Vec<String>,
    /// Whether this node answers ARP or Neighbor Discovery for it, or holds it as an egress address.
    pub held: bool,
    /// Whether this node offers it to its BGP peers.
    pub routed: bool,
    /// The MAC address of another node that answers, if this one has asked.
    pub holder: Option<String>,
    /// The MAC address of a host that answers and is no node.
    pub stranger: Option<String>,
}

/// The pods or the own address of another machine, if they do not answer a node's probes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct UnreachablePeer {
    /// Name of its node; the address while the name is unknown, and for an API server that is no node.
    pub node: String,
    /// The probed address.
    pub probe: String,
    /// Whether this is about the machine's own address, rather than its pods.
    pub is_host: bool,
    /// The addresses of the affected backends, as CIDRs.
    pub ranges: Vec<String>,
    /// Since when these backends are excluded (RFC 3339). If absent, they are not excluded: no probe has ever been answered, so
    /// the node cannot notice the loss of the machine.
    pub excluded_since: Option<String>,
}

impl UnreachablePeer {
    /// The values of [`Self::backends`].
    pub const BACKENDS: [&str; 2] = ["pods", "host"];

    /// Which backends of the machine are affected: its pods, or those at its own address.
    #[must_use]
    pub const fn backends(&self) -> &'static str {
        let [pods, host] = Self::BACKENDS;
        if self.is_host { host } else { pods }
    }

    /// Whether they are excluded.
    #[must_use]
    pub const fn is_excluded(&self) -> bool {
        self.excluded_since.is_some()
    }
}

/// A problem of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Problem {
    /// What is affected.
    pub subject: String,
    /// What is wrong, and why.
    pub message: String,
}
