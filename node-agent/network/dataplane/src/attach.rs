//! Attaches pinned programs by pinned links, and adopts existing links.
//!
//! Interfaces have TCX links from Linux 6.6 on, which are pinned like those of a cgroup. Older kernels use a filter in
//! the `clsact` qdisc: it has no pin, lives as long as the interface, and its program is replaced in place.
//!
//! TCX programs run in order, and each of them can accept a packet without asking the next ones. So Skep's are attached
//! before those of others, which still see all packets that Skep neither drops nor redirects.

use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use aya::programs::tc::{NlOptions, SchedClassifierLink, TcAttachOptions, TcHandle};
use aya::programs::{SchedClassifier, TcAttachType, tc};
use aya_obj::generated::{BPF_F_BEFORE, XDP_FLAGS_DRV_MODE, bpf_attach_type, bpf_link_type};

use crate::config::TcMode;
use crate::error::{Error, Result};
use crate::pins::{
    AttachPoint, Direction, Hook, Pins, file, open_pin, open_program, replace_pin, syscall, unpin,
};
use crate::{net, sys};

/// Priority and handle of Skep's filters in the clsact qdisc.
const FILTER: (u16, TcHandle) = (50, TcHandle::new(0, 1));

/// Whether a link existed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Attached {
    Adopted,
    Created,
}

/// Whether this kernel has TCX links: asks for those of the loopback interface. Its version does not tell, since distributions port
/// them back, and some report the version of their package.
pub(crate) fn has_tcx(mode: TcMode) -> bool {
    mode == TcMode::Probe && sys::first_tcx_link(1, Direction::Ingress.tcx() as u32).is_ok()
}

/// Attaches the program to a cgroup, or updates the existing link to it. `link` is the path of the pin.
pub(crate) fn cgroup(pins: &Pins, hook: &Hook, link: &Path, path: &Path) -> Result<Attached> {
    let (AttachPoint::Cgroup(attach_type) | AttachPoint::PodCgroup(attach_type)) = hook.point else {
        return Err(Error::Invalid(format!("{} is not a cgroup program", hook.program)));
    };
    let dir = std::fs::File::open(path).map_err(file("cannot open the cgroup", path))?;
    let id = dir.metadata().map_err(file("cannot read the cgroup", path))?.ino();
    let target = Target { at: dir.as_raw_fd() as u32, attach_type: attach_type as u32, flags: 0 };
    let is_here = |info: &sys::LinkInfo| {
        info.kind == bpf_link_type::BPF_LINK_TYPE_CGROUP as u32 && info.cgroup_id() == id
    };
    adopt_or_create(pins, hook, link, target, is_here)
}

/// Attaches the program to an interface, or updates what exists there. `link` is the path of the pin.
pub(crate) fn interface(
    pins: &Pins,
    hook: &Hook,
    link: &Path,
    ifindex: u32,
    direction: Direction,
    mode: TcMode,
) -> Result<Attached> {
    if !has_tcx(mode) {
        return clsact(pins, hook, ifindex, direction);
    }
    let is_here = |info: &sys::LinkInfo| {
        info.kind == bpf_link_type::BPF_LINK_TYPE_TCX as u32 && info.ifindex() == ifindex
    };
    // Without a reference program, the flag selects the first position.
    let target = Target { at: ifindex, attach_type: direction.tcx() as u32, flags: BPF_F_BEFORE };
    adopt_or_create(pins, hook, link, target, is_here)
}

/// Attaches the program to the driver of an interface (native XDP), or updates the existing link. Never in generic
/// mode, which is slower than tc.
///
/// Fails if the driver does not support XDP, or has another program.
pub(crate) fn driver(pins: &Pins, hook: &Hook, ifindex: u32) -> Result<Attached> {
    let is_here = |info: &sys::LinkInfo| {
        info.kind == bpf_link_type::BPF_LINK_TYPE_XDP as u32 && info.ifindex() == ifindex
    };
    let target =
        Target { at: ifindex, attach_type: bpf_attach_type::BPF_XDP as u32, flags: XDP_FLAGS_DRV_MODE };
    adopt_or_create(pins, hook, &pins.node_link(hook), target, is_here)
}

/// Target of a new link, as in `BPF_LINK_CREATE`.
struct Target {
    /// Descriptor of a cgroup, or index of an interface.
    at: u32,
    attach_type: u32,
    flags: u32,
}

