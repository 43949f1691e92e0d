//! Loads the eBPF object. Adoption of pins: programs and maps that are pinned already are taken over.

use std::fs::{self, File};
use std::io::{Read as _, Seek as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use aya::EbpfLoader;
use aya::programs::ProgramType;
use aya::sys::{BpfHelper, is_helper_supported};
use skep_abi::config::{features, flags, stage};
use skep_abi::{Addr, Meta};

use crate::attach::{self, Attached};
use crate::config::{Config, Tunnel, Uplinks};
use crate::error::{Error, Result};
use crate::handover::OlderLayouts;
use crate::maps::Maps;
use crate::pins::{AttachPoint, Direction, HOOKS, Hook, MAPS, Pins, file, open_pin, replace_pin, unpin};
use crate::report::OpenReport;
use crate::shares::Accounts;
use crate::{
    edges, egress, kernel_config, map_scale, net, pod_hooks, programs, replaced_maps, segments, uplinks,
};

/// The eBPF object. Its file stays open, so that the same programs can be loaded again after a package has replaced the file.
#[derive(Debug)]
pub(crate) struct Object {
    path: PathBuf,
    file: File,
}

impl Object {
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let file = File::open(path).map_err(|source| Error::Object { path: path.to_owned(), source })?;
        Ok(Self { path: path.to_owned(), file })
    }

    fn read(&mut self) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let read = self.file.rewind().and_then(|()| self.file.read_to_end(&mut bytes));
        read.map_err(|source| Error::Object { path: self.path.clone(), source })?;
        Ok(bytes)
    }
}

/// Loads or adopts programs, maps and links of the node, and returns its maps.
pub(crate) fn open(pins: &Pins, config: &Config, object: &mut Object) -> Result<(Maps, OpenReport)> {
    let object = object.read()?;
    let digest = digest(&object);
    let mut handover = OlderLayouts::find(pins)?.map(|older| older.begin(pins, &object)).transpose()?;
    let are_small = map_scale::are_small(pins, config)?;
    let sizes = if are_small { map_scale::initial_sizes(config) } else { map_scale::full_sizes(config) };
    map_scale::resize(pins, sizes)?;
    let mut report = OpenReport::default();
    for name in MAPS {
        if open_pin(&pins.map(name))?.is_some() {
            report.maps_adopted += 1;
        }
    }
    report.maps_created = MAPS.len() - report.maps_adopted;

    // Only another copy of a program can be attached before those of others while the present one continues.
    let current = is_current(pins, &report, &digest)? && attach::are_first(pins)?;
    if current {
        report.programs_adopted = HOOKS.len();
    } else {
        load(pins, &object, sizes)?;
        report.programs_loaded = HOOKS.len();
    }
    let mut maps = Maps::open(pins)?;
    edges::prepare(pins)?;
    Accounts::open(pins)?.prepare()?;
    replaced_maps::convert(pins)?;
    if let Some(handover) = &mut handover {
        handover.fill(pins)?;
    }
    // The VXLAN interface is created later, or exists from an earlier run.
    let found = maps.config()?;
    let mut desired = skep_abi::Config {
        tunnel_addr: found.tunnel_addr,
        tunnel_addr6: found.tunnel_addr6,
        features: found.features & features::ALL,
        ..kernel_config::of(config)
    };
    let kept = kernel_config::FORWARDING | flags::POLICIES | flags::TUNNEL_FOR_NODES | flags::TUNNEL_PORT;
    desired.flags |= found.flags & (kept | flags::POOL_ADDRESSES | flags::ADDED_POD_RANGES);
    desired.flags |= found.flags & flags::ENCRYPTED;
    if report.maps_created == 0 {
        // The maps that it refers to are complete, unless one of them is new.
        desired.flags |= found.flags & flags::ONLY_PODS;
    }
    if found != desired {
        maps.set_config(desired)?;
    }
    maps.set_tunnel(net::tunnel(net::tunnel_ifindex(&desired)))?;
    maps.sync_node_addrs(&net::node_addresses(&config.node_port_networks)?)?;
    if let Some(handover) = &handover {
        handover.move_links(pins, &mut maps)?;
    }
    update_links(pins, config, &mut maps, &config.uplinks, &mut report)?;
    if let Some(handover) = &mut handover {
        handover.copy_last_entries(pins)?;
    }
    if !current {
        replaced_maps::convert(pins)?;
        remove_unknown_pins(pins)?;
        mark_complete(&mut maps, digest)?;
    }
    if let Some(handover) = handover {
        report.older_layout = Some(handover.layout());
        report.entries_copied = handover.written();
        handover.finish()?;
    }
    Ok((maps, report))
}

