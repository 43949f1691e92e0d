//! The API servers of the cluster. A component learns them from the endpoints of the Service `kubernetes`, and keeps them on disk, so
//! that it can start while the server of its kubeconfig is down.

pub mod short_lived;

use crate::{Client, Collection, HttpClient, Informer, ListOptions};
use serde::{Deserialize, Serialize};
use skep_base::file::Durability;
use skep_object::{Object, well_known};
use skep_views::{EndpointSlice, View as _};
use std::fs;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Name of the file in a component's data directory.
pub const FILE: &str = "servers.json";
/// Version of its format.
const FORMAT: u32 = 1;
/// Namespace and name of the Service whose endpoints are the API servers.
const SERVICE: (&str, &str) = ("default", "kubernetes");
/// Name of the port in its EndpointSlices.
const PORT_NAME: &str = "https";
/// Maximum number of servers; control planes have up to seven.
const MAX_SERVERS: usize = 32;
/// Interval at which a client that only watches checks its server, if there are others.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before a failed write of the file is tried again.
const WRITE_RETRY: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
struct Document {
    format: u32,
    servers: Vec<SocketAddr>,
}

/// The API servers that a client knows, with their copy on disk.
pub struct KnownServers {
    client: HttpClient,
    name: String,
    file: PathBuf,
    /// The servers in the file.
    saved: Vec<SocketAddr>,
    only_watches: bool,
}

impl KnownServers {
    /// Tells `client` the servers in the file of an earlier process. `name` must differ between the nodes; see
    /// [`HttpClient::set_servers`].
    pub fn open(client: HttpClient, name: &str, data_dir: &Path) -> Self {
        let file = data_dir.join(FILE);
        let saved = load(&file).unwrap_or_else(|error| {
            tracing::warn!(file = %file.display(), %error, "ignoring the list of API servers; it is replaced once one of them answers");
            Vec::new()
        });
        client.set_servers(name, &saved);
        KnownServers { client, name: name.to_owned(), file, saved, only_watches: false }
    }

    /// For a client that only watches: checks the server now and then. A watch that began when no other server worked stays open without
    /// changes if its server has lost the others. That refuses the check, so that the client goes on at another one.
    pub fn only_watches(self) -> Self {
        KnownServers { only_watches: true, ..self }
    }

    /// Follows the endpoints of the API servers, forever. `slices` must contain all EndpointSlices of the namespace `default`.
    pub async fn follow(mut self, slices: Informer) {
        let changed = Arc::new(Notify::new());
        let notify = changed.clone();
        slices.add_event_handler(move |change| {
            if change.latest().is_some_and(|slice| lists_api_servers(slice)) {
                notify.notify_one();
            }
        });
        loop {
            let found = addresses(&slices.namespace(SERVICE.0));
            self.client.set_servers(&self.name, &found);
            if found.is_empty() || found == self.saved {
                self.wait(&changed, found.len()).await;
                continue;
            }
            let (file, document) = (self.file.clone(), Document { format: FORMAT, servers: found.clone() });
            match tokio::task::spawn_blocking(move || save(&file, &document)).await {
                Ok(Ok(())) => self.saved = found,
                Ok(Err(error)) => {
                    tracing::warn!(file = %self.file.display(), %error, "cannot write the list of API servers; retrying in a minute");
                    let _ = tokio::time::timeout(WRITE_RETRY, changed.notified()).await;
                }
                // The runtime is ending.
                Err(_) => return,
            }
        }
    }

    /// Waits for a change of the endpoints.
    async fn wait(&self, changed: &Notify, servers: usize) {
        if !self.only_watches || servers < 2 {
            return changed.notified().await;
        }
        while tokio::time::timeout(CHECK_INTERVAL, changed.notified()).await.is_err() {
            let (services, one) = (
                Collection::core("services").within(SERVICE.0),
                ListOptions { limit: 1, ..ListOptions::default() },
            );
            // Only whether the server can answer matters, and the client sees to that.
            let _ = self.client.list(&services, &one).await;
        }
    }
}

fn load(file: &Path) -> io::Result<Vec<SocketAddr>> {
    let text = match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        read => read?,
    };
    let document: Document = serde_json::from_slice(&text)?;
    if document.format != FORMAT {
        return Err(io::Error::other(format!("unknown format version {}", document.format)));
    }
    Ok(document.servers)
}

/// Replaces the file atomically.
fn save(file: &Path, document: &Document) -> io::Result<()> {
    skep_base::file::replace(file, &serde_json::to_vec(document)?, 0o644, Durability::OldOrNew)
}

/// Whether an EndpointSlice belongs to the Service of the API servers.
fn lists_api_servers(slice: &Object) -> bool {
    let (namespace, name) = SERVICE;
    let meta = slice.meta();
    let service = meta.labels.get(well_known::SERVICE_NAME);
    &*meta.namespace == namespace && service.is_some_and(|service| &**service == name)
}

/// The addresses of the API servers in EndpointSlices, in order.
pub fn addresses(slices: &[Arc<Object>]) -> Vec<SocketAddr> {
    let slices = slices.iter().filter(|slice| lists_api_servers(slice));
    let mut found: Vec<SocketAddr> =
        slices.flat_map(|slice| ready_addresses(&EndpointSlice::decode(slice))).collect();
    found.sort_unstable();
    found.dedup();
    found.truncate(MAX_SERVERS);
    found
}

fn ready_addresses(slice: &EndpointSlice) -> Vec<SocketAddr> {
    let port = slice.ports.iter().find(|port| port.name == PORT_NAME);
    let Some(port) = port.and_then(|port| port.number()) else { return Vec::new() };
    let ready = slice.endpoints.iter().filter(|endpoint| endpoint.is_ready());
    ready.flat_map(|endpoint| endpoint.ips()).map(|address| SocketAddr::new(address, port)).collect()
}

#[cfg(test)]
mod tests;