/// Updates the pinned link if it belongs to the target (`is_here`), or replaces it by a new one.
fn adopt_or_create(
    pins: &Pins,
    hook: &Hook,
    at: &Path,
    target: Target,
    is_here: impl Fn(&sys::LinkInfo) -> bool,
) -> Result<Attached> {
    let program = open_program(pins, hook.program)?;
    if let Some(link) = open_pin(at)? {
        let info = sys::link_info(link.as_fd()).map_err(syscall("BPF_OBJ_GET_INFO_BY_FD", hook.label))?;
        if is_here(&info) {
            if info.prog_id != program_id(program.as_fd(), hook)?
                && (is_first(&info) || !move_to_front(hook, &program, &link, at, &target))
            {
                sys::link_update(link.as_fd(), program.as_fd())
                    .map_err(syscall("BPF_LINK_UPDATE", hook.program))?;
            }
            return Ok(Attached::Adopted);
        }
        // The interface is gone, or the link belongs to another cgroup.
        unpin(at)?;
        detach(&link);
    }
    let link = create_link(hook, &program, &target)?;
    sys::obj_pin(link.as_fd(), at).map_err(syscall("BPF_OBJ_PIN", at.display().to_string()))?;
    Ok(Attached::Created)
}

fn create_link(hook: &Hook, program: &OwnedFd, target: &Target) -> Result<OwnedFd> {
    sys::link_create(program.as_fd(), target.at, target.attach_type, target.flags)
        .map_err(syscall("BPF_LINK_CREATE", format!("{} at {}", hook.program, hook.label)))
}

/// Replaces a link by one in the first place, with another program: the kernel does not attach one twice. For a moment
/// both programs see each packet, so that none passes without one. Returns false if the old link is still in use.
fn move_to_front(hook: &Hook, program: &OwnedFd, old: &OwnedFd, at: &Path, target: &Target) -> bool {
    let moved = create_link(hook, program, target).and_then(|link| replace_pin(&link, at));
    match &moved {
        Ok(()) => detach(old),
        Err(error) => {
            tracing::warn!(%error, "cannot attach a program before those of others; it stays behind them");
        }
    }
    moved.is_ok()
}

/// Whether no program runs before that of a link; true if there is no order.
fn is_first(info: &sys::LinkInfo) -> bool {
    if info.kind != bpf_link_type::BPF_LINK_TYPE_TCX as u32 || info.ifindex() == 0 {
        return true;
    }
    match sys::first_tcx_link(info.ifindex(), info.attach_type()) {
        Ok(first) => first == info.id,
        Err(error) => {
            tracing::debug!(%error, ifindex = info.ifindex(), "cannot read the order of programs");
            true
        }
    }
}

