//! Sizes of maps.
//!
//! Hash maps allocate entries when they are written (`BPF_F_NO_PREALLOC`; 16 bytes per bucket beforehand), and refuse
//! new ones when they are full. LRU maps allocate all memory beforehand, so they are small, and evict the least
//! recently used entries. The agent multiplies the sizes of the maps that grow with the cluster by its `--ebpf-map-scale`.

/// `SERVICES`: front ends (address, port, protocol) and their addresses; for 30,000 Services with two front ends each.
pub const SERVICES: u32 = 98_304;
/// `SLOTS`: members of backend sets; a set that changes is stored twice for a moment.
pub const SLOTS: u32 = 262_144;
/// `BACKENDS`, and `LOCAL_BACKENDS`, which has some of them.
pub const BACKENDS: u32 = 262_144;
/// `AFFINITIES`: (Service port, client) pairs.
pub const AFFINITIES: u32 = 65_536;
/// `SUBSTITUTES`: Service ports with many endpoints, of which some are excluded.
pub const SUBSTITUTES: u32 = 4_096;
/// `RANGES`: source ranges of Services that have them.
pub const RANGES: u32 = 16_384;
/// `NODE_ADDRS`: the node's own addresses.
pub const NODE_ADDRS: u32 = 1_024;
/// `UPLINKS`: the node's interfaces to networks outside the cluster.
pub const UPLINKS: u32 = 1_024;
/// `SOCKETS`: (socket, front end) pairs; 2 MiB empty.
pub const SOCKETS: u32 = 131_072;
/// `CONNTRACK`: two entries a connection for DNAT, and two for SNAT; 4 MiB empty, about 52 MiB full. Programs and agents
/// work with any size, so it does not belong to the layout: a pinned table keeps its size.
pub const CONNTRACK: u32 = 262_144;
/// `FRAGMENTS`: datagrams with later fragments, one to four entries each.
pub const FRAGMENTS: u32 = 4_096;
/// `HELD_FRAGMENTS`: fragments that wait for the first one; 16 KiB each. A prime number, see
/// [`crate::fragment::Position::slot`].
pub const HELD_FRAGMENTS: u32 = 503;
/// `ENDPOINTS`: addresses of pods on this node.
pub const ENDPOINTS: u32 = 4_096;
/// `PODS` and `COUNTERS`: interfaces of pods on this node.
pub const PODS: u32 = 2_048;
/// `NAMESPACES`: network namespaces of pods on this node.
pub const NAMESPACES: u32 = PODS;
/// `PACKET_CLIENTS`: those of them whose packets are translated instead of their sockets.
pub const PACKET_CLIENTS: u32 = NAMESPACES;
/// `DROPS`: (interface, reason, direction).
pub const DROPS: u32 = 4_096;
/// `PEER_CLASSES`: addresses of pods in the cluster that policies name.
pub const PEER_CLASSES: u32 = 131_072;
/// `BLOCK_CLASSES`: address ranges that policies name.
pub const BLOCK_CLASSES: u32 = 16_384;
/// `VERDICTS`: (rule set, class, protocol, ports).
pub const VERDICTS: u32 = 262_144;
/// `FLOWS`: connections of pods with policies; 2 MiB empty.
pub const FLOWS: u32 = 131_072;
/// `POLICY_FLOWS`: those of them that have ended, or exceed their pod's share; about 2 MiB.
pub const POLICY_FLOWS: u32 = 16_384;
/// `USAGE` and `ALLOWANCES`: (table, owner) pairs.
pub const ACCOUNTS: u32 = 8_192;
/// `NODES`: addresses of all nodes; for 4,096 with four each.
pub const NODES: u32 = 16_384;
/// `POD_RANGES`: pod CIDRs that were added to the cluster.
pub const POD_RANGES: u32 = 256;
/// `NO_SNAT`: networks that pods reach with their own addresses.
pub const NO_SNAT: u32 = 256;
/// `ENCRYPTED_NODES`: up to 48 addresses of each of 5,000 nodes. Only its entries need memory.
pub const ENCRYPTED_NODES: u32 = 262_144;
/// `POOL_ADDRESSES`: addresses of load balancers and of the API servers.
pub const POOL_ADDRESSES: u32 = 16_384;
/// `EGRESS_RULES`: (pod, destination network). Only its entries need memory.
pub const EGRESS_RULES: u32 = 262_144;
/// `EGRESS_ADDRESSES` and `EGRESS_MARKS`.
pub const EGRESS_ADDRESSES: u32 = 256;
/// `EGRESS_NODES`: pod CIDRs of other nodes. Only its entries need memory.
pub const EGRESS_NODES: u32 = 65_536;
/// `SIGHTINGS`: bytes of the ring buffer, for about 6,500 records.
pub const SIGHTINGS: u32 = 1 << 18;
/// `REMOTES`: pod CIDRs and addresses of other machines, or single endpoints beside another CNI plugin.
pub const REMOTES: u32 = 262_144;
/// `DOUBTS`: bytes of the ring buffer, for 4,096 records; a multiple of the largest page size.
pub const DOUBTS: u32 = 1 << 16;
/// `STREAMS`: TCP connections that are being opened, or are open through a Service; a power of two.
pub const STREAMS: u32 = 32_768;
/// `EDGES`: (client, server, port, Service).
pub const EDGES: u32 = 16_384;
/// `DATAGRAMS`: (client, server, port) of UDP and of ICMP echoes.
pub const DATAGRAMS: u32 = 8_192;
/// `CAPTURES`: interfaces of the pods whose packets are captured.
pub const CAPTURES: u32 = 64;
/// `EVENTS`: bytes of the ring buffer.
pub const EVENTS: u32 = 1 << 20;
/// `SEGMENTS`: bytes of the ring buffer, for about 30,000 short segments.
pub const SEGMENTS: u32 = 4 << 20;
/// `FOLLOWED`: connections of the pods whose calls are counted.
pub const FOLLOWED: u32 = 16_384;
/// `HINTS`: those of them of which the agent has lately asked for another part.
pub const HINTS: u32 = 4_096;
/// `TURNS`: (pod, peer, port, side); about 1 KiB each.
pub const TURNS: u32 = 4_096;
