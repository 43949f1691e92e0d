//! Status of the agent's background tasks: current problems, and how far the Service maps follow the API.
//! Reported by `kubectl skep status`, metrics and the proxy health port. Has no clock: callers pass the time.

use jiff::Timestamp;
use parking_lot::Mutex;
use skep_dataplane::SyncReport;
use skep_reports::{
    BgpSession, EncryptionReport, Histogram, PolicyReport, Problem, ProxyFigures, RoutingReport,
    UnreachablePeer,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The maps count as out of date after a change has been pending for this long: twice kube-proxy's sync period
/// of 30 s.
const MAX_PENDING: Duration = Duration::from_secs(60);

/// What a problem is about. Each subject has the problems that were last reported for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The Service maps.
    Services,
    /// Addresses and ports that two Services claim.
    Conflicts,
    /// The node's own addresses.
    Addresses,
    /// The addresses of load balancers and of the API servers.
    Announcements,
    /// Sessions with BGP routers.
    Bgp,
    /// Egress addresses.
    Egress,
    /// Removal of expired conntrack entries.
    Connections,
    /// Resources for new connections that are exhausted.
    Capacity,
    /// Network policies.
    Policies,
    /// DNS names in network policies.
    Domains,
    /// The names that pods may look up.
    Lookups,
    /// Who has the port of the node's DNS server.
    DnsPort,
    /// Sockets connected to removed endpoints.
    Sockets,
    /// For which sockets Services are translated.
    SocketScope,
    /// Health check ports of Services (`healthCheckNodePort`).
    HealthChecks,
    /// Health check port of the Service proxy.
    ProxyHealth,
    /// Address for metrics and status, beside a kubelet.
    Metrics,
    /// The counters of connections between workloads.
    Traffic,
    /// Their history on disk.
    TrafficHistory,
    /// The counters of requests.
    HttpMetrics,
    /// The export of metrics by OTLP.
    OtlpMetrics,
    /// The export of flows by OTLP.
    OtlpFlows,
    /// Routes to pods on other nodes.
    Routes,
    /// Whether packets between pods on different nodes arrive.
    Reachability,
    /// Who may send into the tunnel.
    Tunnel,
    /// The mechanism that excludes the backends of unreachable nodes.
    Exclusions,
    /// The interfaces to networks outside the cluster.
    Uplinks,
    /// The host's firewall.
    Firewall,
    /// The accept rule that pods need in that firewall.
    AcceptRule,
    /// XDP program of the uplink.
    Xdp,
    /// CNI configuration that the container runtime uses.
    PodNetwork,
    /// Pods that are not in the network that the settings name.
    StrayPods,
    /// IP forwarding of the host.
    Forwarding,
    /// Pod CIDRs that were added to the cluster.
    PodCidrs,
    /// The front end of the API address.
    ApiAddress,
    /// The neighbour tables of the host.
    Neighbors,
    /// Full volumes, and shortages of the node.
    Resources,
}

impl Subject {
    const fn name(self) -> &'static str {
        match self {
            Self::Services => "services",
            Self::Conflicts => "conflicts",
            Self::Addresses => "addresses",
            Self::Announcements => "announcements",
            Self::Bgp => "bgp",
            Self::Connections => "connections",
            Self::Capacity => "capacity",
            Self::Policies => "network policies",
            Self::Egress => "egress addresses",
            Self::Domains | Self::Lookups => "domain names",
            Self::DnsPort => "dns",
            Self::Sockets => "sockets",
            Self::SocketScope => "socket scope",
            Self::HealthChecks => "health checks",
            Self::ProxyHealth => "proxy health",
            Self::Metrics => "metrics",
            Self::Traffic => "traffic",
            Self::TrafficHistory => "traffic history",
            Self::HttpMetrics => "http metrics",
            Self::OtlpMetrics => "otlp metrics",
            Self::OtlpFlows => "otlp flows",
            Self::Routes => "routes",
            Self::Tunnel => "tunnel",
            Self::Reachability => "reachability",
            Self::Exclusions => "exclusions",
            Self::Uplinks => "uplinks",
            Self::Firewall | Self::AcceptRule => "firewall",
            Self::Xdp => "xdp",
            Self::PodNetwork | Self::StrayPods => "pod network",
            Self::Forwarding => "forwarding",
            Self::PodCidrs => "pod cidrs",
            Self::ApiAddress => "api address",
            Self::Neighbors => "neighbours",
            Self::Resources => "resources",
        }
    }
}

