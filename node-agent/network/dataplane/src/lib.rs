//! User-space side of a node's eBPF dataplane: loads, pins and adopts the programs, and fills their maps.
//!
//! Programs, links and maps are pinned in `<bpffs>/skep/<cluster>/<node>/v<layout>/` and outlive the agent.
//! [`Dataplane::open`] adopts them: maps with their entries, links with their programs. It only replaces programs that
//! come from another object, each atomically. From an older layout it takes over the links and the entries of maps.
//! Maps are updated by difference and never flushed.
//!
//! All methods block, for a few system calls at most, and do not sleep. Call them from async tasks, except
//! [`Dataplane::open`] and [`Dataplane::open_connections`] (tens of milliseconds), which need a blocking thread.

mod accepted;
mod attach;
mod batch;
mod capture;
mod cleaner;
mod config;
mod connected;
mod conntrack;
mod copy;
mod dataplane;
mod drain;
mod edges;
mod egress;
mod error;
mod events;
mod expiry;
mod handover;
#[cfg(feature = "services")]
pub mod hostports;
mod ingress_programs;
#[cfg(feature = "services")]
pub mod k8s;
mod kernel_config;
mod layouts;
mod load;
mod local_backends;
mod local_endpoints;
mod lost_endpoints;
mod maglev;
mod map_counts;
mod map_scale;
mod map_sizes;
mod maps;
mod missing_sockets;
mod model;
mod multicast;
mod namespaces;
pub mod neighbors;
mod net;
mod open_connections;
mod peer_namespace;
mod pins;
mod pod_hooks;
mod pod_ranges;
mod pods;
mod policies;
mod policy_maps;
mod policy_plan;
mod policy_tables;
mod pool_addresses;
mod programs;
mod raw_map;
mod reconnect;
mod remotes;
mod replaced_maps;
mod report;
mod room;
pub mod rows;
mod segments;
mod service_addresses;
mod services;
mod shares;
mod sock_diag;
mod socket_scope;
mod socket_sweep;
mod stale_peers;
mod stale_sockets;
mod status;
mod substitutes;
mod sys;
pub mod tables;
pub mod trace;
#[cfg(feature = "trial")]
pub mod trial;
mod turns;
mod uplinks;

pub use capture::{Tap, Tapped};
pub use cleaner::ConntrackCleanup;
pub use config::{
    Config, Forwarding, Ipv4Cidr, Ipv6Cidr, LbMode, TcMode, Tunnel, TunnelSenders, Uplink, Uplinks, XdpMode,
};
pub use dataplane::{Dataplane, counters_from_pins, remove_all, status_from_pins, uplinks_from_pins};
pub use drain::Drain;
pub use egress::{EgressAddresses, EgressPath, EgressRules};
pub use error::{Error, Result};
pub use events::Events;
pub use ingress_programs::ingress_programs;
pub use model::{Endpoint, Hint, HostPort, Network, PortSpec, Protocol, ServiceSpec, ServiceView};
pub use open_connections::OpenConnection;
pub use policy_plan::Sizes as PolicyRoom;
pub use policy_tables::PolicyTables;
pub use pool_addresses::{PoolAddresses, Sightings};
pub use remotes::{Doubts, Remotes};
pub use report::{
    AttachedPod, Counters, Drops, MapStatus, OpenReport, PodAttachment, PodTraffic, PolicyReport,
    ProgramStatus, Shortage, Status, SyncReport,
};
pub use segments::{Observation, Segments};
pub use shares::{Excess, Lack, OwnerName};
pub use skep_abi::{DropReason, LAYOUT, Shared, Traffic};
pub use socket_scope::SocketScope;
pub use stale_sockets::SocketCleanup;
pub use turns::Turns;
