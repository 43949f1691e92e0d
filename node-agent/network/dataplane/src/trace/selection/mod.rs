//! The backends from which the programs select for a client of a Service. Looks them up in the same order. Pure: no clock or I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use skep_abi::packet::is_loopback;
use skep_abi::remote::{ALTERNATIVES, alternative};
use skep_abi::service::{Origin, backend_flags, client_hash, flags, select};
use skep_abi::{Addr, Affinity, AffinityKey, Backend, DropReason, NodeAddr, Service, ServiceKey, SlotKey};

use crate::error::Result;
use crate::model::{Protocol, ServiceSpec, ServiceView};
use crate::rows::sets;

/// How often a Service is read when its slots were removed between two lookups, as in the programs.
const READS: u32 = 3;

/// The maps that a selection reads.
pub(super) trait ServiceMaps {
    /// An entry of `SERVICES`.
    fn service(&self, key: ServiceKey) -> Result<Option<Service>>;
    /// An entry of `SLOTS`.
    fn slot(&self, key: SlotKey) -> Result<Option<u32>>;
    /// An entry of `BACKENDS`.
    fn backend(&self, id: u32) -> Result<Option<Backend>>;
    /// An entry of `AFFINITIES`.
    fn affinity(&self, key: AffinityKey) -> Result<Option<Affinity>>;
    /// Whether an address is in the source ranges of a Service.
    fn has_source(&self, service: u32, addr: Addr) -> Result<bool>;
    /// An entry of `NODE_ADDRS`.
    fn node_addr(&self, addr: Addr) -> Result<Option<NodeAddr>>;
    /// Whether `REMOTES` excludes this address now.
    fn excludes(&self, addr: IpAddr) -> Result<bool>;
}

/// A client on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Client {
    /// Its address.
    pub address: IpAddr,
    /// Cookie of its network namespace, by which the socket hooks identify it; zero if it is not known.
    pub netns_cookie: u64,
    /// Whether it is a process in the node's own network.
    pub is_node: bool,
    /// Whether its packets are translated instead of its sockets ([`crate::Dataplane::translate_by_packet`]).
    pub by_packet: bool,
}

/// How connections of a client to a Service's address are translated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Translation {
    /// Whether the address is the node's, and the port a NodePort.
    pub is_node_port: bool,
    /// Whether only backends on this node are used: the traffic policy is `Local`.
    pub only_local: bool,
    /// Whether only clients in source ranges may connect.
    pub is_restricted: bool,
    /// Whether the client's packets are translated instead of its socket.
    pub by_packet: bool,
    /// Duration of session affinity in seconds; zero for none.
    pub affinity_seconds: u32,
    /// The backends for new connections.
    pub backends: Vec<SocketAddr>,
    /// The backends on excluded machines, also one that the client only has by session affinity.
    pub excluded: BTreeSet<SocketAddr>,
    /// Whether new connections avoid those.
    pub avoidance: Avoidance,
    /// Which backend the client gets.
    pub choice: Choice,
}

impl Translation {
    /// The backends among which [`Choice::Random`] selects.
    pub fn candidates(&self) -> impl Iterator<Item = SocketAddr> {
        let avoids = self.avoidance == Avoidance::Complete;
        self.backends.iter().copied().filter(move |backend| !avoids || !self.excluded.contains(backend))
    }
}

/// Whether the new connections to a Service avoid its backends on excluded machines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Avoidance {
    /// All do.
    #[default]
    Complete,
    /// None does, because the Service has no other backend.
    Impossible,
    /// None does, because the Service keeps unreachable backends.
    Disabled,
}

/// The selection among the backends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Choice {
    /// One of [`Translation::candidates`], at random.
    #[default]
    Random,
    /// This backend, because an earlier connection of the client used it.
    Affinity(SocketAddr),
    /// This one, because of the client's hash.
    Hash(SocketAddr),
    /// None.
    Refusal(DropReason),
}

fn key_of(to: SocketAddr, protocol: Protocol) -> ServiceKey {
    ServiceKey::new(to.ip().into(), to.port().to_be(), protocol.number())
}

/// The key of the NodePort with the same port.
fn node_port(key: ServiceKey) -> ServiceKey {
    let any: IpAddr =
        if key.addr.is_v4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    ServiceKey { addr: any.into(), ..key }
}

fn address(backend: &Backend) -> SocketAddr {
    SocketAddr::new(backend.addr.into(), u16::from_be(backend.port))
}

