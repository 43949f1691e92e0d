//! The maps that programs share. Types come from `skep-abi`, sizes from its `limits`. The agent pins all but `SCRATCH`,
//! `ANSWER`, `NEW_FRAGMENT` and `QUOTAS`. Maps that only one module uses, and that are not pinned either, are in that module.
//!
//! Each map says what it holds, who can fill it, and what a miss does. Without such a note, only the agent writes a map, from the node's own
//! configuration. No verdict, choice of a backend or reply depends on a cache.

use aya_ebpf::Global;
use aya_ebpf::bindings::BPF_F_NO_PREALLOC;
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, HashMap, LpmTrie, LruHashMap, PerCpuArray, PerCpuHashMap, RingBuf};
use skep_abi::{
    Account, Addr, Affinity, AffinityKey, Allowance, Backend, Config, CtEntry, CtKey, DropCount, DropKey,
    Edge, EdgeKey, EgressAddress, EgressKey, EgressLink, Flow, FlowKey, HeldFragment, KeptFlow,
    LocalEndpoint, Meta, NodeAddr, PodPolicies, PodRecord, PolicyState, PoolAddress, Range, Remote, Service,
    ServiceKey, SlotKey, SocketKey, SocketPeer, Stream, Traffic, Tunnel, Uplink, Usage, VerdictKey, limits,
};

use skep_abi::capture::Capture;
use skep_abi::quota::Quotas;
use skep_abi::reject6::Answer;
use skep_abi::remote::Substitutes;

use crate::packet::Packet;

/// Whether `bpf_set_retval` can be called from address hooks (Linux 6.1); set by the loader. The verifier removes the
/// dead branch, so older kernels need not have the helper.
#[unsafe(no_mangle)]
static HAS_SET_RETVAL: Global<u32> = Global::new(0);

/// See [`HAS_SET_RETVAL`].
#[inline(always)]
pub(crate) fn has_set_retval() -> bool {
    HAS_SET_RETVAL.load() != 0
}

/// Whether `bpf_get_netns_cookie` can be called from `skep_stream` (Linux 5.15), as [`HAS_SET_RETVAL`].
#[unsafe(no_mangle)]
static HAS_NETNS_COOKIE: Global<u32> = Global::new(0);

/// See [`HAS_NETNS_COOKIE`].
#[inline(always)]
pub(crate) fn has_netns_cookie() -> bool {
    HAS_NETNS_COOKIE.load() != 0
}

/// The configuration. Only the agent writes it.
#[map]
pub(crate) static CONFIG: Array<Config> = Array::with_max_entries(1, 0);

/// Which object the pinned programs come from. Only agents use it.
#[map]
pub(crate) static META: Array<Meta> = Array::with_max_entries(1, 0);

/// Front ends. Namespaces fill this map, `SLOTS`, `BACKENDS` and `RANGES` with their Services, and the agent gives each a share. A Service
/// that does not fit is not served, and is named.
#[map]
pub(crate) static SERVICES: HashMap<ServiceKey, Service> =
    HashMap::with_max_entries(limits::SERVICES, BPF_F_NO_PREALLOC);

/// The members of each backend set. A miss means that the set has just changed, and the Service is read again.
#[map]
pub(crate) static SLOTS: HashMap<SlotKey, u32> = HashMap::with_max_entries(limits::SLOTS, BPF_F_NO_PREALLOC);

/// The backends. A miss means that one was removed, and another one is selected.
#[map]
pub(crate) static BACKENDS: HashMap<u32, Backend> =
    HashMap::with_max_entries(limits::BACKENDS, BPF_F_NO_PREALLOC);

/// The backends on this node, for direct server return. It is as large as `BACKENDS`, so it is never full.
#[map]
pub(crate) static LOCAL_BACKENDS: HashMap<Backend, u32> =
    HashMap::with_max_entries(limits::BACKENDS, BPF_F_NO_PREALLOC);

/// The node's own addresses, from its interfaces.
#[map]
pub(crate) static NODE_ADDRS: HashMap<Addr, NodeAddr> =
    HashMap::with_max_entries(limits::NODE_ADDRS, BPF_F_NO_PREALLOC);

/// The node's interfaces to other networks.
#[map]
pub(crate) static UPLINKS: HashMap<u32, Uplink> =
    HashMap::with_max_entries(limits::UPLINKS, BPF_F_NO_PREALLOC);

/// The interface to nodes on other networks.
#[map]
pub(crate) static TUNNEL: Array<Tunnel> = Array::with_max_entries(1, 0);

