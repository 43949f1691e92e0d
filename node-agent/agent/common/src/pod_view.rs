//! The few fields of a Pod that the agent's network code reads. Decoding only these keeps the agent's memory small. Pure: no clock or I/O.

use serde::Deserialize;
use skep_object::{Object, ObjectError};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Spec and status of a Pod or PodPeer. A reader that needs more of the spec has its own type for it.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct PodView<S = NetworkSpec> {
    /// The spec.
    pub spec: S,
    /// The status.
    pub status: Status,
}

/// The part of the spec that says whether the pod has its own network namespace.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NetworkSpec {
    /// Whether the pod uses the node's network.
    pub host_network: Option<bool>,
}

/// Phase and addresses of a pod.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Status {
    phase: Option<Box<str>>,
    #[serde(rename = "podIPs")]
    pod_ips: Option<Vec<PodIp>>,
    #[serde(rename = "startTime")]
    start_time: Option<Box<str>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodIp {
    ip: Box<str>,
}

impl Status {
    /// Whether the pod is in a terminal phase.
    pub fn has_ended(&self) -> bool {
        matches!(self.phase.as_deref(), Some("Succeeded" | "Failed"))
    }

    /// When its node has started the pod.
    pub fn started(&self) -> Option<jiff::Timestamp> {
        self.start_time.as_ref()?.parse().ok()
    }

    /// The valid IP addresses of the pod.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.pod_ips.iter().flatten().filter_map(|one| one.ip.parse().ok())
    }
}

type Annotations = BTreeMap<Box<str>, Box<str>>;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Annotated {
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    annotations: Option<Annotations>,
}

/// The annotations of a pod.
pub fn annotations(pod: &Object) -> Result<Annotations, ObjectError> {
    let Annotated { metadata } = pod.read()?;
    Ok(metadata.annotations.unwrap_or_default())
}
