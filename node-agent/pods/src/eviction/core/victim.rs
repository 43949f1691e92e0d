//! Selects the pod to evict when a resource runs short, and says why.

use super::thresholds::Threshold;
use super::{ContainerUsage, PodUsage, Signal};
use crate::pressure::Condition;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use skep_object::Quantity;
use skep_object::quantity::QuantityFormat;
use skep_pods_host::machine::Level;
use skep_pods_lifecycle::pod::admit::{is_critical, requests};
use skep_pods_volumes::local::Filling;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A pod and what it uses.
#[derive(Debug, Clone, Copy)]
pub struct Candidate<'a> {
    /// The pod.
    pub pod: &'a Pod,
    /// Its usage.
    pub usage: &'a PodUsage,
}

/// What a pod uses of the resource behind a signal. `separate`: images and writable layers have a file system of their own.
fn used(usage: &PodUsage, signal: Signal, separate: bool) -> u64 {
    let on = |layers: bool| match (separate, layers) {
        (false, _) => usage.disk(),
        (true, true) => usage.layers(),
        (true, false) => usage.files(),
    };
    match signal {
        Signal::Memory | Signal::PodMemory => usage.memory,
        Signal::Pids => usage.processes,
        Signal::NodeDisk => on(false).bytes,
        Signal::NodeInodes => on(false).inodes,
        Signal::ImageDisk => on(true).bytes,
        Signal::ImageInodes => on(true).inodes,
    }
}

/// The pod to evict first: one that uses more than it requested, then the one with the lowest priority, then the one that
/// uses most beyond its request. Process ids have no requests. Critical pods stay, and so do those whose end would free next to nothing
/// of the `wanted` amount.
///
/// The data of a volume stays when its pod ends, but stops growing. So a pod whose volume grows beyond its size comes before all others,
/// and one whose volume grows into space that was not promised comes after them.
pub fn first<'a>(
    pods: &[Candidate<'a>],
    signal: Signal,
    wanted: u64,
    separate: bool,
) -> Option<Candidate<'a>> {
    let rank = |one: &&Candidate<'a>| {
        let asked = if signal == Signal::Pids {
            i64::MAX
        } else {
            requests(one.pod, false).get(signal.resource()).copied().unwrap_or(0)
        };
        let used = i64::try_from(used(one.usage, signal, separate)).unwrap_or(i64::MAX);
        let priority = one.pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        (used <= asked, priority, Reverse(used.saturating_sub(asked)))
    };
    let least = if signal.condition() == Condition::Disk { wanted / 100 } else { 0 };
    let frees = |one: &&Candidate<'a>| used(one.usage, signal, separate) > least;
    let all = || pods.iter().filter(|one| !is_critical(one.pod));
    let writer = all()
        .filter_map(|one| Some((one, growing(one.usage, signal, separate)?.excess())))
        .max_by_key(|it| it.1);
    let above = writer.filter(|(_, excess)| *excess > 0).map(|(one, _)| one);
    above.or_else(|| all().filter(frees).min_by_key(rank)).or(writer.map(|(one, _)| one)).copied()
}

fn is_disk_of_volumes(signal: Signal, separate: bool) -> bool {
    signal == Signal::NodeDisk || signal == Signal::ImageDisk && !separate
}

/// The volume of a pod that takes space of the full disk beyond what it was promised.
pub fn growing(usage: &PodUsage, signal: Signal, separate: bool) -> Option<&Filling> {
    let is_their_disk = is_disk_of_volumes(signal, separate);
    let takes =
        |one: &&Filling| is_their_disk && one.is_growing && (one.excess() > 0 || !one.terms.is_promised);
    usage.claims.iter().filter(takes).max_by_key(|one| (one.excess(), one.used.bytes))
}

fn binary(amount: u64) -> Quantity {
    Quantity::new(i64::try_from(amount).unwrap_or(i64::MAX), QuantityFormat::BinarySi)
}

/// The request of a container or pod as in its spec, in canonical form.
fn requested(resources: Option<&ResourceRequirements>, resource: &str) -> Option<Quantity> {
    Quantity::parse(&resources?.requests.as_ref()?.get(resource)?.0).ok()
}

