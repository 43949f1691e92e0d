//! Requests to the agents of nodes, through the API server.

mod metrics_token;
mod viewer;

pub(crate) use viewer::Viewer;

use crate::agents::metrics_token::with_token;
use bytes::Bytes;
use http::{Method, Response};
use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use skep_base::cidr::{self, IpNet};
use skep_client::net::{MAX_RESPONSE, collect};
use skep_client::{Client as _, Collection, HttpClient, ListOptions};
use skep_object::Status;
use skep_reports::LIMITATION_HEADER;
use skep_views::{ConditionStatus, NodeDetails, View as _};
use std::sync::OnceLock;
use std::time::Duration;

/// Port for metrics and status of an agent that runs beside a kubelet.
const PORT_BESIDE_KUBELET: u16 = 10_246;

/// The problem of an answer to [`Viewer::history`] without a timeline.
pub(crate) const NO_FIGURES: &str = "its agent has sent no figures; see the agent's log";

/// Time after which a node is given up, if there is another sign that it is lost.
pub(crate) const PATIENCE: Duration = Duration::from_secs(2);

/// The path of an agent's [`NodeReport`].
///
/// [`NodeReport`]: skep_reports::NodeReport
pub(crate) const STATUS: &str = "/skep/status";

/// The warning about what the answers of agents cannot contain, once it was printed.
pub(crate) static LIMITATION: OnceLock<String> = OnceLock::new();

/// Why an agent has not answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    /// The cause and, if there is one, the remedy.
    pub(crate) message: String,
    /// Whether the user lacks a permission, so that another attempt is useless.
    pub(crate) is_forbidden: bool,
    /// Whether the program at the node's port does not serve the path.
    pub(crate) is_unknown_path: bool,
}

impl Failure {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Failure { message: message.into(), is_forbidden: false, is_unknown_path: false }
    }
}

/// A node of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Node {
    /// Its name.
    pub(crate) name: String,
    /// Changes when the node reboots or its readiness changes, which may have silently broken connections to its agent.
    pub(crate) presence: String,
    /// Whether it is not Ready because its heartbeats have stopped. A node that reports another problem still answers.
    pub(crate) is_lost: bool,
    /// The node's pod CIDRs.
    pub(crate) pod_ranges: Vec<IpNet>,
}

impl Node {
    fn of(name: &str, node: &NodeDetails) -> Self {
        let ready = node.ready_condition();
        let since = ready.and_then(|ready| ready.last_transition_time).unwrap_or_default();
        Node {
            name: name.to_owned(),
            presence: format!("{} {since}", node.status.info.boot_id),
            is_lost: ready.is_some_and(|ready| ready.status == ConditionStatus::Unknown),
            pod_ranges: node.spec.pod_cidrs.iter().filter_map(|range| cidr::parse(range)).collect(),
        }
    }
}

async fn list(client: &HttpClient) -> Result<Vec<Node>, Status> {
    let list = client.list(&Collection::core("nodes"), &ListOptions::default()).await?;
    Ok(list.items.iter().map(|node| Node::of(&node.meta().name, &NodeDetails::decode(node))).collect())
}

/// All nodes of the cluster.
pub(crate) async fn nodes(client: &HttpClient) -> anyhow::Result<Vec<Node>> {
    list(client).await.map_err(|status| anyhow::anyhow!("cannot list nodes: {}", status.message))
}

/// Reads the JSON at a path of the agent, which may have query parameters.
pub(crate) async fn read<T: DeserializeOwned>(
    client: &HttpClient,
    node: &str,
    path: &str,
) -> Result<T, Failure> {
    decode(client, open(client, node, path)).await
}

async fn decode<T: DeserializeOwned>(
    client: &HttpClient,
    response: impl Future<Output = Result<Response<Incoming>, Failure>>,
) -> Result<T, Failure> {
    let work =
        async { collect(response.await?, MAX_RESPONSE).await.map_err(|status| Failure::new(status.message)) };
    let body = in_time(client.timeout(), work).await?;
    serde_json::from_slice(&body)
        .map_err(|e| Failure::new(format!("invalid response from the node's agent: {e}")))
}

/// The answer, or a failure if it takes longer than the limit.
pub(crate) async fn in_time<T>(
    limit: Duration,
    answer: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::time::timeout(limit, answer).await.unwrap_or_else(|_| Err(late(limit)))
}

pub(crate) fn late(limit: Duration) -> Failure {
    Failure::new(format!("no answer within {} s", limit.as_secs_f64()))
}

/// Requests a path from the kubelet's port. If a kubelet answers there with 404, tries the agent's own port.
async fn open(client: &HttpClient, node: &str, path: &str) -> Result<Response<Incoming>, Failure> {
    match get(client, node, path).await {
        Err(failure) if failure.is_unknown_path => {
            let own_port = &format!("{node}:{PORT_BESIDE_KUBELET}");
            let request = |client| async move { get(&client, own_port, path).await };
            with_token(client, request).await.map_err(|failure| {
                if failure.is_forbidden {
                    return failure;
                }
                let message = format!(
                    "cannot reach Skep's agent on this node: {}; install the Helm chart, and set metricsBindAddress to an address that the API \
                     server can reach",
                    failure.message.trim()
                );
                Failure { message, ..failure }
            })
        }
        response => response.inspect(|response| {
            if let Some(text) = response.headers().get(LIMITATION_HEADER).and_then(|text| text.to_str().ok())
            {
                LIMITATION.get_or_init(|| {
                    let warning = crate::output::warning(&format!("{text}.")) + "\n";
                    eprint!("{warning}");
                    warning
                });
            }
        }),
    }
}

/// `target` is the name of a node, with a port if it is not the kubelet's.
pub(crate) async fn get(
    client: &HttpClient,
    target: &str,
    path: &str,
) -> Result<Response<Incoming>, Failure> {
    let proxy = Collection::core("nodes").object(target).sub("proxy").path();
    let response = client.send(Method::GET, &format!("{proxy}{path}"), "", Bytes::new()).await;
    response.map_err(|Status { code, message, .. }| {
        // The API server answers for a node that does not exist with the same code.
        let is_unknown_path = message.starts_with("404 page not found");
        Failure { is_forbidden: code == 403, is_unknown_path, message }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_views::FromTree as _;

    fn read(node: &Value) -> Node {
        Node::of("n", &NodeDetails::from_tree(node))
    }

    #[test]
    fn presence_of_a_node_changes_when_it_was_away() {
        let node = |boot: &str, since: &str| {
            let conditions = json!([{"type": "MemoryPressure", "lastTransitionTime": "x"},
                {"type": "Ready", "lastTransitionTime": format!("2027-01-01T00:00:0{since}Z")}]);
            let status = json!({"nodeInfo": {"bootID": boot}, "conditions": conditions});
            read(&json!({"spec": {"podCIDRs": ["10.0.0.0/24", "nonsense"]}, "status": status}))
        };
        assert_eq!(node("a", "1"), node("a", "1"));
        assert_ne!(node("a", "1").presence, node("b", "1").presence);
        assert_ne!(node("a", "1").presence, node("a", "2").presence);
        assert_eq!(node("a", "1").pod_ranges.len(), 1);
        assert_eq!(read(&Value::Null).name, "n");
    }

    #[test]
    fn only_a_node_without_heartbeats_is_lost() {
        let is_lost =
            |status| read(&json!({"status": {"conditions": [{"type": "Ready", "status": status}]}})).is_lost;
        assert_eq!(["True", "False", "Unknown"].map(is_lost), [false, false, true]);
    }
}
