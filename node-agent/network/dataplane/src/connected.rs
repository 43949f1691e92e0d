//! The addresses to which pods of this node are connected.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::path::PathBuf;

use skep_abi::{Flow, FlowKey, KeptFlow, proto};

use crate::error::Result;
use crate::pins::{Pins, syscall};
use crate::sock_diag::SockDiag;
use crate::{batch, conntrack, namespaces};

/// Files of the network namespaces of attached pods, by interface.
pub(crate) type PodNamespaces = HashMap<u32, PathBuf>;

/// See [`crate::Dataplane::connected_peers`].
pub(crate) fn peers(pins: &Pins, pods: &PodNamespaces) -> Result<BTreeSet<IpAddr>> {
    let mut peers = BTreeSet::new();
    let now = conntrack::now()?;
    let mut add = |key: &FlowKey, flow: &Flow| {
        // For TCP, the sockets also show connections that are older than the policies, and those that have ended without a packet.
        if key.proto != proto::TCP && !flow.has_ended() && !flow.activity(key.proto).expired(now) {
            peers.insert(key.peer.into());
        }
    };
    batch::for_each::<FlowKey, KeptFlow>(pins, "FLOWS", |key, kept| add(key, &kept.flow))?;
    batch::for_each::<FlowKey, Flow>(pins, "POLICY_FLOWS", add)?;
    namespaces::in_files(pods.values().map(|file| (file.clone(), ())), |()| {
        let diag = SockDiag::open().map_err(syscall("socket", "sock_diag"))?;
        let sockets = diag.connected_to(proto::TCP, 0);
        let sockets = sockets.map_err(syscall("SOCK_DIAG_BY_FAMILY", "a list of sockets"))?;
        peers.extend(sockets.iter().map(|socket| IpAddr::from(socket.peer(proto::TCP).addr)));
        Ok(())
    })?;
    Ok(peers)
}
