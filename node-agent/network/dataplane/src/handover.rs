//! Takes over from an agent with an older layout. It can be killed at any point.
//!
//! 1. Maps that are the same in both layouts are pinned in the new directory, too; all others are created. If anything
//!    fails up to here, the older layout stays in use, and the next agent starts over.
//! 2. The programs are loaded, and the entries of changed maps are copied, repeatedly until few are new.
//! 3. `META` gets [`stage::MOVING`]: from here on there is no way back. The pins of links are moved, and the program of
//!    each link is replaced, each atomically.
//! 4. Entries that old programs wrote to old maps in the meantime are copied, `META` gets [`stage::COMPLETE`], and the
//!    older pins are removed.
//!
//! Between 2 and 4, old and new programs use different maps where the layouts differ: a connection that is opened in
//! those milliseconds may fail. Older connections are in both.

use std::fs;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use aya_obj::Object;
use skep_abi::config::stage;
use skep_abi::{LAYOUT, Meta};

use crate::attach;
use crate::copy::{InUse, MapCopy};
use crate::error::{Error, Result};
use crate::layouts::{Convert, OLDEST, Origin, origin};
use crate::maps::Maps;
use crate::pins::{AttachPoint, HOOKS, Hook, MAPS, Pins, file, open_pin, syscall, unpin};
use crate::programs::lru_sizes;
use crate::sys::{self, MapDef};

/// A pass that writes fewer entries than this is the last one before links are moved.
const FEW: usize = 32;
/// Maximum number of passes.
const PASSES: usize = 8;

/// The pins of older layouts.
#[derive(Debug)]
pub(crate) struct OlderLayouts {
    /// The layout to take over.
    layout: u32,
    /// Its pins.
    pins: Pins,
    /// The pins of all older layouts, including this one.
    all: Vec<Pins>,
}

/// A takeover in progress.
pub(crate) struct Handover {
    older: OlderLayouts,
    /// The stage of this layout's pins at the beginning.
    stage: u32,
    /// Maps that changed: the old map, and the conversions of its entries.
    changed: Vec<(&'static str, OwnedFd, Vec<Convert>)>,
    /// Copies from each changed map to its replacement.
    copies: Vec<MapCopy>,
    written: usize,
}

/// The stage in `META`, whose format is the same in all layouts.
fn stage_of(pins: &Pins) -> Result<u32> {
    let Some(meta) = open_pin(&pins.map("META"))? else { return Ok(stage::FILLING) };
    let width = size_of::<skep_abi::Meta>();
    let value = sys::lookup(meta.as_fd(), &[0; 4], width).map_err(syscall("BPF_MAP_LOOKUP_ELEM", "META"))?;
    let word = value.as_deref().and_then(|v| v.get(4..8)).and_then(|v| v.try_into().ok());
    Ok(word.map_or(stage::FILLING, u32::from_ne_bytes))
}

fn has_links(pins: &Pins) -> bool {
    fs::read_dir(pins.links()).is_ok_and(|mut entries| entries.next().is_some())
}

impl OlderLayouts {
    /// Finds older layouts. Removes the pins of a newer one that was never used.
    ///
    /// # Errors
    /// When a layout is in use that this version does not know.
    pub(crate) fn find(pins: &Pins) -> Result<Option<Self>> {
        let mut found: Option<(u32, u32, Pins)> = None;
        let mut all = Vec::new();
        for (layout, other) in pins.others()? {
            let stage = stage_of(&other)?;
            if layout > LAYOUT && stage == stage::FILLING && !has_links(&other) {
                tracing::warn!(layout, "removing the pins of a newer layout that was never used");
                remove(&other)?;
                continue;
            }
            if !(OLDEST..LAYOUT).contains(&layout) {
                return Err(Error::Layout { path: other.root().to_owned(), found: layout, known: LAYOUT });
            }
            // The newest one that is in use, or was being taken into use.
            let rank = (u32::from(stage != stage::FILLING), layout);
            if found.as_ref().is_none_or(|(in_use, known, _)| rank > (*in_use, *known)) {
                found = Some((rank.0, layout, other.clone()));
            }
            all.push(other);
        }
        Ok(found.map(|(_, layout, pins)| Self { layout, pins, all }))
    }

    /// Prepares this layout's directory for loading `object`: with the unchanged maps, and without the pins of an
    /// interrupted attempt that had not moved links.
    pub(crate) fn begin(self, pins: &Pins, object: &[u8]) -> Result<Handover> {
        let stage = stage_of(pins)?;
        if stage == stage::FILLING {
            for dir in [pins.map(""), pins.program("")] {
                for entry in fs::read_dir(&dir).map_err(file("cannot list", &dir))? {
                    unpin(&entry.map_err(file("cannot list", &dir))?.path())?;
                }
            }
        }
        tracing::info!(from = self.layout, to = LAYOUT, stage, "taking over from an older layout");
        let mut handover =
            Handover { older: self, stage, changed: Vec::new(), copies: Vec::new(), written: 0 };
        if stage != stage::COMPLETE {
            handover.share(pins, &map_defs(object)?)?;
        }
        Ok(handover)
    }
}

/// The definitions of an object's maps on this machine.
fn map_defs(object: &[u8]) -> Result<Vec<(String, MapDef)>> {
    let object = Object::parse(object).map_err(|e| Error::Load(e.into()))?;
    let sizes = lru_sizes()?;
    let size_of = |name: &str| sizes.iter().find(|(known, _)| *known == name).map(|(_, size)| *size);
    let def = |name: &str, map: &aya_obj::Map| MapDef {
        kind: map.map_type(),
        key_size: map.key_size(),
        value_size: map.value_size(),
        max_entries: size_of(name).unwrap_or(map.max_entries()),
        flags: map.map_flags(),
    };
    Ok(object.maps.iter().map(|(name, map)| (name.clone(), def(name, map))).collect())
}

impl Handover {
    /// The older layout.
    pub(crate) const fn layout(&self) -> u32 {
        self.older.layout
    }

