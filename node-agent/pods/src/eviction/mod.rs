//! Node-pressure eviction: ends pods when the node runs short of memory, disk or process ids, or when they exceed their limits
//! for disk. The decisions are pure functions in [`crate::eviction::core`].

mod claims;
pub mod core;
mod deleted;
mod disk;
pub mod images;
mod levels;
mod reserve;

use crate::cgroup::usage;
use crate::eviction::core::thresholds::{Policy, Threshold};
use crate::eviction::core::victim::{self, Annotations, Candidate};
use crate::eviction::core::{ContainerUsage, Levels, PodUsage, Signal, pressure, storage};
use crate::eviction::images::ImageCollector;
use crate::pressure::{Condition, EVICTED};
use crate::workers::Pods;
use crate::workers::admission::{has_released_volumes, has_terminated};
use crate::workers::worker::{Message, Termination};
pub(crate) use disk::Meter;
use jiff::SignedDuration;
use k8s_cri::v1 as cri;
use k8s_openapi::api::core::v1::Pod;
use levels::ImageDisk;
use skep_client::Severity;
use skep_pods_host::disk_usage::DiskUsage;
use skep_pods_host::machine::Level;
use skep_pods_lifecycle::pod::observed::State;
use skep_pods_lifecycle::pod::rules;
use skep_pods_lifecycle::pod::sandbox::{self, PodId, id};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Interval between checks.
const PERIOD: Duration = Duration::from_secs(10);
/// How long to wait for the end of evicted pods before the next check, in addition to their grace period.
const END_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest grace period in seconds to wait for: pods may ask for years, but the node needs its resources.
const LONGEST_GRACE: i64 = 600;
/// How long to wait until the containers of terminated pods are removed.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to look for deleted files that are open.
const DELETED_TIMEOUT: Duration = Duration::from_secs(5);
/// For how long no pod must be worth evicting before the node says so. The runtime measures writable layers only every ten seconds.
const HOPELESS: Duration = Duration::from_secs(15);
/// Grace period in seconds of pods that have to end at once.
const IMMEDIATE: i64 = 1;

/// Watches the node's resources and evicts pods.
pub struct Evictor {
    pods: Pods,
    policy: Policy,
    images: ImageCollector,
    image_disk: Option<ImageDisk>,
    history: pressure::History,
    meter: Meter,
    search: Option<tokio::task::JoinHandle<HashMap<String, u64>>>,
    /// Evicted pods that still exist: their grace periods in seconds by uid. One that cannot be stopped is not evicted again.
    evicted: HashMap<String, i64>,
    /// Since when a shortage has had no pod to evict.
    without_victim: Option<Instant>,
}

impl Evictor {
    /// For these pods; `images` removes unused images first.
    pub fn new(pods: Pods, policy: Policy, images: ImageCollector) -> Self {
        Self {
            pods,
            policy: policy.with_pod_memory(),
            images,
            image_disk: None,
            history: pressure::History::default(),
            meter: Meter::default(),
            search: None,
            evicted: HashMap::new(),
            without_victim: None,
        }
    }

    /// Spawns the tasks, which run until the agent exits.
    pub fn spawn(self) {
        tokio::spawn(reserve::keep(self.pods.clone()));
        tokio::spawn(claims::enforce(self.pods.clone()));
        tokio::spawn(self.run());
    }

    async fn run(mut self) {
        // The node reports a shortage at once, but evicts no pod before it knows the state of all.
        self.observe().await;
        tokio::time::sleep(PERIOD).await;
        loop {
            let evicted = self.check().await;
            if evicted.is_empty() {
                tokio::time::sleep(PERIOD).await;
            } else {
                self.wait_for_end(&evicted).await;
            }
        }
    }

