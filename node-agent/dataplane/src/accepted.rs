//! Gives flows to the connections that a pod has accepted at ports on which it no longer listens, before policies first apply to it. The
//! programs would take them for connections that the pod has opened.

use std::os::fd::AsFd as _;
use std::path::PathBuf;

use skep_abi::policy::{Opener, Position};
use skep_abi::{Flow, FlowKey, KeptFlow, Owner, Shared, proto};

use crate::error::Result;
use crate::pins::{Pins, syscall};
use crate::sock_diag::{Ends, SockDiag};
use crate::{conntrack, namespaces, raw_map, sys};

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
        let mut accepted = Vec::new();
        let listed = SockDiag::open().and_then(|diag| {
            diag.list_tcp(|socket| accepted.extend(socket.is_accepted().then(|| socket.ends())))?;
            if accepted.is_empty() { Ok(Vec::new()) } else { diag.listening_ports() }
        });
        let listening = listed.map_err(syscall("SOCK_DIAG_BY_FAMILY", "a list of sockets"))?;
        accepted.retain(|ends| !listening.contains(&ends.local_port) && ends.local != ends.remote);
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
