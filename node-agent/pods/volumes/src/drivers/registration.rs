//! Registers CSI drivers, and tells the API server about them: in the Node and in the CSINode object.

use super::{Driver, Drivers, LIMIT};
use crate::core::csi::messages::{NodeGetCapabilitiesRequest, NodeGetInfoRequest, NodeGetInfoResponse};
use crate::core::csi::{Capabilities, PLUGIN, node_info};
use serde_json::json;
use skep_client::{ClientExt, Collection, Informer, Patch, WriteOptions};
use skep_macros::dyn_async;
use skep_object::{Object, Status};
use skep_pods_api_client::Api;
use skep_pods_plugins::PluginHandler;
use skep_pods_plugins::grpc::{CallError, call};
use skep_pods_plugins::messages::Plugin;
use skep_views::storage::CsiNode;
use skep_views::{FromTree, Header, View};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// How often a change is tried again when somebody else has changed the object meanwhile.
const ATTEMPTS: usize = 10;
/// Delay before the next attempt.
const RETRY: Duration = Duration::from_millis(100);
/// Interval between checks of the Node object.
const CHECK: Duration = Duration::from_secs(10);

/// Registers CSI drivers.
pub struct DriverRegistration {
    /// The API.
    pub api: Api,
    /// The drivers that are registered.
    pub drivers: Drivers,
}

#[dyn_async]
impl PluginHandler for DriverRegistration {
    fn kind(&self) -> &'static str {
        PLUGIN
    }

    async fn register(&self, plugin: &Plugin) -> Result<(), String> {
        if !plugin.supports("1") {
            return Err(format!(
                "the CSI driver {} supports the versions {:?} of CSI; this node needs 1.x",
                plugin.name, plugin.versions
            ));
        }
        let ask = |error: CallError| format!("the CSI driver {} does not answer: {error}", plugin.name);
        let info = call(&plugin.endpoint, NodeGetInfoRequest {}, LIMIT).await.map_err(ask)?;
        let able = call(&plugin.endpoint, NodeGetCapabilitiesRequest {}, LIMIT).await.map_err(ask)?;
        if info.node_id.is_empty() {
            return Err(format!("the CSI driver {} has no id for this node", plugin.name));
        }
        self.report(&plugin.name, Some(&info)).await?;
        let (plugin, asked) = (plugin.clone(), Some(Instant::now()));
        self.drivers.add(Driver { plugin, info, asked, capabilities: Capabilities::read(&able) });
        Ok(())
    }

    async fn unregister(&self, plugin: &Plugin) {
        if !self.drivers.remove(plugin) {
            return;
        }
        if let Err(error) = self.report(&plugin.name, None).await {
            tracing::warn!(driver = %plugin.name, %error, "cannot remove a CSI driver from the node's objects");
        }
    }
}

impl DriverRegistration {
    /// Spawns the tasks that keep the drivers in the Node and in the CSINode object up to date. `nodes` contains the node.
    pub fn spawn_updates(self: &Arc<Self>, nodes: Informer) {
        tokio::spawn(self.clone().keep_reported(nodes));
        tokio::spawn(self.clone().keep_limits());
    }

    /// Creates the CSINode, and adds the drivers again whenever the Node object was created anew.
    async fn keep_reported(self: Arc<Self>, nodes: Informer) {
        // Uid of the Node that has a CSINode.
        let mut complete = String::new();
        loop {
            sleep(CHECK).await;
            let Some(node) = nodes.get("", self.api.node()) else { continue };
            if complete != *node.meta().uid {
                // Provisioners need it on nodes without drivers, too: without one, they let the scheduler choose again and again.
                match self.csi_node().await {
                    Ok(_) => complete = node.meta().uid.to_string(),
                    Err(status) => tracing::warn!(%status, "cannot create the CSINode; retrying"),
                }
            }
            let node = Header::decode(&node).metadata;
            for driver in &self.drivers.all() {
                let name = &driver.plugin.name;
                if !node_info::has_driver(&node, name)
                    && let Err(error) = self.report(name, Some(&driver.info)).await
                {
                    tracing::warn!(driver = %name, %error, "cannot add a CSI driver to the node's objects; retrying");
                }
            }
        }
    }