    /// Reads the levels and updates the node's conditions. Returns the levels, and the thresholds for which pods have to be
    /// evicted.
    async fn observe(&mut self) -> (Levels, Vec<Threshold>) {
        let cx = self.pods.context();
        if self.image_disk.is_none() {
            self.image_disk = ImageDisk::find(cx).await;
        }
        let levels = levels::read(cx, self.image_disk.as_ref());
        let now = SignedDuration::try_from(cx.began.elapsed()).unwrap_or_default();
        let shortages = self.history.update(&self.policy, &levels, now);
        if shortages.is_empty() {
            self.without_victim = None;
            cx.pressure.set_problem(None);
        }
        cx.pressure.set(self.history.conditions(self.policy.transition, now));
        (levels, shortages)
    }

    /// Evicts the pods that exceed their limits; if there are none and a resource runs short, one other pod. Returns the
    /// uids of the evicted pods.
    async fn check(&mut self) -> Vec<String> {
        let cx = self.pods.context().clone();
        let (levels, shortages) = self.observe().await;
        let Some(separate) = self.image_disk.as_ref().map(|disk| disk.is_separate) else {
            // The container runtime does not respond: it could neither report usage nor stop a pod.
            return Vec::new();
        };
        let all: Vec<Arc<Pod>> =
            self.pods.active("").into_iter().filter(|pod| !self.evicted.contains_key(id(pod).uid)).collect();
        self.evicted.retain(|uid, _| self.pods.by_uid(uid).is_some());
        let shortage = shortages.first().copied();
        let by_disk = shortage.is_some_and(|one| one.signal.condition() == Condition::Disk);
        let limited: Vec<Arc<Pod>> = all.iter().filter(|pod| storage::has_limits(pod)).cloned().collect();
        self.meter.measure(&cx.node, if by_disk { &all } else { &limited }).await;
        let evicted = self.enforce_limits(&limited, separate).await;
        if !evicted.is_empty() {
            return evicted;
        }

        let Some(threshold) = shortage else { return Vec::new() };
        let resource = threshold.signal.resource();
        let message = format!("Attempting to reclaim {resource}");
        cx.api.node_event(Severity::Warning, "EvictionThresholdMet", message);
        if by_disk && self.free_disk(&threshold, separate).await {
            return Vec::new();
        }
        if by_disk && all.iter().any(|pod| self.meter.files(id(pod).uid).is_none()) {
            // Without the usage of all pods, the wrong one might be evicted.
            tracing::info!("measuring the disk usage of all pods before one is evicted");
            return Vec::new();
        }
        let level = levels.get(&threshold.signal).copied().unwrap_or_default();
        self.evict_first(&all, &threshold, level, separate).await.into_iter().collect()
    }

    /// Evicts all pods that exceed a limit for disk.
    async fn enforce_limits(&mut self, limited: &[Arc<Pod>], separate: bool) -> Vec<String> {
        if limited.is_empty() {
            return Vec::new();
        }
        let Some(usage) = self.usage(limited, Condition::Disk).await else { return Vec::new() };
        let mut out = Vec::new();
        for (pod, usage) in limited.iter().zip(&usage) {
            if let Some(excess) = storage::exceeded(pod, usage, separate) {
                self.evict(pod, excess.message, None, Some(IMMEDIATE));
                self.pods.context().pressure.count(excess.signal);
                out.push(id(pod).uid.to_owned());
            }
        }
        out
    }

