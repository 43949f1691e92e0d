//! Traffic between workloads as an agent reports it: `/skep/edges` has the sums, `/skep/flows` single events as lines of JSON.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::durations::Durations;
use crate::report::UnreachablePeer;

/// One side of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Peer {
    /// IP address; empty if there is none, or it is not known.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// Namespace of the pod or Service; empty for what is neither, or not known to the node.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    /// Name of the pod.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pod: String,
    /// Name of the workload that the pod belongs to, such as its Deployment.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub workload: String,
    /// Name of the node, if the address is a node's.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// Name of the Service, if the address is a ClusterIP: there was no endpoint for the client, or packets are translated later.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service: String,
    /// For a server outside the cluster: the name by which the client has found it, from DNS or from its TLS handshake.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain: String,
}

impl Peer {
    /// Whether only its address is known.
    #[must_use]
    pub fn is_nameless(&self) -> bool {
        let names = [&self.pod, &self.workload, &self.node, &self.service, &self.domain];
        !self.address.is_empty() && names.iter().all(|name| name.is_empty())
    }
}

/// A Service that a client connected to.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ServiceName {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

/// Connections of one client address to one server since the agent's maps exist, with the names of the pods that used them last. An edge
/// on which nothing happens for long may disappear, and begin again from zero.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct EdgeReport {
    /// The side that opened the connections.
    pub client: Peer,
    /// The side that accepted them; empty if the Service had no endpoint.
    pub server: Peer,
    /// The Service in between.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceName>,
    /// The number that the Service has on this node, 0 without one. It tells edges apart, also when the name is not known any more.
    pub service_id: u32,
    /// The server's port.
    pub port: u16,
    /// `TCP`, `UDP` or `ICMP`.
    pub protocol: String,
    /// Connections that were established; for UDP, sockets that have chosen this backend of a Service.
    pub opened: u64,
    /// Connections that were refused or got no answer, also for lack of an endpoint.
    pub failed: u64,
    /// Established connections that have ended.
    pub closed: u64,
    /// Bytes that the client sent, also on open connections.
    pub sent_bytes: u64,
    /// Bytes that the server sent, also on open connections.
    pub received_bytes: u64,
    /// Segments that were sent again, also on open connections. The server's node reports those of the server, in an edge of its own.
    pub retransmitted: u64,
    /// About the number of segments of both sides, also on open connections.
    pub segments: u64,
    /// Sum of the times until connections were established.
    pub connect_seconds: f64,
    /// Sum of the round-trip times at the end of connections.
    pub rtt_seconds: f64,
    /// Sum of the round-trip times of open connections since the agent started, measured about every 15 seconds while they are in use.
    pub open_rtt_seconds: f64,
    /// Number of these measurements.
    pub open_rtts: u64,
    /// Time since a connection was last opened, refused, closed, or seen in use.
    pub idle_seconds: f64,
}

/// Response of `/skep/edges`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TrafficReport {
    /// Name of the node.
    pub node: String,
    /// When the sums were read, as an RFC 3339 timestamp.
    pub at: String,
    /// The edges that this node observed, each connection once in the whole cluster.
    pub edges: Vec<EdgeReport>,
    /// DNS queries of this node's pods.
    pub dns: Vec<DnsReport>,
    /// Connections that are counted in no edge, because the map was full.
    pub omitted: u64,
    /// Their bytes, and those of datagrams that are in no edge.
    pub omitted_bytes: u64,
    /// Connections that network policies have lately refused on this node.
    pub refusals: Vec<RefusalReport>,
    /// HTTP/1 requests to those pods of this node that ask for it.
    pub http: Vec<HttpReport>,
    /// Calls of other protocols to those pods.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub calls: Vec<CallReport>,
    /// The requests and calls to those pods by route or method.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub operations: Vec<OperationReport>,
    /// Response times of the connections that those pods have opened, and of those to them whose calls cannot be read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub turns: Vec<TurnReport>,
    /// The pods of this node whose requests and turns are counted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub counted: Vec<Peer>,
    /// Requests that the gateway's pods on this node have routed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<RouteReport>,
    /// The cgroups of this node's pods that have reached their CPU limit.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub throttled: Vec<ThrottlingReport>,
    /// The endpoints of the Service `default/kubernetes`.
    pub api_servers: Vec<SocketAddr>,
    /// The machines whose backends this node excludes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub excluded: Vec<UnreachablePeer>,
}

