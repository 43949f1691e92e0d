//! Which Service of type LoadBalancer gets which addresses: those of [`pools`], or those of the [`nodes`].

mod nodes;
mod pools;

pub(super) use pools::API_SERVER;

pub(super) use pools::Usage;

use super::LoadBalancer;
use super::model::{Cluster, Service};
use crate::runtime::Key;
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

/// How long a new Service may be without addresses before that is reported.
const PATIENCE: Duration = Duration::from_secs(60);

/// Why a Service lacks addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Problem {
    /// The cluster assigns none.
    Off,
    /// The port is one of [`skep_object::load_balancer::RESERVED`].
    Reserved(String),
    /// The port belongs to another Service.
    Taken(String, Key),
    /// The node uses the port itself.
    Used(String, String),
    /// No node can have the Service.
    NoNode,
    /// Pools do not give it what it needs.
    Pool(pools::Refusal),
}

impl Problem {
    /// In which time to report it, for a Service of this age; `None` for never.
    pub(super) fn report_in(&self, age: Duration) -> Option<Duration> {
        match self {
            // Only for new Services, so that a restart of the server repeats nothing.
            Problem::Off => (age < 2 * PATIENCE).then(|| PATIENCE.saturating_sub(age)),
            // Nodes may still have to answer which ports are free.
            Problem::NoNode => Some(PATIENCE.saturating_sub(age)),
            Problem::Reserved(_) | Problem::Taken(..) | Problem::Used(..) | Problem::Pool(_) => {
                Some(Duration::ZERO)
            }
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const REMEDY: &str = "choose another port, or use the Service's node port";
        match self {
            Problem::Off => f.write_str(
                "this cluster assigns no addresses to Services of type LoadBalancer in this namespace: create an AddressPool, set \
                 load-balancer: nodes in /etc/skep/config.yaml of the servers to use the nodes' addresses, install a load balancer \
                 controller, or use the Service's node port; the first two need service-proxy: on",
            ),
            Problem::Reserved(port) => {
                write!(f, "the port {port} of the nodes is reserved for the nodes themselves: {REMEDY}")
            }
            Problem::Taken(port, Key { namespace, name }) => {
                write!(f, "the port {port} of the nodes belongs to the Service {namespace}/{name}: {REMEDY}")
            }
            Problem::Used(port, node) => write!(
                f,
                "a program on the node {node}, or the host port of a pod there, uses the port {port}: stop it, {REMEDY}"
            ),
            Problem::NoNode => f.write_str(
                "no node can answer for this Service: it needs a Ready node with an address of the Service's IP family and, with \
                 externalTrafficPolicy: Local, a ready endpoint",
            ),
            Problem::Pool(refusal) => refusal.fmt(f),
        }
    }
}

/// The result for a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Decision {
    pub(super) service: Key,
    /// The addresses to write; `None` if the status is right, or if the Service has to wait until another one has lost a port.
    pub(super) write: Option<Vec<IpAddr>>,
    pub(super) problem: Option<Problem>,
}

/// At most one decision for each Service.
pub(super) struct Plan {
    /// For those that get the addresses of nodes, or none.
    pub(super) nodes: Vec<Decision>,
    pub(super) pools: Vec<Decision>,
    pub(super) usage: Vec<Usage>,
}

/// Decides on all Services whose addresses are not somebody else's.
pub(super) fn plan(mode: LoadBalancer, services: &BTreeMap<Key, Service>, cluster: &Cluster) -> Plan {
    let lacks_port = |decision: &Decision| {
        matches!(decision.problem, Some(Problem::Reserved(_) | Problem::Taken(..) | Problem::Used(..)))
    };
    let (turned_away, nodes): (Vec<_>, Vec<_>) = nodes::plan(mode, services, cluster)
        .into_iter()
        .partition(|decision| lacks_port(decision) && pools::is_offered(&decision.service, cluster));
    let wanting = services.iter().filter(|(key, service)| is_for_pools(mode, key, service, cluster));
    let keys: Vec<&Key> =
        wanting.map(|(key, _)| key).chain(turned_away.iter().map(|one| &one.service)).collect();
    let (pools, usage) = pools::plan(&keys, services, cluster);
    Plan { nodes, pools, usage }
}

/// Whether a Service is left to pools without a look at the nodes. Where Services get the addresses of nodes, a new pool moves none
/// that does not ask for it.
fn is_for_pools(mode: LoadBalancer, key: &Key, service: &Service, cluster: &Cluster) -> bool {
    let has_some = !service.pool_addresses().is_empty() || !service.promised.is_empty();
    let wants_some = || match mode {
        LoadBalancer::Off if service.request.is_empty() => pools::is_offered(key, cluster),
        LoadBalancer::Off => !cluster.pools.is_empty(),
        LoadBalancer::Nodes => pools::is_requested(service, cluster),
    };
    service.is_managed() && (service.needs_pool || has_some || wants_some())
}
