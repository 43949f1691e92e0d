//! The maps that the neighbour fills, and their fill levels.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use aya::EbpfLoader;
use aya::maps::{Array, Map, MapData};
use nix::mount::{MsFlags, mount};
use nix::sys::statfs::{BPF_FS_MAGIC, statfs};

use crate::cluster::{Config, Node};
use crate::layout::Layout;
use crate::ui::Table;

const BPFFS: &str = "/sys/fs/bpf";

/// Maps that get a smaller size. An agent reads a full table every second, which would take an unoptimized one a whole CPU.
const SMALL: [(&str, u32); 5] =
    [("CONNTRACK", 32_768), ("FLOWS", 12_288), ("SOCKETS", 16_384), ("AFFINITIES", 2048), ("EDGES", 2048)];
/// Maps that keep their size.
const OTHERS: [&str; 10] = [
    "POLICY_FLOWS",
    "FRAGMENTS",
    "HELD_FRAGMENTS",
    "STREAMS",
    "SERVICES",
    "SLOTS",
    "BACKENDS",
    "RANGES",
    "BLOCK_CLASSES",
    "VERDICTS",
];

fn pins(config: &Config, node: &Node) -> PathBuf {
    config.pins().join(&node.name).join(format!("v{}/maps", skep_dataplane::LAYOUT))
}

/// Pins the small maps of all nodes. Agents adopt them with their sizes.
pub(super) fn pin_small_ones(config: &Config, layout: &Layout) -> Result<()> {
    if statfs(BPFFS).context(BPFFS)?.filesystem_type() != BPF_FS_MAGIC {
        mount(Some("bpf"), BPFFS, Some("bpf"), MsFlags::empty(), Some("mode=0700")).context(BPFFS)?;
    }
    let object = fs::read(layout.bin().join("skep-ebpf.o")).context("skep-ebpf.o")?;
    for node in &config.nodes {
        let (mut loader, pins) = (EbpfLoader::new(), pins(config, node));
        fs::create_dir_all(&pins).with_context(|| format!("{}", pins.display()))?;
        for (name, size) in SMALL {
            loader.map_max_entries(name, size).map_pin_path(name, pins.join(name));
        }
        loader.btf(None).load(&object).context("cannot create the small maps")?;
    }
    Ok(())
}

/// Node, map, entries and size.
pub(super) struct Levels(Vec<(String, &'static str, u64, u64)>);

impl Levels {
    /// Reads them from the pins, because tests end agents.
    pub(super) fn read(config: &Config) -> Result<Self> {
        let mut levels = Vec::new();
        for node in &config.nodes {
            let status = skep_dataplane::status_from_pins(Path::new(BPFFS), &config.name, &node.name)?;
            for name in SMALL.map(|(name, _)| name).into_iter().chain(OTHERS) {
                let map = status.maps.iter().find(|map| map.name == name).context(name)?;
                let entries =
                    if name == "STREAMS" { streams(&pins(config, node).join(name))? } else { map.entries };
                levels.push((node.name.clone(), name, entries, map.max_entries.into()));
            }
        }
        Ok(Self(levels))
    }

    pub(super) fn render(&self) -> String {
        let mut table = Table::new(&["NODE", "MAP", "ENTRIES", "SIZE", "FULL"]);
        for (node, map, entries, size) in &self.0 {
            let percent = format!("{} %", entries * 100 / size);
            table.row([node.clone(), (*map).to_owned(), entries.to_string(), size.to_string(), percent]);
        }
        table.render()
    }

    /// Shares apply from three quarters on. A part of the rest is reserved for other owners, or for updates.
    pub(super) fn ensure_full(&self) -> Result<()> {
        let low = self.0.iter().filter(|(_, _, entries, size)| *entries < size / 4 * 3);
        let low = Vec::from_iter(low.map(|(node, map, ..)| format!("{map} of {node}")));
        ensure!(low.is_empty(), "the neighbour does not keep these maps at their limits: {}", low.join(", "));
        Ok(())
    }
}

/// The elements of the array `STREAMS` that belong to a socket.
fn streams(pin: &Path) -> Result<u64> {
    let array = Array::<_, [u64; 2]>::try_from(Map::Array(MapData::from_pin(pin)?))?;
    array.iter().map(|element| Ok(u64::from(element?[0] != 0))).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_in_which_no_shares_apply_are_named() {
        let levels =
            |entries| Levels(vec![("a".into(), "FLOWS", 96, 100), ("b".into(), "EDGES", entries, 100)]);
        assert!(levels(75).ensure_full().is_ok());
        assert!(levels(74).ensure_full().unwrap_err().to_string().ends_with("limits: EDGES of b"));
    }
}
