//! The API server: serves the objects of the store over HTTPS.
//!
//! Generic code serves every kind by its row in the resource table. The traits of [`hooks`] add the rest: authentication
//! ([`Authenticator`]), authorization ([`Authorizer`]), admission ([`Admission`]), further writes in an object's transaction
//! ([`TxnHook`]), and handlers of special paths and subresources ([`Handlers`]).
//!
//! Order of construction: [`cache::Caches::start`] over an open store; the hooks, which may read the caches;
//! [`ApiServer::new`]; then `ApiServer::serve(listener, tls, stop)` for the network and `ApiServer::local_client(user)` for
//! clients in this process, which pass the same handler chain.

pub mod administrators;
pub mod aggregation;
pub mod alloc;
pub mod audit;
pub mod background;
pub mod bootstrap;
pub mod custom;
pub mod discovery;
pub mod encryption;
pub mod endpoints;
pub mod flowcontrol;
pub mod gate;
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
pub mod tests;