/// How often a pod, or one of its containers, has reached its CPU limit.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ThrottlingReport {
    /// The pod, without an address.
    pub pod: Peer,
    /// Tells the cgroups of the node apart.
    pub cgroup: u32,
    /// The periods of the kernel's scheduler in which it was stopped. Each has 100 ms.
    pub periods: u64,
}

/// Calls of one client to one pod in one protocol.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CallReport {
    /// `http2`, `grpc`, `postgresql`, `mysql` or `redis`; `encrypted` for connections whose calls cannot be counted for that reason.
    pub protocol: String,
    /// The sums. Outside of HTTP, all calls that have failed are errors.
    #[serde(flatten)]
    pub sums: HttpReport,
}

impl CallReport {
    /// The protocol of the sums in [`TrafficReport::http`].
    pub const HTTP: &str = "http";
}

/// Calls of all clients to one route or method of one pod.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OperationReport {
    /// As [`CallReport::protocol`], or [`CallReport::HTTP`].
    pub protocol: String,
    /// Such as `GET /orders/{id}`, `shop.Cart/Get` or `SELECT`.
    pub operation: String,
    /// The client is empty.
    #[serde(flatten)]
    pub sums: HttpReport,
}

/// Turns of one client with one server, measured at the sockets of one of them without reading the payload. A turn lasts from the
/// client's first byte to the server's next one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TurnReport {
    /// Whether they were measured at the client, so that the times include the network.
    pub at_client: bool,
    /// Each turn is a request. The results of answered turns are unknown.
    #[serde(flatten)]
    pub sums: HttpReport,
    /// Turns of connections that multiplex or push, and so give no valid time. They are not among the timed ones.
    pub irregular: u64,
    /// The times of the timed turns.
    pub durations: Durations,
}

/// Requests for one Ingress or route that one gateway pod has sent to one endpoint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RouteReport {
    /// `Ingress`, `HTTPRoute` and so on.
    pub kind: String,
    /// The route's namespace.
    pub namespace: String,
    /// The route's name.
    pub name: String,
    /// The client is the gateway's pod. The server is empty for requests that the gateway has answered itself.
    #[serde(flatten)]
    pub http: HttpReport,
}

/// Connections of one client to one server whose packets were dropped because of network policies: by the server's node for ingress, by
/// the client's for egress.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RefusalReport {
    /// The side that opened the connections.
    pub client: Peer,
    /// The other side.
    pub server: Peer,
    /// The server's port.
    pub port: u16,
    /// As [`FlowEvent::protocol`].
    pub protocol: String,
    /// As [`FlowEvent::policies`].
    pub policies: Vec<String>,
    /// Time since the last dropped packet.
    pub idle_seconds: f64,
    /// Whether the policies only report, so that the connections have passed.
    pub is_reported: bool,
}

/// HTTP/1 requests of one client to one pod, which only the pod's node counts. Sums without requests for long disappear, and begin again
/// from zero.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HttpReport {
    /// The side that sent the requests; empty for the clients beyond the node's limit.
    pub client: Peer,
    /// The pod that answered.
    pub server: Peer,
    /// The pod's port.
    pub port: u16,
    /// Requests that have ended.
    pub requests: u64,
    /// Those of them with a status code from 500, or without a response.
    pub errors: u64,
    /// Those of the errors whose connection or stream ended before the response.
    pub unanswered: u64,
    /// The code of the last error, as in the metrics.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub last_error: String,
    /// Those of the requests with a status code from 400 to 499. They are no errors.
    pub rejected: u64,
    /// Those of the requests whose result is not known.
    pub unknown: u64,
    /// Requests that wait for their response now, without blocking commands and streams.
    pub waiting: u64,
    /// How long the oldest of them has waited.
    pub waited_seconds: f64,
    /// Those of the requests whose duration is known, without blocking commands and streams.
    pub timed: u64,
    /// Sum of these durations.
    pub seconds: f64,
}

/// DNS queries of one client.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DnsReport {
    /// The client.
    pub client: Peer,
    /// Number of responses by response code, such as `NOERROR` and `NXDOMAIN`.
    pub responses: BTreeMap<String, u64>,
    /// Sum of the response times.
    pub seconds: f64,
}

