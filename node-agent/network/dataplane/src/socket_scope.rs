//! The socket scope. The hooks translate addresses of Services for sockets in the node's network namespace and for sockets of its pods.
//! Other sockets on the machine, such as those of another cluster in containers, are left alone.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use skep_abi::PodRecord;
use skep_abi::config::flags;

use crate::error::{Error, Result};
use crate::maps::{Maps, ScopeMaps};
use crate::pins::{Pins, file};
use crate::{namespaces, pods};

/// The sockets outside the node's own network namespace for which addresses of Services are translated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum SocketScope {
    /// All sockets in the node's cgroup.
    #[default]
    All,
    /// Sockets in the network namespaces of attached pods ([`crate::Dataplane::add_namespace`]).
    AttachedPods,
    /// Also sockets of processes in this cgroup or below it: the pods of a kubelet, whose network another CNI plugin may have made.
    Cgroup(PathBuf),
}

/// See [`crate::Dataplane::add_namespace`].
pub(crate) fn add_namespace(pins: &Pins, maps: &mut Maps, ifindex: u32, netns: &Path) -> Result<()> {
    if maps.config()?.netns_cookie == 0 {
        // The kernel has no cookies, so the hooks translate for all sockets.
        return Ok(());
    }
    let record = maps.pod(ifindex)?.ok_or_else(|| Error::Interface {
        name: ifindex.to_string(),
        reason: "no pod is attached to this interface".to_owned(),
    })?;
    let netns_cookie = namespaces::cookie(netns)?;
    ScopeMaps::open(pins)?.add_namespace(netns_cookie, ifindex)?;
    if record.netns_cookie != netns_cookie {
        pods::remove_namespace(pins, maps, ifindex, record.netns_cookie)?;
        maps.set_pod(ifindex, PodRecord { netns_cookie, ..record })?;
    }
    Ok(())
}

/// See [`crate::Dataplane::translate_by_packet`].
pub(crate) fn translate_by_packet(
    pins: &Pins,
    maps: &Maps,
    pod: (&str, &str),
    by_packet: bool,
) -> Result<()> {
    if maps.config()?.netns_cookie == 0 {
        let why = "the kernel cannot tell the sockets of pods apart, which needs Linux 5.14";
        return if by_packet { Err(Error::Invalid(why.to_owned())) } else { Ok(()) };
    }
    let records = pods::records_of(maps, pod.0, pod.1)?;
    let mut scope_maps = ScopeMaps::open(pins)?;
    for (_, record) in records.iter().filter(|(_, record)| record.netns_cookie != 0) {
        if scope_maps.is_packet_client(record.netns_cookie)? != by_packet {
            scope_maps.set_packet_client(record.netns_cookie, by_packet)?;
        }
    }
    Ok(())
}

/// See [`crate::Dataplane::set_socket_scope`].
pub(crate) fn set(pins: &Pins, maps: &mut Maps, scope: &SocketScope) -> Result<bool> {
    let found = maps.config()?;
    let mut scope_maps = ScopeMaps::open(pins)?;
    let cgroup = match scope {
        SocketScope::Cgroup(path) => {
            fs::metadata(path).map_err(file("cannot read the cgroup of pods", path))?.ino()
        }
        SocketScope::All | SocketScope::AttachedPods => 0,
    };
    // Without cookies, the hooks cannot tell which sockets are the node's own.
    let limited = *scope != SocketScope::All && found.netns_cookie != 0;
    if limited {
        pods::forget_gone(pins, maps)?;
        let used: BTreeSet<u64> = maps.pods()?.iter().map(|(_, record)| record.netns_cookie).collect();
        for cookie in scope_maps.namespaces()?.into_iter().filter(|cookie| !used.contains(cookie)) {
            scope_maps.remove_namespace(cookie)?;
        }
    }
    let others = found.flags & !flags::ONLY_PODS;
    let flags = others | if limited { flags::ONLY_PODS } else { 0 };
    let desired = skep_abi::Config { flags, ..found };
    if desired == found && scope_maps.cgroup()? == cgroup {
        return Ok(false);
    }
    // The flag is cleared first and set last, so that the sockets of pods are never left out.
    if !limited {
        maps.set_config(desired)?;
    }
    scope_maps.set_cgroup(cgroup)?;
    if limited {
        maps.set_config(desired)?;
    }
    Ok(true)
}
