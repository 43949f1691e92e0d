//! `/skep/trace`: what this node does with the first packet of a connection, and which entry decides. `kubectl skep trace` joins the
//! reports of the client's and the server's node.
//!
//! The maps of the node tell what its programs do. The programs also get a test packet, if the kernel can run them so, and their
//! verdicts are compared with the maps.

mod client;
mod egress;
mod firewall;
mod kept;
mod names;
mod policy;
mod request;
mod resolution;
mod route;
mod server;
pub(crate) mod sockets;
mod translation;

use crate::agent::Agent;
use crate::dataplane::DataplaneHandle;
use crate::flags::Flags;
use crate::policies::Policies;
use crate::programs;
use crate::services::Informers;
use crate::status::AgentStatus;
use crate::uplink::Uplinks;
use kept::Kept;
use parking_lot::{MappedMutexGuard, Mutex};
use request::{Request, Side};
use serde_json::Value;
use skep_client::PodCidrs;
use skep_dataplane::trace::{DryRun, LiveMaps};
use skep_dataplane::{PodAttachment, Protocol};
use skep_pod_interfaces::Network;
use skep_reports::TraceReport;
use skep_views::{PodDetails, View as _};
use std::net::IpAddr;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};

/// How long a request waits for others: only one is answered at a time, since it may load programs.
const PATIENCE: Duration = Duration::from_secs(10);
/// Maximum number of requests at a time; each occupies a thread.
const MAX_REQUESTS: usize = 4;

/// Answers requests for traces.
pub(crate) struct Tracer {
    flags: Flags,
    pod_cidrs: PodCidrs,
    dataplane: DataplaneHandle,
    informers: Informers,
    policies: Policies,
    uplinks: watch::Receiver<Uplinks>,
    status: AgentStatus,
    /// The network of this node's pods; `None` if another CNI plugin has it.
    network: Option<Network>,
    /// The programs for test packets, which take up to a second to load.
    programs: Kept<DryRun>,
    requests: Semaphore,
    turn: Mutex<()>,
}

/// A pod of this node, or a process in the node's network.
struct Endpoint {
    /// Namespace and name; `None` for a process.
    pod: Option<(String, String)>,
    /// The pod's addresses.
    addresses: Vec<IpAddr>,
}

impl Endpoint {
    /// `NAMESPACE/NAME` of a pod.
    fn pod_name(&self) -> Option<String> {
        self.pod.as_ref().map(|(namespace, name)| format!("{namespace}/{name}"))
    }
}

impl Tracer {
    pub(crate) fn new(agent: &Agent, network: Option<Network>) -> Self {
        Self {
            flags: agent.flags.clone(),
            pod_cidrs: agent.pod_cidrs.clone(),
            dataplane: agent.dataplane.clone(),
            informers: agent.informers.clone(),
            policies: agent.policies.clone(),
            uplinks: agent.uplinks.clone(),
            status: agent.status.clone(),
            network,
            programs: Kept::default(),
            requests: Semaphore::new(MAX_REQUESTS),
            turn: Mutex::new(()),
        }
    }

    /// The report for these query parameters. Blocks for up to some seconds.
    ///
    /// # Errors
    /// What is wrong with the request, or why there is no report.
    pub(crate) fn respond(&self, query: &str) -> Result<Value, String> {
        let request = Request::parse(query)?;
        let busy = "the agent is busy with other traces; try again";
        let _request = self.requests.try_acquire().map_err(|_| busy)?;
        let _turn = self.turn.try_lock_for(PATIENCE).ok_or(busy)?;
        let maps = LiveMaps::open(self.dataplane.0.config()).map_err(text)?;
        let mut report = TraceReport { node: self.flags.node_name.clone(), ..TraceReport::default() };
        let endpoint = self.endpoint(&request)?;
        match &request.side {
            Side::Client { to } => self.trace_client(&maps, &request, &endpoint, to, &mut report)?,
            Side::Server { address, from } => {
                self.trace_server(&maps, &request, &endpoint, [*address, *from], &mut report)?;
            }
        }
        serde_json::to_value(report).map_err(text)
    }

    fn endpoint(&self, request: &Request) -> Result<Endpoint, String> {
        let Some((namespace, name)) = &request.pod else {
            return Ok(Endpoint { pod: None, addresses: Vec::new() });
        };
        let node = &self.flags.node_name;
        let pod = self.informers.pods.get(namespace, name);
        let pod = pod.ok_or_else(|| format!("node {node} has no pod {namespace}/{name}"))?;
        let ips = PodDetails::decode(&pod).status.pod_ips;
        let addresses: Vec<IpAddr> = ips.iter().filter_map(|one| one.ip.parse().ok()).collect();
        if addresses.is_empty() {
            return Err(format!("pod {namespace}/{name} has no address yet"));
        }
        Ok(Endpoint { pod: request.pod.clone(), addresses })
    }

    /// The interface of the pod with this address; `None` if this node's dataplane has none.
    fn interface(&self, maps: &LiveMaps, pod: IpAddr) -> Result<Option<PodAttachment>, String> {
        let Some(ifindex) = maps.interface_of(pod).map_err(text)? else { return Ok(None) };
        let attached = self.dataplane.0.list_attached().map_err(text)?;
        Ok(attached.into_iter().map(|attached| attached.pod).find(|pod| pod.ifindex == ifindex))
    }

    /// Whether an address is in a pod CIDR of the cluster.
    fn is_pod_address(&self, ip: IpAddr) -> bool {
        self.pod_cidrs.any(|range| range.contains(&ip))
    }

    /// The programs for test packets; `None` if they cannot be run so.
    fn dry_run(&self) -> Option<MappedMutexGuard<'_, DryRun>> {
        let config = self.dataplane.0.config();
        let load = || {
            let object = programs::ebpf_object(self.flags.bpf_object.as_deref());
            let object = object.map_err(|error| format!("{error:#}"))?;
            DryRun::load(config, &object.path).map_err(text)
        };
        let loaded = self.programs.get(|programs| programs.renew(config).map_err(text), load);
        loaded.inspect_err(|error| tracing::warn!(error, "cannot run the eBPF programs on test packets")).ok()
    }
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "TCP",
        Protocol::Udp => "UDP",
        Protocol::Sctp => "SCTP",
    }
}

/// A contradiction that is still there when everything is read again: the maps may change between two lookups.
fn lasting(mut find: impl FnMut() -> Result<Option<String>, String>) -> Result<Option<String>, String> {
    match find()? {
        None => Ok(None),
        Some(_) => find(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contradictions_of_one_moment_are_ignored() {
        let mut results = vec![None, Some("first".to_owned())];
        assert_eq!(lasting(|| Ok(results.pop().unwrap())), Ok(None));
        let mut count = 0;
        let lasts = lasting(|| {
            count += 1;
            Ok(Some(count.to_string()))
        });
        assert_eq!(lasts, Ok(Some("2".to_owned())));
        assert_eq!(lasting(|| Err("unreadable".to_owned())), Err("unreadable".to_owned()));
    }
}
