//! Reports of a node's agent: traffic and dropped packets of pods, connections between workloads, HTTP requests by route, DNS responses,
//! traces of connections, and the state of the dataplane.
//!
//! This crate converts the counters of [`skep_dataplane::Dataplane::counters`] to one row per pod ([`PodRow`]) and to
//! the Prometheus text format ([`prometheus()`]). What agents serve as JSON, such as [`NodeReport`], is also available
//! without the feature `kernel`, for clients. All functions are pure.

#[cfg(feature = "kernel")]
mod dns;
mod domains;
mod event_limit;
#[cfg(feature = "kernel")]
mod http;
pub mod metrics_token;
#[cfg(feature = "kernel")]
mod node_metrics;
#[cfg(feature = "kernel")]
mod open_traffic;
mod pod_owner;
#[cfg(feature = "kernel")]
mod prometheus;
mod report;
#[cfg(feature = "kernel")]
mod rows;
mod trace;
mod traffic;
#[cfg(feature = "kernel")]
mod workloads;

#[cfg(feature = "kernel")]
pub use dns::{DnsClient, DnsResponses, dns_metrics};
pub use domains::{DomainRequest, DomainWatch, ResolvedDomain, ResolvedDomains};
pub use event_limit::EventLimit;
#[cfg(feature = "kernel")]
pub use http::{HttpRequests, ServerWorkload};
#[cfg(feature = "kernel")]
pub use node_metrics::{Histogram, ProxyFigures, node_metrics};
#[cfg(feature = "kernel")]
pub use open_traffic::{EdgeCounts, OpenTraffic};
pub use pod_owner::{Workload, workload_by_pod_name};
#[cfg(feature = "kernel")]
pub use prometheus::prometheus;
pub use report::{
    AddressReport, BgpSession, EncryptionReport, MapReport, NodeReport, PolicyReport, Problem, ProgramReport,
    RoutingReport, SyncReport,
};
#[cfg(feature = "kernel")]
pub use rows::{PodRow, rows};
pub use trace::{TraceOutcome, TraceReport, TraceService, TraceStep};
pub use traffic::{
    DnsQuery, DnsReport, EdgeReport, FlowEvent, FlowHistory, HttpReport, Peer, RefusalReport, Repetitions,
    RouteReport, ServiceName, TrafficReport,
};
#[cfg(feature = "kernel")]
pub use workloads::{WorkloadPair, WorkloadTraffic, workload_metrics};
