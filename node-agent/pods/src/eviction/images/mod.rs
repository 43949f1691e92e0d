//! Removes unused images when their file system fills up, or when they are too old.

pub mod plan;

use crate::eviction::images::plan::{Disk, ImageInfo, Images, Policy};
use crate::workers::Pods;
use jiff::Timestamp;
use k8s_cri::v1 as cri;
use k8s_openapi::api::core::v1::Pod;
use skep_client::Severity;
use skep_pods_host::clock::steady;
use skep_pods_images::core::name::ImageName;
use skep_pods_lifecycle::pod::image_volume;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// Interval between checks.
const PERIOD: Duration = Duration::from_secs(300);

/// Ids of images that are used by containers, or as volumes (`volume_images`). Containers refer to their image by id,
/// tag or digest.
fn in_use(
    images: &[cri::Image],
    containers: &[cri::Container],
    volume_images: &BTreeSet<String>,
) -> BTreeSet<String> {
    let named: BTreeSet<&str> = containers
        .iter()
        .flat_map(|c| c.image.iter().map(|i| i.image.as_str()).chain([c.image_ref.as_str()]))
        .collect();
    let used = |i: &&cri::Image| {
        let names = i.repo_tags.iter().chain(&i.repo_digests).chain([&i.id]);
        names.into_iter().any(|n| named.contains(n.as_str()) || volume_images.contains(n))
    };
    images.iter().filter(used).map(|i| i.id.clone()).collect()
}

/// Converts an image for garbage collection. Images without a registry digest were imported manually and are
/// kept, since they could not be pulled again.
fn image_info(i: &cri::Image, sandbox: &str) -> ImageInfo {
    let kept = i.pinned || i.repo_digests.is_empty() || i.repo_tags.iter().any(|t| t == sandbox);
    ImageInfo { id: i.id.clone(), size: i.size, pinned: kept }
}

fn disk(at: &Path) -> Option<Disk> {
    let s = nix::sys::statvfs::statvfs(at).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(s.fragment_size());
    Some(Disk { capacity: bytes(s.blocks()), available: bytes(s.blocks_available()) })
}

/// Names of the images that pods use as volumes.
fn volume_images(pods: &Pods) -> BTreeSet<String> {
    let of = |pod: &Pod| -> Vec<String> {
        let all = pod.spec.iter().flat_map(image_volume::of_pod);
        let name = |text: &String| text.parse::<ImageName>().ok().map(|name| name.listed());
        all.filter_map(|(_, image)| image.reference.as_ref().and_then(name)).collect()
    };
    pods.list().iter().flat_map(|s| of(&s.pod)).collect()
}

/// Removes unused images; clones share what is known about their last use.
#[derive(Clone)]
pub struct ImageCollector {
    pods: Pods,
    policy: Policy,
    known: Arc<Mutex<Images>>,
}

impl ImageCollector {
    /// For the images on the node of these pods.
    pub fn new(pods: Pods, policy: Policy) -> Self {
        Self { pods, policy, known: Arc::default() }
    }

    /// Spawns the task that removes images periodically, from the high to the low threshold.
    pub fn spawn(&self) {
        tokio::spawn(self.clone().run());
    }

    async fn run(self) {
        loop {
            if let Err(error) = self.collect().await {
                tracing::warn!(%error, "image garbage collection failed");
            }
            tokio::time::sleep(PERIOD).await;
        }
    }

