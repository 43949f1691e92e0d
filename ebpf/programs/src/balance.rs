//! Load balancing: selects a backend for a new connection to a Service. All hooks use this one function.

use aya_ebpf::helpers::bpf_get_prandom_u32;
use aya_ebpf::maps::lpm_trie::Key;
use skep_abi::addr::V4_MAPPED_WORD;
use skep_abi::policy::is_on_link;
use skep_abi::remote::{ALTERNATIVES, Substitutes, alternative};
use skep_abi::service::{Origin, backend_flags, client_hash, flags, select};
use skep_abi::{Addr, AffinityKey, Backend, Range, Service, ServiceKey, SlotKey};

use crate::maps::{
    AFFINITIES, BACKENDS, LOCAL_BACKENDS, NO_SNAT, NODE_ADDRS, NODES, RANGES, SERVICES, SLOTS, SUBSTITUTES,
};
use crate::selected::SelectedBackend;
use crate::{affinity, remote, skb};

/// Result of looking up an address.
pub(crate) enum Selection {
    /// Not a Service's address: leave the packet or call alone.
    NotAService,
    /// A Service without ready backends: refuse the connection.
    NoBackend,
    /// The traffic policy is `Local` and no backend runs on this node: drop without an answer.
    NoLocalBackend,
    /// The client is outside the Service's source ranges: drop without an answer.
    SourceNotAllowed,
    /// Connect to this backend.
    Backend(SelectedBackend),
}

/// The client of a connection. Each hook implements it, so that a value is only computed when it is needed.
pub(crate) trait Client {
    /// Whether it is in the cluster.
    fn origin(&self) -> Origin;
    /// Key of its session affinity, the same in all hooks.
    fn key(&self) -> Addr;
    /// Its address, for source ranges; `None` where it is not known yet.
    fn addr(&self) -> Option<Addr>;
    /// Whether this is an address of the node, for this client. Used only if no Service has that address.
    fn is_node(&self, addr: &Addr) -> bool;
    /// Whether a Service has this address for this client. Used only if there is such a Service.
    fn has_service_at(&self, addr: &Addr) -> bool;
}

/// Whether other machines reach this node at an address.
#[inline(always)]
pub(crate) fn is_node_addr(addr: &Addr) -> bool {
    // SAFETY: the value is not read.
    unsafe { NODE_ADDRS.get(addr) }.is_some()
}

/// Whether a Node object has this address, so that all nodes know it.
#[inline(always)]
pub(crate) fn is_listed_node(addr: &Addr) -> bool {
    // SAFETY: the value is not read.
    unsafe { NODES.get(addr) }.is_some()
}

/// Whether this node or another one has this address.
#[inline(always)]
pub(crate) fn is_any_node(addr: &Addr) -> bool {
    is_listed_node(addr) || is_node_addr(addr)
}

/// Whether an address is in a network that has routes to pods.
#[inline(always)]
pub(crate) fn is_routed(addr: &Addr) -> bool {
    NO_SNAT.get(Key::new(Addr::BITS, *addr)).is_some()
}

/// Returns 1 for an address that is neither a node's nor in such a network, else 0.
#[inline(never)]
pub(crate) fn is_stranger(addr: &Addr) -> u32 {
    u32::from(!is_any_node(addr) && !is_routed(addr))
}

/// How often a Service is read when its slots were removed between two lookups. The agent removes the old generation only after
/// the Service refers to the new one, so a third attempt is needed only when two updates follow each other at once.
const READS: u32 = 3;

/// The key of a NodePort (a front end on all addresses of the node), from the key for one address.
#[inline(always)]
fn node_port_key(mut key: ServiceKey) -> ServiceKey {
    // Word by word: an array of zeros would be written by a call to `memset`, which uses stack.
    key.addr.words[2] = if key.addr.is_v4() { V4_MAPPED_WORD } else { 0 };
    key.addr.words[0] = 0;
    key.addr.words[1] = 0;
    key.addr.words[3] = 0;
    key
}

/// [`Service::id`] of a front end that all nodes know: a Service's own address, or a NodePort at an address of a Node
/// object. Zero for all others. `port` is in network byte order.
#[inline(never)]
pub(crate) fn shared_front_end(addr: &Addr, port: u16, protocol: u8) -> u32 {
    // The unspecified address is the key of NodePorts, but no client connects to it.
    if is_on_link(addr) {
        return 0;
    }
    let mut key = ServiceKey::new(*addr, port, protocol);
    // SAFETY: as in `front_end_at`.
    let mut found = unsafe { SERVICES.get(&key) };
    if found.is_none() && is_listed_node(addr) {
        key = node_port_key(key);
        // SAFETY: as above.
        found = unsafe { SERVICES.get(&key) };
    }
    found.map_or(0, |service| service.id)
}

