//! Nodes whose pods Skep's own agent runs, with the role `node`. It also provides their network and Services, so an agent with another role
//! changes nothing there.

use crate::flags::Flags;
use crate::plain_http;
use crate::status::AgentStatus;
use skep_client::{Client, Collection, HttpClient};
use skep_views::{FieldManagers, View as _};
use std::time::Duration;

/// The field manager of what Skep's agent writes: the user agent of its API client.
const SKEP_AGENT: &str = "skep-agent";
/// Interval of the checks whether a kubelet has taken the node over.
const PERIOD: Duration = Duration::from_secs(10);
/// Delay before a failed request is repeated.
const RETRY: Duration = Duration::from_secs(1);

/// Waits until the node has a kubelet. Until then this agent is ready, because its DaemonSet needs nothing more on this node.
pub(super) async fn wait_for_kubelet(flags: &Flags, client: &HttpClient) {
    if !is_skep_node(client, &flags.node_name).await {
        return;
    }
    tracing::info!(
        "Skep's own agent runs this node and provides its network and Services; this one changes nothing until a kubelet takes over"
    );
    let status = AgentStatus::default();
    let ready = async {
        let listener = super::listen(flags, &status).await;
        plain_http::serve(listener, plain_http::liveness).await;
    };
    let replaced = async {
        while is_skep_node(client, &flags.node_name).await {
            tokio::time::sleep(PERIOD).await;
        }
    };
    tokio::select! {
        () = ready => {}
        () = replaced => {}
    }
    tracing::info!("a kubelet runs this node now");
}

/// Whether Skep's agent runs the pods of a node. Retries until the API server answers.
async fn is_skep_node(client: &HttpClient, node: &str) -> bool {
    let leases = Collection::of("coordination.k8s.io", "v1", "leases").within("kube-node-lease");
    let mut has_warned = false;
    loop {
        match client.get(&leases.object(node)).await {
            Ok(lease) => return is_renewed_by_skep(&FieldManagers::decode(&lease)),
            Err(error) if !std::mem::replace(&mut has_warned, true) => {
                tracing::warn!(
                    error = %error.message,
                    "cannot read the node's lease, which shows whether a kubelet runs the node; retrying"
                );
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Whether Skep's agent was the last one to renew the lease of a node. The agent that runs the pods of a node does so every ten seconds.
fn is_renewed_by_skep(managers: &FieldManagers) -> bool {
    managers.of_field(&["f:spec", "f:renewTime"]).any(|manager| manager.name == SKEP_AGENT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_views::FromTree as _;

    #[test]
    fn a_node_belongs_to_the_agent_that_renewed_its_lease_last() {
        let lease = |renews: &str, made: &str| {
            FieldManagers::from_tree(&json!({"metadata": {"managedFields": [
                {"manager": made, "operation": "Update", "fieldsV1": {"f:spec": {"f:holderIdentity": {}}}},
                {"manager": renews, "operation": "Update", "fieldsV1": {"f:spec": {"f:renewTime": {}}}},
            ]}}))
        };
        assert!(is_renewed_by_skep(&lease("skep-agent", "skep-agent")));
        assert!(is_renewed_by_skep(&lease("skep-agent", "kubelet")), "the node had a kubelet before");
        assert!(!is_renewed_by_skep(&lease("kubelet", "skep-agent")), "a kubelet has taken the node over");
        assert!(!is_renewed_by_skep(&FieldManagers::from_tree(&json!({"metadata": {"name": "n1"}}))));
    }
}
