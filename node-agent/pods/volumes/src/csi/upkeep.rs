//! Volumes of running pods: drivers refresh their contents, and enlarge file systems.

use super::turns::Step;
use super::{PodVolume, Setup};
use crate::core::csi::expansion::{
    Failure, begun, due, failed, finished, is_announced, missed, requested, size,
};
use crate::core::persistent::ClaimReference;
use crate::core::views::Claim;
use crate::{VolumeError, Volumes};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Volume};
use parking_lot::Mutex;
use serde_json::Value;
use skep_client::{Collection, Patch, WriteOptions};
use skep_object::Status;
use skep_pods_lifecycle::pod::sandbox::id;
use std::collections::HashMap;
use std::sync::Arc;

/// For volumes that their drivers cannot enlarge while they are in use: the size that the claim requested then, by name of the volume.
/// Clones share them.
#[derive(Clone, Default)]
pub(crate) struct RefusedSizes(Arc<Mutex<HashMap<String, String>>>);

impl RefusedSizes {
    fn add(&self, volume: String, claim: &Claim) {
        self.0.lock().insert(volume, requested(claim).to_owned());
    }

    /// Whether another attempt would fail as well: the claim has not changed since.
    fn contains(&self, volume: &str, claim: &Claim) -> bool {
        self.0.lock().get(volume).is_some_and(|size| size == requested(claim))
    }

    /// Allows the next attempt, because a pod stops using the volume.
    pub(super) fn forget(&self, volume: &str) {
        self.0.lock().remove(volume);
    }
}

/// The sizes in bytes that volumes have on this node, by name. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Sizes(Arc<Mutex<HashMap<String, i64>>>);

impl Sizes {
    /// The size of a volume. When it is new here, that is the size of its claim.
    fn of(&self, volume: &str, claim: &Claim) -> i64 {
        let mut all = self.0.lock();
        *all.entry(volume.to_owned()).or_insert_with(|| size(claim).unwrap_or_default())
    }

    fn set(&self, volume: String, bytes: i64) {
        self.0.lock().insert(volume, bytes);
    }

    /// Forgets a volume that the last pod has released.
    pub(super) fn forget(&self, volume: &str) {
        self.0.lock().remove(volume);
    }
}

impl Volumes {
    /// Whether drivers may have to do something for the volumes of a pod while it runs.
    pub(crate) fn has_csi(&self, uid: &str) -> bool {
        self.claims.of_pod(uid).iter().any(|(_, claimed)| claimed.csi.is_some())
    }

