//! Reads the traffic of nodes: all of it, or else that of one namespace, as far as the user's rights go.

use super::{Failure, Node, decode, in_time, open};
use bytes::Bytes;
use http::{Method, Response};
use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skep_client::HttpClient;
use skep_client::net::{LineStream, MAX_RESPONSE, collect, lines};
use skep_client::traffic_paths::{self, Namespaced};
use skep_object::Status;
use skep_reports::{FlowHistory, HistoryQuery, TrafficReport};
use skep_views::{FromTree as _, NodeDetails};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A user who asks for traffic; clones refer to the same one.
#[derive(Clone)]
pub(crate) struct Viewer {
    pub(crate) client: HttpClient,
    /// The namespace that is asked for if the whole cluster is forbidden.
    pub(crate) namespace: Arc<str>,
    /// Whether that has happened.
    is_limited: Arc<AtomicBool>,
}

impl Viewer {
    pub(crate) fn new(client: &HttpClient, namespace: &str) -> Self {
        Viewer { client: client.clone(), namespace: namespace.into(), is_limited: Arc::default() }
    }

    /// The same user with another connection.
    pub(crate) fn with(&self, client: HttpClient) -> Self {
        Viewer { client, ..self.clone() }
    }

    /// A sentence for a user who has got only the traffic of the namespace.
    pub(crate) fn limitation(&self) -> Option<String> {
        let text = || format!("You may see only the traffic from and to namespace {}.", self.namespace);
        self.is_limited.load(Ordering::Relaxed).then(text)
    }

    /// The names and outlines of all nodes, for a user who may not list them.
    pub(crate) async fn node_outlines(&self) -> Result<Vec<(String, NodeDetails)>, Status> {
        let path = format!("{}{}", traffic_paths::NODES, self.namespace);
        let body =
            collect(self.client.send(Method::GET, &path, "", Bytes::new()).await?, MAX_RESPONSE).await?;
        let nodes: Vec<Value> = serde_json::from_slice(&body).map_err(Status::internal)?;
        let name = |node: &Value| skep_views::Header::from_tree(node).metadata.name.to_string();
        Ok(nodes.iter().map(|node| (name(node), NodeDetails::from_tree(node))).collect())
    }

    /// All nodes of the cluster.
    pub(crate) async fn nodes(&self) -> anyhow::Result<Vec<Node>> {
        match super::list(&self.client).await {
            Err(status) if status.code == 403 => {
                let outlines = self.node_outlines().await.map_err(|_| {
                    anyhow::anyhow!(
                        "cannot list nodes: {}; bind the ClusterRole skep:traffic-viewer in the cluster or in namespace {}, \
                         or choose another namespace with -n",
                        status.message,
                        self.namespace
                    )
                })?;
                Ok(outlines.iter().map(|(name, node)| Node::of(name, node)).collect())
            }
            nodes => nodes.map_err(|status| anyhow::anyhow!("cannot list nodes: {}", status.message)),
        }
    }

    /// `report` is `edges` or `flows`, and `query` begins with a question mark unless it is empty.
    async fn open(&self, node: &str, report: &str, query: &str) -> Result<Response<Incoming>, Failure> {
        let mut refusal = None;
        if !self.is_limited.load(Ordering::Relaxed) {
            match open(&self.client, node, &format!("/skep/{report}{query}")).await {
                Err(failure) if failure.is_forbidden => refusal = Some(failure),
                response => return response,
            }
        }
        let path = Namespaced::Traffic { namespace: &self.namespace, report }.path();
        match (super::get(&self.client, node, &format!("/{path}{query}")).await, refusal) {
            (Err(failure), Some(refusal)) if failure.is_forbidden => Err(refusal),
            (Err(failure), _) if failure.is_unknown_path => {
                Err(Failure::new("its agent cannot report a single namespace; upgrade the node"))
            }
            (response, _) => response.inspect(|_| self.is_limited.store(true, Ordering::Relaxed)),
        }
    }

    async fn read<T: DeserializeOwned>(&self, node: &str, report: &str, query: &str) -> Result<T, Failure> {
        decode(&self.client, self.open(node, report, query)).await
    }

    /// The sums of a node.
    pub(crate) async fn edges(&self, node: &str) -> Result<TrafficReport, Failure> {
        self.read(node, "edges", "").await
    }

    /// The past of a node.
    pub(crate) async fn history(&self, node: &str, query: &HistoryQuery) -> Result<FlowHistory, Failure> {
        let history: FlowHistory = self.read(node, "flows", &format!("?{query}")).await?;
        if history.until != query.until {
            return Err(Failure::new("its agent keeps only the last hour; upgrade the node"));
        }
        Ok(history)
    }

    /// The events of a node as lines, until the client disconnects.
    pub(crate) async fn follow(&self, node: &str) -> Result<LineStream, Failure> {
        Ok(lines(in_time(self.client.timeout(), self.open(node, "flows", "")).await?.into_body()))
    }
}
