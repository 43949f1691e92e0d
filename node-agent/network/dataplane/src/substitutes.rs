//! Lists backends that are not excluded, for Services with more backends than the programs can try ([`Substitutes`]).

use std::collections::{BTreeMap, BTreeSet, HashSet};

use aya::maps::{HashMap, Map, MapData};
use skep_abi::remote::{CONSECUTIVE, Substitutes};
use skep_abi::service::{Origin, backend_flags};
use skep_abi::{Addr, Backend, SlotKey, limits};

use crate::batch;
use crate::error::Result;
use crate::maps::{Raw, map_error, open, removed};
use crate::model::Network;
use crate::pins::Pins;
use crate::tables::Tables;

const MAP: &str = "SUBSTITUTES";

/// The lists for the Services of which the programs could miss the remaining backends.
pub(crate) fn plan(tables: &Tables, excluded: &[Network]) -> BTreeMap<u32, Substitutes> {
    let prefix = |addr: Addr, bits: u8| {
        (
            bits,
            addr.words
                .iter()
                .fold(0, |all: u128, word| all << 32 | u128::from(u32::from_be(*word)))
                .unbounded_shr(128 - u32::from(bits)),
        )
    };
    let ranges: HashSet<_> = excluded.iter().map(|range| prefix(range.addr.into(), range.bits())).collect();
    let lengths: BTreeSet<u8> = excluded.iter().map(Network::bits).collect();
    let is_excluded = |addr| lengths.iter().any(|bits| ranges.contains(&prefix(addr, *bits)));
    let is_avoided = |backend: &Backend| {
        backend.flags & (backend_flags::LOCAL | backend_flags::NEVER_EXCLUDED) == 0
            && is_excluded(backend.addr)
    };
    let (mut lists, mut seen) = (BTreeMap::new(), BTreeSet::new());
    for service in tables.services.values().filter(|service| !service.only_local(Origin::Cluster)) {
        let (first, count) = service.eligible(Origin::Cluster);
        if count <= CONSECUTIVE || lists.len() == limits::SUBSTITUTES as usize || !seen.insert(service.id) {
            continue;
        }
        let slot = |index| SlotKey { service: service.id, generation: service.generation, index };
        let ids = tables.slots.range(slot(first)..slot(first + count)).map(|(_, id)| *id);
        let (avoided, usable): (Vec<u32>, Vec<u32>) =
            ids.partition(|id| tables.backends.get(id).is_none_or(is_avoided));
        let usable = Vec::from_iter(BTreeSet::from_iter(usable));
        if avoided.len() >= CONSECUTIVE as usize && !usable.is_empty() {
            let spread = |at: usize| usable[at * usable.len() / Substitutes::COUNT as usize];
            lists.insert(service.id, Substitutes(std::array::from_fn(spread)));
        }
    }
    lists
}

/// Updates the map by difference.
pub(crate) fn write(pins: &Pins, lists: &BTreeMap<u32, Substitutes>) -> Result<()> {
    let mut found = BTreeMap::new();
    batch::for_each::<u32, Substitutes>(pins, MAP, |service, list| found.extend([(*service, *list)]))?;
    let mut map: HashMap<MapData, u32, Raw<Substitutes>> = open!(pins, "SUBSTITUTES", HashMap);
    for service in found.keys().filter(|service| !lists.contains_key(service)) {
        removed(MAP, map.remove(service))?;
    }
    let mut changed = lists.iter().filter(|(service, list)| found.get(service) != Some(list));
    changed.try_for_each(|(service, list)| map.insert(service, Raw(*list), 0).map_err(map_error(MAP)))
}
