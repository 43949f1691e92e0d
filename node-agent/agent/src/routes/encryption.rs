//! The WireGuard interface that replaces direct routes and the VXLAN tunnel, and the node's key in its Node object.
//!
//! The interface has the addresses and the UDP port of the VXLAN tunnel. The routes to all pod CIDRs of other nodes lead into it, also while
//! a node's key is unknown: the kernel refuses such packets.

use super::tunnel;
use anyhow::Context as _;
use jiff::Timestamp;
use netlink_packet_route::link::LinkMessage;
use rtnetlink::{Handle, LinkWireguard};
use serde_json::{Value, json};
use skep_client::{Client, Collection, Informer, Patch, WriteOptions};
use skep_object::conditions::is_ready;
use skep_wireguard::key::{self, Step};
use skep_wireguard::{Device, Key, Node, State};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Name of the interface.
pub(super) const NAME: &str = "skep-wg";
/// Encapsulation overhead: IPv4 and UDP headers, and WireGuard's header and authentication tag.
pub(super) const OVERHEAD: u32 = 60;
/// Timeout of a change to the Node object. During a rotation, the node's packets to other nodes wait for it.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed rotation, since each attempt interrupts traffic.
const RETRY: Duration = Duration::from_secs(300);

/// Creates the interface if it is missing.
///
/// # Errors
/// When the kernel refuses.
pub(super) async fn ensure_interface(handle: &Handle) -> Result<LinkMessage, rtnetlink::Error> {
    if let Some(link) = tunnel::find(handle, NAME).await? {
        return Ok(link);
    }
    handle.link().add(LinkWireguard::new(NAME).build()).execute().await?;
    tunnel::find(handle, NAME).await?.ok_or(rtnetlink::Error::RequestFailed)
}

/// Gives the interface a key, its port, and these nodes as peers.
///
/// # Errors
/// When the kernel refuses.
pub(super) async fn sync(port: u16, nodes: Vec<Node>) -> io::Result<State> {
    with_device(move |device| device.sync(port, &nodes)).await
}

async fn with_device<T: Send + 'static>(
    work: impl FnOnce(&Device) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(move || work(&Device::open(NAME)?)).await?
}

/// Keeps the kernel's public key in the Node object, and rotates it.
pub(super) struct Publisher {
    client: Arc<dyn Client>,
    nodes: Informer,
    node: String,
    /// The last failed rotation, with its error.
    failed: Option<(Instant, String)>,
    is_behind: bool,
}

impl Publisher {
    pub(super) fn new(client: Arc<dyn Client>, nodes: Informer, node: String) -> Self {
        Self { client, nodes, node, failed: None, is_behind: false }
    }

    /// Whether publishing the kernel's key has failed, which cuts the node's pods off.
    pub(super) fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Takes the step that is due for a kernel with the key `own`, or without encryption. Returns the problem if it fails.
    pub(super) async fn reconcile(&mut self, own: Option<Key>) -> Option<String> {
        self.is_behind = false;
        let is_any_down = || self.nodes.list().iter().any(|node| !is_ready(&node.value()));
        let step = |node: &Value| key::step(node, own, Timestamp::now(), is_any_down);
        let due = step(&self.nodes.get("", &self.node)?.value())?;
        if let Some((_, problem)) = self.failed.as_ref().filter(|(at, _)| at.elapsed() < RETRY)
            && due == Step::Rotate
        {
            return Some(problem.clone());
        }
        // The informer may be behind the last step. An empty patch also shows that the API server accepts one.
        let done = match self.patch(json!({})).await.map(|node| step(&node)) {
            Ok(None) => Ok(()),
            Ok(Some(Step::Publish(key))) => self.publish(Some(key)).await,
            Ok(Some(Step::Withdraw)) => self.publish(None).await,
            Ok(Some(Step::Rotate)) => self.rotate().await,
            Err(error) => Err(error),
        };
        let error = done.err()?;
        Some(match due {
            Step::Publish(_) => {
                self.is_behind = true;
                format!(
                    "other nodes cannot reach pods here until the WireGuard key is in the Node object: {error:#}"
                )
            }
            Step::Withdraw => format!(
                "cannot remove the former WireGuard key from the Node object ({error:#}): run `kubectl annotate node {} {}-`",
                self.node,
                key::PUBLIC
            ),
            Step::Rotate => {
                let problem =
                    format!("cannot rotate the WireGuard key; the former one stays in use: {error:#}");
                self.failed.insert((Instant::now(), problem)).1.clone()
            }
        })
    }

    /// The kernel gets the new key first. Until a peer has it too, packets from that peer arrive, and those to it are queued.
    async fn rotate(&self) -> anyhow::Result<()> {
        let (key, former) = with_device(Device::rotate).await?;
        let published = self.publish(Some(key)).await;
        if published.is_err() {
            with_device(move |device| device.restore(&former)).await?;
        }
        published
    }

    async fn publish(&self, key: Option<Key>) -> anyhow::Result<()> {
        self.patch(key::patch(key, Timestamp::now())).await?;
        tracing::info!(key = key.map(|key| key.to_string()), "updated the WireGuard key in the Node object");
        Ok(())
    }

    async fn patch(&self, patch: Value) -> anyhow::Result<Value> {
        let target = Collection::core("nodes").object(self.node.as_str());
        let (patch, options) = (Patch::Merge(patch), WriteOptions::default());
        let answer = tokio::time::timeout(TIMEOUT, self.client.patch(&target, &patch, &options)).await;
        let node = answer.context("the API server does not answer")?;
        Ok(node.map_err(|status| anyhow::anyhow!("{}", status.message))?.value())
    }
}
