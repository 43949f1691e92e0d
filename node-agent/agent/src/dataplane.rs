//! The handle through which async code calls the dataplane.

use skep_dataplane::{Dataplane, Network, SocketScope, Tunnel, Uplinks};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

/// Shared handle of the node's dataplane, with async wrappers for its blocking calls.
#[derive(Clone)]
pub(crate) struct DataplaneHandle(pub(crate) Arc<Dataplane>);

impl DataplaneHandle {
    /// Attaches the programs to these uplinks; returns why the main uplink has no XDP program although one was
    /// requested.
    pub(crate) async fn sync_uplinks(&self, uplinks: Uplinks) -> Result<Option<String>, String> {
        let dataplane = self.0.clone();
        let done = tokio::task::spawn_blocking(move || dataplane.sync_uplinks(&uplinks)).await;
        done.map_err(|e| e.to_string())?.map_err(|e| e.to_string())
    }

    /// Updates the node's own addresses in the maps; returns how many changed.
    pub(crate) async fn sync_addresses(&self) -> Result<usize, String> {
        let dataplane = self.0.clone();
        let done = tokio::task::spawn_blocking(move || dataplane.sync_addresses()).await;
        done.map_err(|e| e.to_string())?.map_err(|e| e.to_string())
    }

    /// Updates the added pod CIDRs in the maps.
    pub(crate) async fn sync_pod_ranges(&self, added: Vec<Network>) -> Result<(), String> {
        let dataplane = self.0.clone();
        let done = tokio::task::spawn_blocking(move || dataplane.sync_pod_ranges(&added)).await;
        done.map_err(|e| e.to_string())?.map_err(|e| e.to_string())
    }

    /// Updates the networks that pods reach without SNAT.
    pub(crate) async fn sync_no_snat(&self, networks: Vec<Network>) -> Result<(), String> {
        let dataplane = self.0.clone();
        let done = tokio::task::spawn_blocking(move || dataplane.sync_no_snat(&networks)).await;
        done.map_err(|e| e.to_string())?.map_err(|e| e.to_string())
    }

    /// Sets for which sockets Services are translated; returns whether that changed.
    pub(crate) async fn set_socket_scope(&self, scope: SocketScope) -> Result<bool, String> {
        let dataplane = self.0.clone();
        let done = tokio::task::spawn_blocking(move || dataplane.set_socket_scope(&scope)).await;
        done.map_err(|e| e.to_string())?.map_err(|e| e.to_string())
    }

    /// Updates the addresses of nodes that pods reach through WireGuard.
    pub(crate) async fn sync_encrypted_nodes(&self, addresses: BTreeSet<IpAddr>) -> Result<(), String> {
        let dataplane = self.0.clone();
        let done = tokio::task::spawn_blocking(move || dataplane.sync_encrypted_nodes(&addresses)).await;
        done.map_err(|e| e.to_string())?.map_err(|e| e.to_string())
    }

    /// Updates the VXLAN tunnel in the maps.
    pub(crate) async fn sync_tunnel(&self, tunnel: Tunnel) -> Result<(), String> {
        let dataplane = self.0.clone();
        let done = tokio::task::spawn_blocking(move || dataplane.sync_tunnel(&tunnel)).await;
        done.map_err(|e| e.to_string())?.map_err(|e| e.to_string())
    }
}