/// Gives the maps their full sizes, and returns them. Nothing may be written to them until a call has succeeded: the attached programs
/// may read the small maps or their copies.
pub(crate) fn grow(pins: &Pins, config: &Config, object: &mut Object, uplinks: &Uplinks) -> Result<Maps> {
    let (object, sizes) = (object.read()?, map_scale::full_sizes(config));
    map_scale::resize(pins, sizes)?;
    load(pins, &object, sizes)?;
    let mut maps = Maps::open(pins)?;
    update_links(pins, config, &mut maps, uplinks, &mut OpenReport::default())?;
    mark_complete(&mut maps, digest(&object))?;
    Ok(maps)
}

/// Attaches the pinned programs everywhere, in place of earlier ones.
fn update_links(
    pins: &Pins,
    config: &Config,
    maps: &mut Maps,
    uplinks: &Uplinks,
    report: &mut OpenReport,
) -> Result<()> {
    node_links(pins, config, maps.tunnel()?.ifindex, report)?;
    uplinks::sync(pins, config, maps, uplinks, report)?;
    pod_links(pins, config, maps)
}

/// Records that all links have the programs of the object with this digest.
fn mark_complete(maps: &mut Maps, object: [u8; 32]) -> Result<()> {
    let loaded_at = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs());
    maps.set_meta(Meta { layout: skep_abi::LAYOUT, complete: stage::COMPLETE, object, loaded_at })
}

/// Identifies an object in [`Meta::object`].
pub(crate) fn digest(object: &[u8]) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, object).as_ref());
    out
}

/// Whether all pinned programs come from this object.
fn is_current(pins: &Pins, report: &OpenReport, digest: &[u8; 32]) -> Result<bool> {
    if report.maps_created != 0 {
        return Ok(false);
    }
    for hook in HOOKS {
        if open_pin(&pins.program(hook.program))?.is_none() {
            return Ok(false);
        }
    }
    let meta = Maps::open(pins)?.meta()?;
    Ok(meta.complete == stage::COMPLETE && meta.layout == skep_abi::LAYOUT && meta.object == *digest)
}

/// Loads the object with the pinned maps, creates and pins missing ones, and replaces the pins of programs. Links keep
/// their current programs.
fn load(pins: &Pins, object: &[u8], sizes: map_scale::MapSizes) -> Result<()> {
    let (has_set_retval, has_netns_cookie) = (probe_set_retval(), probe_netns_cookie());
    let mut ebpf = {
        let mut loader = EbpfLoader::new();
        loader.btf(None).override_global("HAS_SET_RETVAL", &has_set_retval, true);
        loader.override_global("HAS_NETNS_COOKIE", &has_netns_cookie, true);
        for name in MAPS {
            loader.map_pin_path(name, pins.map(name));
        }
        for (name, size) in programs::lru_sizes()?.into_iter().chain(sizes) {
            loader.map_max_entries(name, size);
        }
        loader.load(object)?
    };
    // If the agent is killed before this is complete, the next one loads the object again.
    map_scale::outdate_programs(pins)?;
    // All programs are verified before the first pin is replaced.
    let mut loaded = Vec::new();
    for (hook, program) in programs::load_all(&mut ebpf, &HOOKS.iter().collect::<Vec<_>>()) {
        match program {
            Ok(fd) => loaded.push((hook, fd)),
            // The next agent tries again.
            Err(error) if hook.is_optional() => {
                tracing::warn!(%error, "the kernel refuses an optional program; continuing without it");
                unpin(&pins.program(hook.program))?;
            }
            Err(error) => return Err(error),
        }
    }
    loaded.into_iter().try_for_each(|(hook, fd)| replace_pin(&fd, &pins.program(hook.program)))
}

/// Removes the pins of programs and maps that this object does not have. The kernel frees them when no link needs them any more.
fn remove_unknown_pins(pins: &Pins) -> Result<()> {
    let programs: Vec<&str> = HOOKS.iter().map(|hook| hook.program).collect();
    let maps: Vec<&str> = MAPS.iter().copied().chain(segments::OWN_MAPS.map(|(name, _)| name)).collect();
    for (dir, known) in [(pins.program(""), programs), (pins.map(""), maps)] {
        for entry in fs::read_dir(&dir).map_err(file("cannot list", &dir))? {
            let entry = entry.map_err(file("cannot list", &dir))?;
            if !known.iter().any(|name| entry.file_name() == *name) {
                unpin(&entry.path())?;
            }
        }
    }
    Ok(())
}

