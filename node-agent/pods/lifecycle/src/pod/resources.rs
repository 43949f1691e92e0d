//! Quality of service (QoS) classes, and conversion of requests and limits to cgroup settings.
//! Sources: API rule `v1qos`, kubelet `cm` helpers and `qos/policy.go`.

use super::huge_pages;
use k8s_openapi::api::core::v1::{Container, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// Quantity in thousandths, rounded up; `None` if invalid.
pub fn milli(q: &Quantity) -> Option<i64> {
    skep_object::Quantity::parse(&q.0).ok().map(|q| q.milli_value())
}

/// Quantity in whole units (bytes, counts), rounded up; `None` if invalid.
pub fn units(q: &Quantity) -> Option<i64> {
    skep_object::Quantity::parse(&q.0).ok().map(|q| q.value())
}

/// Quality of service class of a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Qos {
    /// Every container has CPU and memory limits and equal requests.
    Guaranteed,
    /// Some requests or limits are set.
    Burstable,
    /// No requests or limits are set.
    BestEffort,
}

impl Qos {
    /// Name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Guaranteed => "Guaranteed",
            Self::Burstable => "Burstable",
            Self::BestEffort => "BestEffort",
        }
    }
}

/// QoS class of a pod, by the API server's rule.
pub fn qos(spec: &PodSpec) -> Qos {
    let of = |c: &Container| json!({"resources": c.resources});
    let list = |l: &[Container]| l.iter().map(of).collect::<Vec<_>>();
    let object = json!({"spec": {
        "resources": spec.resources,
        "containers": list(&spec.containers),
        "initContainers": list(spec.init_containers.as_deref().unwrap_or_default()),
    }});
    match skep_object::pod::qos::class(&object) {
        "Guaranteed" => Qos::Guaranteed,
        "BestEffort" => Qos::BestEffort,
        _ => Qos::Burstable,
    }
}

/// Cgroup settings of a container or a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CgroupSettings {
    /// `cpu.shares` (2 to 262144); converted to `cpu.weight` for cgroup v2.
    pub shares: i64,
    /// `cpu.cfs_quota_us`; 0 if unlimited.
    pub quota: i64,
    /// `cpu.cfs_period_us`.
    pub period: i64,
    /// Memory limit in bytes; 0 if unlimited.
    pub memory: i64,
}

/// Period of CPU quotas in microseconds.
pub const PERIOD_US: i64 = 100_000;

/// CPU shares for a request in millicores.
pub fn shares(milli: i64) -> i64 {
    if milli <= 0 { 2 } else { (milli.saturating_mul(1024) / 1000).clamp(2, 262_144) }
}

/// CPU quota in microseconds per period for a limit in millicores; 0 without limit.
pub fn quota(milli: i64) -> i64 {
    if milli <= 0 { 0 } else { (milli.saturating_mul(PERIOD_US) / 1000).max(1000) }
}

/// Request in millicores that corresponds to CPU shares; 0 for none.
pub fn shares_milli(shares: i64) -> i64 {
    if shares < 2 { 0 } else { shares.saturating_mul(1000).saturating_add(1023) / 1024 }
}

impl CgroupSettings {
    /// Limit in millicores that corresponds to the quota; 0 for none.
    pub fn quota_milli(&self) -> i64 {
        if self.quota <= 0 || self.period <= 0 { 0 } else { self.quota.saturating_mul(1000) / self.period }
    }
}

fn amount(list: Option<&BTreeMap<String, Quantity>>, name: &str, cpu: bool) -> Option<i64> {
    let q = list?.get(name)?;
    if cpu { milli(q) } else { units(q) }
}

/// Requested CPU, and limits of CPU and memory, in millicores and bytes; 0 without any.
#[derive(Debug, Clone, Copy, Default)]
struct Amounts {
    cpu_request: i64,
    cpu_limit: i64,
    memory_limit: i64,
}