/// What a pod requests of a resource as a whole. Only memory is measured so.
fn requested_by_pod(pod: &Pod, resource: &str) -> Option<Quantity> {
    let spec = pod.spec.as_ref().filter(|_| resource == "memory")?;
    requested(spec.resources.as_ref(), resource)
}

/// The containers that use more of a resource than they requested, each with its usage and its request.
fn offenders<'a>(one: Candidate<'a>, resource: &str) -> Vec<(&'a str, Quantity, Quantity)> {
    let offender = |usage: &'a ContainerUsage| {
        let spec = one.pod.spec.as_ref()?;
        let mut all = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let container = all.find(|container| container.name == usage.name)?;
        let used = match resource {
            "memory" => binary(usage.memory),
            "ephemeral-storage" => binary(usage.layer.bytes.saturating_add(usage.logs.bytes)),
            _ => return None,
        };
        let request = requested(container.resources.as_ref(), resource).unwrap_or_default();
        (used > request).then_some((usage.name.as_str(), used, request))
    };
    one.usage.containers.iter().filter_map(offender).collect()
}

/// Annotations of an event.
pub type Annotations = BTreeMap<&'static str, String>;

/// Annotations of the event about a pod that a threshold evicts. The Vertical Pod Autoscaler recommends more memory because of them.
pub fn annotations(one: Candidate<'_>, signal: Signal) -> Annotations {
    let resource = signal.resource();
    let offenders = offenders(one, resource);
    let names: Vec<&str> = offenders.iter().map(|(name, ..)| *name).collect();
    let usage: Vec<String> = offenders.iter().map(|(_, used, _)| used.to_string()).collect();
    let mut out = Annotations::from([
        ("offending_containers", names.join(",")),
        ("offending_containers_usage", usage.join(",")),
        ("starved_resource", resource.to_owned()),
    ]);
    if requested_by_pod(one.pod, resource).is_some() {
        out.insert("offending_pod", one.pod.metadata.name.clone().unwrap_or_default());
        out.insert("offending_pod_usage", binary(one.usage.memory).to_string());
    }
    out
}

/// The message in the status of a pod that a threshold evicts: the shortage, what the pod uses if it has a request for memory as a whole,
/// and the containers that use more than they requested.
pub fn message(one: Candidate<'_>, threshold: &Threshold, level: Level) -> String {
    let resource = threshold.signal.resource();
    let available = match threshold.signal {
        Signal::Memory | Signal::PodMemory | Signal::NodeDisk | Signal::ImageDisk => binary(level.available),
        Signal::NodeInodes | Signal::ImageInodes | Signal::Pids => {
            Quantity::new(i64::try_from(level.available).unwrap_or(i64::MAX), QuantityFormat::DecimalSi)
        }
    };
    let mut text = format!(
        "The node was low on resource: {resource}. Threshold quantity: {}, available: {available}. ",
        binary(threshold.least.of(level.capacity))
    );
    if let Some(request) = requested_by_pod(one.pod, resource) {
        text.push_str(&format!(
            "Pod {} was using {}, request is {request}, has larger consumption of {resource}. ",
            one.pod.metadata.name.as_deref().unwrap_or_default(),
            binary(one.usage.memory)
        ));
    }
    for (name, used, request) in offenders(one, resource) {
        text.push_str(&format!(
            "Container {name} was using {used}, request is {request}, has larger consumption of {resource}. "
        ));
    }
    text
}

