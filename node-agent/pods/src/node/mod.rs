//! The Node object: registration, status and lease.
//! Source: kubelet `kubelet_node_status.go`, `nodestatus/setters.go`, KEP-589 (leases).

pub mod core;
mod runtime;

use crate::eviction::core::Signal;
use crate::eviction::core::thresholds::Policy;
use crate::node::core::health::{Health, conditions, of_runtime, own_conditions};
use crate::node::core::registration::Registration;
use crate::node::core::reported::ReportedStatus;
use crate::pressure::{Condition, NodePressure};
use futures::future::BoxFuture;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_client::{ClientExt, Collection, Informer, Patch, Severity, WriteOptions};
use skep_object::{Quantity, Status, declared_features, well_known};
use skep_pod_interfaces::Network;
use skep_pods_api_client::Api;
use skep_pods_devices::core::memory::{MEMORY, Sizes};
use skep_pods_devices::manager::Assignments;
use skep_pods_host::machine::{available_huge_pages, meminfo, read};
use skep_pods_lifecycle::pod::admit::NodeView;
use skep_pods_lifecycle::pod::huge_pages;
use skep_pods_lifecycle::pod::resources::is_extended_resource;
use skep_pods_lifecycle::pod::runtime_features::RuntimeFeatures;
use skep_pods_lifecycle::pod::sandbox::Node;
use skep_pods_runtime::cri::Runtime;
use skep_views::{ConditionStatus, FieldManagers, FromTree, Header, ObjectMeta, View};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// Facts about the machine, read once.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    /// `status.nodeInfo`.
    pub info: Value,
    /// Size of the file system with the data directory, in bytes.
    pub disk: u64,
    /// Huge pages: size and total bytes.
    pub huge: Vec<(String, u64)>,
}

const ARCH: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
/// Lease duration in seconds.
const LEASE_SECONDS: i64 = 40;
/// Interval between renewals of the lease.
const LEASE_PERIOD: Duration = Duration::from_secs(10);
/// Time limit of a renewal, as in the kubelet. If an API server exceeds it, there is time to renew the lease at another one.
const LEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between status checks, and maximum interval between status updates.
const STATUS_PERIOD: Duration = Duration::from_secs(10);
const STATUS_MAX: Duration = Duration::from_secs(300);
/// Shortest delay after a failed request to an API server, and while the node is not ready.
const REQUEST_RETRY: Duration = Duration::from_secs(1);
const UNREADY_RETRY: Duration = Duration::from_millis(500);
/// Longest of these delays.
const RETRY_MAX: Duration = Duration::from_secs(10);

/// The delay until the next attempt at something that has not succeeded for this long: a tenth of that, but at least `least`, plus up to a
/// quarter at random. All nodes of a large cluster may wait for the same thing, such as a new API server or a network plugin.
fn retry_after(least: Duration, waited: Duration) -> Duration {
    let random = u32::try_from(RandomState::new().build_hasher().finish() % 250).unwrap_or(0);
    (waited / 10).clamp(least, RETRY_MAX) * (1_000 + random) / 1_000
}

/// The shortest delay between attempts at what a node waits for, and since when it does.
type Wait = (Duration, Instant);

/// What a node waits for now. After a long wait for an API server, it should not become ready late as well.
fn next_wait(least: Duration, before: Option<Wait>, now: Instant) -> Wait {
    before.filter(|(known, _)| *known == least).unwrap_or((least, now))
}

/// `status.nodeInfo.swap`, if the machine has swap space.
fn swap(text: &str) -> Option<Value> {
    let size = meminfo(text, "SwapTotal");
    (size > 0).then(|| json!({"capacity": size}))
}

impl Facts {
    /// Reads the facts from the machine and the runtime.
    pub fn gather<'a>(rt: &'a Runtime, data_dir: &'a Path) -> BoxFuture<'a, Self> {
        Box::pin(Self::read_all(rt, data_dir))
    }