impl Amounts {
    /// Of resource requirements. A missing request defaults to the limit.
    fn of(r: Option<&ResourceRequirements>) -> Self {
        let requests = r.and_then(|r| r.requests.as_ref());
        let limits = r.and_then(|r| r.limits.as_ref());
        let cpu_limit = amount(limits, "cpu", true).unwrap_or(0);
        Self {
            cpu_request: amount(requests, "cpu", true).unwrap_or(cpu_limit),
            cpu_limit,
            memory_limit: amount(limits, "memory", false).unwrap_or(0),
        }
    }

    /// Of all containers of a pod together. An amount of the pod itself replaces their sum; else a limit only applies if every
    /// container has one.
    fn of_containers(spec: &PodSpec) -> Self {
        let of_pod = Self::of(spec.resources.as_ref());
        let limit = |own: i64, name: &str| {
            if own > 0 { own } else { total(spec, name, true, true).unwrap_or(0) }
        };
        let requests = spec.resources.as_ref().and_then(|r| r.requests.as_ref());
        let requested = || total(spec, "cpu", false, false).filter(|sum| *sum > 0);
        Self {
            cpu_request: amount(requests, "cpu", true).or_else(requested).unwrap_or(of_pod.cpu_limit),
            cpu_limit: limit(of_pod.cpu_limit, "cpu"),
            memory_limit: limit(of_pod.memory_limit, "memory"),
        }
    }

    fn settings(self) -> CgroupSettings {
        CgroupSettings {
            shares: shares(self.cpu_request),
            quota: quota(self.cpu_limit),
            period: PERIOD_US,
            memory: self.memory_limit,
        }
    }
}

/// The resources of a container, with the limits of its pod where it has none of its own: programs read in their cgroup how much
/// they may use, not in that of the pod.
pub fn with_pod_limits<'a>(spec: &PodSpec, c: &'a Container) -> Cow<'a, ResourceRequirements> {
    let mut all = c.resources.as_ref().map(Cow::Borrowed).unwrap_or_default();
    let of_pod = spec.resources.as_ref().and_then(|r| r.limits.as_ref());
    for (name, limit) in of_pod.into_iter().flatten() {
        // Zero is no limit, except that of huge pages, of which the container then gets none.
        let is_limit = |own: &Quantity| units(own) != Some(0) || name.starts_with(huge_pages::RESOURCE);
        if !all.limits.as_ref().and_then(|own| own.get(name)).is_some_and(is_limit) {
            all.to_mut().limits.get_or_insert_default().insert(name.clone(), limit.clone());
        }
    }
    all
}

/// Cgroup settings for resource requirements. A missing request defaults to the limit.
pub fn kernel(r: Option<&ResourceRequirements>) -> CgroupSettings {
    Amounts::of(r).settings()
}

/// Total of a resource, computed like the scheduler does: regular containers plus sidecars, or the largest init
/// container. With `all`, `None` if one of the containers has none, or zero.
fn total(spec: &PodSpec, name: &str, limits: bool, all: bool) -> Option<i64> {
    let pick = |c: &Container| {
        let r = c.resources.as_ref();
        let list =
            if limits { r.and_then(|r| r.limits.as_ref()) } else { r.and_then(|r| r.requests.as_ref()) };
        let fallback = r.and_then(|r| r.limits.as_ref());
        amount(list, name, name == "cpu")
            .or_else(|| if limits { None } else { amount(fallback, name, name == "cpu") })
    };
    let mut sum = 0i64;
    for c in &spec.containers {
        match pick(c) {
            None | Some(0) if all => return None,
            v => sum = sum.saturating_add(v.unwrap_or(0)),
        }
    }
    let (mut sidecars, mut peak) = (0i64, 0i64);
    for c in spec.init_containers.iter().flatten() {
        let v = match pick(c) {
            None | Some(0) if all => return None,
            v => v.unwrap_or(0),
        };
        if super::rules::is_sidecar(c) {
            sidecars = sidecars.saturating_add(v);
            peak = peak.max(sidecars);
        } else {
            peak = peak.max(sidecars.saturating_add(v));
        }
    }
    Some(sum.saturating_add(sidecars).max(peak))
}

