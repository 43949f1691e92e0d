//! The maps of Services and backends, and the selection of a backend, for all hooks.
//!
//! `SERVICES` maps a front end to a backend set, which the front ends of one Service port share; `SLOTS` lists the
//! members of a set, and `BACKENDS` has their addresses. A set is never changed in place: the agent writes the members
//! of the next generation, then switches the Service to it in one update, then removes the old generation. A program
//! that read the Service just before the switch finds its old slots, or none, and then reads the Service again.

use crate::Addr;

/// Key of `SERVICES`: a front end, to which clients connect, or [`ServiceKey::of_address`].
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceKey {
    /// The virtual address; `0.0.0.0` (in its v4-mapped form) or `::` for a front end on all addresses of the node
    /// (NodePort).
    pub addr: Addr,
    /// The port, network byte order.
    pub port: u16,
    /// The IP protocol, see [`crate::proto`].
    pub proto: u8,
    /// Always zero.
    pub pad: u8,
}

impl ServiceKey {
    /// The key of a front end. `port` is in network byte order.
    #[inline(always)]
    pub const fn new(addr: Addr, port: u16, proto: u8) -> Self {
        Self { addr, port, proto, pad: 0 }
    }

    /// The key of the entry for an address that has front ends, by which their absence at other ports is recognized.
    /// Its value has no meaning.
    #[inline(always)]
    pub const fn of_address(addr: Addr) -> Self {
        Self::new(addr, 0, 0)
    }
}

/// Value of `SERVICES`.
///
/// The slots of a set are ordered: first the backends on this node that only a `Local` policy uses, then those that
/// both policies use, then all others. So the backends for a `Local` and for a `Cluster` policy are each one contiguous
/// range.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Service {
    /// Number of the backend set, which all front ends of one Service port share; stable, and never zero.
    pub id: u32,
    /// The current generation of slots.
    pub generation: u32,
    /// Number of slots in that generation; zero refuses new connections.
    pub count: u32,
    /// Number of slots for a `Local` policy, from slot 0.
    pub local_count: u32,
    /// First slot for a `Cluster` policy, whose slots extend to the last one.
    pub cluster_start: u32,
    /// ClientIP session affinity in seconds; zero for none.
    pub affinity_seconds: u32,
    /// Bits of [`flags`].
    pub flags: u32,
    /// Always zero.
    pub reserved: u32,
}

/// Bits of [`Service::flags`].
pub mod flags {
    /// Only backends on this node are used (`internalTrafficPolicy: Local`, for a ClusterIP).
    pub const LOCAL_ONLY: u32 = 1;
    /// Only backends on this node are used for external clients (`externalTrafficPolicy: Local`).
    pub const LOCAL_FROM_OUTSIDE: u32 = 2;
    /// Only clients in `RANGES` may connect (`loadBalancerSourceRanges`).
    pub const RESTRICTED: u32 = 4;
    /// Consistent hashing: a hash of the client selects the slot, not a random number. The slots are a Maglev table, in
    /// which each backend is listed many times.
    pub const CONSISTENT: u32 = 8;
    /// It leads to one pod or server instead of a Service, so it is no NodePort.
    pub const HOST_PORT: u32 = 16;
    /// It is the address of the API servers, which the policies of a node leave open.
    pub const API: u32 = 32;
}

/// Where a client is, for traffic policies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A pod, or the node itself.
    Cluster,
    /// An external client.
    External,
}

impl Service {
    /// The slots for a new connection: the first, and their number.
    #[inline(always)]
    pub const fn eligible(&self, origin: Origin) -> (u32, u32) {
        if self.only_local(origin) {
            (0, self.local_count)
        } else {
            (self.cluster_start, self.count.saturating_sub(self.cluster_start))
        }
    }

    /// Whether a `Local` policy applies to clients of this origin.
    #[inline(always)]
    pub const fn only_local(&self, origin: Origin) -> bool {
        self.flags & flags::LOCAL_ONLY != 0
            || matches!(origin, Origin::External) && self.flags & flags::LOCAL_FROM_OUTSIDE != 0
    }
}