/// Whether address hooks can set the error of a call (Linux 6.1); false if that is unknown.
pub(crate) fn probe_set_retval() -> u32 {
    let probed = is_helper_supported(ProgramType::CgroupSockAddr, BpfHelper::BPF_FUNC_set_retval);
    u32::from(matches!(probed, Ok(true)))
}

/// Whether socket operation programs can tell network namespaces apart (Linux 5.15); false if that is unknown.
pub(crate) fn probe_netns_cookie() -> u32 {
    let probed = is_helper_supported(ProgramType::SockOps, BpfHelper::BPF_FUNC_get_netns_cookie);
    u32::from(matches!(probed, Ok(true)))
}

/// Attaches a program to an interface, or detaches it if the index is 0.
pub(crate) fn attach_or_detach(
    pins: &Pins,
    config: &Config,
    hook: &Hook,
    ifindex: u32,
    direction: Direction,
) -> Result<Option<Attached>> {
    let link = pins.node_link(hook);
    if ifindex == 0 {
        return attach::remove_link(&link).map(|_| None);
    }
    attach::interface(pins, hook, &link, ifindex, direction, config.tc).map(Some)
}

/// Attaches the programs of the cgroup and of the tunnels that exist.
fn node_links(pins: &Pins, config: &Config, tunnel: u32, report: &mut OpenReport) -> Result<()> {
    for hook in HOOKS {
        let attached = match hook.point {
            // The kernel has refused this optional program.
            AttachPoint::Cgroup(_) if hook.is_optional() && !pins.program(hook.program).exists() => None,
            AttachPoint::Cgroup(_) => {
                Some(attach::cgroup(pins, hook, &pins.node_link(hook), &config.cgroup_root)?)
            }
            AttachPoint::Tunnel(direction) => attach_or_detach(pins, config, hook, tunnel, direction)?,
            AttachPoint::EgressLink => {
                let ifindex = egress::link(pins)?.ifindex;
                let present = net::interface_name(ifindex).map_or(0, |_| ifindex);
                attach_or_detach(pins, config, hook, present, Direction::Ingress)?
            }
            AttachPoint::Uplink(_) | AttachPoint::Xdp | AttachPoint::Pod(_) | AttachPoint::PodCgroup(_) => {
                None
            }
        };
        attached.into_iter().for_each(|attached| report.count(attached));
    }
    Ok(())
}

/// Updates the links of existing pods to the new programs. Pods whose interface is gone are detached later by the
/// agent.
fn pod_links(pins: &Pins, config: &Config, maps: &Maps) -> Result<()> {
    for (ifindex, _) in maps.pods()? {
        if net::interface_name(ifindex).is_none() {
            continue;
        }
        if let Err(error) = pod_hooks::attach(pins, config, ifindex, false) {
            // The interface may have been removed in the meantime.
            if net::interface_name(ifindex).is_some() {
                return Err(error);
            }
        }
    }
    Ok(())
}

/// See [`crate::Dataplane::sync_tunnel`].
pub(crate) fn sync_tunnel(pins: &Pins, config: &Config, maps: &mut Maps, tunnel: &Tunnel) -> Result<()> {
    let found = maps.config()?;
    let mut desired = skep_abi::Config { tunnel_addr: 0, tunnel_addr6: Addr::default(), ..found };
    for address in &tunnel.addresses {
        match address {
            IpAddr::V4(ip) => desired.tunnel_addr = u32::from_ne_bytes(ip.octets()),
            IpAddr::V6(ip) => desired.tunnel_addr6 = (*ip).into(),
        }
    }
    if found != desired {
        maps.set_config(desired)?;
    }
    maps.set_tunnel(net::tunnel(tunnel.ifindex))?;
    for hook in HOOKS {
        if let AttachPoint::Tunnel(direction) = hook.point {
            attach_or_detach(pins, config, hook, tunnel.ifindex, direction)?;
        }
    }
    Ok(())
}

/// Removes the clsact filters of a node's interfaces; links are removed with their pins.
pub(crate) fn remove_filters(pins: &Pins) {
    let Ok(maps) = Maps::open(pins) else { return };
    for (ifindex, _) in maps.pods().unwrap_or_default() {
        for hook in HOOKS {
            if let AttachPoint::Pod(direction) = hook.point {
                attach::remove_filter(ifindex, hook, direction);
            }
        }
    }
    uplinks::remove_filters(&maps);
    let Ok(tunnel) = maps.tunnel() else { return };
    for hook in HOOKS {
        if let AttachPoint::Tunnel(direction) = hook.point {
            attach::remove_filter(tunnel.ifindex, hook, direction);
        }
    }
}
