//! Computes what the eBPF programs need from NetworkPolicies, pods and namespaces. Pure: the agent follows the API and writes the
//! result to the maps.
//!
//! [`Compiler::update`] reads the policies, joins those of each pod on this node to rule sets, divides all addresses into classes that
//! these rules distinguish, and computes the verdicts of each rule set for each class. If not all policies fit, it refuses the
//! largest ones of the namespaces that need most. [`Verdicts`] decides single connections by the same
//! rule sets, and is also available without the feature `kernel`, for clients.
#![cfg_attr(not(feature = "kernel"), allow(dead_code))]

pub mod api;
pub mod cluster;

#[cfg(feature = "kernel")]
mod admission;
mod blocks;
mod budget;
mod classes;
#[cfg(feature = "kernel")]
mod compiler;
mod digest;
mod peer;
mod policy;
#[cfg(feature = "kernel")]
mod prefixes;
mod read;
#[cfg(feature = "kernel")]
mod reduction;
mod rule_set;
mod selection;
#[cfg(feature = "kernel")]
mod tables;
#[cfg(test)]
mod tests;
mod traffic;
#[cfg(feature = "kernel")]
mod transition;
mod verdicts;

#[cfg(feature = "kernel")]
pub use admission::Refused;
pub use classes::{DNS_PORT, dns_pod};
pub use cluster::{Cluster, Labels, LocalPod, Machine, NamedPort, Pod, Server};
#[cfg(feature = "kernel")]
pub use compiler::{Compiler, Update, compile};
pub use policy::{Origin, REPORT_ONLY};
pub use read::selects_nodes;
#[cfg(feature = "kernel")]
pub use tables::{DomainRules, PoliciesOfPods};
pub use verdicts::{Connection, Party, Refusal, Verdicts};
