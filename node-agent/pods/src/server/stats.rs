//! Resource usage of the node and its pods, for metrics and the stats summary.

use super::rates::{Count, Rate, Rates};
use super::summary::{
    CgroupSummary, ContainerSummary, Cpu, Memory, NodeSummary, PodSummary, Size, Space, Summary,
};
use super::traffic::{self, InterfaceTraffic, NodeInterface};
use super::{system_containers, volume_stats};
use crate::cgroup::usage::{self, Usage};
use crate::workers::Pods;
use k8s_cri::v1 as cri;
use serde_json::{Value, json};
use skep_pods_host::disk_usage::DiskUsage;
use skep_pods_lifecycle::pod::observed::State;
use skep_pods_lifecycle::pod::sandbox::{self, PodId, id};
use skep_pods_volumes::VolumeUsage;
use std::collections::{BTreeMap, HashMap};

/// Statistics of a container.
#[derive(Debug, Clone, Default)]
pub struct ContainerStats {
    /// Name in the pod.
    pub name: String,
    /// Id of the container.
    pub id: String,
    /// Its cgroup.
    pub cgroup: String,
    /// Image.
    pub image: String,
    /// Start time in nanoseconds since the epoch; 0 if not started.
    pub began: i64,
    /// Cumulative CPU time in nanoseconds.
    pub cpu_nanos: u64,
    /// Current CPU usage.
    pub rate: Option<Rate>,
    /// Memory usage in bytes, including page cache.
    pub memory: u64,
    /// Working set in bytes.
    pub working_set: u64,
    /// Anonymous memory in bytes.
    pub rss: u64,
    /// Memory that is swapped out, in bytes.
    pub swap: Option<u64>,
    /// How much may be swapped out, in bytes.
    pub swap_limit: Option<u64>,
    /// Bytes in the writable layer.
    pub written: u64,
    /// Inodes in the writable layer.
    pub inodes: u64,
}

/// Statistics of a pod.
#[derive(Debug, Clone, Default)]
pub struct PodStats {
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Uid.
    pub uid: String,
    /// Start time in RFC 3339.
    pub began: Option<String>,
    /// Running containers.
    pub containers: Vec<ContainerStats>,
    /// Names of running containers for which the runtime has no statistics.
    pub unmeasured: Vec<String>,
    /// Its cgroup.
    pub cgroup: String,
    /// Id of the ready sandbox; empty if there is none.
    pub sandbox: String,
    /// Cgroup of the sandbox's own process.
    pub sandbox_cgroup: String,
    /// Traffic, if it was asked for and the pod has a network of its own.
    pub traffic: Option<InterfaceTraffic>,
    /// Space in the volumes of its claims, if it was asked for.
    pub volumes: Vec<VolumeUsage>,
    /// Disk usage of the volumes that end with it, by name, if it was asked for. That of a volume in memory is 0.
    pub ephemeral: BTreeMap<String, DiskUsage>,
    /// Usage of the other files in its directory.
    pub other_files: DiskUsage,
}

/// Statistics of a system container of the kubelet API: the agent, the container runtime, or all pods.
#[derive(Debug, Clone, Default)]
pub struct SystemContainerStats {
    /// Name in the kubelet API.
    pub name: &'static str,
    /// Usage.
    pub usage: Usage,
    /// Current CPU usage.
    pub rate: Option<Rate>,
    /// Start time in seconds since the epoch.
    pub began: i64,
    /// Its cgroup; empty if it is a single process.
    pub cgroup: String,
}

/// Statistics of the node.
#[derive(Debug, Clone, Default)]
pub struct NodeStats {
    /// Name.
    pub name: String,
    /// Boot time in seconds since the epoch.
    pub began: i64,
    /// Usage.
    pub usage: Usage,
    /// Current CPU usage; none if it was not measured recently.
    pub rate: Option<Rate>,
    /// The agent, the container runtime, and all pods.
    pub parts: Vec<SystemContainerStats>,
    /// Memory capacity in bytes.
    pub capacity: u64,
    /// Number of CPUs.
    pub cores: f64,
    /// File system of the data directory: capacity and available bytes, total and free inodes.
    pub disk: [u64; 4],
    /// Interfaces, without those of pods.
    pub interfaces: Vec<NodeInterface>,
}