/// Source ranges of Services. A client that is in none is refused.
#[map]
pub(crate) static RANGES: LpmTrie<Range, u8> = LpmTrie::with_max_entries(limits::RANGES, 0);

/// Backends that are not excluded, which the agent lists for large Services. Without a list, a connection may get an excluded one.
#[map]
pub(crate) static SUBSTITUTES: HashMap<u32, Substitutes> =
    HashMap::with_max_entries(limits::SUBSTITUTES, BPF_F_NO_PREALLOC);

/// How many entries each owner has in the next four maps. An owner whose account does not fit is limited only by the size of the table.
#[map]
pub(crate) static USAGE: HashMap<Account, Usage> =
    HashMap::with_max_entries(limits::ACCOUNTS, BPF_F_NO_PREALLOC);

/// What the agent adds to those counts, and its limits.
#[map]
pub(crate) static ALLOWANCES: HashMap<Account, Allowance> =
    HashMap::with_max_entries(limits::ACCOUNTS, BPF_F_NO_PREALLOC);

/// The backend of each client, until its session affinity ends. Clients fill their Service port's share. Beyond it, a hash of the
/// client selects the backend.
#[map]
pub(crate) static AFFINITIES: HashMap<AffinityKey, Affinity> =
    HashMap::with_max_entries(limits::AFFINITIES, BPF_F_NO_PREALLOC);

/// The backends of each socket, until it is closed. Pods fill their own shares. Beyond that, a new socket sees the backend's address
/// and does not follow its Service.
#[map]
pub(crate) static SOCKETS: HashMap<SocketKey, SocketPeer> =
    HashMap::with_max_entries(limits::SOCKETS, BPF_F_NO_PREALLOC);

/// Connections that policies have allowed, until they end or expire. Isolated pods and their peers fill the share of the pod. Beyond it,
/// flows are only in `POLICY_FLOWS`.
#[map]
pub(crate) static FLOWS: HashMap<FlowKey, KeptFlow> =
    HashMap::with_max_entries(limits::FLOWS, BPF_F_NO_PREALLOC);

/// Connections with NAT, and those that must not get it, until they expire. Pods fill their own shares, and external clients that of
/// the Service port or pod that they reach. Beyond it, new connections are dropped.
#[map]
pub(crate) static CONNTRACK: HashMap<CtKey, CtEntry> =
    HashMap::with_max_entries(limits::CONNTRACK, BPF_F_NO_PREALLOC);

/// A cache of what happened to first fragments, for the milliseconds until the others arrive. Any sender can fill it. After a miss the
/// datagram is lost, as in a full queue of the kernel; it never reaches another pod.
#[map]
pub(crate) static FRAGMENTS: LruHashMap<CtKey, CtEntry> = LruHashMap::with_max_entries(limits::FRAGMENTS, 0);

/// A cache of fragments that came before the first one. Any sender can replace them, and then that datagram is lost.
#[map]
pub(crate) static HELD_FRAGMENTS: HashMap<u32, HeldFragment> =
    HashMap::with_max_entries(limits::HELD_FRAGMENTS, BPF_F_NO_PREALLOC);

/// Addresses of the node's pods. The agent refuses a pod that does not fit into this map or the next two.
#[map]
pub(crate) static ENDPOINTS: HashMap<Addr, LocalEndpoint> =
    HashMap::with_max_entries(limits::ENDPOINTS, BPF_F_NO_PREALLOC);

/// Interfaces of the node's pods.
#[map]
pub(crate) static PODS: HashMap<u32, PodRecord> = HashMap::with_max_entries(limits::PODS, BPF_F_NO_PREALLOC);

/// Packets and bytes of each of them.
#[map]
pub(crate) static COUNTERS: PerCpuHashMap<u32, Traffic> =
    PerCpuHashMap::with_max_entries(limits::PODS, BPF_F_NO_PREALLOC);

/// Dropped packets by interface and reason. With 150 pods it has room for all combinations; a miss loses a count, not its event.
#[map]
pub(crate) static DROPS: PerCpuHashMap<DropKey, DropCount> =
    PerCpuHashMap::with_max_entries(limits::DROPS, BPF_F_NO_PREALLOC);

/// Cookies of the network namespaces of pods, each with the index of the pod's interface; zero from an older agent.
#[map]
pub(crate) static NAMESPACES: HashMap<u64, u32> =
    HashMap::with_max_entries(limits::NAMESPACES, BPF_F_NO_PREALLOC);