/// The translation of connections to an address; `None` if it is not a Service's. `now` is the time in seconds by the
/// programs' clock.
pub(super) fn translate(
    maps: &impl ServiceMaps,
    client: &Client,
    to: SocketAddr,
    protocol: Protocol,
    now: u32,
) -> Result<Option<Translation>> {
    let own = key_of(to, protocol);
    let (key, is_node_port) = if maps.service(own)?.is_some() {
        (own, false)
    } else if serves_node_port(maps, client, own)? {
        (node_port(own), true)
    } else {
        return Ok(None);
    };
    for _ in 0..READS {
        let Some(service) = maps.service(key)? else { return Ok(None) };
        let selection = Selection { maps, client, service, by_packet: by_packet(&service, client, protocol) };
        if let Some(found) = selection.translation(now)? {
            return Ok(Some(Translation { is_node_port, ..found }));
        }
    }
    let choice = Choice::Refusal(DropReason::NoBackend);
    Ok(Some(Translation { is_node_port, choice, ..Translation::default() }))
}

/// Whether the client reaches a front end on all addresses of the node by this key.
fn serves_node_port(maps: &impl ServiceMaps, client: &Client, key: ServiceKey) -> Result<bool> {
    if key.addr.as_v4().is_some_and(is_loopback) {
        return Ok(client.is_node);
    }
    Ok(maps
        .node_addr(key.addr)?
        .zip(maps.service(node_port(key))?)
        .is_some_and(|(own, front_end)| own.serves(&front_end)))
}

/// Whether packets are translated instead of the socket: if the pod asks for it, for SCTP, which has no hook, and for source
/// ranges, since the hooks do not know the addresses of pods.
fn by_packet(service: &Service, client: &Client, protocol: Protocol) -> bool {
    let has_ranges = service.flags & flags::RESTRICTED != 0;
    client.by_packet || protocol == Protocol::Sctp || has_ranges && !client.is_node
}

/// A backend as the selection sees it.
#[derive(Clone, Copy)]
struct Candidate {
    address: SocketAddr,
    /// Whether its machine is excluded.
    is_excluded: bool,
    /// Whether the programs look for another one.
    is_avoided: bool,
}

fn avoidance(slots: &[Candidate], kept: Option<Candidate>) -> Avoidance {
    let all = || slots.iter().chain(&kept);
    if !all().any(|one| one.is_excluded) {
        Avoidance::Complete
    } else if !all().any(|one| one.is_avoided) {
        Avoidance::Disabled
    } else if slots.iter().all(|slot| slot.is_avoided) {
        Avoidance::Impossible
    } else {
        Avoidance::Complete
    }
}

/// What a client gets instead of an avoided backend; `None` if it gets that one nevertheless. `hash` is the client's, with consistent
/// hashing.
fn replacement(slots: &[Candidate], hash: Option<u32>) -> Option<Choice> {
    if slots.iter().all(|slot| slot.is_avoided) {
        return None;
    }
    let Some(hash) = hash else { return Some(Choice::Random) };
    let slot = |attempt| slots.get(alternative(hash, attempt, slots.len() as u32)? as usize);
    let found = (0..ALTERNATIVES).filter_map(slot).find(|slot| !slot.is_avoided);
    // Otherwise it is one of the agent's substitutes.
    Some(found.map_or(Choice::Random, |slot| Choice::Hash(slot.address)))
}

/// The selection of a backend for one client.
struct Selection<'a, M> {
    maps: &'a M,
    client: &'a Client,
    service: Service,
    by_packet: bool,
}