/// Key of `SLOTS`; the value is a key of `BACKENDS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SlotKey {
    /// [`Service::id`].
    pub service: u32,
    /// [`Service::generation`].
    pub generation: u32,
    /// From zero to [`Service::count`], exclusive.
    pub index: u32,
}

/// Value of `BACKENDS`, whose key is a number. A backend belongs to exactly one set, so while it exists the Service
/// uses it.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Backend {
    /// The backend's address.
    pub addr: Addr,
    /// The port, network byte order.
    pub port: u16,
    /// Bits of [`backend_flags`].
    pub flags: u16,
    /// [`Service::id`] of the set that it belongs to.
    pub service: u32,
    /// Always zero.
    pub reserved: u32,
}

impl Backend {
    /// The key in `LOCAL_BACKENDS`, whose value is the backend's key in `BACKENDS`.
    #[inline(always)]
    pub const fn local_key(addr: Addr, port: u16, service: u32) -> Self {
        Self { addr, port, flags: 0, service, reserved: 0 }
    }
}

/// Bits of [`Backend::flags`].
pub mod backend_flags {
    /// The backend runs on this node.
    pub const LOCAL: u16 = 1;
    /// Its Service uses it also while its machine is excluded ([`crate::remote`]).
    pub const NEVER_EXCLUDED: u16 = 2;
}

/// Key of `AFFINITIES`: a client of a Service port.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AffinityKey {
    /// The client's address. Socket hooks do not know it, so the node and its pods have the cookie of their
    /// network namespace in the first two words and [`AffinityKey::NETNS`] in the last.
    pub client: Addr,
    /// [`Service::id`].
    pub service: u32,
}

impl AffinityKey {
    /// The last word for a network namespace: no IPv4 client has it, and no valid IPv6 address looks like this
    /// (`0:0:0:0:0:0` and one number).
    pub const NETNS: u32 = u32::from_ne_bytes(*b"netn");

    /// The client in a network namespace.
    #[inline(always)]
    pub const fn netns(cookie: u64) -> Addr {
        Addr { words: [cookie as u32, (cookie >> 32) as u32, 0, Self::NETNS] }
    }
}

/// Value of `AFFINITIES`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Affinity {
    /// The backend's key in `BACKENDS`.
    pub backend: u32,
    /// When a connection last used it, in seconds of `CLOCK_MONOTONIC`.
    pub last_seen: u32,
    /// [`Service::affinity_seconds`] at that time, by which the agent removes the entry.
    pub seconds: u32,
}

impl Affinity {
    /// Whether a connection at `now` (seconds) still uses the same backend.
    #[inline(always)]
    pub const fn holds(&self, seconds: u32, now: u32) -> bool {
        seconds != 0 && (now <= self.last_seen || now - self.last_seen <= seconds)
    }
}

/// Value of `NODE_ADDRS`, whose key is an address of this node.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeAddr {
    /// Index of its interface.
    pub ifindex: u32,
    /// 1 if NodePorts are not served at it.
    pub hides_node_ports: u32,
}

impl NodeAddr {
    /// Whether it serves a front end on all addresses of the node.
    #[inline(always)]
    pub const fn serves(&self, front_end: &Service) -> bool {
        self.hides_node_ports == 0 || front_end.flags & flags::HOST_PORT != 0
    }
}

/// The data of a key of `RANGES`: a source range of a Service. The prefix length includes the 32 bits of the number.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Range {
    /// [`Service::id`].
    pub service: u32,
    /// The network's address.
    pub addr: Addr,
}

impl Range {
    /// The prefix length of a lookup.
    pub const FULL: u32 = 32 + 128;
}

