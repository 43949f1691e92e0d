//! Reads the status of a node from its pins.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::Path;
use std::time::Instant;

use aya::maps::MapInfo;
use aya::programs::ProgramInfo;

use skep_abi::config::flags;

use crate::attach::fdinfo;
use crate::error::{Error, Result};
use crate::map_counts::MapCounts;
use crate::maps::Maps;
use crate::pins::{AttachPoint, CALL_HOOKS, HOOKS, Hook, MAPS, Pins, file, open_pin, syscall};
use crate::raw_map::RawMap;
use crate::report::{MapStatus, ProgramStatus, Status};
use crate::{egress, net, pods, sys};

/// Reads the complete status, and counts the entries of all maps. A node without pins has an empty one.
pub(crate) fn read(pins: &Pins, node: &str) -> Result<Status> {
    read_with(pins, node, |_, map| map.count())
}

/// As [`read`], but counts only those maps whose last count is too old.
pub(crate) fn read_recent(pins: &Pins, node: &str, counts: &mut MapCounts) -> Result<Status> {
    read_with(pins, node, |id, map| {
        let began = Instant::now();
        if let Some(entries) = counts.recent(id, began) {
            return Ok(entries);
        }
        let entries = map.count()?;
        counts.add(id, entries, began, Instant::now());
        Ok(entries)
    })
}

/// Reads the status; `count` returns the number of entries of a map with this ID.
fn read_with(pins: &Pins, node: &str, mut count: impl FnMut(u32, &RawMap) -> Result<u64>) -> Result<Status> {
    let mut status = Status { node: node.to_owned(), layout: skep_abi::LAYOUT, ..Status::default() };
    if !pins.root().exists() {
        return Ok(status);
    }
    let mut points = attach_points(pins)?;
    for hook in HOOKS.iter().chain(CALL_HOOKS) {
        if let Some(mut program) = program(pins, hook)? {
            program.attach_points = points.remove(&program.id).unwrap_or_default();
            status.programs.push(program);
        }
    }
    for name in MAPS {
        if let Some(map) = map(pins, name, &mut count)? {
            status.maps.push(map);
        }
    }
    if status.maps.len() == MAPS.len() {
        let maps = Maps::open(pins)?;
        status.pods = pods::list(pins, &maps)?;
        filter_points(pins, &maps, &mut status)?;
    }
    Ok(status)
}

/// Descriptions of the attach points, by program ID.
fn attach_points(pins: &Pins) -> Result<BTreeMap<u32, Vec<String>>> {
    let mut points: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    let dir = pins.links();
    let Ok(entries) = fs::read_dir(&dir) else { return Ok(points) };
    for entry in entries.flatten() {
        let Some(link) = open_pin(&entry.path())? else { continue };
        let info = sys::link_info(link.as_fd())
            .map_err(syscall("BPF_OBJ_GET_INFO_BY_FD", entry.path().display().to_string()))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let point = match name.split_once('_') {
            Some(("cgroup", hook)) => format!("cgroup {hook}"),
            Some(("http", link)) => format!("pod cgroup {}", link.rsplit('_').next().unwrap_or_default()),
            Some(("uplink", "xdp")) => {
                format!("{} xdp (native)", net::interface_name(info.ifindex()).unwrap_or_default())
            }
            _ => {
                let direction = name.rsplit('_').next().unwrap_or_default();
                match net::interface_name(info.ifindex()) {
                    Some(interface) => format!("{interface} {direction} (tcx)"),
                    None => format!("interface {} {direction} (tcx)", info.ifindex()),
                }
            }
        };
        points.entry(info.prog_id).or_default().push(point);
    }
    points.values_mut().for_each(|list| list.sort());
    Ok(points)
}

/// Clsact filters have no links: derives their attach points from the records of interfaces.
fn filter_points(pins: &Pins, maps: &Maps, status: &mut Status) -> Result<()> {
    let config = maps.config()?;
    if config.flags & flags::CLSACT == 0 {
        return Ok(());
    }
    let pods: Vec<u32> = status.pods.iter().filter(|p| p.attached).map(|p| p.pod.ifindex).collect();
    for program in &mut status.programs {
        let Some(hook) = HOOKS.iter().find(|h| h.program == program.name) else { continue };
        let interfaces = match hook.point {
            AttachPoint::Cgroup(_) | AttachPoint::PodCgroup(_) | AttachPoint::Xdp => continue,
            AttachPoint::Uplink(_) => maps.uplinks()?.into_iter().map(|(ifindex, _)| ifindex).collect(),
            AttachPoint::Tunnel(_) => vec![maps.tunnel()?.ifindex],
            AttachPoint::EgressLink => vec![egress::link(pins)?.ifindex],
            AttachPoint::Pod(_) => pods.clone(),
        };
        let names = interfaces.into_iter().filter_map(net::interface_name);
        program.attach_points = names.map(|name| format!("{name} {} (clsact)", hook.label)).collect();
    }
    Ok(())
}

fn program(pins: &Pins, hook: &Hook) -> Result<Option<ProgramStatus>> {
    let path = pins.program(hook.program);
    if open_pin(&path)?.is_none() {
        return Ok(None);
    }
    let info = ProgramInfo::from_pin(&path)
        .map_err(|e| Error::Program { name: hook.program.to_owned(), reason: e.to_string() })?;
    Ok(Some(program_status(hook.program, &info)))
}

/// The kernel's information about a loaded program.
pub(crate) fn program_status(name: &str, info: &ProgramInfo) -> ProgramStatus {
    ProgramStatus {
        name: name.to_owned(),
        id: info.id(),
        tag: info.tag(),
        verified_instructions: info.verified_instruction_count(),
        jited_bytes: info.size_jitted(),
        translated_bytes: info.size_translated().unwrap_or(0),
        attach_points: Vec::new(),
    }
}

fn map(
    pins: &Pins,
    name: &'static str,
    count: &mut impl FnMut(u32, &RawMap) -> Result<u64>,
) -> Result<Option<MapStatus>> {
    let path = pins.map(name);
    let Some(fd) = open_pin(&path)? else { return Ok(None) };
    let info = MapInfo::from_pin(&path).map_err(|source| Error::Map { name, source })?;
    let bytes = charged(fd.as_raw_fd())?;
    let (id, map) = (info.id(), RawMap::new(name, fd)?);
    let (name, max_entries) = (name.to_owned(), map.def().max_entries);
    Ok(Some(MapStatus { name, id, entries: count(id, &map)?, max_entries, bytes }))
}

/// Kernel memory of all maps of a node, in bytes.
pub(crate) fn map_bytes(pins: &Pins) -> Result<u64> {
    let mut sum = 0;
    for name in MAPS {
        if let Some(fd) = open_pin(&pins.map(name))? {
            sum += charged(fd.as_raw_fd())?;
        }
    }
    Ok(sum)
}

/// Kernel memory of a map, from `/proc`.
fn charged(fd: i32) -> Result<u64> {
    let path = format!("/proc/self/fdinfo/{fd}");
    let text = fs::read_to_string(&path).map_err(file("cannot read", Path::new(&path)))?;
    Ok(fdinfo(&text, "memlock").unwrap_or(0))
}