impl<M: ServiceMaps> Selection<'_, M> {
    /// `None` if an entry was removed in the meantime, so that the Service has to be read again.
    fn translation(&self, now: u32) -> Result<Option<Translation>> {
        let Service { id, generation, .. } = self.service;
        let (first, count) = self.service.eligible(Origin::Cluster);
        let (mut slots, mut known) = (Vec::new(), BTreeMap::new());
        let mut backends = Vec::new();
        for index in first..first.saturating_add(count) {
            let Some(slot) = self.maps.slot(SlotKey { service: id, generation, index })? else {
                return Ok(None);
            };
            // With consistent hashing, each backend has many slots.
            let candidate = match known.get(&slot) {
                Some(candidate) => *candidate,
                None => {
                    let Some(backend) = self.backend(slot)? else { return Ok(None) };
                    let candidate = self.candidate(&backend)?;
                    backends.push(candidate.address);
                    known.insert(slot, candidate);
                    candidate
                }
            };
            slots.push(candidate);
        }
        let kept = self.kept_backend(now)?;
        let excluded = known.values().chain(&kept).filter(|one| one.is_excluded);
        Ok(Some(Translation {
            is_node_port: false,
            only_local: self.service.only_local(Origin::Cluster),
            is_restricted: self.service.flags & flags::RESTRICTED != 0,
            by_packet: self.by_packet,
            affinity_seconds: self.service.affinity_seconds,
            backends,
            excluded: excluded.map(|one| one.address).collect(),
            avoidance: avoidance(&slots, kept),
            choice: self.choice(&slots, kept)?,
        }))
    }

    fn choice(&self, slots: &[Candidate], kept: Option<Candidate>) -> Result<Choice> {
        let addr = self.client.address.into();
        if self.service.flags & flags::RESTRICTED != 0 && !self.maps.has_source(self.service.id, addr)? {
            return Ok(Choice::Refusal(DropReason::SourceRange));
        }
        let hash =
            self.key().filter(|_| self.service.flags & flags::CONSISTENT != 0).map(|key| client_hash(&key));
        let unless_avoided = |first: Candidate, choice: fn(SocketAddr) -> Choice| {
            let other = if first.is_avoided { replacement(slots, hash) } else { None };
            other.unwrap_or(choice(first.address))
        };
        if let Some(kept) = kept {
            return Ok(unless_avoided(kept, Choice::Affinity));
        }
        if self.service.count == 0 {
            return Ok(Choice::Refusal(DropReason::NoBackend));
        }
        if slots.is_empty() {
            return Ok(Choice::Refusal(DropReason::NoLocalBackend));
        }
        let index = hash.and_then(|hash| select(hash, slots.len() as u32));
        let slot = index.and_then(|index| slots.get(index as usize));
        Ok(slot.map_or(Choice::Random, |slot| unless_avoided(*slot, Choice::Hash)))
    }

    /// What identifies the client for session affinity and consistent hashing, if that is known.
    fn key(&self) -> Option<Addr> {
        match (self.by_packet, self.client.netns_cookie) {
            (true, 0) => Some(self.client.address.into()),
            (false, 0) => None,
            (_, cookie) => Some(AffinityKey::netns(cookie)),
        }
    }

    fn candidate(&self, backend: &Backend) -> Result<Candidate> {
        let address = address(backend);
        let is_excluded = backend.flags & backend_flags::LOCAL == 0 && self.maps.excludes(address.ip())?;
        let is_avoided = is_excluded && backend.flags & backend_flags::NEVER_EXCLUDED == 0;
        Ok(Candidate { address, is_excluded, is_avoided })
    }

    /// The backend of the client's earlier connections, if session affinity still holds.
    fn kept_backend(&self, now: u32) -> Result<Option<Candidate>> {
        let Some(client) = self.key().filter(|_| self.service.affinity_seconds != 0) else { return Ok(None) };
        let kept = self.maps.affinity(AffinityKey { client, service: self.service.id })?;
        let Some(kept) = kept.filter(|kept| kept.holds(self.service.affinity_seconds, now)) else {
            return Ok(None);
        };
        let only_local = self.service.only_local(Origin::Cluster);
        let backend = self.backend(kept.backend)?;
        let backend = backend.filter(|it| !only_local || it.flags & backend_flags::LOCAL != 0);
        backend.map(|backend| self.candidate(&backend)).transpose()
    }

    /// A backend, if it still belongs to the Service.
    fn backend(&self, id: u32) -> Result<Option<Backend>> {
        Ok(self.maps.backend(id)?.filter(|backend| backend.service == self.service.id))
    }
}

/// The backends that clients in the cluster should have at a front end of a Service, according to the API; `None` if
/// the Service has no such front end. With `is_node_port`, the address is one of the node.
#[must_use]
pub fn planned_backends(
    service: &ServiceSpec,
    to: SocketAddr,
    protocol: Protocol,
    is_node_port: bool,
) -> Option<BTreeSet<SocketAddr>> {
    let own = key_of(to, protocol);
    let key = if is_node_port { node_port(own) } else { own };
    let (sets, _) = sets(&ServiceView::from_iter([service.clone()]));
    sets.iter().find_map(|set| {
        let (_, front) = set.fronts.iter().find(|(one, _)| *one == key)?;
        let row = Service {
            count: set.targets.len() as u32,
            local_count: set.local_count,
            cluster_start: set.cluster_start,
            flags: front.flags,
            ..Service::default()
        };
        let (first, count) = row.eligible(Origin::Cluster);
        let targets = set.targets.iter().skip(first as usize).take(count as usize);
        Some(targets.map(|it| SocketAddr::new(it.addr.into(), u16::from_be(it.port))).collect())
    })
}

#[cfg(test)]
mod tests;