    async fn collect(&self) -> Result<(), String> {
        let mut known = self.known.lock().await;
        let now = self.update(&mut known).await?;
        let expired = known.expired(&self.policy, now);
        if !expired.is_empty() {
            let freed = self.remove(&mut known, expired).await;
            tracing::info!(freed, "images removed that were not used for long");
        }
        let cx = self.pods.context();
        let at = cx.rt.image_dir().await.map_err(|e| e.to_string())?;
        let Some(disk) = disk(&at) else {
            return Err(format!("cannot read the size of the image file system at {}", at.display()));
        };
        let to_free = Images::bytes_to_free(disk, &self.policy);
        if to_free == 0 {
            return Ok(());
        }
        let unused = known.images_to_remove(to_free, &self.policy, now);
        let freed = self.remove(&mut known, unused).await;
        tracing::info!(to_free, freed, "unused images removed");
        if freed < to_free {
            let message = format!(
                "Insufficient free disk space on the node's image filesystem ({}% of {} bytes used). Failed to free sufficient space by deleting unused images (freed {freed} bytes). Investigate disk usage, as it could be used by active images, logs, volumes, or other data.",
                disk.used_percent(),
                disk.capacity
            );
            cx.api.node_event(Severity::Warning, "FreeDiskSpaceFailed", message);
        }
        Ok(())
    }

    /// Removes all unused images, however full the disk is.
    pub(crate) async fn remove_unused(&self) -> Result<(), String> {
        let mut known = self.known.lock().await;
        let now = self.update(&mut known).await?;
        let unused = known.images_to_remove(u64::MAX, &self.policy, now);
        let freed = self.remove(&mut known, unused).await;
        tracing::info!(freed, "unused images removed");
        Ok(())
    }

    /// Records which images exist and which are in use; returns the time of that.
    async fn update(&self, known: &mut Images) -> Result<Timestamp, String> {
        let cx = self.pods.context();
        let listed_at = steady();
        let images = cx.rt.images().await.map_err(|e| e.to_string())?;
        cx.images.retain_records(&images, listed_at);
        let containers: Vec<cri::Container> =
            cx.rt.list().await.map_err(|e| e.to_string())?.into_values().flat_map(|l| l.1).collect();
        let sandbox = cx.rt.sandbox_image().await.unwrap_or_default();
        let now = steady();
        let all: Vec<ImageInfo> = images.iter().map(|i| image_info(i, &sandbox)).collect();
        known.update(&all, &in_use(&images, &containers, &volume_images(&self.pods)), now);
        Ok(now)
    }

    /// Removes images; returns the number of freed bytes.
    async fn remove(&self, known: &mut Images, images: Vec<(String, u64)>) -> u64 {
        let mut freed = 0u64;
        for (id, size) in images {
            match self.pods.context().rt.remove_image(&id).await {
                Ok(()) => {
                    known.forget(&id);
                    freed = freed.saturating_add(size);
                }
                Err(error) => tracing::warn!(%id, %error, "cannot remove image"),
            }
        }
        freed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_in_use_or_without_digest_are_kept() {
        let image = |id: &str, tag: &str, digest: &str| cri::Image {
            id: id.into(),
            repo_tags: vec![tag.into()],
            repo_digests: if digest.is_empty() { Vec::new() } else { vec![digest.into()] },
            ..cri::Image::default()
        };
        let images = [
            image("1", "a:1", "a@x"),
            image("2", "b:1", "b@y"),
            image("3", "c:1", "c@z"),
            image("4", "d:1", ""),
        ];
        let container = |name: &str, reference: &str| cri::Container {
            image: Some(cri::ImageSpec { image: name.into(), ..cri::ImageSpec::default() }),
            image_ref: reference.into(),
            ..cri::Container::default()
        };
        let used =
            in_use(&images, &[container("1", "1"), container("b:1", "b@y")], &["d:1".to_owned()].into());
        assert_eq!(used, ["1".to_owned(), "2".to_owned(), "4".to_owned()].into());
        let kept: Vec<bool> = images.iter().map(|i| image_info(i, "c:1").pinned).collect();
        assert_eq!(kept, [false, false, true, true]);
    }

    #[test]
    fn reads_disk_usage() {
        let d = disk(Path::new("/")).unwrap();
        assert!(d.capacity > 0 && d.available <= d.capacity);
        assert_eq!(disk(Path::new("/there/is/nothing")), None);
    }
}
