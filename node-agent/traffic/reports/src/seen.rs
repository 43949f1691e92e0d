//! The connections that a node has seen, by workload: the response of `/skep/flows?seen`, and the agent's file. Times are seconds since 1970.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::{Peer, ServiceName};

/// The records of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SeenTraffic {
    /// Version of the format.
    pub version: u32,
    /// When the records begin.
    pub since: i64,
    /// When they end.
    pub until: i64,
    /// When connections were last left out or removed for lack of room.
    pub omitted_at: Option<i64>,
    /// The connections that pods and processes of the node have opened, and those of clients outside the cluster to its pods.
    pub connections: Vec<SeenConnection>,
    /// The present and former pods of the node.
    pub pods: Vec<SeenPod>,
    /// The endpoints of the Service `default/kubernetes`.
    pub api_servers: Vec<SocketAddr>,
    /// The pod CIDRs of the cluster.
    pub pod_ranges: Vec<String>,
}

/// The connections between two workloads on one port. One side may also be all nodes, a DNS name, or the rest outside the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SeenConnection {
    /// The client of the last connection.
    pub client: Peer,
    /// Its server. It has a domain only if the cluster's DNS server has answered with its address.
    pub server: Peer,
    /// The Service in between.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceName>,
    /// The server's port.
    pub port: u16,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The latest addresses of the side that is no pod.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// Whether that side had more addresses than are kept.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_more: bool,
    /// When a connection was last open.
    pub last: i64,
}

/// What network policies know of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SeenPod {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The name of its workload.
    pub workload: String,
    /// Its last labels.
    pub labels: BTreeMap<Box<str>, Box<str>>,
    /// Its named ports: name, IP protocol and number.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<(Box<str>, u8, u16)>,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// When its node started it.
    pub from: i64,
    /// When it ended, if it has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<i64>,
}