impl DnsReport {
    /// Stands for `NXDOMAIN` in [`Self::responses`] if the resolver has only tried a domain of its search list.
    pub const SEARCH: &str = "SEARCH";
}

/// A line of `/skep/flows`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FlowEvent {
    /// When it happened, as an RFC 3339 timestamp with microseconds.
    pub at: String,
    /// Name of the node that observed it.
    pub node: String,
    /// `opened`, `failed`, `closed`, `dropped`, `reported`, `dns`, or `omitted`; or `sum` for all traffic of both sides in some time.
    pub kind: String,
    /// The side that opened the connection, or asked.
    pub client: Peer,
    /// The client's port.
    pub client_port: u16,
    /// The other side.
    pub server: Peer,
    /// The server's port; 0 for `dns`.
    pub server_port: u16,
    /// The Service in between.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceName>,
    /// `TCP`, `UDP`, `SCTP`, `ICMP` or a number.
    pub protocol: String,
    /// Why a packet was dropped, as in the metrics; `refused` if the server has refused a connection that has failed; `reset` if one was
    /// closed by a reset or a timeout.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The ClusterNetworkPolicy that has dropped it, or the NetworkPolicies of which none allows it, as `namespace/name`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<String>,
    /// The name of that ClusterNetworkPolicy's rule, or else its number.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub rule: String,
    /// `ingress` if the server's policies have dropped it, and `egress` for the client's.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub direction: String,
    /// Bytes that the client sent.
    pub sent_bytes: u64,
    /// Bytes that the server sent.
    pub received_bytes: u64,
    /// Time until the connection was established, or until the DNS response.
    pub seconds: f64,
    /// Round-trip time.
    pub rtt_seconds: f64,
    /// Segments that were sent again.
    pub retransmitted: u32,
    /// For `dns`: the name, type and response code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query: Option<DnsQuery>,
    /// For `omitted`: number of events that were not reported, because there were too many.
    pub omitted: u64,
    /// For `sum`: what its bytes do not tell.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sum: Option<FlowSum>,
    /// For an event that was kept: the later ones that differ only in time, figures and the client's port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repeated: Option<Repetitions>,
}

impl FlowEvent {
    /// The direction and the rule of a drop by a policy, such as `egress, rule no-db`.
    #[must_use]
    pub fn place_of_drop(&self) -> Option<String> {
        match (self.direction.as_str(), self.rule.as_str()) {
            ("", _) => None,
            (direction, "") => Some(direction.to_owned()),
            (direction, rule) => Some(format!("{direction}, rule {rule}")),
        }
    }

    /// An event for this number of others, which are missing.
    #[must_use]
    pub fn omission(at: String, omitted: u64) -> Self {
        Self { at, kind: "omitted".to_owned(), omitted, ..Self::default() }
    }

    /// Whether it is about a connection that has passed, although a reporting policy would have dropped it. It has the fields of a drop.
    #[must_use]
    pub fn is_reported(&self) -> bool {
        self.kind == "reported"
    }

    /// Whether it is about a connection that was opened, or closed in the usual way.
    #[must_use]
    pub fn is_success(&self) -> bool {
        matches!(self.kind.as_str(), "opened" | "closed") && self.reason.is_empty()
    }

    /// When it happened last.
    #[must_use]
    pub fn until(&self) -> &str {
        self.repeated.as_ref().map_or(&self.at, |repeated| &repeated.until)
    }

    /// How often it happened.
    #[must_use]
    pub fn times(&self) -> u64 {
        self.repeated.as_ref().map_or(1, |repeated| repeated.times.saturating_add(1))
    }
}

/// The connections of one client to one server in some time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FlowSum {
    /// The end of that time, as [`FlowEvent::at`].
    pub until: String,
    /// Those that were established.
    pub opened: u64,
    /// Attempts that have failed.
    pub failed: u64,
}

/// Events that are merged into an earlier one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Repetitions {
    /// Their number, without the earlier one.
    pub times: u64,
    /// When the last one happened, as [`FlowEvent::at`].
    pub until: String,
}

/// A DNS query and its response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DnsQuery {
    /// The name.
    pub name: String,
    /// Type of the record, such as `A`.
    pub record: String,
    /// Response code, such as `NXDOMAIN`.
    pub code: String,
}