    async fn read_all(rt: &Runtime, data_dir: &Path) -> Self {
        let runtime = runtime::version(rt).await.unwrap_or_default();
        let os = read("/etc/os-release");
        let image = os
            .lines()
            .find_map(|l| l.strip_prefix("PRETTY_NAME="))
            .map_or("Linux".to_owned(), |v| v.trim_matches('"').to_owned());
        let uuid = read("/sys/class/dmi/id/product_uuid");
        let machine = read("/etc/machine-id");
        let disk = nix::sys::statvfs::statvfs(data_dir).map_or(0, |s| s.blocks() * s.fragment_size());
        let huge = available_huge_pages().into_iter();
        let huge = huge.map(|(kib, count)| (huge_pages::resource(kib), kib * count * 1024));
        let mut info = json!({
            "machineID": machine, "systemUUID": if uuid.is_empty() { machine.clone() } else { uuid },
            "bootID": read("/proc/sys/kernel/random/boot_id"),
            "kernelVersion": read("/proc/sys/kernel/osrelease"),
            "osImage": image, "containerRuntimeVersion": runtime,
            "kubeletVersion": skep_object::version::KUBELET, "kubeProxyVersion": "",
            "operatingSystem": "linux", "architecture": ARCH,
        });
        if let Some(swap) = swap(&read("/proc/meminfo")) {
            info["swap"] = swap;
        }
        Self { info, disk, huge: huge.collect() }
    }

    /// Capacity of the node. With `kept`, only what is left to pods: without the memory of huge pages, what the system has for itself,
    /// among it so many CPUs and so much memory of NUMA nodes, and what the hard thresholds for evictions keep free.
    fn resources(&self, node: &Node, kept: Option<(&Policy, usize, &Sizes)>) -> Value {
        let mut out = serde_json::Map::new();
        let system = kept.map(|_| node.reserved).unwrap_or_default();
        let cpu = system.cpu(kept.map_or(0, |(_, cpus, _)| cpus));
        let cpu = Quantity::from_milli(node.cpu_milli.saturating_sub(cpu).max(0));
        out.insert("cpu".into(), json!(cpu.to_string()));
        let for_system = |kind: &str| kept.and_then(|(.., memory)| memory.get(kind).copied()).unwrap_or(0);
        let kib = |signal, capacity: u64| {
            let threshold = kept.map_or(0, |(eviction, ..)| eviction.reserved(signal, capacity));
            let own = if signal == Signal::Memory { system.memory } else { system.disk };
            let reserved = threshold.saturating_add(u64::try_from(own).unwrap_or(0));
            // The memory of NUMA nodes for the system includes both, as in the kubelet.
            let reserved = if signal == Signal::Memory { reserved.max(for_system(MEMORY)) } else { reserved };
            let huge: u64 = self.huge.iter().map(|(_, bytes)| bytes).sum();
            let huge = if kept.is_some() && signal == Signal::Memory { huge } else { 0 };
            format!("{}Ki", capacity.saturating_sub(reserved).saturating_sub(huge) / 1024)
        };
        let memory = u64::try_from(node.memory).unwrap_or(0);
        out.insert("memory".into(), json!(kib(Signal::Memory, memory)));
        out.insert("ephemeral-storage".into(), json!(kib(Signal::NodeDisk, self.disk)));
        out.insert("pods".into(), json!(node.max_pods.to_string()));
        for (name, bytes) in &self.huge {
            let bytes = bytes.saturating_sub(for_system(name));
            let v = if bytes == 0 { "0".to_owned() } else { format!("{}Ki", bytes / 1024) };
            out.insert(name.clone(), json!(v));
        }
        Value::Object(out)
    }
}

/// Maintains the node's object in the API.
#[derive(Clone)]
pub struct NodeObject {
    api: Api,
    rt: Runtime,
    node: Arc<Node>,
    facts: Arc<Facts>,
    port: u16,
    network: Option<Network>,
    registration: Arc<Registration>,
    eviction: Arc<Policy>,
    pressure: NodePressure,
    /// Whether the machine is shutting down.
    shutdown: watch::Receiver<bool>,
    short_shutdown: watch::Receiver<Option<String>>,
    assignments: Assignments,
}