    /// Number of entries written to maps of this layout.
    pub(crate) const fn written(&self) -> usize {
        self.written
    }

    /// Pins the unchanged maps, and opens the others for copying.
    fn share(&mut self, pins: &Pins, defs: &[(String, MapDef)]) -> Result<()> {
        for name in MAPS {
            let Some((_, desired)) = defs.iter().find(|(known, _)| known == name) else { continue };
            let Some(map) = open_pin(&self.older.pins.map(name))? else { continue };
            let def = sys::map_def(map.as_fd()).map_err(syscall("BPF_OBJ_GET_INFO_BY_FD", *name))?;
            match origin(name, self.older.layout, Some(def), *desired) {
                Origin::Copied(steps) => self.changed.push((name, map, steps)),
                Origin::Shared if self.stage == stage::FILLING => {
                    let at = pins.map(name);
                    sys::obj_pin(map.as_fd(), &at)
                        .map_err(syscall("BPF_OBJ_PIN", at.display().to_string()))?;
                }
                Origin::Shared | Origin::Empty => {}
            }
        }
        Ok(())
    }

    /// Copies entries to the new maps, which exist now, until few are new.
    pub(crate) fn fill(&mut self, pins: &Pins) -> Result<()> {
        for (name, from, steps) in self.changed.drain(..) {
            let Some(to) = open_pin(&pins.map(name))? else { continue };
            self.copies.push(MapCopy::new(name, from, to, steps)?);
        }
        // After an interrupted takeover, both kinds of programs are attached.
        if self.stage == stage::FILLING {
            for _ in 0..PASSES {
                if self.pass(InUse::Old)? < FEW {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Marks the point of no return, and moves the pins of links.
    pub(crate) fn move_links(&self, pins: &Pins, maps: &mut Maps) -> Result<()> {
        if self.stage == stage::COMPLETE {
            return Ok(());
        }
        let meta = maps.meta()?;
        maps.set_meta(Meta { complete: stage::MOVING, ..meta })?;
        for other in &self.older.all {
            let Ok(entries) = fs::read_dir(other.links()) else { continue };
            for entry in entries {
                let entry = entry.map_err(file("cannot list", &other.links()))?;
                let to = pins.links().join(entry.file_name());
                if !to.exists() {
                    fs::rename(entry.path(), &to).map_err(file("cannot move to", &to))?;
                }
            }
        }
        Ok(())
    }

    /// After all links have their new programs: removes links without a program in this layout, and copies the last
    /// entries that old programs wrote.
    pub(crate) fn copy_last_entries(&mut self, pins: &Pins) -> Result<()> {
        if self.stage == stage::COMPLETE {
            return Ok(());
        }
        self.pass(InUse::New)?;
        remove_unknown_links(pins)?;
        if let Err(error) = sys::wait_for_programs() {
            tracing::warn!(%error, "cannot wait for old programs to end; their last map entries may be lost");
        }
        self.pass(InUse::New)?;
        Ok(())
    }

    /// Removes the older pins. All links in use have been moved.
    pub(crate) fn finish(self) -> Result<()> {
        for other in &self.older.all {
            remove(other)?;
        }
        Ok(())
    }

    fn pass(&mut self, in_use: InUse) -> Result<usize> {
        let mut written = 0;
        for map in &mut self.copies {
            let passed = map.pass(in_use)?;
            if passed.refused > 0 {
                let name = map.name();
                tracing::warn!(
                    name,
                    entries = passed.refused,
                    "some entries of the older layout did not fit into the new map"
                );
            }
            written += passed.written;
        }
        self.written += written;
        Ok(written)
    }
}

/// Removes the pins of a layout.
fn remove(pins: &Pins) -> Result<()> {
    let mut failures = Vec::new();
    attach::remove_tree(pins.root(), &mut failures);
    failures.into_iter().next().map_or(Ok(()), Err)
}

/// Whether the name of a link has the number of an interface or cgroup: that of a pod, or of an uplink.
fn is_numbered(link: &Path) -> bool {
    let name = link.file_name().unwrap_or_default().as_encoded_bytes();
    let number = name.split(|byte| *byte == b'_').nth(1).and_then(|part| part.first());
    number.is_some_and(u8::is_ascii_digit)
}

/// Removes links of hooks that only the older layout had.
fn remove_unknown_links(pins: &Pins) -> Result<()> {
    let is_of_node = |hook: &&Hook| !matches!(hook.point, AttachPoint::Pod(_) | AttachPoint::PodCgroup(_));
    let known: Vec<PathBuf> = HOOKS.iter().filter(is_of_node).map(|h| pins.node_link(h)).collect();
    let dir = pins.links();
    for entry in fs::read_dir(&dir).map_err(file("cannot list", &dir))? {
        let path = entry.map_err(file("cannot list", &dir))?.path();
        if !is_numbered(&path) && !known.contains(&path) {
            attach::remove_link(&path)?;
        }
    }
    Ok(())
}
