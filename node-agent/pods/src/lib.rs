//! The kubelet's part of the node agent: runs the pods of a node.
//!
//! [`workers`] carry out what [`skep_pods_lifecycle`] decides for each pod, with [`skep_pods_runtime`], [`skep_pods_images`],
//! [`skep_pods_volumes`] and [`skep_pods_devices`]. [`eviction`], [`shutdown`], [`node`] and [`server`] act on all pods. A feature's pure
//! part is its module `core` or `plan`.
//!
//! The names of all these crates begin with `skep_pods`, so that one directive of `RUST_LOG` selects them.

pub mod cgroup;
pub mod eviction;
pub mod node;
pub mod pressure;
pub mod server;
pub mod shutdown;
pub mod systemd;
pub mod workers;
