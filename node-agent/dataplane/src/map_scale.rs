//! Sizes of the maps that grow with the cluster, and their change over a restart of the agent.
//!
//! Only the agent writes these maps. So a pinned one is replaced by a copy of another size while the old programs go on reading
//! the original, which has the same entries, until each is replaced by a program that reads the copy.

use std::os::fd::AsFd as _;

use aya::maps::{Array, Map, MapData};
use skep_abi::config::stage;
use skep_abi::{Meta, limits};

use crate::error::{Error, Result};
use crate::maps::{Raw, map_error, open};
use crate::pins::{Pins, open_pin, replace_pin, syscall};
use crate::policy_plan::Sizes;
use crate::raw_map::RawMap;
use crate::room::Entries;
use crate::sys::{self, MapDef};

/// The maps with their sizes at scale 1.
const SCALED: [(&str, u32); 8] = [
    ("SERVICES", limits::SERVICES),
    ("SLOTS", limits::SLOTS),
    ("BACKENDS", limits::BACKENDS),
    ("RANGES", limits::RANGES),
    ("PEER_CLASSES", limits::PEER_CLASSES),
    ("BLOCK_CLASSES", limits::BLOCK_CLASSES),
    ("VERDICTS", limits::VERDICTS),
    ("NODES", limits::NODES),
];

/// The maps with their sizes at this scale.
pub(crate) fn sizes(scale: u32) -> [(&'static str, u32); 8] {
    SCALED.map(|(name, size)| (name, size.saturating_mul(scale)))
}

fn pinned(pins: &Pins, name: &'static str) -> Result<Option<RawMap>> {
    open_pin(&pins.map(name))?.map(|map| RawMap::new(name, map)).transpose()
}

/// Replaces the pinned maps that have another size. A map is not made smaller if its entries would nearly fill it.
pub(crate) fn resize(pins: &Pins, scale: u32) -> Result<()> {
    for (name, size) in sizes(scale) {
        let Some(old) = pinned(pins, name)?.filter(|map| map.def().max_entries != size) else { continue };
        let entries = old.entries()?;
        if size < old.def().max_entries && entries.len() > (size - size / 8) as usize {
            tracing::warn!(
                map = name,
                entries = entries.len(),
                "--ebpf-map-scale is too low; the map keeps its size"
            );
            continue;
        }
        let new = sys::map_create(name, &MapDef { max_entries: size, ..*old.def() });
        let new = new.map_err(syscall("BPF_MAP_CREATE", name))?;
        for (key, value) in &entries {
            sys::update(new.as_fd(), key, value, 0).map_err(syscall("BPF_MAP_UPDATE_ELEM", name))?;
        }
        outdate_programs(pins)?;
        replace_pin(&new, &pins.map(name))?;
        tracing::info!(map = name, from = old.def().max_entries, to = size, "resized an eBPF map");
    }
    Ok(())
}

/// Marks the pinned programs as outdated, so that this agent loads them again, or the next one if this one is killed.
pub(crate) fn outdate_programs(pins: &Pins) -> Result<()> {
    if !pins.map("META").exists() {
        return Ok(());
    }
    let mut map: Array<MapData, Raw<Meta>> = open!(pins, "META", Array);
    let meta = map.get(&0, 0).map_err(map_error("META"))?.0;
    if meta.complete == stage::COMPLETE {
        map.set(0, Raw(Meta { complete: stage::RELOADING, ..meta }), 0).map_err(map_error("META"))?;
    }
    Ok(())
}

/// The room for Services and for network policies in the pinned maps.
pub(crate) fn room(pins: &Pins) -> Result<(Entries, Sizes)> {
    let size = |name| {
        let size = pinned(pins, name)?.map(|map| map.def().max_entries);
        size.ok_or_else(|| Error::Invalid(format!("the eBPF object has no map {name}")))
    };
    let services = Entries::in_maps(size("SERVICES")?, size("SLOTS")?, size("BACKENDS")?, size("RANGES")?);
    Ok((services, Sizes::in_maps(size("PEER_CLASSES")?, size("BLOCK_CLASSES")?, size("VERDICTS")?)))
}
