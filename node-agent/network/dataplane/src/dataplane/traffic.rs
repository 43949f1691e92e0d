//! Who talks to whom.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use skep_abi::config::flags;
use skep_abi::turn::TurnKey;
use skep_abi::{Addr, Edge, EdgeKey};

use super::Dataplane;
use crate::capture::Tap;
use crate::error::Result;
use crate::events::Events;
use crate::open_connections::{self, OpenConnection};
use crate::segments::{self, Observation, Segments};
use crate::turns::{self, Turns};
use crate::{edges, kernel_config, pods};

impl Dataplane {
    /// The connections of this node's pods and processes, and those of clients outside the cluster to them, summed by
    /// client and server since the client's first one. The all-zero key has those that did not fit into the map.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn edges(&self) -> Result<Vec<(EdgeKey, Edge)>> {
        edges::read(&self.pins, "EDGES")
    }

    /// The bytes of UDP and of ICMP echoes between this node's pods and others. An edge without bytes is counted by the client's node.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn datagrams(&self) -> Result<Vec<(EdgeKey, Edge)>> {
        edges::read(&self.pins, "DATAGRAMS")
    }

    /// Begins to copy the packets of a pod, for at most this time; `None` if no such pod is attached. Those that are dropped on its interfaces
    /// come from [`Events::take_packets`]. A pod must have only one capture at a time.
    ///
    /// # Errors
    /// When the pod's network namespace cannot be entered, or the kernel refuses.
    pub fn capture(&self, namespace: &str, name: &str, limit: Duration) -> Result<Option<Tap>> {
        let inner = self.inner.lock();
        let records = pods::records_of(&inner.maps, namespace, name)?;
        let interfaces: Vec<u32> = records.into_iter().map(|(ifindex, _)| ifindex).collect();
        let netns = interfaces.iter().find_map(|ifindex| inner.namespaces.get(ifindex)).cloned();
        drop(inner);
        netns.map(|netns| Tap::open(&self.pins, &netns, interfaces, limit)).transpose()
    }

    /// The TCP connections that these edges have open, with their traffic until now: the edges get it when they end. `edges` is
    /// the result of [`Dataplane::edges`] immediately before. A connection that ends in between is in neither result, but none
    /// is in both. One that began a moment ago may be missing; while many begin that stay open, for some more calls.
    ///
    /// # Errors
    /// When sockets cannot be read. The next calls look for them again.
    pub fn open_connections(&self, edges: &[(EdgeKey, Edge)]) -> Result<Vec<OpenConnection>> {
        let (own, pods) = {
            let inner = self.inner.lock();
            (open_connections::own_addresses(&inner.maps)?, inner.namespaces.clone())
        };
        self.counted_sockets.lock().read(&self.pins, own, &pods, edges)
    }

    /// Whether the network namespaces of all attached pods are known ([`Dataplane::add_namespace`]), also of those that an
    /// earlier agent has attached. [`Dataplane::open_connections`] lacks the connections of others.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn knows_namespaces(&self) -> Result<bool> {
        let inner = self.inner.lock();
        let pods = inner.maps.pods()?;
        Ok(pods.iter().all(|(ifindex, _)| inner.namespaces.contains_key(ifindex)))
    }

    /// Removes edges, also those of datagrams, which makes room for others. They start at zero if they are used again; what is counted between
    /// the last [`Dataplane::edges`] and this call is lost, so only name edges that are idle.
    ///
    /// # Errors
    /// When the map cannot be changed.
    pub fn forget_edges(&self, keys: &[EdgeKey]) -> Result<()> {
        edges::forget(&self.pins, keys)
    }

    /// Sets the addresses of all nodes of the cluster, also those in their tunnels; returns the number of changes.
    /// Connections from another node are counted there, and without this also here.
    ///
    /// # Errors
    /// When the map cannot be read or written.
    pub fn sync_nodes(&self, addresses: &BTreeSet<IpAddr>) -> Result<usize> {
        edges::sync_nodes(&self.pins, addresses)
    }

    /// Namespace and name of the Service with this number ([`EdgeKey::service`]), as `namespace/name`. None for a host
    /// port, and if the last [`Dataplane::sync_services`] had no such Service.
    #[must_use]
    pub fn service_name(&self, id: u32) -> Option<String> {
        self.inner.lock().services.name(id)
    }

    /// Sets whether the programs report each connection and each dropped packet to [`Dataplane::events`]. Otherwise, as after
    /// [`Dataplane::open`], they report only those within [`skep_abi::quota`].
    ///
    /// # Errors
    /// When a map cannot be changed.
    pub fn watch_events(&self, watched: bool) -> Result<()> {
        kernel_config::set_flag(&mut self.inner.lock().maps, flags::WATCHED, watched)
    }

    /// Reads what the programs report from now on.
    ///
    /// # Errors
    /// When the buffer cannot be opened, or another reader exists.
    pub fn events(&self) -> Result<Events> {
        Events::open(&self.pins, &self.events_are_read)
    }

    /// Lets the programs report the traffic of the sockets in these cgroups, each of a pod, and of no others. The setting
    /// is kept over restarts. A cgroup that does not exist any more is left out. [`Self::segments`] loads the programs.
    ///
    /// # Errors
    /// When the kernel refuses; all other cgroups are as they should be.
    pub fn observe(&self, cgroups: &BTreeMap<PathBuf, Observation>) -> Result<()> {
        segments::attach(&self.pins, cgroups)
    }

    /// Reads the segments that the programs have reported and that nobody has read, also those from before a restart of the agent.
    /// Each is read once, so only one reader should exist. The programs are loaded from `object` if they are missing.
    ///
    /// # Errors
    /// When the object cannot be read, or the kernel refuses it.
    pub fn segments(&self, object: &Path) -> Result<Segments> {
        Segments::open(&self.pins, object)
    }

    /// Frees the programs and maps of [`Self::segments`], as soon as no pod and no reader uses them.
    ///
    /// # Errors
    /// When a pin cannot be removed.
    pub fn remove_segments(&self) -> Result<()> {
        segments::remove(&self.pins)
    }

    /// The turns of the pods with [`Observation::Calls`]. Takes some milliseconds.
    ///
    /// # Errors
    /// When a map cannot be read.
    pub fn turns(&self) -> Result<Turns> {
        turns::read(&self.pins)
    }

    /// Removes sums of turns, as [`Self::forget_edges`] removes edges.
    ///
    /// # Errors
    /// When the map cannot be changed.
    pub fn forget_turns(&self, keys: &[TurnKey]) -> Result<()> {
        turns::forget(&self.pins, keys)
    }

    /// Forgets the waiting turns of the pods that are not observed any more, whose ends the programs do not see.
    ///
    /// # Errors
    /// When the map cannot be read or changed.
    pub fn forget_waiting(&self, is_observed: impl Fn(Addr) -> bool) -> Result<()> {
        turns::forget_waiting(&self.pins, is_observed)
    }
}