/// Whether all pinned links are in the first place, so that no other program can keep packets from Skep's.
pub(crate) fn are_first(pins: &Pins) -> Result<bool> {
    let dir = pins.links();
    for entry in std::fs::read_dir(&dir).map_err(file("cannot list", &dir))? {
        let at = entry.map_err(file("cannot list", &dir))?.path();
        let Some(link) = open_pin(&at)? else { continue };
        let info = sys::link_info(link.as_fd())
            .map_err(syscall("BPF_OBJ_GET_INFO_BY_FD", at.display().to_string()))?;
        if !is_first(&info) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn program_id(program: BorrowedFd<'_>, hook: &Hook) -> Result<u32> {
    let path = format!("/proc/self/fdinfo/{}", program.as_raw_fd());
    let text = std::fs::read_to_string(&path).map_err(file("cannot read", Path::new(&path)))?;
    fdinfo(&text, "prog_id").ok_or_else(|| Error::Program {
        name: hook.program.to_owned(),
        reason: "the kernel does not show its ID".to_owned(),
    })
}

/// A number from a `/proc/*/fdinfo/*` file.
pub(crate) fn fdinfo<T: std::str::FromStr>(text: &str, name: &str) -> Option<T> {
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    line.trim().parse().ok()
}

/// Detaches a link. The kernel has done so already if its target is gone.
pub(crate) fn detach(link: &OwnedFd) {
    if let Err(error) = sys::link_detach(link.as_fd()) {
        tracing::debug!(%error, "the link was detached already, with its target");
    }
}

/// Removes a pinned link. True if there was one.
pub(crate) fn remove_link(at: &Path) -> Result<bool> {
    let Some(link) = open_pin(at)? else { return Ok(false) };
    unpin(at)?;
    detach(&link);
    Ok(true)
}

/// Index of the interface of a pinned link; 0 if that interface is gone, `None` without a pin.
pub(crate) fn ifindex(at: &Path) -> Result<Option<u32>> {
    let Some(link) = open_pin(at)? else { return Ok(None) };
    let info =
        sys::link_info(link.as_fd()).map_err(syscall("BPF_OBJ_GET_INFO_BY_FD", at.display().to_string()))?;
    Ok(Some(info.ifindex()))
}

/// Whether the pinned link is still attached to that interface.
pub(crate) fn is_on(at: &Path, on: u32) -> Result<bool> {
    Ok(ifindex(at)? == Some(on))
}

fn tc_type(direction: Direction) -> TcAttachType {
    match direction {
        Direction::Ingress => TcAttachType::Ingress,
        Direction::Egress => TcAttachType::Egress,
    }
}

fn name_of(ifindex: u32) -> Result<String> {
    net::interface_name(ifindex).ok_or_else(|| Error::Interface {
        name: ifindex.to_string(),
        reason: "no interface has this index in this network namespace".to_owned(),
    })
}

fn clsact(pins: &Pins, hook: &Hook, ifindex: u32, direction: Direction) -> Result<Attached> {
    let refused = |reason: String| Error::Program { name: hook.program.to_owned(), reason };
    let name = name_of(ifindex)?;
    // The qdisc may exist already; others share it.
    let _ = tc::qdisc_add_clsact(&name);
    let mut program =
        SchedClassifier::from_pin(pins.program(hook.program)).map_err(|e| refused(e.to_string()))?;
    let (priority, handle) = FILTER;
    let options = TcAttachOptions::Netlink(NlOptions { priority, handle, classid: None });
    let (id, attached) = match program.attach_with_options(&name, tc_type(direction), options) {
        Ok(id) => (id, Attached::Created),
        // The filter exists: replace its program.
        Err(_) => {
            let link = SchedClassifierLink::attached(&name, tc_type(direction), priority, handle, None)
                .map_err(|e| refused(e.to_string()))?;
            let id = program
                .attach_to_link(link)
                .map_err(|e| refused(format!("cannot attach to {name} {}: {e:?}", direction.name())))?;
            (id, Attached::Adopted)
        }
    };
    // The filter must outlive this process, so drop the guard that removes it.
    std::mem::forget(program.take_link(id).map_err(|e| refused(e.to_string()))?);
    Ok(attached)
}

/// Removes Skep's clsact filter from an interface. True if there was one.
pub(crate) fn remove_filter(ifindex: u32, hook: &Hook, direction: Direction) -> bool {
    match net::interface_name(ifindex) {
        Some(name) => tc::qdisc_detach_program(&name, tc_type(direction), hook.program).is_ok(),
        None => false,
    }
}

/// Removes a directory of pins, and detaches its links.
pub(crate) fn remove_tree(dir: &Path, failures: &mut Vec<Error>) {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(e) => return failures.push(file("cannot list", dir)(e)),
    };
    for entry in entries.flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|t| t.is_dir()) {
            remove_tree(&path, failures);
            continue;
        }
        let is_link = dir.file_name().is_some_and(|name| name == "links");
        let removed = if is_link { remove_link(&path) } else { unpin(&path) };
        if let Err(e) = removed {
            failures.push(e);
        }
    }
    if let Err(e) = std::fs::remove_dir(dir) {
        failures.push(file("cannot remove", dir)(e));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tcx_does_not_depend_on_the_version_that_the_kernel_reports() {
        let with_version_2_6 = std::thread::spawn(|| {
            // SAFETY: the call has no pointers, and changes only what `uname` reports to this thread.
            #[allow(unsafe_code)]
            let before = unsafe { libc::personality(libc::UNAME26 as _) };
            assert_ne!(before, -1);
            has_tcx(TcMode::Probe)
        });
        assert_eq!(with_version_2_6.join().unwrap(), has_tcx(TcMode::Probe));
    }

    #[test]
    fn fdinfo_numbers_are_parsed() {
        let text = "pos:\t0\nflags:\t02000002\nprog_type:\t18\nprog_id:\t77\nmemlock:\t4096\n";
        assert_eq!(fdinfo::<u32>(text, "prog_id"), Some(77));
        assert_eq!(fdinfo::<u64>(text, "memlock"), Some(4096));
        assert_eq!(fdinfo::<u32>(text, "prog"), None);
    }
}
