//! Typed handles on the pinned maps.

use std::collections::{BTreeMap, BTreeSet};

use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{Array, HashMap, Map, MapData, MapError, PerCpuHashMap, PerCpuValues};
use skep_abi::{
    Addr, Backend, Config, DropCount, DropKey, LocalEndpoint, Meta, NodeAddr, Plain, PodRecord, Range,
    Service, ServiceKey, SlotKey, Traffic, Tunnel, Uplink,
};

use crate::error::{Error, Result};
use crate::pins::Pins;
use crate::tables::{Tables, Write};

/// Allows the loader library to copy a type of `skep-abi` from and to a map.
#[derive(Clone, Copy, Debug)]
#[repr(transparent)]
pub(crate) struct Raw<T>(pub(crate) T);

// SAFETY: transparent, and the inner type is plain bytes without padding.
#[allow(unsafe_code)]
unsafe impl<T: Plain> aya::Pod for Raw<T> {}

/// All maps that user space reads or writes with their types.
pub(crate) struct Maps {
    config: Array<MapData, Raw<Config>>,
    meta: Array<MapData, Raw<Meta>>,
    services: HashMap<MapData, Raw<ServiceKey>, Raw<Service>>,
    slots: HashMap<MapData, Raw<SlotKey>, u32>,
    backends: HashMap<MapData, u32, Raw<Backend>>,
    ranges: LpmTrie<MapData, Raw<Range>, u8>,
    node_addrs: HashMap<MapData, Raw<Addr>, Raw<NodeAddr>>,
    uplinks: HashMap<MapData, u32, Raw<Uplink>>,
    tunnel: Array<MapData, Raw<Tunnel>>,
    endpoints: HashMap<MapData, Raw<Addr>, Raw<LocalEndpoint>>,
    pods: HashMap<MapData, u32, Raw<PodRecord>>,
    counters: PerCpuHashMap<MapData, u32, Raw<Traffic>>,
    drops: PerCpuHashMap<MapData, Raw<DropKey>, Raw<DropCount>>,
}

impl std::fmt::Debug for Maps {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Maps")
    }
}

pub(crate) fn map_error(name: &'static str) -> impl FnOnce(MapError) -> Error {
    move |source| Error::Map { name, source }
}

/// The maps that tell for which sockets Services are translated.
pub(crate) struct ScopeMaps {
    namespaces: HashMap<MapData, u64, u32>,
    packet_clients: HashMap<MapData, u64, u32>,
    cgroup: Array<MapData, u64>,
}

fn is_missing(error: &MapError) -> bool {
    match error {
        MapError::KeyNotFound | MapError::ElementNotFound => true,
        MapError::SyscallError(e) => e.io_error.raw_os_error() == Some(libc::ENOENT),
        _ => false,
    }
}

/// Converts a missing element to `None`.
pub(crate) fn optional<T>(name: &'static str, result: std::result::Result<T, MapError>) -> Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(e) if is_missing(&e) => Ok(None),
        Err(e) => Err(map_error(name)(e)),
    }
}

/// Whether an element was removed; a missing one is no error.
pub(crate) fn removed(name: &'static str, result: std::result::Result<(), MapError>) -> Result<bool> {
    optional(name, result).map(|r| r.is_some())
}

macro_rules! open {
    ($pins:expr, $name:literal, $kind:ident) => {
        MapData::from_pin($pins.map($name))
            .and_then(|data| Map::$kind(data).try_into())
            .map_err(map_error($name))?
    };
}
pub(crate) use open;

impl Maps {
    /// Opens the pins, and checks the sizes of keys and values.
    pub(crate) fn open(pins: &Pins) -> Result<Self> {
        Ok(Self {
            config: open!(pins, "CONFIG", Array),
            meta: open!(pins, "META", Array),
            services: open!(pins, "SERVICES", HashMap),
            slots: open!(pins, "SLOTS", HashMap),
            backends: open!(pins, "BACKENDS", HashMap),
            ranges: open!(pins, "RANGES", LpmTrie),
            node_addrs: open!(pins, "NODE_ADDRS", HashMap),
            uplinks: open!(pins, "UPLINKS", HashMap),
            tunnel: open!(pins, "TUNNEL", Array),
            endpoints: open!(pins, "ENDPOINTS", HashMap),
            pods: open!(pins, "PODS", HashMap),
            counters: open!(pins, "COUNTERS", PerCpuHashMap),
            drops: open!(pins, "DROPS", PerCpuHashMap),
        })
    }