impl NodeObject {
    /// For `node` with the devices in `assignments`; `port` is that of its HTTPS server.
    pub fn new(
        api: Api,
        rt: Runtime,
        node: Arc<Node>,
        facts: Facts,
        port: u16,
        registration: Registration,
        assignments: Assignments,
    ) -> Self {
        Self {
            api,
            rt,
            node,
            facts: Arc::new(facts),
            network: None,
            port,
            registration: Arc::new(registration),
            eviction: Arc::default(),
            pressure: NodePressure::default(),
            shutdown: watch::channel(false).1,
            short_shutdown: watch::channel(None).1,
            assignments,
        }
    }

    /// Makes readiness depend on the runtime using this pod network, if Skep provides it.
    pub fn with_network(self, network: Option<Network>) -> Self {
        Self { network, ..self }
    }

    /// Reports these shortages, and keeps what the policy's hard thresholds reserve from pods.
    pub fn with_eviction(self, policy: Policy, pressure: NodePressure) -> Self {
        Self { eviction: Arc::new(policy), pressure, ..self }
    }

    /// Reports when the machine is shutting down, and why pods would then get too little time.
    pub fn with_shutdown(
        self,
        shutdown: watch::Receiver<bool>,
        short_shutdown: watch::Receiver<Option<String>>,
    ) -> Self {
        Self { shutdown, short_shutdown, ..self }
    }

    /// Labels that the agent detects.
    fn labels(&self) -> [(&str, &str); 5] {
        [
            (well_known::HOSTNAME, &self.node.name),
            (well_known::OS, "linux"),
            (well_known::ARCH, ARCH),
            (well_known::BETA_OS, "linux"),
            (well_known::BETA_ARCH, ARCH),
        ]
    }

    fn status(&self, health: &Health, before: &ReportedStatus, images: &[Value]) -> Value {
        let mut capacity = self.facts.resources(&self.node, None);
        let (cpus, memory) = self.assignments.reserved();
        let kept = (&*self.eviction, cpus, &memory);
        let mut allocatable = self.facts.resources(&self.node, Some(kept));
        add_extended_resources(&mut allocatable, &capacity, before);
        for (resource, devices, healthy) in self.assignments.resources() {
            capacity[&resource] = json!(devices.to_string());
            allocatable[&resource] = json!(healthy.to_string());
        }
        let mut status = json!({
            "capacity": capacity,
            "allocatable": allocatable,
            "nodeInfo": self.facts.info,
            "declaredFeatures": declared_features::OF_AGENT,
            "daemonEndpoints": {"kubeletEndpoint": {"Port": self.port}},
            "conditions": conditions(health, &before.conditions, Timestamp::now()),
            "images": images,
        });
        if let Some(addresses) = self.registration.addresses(&self.node.name, &self.node.ips, before) {
            status["addresses"] = addresses.into();
        }
        status
    }

