//! The pod CIDRs of a cluster: those of `--cluster-cidr`, and those that an administrator has added to the ConfigMap
//! `kube-system/skep-config`.

use crate::{Client, Collection, Informer};
use serde_json::Value;
use skep_base::cidr::{self, IpNet};
use skep_base::file::{self, Durability};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::watch;

/// Namespace of the ConfigMap.
pub const NAMESPACE: &str = "kube-system";
/// Name of the ConfigMap.
pub const CONFIG_MAP: &str = "skep-config";
/// Its key with the added CIDRs, separated by commas.
pub const ADDED: &str = "added-cluster-cidrs";
/// Its annotation with a warning, while few nodes can still get a pod CIDR.
pub const SHORTAGE: &str = "skep.dev/pod-cidr-shortage";
/// Maximum number of added CIDRs.
pub const MAX_ADDED: usize = 64;

/// The file in a data directory with the added CIDRs, for a start without the API server.
const FILE: &str = "added-cluster-cidrs";

/// The items of a list of CIDRs.
pub fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// The list of added CIDRs in the ConfigMap.
pub fn added(config_map: &Value) -> &str {
    config_map["data"][ADDED].as_str().unwrap_or_default()
}

/// The warning in the ConfigMap that the pod CIDRs are nearly exhausted.
pub fn shortage(config_map: &Value) -> Option<&str> {
    config_map["metadata"]["annotations"][SHORTAGE].as_str()
}

/// `first`, and the valid CIDRs of `added` that are of their IP families. Other control planes do not validate the list.
fn combine(first: &[IpNet], added: &str) -> Vec<IpNet> {
    let has_family = |net: &IpNet| first.iter().any(|known| known.max_prefix_len() == net.max_prefix_len());
    let added = items(added).filter_map(cidr::parse_exact).filter(has_family).take(MAX_ADDED);
    first.iter().copied().chain(added).collect()
}

/// The current pod CIDRs, those of `--cluster-cidr` first. Each clone has its own record of which changes it has seen.
#[derive(Clone, Debug)]
pub struct PodCidrs(watch::Receiver<Vec<IpNet>>);

/// CIDRs that never change.
impl From<Vec<IpNet>> for PodCidrs {
    fn from(all: Vec<IpNet>) -> Self {
        PodCidrs(watch::channel(all).1)
    }
}

impl PodCidrs {
    /// `first`, and the added CIDRs that [`PodCidrs::follow`] has stored in this directory.
    pub fn stored(first: &[IpNet], data_dir: &Path) -> Vec<IpNet> {
        combine(first, &std::fs::read_to_string(data_dir.join(FILE)).unwrap_or_default())
    }

    /// Starts with the stored CIDRs, and follows the ConfigMap.
    pub fn follow(client: Arc<dyn Client>, first: Vec<IpNet>, data_dir: &Path) -> Self {
        let (publish, current) = watch::channel(Self::stored(&first, data_dir));
        let maps = Collection::core("configmaps").within(NAMESPACE);
        let informer = Informer::start(client, maps, "", &format!("metadata.name={CONFIG_MAP}"));
        let (mut changes, path) = (informer.subscribe(), data_dir.join(FILE));
        tokio::spawn(async move {
            informer.synced().await;
            loop {
                let map = informer.get(NAMESPACE, CONFIG_MAP).map(|map| map.value()).unwrap_or_default();
                let all = combine(&first, added(&map));
                if *publish.borrow() != all {
                    tracing::info!(cidrs = ?all, "the pod CIDRs of the cluster have changed");
                    if let Err(error) =
                        file::replace(&path, added(&map).as_bytes(), 0o644, Durability::OldOrNew)
                    {
                        tracing::warn!(%error, path = %path.display(), "cannot store the added pod CIDRs");
                    }
                    publish.send_replace(all);
                }
                if changes.recv().await.is_none() {
                    return;
                }
            }
        });
        PodCidrs(current)
    }

    /// All CIDRs.
    pub fn all(&self) -> Vec<IpNet> {
        self.0.borrow().clone()
    }

    /// Whether one of the CIDRs meets a condition.
    pub fn any(&self, meets: impl FnMut(&IpNet) -> bool) -> bool {
        self.0.borrow().iter().any(meets)
    }

    /// Waits for a change that this clone has not seen. No change is lost if the future is dropped.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_cidrs_are_ignored() {
        let first = [cidr::parse("10.244.0.0/16").unwrap()];
        let all = combine(&first, " 10.128.0.0/11, x, 10.1.0.1/16,fd00::/56,,10.2.0.0/16");
        assert_eq!(format!("{all:?}"), "[10.244.0.0/16, 10.128.0.0/11, 10.2.0.0/16]");
        assert_eq!(combine(&first, &"10.2.0.0/16,".repeat(1000)).len(), 1 + MAX_ADDED);
    }
}
