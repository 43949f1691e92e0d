//! What a node does with the first packet of a connection, as its agent reports it at `/skep/trace`. `kubectl skep trace` joins the
//! reports of the client's and the server's node.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

/// Response of `/skep/trace`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TraceReport {
    /// Name of the node.
    pub node: String,
    /// What the packet passes on this node, in this order. Steps after a failed step show what would happen next.
    pub steps: Vec<TraceStep>,
    /// The client's address as the server sees it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<IpAddr>,
    /// Where it is sent to, after translation; absent if no server is found.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub destination: Option<SocketAddr>,
    /// The node that has this address; absent if it is outside the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_node: Option<String>,
    /// The Service at the address that the client connected to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<TraceService>,
    /// Whether the eBPF programs got a test packet, too.
    pub tested: bool,
    /// Where they do something else with it than their maps say; a defect.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub contradictions: Vec<String>,
}

/// One step of a packet's way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TraceStep {
    /// What decides here, such as `egress policies`.
    pub stage: String,
    /// Whether the packet passes.
    pub outcome: TraceOutcome,
    /// What was found, with the entry that decided. Continues a sentence after `because`.
    pub finding: String,
    /// The remedy if the packet does not pass; empty otherwise.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub remedy: String,
    /// Whether it does not pass because a Service has no ready endpoint.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_endpoint: bool,
}

/// Whether a packet passes a step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TraceOutcome {
    /// The packet passes.
    #[default]
    Pass,
    /// The packet does not pass.
    Fail,
    /// The node cannot tell, or it may fail.
    Unknown,
}

/// A Service as the node's agent knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TraceService {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its resource version.
    pub version: u64,
    /// Resource versions of its EndpointSlices by name.
    pub slices: BTreeMap<String, u64>,
}

impl TraceStep {
    /// A step that the packet passes.
    #[must_use]
    pub fn pass(stage: &str, finding: impl Into<String>) -> Self {
        Self { stage: stage.to_owned(), finding: finding.into(), ..Self::default() }
    }

    /// A step that it does not pass, with the remedy.
    #[must_use]
    pub fn fail(stage: &str, finding: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { outcome: TraceOutcome::Fail, remedy: remedy.into(), ..Self::pass(stage, finding) }
    }

    /// A step that it does not pass, because a Service has no ready endpoint.
    #[must_use]
    pub fn without_endpoint(stage: &str, finding: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { lacks_endpoint: true, ..Self::fail(stage, finding, remedy) }
    }

    /// A step that may fail, with what to check.
    #[must_use]
    pub fn unknown(stage: &str, finding: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { outcome: TraceOutcome::Unknown, ..Self::fail(stage, finding, remedy) }
    }
}
