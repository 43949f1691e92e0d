//! `kubectl skep volume`: the local volumes of the nodes.

mod list;
mod moving;
mod plan;
mod progress;

use crate::Output;
use crate::agents::late;
use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use http::Method;
use skep_client::net::{MAX_RESPONSE, collect};
use skep_client::{Client as _, Collection, HttpClient, ListOptions};
use skep_object::Object;
use skep_object::local_moves::{MOVE, Move, PATH};
use skep_object::local_volumes::{NODE, PROVISIONER};
use skep_object::well_known::PROVISIONED_BY;
use skep_views::{FromTree as _, VolumeDetails};
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Action {
    /// Show the claim, node, size and use of each local volume.
    ///
    /// Also shows until when the data of deleted claims is kept, and moves that are not finished. Lists all namespaces, unless one is named.
    /// Exits with code 1 if a node does not answer. Requires permission to list persistentvolumes and to get nodes/proxy.
    List {
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: Output,
        /// List all namespaces, even if one is named.
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
    /// Move local volumes to another node.
    ///
    /// Evicts the pods that use the claim, and copies the data through this machine. Their successors start on the other node when the copy
    /// is complete. If the command is interrupted, nothing is lost, but the pods wait until you run it again. Requires permission to create
    /// nodes/proxy and to update persistentvolumes, as administrators have.
    Move {
        /// Names of the claims, or of their PersistentVolumes. Name all local claims of a pod.
        #[arg(required = true, value_name = "CLAIM")]
        claims: Vec<String>,
        /// The node that gets the volumes.
        #[arg(long, value_name = "NODE", required_unless_present = "cancel")]
        to: Option<String>,
        /// Call off an interrupted move, so that the pods run on the former node again. The other node need not answer.
        #[arg(long, conflicts_with = "to")]
        cancel: bool,
    },
}

/// `named` is the namespace of the command line, and `namespace` the one for names.
pub(crate) async fn run(
    client: &HttpClient,
    named: Option<&str>,
    namespace: &str,
    action: &Action,
) -> Result<()> {
    match action {
        Action::List { output, all_namespaces } => {
            list::run(client, named.filter(|_| !all_namespaces), *output).await
        }
        Action::Move { claims, to, .. } => moving::run(client, namespace, claims, to.as_deref()).await,
    }
}

/// Sends a request to a path below [`PATH`] of a node's agent.
async fn call(
    client: &HttpClient,
    node: &str,
    method: Method,
    path: &str,
    body: Bytes,
    limit: Duration,
) -> Result<Bytes> {
    let path = format!("{}{PATH}{path}", Collection::core("nodes").object(node).sub("proxy").path());
    let work = async {
        collect(client.send(method, &path, "application/octet-stream", body).await?, MAX_RESPONSE).await
    };
    match tokio::time::timeout(limit, work).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(status)) if status.message.starts_with("404 page") => {
            bail!("node {node}: its agent is too old; upgrade it")
        }
        Ok(Err(status)) => bail!("node {node}: {}", status.message.trim()),
        Err(_) => bail!("node {node}: {}", late(limit).message),
    }
}

/// The bytes that the volumes of a node use, by name.
async fn uses(client: &HttpClient, node: &str) -> Result<BTreeMap<String, u64>> {
    let answer = call(client, node, Method::GET, "", Bytes::new(), client.timeout()).await?;
    serde_json::from_slice(&answer).with_context(|| format!("invalid response from node {node}"))
}

fn persistent_volumes() -> Collection {
    Collection::core("persistentvolumes")
}

/// The PersistentVolumes that Skep has made.
async fn local_volumes(client: &HttpClient) -> Result<Vec<VolumeDetails>> {
    let all = client.list(&persistent_volumes(), &ListOptions::default()).await;
    let all = all.map_err(|status| anyhow!("cannot list PersistentVolumes: {}", status.message))?;
    let all = all.items.iter().map(|volume| decode(volume));
    Ok(all.filter(|volume| volume.metadata.annotations.get(PROVISIONED_BY) == Some(PROVISIONER)).collect())
}

/// Decodes a volume from its tree, since only that has the resource version, which patches need.
fn decode(volume: &Object) -> VolumeDetails {
    VolumeDetails::from_tree(&volume.value())
}

/// The node that has the data of a volume.
fn node_of(volume: &VolumeDetails) -> Option<&str> {
    volume.metadata.annotations.get(NODE)
}

/// The unfinished move of a volume.
fn move_of(volume: &VolumeDetails) -> serde_json::Result<Option<Move>> {
    volume.metadata.annotations.get(MOVE).map(serde_json::from_str).transpose()
}

/// Bytes in the units of claims.
fn size_text(bytes: u64) -> String {
    let power = bytes.max(1).ilog(1024);
    let value = bytes as f64 / 1024_f64.powi(power.cast_signed());
    let unit = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"][power as usize];
    format!("{value:.*}{unit}", usize::from(power > 0 && value < 9.95))
}

/// The command that continues the move of a volume to a node, or calls it off.
fn command(volume: &VolumeDetails, to: Option<&str>) -> String {
    let (namespace, claim) = volume.claim();
    let subject =
        if volume.is_bound() { format!("{claim} -n {namespace}") } else { volume.metadata.name.to_string() };
    format!(
        "`kubectl skep volume move {subject} {}`",
        to.map_or("--cancel".to_owned(), |to| format!("--to {to}"))
    )
}
