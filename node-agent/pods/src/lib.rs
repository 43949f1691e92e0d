//! The kubelet's part of the node agent: runs pods through the container runtime interface (CRI).
//!
//! [`core`] contains the decisions as pure functions. The other modules perform I/O: runtime, images, volumes,
//! probes, pod network, the agent's HTTPS server, and the Node object.

mod admission;
pub mod allocations;
pub mod api;
pub mod assignments;
pub mod cgroup;
pub mod context;
pub mod core;
pub mod counters;
pub mod cri;
pub mod csi;
pub mod device_claims;
pub mod eviction;
pub mod garbage;
pub mod grpc;
pub mod host_files;
pub mod images;
pub mod limiter;
pub mod local_volumes;
mod log_links;
mod log_removal;
pub mod log_rotation;
pub mod manager;
pub mod network;
pub mod node;
pub mod ops;
pub mod plugins;
mod pod_counts;
mod pod_removals;
pub mod prober;
mod sandboxes;
mod saved_pods;
pub mod server;
pub mod shutdown;
pub mod start_guard;
pub mod static_pods;
pub mod systemd;
mod timings;
pub mod usage;
pub mod user_namespaces;
pub mod volumes;
pub mod worker;