/// The limits of all containers together for a resource in whole units; 0 without any.
pub fn total_limit(spec: &PodSpec, name: &str) -> i64 {
    total(spec, name, true, false).unwrap_or(0)
}

/// Cgroup settings for all containers of a pod together. Limits only apply if every container has one.
pub fn containers_kernel(spec: &PodSpec) -> CgroupSettings {
    Amounts::of_containers(spec).settings()
}

/// What the pod's RuntimeClass adds for the sandbox itself, such as a virtual machine.
fn overhead_amounts(spec: &PodSpec) -> Option<Amounts> {
    let list = spec.overhead.as_ref().filter(|list| !list.is_empty())?;
    let cpu = amount(Some(list), "cpu", true).unwrap_or(0);
    let memory_limit = amount(Some(list), "memory", false).unwrap_or(0);
    Some(Amounts { cpu_request: cpu, cpu_limit: cpu, memory_limit })
}

/// Cgroup settings for the overhead of a pod, if it has any.
pub fn overhead(spec: &PodSpec) -> Option<CgroupSettings> {
    overhead_amounts(spec).map(Amounts::settings)
}

/// Cgroup settings of a pod: for its containers and its overhead.
pub fn pod_kernel(spec: &PodSpec) -> CgroupSettings {
    let mut all = Amounts::of_containers(spec);
    if let Some(more) = overhead_amounts(spec) {
        all.cpu_request = all.cpu_request.saturating_add(more.cpu_request);
        // Without a limit of the containers, the pod has none.
        for (limit, more) in
            [(&mut all.cpu_limit, more.cpu_limit), (&mut all.memory_limit, more.memory_limit)]
        {
            if *limit > 0 {
                *limit = limit.saturating_add(more);
            }
        }
    }
    all.settings()
}

/// Memory that a container requests, in bytes.
fn memory_request(c: &Container) -> i64 {
    let r = c.resources.as_ref();
    amount(r.and_then(|r| r.requests.as_ref()), "memory", false)
        .or_else(|| amount(r.and_then(|r| r.limits.as_ref()), "memory", false))
        .unwrap_or(0)
}

/// Memory that a pod requests beyond its containers, for each of them.
fn shared_request(spec: &PodSpec) -> i64 {
    let requests = spec.resources.as_ref().and_then(|r| r.requests.as_ref());
    let Some(of_pod) = amount(requests, "memory", false) else { return 0 };
    let containers = spec.containers.len() + spec.init_containers.as_ref().map_or(0, Vec::len);
    let rest = of_pod.saturating_sub(total(spec, "memory", false, false).unwrap_or(0)).max(0);
    rest / i64::try_from(containers).unwrap_or(i64::MAX).max(1)
}

/// `oom_score_adj` of a container (kubelet `qos.GetContainerOOMScoreAdjust`).
pub fn oom_score(spec: &PodSpec, c: &Container, node_memory: i64) -> i64 {
    if spec.priority_class_name.as_deref() == Some("system-node-critical") {
        return -997;
    }
    match qos(spec) {
        Qos::Guaranteed => -997,
        Qos::BestEffort => 1000,
        Qos::Burstable => {
            let mut request = memory_request(c);
            if super::rules::is_sidecar(c) {
                // It must not end before the containers that need it.
                request = request.max(spec.containers.iter().map(memory_request).min().unwrap_or(0));
            }
            let request = request.saturating_add(shared_request(spec));
            let score = 1000 - 1000i64.saturating_mul(request) / node_memory.max(1);
            match score {
                s if s < 3 => 3,
                1000 => 999,
                s => s,
            }
        }
    }
}

/// Converts `cpu.shares` to `cpu.weight` of cgroup v2.
pub fn weight(shares: i64) -> i64 {
    1 + ((shares.clamp(2, 262_144) - 2) * 9999) / 262_142
}

/// Whether this is the name of a resource that plugins and administrators may define.
pub fn is_extended_resource(name: &str) -> bool {
    name.contains('/') && !name.contains("kubernetes.io/") && !name.starts_with("requests.")
}
