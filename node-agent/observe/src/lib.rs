//! Reports of a node's agent: traffic and dropped packets of pods, connections between workloads, requests to pods, DNS responses,
//! the connections that were seen, traces, and the state of the dataplane.
//!
//! This crate converts the counters of [`skep_dataplane::Dataplane::counters`] to one row per pod ([`PodRow`]) and to
//! the Prometheus text format ([`prometheus()`]). What agents serve as JSON, such as [`NodeReport`], is also available
//! without the feature `kernel`, for clients. All functions are pure.

#[cfg(feature = "kernel")]
mod dns;
mod domains;
mod event_limit;
mod mesh;
pub mod metrics_token;
#[cfg(feature = "kernel")]
mod node_metrics;
#[cfg(feature = "kernel")]
mod open_traffic;
mod outside;
mod pod_owner;
#[cfg(feature = "kernel")]
mod prometheus;
#[cfg(feature = "kernel")]
mod recent;
mod report;
#[cfg(feature = "kernel")]
mod requests;
#[cfg(feature = "kernel")]
mod rows;
mod seen;
mod trace;
mod traffic;
#[cfg(feature = "kernel")]
mod workloads;

#[cfg(feature = "kernel")]
pub use dns::{DnsClient, DnsResponses, dns_metrics};
pub use domains::{DomainRequest, DomainWatch, ResolvedDomain, ResolvedDomains};
pub use event_limit::EventLimit;
pub use mesh::Mesh;
#[cfg(feature = "kernel")]
pub use node_metrics::{Histogram, ProxyFigures, node_metrics};
#[cfg(feature = "kernel")]
pub use open_traffic::{EdgeCounts, OpenTraffic};
pub use outside::{OutsideName, OutsideNames};
pub use pod_owner::{Workload, workload_by_pod_name};
#[cfg(feature = "kernel")]
pub use prometheus::prometheus;
#[cfg(feature = "kernel")]
pub use recent::Recent;
pub use report::{
    AddressReport, BgpSession, EncryptionReport, LIMITATION_HEADER, MapReport, NodeReport, PolicyReport,
    Problem, ProgramReport, RoutingReport, SyncReport, UnreachablePeer,
};
#[cfg(feature = "kernel")]
pub use requests::{Requests, ServerWorkload};
#[cfg(feature = "kernel")]
pub use rows::{PodRow, rows};
pub use seen::{SeenConnection, SeenPod, SeenTraffic};
pub use trace::{TraceOutcome, TraceReport, TraceService, TraceStep};
pub use traffic::{
    CallReport, DnsQuery, DnsReport, EdgeReport, FlowEvent, FlowHistory, HttpReport, Peer, RefusalReport,
    Repetitions, RouteReport, ServiceName, TrafficReport,
};
#[cfg(feature = "kernel")]
pub use workloads::{WorkloadPair, WorkloadTraffic, workload_metrics};
