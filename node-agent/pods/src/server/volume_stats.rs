//! Space in the volumes of pods: metrics with the kubelet's names, and parts of the stats summary.

use super::stats::Stats;
use super::summary::{Size, Space, VolumeSummary};
use crate::eviction::Meter;
use crate::workers::Pods;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use skep_metrics::{Exposition, Kind};
use skep_pods_volumes::{VolumeUsage, Volumes};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Adds the disk usage of the volumes that end with their pods. That of large ones may be missing at first.
pub(super) async fn add_ephemeral(stats: &mut Stats, pods: &Pods, meter: &mut Meter) {
    let all: Vec<Arc<Pod>> = pods.list().into_iter().map(|snapshot| snapshot.pod).collect();
    meter.measure(&pods.context().node, &all).await;
    for pod in &mut stats.pods {
        let files = meter.files(&pod.uid).unwrap_or_default();
        (pod.ephemeral, pod.other_files) = (files.volumes, files.other);
    }
}

/// Adds the space in the claimed volumes of all pods. They are read at the same time, because an unreachable file server delays its own.
pub(super) async fn add(stats: &mut Stats, volumes: &Volumes) {
    let found = join_all(stats.pods.iter().map(|pod| volumes.usage(&pod.uid))).await;
    for (pod, found) in stats.pods.iter_mut().zip(found) {
        pod.volumes = found;
    }
}

/// `volume` of a pod in the summary.
pub(super) fn of_pod(now: &str, namespace: &str, volumes: &[VolumeUsage]) -> Vec<VolumeSummary> {
    let volume = |v: &VolumeUsage| {
        let (inodes, inodes_free) = (v.inodes, v.inodes_free);
        let size = Size { capacity_bytes: v.capacity, available_bytes: v.available, inodes, inodes_free };
        VolumeSummary {
            name: v.name.clone(),
            pvc_ref: Some(json!({"name": v.claim, "namespace": namespace})),
            space: Space::used(now, Some(size), v.used, inodes.saturating_sub(inodes_free)),
        }
    };
    volumes.iter().map(volume).collect()
}

/// Adds `kubelet_volume_stats_*`: one sample for each claim, however many pods use it.
pub(super) fn metrics(out: &mut Exposition, stats: &Stats) {
    let mut known = BTreeSet::new();
    let all = stats.pods.iter().flat_map(|pod| pod.volumes.iter().map(move |v| (pod.namespace.as_str(), v)));
    let claims: Vec<(&str, &VolumeUsage)> =
        all.filter(|(namespace, v)| known.insert((*namespace, v.claim.as_str()))).collect();
    type Number = fn(&VolumeUsage) -> u64;
    let families: [(&str, &str, Number); 6] = [
        ("kubelet_volume_stats_capacity_bytes", "Capacity in bytes of the volume", |v| v.capacity),
        ("kubelet_volume_stats_available_bytes", "Number of available bytes in the volume", |v| v.available),
        ("kubelet_volume_stats_used_bytes", "Number of used bytes in the volume", |v| v.used),
        ("kubelet_volume_stats_inodes", "Maximum number of inodes in the volume", |v| v.inodes),
        ("kubelet_volume_stats_inodes_free", "Number of free inodes in the volume", |v| v.inodes_free),
        ("kubelet_volume_stats_inodes_used", "Number of used inodes in the volume", |v| {
            v.inodes.saturating_sub(v.inodes_free)
        }),
    ];
    for (name, help, number) in families {
        let mut family = out.family(name, Kind::Gauge, help);
        for (namespace, v) in &claims {
            family.sample(&[("namespace", namespace), ("persistentvolumeclaim", &v.claim)], number(v));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::stats::{PodStats, summary, tests::sample};
    use super::*;

    #[test]
    fn a_claim_of_two_pods_is_counted_once() {
        let usage = VolumeUsage {
            name: "data".into(),
            claim: "data-web-0".into(),
            capacity: 100,
            available: 30,
            used: 60,
            inodes: 10,
            inodes_free: 4,
        };
        let mut stats = sample();
        stats.pods[0].volumes = vec![usage.clone()];
        stats.pods.push(PodStats { namespace: "d".into(), volumes: vec![usage], ..PodStats::default() });
        let mut out = Exposition::default();
        metrics(&mut out, &stats);
        let text = out.into_text();
        for (name, value) in [("used_bytes", 60), ("available_bytes", 30), ("inodes_used", 6)] {
            let line = format!(
                r#"kubelet_volume_stats_{name}{{namespace="d",persistentvolumeclaim="data-web-0"}} {value}"#
            );
            assert_eq!(text.lines().filter(|one| *one == line).count(), 1, "{line} in {text}");
        }
        let volume = &json!(summary(&stats, "2026-01-02T00:00:00Z"))["pods"][0]["volume"][0];
        assert_eq!(volume["pvcRef"], json!({"name": "data-web-0", "namespace": "d"}));
        assert_eq!((&volume["usedBytes"], &volume["inodesUsed"]), (&json!(60), &json!(6)));
    }
}