    /// Lets drivers refresh the volumes of a running pod; failures are retried at the next call.
    pub(crate) async fn refresh_csi(&self, pod: &Pod) {
        for v in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            let claimed = self.claims.get(id(pod).uid, &v.name);
            if claimed.is_some_and(|claimed| claimed.is_ready && claimed.csi.is_some())
                && let Err(error) = self.refresh_volume(pod, v).await
            {
                tracing::debug!(volume = %v.name, %error, "cannot refresh a CSI volume");
            }
        }
    }

    async fn refresh_volume(&self, pod: &Pod, v: &Volume) -> Result<(), String> {
        let Some(claimed) = self.claims.get(id(pod).uid, &v.name) else { return Ok(()) };
        let can_grow = claimed.can_grow();
        let Some(mut record) = claimed.csi else { return Ok(()) };
        let policy = self.driver_policy(&record.driver).await?;
        let republishes = policy.spec.republishes;
        if record.is_attached && !policy.spec.attaches() {
            self.allow_detaching(id(pod).uid, &v.name).await?;
            record.is_attached = false;
        }
        let reference = ClaimReference::of(pod, v);
        let grows = match &reference {
            Some(reference) if can_grow && self.drivers.get(&record.driver)?.capabilities.expands => {
                let claim = self.api.claim::<Claim>(id(pod).namespace, &reference.name).await;
                let claim = claim.map_err(|status| status.message.clone())?;
                let name = record.unique_name();
                let is_missed = missed(&claim, self.sizes.of(&name, &claim)).is_some();
                (is_announced(&claim) || is_missed) && !self.refused_sizes.contains(&name, &claim)
            }
            _ => false,
        };
        if !republishes && !grows {
            return Ok(());
        }
        let volume = match (&reference, &v.csi) {
            (Some(reference), _) => self.csi_of_claim(pod, v, reference).await?,
            (None, Some(source)) => self.inline(pod, v, source),
            (None, None) => return Ok(()),
        };
        let mut prepared = self.prepare(pod, &volume).await?;
        if record.is_attached {
            prepared.mount.attachment = self.wait_until_attached(pod, &record).await?.unwrap_or_default();
        }
        let work = async {
            // The pod may have ended meanwhile. Nobody would unmount what is mounted now.
            if !self.claims.get(id(pod).uid, &v.name).is_some_and(|claimed| claimed.is_ready) {
                return Ok(());
            }
            if republishes && let Err(error) = self.publish(pod, &volume, &prepared).await {
                let failed = VolumeError::SetUp { volume: v.name.clone(), why: error.why.clone() };
                self.api.warning(pod, None, "FailedMount", failed.to_string());
                return Err(error.why);
            }
            if grows { self.expand(pod, &volume, &prepared).await } else { Ok(()) }
        };
        self.turns.run(&record.unique_name(), Step::SetUp, work).await.map_err(|failure| failure.why)
    }

    /// Enlarges the file system of a claim's volume if the volume has grown. Only the first node changes the claim's status.
    pub(super) async fn expand(&self, pod: &Pod, volume: &PodVolume, prepared: &Setup) -> Result<(), String> {
        if !volume.claimed.can_grow() || !prepared.driver.capabilities.expands {
            return Ok(());
        }
        let (namespace, name) = (id(pod).namespace, &volume.claimed.claim);
        let claim =
            self.api.claim::<Claim>(namespace, name).await.map_err(|status| status.message.clone())?;
        let volume_name = prepared.record.unique_name();
        let here = self.sizes.of(&volume_name, &claim);
        let due = due(&claim, &volume.source.capacity);
        let Some(bytes) = due.or_else(|| missed(&claim, here)) else { return Ok(()) };
        let secrets = self.csi_secrets(volume.source.expand_secret.as_ref()).await?;
        if let Some(patch) = begun(&claim) {
            self.patch_claim(namespace, name, patch).await?;
        }
        let staging = prepared.record.staging.as_deref();
        let request = prepared.mount.expand(staging, &volume.claimed.path, bytes, secrets);
        if let Err(error) = prepared.driver.call(request).await {
            let why = format!("NodeExpandVolume failed for volume {:?} : {error}", volume.claimed.volume);
            self.api.warning(pod, None, "VolumeResizeFailed", why.as_str());
            let now = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
            let failure = Failure::of(error.code);
            let patch = failed(&claim, &error.to_string(), failure.for_claim(&claim, bytes), &now);
            if let Some(patch) = patch.filter(|_| due.is_some()) {
                self.patch_claim(namespace, name, patch).await?;
            }
            if failure != Failure::InUse {
                return Err(why);
            }
            // The pod gets the volume with its old size.
            self.refused_sizes.add(volume_name, &claim);
            return Ok(());
        }
        self.sizes.set(volume_name, bytes);
        if due.is_some() {
            self.patch_claim(namespace, name, finished(&claim, &volume.source.capacity)).await?;
        }
        let message =
            format!("MountVolume.NodeExpandVolume succeeded for volume {:?} ", volume.claimed.volume);
        self.api.normal(pod, None, "FileSystemResizeSuccessful", message);
        Ok(())
    }

    /// Changes the status of a claim.
    pub(crate) async fn patch_claim(&self, namespace: &str, name: &str, patch: Value) -> Result<(), String> {
        let target = Collection::core("persistentvolumeclaims").item(namespace, name).sub("status");
        let patched =
            self.api.client().patch(&target, &Patch::Strategic(patch), &WriteOptions::default()).await;
        let explain = |status: Status| {
            format!("cannot update the status of the claim {namespace}/{name}: {}", status.message)
        };
        patched.map(drop).map_err(explain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_views::FromTree;

    #[test]
    fn a_volume_in_use_is_enlarged_only_after_a_change() {
        let claim =
            |size: &str| Claim::from_tree(&json!({"spec": {"resources": {"requests": {"storage": size}}}}));
        let refused = RefusedSizes::default();
        refused.add("v".to_owned(), &claim("2Gi"));
        assert!(refused.contains("v", &claim("2Gi")));
        assert!(!refused.contains("v", &claim("3Gi")) && !refused.contains("w", &claim("2Gi")));
        refused.forget("v");
        assert!(!refused.contains("v", &claim("2Gi")));
    }

    #[test]
    fn a_volume_keeps_its_size_here_until_it_is_enlarged_here() {
        let claim = |size: &str| Claim::from_tree(&json!({"status": {"capacity": {"storage": size}}}));
        let sizes = Sizes::default();
        assert_eq!(sizes.of("v", &claim("1Ki")), 1024);
        assert_eq!(sizes.of("v", &claim("2Ki")), 1024, "another node has enlarged it");
        sizes.set("v".to_owned(), 2048);
        assert_eq!(sizes.of("v", &claim("1Ki")), 2048);
        sizes.forget("v");
        assert_eq!(sizes.of("v", &claim("3Ki")), 3072);
    }
}
