//! What Services need in the maps, counted without building their entries: those grow with the product of ports and addresses, ranges or
//! tables, which a small object can make huge. Pure: no clock or I/O.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_abi::limits;

use crate::maglev;
use crate::model::{HostPort, PortSpec, Protocol, ServiceSpec, ServiceView};

/// Number of entries in each of the Service maps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Entries {
    /// Front ends, and one entry for each of their addresses.
    pub(crate) services: usize,
    pub(crate) slots: usize,
    pub(crate) backends: usize,
    pub(crate) ranges: usize,
}

/// The usable part of a map. The rest is for updates: a backend set that changes is stored twice for a moment.
const fn usable(limit: u32) -> usize {
    (limit - limit / 8) as usize
}

impl Entries {
    /// What Services may use in maps of the default sizes.
    pub(crate) const ROOM: Self =
        Self::in_maps(limits::SERVICES, limits::SLOTS, limits::BACKENDS, limits::RANGES);

    /// What Services may use in maps of these sizes.
    pub(crate) const fn in_maps(services: u32, slots: u32, backends: u32, ranges: u32) -> Self {
        // Front ends are replaced in place, and removed before new ones are added.
        let services = services as usize;
        Self { services, slots: usable(slots), backends: usable(backends), ranges: usable(ranges) }
    }

    /// At least what a view needs. The figures of its parts add up, because shared addresses count each time; those that stand for the
    /// node's addresses are left to [`Entries::surely_fit`].
    pub(crate) fn at_most(view: &ServiceView, room: &Self) -> Self {
        let services = view.services.iter().map(|service| Size::of(service, room));
        services.chain(view.host_ports.iter().map(Size::of_host_port)).fold(Self::default(), |sum, size| {
            let services = size.addresses.iter().filter(|ip| !ip.is_unspecified()).count();
            sum.plus(size.entries).plus(Self { services, ..size.tables() })
        })
    }

    /// Whether a view with this result of [`Entries::at_most`] fits into the room.
    pub(crate) const fn surely_fit(&self, room: &Self) -> bool {
        Self { services: self.services + 2, ..*self }.fit(room)
    }

    /// Combines the figures of each map.
    pub(super) fn with(self, other: Self, combine: impl Fn(usize, usize) -> usize) -> Self {
        Self {
            services: combine(self.services, other.services),
            slots: combine(self.slots, other.slots),
            backends: combine(self.backends, other.backends),
            ranges: combine(self.ranges, other.ranges),
        }
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        self.with(other, usize::saturating_add)
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        self.with(other, usize::saturating_sub)
    }

    /// Whether they fit into this room.
    pub(super) const fn fit(&self, room: &Self) -> bool {
        self.services <= room.services
            && self.slots <= room.slots
            && self.backends <= room.backends
            && self.ranges <= room.ranges
    }
}

/// What a Service or host port needs if it gets all front ends that it asks for.
#[derive(Debug, Default)]
pub(super) struct Size {
    /// With random selection, and without the entries of addresses.
    pub(super) entries: Entries,
    /// The further slots for consistent hashing.
    table_slots: usize,
    /// The addresses of its front ends. Others may have them too.
    pub(super) addresses: Vec<IpAddr>,
}

impl Size {
    pub(super) fn of(service: &ServiceSpec, room: &Entries) -> Self {
        let (mut size, mut hashed_slots) = (Self::default(), 0);
        let (mut largest, mut largest_hashed) = (Entries::default(), 0);
        for v4 in [true, false] {
            if service.ports.is_empty() || !service.cluster_ips.iter().any(|ip| ip.is_ipv4() == v4) {
                continue;
            }
            let all =
                service.cluster_ips.iter().chain(&service.load_balancer_ips).chain(&service.external_ips);
            let ips: BTreeSet<IpAddr> = all.copied().filter(|ip| ip.is_ipv4() == v4).collect();
            let ranges = service.source_ranges.iter().filter(|range| range.addr.is_ipv4() == v4);
            let ranges = ranges.collect::<BTreeSet<_>>().len();
            for port in &service.ports {
                let (backends, hashed) = slots(service, port, v4);
                let set = Entries { services: 0, slots: backends, backends, ranges };
                let services = ips.len() + usize::from(port.node_port.is_some());
                size.entries = size.entries.plus(Entries { services, ..set });
                hashed_slots += hashed;
                (largest, largest_hashed) = (largest.with(set, usize::max), largest_hashed.max(hashed));
            }
            size.addresses.extend(ips);
            size.addresses.extend(service.ports.iter().any(|port| port.node_port.is_some()).then(|| any(v4)));
        }
        // A set that exceeds the part of a map for updates pays for the rest itself, or its next change would fail, and all others with
        // it. No map has less than an eighth of its default size.
        let for_updates = room.with(Entries::ROOM, |room, default| room.max(default / 8) / 7);
        size.entries = size.entries.plus(largest.minus(for_updates));
        hashed_slots += largest_hashed.saturating_sub(for_updates.slots);
        size.table_slots = hashed_slots.saturating_sub(size.entries.slots);
        size
    }

    pub(super) fn of_host_port(port: &HostPort) -> Self {
        let ip = port.host_ip.filter(|ip| !ip.is_unspecified()).unwrap_or(any(port.addr.is_ipv4()));
        Self {
            entries: Entries { services: 1, slots: 1, backends: 1, ranges: 0 },
            table_slots: 0,
            addresses: vec![ip],
        }
    }

    /// What consistent hashing needs in addition.
    pub(super) fn tables(&self) -> Entries {
        Entries { slots: self.table_slots, ..Entries::default() }
    }
}

fn any(v4: bool) -> IpAddr {
    if v4 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// The number of slots of a backend set, as [`crate::rows`] fills them: with random selection, and with the Service's consistent hashing.
fn slots(service: &ServiceSpec, port: &PortSpec, v4: bool) -> (usize, usize) {
    let has_local_policy = service.internal_local || service.external_local;
    let has_affinity = service.affinity_seconds.is_some_and(|seconds| seconds != 0);
    let (cluster, both) =
        port.cluster(v4).fold((0, 0), |(all, both), e| (all + 1, both + usize::from(e.local)));
    let local = if has_affinity && !has_local_policy { both } else { port.local(v4).count() };
    let selected = cluster + local - both;
    let all = if port.protocol == Protocol::Udp && !has_affinity {
        let serves = port.serves(v4);
        port.of_version(v4).filter(|e| e.serving || e.ready || !serves).count()
    } else {
        selected
    };
    let table = |backends| match backends {
        0 => 0,
        1..=maglev::MANY => maglev::SIZE,
        _ => maglev::LARGE_SIZE,
    };
    let has_two_tables = has_local_policy && (local, cluster) != (both, both);
    let tables = table(cluster) + if has_two_tables { table(local) } else { 0 };
    (all, if service.consistent { tables + all - selected } else { 0 })
}