    pub(crate) fn meta(&self) -> Result<Meta> {
        Ok(self.meta.get(&0, 0).map_err(map_error("META"))?.0)
    }

    pub(crate) fn set_meta(&mut self, meta: Meta) -> Result<()> {
        self.meta.set(0, Raw(meta), 0).map_err(map_error("META"))
    }

    pub(crate) fn config(&self) -> Result<Config> {
        Ok(self.config.get(&0, 0).map_err(map_error("CONFIG"))?.0)
    }

    pub(crate) fn set_config(&mut self, config: Config) -> Result<()> {
        self.config.set(0, Raw(config), 0).map_err(map_error("CONFIG"))
    }

    pub(crate) fn tunnel(&self) -> Result<Tunnel> {
        Ok(self.tunnel.get(&0, 0).map_err(map_error("TUNNEL"))?.0)
    }

    pub(crate) fn set_tunnel(&mut self, tunnel: Tunnel) -> Result<()> {
        self.tunnel.set(0, Raw(tunnel), 0).map_err(map_error("TUNNEL"))
    }

    /// Reads the Service maps.
    pub(crate) fn tables(&self) -> Result<Tables> {
        let mut tables = Tables::default();
        for entry in self.services.iter() {
            let (key, value) = entry.map_err(map_error("SERVICES"))?;
            if key.0 != ServiceKey::of_address(key.0.addr) {
                tables.apply(&Write::PutService(key.0, value.0));
            }
        }
        for entry in self.slots.iter() {
            let (key, value) = entry.map_err(map_error("SLOTS"))?;
            tables.apply(&Write::PutSlot(key.0, value));
        }
        for entry in self.backends.iter() {
            let (key, value) = entry.map_err(map_error("BACKENDS"))?;
            tables.apply(&Write::PutBackend(key, value.0));
        }
        for key in self.ranges.keys() {
            let key = key.map_err(map_error("RANGES"))?;
            tables.apply(&Write::PutRange(key.data().0, key.prefix_len()));
        }
        Ok(tables)
    }

    /// Adds or removes the entry for an address with front ends.
    pub(crate) fn set_service_address(&mut self, addr: Addr, has_front_ends: bool) -> Result<()> {
        let key = Raw(ServiceKey::of_address(addr));
        if has_front_ends {
            self.services.insert(key, Raw(Service::default()), 0).map_err(map_error("SERVICES"))
        } else {
            removed("SERVICES", self.services.remove(&key)).map(drop)
        }
    }

    /// Removes all front ends. New connections to them are not translated any more; backends of open ones stay.
    pub(crate) fn remove_front_ends(&mut self) -> Result<()> {
        let keys = self.services.keys().map(|key| key.map(|key| key.0));
        let mut keys: Vec<ServiceKey> =
            keys.collect::<std::result::Result<_, MapError>>().map_err(map_error("SERVICES"))?;
        // An address with an entry of its own refuses connections to ports without a front end, so these entries go first.
        keys.sort_by_key(|key| *key != ServiceKey::of_address(key.addr));
        for key in keys {
            removed("SERVICES", self.services.remove(&Raw(key)))?;
        }
        Ok(())
    }

    /// The node's own addresses.
    pub(crate) fn node_addrs(&self) -> Result<BTreeMap<Addr, NodeAddr>> {
        let mut addresses = BTreeMap::new();
        for entry in self.node_addrs.iter() {
            let (addr, value) = entry.map_err(map_error("NODE_ADDRS"))?;
            addresses.insert(addr.0, value.0);
        }
        Ok(addresses)
    }

    /// Updates the node's own addresses; returns the number of writes.
    pub(crate) fn sync_node_addrs(&mut self, desired: &BTreeMap<Addr, NodeAddr>) -> Result<usize> {
        let known = self.node_addrs()?;
        let mut writes = 0;
        for (addr, value) in desired.iter().filter(|(addr, value)| known.get(addr) != Some(value)) {
            self.node_addrs.insert(Raw(*addr), Raw(*value), 0).map_err(map_error("NODE_ADDRS"))?;
            writes += 1;
        }
        for addr in known.keys().filter(|addr| !desired.contains_key(addr)) {
            removed("NODE_ADDRS", self.node_addrs.remove(&Raw(*addr)))?;
            writes += 1;
        }
        Ok(writes)
    }