    /// Adds a driver to the objects of this node, or removes it if `info` is `None`.
    pub(super) async fn report(
        &self,
        driver: &str,
        info: Option<&NodeGetInfoResponse>,
    ) -> Result<(), String> {
        let mut attempt = 1;
        loop {
            let reported = match self.change_node(driver, info).await {
                Ok(Ok(())) => self.change_csi_node(driver, info).await,
                Ok(Err(why)) => return Err(why),
                Err(status) => Err(status),
            };
            match reported {
                Ok(()) => return Ok(()),
                // The objects have changed since they were read.
                Err(status) if attempt < ATTEMPTS && (status.is_conflict() || status.is_already_exists()) => {
                }
                Err(status) => return Err(status.message.clone()),
            }
            attempt += 1;
            sleep(RETRY).await;
        }
    }

    /// Changes labels and annotation of the Node. The inner error is that of a driver whose labels contradict those of the node.
    async fn change_node(
        &self,
        driver: &str,
        info: Option<&NodeGetInfoResponse>,
    ) -> Result<Result<(), String>, Status> {
        let target = Collection::core("nodes").object(self.api.node());
        let node = Header::from_tree(&self.api.client().get(&target).await?.value()).metadata;
        match node_info::node_patch(&node, driver, info) {
            Ok(Some(patch)) => {
                self.api.client().patch(&target, &Patch::Merge(patch), &WriteOptions::default()).await?;
                Ok(Ok(()))
            }
            Ok(None) => Ok(Ok(())),
            Err(why) => Ok(Err(why)),
        }
    }

    async fn change_csi_node(&self, driver: &str, info: Option<&NodeGetInfoResponse>) -> Result<(), Status> {
        let target = csi_nodes().object(self.api.node());
        let mut present = self.csi_node().await?;
        for drivers in node_info::driver_lists(&present, driver, info) {
            let version = &present.metadata.resource_version;
            let patch =
                Patch::Merge(json!({"metadata": {"resourceVersion": version}, "spec": {"drivers": drivers}}));
            present =
                read_csi_node(self.api.client().patch(&target, &patch, &WriteOptions::default()).await?);
        }
        Ok(())
    }

    /// The CSINode of this node, which is created if it is missing.
    async fn csi_node(&self) -> Result<CsiNode, Status> {
        let (client, name) = (self.api.client(), self.api.node());
        let node = client.get(&Collection::core("nodes").object(name)).await?;
        let owners = [json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": &*node.meta().uid})];
        let target = csi_nodes().object(name);
        let Some(found) = client.find(&target).await?.map(read_csi_node) else {
            let body = json!({
                "apiVersion": "storage.k8s.io/v1", "kind": "CSINode",
                "metadata": {"name": name, "ownerReferences": owners}, "spec": {"drivers": []},
            });
            return client.create(&csi_nodes(), body, &WriteOptions::default()).await.map(read_csi_node);
        };
        if *found.metadata.owners == owners {
            return Ok(found);
        }
        // With an earlier Node object as its owner, it would be deleted soon.
        let version = &found.metadata.resource_version;
        let patch =
            Patch::Merge(json!({"metadata": {"resourceVersion": version, "ownerReferences": owners}}));
        client.patch(&target, &patch, &WriteOptions::default()).await.map(read_csi_node)
    }
}

/// Through a tree, which has the resource version.
fn read_csi_node(object: Arc<Object>) -> CsiNode {
    CsiNode::from_tree(&object.value())
}

fn csi_nodes() -> Collection {
    Collection::of("storage.k8s.io", "v1", "csinodes")
}
