//! State of this node's dataplane for `kubectl skep status` and metrics.

use crate::agent::Agent;
use crate::announce::Addresses;
use crate::certificates::Certificates;
use crate::dataplane::DataplaneHandle;
use crate::plain_http::Answer;
use crate::status::AgentStatus;
use crate::trace::Tracer;
use hyper::header::HeaderValue;
use serde_json::Value;
use skep_dataplane::Status;
use skep_macros::dyn_async;
use skep_metrics::Exposition;
use skep_pod_interfaces::Network;
use skep_pods::server::AgentEndpoints;
use skep_pods::server::traffic::InterfaceTraffic;
use skep_reports::{
    LIMITATION_HEADER, MapReport, NodeReport, Problem, ProgramReport, SyncReport, Team, node_metrics,
};
use skep_traffic::capture::Captures;
use skep_traffic::connections::Traffic;
use skep_traffic::otlp;
use skep_traffic::pods::{self, PodRow};
use skep_traffic::requests::RequestMetrics;
use std::collections::HashMap;
use std::sync::Arc;

/// Sources of the report.
#[derive(Clone)]
pub(crate) struct NodeReporter {
    /// The dataplane.
    pub(crate) dataplane: DataplaneHandle,
    /// Problems and sync state.
    pub(crate) status: AgentStatus,
    /// The revision up to which the node has applied all EndpointSlices.
    pub(crate) applied: crate::endpoint_removal::Applied,
    /// The addresses of load balancers and of the API servers.
    pub(crate) addresses: Addresses,
    /// The connections of workloads.
    pub(crate) traffic: Traffic,
    captures: Captures,
    /// The requests that pods serve.
    pub(crate) requests: RequestMetrics,
    /// Name of the node.
    pub(crate) node: String,
    /// Its certificates; `None` beside a kubelet, which has its own.
    pub(crate) certificates: Option<Arc<Certificates>>,
    /// Explains connections.
    pub(crate) tracer: Arc<Tracer>,
    /// What the node leaves to another CNI plugin.
    limitation: Option<&'static str>,
}

impl NodeReporter {
    /// `network` is that of the pods, unless another CNI plugin has it.
    pub(crate) fn new(
        agent: &Agent,
        certificates: Option<Arc<Certificates>>,
        network: Option<Network>,
    ) -> Self {
        Self {
            dataplane: agent.dataplane.clone(),
            status: agent.status.clone(),
            applied: agent.applied(),
            addresses: agent.addresses.clone(),
            traffic: agent.traffic.clone(),
            captures: agent.traffic.captures(&agent.dataplane.0),
            requests: agent.requests.clone(),
            node: agent.flags.node_name.clone(),
            certificates,
            tracer: Arc::new(Tracer::new(agent, network)),
            limitation: agent.flags.network_mode.limitation(),
        }
    }

    /// Starts the exports by OTLP that the flags ask for.
    pub(crate) fn export(&self, agent: &Agent) {
        let Self { node, traffic, status, .. } = self.clone();
        let reporter = self.clone();
        let sources =
            otlp::Sources { node, metrics: Arc::new(move || reporter.exposition()), traffic, status };
        otlp::spawn(&agent.flags.otlp, agent.informers.services.clone(), &sources);
    }

    /// Adds to an answer about traffic what it cannot contain.
    fn with_limitation(&self, mut answer: Answer) -> Answer {
        if let Some(text) = self.limitation {
            answer.headers_mut().insert(LIMITATION_HEADER, HeaderValue::from_static(text));
        }
        answer
    }

    /// The report with this state of the dataplane.
    fn report(&self, dataplane: skep_dataplane::Result<Status>) -> NodeReport {
        let mut report = NodeReport {
            node: self.node.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ends_sockets: self.dataplane.0.can_abort_sockets(),
            problems: self.status.problems(),
            limitation: self.limitation.map(str::to_owned),
            last_sync: self.status.last().map(|done| SyncReport {
                at: done.at.to_string(),
                seconds: done.took.as_secs_f64(),
                services: done.report.services,
                backends: done.report.backends,
                writes: done.report.writes,
            }),
            policies: self.status.policies(),
            host_routing: self.status.host_routing(),
            bgp_sessions: self.status.bgp(),
            encryption: self.status.encryption(),
            addresses: self.addresses.report(),
            unreachable: self.status.unreachable(),
            ..NodeReport::default()
        };
        match dataplane {
            Ok(status) => fill(&mut report, status),
            Err(error) => report.problems.push(Problem {
                subject: "status".to_owned(),
                message: format!("cannot read the state of the dataplane: {error}"),
            }),
        }
        report
    }
}