    /// All uplinks by interface index.
    pub(crate) fn uplinks(&self) -> Result<Vec<(u32, Uplink)>> {
        let mut uplinks = Vec::new();
        for entry in self.uplinks.iter() {
            let (ifindex, uplink) = entry.map_err(map_error("UPLINKS"))?;
            uplinks.push((ifindex, uplink.0));
        }
        uplinks.sort_by_key(|(ifindex, _)| *ifindex);
        Ok(uplinks)
    }

    pub(crate) fn set_uplink(&mut self, ifindex: u32, uplink: Uplink) -> Result<()> {
        self.uplinks.insert(ifindex, Raw(uplink), 0).map_err(map_error("UPLINKS"))
    }

    pub(crate) fn remove_uplink(&mut self, ifindex: u32) -> Result<()> {
        removed("UPLINKS", self.uplinks.remove(&ifindex)).map(drop)
    }

    /// Applies one write of a plan.
    pub(crate) fn apply(&mut self, write: &Write) -> Result<()> {
        match *write {
            Write::PutBackend(id, backend) => {
                self.backends.insert(id, Raw(backend), 0).map_err(map_error("BACKENDS"))
            }
            Write::PutSlot(key, id) => self.slots.insert(Raw(key), id, 0).map_err(map_error("SLOTS")),
            Write::PutRange(range, prefix) => {
                self.ranges.insert(&Key::new(prefix, Raw(range)), 1, 0).map_err(map_error("RANGES"))
            }
            Write::PutService(key, service) => {
                self.services.insert(Raw(key), Raw(service), 0).map_err(map_error("SERVICES"))
            }
            Write::DeleteService(key) => removed("SERVICES", self.services.remove(&Raw(key))).map(drop),
            Write::DeleteSlot(key) => removed("SLOTS", self.slots.remove(&Raw(key))).map(drop),
            Write::DeleteBackend(id) => removed("BACKENDS", self.backends.remove(&id)).map(drop),
            Write::DeleteRange(range, prefix) => {
                removed("RANGES", self.ranges.remove(&Key::new(prefix, Raw(range)))).map(drop)
            }
        }
    }

    pub(crate) fn endpoint(&self, addr: Addr) -> Result<Option<LocalEndpoint>> {
        Ok(optional("ENDPOINTS", self.endpoints.get(&Raw(addr), 0))?.map(|e| e.0))
    }

    pub(crate) fn set_endpoint(&mut self, addr: Addr, endpoint: LocalEndpoint) -> Result<()> {
        self.endpoints.insert(Raw(addr), Raw(endpoint), 0).map_err(map_error("ENDPOINTS"))
    }

    pub(crate) fn remove_endpoint(&mut self, addr: Addr) -> Result<bool> {
        removed("ENDPOINTS", self.endpoints.remove(&Raw(addr)))
    }

    pub(crate) fn pod(&self, ifindex: u32) -> Result<Option<PodRecord>> {
        Ok(optional("PODS", self.pods.get(&ifindex, 0))?.map(|r| r.0))
    }

    /// All records by interface index.
    pub(crate) fn pods(&self) -> Result<Vec<(u32, PodRecord)>> {
        let mut pods = Vec::new();
        for entry in self.pods.iter() {
            let (ifindex, record) = entry.map_err(map_error("PODS"))?;
            pods.push((ifindex, record.0));
        }
        pods.sort_by_key(|(ifindex, _)| *ifindex);
        Ok(pods)
    }

    pub(crate) fn set_pod(&mut self, ifindex: u32, record: PodRecord) -> Result<()> {
        self.pods.insert(ifindex, Raw(record), 0).map_err(map_error("PODS"))
    }

    pub(crate) fn remove_pod(&mut self, ifindex: u32) -> Result<bool> {
        removed("PODS", self.pods.remove(&ifindex))
    }

    /// Creates counters for an interface; existing ones continue.
    pub(crate) fn start_counting(&mut self, ifindex: u32) -> Result<()> {
        if self.traffic(ifindex)?.is_some() {
            return Ok(());
        }
        self.reset_counting(ifindex)
    }

    /// Resets the counters of an interface.
    pub(crate) fn reset_counting(&mut self, ifindex: u32) -> Result<()> {
        let cpus = aya::util::nr_cpus().map_err(|(path, source)| Error::File {
            action: "cannot read",
            path: path.into(),
            source,
        })?;
        let zero = PerCpuValues::try_from(vec![Raw(Traffic::default()); cpus]).map_err(|source| {
            Error::File { action: "cannot count the processors for", path: "COUNTERS".into(), source }
        })?;
        self.counters.insert(ifindex, zero, 0).map_err(map_error("COUNTERS"))
    }

