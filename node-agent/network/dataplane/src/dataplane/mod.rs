//! [`Dataplane`], the handle that an agent uses.

mod connections;
mod egress;
mod growth;
mod pools;
mod remotes;
mod traffic;

use std::collections::BTreeSet;
use std::fs::File;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use nix::fcntl::Flock;
use parking_lot::Mutex;
use skep_abi::config::flags;

use crate::config::Forwarding;
use crate::config::{Config, TcMode, Tunnel, TunnelSenders, Uplink, Uplinks};
use crate::connected::{self, PodNamespaces};
use crate::error::Result;
use crate::local_backends::LocalBackends;
use crate::map_counts::MapCounts;
use crate::maps::Maps;
use crate::model::{Network, ServiceView};
use crate::open_connections::CountedSockets;
use crate::pins::{Pins, node_dir};
use crate::policies::Policies;
use crate::policy_tables::PolicyTables;
use crate::pool_addresses::PoolAddresses;
use crate::report::{AttachedPod, Counters, OpenReport, PodAttachment, PolicyReport, Status, SyncReport};
use crate::service_addresses::NewAddresses;
use crate::services::Services;
use crate::shares::Cleaners;
use crate::socket_scope::{self, SocketScope};
use crate::stale_sockets::StaleSockets;
use crate::tables::Write;
use crate::{
    accepted, attach, kernel_config, load, local_endpoints, map_scale, net, pod_ranges, pods, status, uplinks,
};

/// The eBPF dataplane of one node. Dropping it detaches nothing: traffic continues.
#[derive(Debug)]
pub struct Dataplane {
    config: Config,
    opened: OpenReport,
    pins: Pins,
    inner: Mutex<Inner>,
    cleaners: Mutex<Cleaners>,
    /// When the converted peers of closed sockets are to be removed; none if that is done.
    converted_due: Mutex<Option<Instant>>,
    stale_sockets: StaleSockets,
    counted_sockets: Mutex<CountedSockets>,
    map_counts: Mutex<MapCounts>,
    /// Whether somebody reads [`crate::Events`].
    events_are_read: Arc<AtomicBool>,
    /// Locks on the node's pins. The kernel releases them when the process ends.
    _locks: Vec<Flock<File>>,
}

#[derive(Debug)]
struct Inner {
    maps: Maps,
    /// A copy of the Service maps; only this process writes them.
    services: Services,
    new_addresses: NewAddresses,
    local_backends: LocalBackends,
    policies: Policies,
    /// A copy of the map, once it has been read.
    egress_rules: Option<crate::EgressRules>,
    /// The network namespaces that were passed to [`Dataplane::add_namespace`].
    namespaces: PodNamespaces,
    /// The uplinks that were last passed to [`Dataplane::sync_uplinks`].
    uplinks: Uplinks,
    /// None if the maps have their full sizes.
    growth: Option<growth::Growth>,
}

