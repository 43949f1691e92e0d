//! Filters and eBPF programs of others at the ingress of an interface. They miss the packets that Skep's program redirects. Constants are
//! from `linux/rtnetlink.h` and `linux/pkt_cls.h`.

use nix::libc::{RTM_GETTFILTER, TCA_KIND, TCA_OPTIONS};
use nix::net::if_::if_nametoindex;
use skep_dataplane::ingress_programs;
use skep_netlink::protocols::NETLINK_ROUTE;
use skep_netlink::{bytes, dump, text, value};
use std::io;

/// Length of `struct tcmsg`.
const HEADER_LEN: usize = 20;
/// The offset of the handle in it.
const HANDLE: usize = 8;
/// The parent of ingress filters, in the qdiscs `clsact` and `ingress`.
const INGRESS: u32 = 0xffff_fff2;
/// The option `TCA_BPF_NAME`.
const PROGRAM_NAME: u16 = 7;
/// How the names of Skep's programs begin.
const OWN: &str = "skep_";

/// The name of the first one; `None` also if the interface does not exist, or is removed meanwhile.
pub(super) fn foreign(interface: &str) -> io::Result<Option<String>> {
    let Ok(index) = if_nametoindex(interface) else { return Ok(None) };
    let programs = match ingress_programs(interface) {
        Err(_) if if_nametoindex(interface) != Ok(index) => return Ok(None),
        programs => programs?,
    };
    let programs = programs.into_iter().filter(|name| !name.starts_with(OWN));
    let programs = programs.map(|name| format!("the eBPF program {name:?}"));
    // Family, interface, handle, parent, and priority with protocol.
    let request = [0, index, 0, INGRESS, 0].map(u32::to_ne_bytes);
    let filters = dump(NETLINK_ROUTE, RTM_GETTFILTER, request.as_flattened(), foreign_filter)?;
    Ok(programs.chain(filters).next().map(|name| format!("{name} at the ingress of {interface}")))
}

fn foreign_filter(message: &[u8]) -> Option<String> {
    let attributes = message.get(HEADER_LEN..)?;
    // A message without a handle precedes the filters of each priority.
    let is_filter = bytes(message, HANDLE)? != [0; 4];
    let kind = text(attributes, TCA_KIND)?;
    let program = value(attributes, TCA_OPTIONS).and_then(|options| text(options, PROGRAM_NAME));
    let is_own = kind == "bpf" && program.is_some_and(|name| name.starts_with(OWN));
    (is_filter && !is_own).then(|| format!("a tc filter ({kind})"))
}
