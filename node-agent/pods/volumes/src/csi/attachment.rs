//! Attached volumes: the agent tells the control plane which ones it uses, and waits for new ones.

use crate::Volumes;
use crate::core::csi::attachment::{exceeds_limit, is_listed, metadata, ready};
use crate::core::csi::request::Texts;
use crate::core::csi::{CsiRecord, layout};
use crate::core::views::Attachment;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use skep_client::{ClientExt, Collection, Informer, Patch, WriteOptions};
use skep_pods_lifecycle::pod::admit::Rejection;
use skep_pods_lifecycle::pod::sandbox::{PodId, id};
use skep_views::{FromTree, NodeDetails, View};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

/// How long a pod waits for a volume to be attached before it says so.
const LIMIT: Duration = Duration::from_secs(120);
/// Interval between looks at the attachment.
const PERIOD: Duration = Duration::from_secs(1);
/// Interval between checks of the Node object.
const CHECK: Duration = Duration::from_secs(10);

/// The last written `status.volumesInUse`.
pub(crate) type InUse = Arc<Mutex<Option<Vec<String>>>>;

impl Volumes {
    /// Spawns the task that keeps `status.volumesInUse` of this node up to date. `nodes` contains the node.
    pub fn spawn_in_use_report(&self, nodes: Informer) {
        tokio::spawn(self.clone().keep_volumes_in_use(nodes));
    }

    async fn keep_volumes_in_use(self, nodes: Informer) {
        loop {
            sleep(CHECK).await;
            let Some(node) = nodes.get("", self.api.node()) else { continue };
            if *NodeDetails::decode(&node).status.volumes_in_use != *self.claims.attached() {
                // The Node object may have been created anew.
                *self.in_use.lock().await = None;
                self.try_report_in_use().await;
            }
        }
    }

    /// Writes which volumes must stay attached; a failure is repaired later.
    pub(crate) async fn try_report_in_use(&self) {
        if let Err(error) = self.report_in_use().await {
            tracing::debug!(%error, "cannot report the volumes in use");
        }
    }

    /// Writes which volumes must stay attached, if that has changed.
    async fn report_in_use(&self) -> Result<(), String> {
        let mut written = self.in_use.lock().await;
        let names = self.claims.attached();
        if written.as_ref() == Some(&names) {
            return Ok(());
        }
        let target = Collection::core("nodes").object(self.api.node()).sub("status");
        let patch = Patch::Merge(json!({"status": {"volumesInUse": names}}));
        let patched = self.api.client().patch(&target, &patch, &WriteOptions::default()).await;
        patched.map_err(|status| format!("cannot report the volumes in use: {}", status.message))?;
        *written = Some(names);
        Ok(())
    }

    /// Waits until a pod's volume is attached; returns what the driver's controller says about it. `None` if the driver's volumes need not
    /// be attached any more.
    pub(super) async fn wait_until_attached(
        &self,
        pod: &Pod,
        record: &CsiRecord,
    ) -> Result<Option<Texts>, String> {
        // Before the look at the Node: otherwise, the volume could be detached in between.
        self.report_in_use().await?;
        let end = Instant::now() + LIMIT;
        loop {
            let found = self.attachment(record).await;
            // Its CSIDriver may be newer than the pod.
            let is_obsolete =
                self.driver_policy(&record.driver).await.is_ok_and(|policy| !policy.spec.attaches());
            let why = match ready(found, is_obsolete) {
                Ok(metadata) => return Ok(metadata),
                Err(why) => why,
            };
            if self.is_ending(pod).await {
                return Err("the pod is being deleted".into());
            }
            if Instant::now() >= end {
                return Err(format!(
                    "timed out waiting for the volume {} to be attached to this node: {why}",
                    record.handle
                ));
            }
            sleep(PERIOD).await;
        }
    }

    /// Lets the control plane detach the volume of a running pod, because its driver does not attach volumes any more.
    pub(super) async fn allow_detaching(&self, uid: &str, volume: &str) -> Result<(), String> {
        let changed = self.claims.change(uid, volume, |claimed| {
            if let Some(record) = &mut claimed.csi {
                record.is_attached = false;
            }
        });
        changed.map_err(|error| format!("cannot record that the volume may be detached: {error}"))?;
        self.try_report_in_use().await;
        Ok(())
    }

    /// Whether a pod is being deleted, as far as the API server answers.
    async fn is_ending(&self, pod: &Pod) -> bool {
        let PodId { namespace, name, uid } = id(pod);
        match self.api.get_pod(namespace, name).await {
            Ok(Some(found)) => found.metadata.deletion_timestamp.is_some() || id(&found).uid != uid,
            Ok(None) => true,
            // A node may not ask for a pod that is gone.
            Err(status) => status.code == 403,
        }
    }

    async fn attachment(&self, record: &CsiRecord) -> Result<Texts, String> {
        let node = self.api.get_node().await.map_err(|status| status.message.clone())?;
        if !is_listed(&NodeDetails::from_tree(&node.unwrap_or_default()), &record.unique_name()) {
            return Err("volume not attached according to node status".into());
        }
        metadata(&self.find_attachment(record).await?.ok_or("the VolumeAttachment does not exist")?)
    }

    async fn find_attachment(&self, record: &CsiRecord) -> Result<Option<Attachment>, String> {
        let name = layout::attachment_name(&record.driver, &record.handle, self.api.node());
        let target = Collection::of("storage.k8s.io", "v1", "volumeattachments").object(name);
        let found = self.api.client().find(&target).await.map_err(|status| status.message.clone())?;
        Ok(found.as_deref().map(Attachment::decode))
    }

    /// Why a pod that waits for its volumes cannot run on this node: a driver has attached as many as it can. Another pod would be sent here
    /// again, unless the scheduler learns the driver's new maximum (`nodeAllocatableUpdatePeriodSeconds`).
    pub async fn attach_limit(&self, pod: &Pod) -> Option<Rejection> {
        for (volume, claimed) in self.claims.of_pod(id(pod).uid) {
            let Some(record) = claimed.csi.filter(|csi| csi.is_attached && !csi.is_mounted) else { continue };
            let policy = self.driver_policy(&record.driver).await.ok();
            if policy.is_none_or(|policy| policy.spec.limit_seconds.is_none()) {
                continue;
            }
            let attachment = self.find_attachment(&record).await.ok().flatten();
            if attachment.is_some_and(|attachment| exceeds_limit(&attachment)) {
                self.drivers.outdate_limit(&record.driver);
                let driver = record.driver;
                let why =
                    format!("the CSI driver {driver} cannot attach more volumes to this node: {volume:?}");
                return Some(Rejection::new("VolumeAttachmentLimitExceeded", why));
            }
        }
        None
    }
}