/// Whether a pod of this node is a backend of a Service, with this port (network byte order).
#[inline(always)]
pub(crate) fn is_local_backend(service: u32, addr: &Addr, port: u16) -> bool {
    // SAFETY: as in `front_end_at`.
    let id = unsafe { LOCAL_BACKENDS.get(Backend::local_key(*addr, port, service)) };
    // The agent updates the two maps one after the other.
    id.is_some_and(|id| backend(*id, service).is_some())
}

/// Whether a Service has this address, whatever its ports.
#[inline(never)]
pub(crate) fn has_address(addr: &Addr) -> u32 {
    // SAFETY: the value is not read.
    u32::from(unsafe { SERVICES.get(ServiceKey::of_address(*addr)) }.is_some())
}

/// [`Service::id`] of the front end at an address, or else of the NodePort with this port; zero if there is neither.
#[inline(always)]
pub(crate) fn service_at(addr: &Addr, port: u16, protocol: u8) -> u32 {
    front_end_at(addr, port, protocol).map_or(0, |service| service.id)
}

#[inline(always)]
fn front_end_at(addr: &Addr, port: u16, protocol: u8) -> Option<&'static Service> {
    let mut key = ServiceKey::new(*addr, port, protocol);
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period, and replaced whole.
    let mut found = unsafe { SERVICES.get(&key) };
    if found.is_none() {
        key = node_port_key(key);
        // SAFETY: as above.
        found = unsafe { SERVICES.get(&key) };
    }
    found
}

/// Returns 1 if an address of the node does not serve a front end on all its addresses, else 0.
#[inline(never)]
fn is_hidden(front_end: &Service, addr: &Addr) -> u32 {
    // SAFETY: as in `front_end_at`.
    u32::from(unsafe { NODE_ADDRS.get(addr) }.is_some_and(|own| !own.serves(front_end)))
}

/// The front end that takes the connections of external clients to an address.
#[inline(always)]
pub(crate) fn served_front_end(addr: &Addr, port: u16, protocol: u8) -> Option<&'static Service> {
    let key = ServiceKey::new(*addr, port, protocol);
    // SAFETY: as in `front_end_at`.
    unsafe {
        // Without a port, this may be the entry that only says that the address has front ends.
        SERVICES.get(&key).filter(|_| port != 0).or_else(|| {
            let own = NODE_ADDRS.get(addr)?;
            SERVICES.get(node_port_key(key)).filter(|front_end| port != 0 && own.serves(front_end))
        })
    }
}

/// Selects a backend for a new connection to an address. `port` is in network byte order. Unless [`remote::admits`] the backend, call
/// [`replace_excluded`] next: one function would need too much stack.
#[inline(always)]
pub(crate) fn select_backend(addr: &Addr, port: u16, protocol: u8, client: &impl Client) -> Selection {
    let mut key = ServiceKey::new(*addr, port, protocol);
    // SAFETY: as in `front_end_at`.
    let mut found = unsafe { SERVICES.get(&key) };
    if found.is_none() {
        if !client.is_node(addr) {
            return Selection::NotAService;
        }
        key = node_port_key(key);
        // SAFETY: as above.
        found = unsafe { SERVICES.get(&key) };
        if found.is_some_and(|service| is_hidden(service, addr) != 0) {
            return Selection::NotAService;
        }
    }
    if found.is_some() && !client.has_service_at(addr) {
        return Selection::NotAService;
    }
    for _ in 0..READS {
        let Some(service) = found else { return Selection::NotAService };
        if service.flags & flags::RESTRICTED != 0 && !in_range(service, client) {
            return Selection::SourceNotAllowed;
        }
        if let Some(chosen) = try_select(service, client) {
            return Selection::Backend(chosen);
        }
        if service.count == 0 {
            return Selection::NoBackend;
        }
        if service.eligible(client.origin()).1 == 0 {
            return Selection::NoLocalBackend;
        }
        // SAFETY: as above.
        found = unsafe { SERVICES.get(&key) };
    }
    Selection::NoBackend
}

#[inline(always)]
fn in_range(service: &Service, client: &impl Client) -> bool {
    match client.addr() {
        Some(addr) => {
            let key = Key::new(Range::FULL, Range { service: service.id, addr });
            RANGES.get(&key).is_some()
        }
        None => false,
    }
}

