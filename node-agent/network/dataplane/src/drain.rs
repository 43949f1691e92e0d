//! Connection draining, before the dataplane of a node is removed: whatever else serves the Services, such as kube-proxy's
//! rules, gets the new connections, and those that the programs translate can end.

use std::fs::File;
use std::path::Path;

use nix::fcntl::Flock;

use crate::conntrack::remove_ended;
use crate::error::Result;
use crate::maps::Maps;
use crate::pins::Pins;
use crate::pool_addresses::PoolAddresses;

/// A dataplane that translates no new connections to Services. Other agents cannot open it while this exists, so keep it until
/// [`crate::remove_all`] has returned.
#[derive(Debug)]
pub struct Drain {
    pins: Pins,
    _locks: Vec<Flock<File>>,
}

impl Drain {
    /// Stops translating new connections on a node whose agent has exited.
    ///
    /// # Errors
    /// When a map cannot be read or written.
    pub fn begin(bpffs: &Path, cluster: &str, node: &str) -> Result<Self> {
        let pins = Pins::of(bpffs, cluster, node)?;
        // An agent that still runs has the locks itself.
        let locks = pins.lock().unwrap_or_default();
        // They would refuse the connections that are no longer translated.
        PoolAddresses::clear(&pins)?;
        if pins.map("SERVICES").exists() {
            // Netfilter does not know which ports the entries of ended connections use for SNAT. If netfilter chose the same port for one
            // of its own connections, the programs would intercept the replies. So most entries are removed before netfilter has such
            // connections.
            remove_ended(&pins)?;
            Maps::open(&pins)?.remove_front_ends()?;
        }
        Ok(Self { pins, _locks: locks })
    }

    /// Number of open connections whose packets the programs translate. They continue until [`crate::remove_all`]. Those that
    /// were translated in their sockets do not need the programs, and are not counted.
    ///
    /// # Errors
    /// When the conntrack table cannot be read or written.
    pub fn open_connections(&self) -> Result<usize> {
        remove_ended(&self.pins)
    }
}