    /// Removes the counters of an interface, including its drops.
    pub(crate) fn stop_counting(&mut self, ifindex: u32) -> Result<bool> {
        let mut keys = Vec::new();
        for key in self.drops.keys() {
            let key = key.map_err(map_error("DROPS"))?;
            if key.0.ifindex == ifindex {
                keys.push(key);
            }
        }
        for key in keys {
            removed("DROPS", self.drops.remove(&key))?;
        }
        removed("COUNTERS", self.counters.remove(&ifindex))
    }

    /// Traffic of a pod's interface, summed over all CPUs.
    pub(crate) fn traffic(&self, ifindex: u32) -> Result<Option<Traffic>> {
        let values = optional("COUNTERS", self.counters.get(&ifindex, 0))?;
        Ok(values.map(|v| v.iter().fold(Traffic::default(), |sum, one| sum.plus(one.0))))
    }

    /// All drops, summed over all CPUs.
    pub(crate) fn drops(&self) -> Result<Vec<(DropKey, DropCount)>> {
        let mut drops = Vec::new();
        for entry in self.drops.iter() {
            let (key, values) = entry.map_err(map_error("DROPS"))?;
            let sum = values.iter().fold(DropCount::default(), |sum, one| DropCount {
                packets: sum.packets.wrapping_add(one.0.packets),
                bytes: sum.bytes.wrapping_add(one.0.bytes),
            });
            drops.push((key.0, sum));
        }
        drops.sort_by_key(|(key, _)| *key);
        Ok(drops)
    }
}

impl ScopeMaps {
    /// Opens the pins.
    pub(crate) fn open(pins: &Pins) -> Result<Self> {
        Ok(Self {
            namespaces: open!(pins, "NAMESPACES", HashMap),
            packet_clients: open!(pins, "PACKET_CLIENTS", HashMap),
            cgroup: open!(pins, "PODS_CGROUP", Array),
        })
    }

    /// Cookies of all namespaces of pods, also those that only [`Self::set_packet_client`] knows.
    pub(crate) fn namespaces(&self) -> Result<BTreeSet<u64>> {
        let keys = self.namespaces.keys().chain(self.packet_clients.keys());
        keys.collect::<std::result::Result<_, MapError>>().map_err(map_error("NAMESPACES"))
    }

    /// Adds the namespace of a pod's interface. A pod with several keeps the first.
    pub(crate) fn add_namespace(&mut self, cookie: u64, ifindex: u32) -> Result<()> {
        match optional("NAMESPACES", self.namespaces.get(&cookie, 0))? {
            // Zero is from an older agent.
            Some(known) if known != 0 => Ok(()),
            _ => self.set_namespace(cookie, ifindex),
        }
    }

    pub(crate) fn set_namespace(&mut self, cookie: u64, ifindex: u32) -> Result<()> {
        self.namespaces.insert(cookie, ifindex, 0).map_err(map_error("NAMESPACES"))
    }

    pub(crate) fn remove_namespace(&mut self, cookie: u64) -> Result<()> {
        removed("NAMESPACES", self.namespaces.remove(&cookie))?;
        self.set_packet_client(cookie, false)
    }

    /// Whether the packets from a namespace are translated instead of its sockets.
    pub(crate) fn is_packet_client(&self, cookie: u64) -> Result<bool> {
        Ok(optional("PACKET_CLIENTS", self.packet_clients.get(&cookie, 0))?.is_some())
    }

    pub(crate) fn set_packet_client(&mut self, cookie: u64, by_packet: bool) -> Result<()> {
        if by_packet {
            self.packet_clients.insert(cookie, 0_u32, 0).map_err(map_error("PACKET_CLIENTS"))
        } else {
            removed("PACKET_CLIENTS", self.packet_clients.remove(&cookie)).map(drop)
        }
    }

    /// ID of the cgroup of all pods; zero without one.
    pub(crate) fn cgroup(&self) -> Result<u64> {
        self.cgroup.get(&0, 0).map_err(map_error("PODS_CGROUP"))
    }

    pub(crate) fn set_cgroup(&mut self, id: u64) -> Result<()> {
        self.cgroup.set(0, id, 0).map_err(map_error("PODS_CGROUP"))
    }
}