/// A successful sync of the Service maps.
#[derive(Clone, Debug)]
pub struct CompletedSync {
    /// Time of completion.
    pub at: Timestamp,
    /// Duration.
    pub took: Duration,
    /// Result.
    pub report: SyncReport,
}

#[derive(Default)]
struct Inner {
    problems: BTreeMap<Subject, Vec<String>>,
    /// Time of the oldest change that is not applied yet.
    pending: Option<Instant>,
    last: Option<CompletedSync>,
    proxy_metrics: ProxyFigures,
    policies: Option<PolicyReport>,
    policy_syncs: Histogram,
    host_routing: Option<RoutingReport>,
    bgp: Vec<BgpSession>,
    encryption: Option<EncryptionReport>,
    unreachable: Vec<UnreachablePeer>,
}

/// Shared status; clones refer to the same one.
#[derive(Clone, Default)]
pub struct AgentStatus(Arc<Mutex<Inner>>);

/// Health of the Service proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// No change has been pending for too long.
    pub healthy: bool,
    /// Last successful sync, if any.
    pub last: Option<Timestamp>,
}

/// Health endpoint of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthEndpoint {
    /// `/healthz`.
    Healthz,
    /// `/livez`.
    Livez,
}

fn seconds(at: Timestamp) -> f64 {
    at.as_millisecond() as f64 / 1000.0
}

impl AgentStatus {
    /// Replaces the problems of a subject; an empty list clears them.
    pub fn set_problems(&self, subject: Subject, messages: Vec<String>) {
        let problems = &mut self.0.lock().problems;
        if messages.is_empty() {
            problems.remove(&subject)
        } else {
            problems.insert(subject, messages)
        };
    }

    /// Whether a subject has problems.
    pub fn has_problems(&self, subject: Subject) -> bool {
        self.0.lock().problems.contains_key(&subject)
    }

    /// All current problems.
    pub fn problems(&self) -> Vec<Problem> {
        let inner = self.0.lock();
        let one = |(subject, messages): (&Subject, &Vec<String>)| {
            let subject = subject.name().to_owned();
            messages
                .iter()
                .map(|m| Problem { subject: subject.clone(), message: m.clone() })
                .collect::<Vec<_>>()
        };
        inner.problems.iter().flat_map(one).collect()
    }

    /// Records a change in the API that has to be applied.
    pub fn queued(&self, now: Instant, at: Timestamp) {
        let mut inner = self.0.lock();
        inner.pending.get_or_insert(now);
        inner.proxy_metrics.last_queued = Some(seconds(at));
    }

    /// Records a successful sync.
    pub fn synced(&self, done: CompletedSync) {
        let mut inner = self.0.lock();
        inner.pending = None;
        inner.proxy_metrics.syncs.observe(done.took);
        inner.proxy_metrics.last_sync = Some(seconds(done.at));
        inner.last = Some(done);
    }

    /// The last successful sync.
    pub fn last(&self) -> Option<CompletedSync> {
        self.0.lock().last.clone()
    }

    /// Health at the time `now`.
    pub fn health(&self, now: Instant) -> Health {
        let inner = self.0.lock();
        // Before the first sync the proxy counts as starting, not as unhealthy.
        let late = inner.last.is_some()
            && inner.pending.is_some_and(|since| now.saturating_duration_since(since) >= MAX_PENDING);
        Health { healthy: !late, last: inner.last.as_ref().map(|done| done.at) }
    }

    /// Counts a response to a health request.
    pub fn count_request(&self, asked: HealthEndpoint, healthy: bool) {
        let proxy_metrics = &mut self.0.lock().proxy_metrics;
        let counts = match asked {
            HealthEndpoint::Healthz => &mut proxy_metrics.healthz,
            HealthEndpoint::Livez => &mut proxy_metrics.livez,
        };
        counts[usize::from(!healthy)] += 1;
    }

