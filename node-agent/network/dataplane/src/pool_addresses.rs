//! The addresses of load balancers and of the API servers ([`skep_abi::pool`]), and what the programs hear about them.

use std::collections::BTreeMap;
use std::fmt;
use std::os::fd::{AsFd, BorrowedFd};

use aya::maps::{HashMap, Map, MapData, RingBuf};
use skep_abi::neighbor::solicited_node;
use skep_abi::{Addr, PoolAddress, Sighting};

use crate::error::Result;
use crate::maps::{Raw, map_error, open, optional, removed};
use crate::pins::{Pins, syscall};
use crate::{batch, multicast};

const MAP: &str = "POOL_ADDRESSES";

/// The map `POOL_ADDRESSES`. It keeps interfaces in the multicast groups to which solicitations for its IPv6 addresses are sent.
pub struct PoolAddresses {
    map: HashMap<MapData, Raw<Addr>, Raw<PoolAddress>>,
    /// The interface of each such address.
    joined: BTreeMap<Addr, u32>,
}

impl PoolAddresses {
    pub(crate) fn open(pins: &Pins) -> Result<Self> {
        let mut addresses = Self { map: open!(pins, "POOL_ADDRESSES", HashMap), joined: BTreeMap::new() };
        let all = addresses.all()?.into_iter().filter(|(addr, entry)| !addr.is_v4() && entry.ifindex != 0);
        addresses.joined = all.map(|(addr, entry)| (addr, entry.ifindex)).collect();
        Ok(addresses)
    }

    /// Removes all addresses of a node, if it has the map.
    pub(crate) fn clear(pins: &Pins) -> Result<()> {
        if !pins.map(MAP).exists() {
            return Ok(());
        }
        let mut addresses = Self::open(pins)?;
        addresses.all()?.into_keys().try_for_each(|addr| addresses.remove(addr))
    }

    /// All entries, also those of an earlier agent.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn all(&self) -> Result<BTreeMap<Addr, PoolAddress>> {
        self.map
            .iter()
            .map(|entry| entry.map(|(addr, value)| (addr.0, value.0)).map_err(map_error(MAP)))
            .collect()
    }

    /// An entry. The programs change it while the address is held.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn get(&self, addr: Addr) -> Result<Option<PoolAddress>> {
        Ok(optional(MAP, self.map.get(&Raw(addr), 0))?.map(|entry| entry.0))
    }

    /// Adds or replaces an entry.
    ///
    /// # Errors
    /// When the map is full, or the interface cannot join the multicast group.
    pub fn set(&mut self, addr: Addr, entry: PoolAddress) -> Result<()> {
        self.map.insert(Raw(addr), Raw(entry), 0).map_err(map_error(MAP))?;
        self.listen(addr, entry.ifindex)
    }

    /// Removes an entry, if it exists.
    ///
    /// # Errors
    /// When the map cannot be changed.
    pub fn remove(&mut self, addr: Addr) -> Result<()> {
        removed(MAP, self.map.remove(&Raw(addr)))?;
        self.listen(addr, 0)
    }

    /// Joins the multicast groups again. An interface may be gone, which its next entry will say.
    pub fn rejoin(&self) {
        for (addr, ifindex) in &self.joined {
            let _ = multicast::join(*ifindex, solicited_node(addr));
        }
    }

    /// Receives the solicitations for an address on this interface; on none for 0.
    fn listen(&mut self, addr: Addr, ifindex: u32) -> Result<()> {
        if addr.is_v4() || self.joined.get(&addr).copied().unwrap_or(0) == ifindex {
            return Ok(());
        }
        let group = solicited_node(&addr);
        if let Some(former) = self.joined.remove(&addr)
            && !self.joined.iter().any(|(other, on)| *on == former && solicited_node(other) == group)
        {
            multicast::leave(former, group);
        }
        if ifindex != 0 {
            multicast::join(ifindex, group)
                .map_err(syscall("joining a multicast group", format!("interface {ifindex}")))?;
            self.joined.insert(addr, ifindex);
        }
        Ok(())
    }
}

/// What the programs hear from other hosts about these addresses. `next` does not wait; the file descriptor is readable when it would
/// return a record.
pub struct Sightings(RingBuf<MapData>);

impl Sightings {
    /// Those from now on.
    pub(crate) fn open(pins: &Pins) -> Result<Self> {
        let mut sightings = Self(open!(pins, "SIGHTINGS", RingBuf));
        sightings.by_ref().take(Self::CAPACITY).for_each(drop);
        Ok(sightings)
    }

    /// At least as many as the buffer has room for. Other hosts may cause records faster than they are read.
    pub const CAPACITY: usize = skep_abi::limits::SIGHTINGS as usize / size_of::<Sighting>();
}

impl Iterator for Sightings {
    type Item = Sighting;

    fn next(&mut self) -> Option<Sighting> {
        loop {
            let record = self.0.next()?;
            // Programs of another version may have left records of another size.
            if record.len() == size_of::<Sighting>() {
                return Some(batch::read(&record));
            }
        }
    }
}

impl AsFd for Sightings {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl fmt::Debug for PoolAddresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PoolAddresses")
    }
}

impl fmt::Debug for Sightings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sightings")
    }
}
