//! The maps of egress addresses ([`skep_abi::egress`]).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{Array, HashMap, Map, MapData};
use skep_abi::egress::{FIRST_MARK, id, target};
use skep_abi::{Addr, EgressAddress, EgressKey, EgressLink, Plain, PoolAddress, limits};

use crate::conntrack::monotonic;
use crate::error::{Error, Result};
use crate::maps::{Raw, map_error, open, optional, removed};
use crate::model::Network;
use crate::pins::Pins;
use crate::policy_plan::{changed, gone};

const ADDRESSES: &str = "EGRESS_ADDRESSES";
const MARKS: &str = "EGRESS_MARKS";

/// The entries of a longest-prefix table, by the data of their keys and the lengths of their prefixes.
type Prefixes<K> = BTreeMap<(K, u32), u32>;

/// What EgressPolicies say about the destinations of this node's pods. The longest prefix applies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EgressRules(Prefixes<EgressKey>);

impl EgressRules {
    /// How many networks all pods together can have, beside one entry for each pod that is refused, and the old entries during an update.
    pub const ROOM: usize = (limits::EGRESS_RULES / 2 - limits::PODS) as usize;

    /// Gives the pod of an interface an address for a network, or refuses its connections there.
    pub fn add(&mut self, ifindex: u32, to: Network, address: Option<IpAddr>) {
        self.insert(ifindex, to, address.map_or(target::REFUSED, |address| id(&address.into())));
    }

    /// Lets the pod reach a network as if it had no policy.
    pub fn except(&mut self, ifindex: u32, to: Network) {
        self.insert(ifindex, to, target::NONE);
    }

    /// Refuses all connections of a pod to the outside.
    pub fn refuse(&mut self, ifindex: u32) {
        self.0.insert((EgressKey { ifindex, to: Addr::default() }, EgressKey::POD), target::REFUSED);
    }

    fn insert(&mut self, ifindex: u32, to: Network, target: u32) {
        self.0.insert(
            (EgressKey { ifindex, to: to.addr.into() }, EgressKey::POD + u32::from(to.bits())),
            target,
        );
    }

    /// The number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether no pod has any.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Those in the map.
    pub(crate) fn read(pins: &Pins) -> Result<Self> {
        read_prefixes("EGRESS_RULES", &open!(pins, "EGRESS_RULES", LpmTrie)).map(Self)
    }

    /// Updates the map, which has these rules, to others.
    pub(crate) fn replace(&self, pins: &Pins, desired: &Self) -> Result<()> {
        write_prefixes("EGRESS_RULES", open!(pins, "EGRESS_RULES", LpmTrie), &self.0, &desired.0)
    }
}

fn read_prefixes<K: Plain + Ord>(
    name: &'static str,
    map: &LpmTrie<MapData, Raw<K>, u32>,
) -> Result<Prefixes<K>> {
    let entry = |(key, value): (Key<Raw<K>>, u32)| ((key.data().0, key.prefix_len()), value);
    map.iter().map(|found| found.map(entry).map_err(map_error(name))).collect()
}

/// After each write, a key has its value of before or that of after the update.
fn write_prefixes<K: Plain + Ord>(
    name: &'static str,
    mut map: LpmTrie<MapData, Raw<K>, u32>,
    known: &Prefixes<K>,
    desired: &Prefixes<K>,
) -> Result<()> {
    for ((key, length), value) in changed(known, desired) {
        map.insert(&Key::new(length, Raw(key)), value, 0).map_err(map_error(name))?;
    }
    gone(known, desired)
        .try_for_each(|(key, length)| removed(name, map.remove(&Key::new(length, Raw(key)))).map(drop))
}

/// The entry of the interface.
pub(crate) fn link(pins: &Pins) -> Result<EgressLink> {
    let map: Array<MapData, Raw<EgressLink>> = open!(pins, "EGRESS_LINK", Array);
    Ok(map.get(&0, 0).map_err(map_error("EGRESS_LINK"))?.0)
}

pub(crate) fn set_link(pins: &Pins, link: EgressLink) -> Result<()> {
    let mut map: Array<MapData, Raw<EgressLink>> = open!(pins, "EGRESS_LINK", Array);
    map.set(0, Raw(link), 0).map_err(map_error("EGRESS_LINK"))
}

/// See [`crate::Dataplane::sync_egress_nodes`].
pub(crate) fn sync_nodes(pins: &Pins, nodes: &[(Network, Ipv4Addr)]) -> Result<()> {
    let map = open!(pins, "EGRESS_NODES", LpmTrie);
    let entry = |(pods, endpoint): &(Network, Ipv4Addr)| {
        ((Addr::from(pods.addr), u32::from(pods.bits())), u32::from_ne_bytes(endpoint.octets()))
    };
    let known = read_prefixes("EGRESS_NODES", &map)?;
    write_prefixes("EGRESS_NODES", map, &known, &nodes.iter().map(entry).collect())
}

/// What becomes of the connections of a pod to a destination that an EgressPolicy covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EgressPath {
    /// They are refused: the policy has no address for them.
    Refused,
    /// They get this address on this node.
    Here(IpAddr),
    /// They get it on the node with this endpoint.
    Through(IpAddr, Ipv4Addr),
    /// They are dropped, because no holder is known, or not even the address.
    Dropped(Option<IpAddr>),
}

/// The maps `EGRESS_ADDRESSES` and `EGRESS_MARKS`.
pub struct EgressAddresses {
    entries: HashMap<MapData, u32, Raw<EgressAddress>>,
    marks: HashMap<MapData, u32, Raw<Addr>>,
    pool: HashMap<MapData, Raw<Addr>, Raw<PoolAddress>>,
    rules: LpmTrie<MapData, Raw<EgressKey>, u32>,
}

