//! Sizes of the maps that grow with the cluster, and their change.
//!
//! The kernel allocates the buckets of a hash map at once, 16 bytes for each possible entry. So the largest maps start small, and get
//! their full sizes when the cluster needs them. They stay that large until their pins are removed.
//!
//! Only the agent writes these maps. So a pinned one is replaced by a copy of another size while the old programs go on reading
//! the original, which has the same entries, until each is replaced by a program that reads the copy.

use std::os::fd::AsFd as _;

use aya::maps::{Array, Map, MapData};
use skep_abi::config::stage;
use skep_abi::{Meta, limits};

use crate::config::Config;
use crate::error::{Error, Result};
use crate::maps::{Raw, map_error, open};
use crate::pins::{Pins, open_pin, replace_pin, syscall};
use crate::policy_plan::Sizes;
use crate::raw_map::RawMap;
use crate::room::Entries;
use crate::sys::{self, MapDef};

/// Maps with their numbers of entries.
pub(crate) type MapSizes = [(&'static str, u32); 9];

/// The sizes at scale 1.
const SCALED: MapSizes = [
    ("SERVICES", limits::SERVICES),
    ("SLOTS", limits::SLOTS),
    ("BACKENDS", limits::BACKENDS),
    ("LOCAL_BACKENDS", limits::BACKENDS),
    ("RANGES", limits::RANGES),
    ("PEER_CLASSES", limits::PEER_CLASSES),
    ("BLOCK_CLASSES", limits::BLOCK_CLASSES),
    ("VERDICTS", limits::VERDICTS),
    ("NODES", limits::NODES),
];

/// Machines with less memory than this, in MiB, divide the sizes at scale 1.
const SMALL_MACHINES: [(u64, u32); 2] = [(768, 8), (1536, 4)];

/// The maps that start small.
const GROWING: [&str; 5] = ["SERVICES", "SLOTS", "BACKENDS", "LOCAL_BACKENDS", "PEER_CLASSES"];
/// Their size until they grow.
const INITIAL_SIZE: u32 = 16_384;

/// Whether one of the small maps is too small for this many entries. Half of it stays free, so that no alert on full maps fires.
pub(crate) const fn needs_full_size(entries: usize) -> bool {
    entries > INITIAL_SIZE as usize / 2
}

/// Whether the maps start small, or are still small. A raised scale announces a large cluster.
pub(crate) fn are_small(pins: &Pins, config: &Config) -> Result<bool> {
    for name in GROWING {
        if pinned(pins, name)?.is_some_and(|map| map.def().max_entries > INITIAL_SIZE) {
            return Ok(false);
        }
    }
    Ok(config.map_scale == 1)
}

/// The maps with their initial sizes.
pub(crate) fn initial_sizes(config: &Config) -> MapSizes {
    let initial = |name, size: u32| if GROWING.contains(&name) { size.min(INITIAL_SIZE) } else { size };
    full_sizes(config).map(|(name, size)| (name, initial(name, size)))
}

/// The maps with their full sizes.
pub(crate) fn full_sizes(config: &Config) -> MapSizes {
    sizes(config.map_scale, config.memory)
}

/// The full sizes at a scale, on a machine with this many bytes of memory.
fn sizes(scale: u32, memory: u64) -> MapSizes {
    let small = SMALL_MACHINES.into_iter().find(|(below, _)| scale == 1 && memory >> 20 < *below);
    SCALED.map(|(name, size)| (name, size.saturating_mul(scale) / small.map_or(1, |(_, divisor)| divisor)))
}

fn pinned(pins: &Pins, name: &'static str) -> Result<Option<RawMap>> {
    open_pin(&pins.map(name))?.map(|map| RawMap::new(name, map)).transpose()
}

/// Replaces the pinned maps that have another size. A map is not made smaller if its entries would nearly fill it.
pub(crate) fn resize(pins: &Pins, sizes: MapSizes) -> Result<()> {
    for (name, size) in sizes {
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

/// The room for Services and for network policies in the pinned maps, once they have grown.
pub(crate) fn room(pins: &Pins, config: &Config) -> Result<(Entries, Sizes)> {
    let size = |name| {
        let full =
            full_sizes(config).into_iter().find(|(known, _)| *known == name).map_or(0, |(_, size)| size);
        let size = pinned(pins, name)?.map(|map| map.def().max_entries.max(full));
        size.ok_or_else(|| Error::Invalid(format!("the eBPF object has no map {name}")))
    };
    let services = Entries::in_maps(size("SERVICES")?, size("SLOTS")?, size("BACKENDS")?, size("RANGES")?);
    Ok((services, Sizes::in_maps(size("PEER_CLASSES")?, size("BLOCK_CLASSES")?, size("VERDICTS")?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_machines_get_small_maps_unless_the_scale_is_raised() {
        let slots = |scale, mib: u64| sizes(scale, mib << 20)[1].1;
        assert_eq!(
            [slots(1, 480), slots(1, 960), slots(1, 1950), slots(2, 480)],
            [32_768, 65_536, 262_144, 524_288]
        );
    }
}