/// One attempt to select a backend of a Service.
#[inline(always)]
fn try_select(service: &Service, client: &impl Client) -> Option<SelectedBackend> {
    let origin = client.origin();
    if service.affinity_seconds == 0 {
        return in_slot(service, origin, word(service, client));
    }
    let key = AffinityKey { client: client.key(), service: service.id };
    let Some(kept) = AFFINITIES.get_ptr_mut(&key) else {
        if !affinity::admits(service.id) {
            // Without an entry, the client keeps its backend as long as the Service has the same ones.
            return in_slot(service, origin, client_hash(&key.client));
        }
        // If another connection of this client was faster, the next attempt uses its backend.
        return in_slot(service, origin, word(service, client))
            .filter(|chosen| affinity::add(&key, service, chosen.id) != 0);
    };
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period. Two CPUs may write the time, and either value is right.
    let (kept, now) = (unsafe { &mut *kept }, skb::now());
    if kept.holds(service.affinity_seconds, now)
        && let Some(chosen) = backend(kept.backend, service.id)
        && (!service.only_local(origin) || chosen.backend.flags & backend_flags::LOCAL != 0)
    {
        (kept.last_seen, kept.seconds) = (now, service.affinity_seconds);
        return Some(chosen);
    }
    in_slot(service, origin, word(service, client))
        .inspect(|chosen| affinity::replace(&key, service, chosen.id))
}

/// The backend in the slot that a word selects.
#[inline(always)]
fn in_slot(service: &Service, origin: Origin, word: u32) -> Option<SelectedBackend> {
    let (first, count) = service.eligible(origin);
    let slot =
        SlotKey { service: service.id, generation: service.generation, index: first + select(word, count)? };
    // SAFETY: as in `select_backend`.
    backend(*unsafe { SLOTS.get(&slot) }?, service.id)
}

/// The number by which a slot is selected.
#[inline(always)]
fn word(service: &Service, client: &impl Client) -> u32 {
    if service.flags & flags::CONSISTENT != 0 {
        client_hash(&client.key())
    } else {
        // SAFETY: the helper has no precondition.
        unsafe { bpf_get_prandom_u32() }
    }
}

/// Replaces the result of [`select_backend`] by a backend that is not excluded, if there is one. With session affinity, the client then keeps
/// that one.
#[inline(always)]
pub(crate) fn replace_excluded(
    addr: &Addr,
    port: u16,
    protocol: u8,
    client: &impl Client,
    chosen: &mut SelectedBackend,
) {
    let Some(service) = front_end_at(addr, port, protocol) else { return };
    let ((first, count), word) = (service.eligible(client.origin()), word(service, client));
    let is_replaced = service.id == chosen.backend.service
        && (take_alternative(service, first, count, word, chosen) != 0 || take_substitute(word, chosen) != 0);
    if is_replaced && service.affinity_seconds != 0 {
        affinity::replace(&AffinityKey { client: client.key(), service: service.id }, service, chosen.id);
    }
}

/// Looks for another backend in some of `count` slots. Returns 1 if it has replaced the chosen one.
#[inline(never)]
fn take_alternative(
    service: &Service,
    first: u32,
    count: u32,
    word: u32,
    chosen: &mut SelectedBackend,
) -> u32 {
    let mut slot = SlotKey { service: service.id, generation: service.generation, index: 0 };
    for attempt in 0..ALTERNATIVES {
        let Some(index) = alternative(word, attempt, count) else { return 0 };
        slot.index = first + index;
        // SAFETY: as in `front_end_at`.
        let Some(id) = (unsafe { SLOTS.get(&slot) }) else { return 0 };
        if take(id, chosen) {
            return 1;
        }
    }
    0
}

/// The same among those that the agent has listed.
#[inline(never)]
fn take_substitute(word: u32, chosen: &mut SelectedBackend) -> u32 {
    // SAFETY: as in `front_end_at`.
    let Some(listed) = (unsafe { SUBSTITUTES.get(&chosen.backend.service) }) else { return 0 };
    u32::from((0..Substitutes::COUNT).any(|attempt| take(&listed.get(word, attempt), chosen)))
}

/// Replaces the chosen backend by that with this number, if it belongs to the same Service and is not excluded.
#[inline(always)]
fn take(id: &u32, chosen: &mut SelectedBackend) -> bool {
    // SAFETY: as in `front_end_at`.
    let Some(other) = (unsafe { BACKENDS.get(id) }) else { return false };
    let is_usable = other.service == chosen.backend.service && remote::admits(other);
    if is_usable {
        *chosen = SelectedBackend { id: *id, backend: *other };
    }
    is_usable
}

/// Whether a client keeps the backend with this number for another datagram or a repeated SYN: it is still the Service's, and not excluded.
#[inline(always)]
pub(crate) fn is_kept(id: u32, service: u32) -> bool {
    // SAFETY: as in `front_end_at`.
    unsafe { BACKENDS.get(id) }.is_some_and(|backend| backend.service == service && remote::admits(backend))
}

/// The backend with this number, if it still belongs to the Service.
#[inline(always)]
pub(crate) fn backend(id: u32, service: u32) -> Option<SelectedBackend> {
    // SAFETY: as in `select_backend`.
    let backend = unsafe { BACKENDS.get(id) }?;
    if backend.service != service {
        return None;
    }
    Some(SelectedBackend { id, backend: *backend })
}