/// All statistics.
#[derive(Debug, Clone, Default)]
pub struct Stats {
    /// When they were measured, in nanoseconds since the epoch.
    pub at: i64,
    /// The node.
    pub node: NodeStats,
    /// Its pods, by namespace and name.
    pub pods: Vec<PodStats>,
    /// Number of pods with a ready sandbox.
    pub sandboxes: usize,
    /// Number of containers by state.
    pub containers: Vec<(&'static str, usize)>,
    /// Whether container statistics are missing because the runtime did not respond.
    pub incomplete: bool,
}

impl Stats {
    /// Adds the traffic of pods, by uid.
    pub fn add_traffic(&mut self, by_uid: &HashMap<String, InterfaceTraffic>) {
        for pod in &mut self.pods {
            pod.traffic = by_uid.get(&pod.uid).copied();
        }
    }
}

fn value(v: Option<&cri::UInt64Value>) -> u64 {
    v.map_or(0, |v| v.value)
}

fn part(s: &cri::ContainerStats) -> Option<ContainerStats> {
    let attributes = s.attributes.as_ref()?;
    let (cpu, memory, layer) = (s.cpu.as_ref()?, s.memory.as_ref()?, s.writable_layer.as_ref());
    let swapped = s.swap.as_ref().and_then(|s| s.swap_usage_bytes.as_ref()).map(|v| v.value);
    let available = s.swap.as_ref().and_then(|s| s.swap_available_bytes.as_ref()).map(|v| v.value);
    Some(ContainerStats {
        name: attributes.labels.get("io.kubernetes.container.name")?.clone(),
        id: attributes.id.clone(),
        cpu_nanos: cpu.usage_core_nano_seconds.as_ref()?.value,
        memory: value(memory.usage_bytes.as_ref()),
        working_set: memory.working_set_bytes.as_ref()?.value,
        rss: value(memory.rss_bytes.as_ref()),
        swap: swapped,
        swap_limit: available.map(|available| available.saturating_add(swapped.unwrap_or(0))),
        written: value(layer.and_then(|l| l.used_bytes.as_ref())),
        inodes: value(layer.and_then(|l| l.inodes_used.as_ref())),
        ..ContainerStats::default()
    })
}

/// Computes current CPU usage at the steady time `now`. The wall clock is `ahead` of it.
fn add_rates(out: &mut Stats, rates: &Rates, now: i64, ahead: i64) {
    const NODE: &str = "/";
    let second = |seconds: i64| seconds.saturating_mul(1_000_000_000);
    let node = Count { cpu_nanos: out.node.usage.cpu_nanos, began: second(out.node.began) };
    let mut counts = vec![(NODE.to_owned(), node)];
    counts.extend(out.node.parts.iter().map(|part| {
        let count = Count { cpu_nanos: part.usage.cpu_nanos, began: second(part.began) };
        (part.name.to_owned(), count)
    }));
    let containers = out.pods.iter().flat_map(|pod| &pod.containers);
    counts.extend(containers.map(|c| (c.id.clone(), Count { cpu_nanos: c.cpu_nanos, began: c.began })));
    counts.iter_mut().for_each(|(_, count)| count.began = count.began.saturating_sub(ahead));
    let rates = rates.update(now, counts);
    let of = |name: &str| rates.get(name).copied();
    out.node.rate = of(NODE);
    for part in &mut out.node.parts {
        part.rate = of(part.name);
    }
    for container in out.pods.iter_mut().flat_map(|pod| &mut pod.containers) {
        container.rate = of(&container.id);
    }
}

/// Collects all statistics.
pub async fn gather(pods: &Pods, rates: &Rates) -> Stats {
    let mut out = collect(pods, pods.container_stats().await);
    let now = i64::try_from(skep_pods_host::clock::steady().as_nanosecond()).unwrap_or(0);
    let ahead = out.at.saturating_sub(now);
    add_rates(&mut out, rates, now, ahead);
    out
}

/// Collects all statistics but the usage of containers, for which the runtime has to ask each of them.
pub fn without_usage(pods: &Pods) -> Stats {
    collect(pods, Ok(Vec::new()))
}

fn collect(pods: &Pods, stats: skep_pods_runtime::cri::Result<Vec<cri::ContainerStats>>) -> Stats {
    let cx = pods.context();
    let at = i64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(0);
    let incomplete = stats.is_err();
    let mut parts: HashMap<String, ContainerStats> =
        stats.unwrap_or_default().iter().filter_map(part).map(|p| (p.id.clone(), p)).collect();
    let all = pods.list();
    let mut out = Stats { at, incomplete, ..Stats::default() };
    let states = [
        ("created", State::Created),
        ("exited", State::Exited),
        ("running", State::Running),
        ("unknown", State::Unknown),
    ];
    let observed = || all.iter().flat_map(|s| &s.observed.containers);
    out.containers = states
        .into_iter()
        .map(|(word, state)| (word, observed().filter(|c| c.state == state).count()))
        .collect();
    out.sandboxes = all.iter().filter(|s| s.observed.any_sandbox_ready()).count();
    for snapshot in &all {
        let PodId { namespace, name, uid } = id(&snapshot.pod);
        let cgroup = sandbox::cgroup(&snapshot.pod, &cx.node);
        let (mut containers, mut unmeasured) = (Vec::new(), Vec::new());
        for c in snapshot.observed.containers.iter().filter(|c| c.state == State::Running) {
            match parts.remove(&c.id) {
                Some(part) => {
                    let cgroup = cx.rt.kind().cgroup(cx.node.driver(), &cgroup, &c.id);
                    containers.push(ContainerStats {
                        cgroup,
                        began: c.started_at,
                        image: c.image.clone(),
                        ..part
                    });
                }
                None => unmeasured.push(c.name.clone()),
            }
        }
        let began = snapshot.pod.status.as_ref().and_then(|s| s.start_time.as_ref()).map(|t| t.0.to_string());
        let ready = snapshot.observed.sandboxes.iter().find(|sandbox| sandbox.ready);
        let ready = ready.map(|sandbox| sandbox.id.clone()).unwrap_or_default();
        let own = |text: &str| text.to_owned();
        out.pods.push(PodStats {
            namespace: own(namespace),
            name: own(name),
            uid: own(uid),
            began,
            containers,
            unmeasured,
            sandbox_cgroup: cx.rt.kind().cgroup(cx.node.driver(), &cgroup, &ready),
            sandbox: ready,
            cgroup,
            traffic: None,
            volumes: Vec::new(),
            ephemeral: BTreeMap::new(),
            other_files: DiskUsage::default(),
        });
    }
    out.pods.sort_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
    let disk = nix::sys::statvfs::statvfs(&cx.node.data_dir).map_or([0; 4], |s| {
        let unit = s.fragment_size();
        [s.blocks() * unit, s.blocks_available() * unit, s.files(), s.files_available()]
    });
    let booted = usage::booted();
    out.node = NodeStats {
        name: cx.node.name.clone(),
        began: booted,
        usage: usage::read(&cx.cgroups, &cx.node.cgroup),
        rate: None,
        parts: system_containers::measure(cx, booted),
        capacity: u64::try_from(cx.node.memory).unwrap_or(0),
        cores: cx.node.cpu_milli as f64 / 1000.0,
        disk,
        interfaces: traffic::interfaces(&std::fs::read_to_string("/proc/net/dev").unwrap_or_default()),
    };
    out
}

/// CPU and memory of a part of the summary.
fn cgroup(now: &str, start_time: Option<String>, usage: Usage, rate: Option<Rate>) -> CgroupSummary {
    let cpu = Cpu {
        time: now.to_owned(),
        usage_nano_cores: rate.map(|rate| rate.nano_cores),
        usage_core_nano_seconds: usage.cpu_nanos,
        usage_window_nano_seconds: rate.map(|rate| rate.window),
        psi: None,
    };
    let memory = Memory {
        time: now.to_owned(),
        usage_bytes: usage.memory,
        working_set_bytes: usage.working_set,
        rss_bytes: usage.rss,
        ..Memory::default()
    };
    CgroupSummary { start_time, cpu, memory, io: None }
}

/// CPU time and memory of containers together.
fn total(containers: &[ContainerStats]) -> Usage {
    let sum = |of: fn(&ContainerStats) -> u64| containers.iter().map(of).sum();
    Usage {
        cpu_nanos: sum(|c| c.cpu_nanos),
        memory: sum(|c| c.memory),
        working_set: sum(|c| c.working_set),
        rss: sum(|c| c.rss),
        swap: 0,
    }
}

/// `swap` of a part of the summary, with what may still be swapped out if there is a limit.
fn swap(now: &str, used: Option<u64>, limit: Option<u64>) -> Value {
    let available = limit.map(|limit| limit.saturating_sub(used.unwrap_or(0)));
    json!({"time": now, "swapUsageBytes": used, "swapAvailableBytes": available})
}

/// The usage of a pod, over the shortest window of its containers; none if that of a container is unknown.
fn pod_rate(pod: &PodStats) -> Option<Rate> {
    if !pod.unmeasured.is_empty() {
        return None;
    }
    let rates: Vec<Rate> = pod.containers.iter().map(|c| c.rate).collect::<Option<_>>()?;
    let window = rates.iter().map(|rate| rate.window).min()?;
    Some(Rate { nano_cores: rates.iter().map(|rate| rate.nano_cores).sum(), window })
}

/// Response of `/stats/summary`; `now` in RFC 3339.
pub(super) fn summary(f: &Stats, now: &str) -> Summary {
    let (node, [capacity_bytes, available_bytes, inodes, inodes_free]) = (&f.node, f.node.disk);
    let mut whole = cgroup(now, time(node.began), node.usage, node.rate);
    whole.memory.available_bytes = Some(node.capacity.saturating_sub(node.usage.working_set));
    let node = NodeSummary {
        node_name: node.name.clone(),
        cgroup: whole,
        swap: swap(now, Some(node.usage.swap), None),
        network: traffic::of_node(now, &node.interfaces),
        system_containers: node.parts.iter().map(|part| system_part(part, now)).collect(),
        fs: Space::whole(now, Some(Size { capacity_bytes, available_bytes, inodes, inodes_free })),
        ..NodeSummary::default()
    };
    Summary { node, pods: f.pods.iter().map(|pod| pod_part(pod, now)).collect() }
}

fn pod_part(pod: &PodStats, now: &str) -> PodSummary {
    let all = || pod.containers.iter();
    let unmeasured = |name: &String| ContainerSummary { name: name.clone(), ..ContainerSummary::default() };
    PodSummary {
        pod_ref: json!({"name": pod.name, "namespace": pod.namespace, "uid": pod.uid}),
        cgroup: cgroup(now, pod.began.clone(), total(&pod.containers), pod_rate(pod)),
        swap: swap(now, all().map(|c| c.swap).sum(), all().map(|c| c.swap_limit).sum()),
        containers: all().map(|c| container(c, now)).chain(pod.unmeasured.iter().map(unmeasured)).collect(),
        network: pod.traffic.as_ref().map(|traffic| traffic::of_pod(now, traffic)),
        volume: volume_stats::of_pod(now, &pod.namespace, &pod.volumes),
        ephemeral_storage: Space::used(
            now,
            None,
            all().map(|c| c.written).sum(),
            all().map(|c| c.inodes).sum(),
        ),
        process_stats: None,
    }
}

/// Converts seconds since the epoch to RFC 3339; `None` for 0.
fn time(seconds: i64) -> Option<String> {
    jiff::Timestamp::from_second(seconds).ok().filter(|_| seconds > 0).map(|t| t.to_string())
}

fn system_part(part: &SystemContainerStats, now: &str) -> ContainerSummary {
    let cgroup = Some(cgroup(now, time(part.began), part.usage, part.rate));
    ContainerSummary { name: part.name.to_owned(), cgroup, ..ContainerSummary::default() }
}

fn container(c: &ContainerStats, now: &str) -> ContainerSummary {
    ContainerSummary {
        name: c.name.clone(),
        cgroup: Some(cgroup(now, time(c.began / 1_000_000_000), total(std::slice::from_ref(c)), c.rate)),
        swap: Some(swap(now, c.swap, c.swap_limit)),
        rootfs: Some(Space::used(now, None, c.written, c.inodes)),
        logs: None,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A node with a pod of two containers.
    pub(in super::super) fn sample() -> Stats {
        let part = |name: &str, cpu_nanos, working_set, began| ContainerStats {
            name: name.into(),
            id: name.into(),
            cpu_nanos,
            working_set,
            began,
            swap: Some(0),
            swap_limit: Some(50),
            ..ContainerStats::default()
        };
        Stats {
            at: 160_000_000_000,
            node: NodeStats {
                name: "n".into(),
                began: 60,
                usage: Usage {
                    cpu_nanos: 9_000_000_000,
                    memory: 5000,
                    working_set: 4000,
                    rss: 3000,
                    swap: 0,
                },
                rate: None,
                parts: vec![SystemContainerStats { name: "pods", ..SystemContainerStats::default() }],
                capacity: 10_000,
                cores: 2.0,
                disk: [100, 40, 10, 3],
                interfaces: Vec::new(),
            },
            pods: vec![PodStats {
                namespace: "d".into(),
                name: "p".into(),
                uid: "u".into(),
                began: Some("2026-01-01T00:00:00Z".into()),
                containers: vec![
                    part("a", 1_500_000_000, 100, 100_000_000_000),
                    part("b", 500_000_000, 200, 0),
                ],
                sandbox: "s".into(),
                sandbox_cgroup: "/kubepods/podu/s".into(),
                ..PodStats::default()
            }],
            sandboxes: 1,
            containers: vec![("running", 1)],
            incomplete: false,
        }
    }

    #[test]
    fn summary_contains_cpu_and_memory() {
        let (mut stats, rates) = (sample(), Rates::default());
        add_rates(&mut stats, &rates, 120_000_000_000, 0);
        let first = json!(summary(&stats, "2026-01-02T00:00:00Z"));
        // Nine seconds of CPU time in the minute since boot.
        assert_eq!(first["node"]["cpu"]["usageNanoCores"], 150_000_000);
        assert_eq!(first["node"]["cpu"]["usageWindowNanoSeconds"], 60_000_000_000_u64);
        let pod = &first["pods"][0];
        assert_eq!(pod["containers"][0]["cpu"]["usageNanoCores"], 75_000_000);
        assert!(pod["cpu"]["usageNanoCores"].is_null(), "a container's usage is unknown: {pod}");

        stats.node.usage.cpu_nanos += 1_000_000_000;
        // The clock was set meanwhile.
        add_rates(&mut stats, &rates, 130_000_000_000, 60_000_000_000);
        let it = json!(summary(&stats, "2026-01-02T00:00:00Z"));
        let (node, pod) = (&it["node"], &it["pods"][0]);
        assert_eq!(node["cpu"]["usageNanoCores"], 100_000_000);
        assert_eq!(node["memory"]["rssBytes"], 3000);
        for one in [node, &node["systemContainers"][0], pod, &pod["containers"][1]] {
            for (group, name) in [
                ("cpu", "usageNanoCores"),
                ("cpu", "usageCoreNanoSeconds"),
                ("memory", "usageBytes"),
                ("memory", "workingSetBytes"),
                ("memory", "rssBytes"),
            ] {
                assert!(one[group][name].is_u64(), "{group}.{name} of {one}");
            }
        }
    }

    #[test]
    fn summary_contains_totals() {
        let it = json!(summary(&sample(), "2026-01-02T00:00:00Z"));
        assert_eq!(it["node"]["memory"]["availableBytes"], 6000);
        assert_eq!(it["node"]["fs"]["usedBytes"], 60);
        assert_eq!(it["node"]["startTime"], "1970-01-01T00:01:00Z");
        let pod = &it["pods"][0];
        assert_eq!(pod["startTime"], "2026-01-01T00:00:00Z");
        assert_eq!(
            (&pod["cpu"]["usageCoreNanoSeconds"], &pod["memory"]["workingSetBytes"]),
            (&json!(2_000_000_000_u64), &json!(300))
        );
        assert_eq!(pod["containers"][0]["startTime"], "1970-01-01T00:01:40Z");
        let swap = |part: &Value| {
            (part["swap"]["swapUsageBytes"].clone(), part["swap"]["swapAvailableBytes"].clone())
        };
        assert_eq!(swap(&pod["containers"][0]), (json!(0), json!(50)));
        assert_eq!((swap(pod), swap(&it["node"])), ((json!(0), json!(100)), (json!(0), Value::Null)));
        assert_eq!(pod["containers"][1]["startTime"], Value::Null);
        let mut partly = sample();
        partly.pods[0].unmeasured.push("c".into());
        let it = json!(summary(&partly, "2026-01-02T00:00:00Z"));
        assert_eq!(it["pods"][0]["containers"][2], json!({"name": "c"}));
    }

    #[test]
    fn summary_contains_the_traffic_of_pods_with_a_network_of_their_own() {
        let mut stats = sample();
        stats.pods.push(PodStats { uid: "host-network".into(), ..PodStats::default() });
        let traffic = InterfaceTraffic { received_bytes: 70, sent_bytes: 20, ..InterfaceTraffic::default() };
        stats.add_traffic(&HashMap::from([("u".to_owned(), traffic), ("deleted".to_owned(), traffic)]));
        let it = json!(summary(&stats, "2026-01-02T00:00:00Z"));
        let eth0 = json!({"name": "eth0", "rxBytes": 70, "txBytes": 20});
        assert_eq!(it["pods"][0]["network"]["interfaces"], json!([eth0]));
        assert_eq!(it["pods"][0]["network"]["rxBytes"], 70);
        assert!(it["pods"][1].get("network").is_none());
    }
}
