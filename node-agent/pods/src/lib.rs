//! The kubelet's part of the node agent: runs pods through the container runtime interface (CRI).
//!
//! [`pod`] decides what happens to a pod, and [`workers`] carry that out with the container runtime ([`cri`]), [`images`], [`volumes`] and
//! [`devices`]. [`eviction`], [`shutdown`], [`node`] and [`server`] act on all pods. A feature's pure part is its module `core` or `plan`.

pub mod api;
pub mod cgroup;
pub mod clock;
pub(crate) mod command;
pub mod cri;
pub mod devices;
pub mod disk_usage;
pub mod eviction;
pub mod grpc;
pub mod images;
pub mod logs;
pub mod machine;
pub mod node;
pub mod pem;
pub mod plugins;
pub mod pod;
pub mod pressure;
pub mod prober;
mod record;
pub mod server;
pub mod shutdown;
pub mod systemd;
mod timings;
pub mod volumes;
pub mod workers;
