//! Attaches the programs to a pod's interface, and detaches them.

use crate::attach::{self, Attached};
use crate::config::Config;
use crate::error::Result;
use crate::net;
use crate::pins::{AttachPoint, Direction, HOOKS, Pins};

/// Attaches both programs to a pod's interface; without `create`, only updates existing links. Returns false if one of
/// them was not attached before.
pub(crate) fn attach(pins: &Pins, config: &Config, ifindex: u32, create: bool) -> Result<bool> {
    let mut all_adopted = true;
    for hook in HOOKS {
        let AttachPoint::Pod(direction) = hook.point else { continue };
        let link = pins.pod_link(ifindex, direction);
        if !create && attach::has_tcx(config.tc) && !attach::is_on(&link, ifindex)? {
            continue;
        }
        let attached = attach::interface(pins, hook, &link, ifindex, direction, config.tc)?;
        all_adopted &= attached == Attached::Adopted;
    }
    Ok(all_adopted)
}

/// Detaches both programs from a pod's interface; false if none was attached.
pub(crate) fn detach(pins: &Pins, ifindex: u32) -> Result<bool> {
    let mut any = false;
    for hook in HOOKS {
        let AttachPoint::Pod(direction) = hook.point else { continue };
        let had_link = attach::remove_link(&pins.pod_link(ifindex, direction))?;
        any |= had_link || attach::remove_filter(ifindex, hook, direction);
    }
    Ok(any)
}

/// Whether both programs are attached to a pod's interface. With clsact filters (not `by_links`), only checks that the
/// interface exists.
pub(crate) fn are_attached(pins: &Pins, ifindex: u32, by_links: bool) -> Result<bool> {
    if !by_links {
        return Ok(net::interface_name(ifindex).is_some());
    }
    Ok(attach::is_on(&pins.pod_link(ifindex, Direction::Ingress), ifindex)?
        && attach::is_on(&pins.pod_link(ifindex, Direction::Egress), ifindex)?)
}