/// Cookies of those of these namespaces whose packets get DNAT, while the socket hooks leave their calls alone: for proxies
/// in the pod that look at the original destination. The values have no meaning.
#[map]
pub(crate) static PACKET_CLIENTS: HashMap<u64, u32> =
    HashMap::with_max_entries(limits::PACKET_CLIENTS, BPF_F_NO_PREALLOC);

/// ID of the cgroup of all pods beside a kubelet, where other CNI plugins may have made the network of some; zero otherwise.
#[map]
pub(crate) static PODS_CGROUP: Array<u64> = Array::with_max_entries(1, 0);

/// The epoch of the rules.
#[map]
pub(crate) static POLICY: Array<PolicyState> = Array::with_max_entries(1, 0);

/// The rule sets of each pod. An isolated pod without an entry is closed.
#[map]
pub(crate) static POD_POLICIES: HashMap<u32, PodPolicies> =
    HashMap::with_max_entries(limits::PODS, BPF_F_NO_PREALLOC);

/// The classes of pods that policies name. Namespaces fill this map and the next two with their policies, and the agent gives each a
/// share. A policy that does not fit allows nothing, and is named.
#[map]
pub(crate) static PEER_CLASSES: HashMap<Addr, u64> =
    HashMap::with_max_entries(limits::PEER_CLASSES, BPF_F_NO_PREALLOC);

/// The classes of address ranges that policies name.
#[map]
pub(crate) static BLOCK_CLASSES: LpmTrie<Addr, u64> = LpmTrie::with_max_entries(limits::BLOCK_CLASSES, 0);

/// What each rule set allows. A miss denies.
#[map]
pub(crate) static VERDICTS: LpmTrie<VerdictKey, u32> = LpmTrie::with_max_entries(limits::VERDICTS, 0);

/// A cache of flows that have ended, or exceed their pod's share. Any isolated pod can fill it. After a miss, the last packets of a closed
/// connection may be dropped; for an open one, see [`crate::untracked`].
#[map]
pub(crate) static POLICY_FLOWS: LruHashMap<FlowKey, Flow> =
    LruHashMap::with_max_entries(limits::POLICY_FLOWS, 0);

/// Addresses of all nodes, also those in their tunnels. The values have no meaning.
#[map]
pub(crate) static NODES: HashMap<Addr, u32> = HashMap::with_max_entries(limits::NODES, BPF_F_NO_PREALLOC);

/// Pod CIDRs of the cluster besides those in [`CONFIG`]. The values have no meaning.
#[map]
pub(crate) static POD_RANGES: LpmTrie<Addr, u8> = LpmTrie::with_max_entries(limits::POD_RANGES, 0);

/// Networks that have routes to the pods, which reach them without SNAT. The values have no meaning.
#[map]
pub(crate) static NO_SNAT: LpmTrie<Addr, u8> = LpmTrie::with_max_entries(limits::NO_SNAT, 0);

/// Addresses of nodes that pods reach only through WireGuard, and this node's own. Only Node objects fill it. The values have no meaning.
#[map]
pub(crate) static ENCRYPTED_NODES: LpmTrie<Addr, u8> = LpmTrie::with_max_entries(limits::ENCRYPTED_NODES, 0);

/// The addresses of load balancers that this node may answer for. Only administrators' pools fill it.
#[map]
pub(crate) static POOL_ADDRESSES: HashMap<Addr, PoolAddress> =
    HashMap::with_max_entries(limits::POOL_ADDRESSES, BPF_F_NO_PREALLOC);

/// Which other hosts have the addresses in [`POOL_ADDRESSES`]. Hosts on the node's network can fill it; a lost record is repeated with the
/// agent's next question.
#[map]
pub(crate) static SIGHTINGS: RingBuf = RingBuf::with_byte_size(limits::SIGHTINGS, 0);

/// What EgressPolicies say about each destination of each pod: a value of [`skep_abi::egress::target`], or the ID of an address. Only
/// administrators' policies fill this map and the next two. A pod whose entries do not fit is refused all destinations.
#[map]
pub(crate) static EGRESS_RULES: LpmTrie<EgressKey, u32> = LpmTrie::with_max_entries(limits::EGRESS_RULES, 0);

/// The egress addresses by their IDs, with their holders. A miss drops the packet.
#[map]
pub(crate) static EGRESS_ADDRESSES: HashMap<u32, EgressAddress> =
    HashMap::with_max_entries(limits::EGRESS_ADDRESSES, BPF_F_NO_PREALLOC);