impl EgressAddresses {
    pub(crate) fn open(pins: &Pins) -> Result<Self> {
        Ok(Self {
            entries: open!(pins, "EGRESS_ADDRESSES", HashMap),
            marks: open!(pins, "EGRESS_MARKS", HashMap),
            pool: open!(pins, "POOL_ADDRESSES", HashMap),
            rules: open!(pins, "EGRESS_RULES", LpmTrie),
        })
    }

    /// Makes these the addresses of the cluster; those that it had before keep their entries. Returns the ones that get no entry, because
    /// the map is full or another address has the same ID.
    ///
    /// # Errors
    /// When a map cannot be changed.
    pub fn sync(&mut self, addresses: &BTreeSet<IpAddr>) -> Result<Vec<IpAddr>> {
        let mut known = self.all()?;
        // The marks of removed addresses are not used again at once: packets with them may be on their way.
        let used: BTreeSet<u32> = known.values().map(|entry| entry.mark).collect();
        let mut free =
            (FIRST_MARK..FIRST_MARK + limits::EGRESS_ADDRESSES).filter(|mark| !used.contains(mark));
        for (key, entry) in known.extract_if(.., |_, entry| !addresses.contains(&entry.address.into())) {
            removed(ADDRESSES, self.entries.remove(&key))?;
            removed(MARKS, self.marks.remove(&entry.mark))?;
        }
        let mut by_id: BTreeMap<u32, Vec<IpAddr>> = BTreeMap::new();
        addresses.iter().for_each(|address| by_id.entry(id(&(*address).into())).or_default().push(*address));
        let mut left_out = Vec::new();
        for (key, same) in by_id {
            match (same.as_slice(), known.contains_key(&key)) {
                ([_], true) => {}
                ([address], false) => match free.next() {
                    Some(mark) => {
                        self.marks.insert(mark, Raw(Addr::from(*address)), 0).map_err(map_error(MARKS))?;
                        self.set(&EgressAddress {
                            address: (*address).into(),
                            mark,
                            ..EgressAddress::default()
                        })?;
                    }
                    None => left_out.push(*address),
                },
                // The pods of one would get the other.
                _ => {
                    removed(ADDRESSES, self.entries.remove(&key))?;
                    left_out.extend(same);
                }
            }
        }
        Ok(left_out)
    }

    /// The entry of an address.
    ///
    /// # Errors
    /// When there is none, or the map cannot be read.
    pub fn get(&self, address: IpAddr) -> Result<EgressAddress> {
        self.by_id(id(&address.into()))?
            .ok_or_else(|| Error::Invalid(format!("{address} is not in {ADDRESSES}")))
    }

    fn by_id(&self, key: u32) -> Result<Option<EgressAddress>> {
        Ok(optional(ADDRESSES, self.entries.get(&key, 0))?.map(|entry| entry.0))
    }

    /// Replaces an entry.
    ///
    /// # Errors
    /// When the map cannot be changed.
    pub fn set(&mut self, entry: &EgressAddress) -> Result<()> {
        self.entries.insert(id(&entry.address), Raw(*entry), 0).map_err(map_error(ADDRESSES))
    }

    /// Whether this node answers ARP or Neighbor Discovery for an address.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn is_held_on_link(&self, address: IpAddr) -> Result<bool> {
        Ok(optional("POOL_ADDRESSES", self.pool.get(&Raw(address.into()), 0))?
            .is_some_and(|entry| entry.0.is_held()))
    }

    /// The addresses that this node holds, each with its [`EgressAddress::term`].
    ///
    /// # Errors
    /// When a map cannot be read.
    pub fn held(&self) -> Result<BTreeMap<IpAddr, u32>> {
        let mut held = BTreeMap::new();
        for entry in self.all()?.values() {
            held.extend(self.is_held(entry)?.then(|| (entry.address.into(), entry.term)));
        }
        Ok(held)
    }

    fn all(&self) -> Result<BTreeMap<u32, EgressAddress>> {
        self.entries
            .iter()
            .map(|entry| entry.map(|(key, entry)| (key, entry.0)).map_err(map_error(ADDRESSES)))
            .collect()
    }

    fn is_held(&self, entry: &EgressAddress) -> Result<bool> {
        match entry.is_on_link {
            0 => Ok(entry.is_leased(monotonic()?.as_nanos() as u64)),
            _ => self.is_held_on_link(entry.address.into()),
        }
    }

    /// What the programs do with the connections of a pod to an address outside the cluster; none if no policy applies.
    ///
    /// # Errors
    /// When a map cannot be read.
    pub fn path(&self, ifindex: u32, to: IpAddr) -> Result<Option<EgressPath>> {
        let key = Key::new(EgressKey::FULL, Raw(EgressKey { ifindex, to: to.into() }));
        let entry = match optional("EGRESS_RULES", self.rules.get(&key, 0))?.unwrap_or(target::NONE) {
            target::NONE => return Ok(None),
            target::REFUSED => return Ok(Some(EgressPath::Refused)),
            key => self.by_id(key)?,
        };
        let Some(entry) = entry else { return Ok(Some(EgressPath::Dropped(None))) };
        let address = entry.address.into();
        Ok(Some(match entry.holder {
            _ if self.is_held(&entry)? => EgressPath::Here(address),
            0 => EgressPath::Dropped(Some(address)),
            holder => EgressPath::Through(address, holder.to_ne_bytes().into()),
        }))
    }
}

impl std::fmt::Debug for EgressAddresses {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("EgressAddresses")
    }
}