impl Dataplane {
    /// Loads the programs, or adopts the pinned ones, and attaches them to the cgroup and the uplinks.
    ///
    /// # Errors
    /// Without a BPF file system, a readable object, or the capabilities for `bpf(2)`; when the kernel refuses a
    /// program; when another process uses this node's pins. Attached programs continue to run.
    pub fn open(mut config: Config) -> Result<Self> {
        let pins = Pins::of(&config.bpffs, &config.cluster, &config.node)?;
        let locks = pins.prepare(&config.bpffs)?;
        if kernel_config::has_filters(&pins) {
            // Beside new links, they would go on with the old programs.
            config.tc = TcMode::Clsact;
        }
        let mut object = load::Object::open(&config.object)?;
        let (mut maps, opened) = load::open(&pins, &config, &mut object)?;
        let growth = map_scale::are_small(&pins, &config)?.then(|| growth::Growth::new(object));
        // The clock's nanoseconds as the start for new IDs, so that it differs from that of earlier agents.
        let start = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_nanos() as u32);
        let (service_room, policy_room) = map_scale::room(&pins, &config)?;
        let services = Services::new(maps.tables()?, start).with_room(service_room);
        tracing::info!(?opened, services = services.tables().services.len(), "opened the eBPF dataplane");
        let mut new_addresses = NewAddresses::find(&pins, &mut maps, services.tables())?;
        if let Err(error) = new_addresses.write(&mut maps) {
            tracing::warn!(%error, "cannot store all addresses of Services; continuing with the next update");
        }
        let local_backends = LocalBackends::open(&pins, &maps, services.tables())?;
        let policies = Policies::open(&pins, policy_room)?;
        let (namespaces, uplinks) = (PodNamespaces::new(), config.uplinks.clone());
        let inner = Mutex::new(Inner {
            maps,
            services,
            new_addresses,
            local_backends,
            policies,
            egress_rules: None,
            namespaces,
            uplinks,
            growth,
        });
        Ok(Self {
            config,
            opened,
            pins,
            inner,
            cleaners: Mutex::default(),
            converted_due: Mutex::new(Some(Instant::now() + connections::NAMESPACES_KNOWN)),
            stale_sockets: StaleSockets::default(),
            counted_sockets: Mutex::default(),
            map_counts: Mutex::default(),
            events_are_read: Arc::default(),
            _locks: locks,
        })
    }

    /// What [`Dataplane::open`] adopted and created.
    #[must_use]
    pub fn opened(&self) -> &OpenReport {
        &self.opened
    }

    /// The configuration that it was opened with.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Updates the Service maps to `view`, by difference. The view must be complete, see [`ServiceView`]. Clients never
    /// see a partially updated Service. If not everything fits, older Services come first, and the report names the
    /// others.
    ///
    /// # Errors
    /// When a map cannot be written; front ends that were not updated keep their backends.
    pub fn sync_services(&self, view: &ServiceView) -> Result<SyncReport> {
        self.apply_view(&mut self.inner.lock(), view)
    }

    /// Replaces the front ends of the API address, which no Service can take. It needs no view of the Services.
    ///
    /// # Errors
    /// When a map cannot be written.
    pub fn set_api_front_ends(&self, front_ends: &[crate::HostPort]) -> Result<()> {
        let inner = &mut *self.inner.lock();
        let writes = inner.services.set_api(front_ends);
        match inner.services.take_view() {
            Some(view) => self.apply_view(inner, &view).map(drop),
            None => self.write_services(inner, &writes, &mut 0),
        }
    }

    /// Applies the writes in order, and counts them.
    fn write_services(&self, inner: &mut Inner, writes: &[Write], done: &mut usize) -> Result<()> {
        self.make_room(inner, inner.services.tables().peak_entries(writes))?;
        for write in writes {
            inner.local_backends.apply(&inner.maps, inner.services.tables(), write)?;
            inner.maps.apply(write)?;
            let unused = inner.new_addresses.record(inner.services.tables(), write);
            inner.services.apply(write);
            if let Some(addr) = unused {
                inner.maps.set_service_address(addr, false)?;
            }
            *done += 1;
        }
        inner.new_addresses.write(&mut inner.maps)
    }

    fn apply_view(&self, inner: &mut Inner, view: &ServiceView) -> Result<SyncReport> {
        let mut writes = 0;
        let mut plan = inner.services.plan(view);
        if let Err(error) = self.write_services(inner, &plan.writes, &mut writes) {
            // The next plan compares everything, and first removes unused entries, which may have filled a map.
            tracing::warn!(%error, "cannot update the Service maps; comparing all entries and retrying");
            plan = inner.services.plan(view);
            self.write_services(inner, &plan.writes, &mut writes)?;
        }
        let conflicts = plan.conflicts().map(str::to_owned).collect();
        let shortage = plan.shortage.clone();
        if inner.services.applied(view, plan) {
            self.stale_sockets.endpoint_removed();
        }
        let tables = inner.services.tables();
        let (services, backends) = (tables.services.len(), tables.backends.len());
        Ok(SyncReport { services, backends, writes, conflicts, shortage })
    }

    /// Updates the maps of network policies to `tables`, by difference, and enforces them if `active`; otherwise every
    /// connection is allowed. The setting is kept over restarts. While policies are enforced, new pods begin closed, and
    /// connections that the tables do not allow any more end with their next packet.
    ///
    /// # Errors
    /// When a map cannot be written: pods that were not updated yet keep their rule sets. When the tables do not fit
    /// into the maps ([`crate::Error::PoliciesTooLarge`]): everything that fits is in force, and what is missing is
    /// denied, so do not wait with the next tables.
    pub fn sync_policies(&self, tables: &PolicyTables, active: bool) -> Result<PolicyReport> {
        let inner = &mut *self.inner.lock();
        self.make_room(inner, inner.policies.tables().classes.len() + tables.classes.len())?;
        let mut newly_isolated = Vec::new();
        for (ifindex, _) in tables.pods.iter().filter(|(_, policies)| active && policies.is_isolated()) {
            if let Some(file) = inner.namespaces.get(ifindex)
                && !inner.policies.isolates(*ifindex)?
            {
                newly_isolated.push((file.clone(), *ifindex));
            }
        }
        // Kernels without `tcp_diag` cannot list sockets.
        if let Err(error) = accepted::add_flows(&self.pins, newly_isolated) {
            tracing::warn!(%error, "cannot list the connections of pods that policies are about to isolate");
        }
        inner.policies.sync(&mut inner.maps, tables, active)
    }

    /// How large the tables of [`Dataplane::sync_policies`] may be.
    #[must_use]
    pub fn policy_room(&self) -> crate::PolicyRoom {
        self.inner.lock().policies.room()
    }

    /// The tables that [`Dataplane::sync_policies`] would replace, also those of an earlier agent; empty ones if none are
    /// enforced.
    #[must_use]
    pub fn policy_tables(&self) -> PolicyTables {
        let inner = self.inner.lock();
        let are_enforced = inner.maps.config().is_ok_and(|config| config.flags & flags::POLICIES != 0);
        if are_enforced { inner.policies.tables().clone() } else { PolicyTables::default() }
    }

    /// Updates the node's own addresses, on which NodePorts are served, from its interfaces; returns the number of map
    /// writes.
    ///
    /// # Errors
    /// When they cannot be read or written.
    pub fn sync_addresses(&self) -> Result<usize> {
        let desired = net::node_addresses(&self.config.node_port_networks)?;
        self.inner.lock().maps.sync_node_addrs(&desired)
    }

    /// Sets the pod CIDRs that the cluster has besides those of the [`Config`]. The setting is kept over restarts.
    ///
    /// # Errors
    /// When a map cannot be changed.
    pub fn sync_pod_ranges(&self, added: &[Network]) -> Result<()> {
        pod_ranges::sync(&self.pins, &mut self.inner.lock().maps, added)
    }

    /// Sets the networks to which new connections of pods get no SNAT. The setting is kept over restarts.
    ///
    /// # Errors
    /// When the map cannot be changed.
    pub fn sync_no_snat(&self, networks: &[Network]) -> Result<()> {
        pod_ranges::sync_no_snat(&self.pins, networks)
    }

    /// Attaches the programs to these uplinks, and detaches them from all others. Returns why XDP is not used on the
    /// main uplink, if it is configured.
    ///
    /// # Errors
    /// When the kernel refuses a program on an interface; all others have theirs.
    pub fn sync_uplinks(&self, uplinks: &Uplinks) -> Result<Option<String>> {
        let (inner, mut report) = (&mut *self.inner.lock(), OpenReport::default());
        inner.uplinks.clone_from(uplinks);
        uplinks::sync(&self.pins, &self.config, &mut inner.maps, uplinks, &mut report)?;
        Ok(report.xdp_unavailable)
    }

    /// Sets what forwards the packets of pods. Open connections continue. The setting is kept over restarts.
    ///
    /// # Errors
    /// When a map cannot be changed.
    pub fn set_forwarding(&self, forwarding: Forwarding) -> Result<()> {
        kernel_config::set_forwarding(&mut self.inner.lock().maps, forwarding)
    }

    /// What forwards the packets of pods.
    ///
    /// # Errors
    /// When a map cannot be read.
    pub fn forwarding(&self) -> Result<Forwarding> {
        kernel_config::forwarding(&self.inner.lock().maps)
    }

    /// Attaches the programs to the VXLAN interface, or detaches them if there is none. The setting is kept over
    /// restarts.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn sync_tunnel(&self, tunnel: &Tunnel) -> Result<()> {
        load::sync_tunnel(&self.pins, &self.config, &mut self.inner.lock().maps, tunnel)
    }

    /// Sets the UDP port of the tunnel, and who may send to it. Call it also on a node without a tunnel, whose pods could reach
    /// those of others. The setting is kept over restarts.
    ///
    /// # Errors
    /// When a map cannot be changed.
    pub fn restrict_tunnel(&self, port: u16, senders: TunnelSenders) -> Result<()> {
        let maps = &mut self.inner.lock().maps;
        let found = maps.config()?;
        if found.tunnel_port() != port {
            maps.set_config(found.with_tunnel_port(port))?;
        }
        kernel_config::set_flag(maps, flags::TUNNEL_FOR_NODES, senders == TunnelSenders::Nodes)
    }

    /// Whether the last call of [`Self::restrict_tunnel`], also by an earlier process, has allowed any sender.
    ///
    /// # Errors
    /// When a map cannot be read.
    pub fn is_tunnel_open(&self) -> Result<bool> {
        let found = self.inner.lock().maps.config()?;
        Ok(found.tunnel_port() != 0 && found.flags & flags::TUNNEL_FOR_NODES == 0)
    }

    /// Sets whether the tunnel is a WireGuard interface, and uplinks drop packets from and to pods of other nodes. Remove a tunnel of the
    /// other kind first. The setting is kept over restarts.
    ///
    /// # Errors
    /// When a map cannot be changed.
    pub fn require_encryption(&self, is_required: bool) -> Result<()> {
        kernel_config::set_flag(&mut self.inner.lock().maps, flags::ENCRYPTED, is_required)
    }

    /// Sets the addresses of nodes that pods reach only through WireGuard while encryption is required. They must include this node's own.
    /// The setting is kept over restarts.
    ///
    /// # Errors
    /// When the map cannot be changed.
    pub fn sync_encrypted_nodes(&self, addresses: &BTreeSet<IpAddr>) -> Result<()> {
        pod_ranges::sync_encrypted_nodes(&self.pins, addresses)
    }

    /// Whether there is a VXLAN interface to nodes on other networks.
    ///
    /// # Errors
    /// When a map cannot be read.
    pub fn has_tunnel(&self) -> Result<bool> {
        Ok(self.inner.lock().maps.tunnel()?.ifindex != 0)
    }

    /// Attaches the programs to a pod's interface, and makes its addresses reachable. True if it was attached already
    /// (then only a changed record is written). Call it after the veth pair was created and before the pod starts.
    ///
    /// # Errors
    /// When the interface does not exist or the kernel refuses; then nothing is left behind.
    pub fn attach_pod(&self, pod: &PodAttachment) -> Result<bool> {
        pods::attach(&self.pins, &self.config, &mut self.inner.lock().maps, pod)
    }

    /// Detaches the programs from a pod's interface, and removes its addresses and counters. False if it was not
    /// attached. The interface may be gone, and repeated calls are allowed.
    ///
    /// # Errors
    /// When a map or pin cannot be changed.
    pub fn detach_pod(&self, ifindex: u32) -> Result<bool> {
        let inner = &mut *self.inner.lock();
        inner.namespaces.remove(&ifindex);
        pods::detach(&self.pins, &mut inner.maps, ifindex)
    }

    /// Detaches all pods whose interface is gone, because the kernel deleted it with their network namespace.
    ///
    /// # Errors
    /// When a map or pin cannot be changed.
    pub fn detach_gone(&self) -> Result<()> {
        let inner = &mut *self.inner.lock();
        inner.namespaces.retain(|_, netns| netns.exists());
        pods::forget_gone(&self.pins, &mut inner.maps)
    }

    /// Sets whether the qdisc of a pod's interface has a rate limit. Then packets from pods of this node pass the
    /// qdisc, too, instead of being redirected past it. The setting is kept over restarts. Does nothing for an
    /// interface that is not attached.
    ///
    /// # Errors
    /// When a map cannot be changed.
    pub fn set_rate_limited(&self, ifindex: u32, limited: bool) -> Result<()> {
        local_endpoints::set_rate_limited(&mut self.inner.lock().maps, ifindex, limited)
    }

    /// Sets the MAC address of the pod's side of an attached interface. Packets from pods of this node bypass the host's
    /// network stack, which would write it into their frames. The setting is kept over restarts.
    ///
    /// # Errors
    /// When a map cannot be changed.
    pub fn set_pod_mac(&self, ifindex: u32, mac: [u8; 6]) -> Result<()> {
        local_endpoints::set_mac(&mut self.inner.lock().maps, ifindex, mac)
    }

    /// Adds the network namespace of an attached pod to those for which the socket hooks translate addresses of
    /// Services. Call it after [`Dataplane::attach_pod`] and before the pod starts; repeated calls are allowed. The
    /// namespace is removed with the interface.
    ///
    /// # Errors
    /// When the interface is not attached, or the namespace cannot be entered.
    pub fn add_namespace(&self, ifindex: u32, netns: &Path) -> Result<()> {
        let inner = &mut *self.inner.lock();
        socket_scope::add_namespace(&self.pins, &mut inner.maps, ifindex, netns)?;
        inner.namespaces.insert(ifindex, netns.to_owned());
        Ok(())
    }

    /// Sets whether addresses of Services are translated in the packets of an attached pod instead of in its sockets: then
    /// a proxy in the pod to which netfilter redirects connections sees the Service's address. Call it after
    /// [`Dataplane::add_namespace`]. Open connections continue as they are. The setting is kept over restarts, and ends
    /// with the pod.
    ///
    /// # Errors
    /// With `by_packet`, before Linux 5.14. When a map cannot be changed.
    pub fn translate_by_packet(&self, namespace: &str, name: &str, by_packet: bool) -> Result<()> {
        socket_scope::translate_by_packet(&self.pins, &self.inner.lock().maps, (namespace, name), by_packet)
    }

    /// Sets for which sockets the hooks translate addresses of Services: for all at first, so call it when the
    /// namespaces of all running pods have been added. Returns whether that changed. The setting is kept over restarts.
    /// Kernels before 5.14 cannot tell sockets apart, and translate for all.
    ///
    /// # Errors
    /// When the cgroup does not exist, or a map cannot be changed.
    pub fn set_socket_scope(&self, scope: &SocketScope) -> Result<bool> {
        socket_scope::set(&self.pins, &mut self.inner.lock().maps, scope)
    }

    /// Addresses to which pods are connected, of those with a network namespace ([`Dataplane::add_namespace`]). For
    /// protocols other than TCP these are the ones that isolated pods have used recently. Enters each namespace, so do
    /// not call it often.
    ///
    /// # Errors
    /// When connections cannot be listed.
    pub fn connected_peers(&self) -> Result<BTreeSet<IpAddr>> {
        let namespaces = self.inner.lock().namespaces.clone();
        connected::peers(&self.pins, &namespaces)
    }

    /// All attached interfaces of pods, also those of earlier agents.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn list_attached(&self) -> Result<Vec<AttachedPod>> {
        pods::list(&self.pins, &self.inner.lock().maps)
    }

    /// The loaded programs, where they are attached, and the fill level of all maps. Walks every map, so do not call it
    /// in a loop.
    ///
    /// # Errors
    /// When the pins cannot be read.
    pub fn status(&self) -> Result<Status> {
        status::read(&self.pins, &self.config.node)
    }

    /// As [`Dataplane::status`], for metrics: numbers of entries may be some minutes old, so that it can be called often.
    ///
    /// # Errors
    /// When the pins cannot be read.
    pub fn recent_status(&self) -> Result<Status> {
        status::read_recent(&self.pins, &self.config.node, &mut self.map_counts.lock())
    }

    /// Traffic and dropped packets of each pod.
    ///
    /// # Errors
    /// When a map cannot be read.
    pub fn counters(&self) -> Result<Counters> {
        pods::counters(&self.inner.lock().maps)
    }

    /// Kernel memory of all maps, in bytes.
    ///
    /// # Errors
    /// When `/proc` cannot be read.
    pub fn kernel_map_bytes(&self) -> Result<u64> {
        status::map_bytes(&self.pins)
    }
}

