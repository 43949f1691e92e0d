//! Egress addresses. All of this is kept over restarts.

use std::net::{IpAddr, Ipv4Addr};

use skep_abi::EgressLink;
use skep_abi::config::features;

use super::Dataplane;
use crate::egress::{self, EgressAddresses, EgressRules};
use crate::error::Result;
use crate::model::Network;
use crate::pins::{Direction, FROM_EGRESS};
use crate::{kernel_config, load, net};

impl Dataplane {
    /// Updates the rules of all pods. A connection that has an egress address before and after never goes without one.
    ///
    /// # Errors
    /// When a map cannot be changed.
    pub fn sync_egress_rules(&self, rules: &EgressRules) -> Result<()> {
        let inner = &mut *self.inner.lock();
        // After a failure, the map is read again.
        let known = inner.egress_rules.take().map_or_else(|| EgressRules::read(&self.pins), Ok)?;
        if known != *rules {
            known.replace(&self.pins, rules)?;
        }
        inner.egress_rules = Some(rules.clone());
        kernel_config::set_feature(&mut inner.maps, features::EGRESS_RULES, !rules.is_empty())
    }

    /// Whether any pod has such rules.
    #[must_use]
    pub fn has_egress_rules(&self) -> bool {
        self.inner.lock().maps.config().map_or(true, |config| config.features & features::EGRESS_RULES != 0)
    }

    /// The addresses with their holders. Only one writer should exist.
    ///
    /// # Errors
    /// When the maps cannot be opened.
    pub fn egress_addresses(&self) -> Result<EgressAddresses> {
        EgressAddresses::open(&self.pins)
    }

    /// Sets whether the cluster has such addresses, which costs some lookups for each packet.
    ///
    /// # Errors
    /// When a map cannot be changed.
    pub fn use_egress_addresses(&self, are_used: bool) -> Result<()> {
        kernel_config::set_feature(&mut self.inner.lock().maps, features::EGRESS_ADDRESSES, are_used)
    }

    /// Attaches the program to the VXLAN interface with this index, or detaches it for 0. Call it before the interface is set up.
    /// `endpoint` is the address at which other nodes reach it.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn set_egress_link(&self, ifindex: u32, endpoint: Ipv4Addr) -> Result<()> {
        let _growth = self.inner.lock();
        load::attach_or_detach(&self.pins, &self.config, &FROM_EGRESS, ifindex, Direction::Ingress)?;
        let (mtu, endpoint) = (net::mtu(ifindex).unwrap_or(0), u32::from_ne_bytes(endpoint.octets()));
        egress::set_link(&self.pins, EgressLink { ifindex, mtu, endpoint })
    }

    /// Sets the endpoint of the other node that has each pod CIDR.
    ///
    /// # Errors
    /// When the map cannot be changed.
    pub fn sync_egress_nodes(&self, nodes: &[(Network, Ipv4Addr)]) -> Result<()> {
        egress::sync_nodes(&self.pins, nodes)
    }

    /// The MTU of the interface that has an address of the node; none for any other address.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn mtu_at(&self, address: IpAddr) -> Result<Option<u32>> {
        let addresses = self.inner.lock().maps.node_addrs()?;
        Ok(addresses.get(&address.into()).and_then(|own| net::mtu(own.ifindex)))
    }
}
