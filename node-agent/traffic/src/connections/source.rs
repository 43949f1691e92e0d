//! The dataplane as this module uses it.

use skep_abi::capture::DroppedPacket;
use skep_abi::{Edge, EdgeKey, Event};
use skep_dataplane::{AttachedPod, Dataplane, Events, OpenConnection, Result};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::AsFd;

/// Counters and records of connections. All methods block, for some milliseconds at most; the first call of
/// [`ConnectionSource::open_connections`] for a part of a second on a node with many pods.
pub(super) trait ConnectionSource: Send + Sync + 'static {
    /// [`Dataplane::edges`] and [`Dataplane::datagrams`].
    fn edges(&self) -> Result<Vec<(EdgeKey, Edge)>>;
    /// See [`Dataplane::open_connections`].
    fn open_connections(&self, edges: &[(EdgeKey, Edge)]) -> Result<Vec<OpenConnection>>;
    /// See [`Dataplane::knows_namespaces`].
    fn knows_namespaces(&self) -> Result<bool>;
    /// See [`Dataplane::forget_edges`].
    fn forget_edges(&self, edges: &[EdgeKey]) -> Result<()>;
    /// See [`Dataplane::sync_nodes`].
    fn sync_nodes(&self, addresses: &BTreeSet<IpAddr>) -> Result<usize>;
    /// See [`Dataplane::service_name`].
    fn service_name(&self, id: u32) -> Option<String>;
    /// See [`Dataplane::list_attached`].
    fn list_attached(&self) -> Result<Vec<AttachedPod>>;
    /// See [`Dataplane::watch_events`].
    fn watch_events(&self, watched: bool) -> Result<()>;
    /// See [`Dataplane::events`].
    fn events(&self) -> Result<Box<dyn EventReader>>;
}

/// Reads records from now on; its file descriptor is readable when there are any.
pub(super) trait EventReader: AsFd + Send {
    /// See [`Events::read`].
    fn read(&mut self, each: &mut dyn FnMut(Event)) -> Result<()>;
    /// See [`Events::take_omitted`].
    fn take_omitted(&mut self) -> Result<u64>;
    /// See [`Events::take_packets`].
    fn take_packets(&mut self) -> Vec<DroppedPacket>;
}

impl ConnectionSource for Dataplane {
    fn edges(&self) -> Result<Vec<(EdgeKey, Edge)>> {
        Ok([Dataplane::edges(self)?, self.datagrams()?].concat())
    }

    fn open_connections(&self, edges: &[(EdgeKey, Edge)]) -> Result<Vec<OpenConnection>> {
        Dataplane::open_connections(self, edges)
    }

    fn knows_namespaces(&self) -> Result<bool> {
        Dataplane::knows_namespaces(self)
    }

    fn forget_edges(&self, edges: &[EdgeKey]) -> Result<()> {
        Dataplane::forget_edges(self, edges)
    }

    fn sync_nodes(&self, addresses: &BTreeSet<IpAddr>) -> Result<usize> {
        Dataplane::sync_nodes(self, addresses)
    }

    fn service_name(&self, id: u32) -> Option<String> {
        Dataplane::service_name(self, id)
    }

    fn list_attached(&self) -> Result<Vec<AttachedPod>> {
        Dataplane::list_attached(self)
    }

    fn watch_events(&self, watched: bool) -> Result<()> {
        Dataplane::watch_events(self, watched)
    }

    fn events(&self) -> Result<Box<dyn EventReader>> {
        Ok(Box::new(Dataplane::events(self)?))
    }
}

impl EventReader for Events {
    fn read(&mut self, each: &mut dyn FnMut(Event)) -> Result<()> {
        Events::read(self, each)
    }

    fn take_omitted(&mut self) -> Result<u64> {
        Events::take_omitted(self)
    }

    fn take_packets(&mut self) -> Vec<DroppedPacket> {
        Events::take_packets(self)
    }
}