    /// Evicts the first pod in the order for a threshold.
    async fn evict_first(
        &mut self,
        pods: &[Arc<Pod>],
        threshold: &Threshold,
        level: Level,
        separate: bool,
    ) -> Option<String> {
        let mut usage = self.usage(pods, threshold.signal.condition()).await?;
        if threshold.signal.condition() == Condition::Disk {
            let deleted = self.deleted_files(pods).await;
            for (pod, usage) in pods.iter().zip(&mut usage) {
                usage.other += DiskUsage { bytes: deleted.get(id(pod).uid).copied().unwrap_or(0), inodes: 0 };
            }
        }
        let candidates: Vec<Candidate<'_>> =
            pods.iter().zip(&usage).map(|(pod, usage)| Candidate { pod, usage }).collect();
        let wanted = threshold.least.of(level.capacity);
        let Some(first) = victim::first(&candidates, threshold.signal, wanted, separate) else {
            if self.without_victim.get_or_insert_with(Instant::now).elapsed() < HOPELESS {
                return None;
            }
            let problem = self.hopeless(threshold);
            tracing::warn!("{problem}");
            self.pods.context().api.node_event(Severity::Warning, "EvictionFreesNothing", problem.clone());
            self.pods.context().pressure.set_problem(Some(problem));
            return None;
        };
        self.without_victim = None;
        let withheld = self.pods.context().volumes.local().withheld();
        let message = victim::message(first, threshold, level)
            + &victim::about_volumes(first.usage, threshold.signal, separate, withheld);
        let annotations = victim::annotations(first, threshold.signal);
        let grace = if threshold.is_hard() { Some(IMMEDIATE) } else { self.policy.max_grace };
        self.evict(first.pod, message, Some(annotations), grace);
        self.pods.context().pressure.count(threshold.signal.as_str());
        Some(id(first.pod).uid.to_owned())
    }

    /// Why a shortage stays although no pod is evicted.
    fn hopeless(&self, threshold: &Threshold) -> String {
        let signal = threshold.signal.as_str();
        let mut text = format!(
            "{signal} is below its threshold, but the end of no pod would change that, so none is evicted"
        );
        if threshold.signal.condition() == Condition::Disk {
            text.push_str(": free some space on the node, or move a volume");
            let largest = self.pods.context().volumes.local().largest();
            text.extend(largest.map(|it| format!("; the largest is that of claim {}", it.terms.claim)));
        }
        text
    }

    /// The bytes of deleted files that pods have open. One thread looks for them at a time, since a file server may hold it up.
    async fn deleted_files(&mut self, pods: &[Arc<Pod>]) -> HashMap<String, u64> {
        let cx = self.pods.context();
        let place = |pod: &Arc<Pod>| (id(pod).uid.to_owned(), sandbox::cgroup(pod, &cx.node));
        let (cgroups, pods) = (cx.cgroups.clone(), Vec::from_iter(pods.iter().map(place)));
        let search = move || deleted::by_pod(&cgroups, &pods);
        let task = self.search.get_or_insert_with(|| tokio::task::spawn_blocking(search));
        let Ok(found) = tokio::time::timeout(DELETED_TIMEOUT, task).await else { return HashMap::new() };
        self.search = None;
        found.unwrap_or_default()
    }

    fn evict(&mut self, pod: &Pod, message: String, shortage: Option<Annotations>, grace: Option<i64>) {
        self.evicted.insert(id(pod).uid.to_owned(), rules::grace_seconds(pod).min(grace.unwrap_or(i64::MAX)));
        terminate(&self.pods, pod, message, shortage, grace);
    }

    /// Removes what no running pod needs. Returns whether that was enough.
    async fn free_disk(&self, threshold: &Threshold, separate: bool) -> bool {
        let on_image_disk = matches!(threshold.signal, Signal::ImageDisk | Signal::ImageInodes);
        if separate && !on_image_disk {
            return false;
        }
        self.discard_terminated().await;
        if let Err(error) = self.images.remove_unused().await {
            tracing::warn!(%error, "cannot remove unused images");
        }
        let levels = levels::read(self.pods.context(), self.image_disk.as_ref());
        pressure::is_relieved(&self.policy, &levels)
    }

