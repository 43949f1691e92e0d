//! The node's maps, read without a lock: each lookup sees what a program would see.

use std::net::IpAddr;

use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{HashMap, Map, MapData};
use skep_abi::config::flags;
use skep_abi::{
    Addr, Affinity, AffinityKey, Backend, NodeAddr, Range, Service, ServiceKey, SlotKey, VerdictKey,
};

use super::FirstPacket;
use super::rules::{self, Direction, PodConnection, Rules, Ruling};
use super::selection::{self, Client, ServiceMaps, Translation};
use crate::config::Config;
use crate::config::Forwarding;
use crate::conntrack;
use crate::error::{Error, Result};
use crate::kernel_config;
use crate::maps::{Maps, Raw, ScopeMaps, map_error, open, optional};
use crate::pins::Pins;
use crate::policy_maps::PolicyMaps;
use crate::remotes::Remotes;

/// The maps of a node.
pub struct LiveMaps {
    maps: Maps,
    scope: ScopeMaps,
    policies: PolicyMaps,
    services: HashMap<MapData, Raw<ServiceKey>, Raw<Service>>,
    slots: HashMap<MapData, Raw<SlotKey>, u32>,
    backends: HashMap<MapData, u32, Raw<Backend>>,
    ranges: LpmTrie<MapData, Raw<Range>, u8>,
    affinity: HashMap<MapData, Raw<AffinityKey>, Raw<Affinity>>,
    node_addrs: HashMap<MapData, Raw<Addr>, Raw<NodeAddr>>,
    remotes: Remotes,
}

impl std::fmt::Debug for LiveMaps {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LiveMaps")
    }
}

impl LiveMaps {
    /// Opens the maps of the node with this configuration.
    ///
    /// # Errors
    /// When there are none, or they cannot be opened.
    pub fn open(config: &Config) -> Result<Self> {
        let pins = Pins::of(&config.bpffs, &config.cluster, &config.node)?;
        Ok(Self {
            maps: Maps::open(&pins)?,
            scope: ScopeMaps::open(&pins)?,
            policies: PolicyMaps::open(&pins)?,
            services: open!(pins, "SERVICES", HashMap),
            slots: open!(pins, "SLOTS", HashMap),
            backends: open!(pins, "BACKENDS", HashMap),
            ranges: open!(pins, "RANGES", LpmTrie),
            affinity: open!(pins, "AFFINITIES", HashMap),
            node_addrs: open!(pins, "NODE_ADDRS", HashMap),
            remotes: Remotes::open(&pins)?,
        })
    }

    /// Index of the interface of the pod with this address, if packets for it are delivered on this node.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn interface_of(&self, pod: IpAddr) -> Result<Option<u32>> {
        Ok(self.maps.endpoint(pod.into())?.map(|endpoint| endpoint.ifindex))
    }

    /// The pod with this address as a client; also one that this node has not attached.
    ///
    /// # Errors
    /// When a map cannot be read.
    pub fn pod_client(&self, address: IpAddr) -> Result<Client> {
        let record = match self.interface_of(address)? {
            Some(ifindex) => self.maps.pod(ifindex)?,
            None => None,
        };
        let netns_cookie = record.map_or(0, |record| record.netns_cookie);
        let by_packet = self.scope.is_packet_client(netns_cookie)?;
        Ok(Client { address, netns_cookie, is_node: false, by_packet })
    }

    /// A process in the node's network as a client that connects to an address of this IP version.
    ///
    /// # Errors
    /// When the map cannot be read, or the node has no address of this IP version.
    pub fn node_client(&self, v4: bool) -> Result<Client> {
        let config = self.maps.config()?;
        let addr = if v4 { Addr::v4(config.node_addr) } else { config.node_addr6 };
        if addr.is_zero() || addr == Addr::v4(0) {
            let version = if v4 { 4 } else { 6 };
            return Err(Error::Invalid(format!("the node has no IPv{version} address")));
        }
        let (address, netns_cookie) = (addr.into(), config.netns_cookie);
        Ok(Client { address, netns_cookie, is_node: true, by_packet: false })
    }

    /// How a connection of this client is translated; `None` if its destination is not a Service's address.
    ///
    /// # Errors
    /// When a map cannot be read.
    pub fn translation(&self, client: &Client, packet: &FirstPacket) -> Result<Option<Translation>> {
        selection::translate(self, client, packet.destination, packet.protocol, conntrack::now()?)
    }

    /// What the policies of the pod with this interface say about a connection.
    ///
    /// # Errors
    /// When a map cannot be read.
    pub fn ruling(&self, ifindex: u32, connection: &PodConnection) -> Result<Ruling> {
        if self.maps.config()?.flags & flags::POLICIES == 0 {
            return Ok(Ruling::Open);
        }
        if connection.direction == Direction::Ingress && self.is_node(connection.peer)? {
            return Ok(Ruling::Exempt);
        }
        match self.policies.pod(ifindex)? {
            Some(policies) => rules::ruling(self, &policies, connection),
            None => Ok(Ruling::Closed),
        }
    }

    /// Whether this is an address of the node.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn is_node(&self, address: IpAddr) -> Result<bool> {
        Ok(self.node_addr(address.into())?.is_some())
    }

    /// What forwards the packets of pods.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn forwarding(&self) -> Result<Forwarding> {
        kernel_config::forwarding(&self.maps)
    }

    /// Index of the VXLAN interface to nodes on other networks; zero without one.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn tunnel(&self) -> Result<u32> {
        Ok(self.maps.tunnel()?.ifindex)
    }
}

impl ServiceMaps for LiveMaps {
    fn service(&self, key: ServiceKey) -> Result<Option<Service>> {
        Ok(optional("SERVICES", self.services.get(&Raw(key), 0))?.map(|service| service.0))
    }

    fn slot(&self, key: SlotKey) -> Result<Option<u32>> {
        optional("SLOTS", self.slots.get(&Raw(key), 0))
    }

    fn backend(&self, id: u32) -> Result<Option<Backend>> {
        Ok(optional("BACKENDS", self.backends.get(&id, 0))?.map(|backend| backend.0))
    }

    fn affinity(&self, key: AffinityKey) -> Result<Option<Affinity>> {
        Ok(optional("AFFINITIES", self.affinity.get(&Raw(key), 0))?.map(|affinity| affinity.0))
    }

    fn has_source(&self, service: u32, addr: Addr) -> Result<bool> {
        let key = Key::new(Range::FULL, Raw(Range { service, addr }));
        Ok(optional("RANGES", self.ranges.get(&key, 0))?.is_some())
    }

    fn node_addr(&self, addr: Addr) -> Result<Option<NodeAddr>> {
        Ok(optional("NODE_ADDRS", self.node_addrs.get(&Raw(addr), 0))?.map(|own| own.0))
    }

    fn excludes(&self, addr: IpAddr) -> Result<bool> {
        self.remotes.excludes(addr)
    }
}

impl Rules for LiveMaps {
    type Error = Error;

    fn class_of(&self, addr: &Addr) -> Result<u64> {
        self.policies.class_of(*addr)
    }

    fn verdict(&self, key: &VerdictKey) -> Result<Option<u32>> {
        self.policies.verdict(*key)
    }
}
