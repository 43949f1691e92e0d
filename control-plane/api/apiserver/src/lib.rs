//! The API server: serves the objects of the store over HTTPS.
//!
//! Generic code serves every kind by its row in the resource table. The traits of [`skep_registry::hooks`] add authentication,
//! authorization and admission, and [`Handlers`] the special paths and subresources.
//!
//! Order of construction: [`Caches::start`](skep_registry::cache::Caches::start) over an open store; the hooks, which may read the caches;
//! [`ApiServer::new`]; then `ApiServer::serve(listener, tls, stop)` for the network and `ApiServer::local_client(user)` for
//! clients in this process, which pass the same handler chain.

pub mod administrators;
pub mod aggregation;
pub mod alloc;
pub mod audit;
pub mod background;
pub mod bootstrap;
mod compact;
pub mod custom;
pub mod discovery;
pub mod encryption;
pub mod endpoints;
pub mod flowcontrol;
mod gate;
mod http;
pub mod nodes;
mod process_metrics;
mod proxy;
pub mod resource_metrics;
pub mod reviews;
pub mod rotation;
pub mod server;
pub mod servers;
pub mod snapshots;
mod status_updates;

pub use gate::{AuthorizedRequest, Handler, Handlers};
pub use server::metrics::Metrics;
pub use server::{ApiServer, Limits, Parts};

#[cfg(test)]
mod tests;