/// What [`message`] lacks if the node's disk is full: the pod's volumes, and the free space that is `withheld` for claims.
pub fn about_volumes(usage: &PodUsage, signal: Signal, separate: bool, withheld: u64) -> String {
    if !is_disk_of_volumes(signal, separate) {
        return String::new();
    }
    let largest = usage.volumes.iter().filter(|(_, it)| it.bytes > 0).max_by_key(|(_, it)| it.bytes);
    let sentences = [
        largest.map(|(name, it)| format!("Volume {name} was using {}. ", binary(it.bytes))),
        growing(usage, signal, separate).map(|it| format!("The {it}. ")),
        (withheld > 0).then(|| format!("Free space of {} is promised to claims. ", binary(withheld))),
    ];
    sentences.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::super::DiskUsage;
    use super::super::thresholds::Amount;
    use super::*;
    use jiff::SignedDuration;
    use serde_json::{Value, json};

    fn pod(name: &str, priority: i32, requests: Value) -> Pod {
        let containers = json!([{"name": "c", "resources": {"requests": requests}}]);
        let spec = json!({"priority": priority, "containers": containers});
        serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap()
    }

    fn memory(memory: u64) -> PodUsage {
        PodUsage { memory, processes: memory, ..PodUsage::default() }
    }

    /// Names in the order in which the pods are evicted.
    fn order(pods: &[(Pod, PodUsage)], signal: Signal, separate: bool) -> Vec<String> {
        let mut left: Vec<Candidate<'_>> = pods.iter().map(|(pod, usage)| Candidate { pod, usage }).collect();
        let mut out = Vec::new();
        while let Some(next) = first(&left, signal, 1000, separate) {
            left.retain(|one| one.pod.metadata.name != next.pod.metadata.name);
            out.extend(next.pod.metadata.name.clone());
        }
        out
    }

    #[test]
    fn a_full_disk_is_explained_by_the_largest_volume_and_by_promises() {
        let volumes = [("cache", 3 << 30), ("config", 4096)];
        let volumes = volumes.map(|(name, bytes)| (name.to_owned(), DiskUsage { bytes, inodes: 1 }));
        let usage = PodUsage { volumes: volumes.into(), ..PodUsage::default() };
        assert_eq!(
            about_volumes(&usage, Signal::NodeDisk, false, 5 << 20),
            "Volume cache was using 3Gi. Free space of 5Mi is promised to claims. "
        );
        assert_eq!(about_volumes(&usage, Signal::Memory, false, 5 << 20), "");
    }

    #[test]
    fn requests_count_before_priority_and_priority_before_usage() {
        let all = [
            (pod("within", -5, json!({"memory": "1k"})), memory(999)),
            (pod("important", 10, json!({})), memory(5000)),
            (pod("little", 0, json!({"memory": "1k"})), memory(1100)),
            (pod("much", 0, json!({"memory": "100"})), memory(1000)),
            (pod("critical", 2_000_001_000, json!({})), memory(9000)),
        ];
        assert_eq!(order(&all, Signal::Memory, false), ["much", "little", "important", "within"]);
        assert_eq!(order(&all, Signal::Pids, false), ["within", "little", "much", "important"]);
    }

    #[test]
    fn pods_of_unknown_usage_are_not_evicted() {
        let all = [(pod("unknown", -5, json!({})), memory(0)), (pod("known", 0, json!({})), memory(1))];
        assert_eq!(order(&all, Signal::Memory, false), ["known"]);
        assert_eq!(order(&all, Signal::Pids, false), ["known"]);
    }

    #[test]
    fn pods_are_evicted_for_a_disk_only_if_that_frees_space_or_stops_a_volume() {
        let files = |bytes| PodUsage { other: DiskUsage { bytes, inodes: 1 }, ..PodUsage::default() };
        let writer = |mib: u64, is_promised, is_growing| {
            let terms =
                skep_object::local_volumes::Terms { size: 10 << 20, is_promised, ..Default::default() };
            let used = DiskUsage { bytes: mib << 20, inodes: 1 };
            PodUsage { claims: vec![Filling { volume: "v".into(), terms, used, is_growing }], ..files(0) }
        };
        let all = [
            (pod("innocent", -5, json!({})), files(10)),
            (pod("logs", 0, json!({})), files(500)),
            (pod("within", -5, json!({})), writer(9, true, true)),
            (pod("overcommitted", -5, json!({})), writer(9, false, true)),
            (pod("resting", -5, json!({})), writer(90, true, false)),
            (pod("above", 5, json!({})), writer(11, true, true)),
            (pod("far above", 9, json!({})), writer(50, true, true)),
        ];
        assert_eq!(order(&all, Signal::NodeDisk, false), ["far above", "above", "logs", "overcommitted"]);
        assert!(order(&all, Signal::ImageDisk, true).is_empty(), "they use another disk");
    }

    #[test]
    fn only_usage_of_the_full_file_system_counts() {
        let disk = |bytes| DiskUsage { bytes, inodes: 1 };
        let with = |layer, volume| PodUsage {
            containers: vec![ContainerUsage { layer: disk(layer), ..ContainerUsage::default() }],
            volumes: [("v".to_owned(), disk(volume))].into(),
            ..PodUsage::default()
        };
        let all = [(pod("layer", 0, json!({})), with(50, 1)), (pod("volume", 0, json!({})), with(1, 60))];
        assert_eq!(order(&all, Signal::ImageDisk, true)[0], "layer");
        assert_eq!(order(&all, Signal::NodeDisk, true)[0], "volume");
        assert_eq!(order(&all, Signal::ImageDisk, false)[0], "volume");
    }

    #[test]
    fn message_names_containers_above_their_requests() {
        let threshold = Threshold {
            signal: Signal::Memory,
            least: Amount::Share(0.5),
            grace: SignedDuration::ZERO,
            reclaim: Amount::Fixed(0),
        };
        let level = Level { available: 3 << 20, capacity: 8 << 20 };
        let usage = PodUsage {
            containers: vec![ContainerUsage {
                name: "c".into(),
                memory: 2 << 20,
                ..ContainerUsage::default()
            }],
            ..PodUsage::default()
        };
        let text = |requests: Value| {
            let pod = pod("p", 0, requests);
            message(Candidate { pod: &pod, usage: &usage }, &threshold, level)
        };
        let node = "The node was low on resource: memory. Threshold quantity: 4Mi, available: 3Mi. ";
        assert_eq!(text(json!({"memory": "2Mi"})), node);
        assert_eq!(
            text(json!({"memory": "1024Ki"})),
            format!("{node}Container c was using 2Mi, request is 1Mi, has larger consumption of memory. ")
        );
        let mut shared = pod("p", 0, json!({"memory": "2Mi"}));
        let of_pod = json!({"requests": {"memory": "4Mi"}});
        shared.spec.as_mut().unwrap().resources = serde_json::from_value(of_pod).unwrap();
        let usage = PodUsage { memory: 5 << 20, ..usage.clone() };
        assert_eq!(
            message(Candidate { pod: &shared, usage: &usage }, &threshold, level),
            format!("{node}Pod p was using 5Mi, request is 4Mi, has larger consumption of memory. ")
        );
        let annotations = annotations(Candidate { pod: &shared, usage: &usage }, Signal::Memory);
        assert_eq!((&*annotations["offending_pod"], &*annotations["offending_pod_usage"]), ("p", "5Mi"));
    }

    #[test]
    fn annotations_name_resource_and_containers() {
        let container = |name: &str, memory: u64| ContainerUsage {
            name: name.to_owned(),
            memory: memory << 20,
            ..ContainerUsage::default()
        };
        let modest = json!({"name": "b", "resources": {"requests": {"memory": "9Mi"}}});
        let containers = json!([{"name": "a"}, modest, {"name": "c"}]);
        let pod: Pod = serde_json::from_value(json!({"spec": {"containers": containers}})).unwrap();
        let usage = PodUsage {
            containers: vec![container("a", 1), container("b", 2), container("c", 3)],
            ..PodUsage::default()
        };
        let of = |signal| annotations(Candidate { pod: &pod, usage: &usage }, signal);
        let expected = |names: &str, usage: &str, resource: &str| {
            Annotations::from([
                ("offending_containers", names.to_owned()),
                ("offending_containers_usage", usage.to_owned()),
                ("starved_resource", resource.to_owned()),
            ])
        };
        assert_eq!(of(Signal::Memory), expected("a,c", "1Mi,3Mi", "memory"));
        assert_eq!(of(Signal::Pids), expected("", "", "pids"));
    }
}