    /// Removes containers and logs of terminated pods.
    async fn discard_terminated(&self) {
        let left = || {
            let all = self.pods.list().into_iter();
            all.filter(|s| has_terminated(s) && !s.observed.containers.is_empty()).collect::<Vec<_>>()
        };
        for snapshot in left() {
            self.pods.send(id(&snapshot.pod).uid, Message::Discard);
        }
        let end = tokio::time::Instant::now() + DISCARD_TIMEOUT;
        while !left().is_empty() && tokio::time::Instant::now() < end {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Waits until nothing is left of evicted pods that uses the node's resources.
    async fn wait_for_end(&self, uids: &[String]) {
        let has_ended = |uid: &String| {
            let node = &self.pods.context().node;
            let pod = self.pods.by_uid(uid);
            pod.is_none_or(|s| s.observed.containers.is_empty() && has_released_volumes(&s, node))
        };
        let grace = uids.iter().filter_map(|uid| self.evicted.get(uid)).max().copied().unwrap_or(0);
        let grace = Duration::from_secs(grace.clamp(0, LONGEST_GRACE).unsigned_abs());
        let end = tokio::time::Instant::now() + END_TIMEOUT + grace;
        while tokio::time::Instant::now() < end {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if uids.iter().all(has_ended) {
                return;
            }
        }
        tracing::warn!("evicted pods have not terminated in time");
    }

    /// What the pods use of a resource, in their order; `None` if it is unknown.
    async fn usage(&self, pods: &[Arc<Pod>], resource: Condition) -> Option<Vec<PodUsage>> {
        let cx = self.pods.context();
        let stats = match self.pods.container_stats().await {
            Ok(stats) => stats,
            Err(error) if resource == Condition::Disk => {
                tracing::warn!(%error, "the container runtime reports no disk usage, so no pod is evicted because of it");
                return None;
            }
            // The memory and the processes of pods are read from their cgroups.
            Err(_) => Vec::new(),
        };
        let by_id: HashMap<&str, &cri::ContainerStats> =
            stats.iter().filter_map(|one| Some((one.attributes.as_ref()?.id.as_str(), one))).collect();
        let of_pod = |pod: &Arc<Pod>| {
            let uid = id(pod).uid;
            let files = self.meter.files(uid).unwrap_or_default();
            let observed = self.pods.by_uid(uid).map(|snapshot| snapshot.observed).unwrap_or_default();
            let running = observed.containers.iter().filter(|c| c.state == State::Running);
            let containers = running.map(|c| {
                let logs = files.logs.get(&c.name).copied().unwrap_or_default();
                container_usage(&c.name, by_id.get(c.id.as_str()).copied(), logs)
            });
            let cgroup = sandbox::cgroup(pod, &cx.node);
            let (memory, processes) = match resource {
                Condition::Disk => (0, None),
                Condition::Memory => (usage::read(&cx.cgroups, &cgroup).working_set, None),
                Condition::Pids => (0, cx.cgroups.read("pids", &cgroup, "pids.current")),
            };
            PodUsage {
                containers: containers.collect(),
                volumes: files.volumes,
                other: files.other,
                claims: if cx.volumes.local().shares_disk() {
                    cx.volumes.written_by(uid)
                } else {
                    Vec::new()
                },
                memory,
                processes: processes.and_then(|text| text.trim().parse().ok()).unwrap_or(0),
            }
        };
        Some(pods.iter().map(of_pod).collect())
    }
}

/// Evicts a pod: because of its limits, or of a shortage, which the event describes by annotations.
fn terminate(pods: &Pods, pod: &Pod, message: String, shortage: Option<Annotations>, grace: Option<i64>) {
    let PodId { namespace, name, uid } = id(pod);
    tracing::warn!(%namespace, %name, %message, "evicting pod");
    let disruption = shortage.is_some().then(|| message.clone());
    pods.context().api.annotated_warning(pod, EVICTED, message.clone(), shortage.unwrap_or_default());
    let termination = Termination { reason: EVICTED.into(), message, disruption, grace, discard: true };
    pods.send(uid, Message::Terminate(termination));
}

fn container_usage(name: &str, stats: Option<&cri::ContainerStats>, logs: DiskUsage) -> ContainerUsage {
    let value = |value: &Option<cri::UInt64Value>| value.as_ref().map_or(0, |value| value.value);
    let memory = stats.and_then(|s| s.memory.as_ref()).map_or(0, |memory| value(&memory.working_set_bytes));
    let layer = stats
        .and_then(|s| s.writable_layer.as_ref())
        .map(|layer| DiskUsage { bytes: value(&layer.used_bytes), inodes: value(&layer.inodes_used) });
    let layer = layer.unwrap_or_default();
    ContainerUsage { name: name.to_owned(), memory, layer, logs }
}
