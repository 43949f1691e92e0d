//! Names of the cluster as pure functions: an index of Services, EndpointSlices and namespaces, and answers to
//! queries. Source: the Kubernetes DNS specification 1.1 and, where it leaves something open, CoreDNS'
//! `kubernetes` plugin with its usual configuration (`pods insecure`, fallthrough for reverse zones).

pub mod addresses;
pub mod answer;
pub mod cache;
pub mod cost;
pub mod hosts;
pub mod name;
pub mod objects;
pub mod queues;
pub mod resolv;
pub mod zone;

pub use addresses::{addresses_of, rotate};
pub use answer::{Answer, Domain, Reply, answer};
pub use hosts::{Host, Hosts};
pub use objects::{Endpoint, Port, Protocol, Service, Slice};
pub use zone::{Snapshot, Zone};

#[cfg(test)]
mod tests;
