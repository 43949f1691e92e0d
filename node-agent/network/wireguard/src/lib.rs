//! The kernel's WireGuard between the nodes of a cluster.
//!
//! A node's private key exists only in its kernel, so it outlives the agent but not a reboot. The public key is an annotation of the Node
//! object ([`key`]). Each other node is a peer that may use its own addresses and those of its pod CIDRs ([`Node`]). [`Device`] applies both.

mod device;
pub mod key;
mod peers;

pub use device::{Device, FormerKey, State};
pub use key::Key;
pub use peers::Node;
