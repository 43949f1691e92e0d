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
pub mod admission;
pub mod aggregation;
pub mod alloc;
pub mod apiservices;
pub mod audit;
pub mod auth;
pub mod authz;
pub mod availability;
pub mod background;
mod bodies;
pub mod bootstrap;
pub mod cache;
mod compaction;
mod conditions;
pub mod custom;
pub mod dial;
pub mod discovery;
mod documents;
pub mod encryption;
pub mod endpoints;
mod eviction;
mod expiry;
pub mod flowcontrol;
mod gate;
mod health;
pub mod hooks;
mod http;
mod local;
pub mod nodes;
pub mod pki;
mod proxy;
pub mod registry;
pub mod request;
pub mod resource_metrics;
pub mod reviews;
pub mod rotation;
pub mod server;
pub mod servers;
pub mod snapshots;
pub mod subresources;
pub mod table;
mod throttle;
pub mod tls;
pub mod tokenuse;
mod verbs;
pub mod webhook;
mod websocket;

pub use crate::http::{Metrics, parse_duration};
pub use hooks::{
    Action, ActionRequest, Admission, Authenticator, AuthorizedRequest, Authorizer, Body, Decision, Handler,
    Handlers, Operation, TxnExtras, TxnHook, WriteRequest, full,
};
pub use request::{RequestInfo, UserInfo};
pub use server::{ApiServer, Limits, Parts};

#[cfg(test)]
mod tests;
