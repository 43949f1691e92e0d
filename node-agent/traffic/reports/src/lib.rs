//! What a node's agent reports, as the agent and its clients share it: connections between workloads, requests to pods, DNS responses,
//! the connections that were seen, traces, and the state of the dataplane. All functions are pure.

mod capture;
mod domains;
mod durations;
mod event_limit;
mod figures;
mod filter;
mod mesh;
pub mod metrics_token;
mod node_metrics;
mod outside;
mod pod_owner;
mod query;
mod report;
mod seen;
mod team;
mod trace;
mod traffic;

pub use capture::CaptureQuery;
pub use domains::{DomainRequest, DomainWatch, LookupLimit, ResolvedDomain, ResolvedDomains};
pub use durations::Durations;
pub use event_limit::EventLimit;
pub use figures::{Figures, FlowHistory, Interval, Measure, Subject, Timeline};
pub use filter::{Sides, TrafficFilter};
pub use mesh::Mesh;
pub use node_metrics::{Histogram, ProxyFigures, node_metrics};
pub use outside::{OutsideName, OutsideNames};
pub use pod_owner::{Workload, workload_by_pod_name};
pub use query::{Events, HistoryQuery, InvalidQuery, WEEK};
pub use report::{
    AddressReport, BgpSession, EncryptionReport, LIMITATION_HEADER, MapReport, NodeReport, PolicyReport,
    Problem, ProgramReport, RoutingReport, SyncReport, UnreachablePeer,
};
pub use seen::{SeenConnection, SeenPod, SeenTraffic};
pub use team::Team;
pub use trace::{TraceOutcome, TraceReport, TraceService, TraceStep};
pub use traffic::{
    CallReport, DnsQuery, DnsReport, EdgeReport, FlowEvent, FlowSum, HttpReport, OperationReport, Peer,
    RefusalReport, Repetitions, RouteReport, ServiceName, ThrottlingReport, TrafficReport, TurnReport,
};