    /// Replaces what is reported about network policies.
    pub fn set_policies(&self, report: PolicyReport) {
        self.0.lock().policies = Some(report);
    }

    /// Records an update of the rules of network policies.
    pub fn policies_synced(&self, report: PolicyReport, took: Duration) {
        let mut inner = self.0.lock();
        inner.policies = Some(report);
        inner.policy_syncs.observe(took);
    }

    /// The network policies, once they are known.
    pub fn policies(&self) -> Option<PolicyReport> {
        self.0.lock().policies.clone()
    }

    /// Durations of updates of their rules.
    pub fn policy_syncs(&self) -> Histogram {
        self.0.lock().policy_syncs.clone()
    }

    /// Replaces what is reported about the path of packets.
    pub fn set_host_routing(&self, report: RoutingReport) {
        self.0.lock().host_routing = Some(report);
    }

    /// The path of packets, once the host's rules are checked.
    pub fn host_routing(&self) -> Option<RoutingReport> {
        self.0.lock().host_routing.clone()
    }

    /// Replaces what is reported about the WireGuard interface.
    pub fn set_encryption(&self, report: Option<EncryptionReport>) {
        self.0.lock().encryption = report;
    }

    /// The WireGuard interface, if there is one.
    pub fn encryption(&self) -> Option<EncryptionReport> {
        self.0.lock().encryption.clone()
    }

    /// Replaces what is reported about BGP sessions.
    pub fn set_bgp(&self, sessions: Vec<BgpSession>) {
        self.0.lock().bgp = sessions;
    }

    /// The BGP sessions.
    pub fn bgp(&self) -> Vec<BgpSession> {
        self.0.lock().bgp.clone()
    }

    /// Replaces what is reported about machines that do not answer probes.
    pub fn set_unreachable(&self, peers: Vec<UnreachablePeer>) {
        self.0.lock().unreachable = peers;
    }

    /// The machines that do not answer probes.
    pub fn unreachable(&self) -> Vec<UnreachablePeer> {
        self.0.lock().unreachable.clone()
    }

    /// Counts an exclusion of a machine's backends.
    pub fn count_exclusion(&self) {
        self.0.lock().proxy_metrics.exclusions += 1;
    }

    /// Counts probes that were sent to other machines.
    pub fn count_probes(&self, sent: u64) {
        self.0.lock().proxy_metrics.probes += sent;
    }

    /// Counters for metrics.
    pub fn proxy_metrics(&self) -> ProxyFigures {
        self.0.lock().proxy_metrics.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn done() -> CompletedSync {
        CompletedSync {
            at: Timestamp::UNIX_EPOCH,
            took: Duration::from_millis(3),
            report: SyncReport::default(),
        }
    }

    #[test]
    fn set_problems_replaces_earlier_ones() {
        let status = AgentStatus::default();
        status.set_problems(Subject::Conflicts, vec!["a".into(), "b".into()]);
        status.set_problems(Subject::Services, vec!["the table is full".into()]);
        let told: Vec<String> =
            status.problems().into_iter().map(|p| p.subject + ": " + &p.message).collect();
        assert_eq!(told, ["services: the table is full", "conflicts: a", "conflicts: b"]);
        status.set_problems(Subject::Conflicts, vec![]);
        assert_eq!(status.problems().len(), 1);
    }

    #[test]
    fn unhealthy_while_a_change_is_pending_too_long() {
        let (status, began) = (AgentStatus::default(), Instant::now());
        status.queued(began, Timestamp::UNIX_EPOCH);
        assert!(status.health(began + 2 * MAX_PENDING).healthy, "the proxy has just started");
        status.synced(done());
        status.queued(began, Timestamp::UNIX_EPOCH);
        status.queued(began + MAX_PENDING / 2, Timestamp::UNIX_EPOCH);
        assert!(status.health(began + MAX_PENDING - Duration::from_millis(1)).healthy);
        let late = Health { healthy: false, last: Some(Timestamp::UNIX_EPOCH) };
        assert_eq!(status.health(began + MAX_PENDING), late, "the oldest change counts");
        status.synced(done());
        assert!(status.health(began + 2 * MAX_PENDING).healthy);
    }
}
