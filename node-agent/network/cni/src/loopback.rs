//! The plugin `loopback`, which container runtimes call for each pod beside the plugin of its network.

use std::fs::File;
use std::io::{self, Read, Write};

use nix::libc::{IFF_UP, NLM_F_ACK, NLM_F_REQUEST, RTM_SETLINK};
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use serde_json::{Value, json};

use crate::Failure;

/// The index of `lo` in every network namespace.
const INDEX: u32 = 1;

/// Carries out a command for the network namespace at the path `netns`. The interface ends with its namespace, so DEL has nothing to do.
pub(crate) fn run(command: &str, netns: &str, config: &Value) -> Result<Option<Value>, Failure> {
    if !matches!(command, "ADD" | "CHECK") {
        return Ok(None);
    }
    File::open(netns).and_then(|namespace| Ok(setns(namespace, CloneFlags::CLONE_NEWNET)?)).map_err(|e| {
        Failure::new(4, "cannot enter the network namespace of CNI_NETNS", format!("{netns}: {e}"))
    })?;
    set_up().map_err(|e| Failure::new(5, "cannot set the interface lo up", e))?;
    let own =
        || json!({"cniVersion": config["cniVersion"], "interfaces": [{"name": "lo", "sandbox": netns}]});
    Ok((command == "ADD").then(|| config.get("prevResult").cloned().unwrap_or_else(own)))
}

/// Sets the interface up; the kernel then adds its addresses. Source: rtnetlink(7).
fn set_up() -> io::Result<()> {
    let (family, protocol) = (AddressFamily::Netlink, SockProtocol::NetlinkRoute);
    let mut kernel = File::from(socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?);
    let flags = (NLM_F_REQUEST | NLM_F_ACK) as u16;
    // `nlmsghdr`: length, type, flags, sequence number and port.
    let header =
        [&32_u32.to_ne_bytes()[..], &RTM_SETLINK.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8]].concat();
    // `ifinfomsg`: family and type, index, flags, and which of them change.
    let link = [0, INDEX, IFF_UP as u32, IFF_UP as u32].map(u32::to_ne_bytes).concat();
    kernel.write_all(&[header, link].concat())?;
    // A header and the negative number of an error.
    let mut answer = [0; 20];
    kernel.read_exact(&mut answer)?;
    let [.., a, b, c, d] = answer;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(-error)),
    }
}