/// The same addresses by their marks.
#[map]
pub(crate) static EGRESS_MARKS: HashMap<u32, Addr> =
    HashMap::with_max_entries(limits::EGRESS_ADDRESSES, BPF_F_NO_PREALLOC);

/// The endpoint of the node with each pod CIDR, while there are egress addresses. A miss drops the reply.
#[map]
pub(crate) static EGRESS_NODES: LpmTrie<Addr, u32> = LpmTrie::with_max_entries(limits::EGRESS_NODES, 0);

/// The interface to those endpoints.
#[map]
pub(crate) static EGRESS_LINK: Array<EgressLink> = Array::with_max_entries(1, 0);

/// The address ranges of other machines, from Nodes or endpoints. A range without an entry is never excluded.
#[map]
pub(crate) static REMOTES: LpmTrie<Addr, Remote> = LpmTrie::with_max_entries(limits::REMOTES, 0);

/// [`Remote::probe`] of ranges whose traffic is not answered. Each range raises four a second at most; a lost one is raised again.
#[map]
pub(crate) static DOUBTS: RingBuf = RingBuf::with_byte_size(limits::DOUBTS, 0);

/// When TCP connections began, and their Service. It serves only the figures. Any pod can fill it; a replaced entry counts in `OMITTED`.
#[map]
pub(crate) static STREAMS: Array<Stream> = Array::with_max_entries(limits::STREAMS, 0);

/// Figures by client and server. Any client can fill it; further ones are summed in one entry, and the reports say so.
#[map]
pub(crate) static EDGES: HashMap<EdgeKey, Edge> = HashMap::with_max_entries(limits::EDGES, BPF_F_NO_PREALLOC);

/// Bytes of UDP and of ICMP echoes by client and server. Any sender can fill it, also under forged addresses, so it is apart from `EDGES`.
/// Further bytes are summed in the entry of `EDGES` for the others.
#[map]
pub(crate) static DATAGRAMS: HashMap<EdgeKey, Edge> =
    HashMap::with_max_entries(limits::DATAGRAMS, BPF_F_NO_PREALLOC);

/// The interfaces of pods whose dropped packets are copied to `EVENTS`.
#[map]
pub(crate) static CAPTURES: HashMap<u32, Capture> =
    HashMap::with_max_entries(limits::CAPTURES, BPF_F_NO_PREALLOC);

/// Single events. Any client can fill it, within `QUOTAS` unless somebody watches; others count in `OMITTED`.
#[map]
pub(crate) static EVENTS: RingBuf = RingBuf::with_byte_size(limits::EVENTS, 0);

/// Those of failures, and those of successful connections. Not pinned: programs that are loaded anew begin with unused quotas.
#[map]
pub(crate) static QUOTAS: Array<Quotas> = Array::with_max_entries(2, 0);

/// Number of events for which `EVENTS`, `QUOTAS` or `STREAMS` had no room.
#[map]
pub(crate) static OMITTED: Array<u64> = Array::with_max_entries(1, 0);

/// The parsed packet, and the one that an ICMP error quotes. Not pinned, and only valid during a run.
#[map]
pub(crate) static SCRATCH: PerCpuArray<Packet> = PerCpuArray::with_max_entries(2, 0);

/// Buffer for refusals over IPv6, as [`SCRATCH`].
#[map]
pub(crate) static ANSWER: PerCpuArray<Answer> = PerCpuArray::with_max_entries(1, 0);

/// Buffer for the next entry of `HELD_FRAGMENTS`, as [`SCRATCH`].
#[map]
pub(crate) static NEW_FRAGMENT: PerCpuArray<HeldFragment> = PerCpuArray::with_max_entries(1, 0);

/// Number of segments of HTTP/1 for which `SEGMENTS` had no room.
#[map]
pub(crate) static HTTP_OMITTED: Array<u64> = Array::with_max_entries(1, 0);

/// The uplink with this interface index, if it is one.
#[inline(always)]
pub(crate) fn uplink(ifindex: u32) -> Option<&'static Uplink> {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period, and replaced whole.
    unsafe { UPLINKS.get(ifindex) }
}

/// The current configuration.
#[inline(always)]
pub(crate) fn config() -> Option<&'static Config> {
    CONFIG.get(0)
}

/// Cookie of the network namespace of an interface's pod; zero if it is not known.
#[inline(always)]
pub(crate) fn netns_cookie(ifindex: u32) -> u64 {
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period, and replaced whole.
    unsafe { PODS.get(ifindex) }.map_or(0, |pod| pod.netns_cookie)
}
