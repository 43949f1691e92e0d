//! The address ranges of other machines, their exclusion, and the programs' doubts about them ([`skep_abi::remote`]).

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{Map, MapData, RingBuf};
use skep_abi::{Addr, Remote, limits};

use crate::conntrack::monotonic;
use crate::error::Result;
use crate::maps::{Raw, map_error, open, optional, removed};
use crate::model::Network;
use crate::pins::Pins;

const MAP: &str = "REMOTES";

/// The map `REMOTES`.
pub struct Remotes(LpmTrie<MapData, Raw<Addr>, Raw<Remote>>);

fn key(range: &Network) -> Key<Raw<Addr>> {
    Key::new(range.bits().into(), Raw(range.addr.into()))
}

impl Remotes {
    pub(crate) fn open(pins: &Pins) -> Result<Self> {
        Ok(Self(open!(pins, "REMOTES", LpmTrie)))
    }

    /// The time by the clock of the entries.
    ///
    /// # Errors
    /// When the kernel has no monotonic clock.
    pub fn now() -> Result<Duration> {
        monotonic()
    }

    /// All entries, also those of an earlier agent.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn all(&self) -> Result<Vec<(Network, Remote)>> {
        let entry = |(key, Raw(remote)): (Key<Raw<Addr>>, Raw<Remote>)| {
            let addr = IpAddr::from(key.data().0);
            let unused = Network { addr, prefix: 0 }.bits();
            (Network { addr, prefix: (key.prefix_len() as u8).saturating_sub(unused) }, remote)
        };
        self.0.iter().map(|found| found.map(entry).map_err(map_error(MAP))).collect()
    }

    /// The entry of a range, or of the smallest one that contains it.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn get(&self, range: &Network) -> Result<Option<Remote>> {
        Ok(optional(MAP, self.0.get(&key(range), 0))?.map(|entry| entry.0))
    }

    /// Whether the programs avoid an address now.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn excludes(&self, addr: IpAddr) -> Result<bool> {
        let now = Self::now()?.as_nanos() as u64;
        Ok(self.get(&Network::host(addr))?.is_some_and(|remote| remote.is_excluded(now)))
    }

    /// Adds or replaces an entry.
    ///
    /// # Errors
    /// When the map is full.
    pub fn set(&mut self, range: &Network, remote: Remote) -> Result<()> {
        self.0.insert(&key(range), Raw(remote), 0).map_err(map_error(MAP))
    }

    /// Removes an entry, if it exists.
    ///
    /// # Errors
    /// When the map cannot be changed.
    pub fn remove(&mut self, range: &Network) -> Result<()> {
        removed(MAP, self.0.remove(&key(range))).map(drop)
    }
}

/// The ring buffer `DOUBTS`. The file descriptor is readable when it has a record.
pub struct Doubts(RingBuf<MapData>);

impl Doubts {
    pub(crate) fn open(pins: &Pins) -> Result<Self> {
        Ok(Self(open!(pins, "DOUBTS", RingBuf)))
    }

    /// The probe addresses of machines whose traffic is not answered. At most a full buffer, even if the programs write faster.
    pub fn take(&mut self) -> Vec<Ipv4Addr> {
        let records = std::iter::from_fn(|| self.0.next().map(|record| <[u8; 4]>::try_from(&*record).ok()));
        records.take(limits::DOUBTS as usize / size_of::<u64>()).flatten().map(Ipv4Addr::from).collect()
    }
}

impl AsFd for Doubts {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl fmt::Debug for Remotes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Remotes")
    }
}

impl fmt::Debug for Doubts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Doubts")
    }
}