/// Selects a backend: a uniform choice from `0..count` by one word, either random or a hash of the client.
///
/// `None` if `count` is zero. A multiplication instead of a division: cheaper, and exact enough (the bias is below
/// `count / 2^32`).
#[inline(always)]
pub const fn select(random: u32, count: u32) -> Option<u32> {
    if count == 0 { None } else { Some(((random as u64 * count as u64) >> 32) as u32) }
}

/// The hash of a client for [`flags::CONSISTENT`], the same on every node (the finalizer of MurmurHash3 after each word
/// of the address).
#[inline(always)]
pub const fn client_hash(client: &Addr) -> u32 {
    let w = &client.words;
    mix(mix(mix(mix(0x5ce9_0b1d, w[0]), w[1]), w[2]), w[3])
}

#[inline(always)]
pub(crate) const fn mix(seed: u32, word: u32) -> u32 {
    let mut h = seed ^ u32::from_be(word);
    h = (h ^ h >> 16).wrapping_mul(0x85eb_ca6b);
    h = (h ^ h >> 13).wrapping_mul(0xc2b2_ae35);
    h ^ h >> 16
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_hashes_spread_over_slots() {
        // Neighbouring addresses of either IP version: 4,096 clients over 16 slots.
        let v4 = |i: u32| Addr::from(core::net::Ipv4Addr::from_bits(0xc633_6400 + i));
        let v6 = |i: u32| Addr::from(core::net::Ipv6Addr::from_bits(0x2001_0db8 << 96 | u128::from(i)));
        for client in [&v4 as &dyn Fn(u32) -> Addr, &v6] {
            let mut seen = [0_u32; 16];
            for i in 0..4096 {
                let word = client_hash(&client(i));
                assert_eq!(word, client_hash(&client(i)));
                seen[select(word, 16).unwrap() as usize] += 1;
            }
            assert!(
                seen.iter().all(|n| n.abs_diff(256) < 64),
                "four times the deviation of chance: {seen:?}"
            );
        }
    }

    #[test]
    fn selection_is_in_range_at_the_edges() {
        assert_eq!(select(7, 0), None);
        assert_eq!(select(u32::MAX, 1), Some(0));
        assert_eq!(select(0, 9), Some(0));
        assert_eq!(select(u32::MAX, 9), Some(8));
        assert_eq!(select(u32::MAX, u32::MAX), Some(u32::MAX - 1));
    }

    #[test]
    fn selection_is_uniform_over_equally_spaced_words() {
        for count in [1_u32, 2, 3, 7, 100] {
            let mut seen = vec![0_u32; count as usize];
            let words = 100_000_u32;
            for i in 0..words {
                seen[select(i * (u32::MAX / words), count).unwrap() as usize] += 1;
            }
            let fair = words / count;
            assert!(seen.iter().all(|n| n.abs_diff(fair) <= fair / 50 + 2), "{count}: {seen:?}");
        }
    }

    #[test]
    fn policies_select_from_their_slots() {
        let svc = Service { count: 5, local_count: 2, cluster_start: 1, ..Service::default() };
        let both = |flags| {
            let svc = Service { flags, ..svc };
            (svc.eligible(Origin::Cluster), svc.eligible(Origin::External))
        };
        assert_eq!(both(0), ((1, 4), (1, 4)));
        assert_eq!(both(flags::LOCAL_ONLY), ((0, 2), (0, 2)));
        assert_eq!(both(flags::LOCAL_FROM_OUTSIDE), ((1, 4), (0, 2)));
        let none = Service { cluster_start: 3, ..Service::default() };
        assert_eq!(none.eligible(Origin::Cluster), (3, 0), "a row that is half written chooses nothing");
    }

    #[test]
    fn affinity_expires_after_the_last_connection() {
        let kept = Affinity { backend: 7, last_seen: 100, seconds: 0 };
        assert!(kept.holds(10, 110) && !kept.holds(10, 111));
        assert!(kept.holds(10, 99), "a clock that is read on another processor is a little behind");
        assert!(!kept.holds(0, 100));
    }
}
