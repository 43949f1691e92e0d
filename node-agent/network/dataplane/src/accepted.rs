//! Gives flows to the connections that a pod has accepted at ports on which it no longer listens, before policies first apply to it. The
//! programs would take them for connections that the pod has opened.

use std::io;
use std::os::fd::AsFd as _;
use std::path::PathBuf;

use skep_abi::policy::{Opener, Position};
use skep_abi::{Flow, FlowKey, KeptFlow, Owner, Shared, proto};

use crate::error::Result;
use crate::pins::{Pins, syscall};
use crate::sock_diag::{Ends, SockDiag, TcpSocket};
use crate::{conntrack, namespaces, raw_map, sys};

/// How often a busy socket is read again.
const READS: usize = 20;

/// `pods` has the file of the network namespace and the interface of each pod.
pub(crate) fn add_flows(pins: &Pins, pods: Vec<(PathBuf, u32)>) -> Result<()> {
    if pods.is_empty() {
        return Ok(());
    }
    let name = Shared::Flows.map();
    let map = sys::obj_get(&pins.map(name)).map_err(syscall("BPF_OBJ_GET", name))?;
    // No epoch has this number, so the next packet is checked by the rules.
    let flow = Flow::new(Opener::Peer, Position::Later, u32::MAX, conntrack::now()?);
    namespaces::in_files(pods, |ifindex| {
        let listed = SockDiag::open().and_then(|diag| without_listener(&diag));
        let mut accepted = listed.map_err(syscall("SOCK_DIAG_BY_FAMILY", "a list of sockets"))?;
        // These entries do not pass the check of the pod's share.
        accepted.truncate(skep_abi::limits::FLOWS as usize / 64);
        accepted.into_iter().try_for_each(|Ends { local, local_port, remote, remote_port }| {
            let key = FlowKey {
                pod: local,
                peer: remote,
                pod_port: local_port,
                peer_port: remote_port,
                proto: proto::TCP,
                pad: [0; 3],
            };
            raw_map::add(map.as_fd(), name, &key, &KeptFlow { flow, owner: Owner::pod(ifindex), pad: 0 })
        })
    })
}

/// The accepted connections of a network namespace whose port has no listener.
fn without_listener(diag: &SockDiag) -> io::Result<Vec<Ends>> {
    let mut sockets = Vec::new();
    diag.list_tcp(|socket| sockets.extend((socket.is_accepted() != Some(false)).then_some(socket)))?;
    if !sockets.is_empty() {
        let listening = diag.listening_ports()?;
        sockets.retain(|socket| !listening.contains(&socket.ends().local_port));
    }
    for _ in 0..READS {
        diag.update_tcp(
            &mut sockets
                .iter_mut()
                .filter(|it| it.is_open() && it.is_accepted().is_none())
                .collect::<Vec<_>>(),
        )?;
    }
    let accepted = sockets.iter().filter(|socket| socket.is_accepted() == Some(true)).map(TcpSocket::ends);
    Ok(accepted.filter(|ends| ends.local != ends.remote).collect())
}