fn fill(report: &mut NodeReport, status: Status) {
    report.layout = status.layout;
    report.attached_pods = status.pods.iter().filter(|pod| pod.attached).count();
    report.detached_pods = status.pods.len() - report.attached_pods;
    let program = |p: skep_dataplane::ProgramStatus| ProgramReport {
        name: p.name,
        id: p.id,
        tag: format!("{:016x}", p.tag),
        verified_instructions: p.verified_instructions,
        attached_to: p.attach_points,
    };
    report.programs = status.programs.into_iter().map(program).collect();
    let map = |m: skep_dataplane::MapStatus| MapReport {
        name: m.name,
        entries: m.entries,
        max_entries: u64::from(m.max_entries),
        bytes: m.bytes,
    };
    report.maps = status.maps.into_iter().map(map).collect();
}

/// Counters of a pod with the names of its network interface.
fn interface_traffic(pod: &PodRow) -> InterfaceTraffic {
    let dropped = |inbound: bool| -> u64 {
        pod.drops.iter().filter(|((_, to_pod), _)| *to_pod == inbound).map(|(_, packets)| packets).sum()
    };
    InterfaceTraffic {
        received_bytes: pod.traffic.rx_bytes,
        received_packets: pod.traffic.rx_packets,
        received_dropped: dropped(true),
        sent_bytes: pod.traffic.tx_bytes,
        sent_packets: pod.traffic.tx_packets,
        sent_dropped: dropped(false),
    }
}

impl NodeReporter {
    fn exposition(&self) -> Exposition {
        let pods = self.dataplane.0.counters().map(|c| pods::prometheus(&c)).unwrap_or_default();
        let report = self.report(self.dataplane.0.recent_status());
        let (proxy, policy_syncs) = (self.status.proxy_metrics(), self.status.policy_syncs());
        pods.and(node_metrics(&report, &proxy, &policy_syncs))
            .and(self.certificates.as_ref().map(|certificates| certificates.metrics()).unwrap_or_default())
            .and(self.traffic.metrics())
            .and(self.requests.metrics())
    }
}

#[dyn_async]
impl AgentEndpoints for NodeReporter {
    fn metrics(&self) -> String {
        self.exposition().into_text()
    }

    fn status(&self) -> Value {
        serde_json::to_value(self.report(self.dataplane.0.status())).unwrap_or_default()
    }

    fn trace(&self, query: &str) -> Result<Value, String> {
        match query.strip_prefix("side=gateway&") {
            Some(request) => crate::gateway::trace(&self.applied.gateways, request),
            None => self.tracer.respond(query),
        }
    }

    fn pod_traffic(&self) -> HashMap<String, InterfaceTraffic> {
        let counters = self.dataplane.0.counters().unwrap_or_default();
        let rows = pods::rows(&counters).into_iter();
        rows.map(|pod| (pod.uid.clone(), interface_traffic(&pod))).collect()
    }

    async fn applied_endpoints(&self, revision: u64) -> u64 {
        self.applied.reached(revision).await
    }

    async fn edges(&self, namespace: Option<&str>) -> Answer {
        self.with_limitation(self.traffic.edges(namespace.map(|name| Team(name.to_owned()))).await)
    }

    async fn flows(&self, query: &str, namespace: Option<&str>) -> Answer {
        self.with_limitation(self.traffic.flows(query, namespace.map(|name| Team(name.to_owned()))).await)
    }

    async fn capture(&self, namespace: &str, pod: &str, query: &str) -> Answer {
        self.captures.answer(namespace, pod, query).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_dataplane::{DropReason, Traffic};
    use std::collections::BTreeMap;

    #[test]
    fn drops_of_a_pod_are_summed_by_direction() {
        let drops = BTreeMap::from([
            ((DropReason::Policy, true), 4),
            ((DropReason::Malformed, true), 1),
            ((DropReason::Policy, false), 2),
        ]);
        let traffic = Traffic { rx_packets: 10, rx_bytes: 100, tx_packets: 20, tx_bytes: 200 };
        let found = interface_traffic(&PodRow { traffic, drops, ..PodRow::default() });
        assert_eq!((found.received_packets, found.received_dropped), (10, 5));
        assert_eq!((found.sent_bytes, found.sent_dropped), (200, 2));
    }
}