    /// Creates the Node object, or updates the labels and annotations of the existing one; returns it.
    pub fn register(&self) -> BoxFuture<'_, Result<Value, Status>> {
        Box::pin(self.create_or_update())
    }

    async fn create_or_update(&self) -> Result<Value, Status> {
        let target = Collection::core("nodes").object(self.node.name.as_str());
        if let Some(o) = self.api.client().find(&target).await? {
            let labels = self.registration.lasting(&self.labels());
            let have = Header::decode(&o).metadata;
            let missing = labels.iter().any(|(k, v)| have.labels.get(k) != Some(v.as_str()));
            let provided = self.registration.provided_ips(&self.node.ips);
            if missing || have.annotations.get(well_known::PROVIDED_NODE_IP) != provided.as_deref() {
                let annotations = json!({well_known::PROVIDED_NODE_IP: provided});
                let patch = Patch::Merge(json!({"metadata": {"labels": labels, "annotations": annotations}}));
                return Ok(self.api.client().patch(&target, &patch, &WriteOptions::default()).await?.value());
            }
            return Ok(o.value());
        }
        let nodes = Collection::core("nodes");
        let made = self.api.client().create(&nodes, self.new_object(), &WriteOptions::default()).await?;
        self.api.node_event(Severity::Normal, "Starting", "Starting kubelet.");
        Ok(made.value())
    }

    /// The object as it is created.
    fn new_object(&self) -> Value {
        let first = Health {
            problems: vec!["container runtime status check may not have completed yet".into()],
            ..Health::default()
        };
        let mut annotations = json!({well_known::CONTROLLER_MANAGED_ATTACH: "true"});
        if let Some(ips) = self.registration.provided_ips(&self.node.ips) {
            annotations[well_known::PROVIDED_NODE_IP] = ips.into();
        }
        json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": {
                "name": self.node.name, "labels": self.registration.labels(&self.labels()),
                "annotations": annotations,
            },
            "spec": self.registration.spec(),
            "status": self.status(&first, &ReportedStatus::default(), &[]),
        })
    }

    /// What is known of the node without the API server.
    pub fn local_view(&self) -> NodeView {
        NodeView::read(&self.new_object())
    }

    /// Health of the node, and the features of its runtime if that answers.
    async fn health(&self) -> (Health, Option<RuntimeFeatures>) {
        let mut h = Health::default();
        let mut features = None;
        match runtime::status(&self.rt).await {
            Ok(s) => {
                features = Some(RuntimeFeatures::of_status(&s));
                (h.problems, h.warnings) = of_runtime(&s.status.unwrap_or_default().conditions);
            }
            Err(e) => h.problems.push(format!("container runtime is down: {e}")),
        }
        if let Some(why) = self.network.as_ref().and_then(Network::conflicting_config) {
            h.problems.push(format!(
                "container runtime network not ready: NetworkReady=false reason:OtherNetworkPlugin message:{why}"
            ));
        }
        h.problems.extend(self.network.as_ref().and_then(Network::fault));
        if *self.shutdown.borrow() {
            h.problems.push(well_known::SHUTTING_DOWN.to_owned());
        }
        h.short_shutdown.clone_from(&self.short_shutdown.borrow());
        let conditions = self.pressure.conditions();
        h.memory = conditions.contains(&Condition::Memory);
        h.disk = conditions.contains(&Condition::Disk);
        h.pids = conditions.contains(&Condition::Pids);
        (h, features)
    }

    /// Spawns the tasks that keep the lease and the status of the registered node up to date. `nodes` follows its object.
    pub fn spawn_updates(&self, nodes: Informer) {
        tokio::spawn(self.clone().keep_lease());
        tokio::spawn(self.clone().keep_status(nodes));
    }

    /// Updates the status: checked every ten seconds, when the number of devices changes and when the node counts as unreachable; written
    /// when it has changed or after five minutes.
    async fn keep_status(self, nodes: Informer) {
        let target = Collection::core("nodes").object(self.node.name.as_str());
        let mut written: Option<(Comparable, Instant)> = None;
        let mut was_ready: Option<bool> = None;
        // Set while the node is not ready, or cannot report that it is.
        let mut waiting: Option<Wait> = None;
        let mut warned = Vec::new();
        let mut shutdown = self.shutdown.clone();
        let unreachable = marked_unreachable(&nodes);
        // The revision that was last read or written.
        let mut seen = 0;
        loop {
            let mut retry = None;
            // The API server is asked only if the informer is behind, or something is wrong.
            let known = nodes.get("", &self.node.name).filter(|o| waiting.is_none() && o.revision() >= seen);
            let found = if known.is_some() { Ok(known) } else { self.api.client().find(&target).await };
            let node = match found {
                Ok(Some(o)) => {
                    seen = o.revision();
                    let node = o.value();
                    // Somebody may have changed its labels.
                    if has_platform(&Header::decode(&o).metadata) {
                        node
                    } else {
                        self.register().await.unwrap_or(node)
                    }
                }
                Ok(None) => {
                    // As with a kubelet: a new object would lack the cordon, and take pods again.
                    if written.take().is_some() {
                        tracing::warn!(
                            "the Node object was deleted; restart the agent to register the node again"
                        );
                    }
                    Value::Null
                }
                Err(e) => {
                    tracing::debug!(error = %e.message, "cannot read node");
                    Value::Null
                }
            };
            if !node.is_null() {
                let before_tree = &node["status"];
                let before = ReportedStatus::from_tree(before_tree);
                // At the same time, so that a runtime that hangs delays the status only once.
                let ((health, features), images, version) =
                    tokio::join!(self.health(), runtime::images(&self.rt), runtime::version(&self.rt));
                for (reason, message) in health.warnings.iter().filter(|w| !warned.contains(*w)) {
                    tracing::warn!(%reason, %message, "container runtime reports a problem");
                    self.api.node_event(Severity::Warning, reason.clone(), message);
                }
                warned.clone_from(&health.warnings);
                let mut status = self.status(&health, &before, images.as_deref().unwrap_or(&before.images));
                set_runtime_version(&mut status, version, &before);
                add_features(&mut status, features.as_ref(), before_tree);
                let comparable = without_heartbeat(&status);
                let due =
                    written.as_ref().is_none_or(|(w, at)| *w != comparable || at.elapsed() > STATUS_MAX)
                        || own_conditions(&before.conditions) != comparable.conditions;
                if due {
                    let mut list = status.clone();
                    if let Some(a) = list.get_mut("addresses").and_then(Value::as_array_mut) {
                        a.insert(0, json!({"$patch": "replace"}));
                    }
                    let patch = Patch::Strategic(json!({"status": list}));
                    match self
                        .api
                        .client()
                        .patch(&target.sub("status"), &patch, &WriteOptions::default())
                        .await
                    {
                        Ok(o) => (written, seen) = (Some((comparable, Instant::now())), o.revision()),
                        Err(e) => {
                            tracing::warn!(error = %e.message, "cannot update node status");
                            retry = Some(REQUEST_RETRY);
                        }
                    }
                }
                let ready = health.problems.is_empty();
                if was_ready.is_some_and(|w| w != ready) || was_ready.is_none() && ready {
                    let word = if ready { "NodeReady" } else { "NodeNotReady" };
                    let message = format!("Node {} status is now: {word}", self.node.name);
                    self.api.node_event(Severity::Normal, word, message);
                }
                if !ready {
                    retry = Some(UNREADY_RETRY);
                }
                was_ready = Some(ready);
            } else {
                retry = Some(REQUEST_RETRY);
            }
            waiting = retry.map(|least| next_wait(least, waiting, Instant::now()));
            let pause = waiting.map_or(STATUS_PERIOD, |(least, since)| retry_after(least, since.elapsed()));
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.assignments.resources_changed() => {}
                () = self.pressure.changed() => {}
                () = unreachable.notified() => {}
                Ok(()) = shutdown.changed() => {}
            }
        }
    }

    /// Renews the lease forever.
    async fn keep_lease(self) {
        let mut renewed_at = Instant::now();
        loop {
            let late = |_| Err(Status::timeout(format!("no response within {LEASE_TIMEOUT:?}")));
            let renewed = tokio::time::timeout(LEASE_TIMEOUT, self.renew_lease()).await.unwrap_or_else(late);
            let pause = match renewed {
                Ok(()) => {
                    renewed_at = Instant::now();
                    LEASE_PERIOD
                }
                Err(e) => {
                    tracing::debug!(error = %e.message, "cannot renew node lease");
                    retry_after(REQUEST_RETRY, renewed_at.elapsed())
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Renews the lease, or creates it, which fails until the node is registered.
    async fn renew_lease(&self) -> Result<(), Status> {
        let (client, name) = (self.api.client(), self.node.name.as_str());
        let leases = Collection::of("coordination.k8s.io", "v1", "leases").within("kube-node-lease");
        let now = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string();
        let patch = Patch::Merge(json!({"spec": {"renewTime": now}}));
        match client.patch(&leases.object(name), &patch, &WriteOptions::default()).await {
            Err(status) if status.is_not_found() => {}
            renewed => {
                if let Some(time) = time_of_renewal(&renewed?.value()) {
                    self.api.clocks().note_server(time);
                }
                return Ok(());
            }
        }
        let node = client.get(&Collection::core("nodes").object(name)).await?;
        client
            .create(&leases, new_lease(&Header::decode(&node).metadata, &now), &WriteOptions::default())
            .await
            .map(drop)
    }
}

/// Notified when the control plane has set the node's readiness to `Unknown`, as the agent learns after an outage.
fn marked_unreachable(nodes: &Informer) -> Arc<Notify> {
    let marked = Arc::new(Notify::new());
    let notify = marked.clone();
    nodes.add_event_handler(move |change| {
        let ready = change.new.as_ref().and_then(|node| skep_views::Node::decode(node).condition("Ready"));
        if ready == Some(ConditionStatus::Unknown) {
            notify.notify_one();
        }
    });
    marked
}

/// The time by the API server's clock at which a lease was renewed.
fn time_of_renewal(lease: &Value) -> Option<Timestamp> {
    FieldManagers::from_tree(lease).of_field(&["f:spec", "f:renewTime"]).next()?.time
}

/// The lease of a node. It belongs to the Node object, so that it is removed together with that.
fn new_lease(node: &ObjectMeta, now: &str) -> Value {
    let (name, uid) = (&node.name, &node.uid);
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid});
    json!({
        "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
        "metadata": {"name": name, "namespace": "kube-node-lease", "ownerReferences": [owner]},
        "spec": {"holderIdentity": name, "leaseDurationSeconds": LEASE_SECONDS, "renewTime": now},
    })
}

/// Whether a Node has the labels by which pods for other CPUs or systems are kept away.
fn has_platform(node: &ObjectMeta) -> bool {
    node.labels.get(well_known::OS) == Some("linux") && node.labels.get(well_known::ARCH) == Some(ARCH)
}

/// Adds the features of the runtime. Without an answer, those that the node reported before stay.
fn add_features(status: &mut Value, features: Option<&RuntimeFeatures>, before: &Value) {
    for (field, value) in features.map(RuntimeFeatures::node_status).into_iter().flatten() {
        // Null removes a field.
        if !value.is_null() || !before[&field].is_null() {
            status[field] = value;
        }
    }
}

/// Sets the version of the runtime, which may start or be upgraded after the agent. Without an answer, the one that the node reported
/// before stays.
fn set_runtime_version(status: &mut Value, version: Option<String>, before: &ReportedStatus) {
    if let Some(version) = version.as_ref().or(before.runtime_version.as_ref()) {
        status["nodeInfo"]["containerRuntimeVersion"] = json!(version);
    }
}

/// Makes extended resources allocatable that other components have added to the node's capacity, and removes those that they have
/// removed from it. `own`: the capacity that the agent knows; `before`: the present status.
fn add_extended_resources(allocatable: &mut Value, own: &Value, before: &ReportedStatus) {
    let [listed, capacity] =
        [&before.allocatable, &before.capacity].map(|list| list.as_object().into_iter().flatten());
    for (name, _) in listed.filter(|(name, _)| is_extended_resource(name)) {
        // Null removes a field.
        allocatable[name] = Value::Null;
    }
    for (name, amount) in capacity.filter(|(name, _)| own.get(name).is_none()) {
        allocatable[name] = amount.clone();
    }
}

/// A status without the times that change at every update.
#[derive(PartialEq)]
struct Comparable {
    conditions: Vec<skep_views::Condition>,
    rest: Value,
}

fn without_heartbeat(status: &Value) -> Comparable {
    let mut rest = status.clone();
    let conditions: Box<[_]> = FromTree::from_tree(&rest["conditions"].take());
    Comparable { conditions: own_conditions(&conditions), rest }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_pods_host::machine::capacity;

    #[test]
    fn retries_become_rare_and_do_not_come_in_step() {
        for (waited, least, most) in [(0, 1_000, 1_250), (50, 5_000, 6_250), (9_000, 10_000, 12_500)] {
            let delays: Vec<Duration> =
                (0..20).map(|_| retry_after(REQUEST_RETRY, Duration::from_secs(waited))).collect();
            let range = Duration::from_millis(least)..Duration::from_millis(most);
            assert!(delays.iter().all(|delay| range.contains(delay)), "{delays:?}");
            assert!(delays.iter().any(|delay| *delay != delays[0]), "{delays:?}");
        }
    }

    #[test]
    fn a_node_that_waits_for_something_else_begins_with_short_delays() {
        let start = Instant::now();
        let later = start + Duration::from_secs(60);
        let unreported = next_wait(REQUEST_RETRY, None, start);
        assert_eq!(next_wait(REQUEST_RETRY, Some(unreported), later), (REQUEST_RETRY, start));
        assert_eq!(next_wait(UNREADY_RETRY, Some(unreported), later), (UNREADY_RETRY, later));
    }

    #[test]
    fn lease_is_removed_together_with_its_node() {
        let lease = new_lease(
            &ObjectMeta::from_tree(&json!({"name": "n", "uid": "u"})),
            "2026-05-01T12:00:00.000000Z",
        );
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "u"});
        assert_eq!(lease["metadata"]["ownerReferences"], json!([owner]));
        assert_eq!(lease["spec"]["holderIdentity"], "n");
    }

    #[test]
    fn labels_of_the_platform_are_restored_if_somebody_changes_them() {
        let node = |os: &str, arch: &str| {
            ObjectMeta::from_tree(&json!({"labels": {"kubernetes.io/os": os, "kubernetes.io/arch": arch}}))
        };
        assert!(has_platform(&node("linux", ARCH)));
        let changed = [node("windows", ARCH), node("linux", "s390x"), ObjectMeta::default()];
        assert!(!changed.iter().any(has_platform));
    }

    #[test]
    fn processors_that_the_agent_cannot_use_count() {
        use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
        let limited = std::thread::spawn(|| {
            let this = nix::unistd::Pid::from_raw(0);
            let allowed = sched_getaffinity(this).unwrap();
            let first = (0..CpuSet::count()).find(|cpu| allowed.is_set(*cpu).unwrap()).unwrap();
            let mut one = CpuSet::new();
            one.set(first).unwrap();
            sched_setaffinity(this, &one).unwrap();
            capacity().1
        });
        assert_eq!(limited.join().unwrap(), capacity().1);
    }

    #[test]
    fn extended_resources_of_others_are_allocatable() {
        let (own, mut allocatable) = (json!({"cpu": "2"}), json!({"cpu": "1"}));
        let capacity = json!({"cpu": "3", "example.com/foo": "5"});
        add_extended_resources(
            &mut allocatable,
            &own,
            &ReportedStatus::from_tree(&json!({"capacity": capacity})),
        );
        assert_eq!(allocatable, json!({"cpu": "1", "example.com/foo": "5"}));
        let before = json!({"capacity": {"cpu": "3"}, "allocatable": allocatable});
        add_extended_resources(&mut allocatable, &own, &ReportedStatus::from_tree(&before));
        assert_eq!(allocatable, json!({"cpu": "1", "example.com/foo": null}), "they have removed it");
        add_extended_resources(&mut allocatable, &own, &ReportedStatus::default());
        assert_eq!(allocatable["cpu"], "1");
    }

    #[test]
    fn features_disappear_with_the_runtime_that_had_them() {
        let none = RuntimeFeatures::default();
        let added = |features, before: Value| {
            let mut status = json!({});
            add_features(&mut status, features, &before);
            status
        };
        let reported = json!({"runtimeHandlers": [{"name": ""}]});
        assert_eq!(added(Some(&none), json!({})), json!({}));
        assert_eq!(added(Some(&none), reported.clone()), json!({"runtimeHandlers": null}));
        assert_eq!(added(None, reported), json!({}));
    }

    #[test]
    fn the_version_of_an_upgraded_runtime_is_reported() {
        let node = |version: &str| json!({"nodeInfo": {"containerRuntimeVersion": version}});
        let reported = |version: Option<&str>, before: Value| {
            let mut status = node("containerd://2.0.0");
            set_runtime_version(&mut status, version.map(str::to_owned), &ReportedStatus::from_tree(&before));
            status
        };
        let before = node("containerd://2.1.0");
        assert_eq!(reported(Some("containerd://2.2.0"), before.clone()), node("containerd://2.2.0"));
        assert_eq!(reported(None, before.clone()), before, "the runtime does not answer");
        assert_eq!(reported(None, json!({})), node("containerd://2.0.0"));
    }

    #[test]
    fn pods_cannot_request_memory_of_the_system() {
        let facts = Facts { huge: vec![("hugepages-2Mi".to_owned(), 8 << 20)], ..Facts::default() };
        let node = Node { memory: 1 << 30, ..Node::default() };
        let allocatable = |system: &[(&str, u64)]| {
            let system: Sizes = system.iter().map(|(kind, size)| ((*kind).to_owned(), *size)).collect();
            let found = facts.resources(&node, Some((&Policy::default(), 0, &system)));
            (found["memory"].clone(), found["hugepages-2Mi"].clone())
        };
        let reserved = allocatable(&[("memory", 512 << 20), ("hugepages-2Mi", 2 << 20)]);
        assert_eq!(reserved, (json!("516096Ki"), json!("6144Ki")));
        assert_eq!(allocatable(&[]).1, "8192Ki");
    }

    #[test]
    fn pods_cannot_request_what_is_reserved() {
        let facts = Facts { disk: 4 << 30, ..Facts::default() };
        let reserved = "cpu=500m,memory=1Gi,ephemeral-storage=1Gi".parse().unwrap();
        let node = Node { memory: 2 << 30, cpu_milli: 4000, reserved, ..Node::default() };
        let (policy, none) = (Policy::default(), Sizes::new());
        let resources = |kept| {
            let found = facts.resources(&node, kept);
            ["cpu", "memory", "ephemeral-storage"].map(|name| found[name].as_str().unwrap().to_owned())
        };
        assert_eq!(resources(None), ["4", "2097152Ki", "4194304Ki"]);
        assert_eq!(resources(Some((&policy, 0, &none))), ["3500m", "1048576Ki", "3145728Ki"]);
        assert_eq!(resources(Some((&policy, 1, &none)))[0], "3", "whole CPUs replace the amount");
    }

    #[test]
    fn swap_space_is_reported_if_there_is_any() {
        assert_eq!(swap("SwapTotal: 4 kB\nSwapFree: 3 kB\n"), Some(json!({"capacity": 4096})));
        assert_eq!(swap("SwapTotal: 0 kB\n"), None);
    }

    #[test]
    fn the_servers_time_is_that_of_the_manager_of_the_renewal() {
        let manager = |field: &str, time: &str| json!({"time": time, "fieldsV1": {"f:spec": {field: {}}}});
        let (earlier, later) = ("2026-01-01T00:00:00Z", "2030-01-01T00:00:00Z");
        let managers = [manager("f:holderIdentity", later), manager("f:renewTime", earlier)];
        assert_eq!(time_of_renewal(&json!({"metadata": {"managedFields": managers}})), earlier.parse().ok());
    }
}
