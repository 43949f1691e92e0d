//! Addresses of load balancers and of the API servers.

use skep_abi::config::flags;

use super::Dataplane;
use crate::error::Result;
use crate::kernel_config;
use crate::pool_addresses::{PoolAddresses, Sightings};

impl Dataplane {
    /// The addresses for which the programs answer. They are kept over restarts. Only one writer should exist.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn pool_addresses(&self) -> Result<PoolAddresses> {
        PoolAddresses::open(&self.pins)
    }

    /// Sets whether the programs look for [`Dataplane::pool_addresses`], which costs a lookup for each packet to the node.
    ///
    /// # Errors
    /// When a map cannot be changed.
    pub fn use_pool_addresses(&self, are_used: bool) -> Result<()> {
        kernel_config::set_flag(&mut self.inner.lock().maps, flags::POOL_ADDRESSES, are_used)
    }

    /// Reads from now on which other hosts have those addresses. Each record is read once, so only one reader should exist.
    ///
    /// # Errors
    /// When the buffer cannot be opened.
    pub fn sightings(&self) -> Result<Sightings> {
        Sightings::open(&self.pins)
    }
}