/// The status of a node, read from its pins without an agent.
///
/// # Errors
/// When pins exist but cannot be read. A node without pins has an empty status.
pub fn status_from_pins(bpffs: &Path, cluster: &str, node: &str) -> Result<Status> {
    status::read(&Pins::of(bpffs, cluster, node)?, node)
}

/// Traffic and dropped packets of each pod of a node, read from its pins without an agent.
///
/// # Errors
/// When there are no pins, or they cannot be read.
pub fn counters_from_pins(bpffs: &Path, cluster: &str, node: &str) -> Result<Counters> {
    pods::counters(&Maps::open(&Pins::of(bpffs, cluster, node)?)?)
}

/// The uplinks that the last agent of a node used, read from its pins. None if it had another layout or no such map.
///
/// # Errors
/// When there are pins that cannot be read.
pub fn uplinks_from_pins(bpffs: &Path, cluster: &str, node: &str) -> Result<Vec<Uplink>> {
    let pins = Pins::of(bpffs, cluster, node)?;
    if !pins.map("UPLINKS").exists() {
        return Ok(Vec::new());
    }
    uplinks::known(&Maps::open(&pins)?)
}

/// Detaches and removes everything of a node, in all layouts: links, programs, maps, directories. The calling process
/// must be in the node's network namespace. True if there was anything.
///
/// # Errors
/// When something could not be removed; everything else was.
pub fn remove_all(bpffs: &Path, cluster: &str, node: &str) -> Result<bool> {
    let dir = node_dir(bpffs, cluster, node)?;
    if !dir.exists() {
        return Ok(false);
    }
    let pins = Pins::of(bpffs, cluster, node)?;
    load::remove_filters(&pins);
    let mut failures = Vec::from_iter(PoolAddresses::clear(&pins).err());
    attach::remove_tree(&dir, &mut failures);
    // The parent directories are shared by all nodes, and removed with the last one.
    for above in dir.ancestors().skip(1).take(2) {
        let _ = std::fs::remove_dir(above);
    }
    match failures.into_iter().next() {
        Some(error) => Err(error),
        None => Ok(true),
    }
}
