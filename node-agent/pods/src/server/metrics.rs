//! Metrics with the kubelet's names.

use super::stats::{ContainerStats, PodStats, Stats};
use super::{traffic, volume_stats};
use crate::cgroup::usage::Usage;
use skep_metrics::{Exposition, Kind as Metric};
use skep_pods_runtime::prober::ProbeCounters;

fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

/// `/metrics`: the agent itself.
pub fn agent(f: &Stats) -> String {
    let mut out = Exposition::default();
    let help = "The node's name. The count is always 1.";
    out.family("kubelet_node_name", Metric::Gauge, help).sample(&[("node", &f.node.name)], 1);
    let help = "Number of pods that have a running pod sandbox";
    out.family("kubelet_running_pods", Metric::Gauge, help).sample(&[], f.sandboxes);
    let help = "Number of containers currently running";
    let mut family = out.family("kubelet_running_containers", Metric::Gauge, help);
    for (state, count) in &f.containers {
        family.sample(&[("container_state", state)], count);
    }
    volume_stats::metrics(&mut out, f);
    skep_metrics::process(&mut out, skep_object::version::KUBELET);
    skep_client::metrics::expose(&mut out);
    skep_pods_host::timings::expose(&mut out);
    out.into_text()
}

/// `/metrics/resource`: the metrics that autoscalers use.
pub fn resource(f: &Stats) -> String {
    let mut out = Exposition::default();
    if !f.incomplete {
        container_usage(&mut out, f);
        pod_usage(&mut out, f);
        node_usage(&mut out, f);
    }
    let help = "1 if there was an error while getting container metrics, 0 otherwise";
    for name in ["resource_scrape_error", "scrape_error"] {
        out.family(name, Metric::Gauge, help).sample(&[], u8::from(f.incomplete));
    }
    out.into_text()
}

/// The time of measurement in milliseconds.
fn millis(f: &Stats) -> i64 {
    f.at / 1_000_000
}

fn container_usage(out: &mut Exposition, f: &Stats) {
    type Value = fn(&ContainerStats) -> Option<f64>;
    let families: [(&str, Metric, &str, Value); 4] = [
        (
            "container_cpu_usage_seconds_total",
            Metric::Counter,
            "Cumulative cpu time consumed by the container in core-seconds",
            |c| Some(seconds(c.cpu_nanos)),
        ),
        (
            "container_memory_working_set_bytes",
            Metric::Gauge,
            "Current working set of the container in bytes",
            |c| Some(c.working_set as f64),
        ),
        (
            "container_swap_usage_bytes",
            Metric::Gauge,
            "Current amount of the container swap usage in bytes. Reported only on non-windows systems",
            |c| c.swap.map(|bytes| bytes as f64),
        ),
        (
            "container_swap_limit_bytes",
            Metric::Gauge,
            "Current amount of the container swap limit in bytes. Reported only on non-windows systems",
            |c| c.swap_limit.map(|bytes| bytes as f64),
        ),
    ];
    let each = || f.pods.iter().flat_map(|pod| pod.containers.iter().map(move |one| (pod, one)));
    for (name, kind, help, value) in families {
        let mut family = out.family(name, kind, help);
        for (pod, one) in each() {
            if let Some(value) = value(one) {
                family.sample_at(&labels(pod, one), value, millis(f));
            }
        }
    }
    let help = "Start time of the container since unix epoch in seconds";
    let mut family = out.family("container_start_time_seconds", Metric::Gauge, help);
    for (pod, one) in each().filter(|(_, one)| one.began > 0) {
        family.sample(&labels(pod, one), one.began as f64 / 1e9);
    }
}

fn labels<'a>(pod: &'a PodStats, container: &'a ContainerStats) -> [(&'static str, &'a str); 3] {
    [("container", &container.name), ("namespace", &pod.namespace), ("pod", &pod.name)]
}

fn pod_usage(out: &mut Exposition, f: &Stats) {
    // The sum over a pod's containers would decrease without one of them.
    let pods = || f.pods.iter().filter(|pod| pod.unmeasured.is_empty() && !pod.containers.is_empty());
    let help = "Cumulative cpu time consumed by the pod in core-seconds";
    let mut family = out.family("pod_cpu_usage_seconds_total", Metric::Counter, help);
    for pod in pods() {
        let sum = pod.containers.iter().map(|c| c.cpu_nanos).sum();
        family.sample_at(&[("namespace", &pod.namespace), ("pod", &pod.name)], seconds(sum), millis(f));
    }
    let help = "Current working set of the pod in bytes";
    let mut family = out.family("pod_memory_working_set_bytes", Metric::Gauge, help);
    for pod in pods() {
        let sum: u64 = pod.containers.iter().map(|c| c.working_set).sum();
        family.sample_at(&[("namespace", &pod.namespace), ("pod", &pod.name)], sum, millis(f));
    }
    let help = "Current amount of the pod swap usage in bytes. Reported only on non-windows systems";
    let mut family = out.family("pod_swap_usage_bytes", Metric::Gauge, help);
    for pod in pods() {
        if let Some(sum) = pod.containers.iter().map(|c| c.swap).sum::<Option<u64>>() {
            family.sample_at(&[("namespace", &pod.namespace), ("pod", &pod.name)], sum, millis(f));
        }
    }
}

fn node_usage(out: &mut Exposition, f: &Stats) {
    let (usage, at) = (f.node.usage, millis(f));
    let help = "Cumulative cpu time consumed by the node in core-seconds";
    let cpu = seconds(usage.cpu_nanos);
    out.family("node_cpu_usage_seconds_total", Metric::Counter, help).sample_at(&[], cpu, at);
    let help = "Current working set of the node in bytes";
    out.family("node_memory_working_set_bytes", Metric::Gauge, help).sample_at(&[], usage.working_set, at);
    let help = "Current swap usage of the node in bytes. Reported only on non-windows systems";
    out.family("node_swap_usage_bytes", Metric::Gauge, help).sample_at(&[], usage.swap, at);
}

/// Labels of a container in cAdvisor's metrics.
pub(super) type ContainerLabels<'a> = [(&'static str, &'a str); 6];

pub(super) fn cadvisor_labels<'a>(pod: &'a PodStats, one: &'a ContainerStats) -> ContainerLabels<'a> {
    [
        ("container", &one.name),
        ("id", &one.cgroup),
        ("image", &one.image),
        ("name", &one.id),
        ("namespace", &pod.namespace),
        ("pod", &pod.name),
    ]
}

/// `/metrics/cadvisor`: the node, pods and their network, containers, and the machine. `sandbox_image` is the image of sandboxes, and
/// `usage_of` reads a cgroup.
pub fn cadvisor(f: &Stats, sandbox_image: &str, usage_of: impl Fn(&str) -> Usage) -> String {
    let whole = |id, namespace, pod| {
        [("container", ""), ("id", id), ("image", ""), ("name", ""), ("namespace", namespace), ("pod", pod)]
    };
    let mut measured = vec![(whole("/", "", ""), f.node.usage)];
    for pod in &f.pods {
        // The cgroup of a pod that has ended is gone.
        let usage = (!pod.cgroup.is_empty()).then(|| usage_of(&pod.cgroup)).filter(|usage| usage.memory > 0);
        measured.extend(usage.map(|usage| (whole(&pod.cgroup, &pod.namespace, &pod.name), usage)));
        for one in &pod.containers {
            let ContainerStats { cpu_nanos, memory, working_set, rss, .. } = *one;
            measured
                .push((cadvisor_labels(pod, one), Usage { cpu_nanos, memory, working_set, rss, swap: 0 }));
        }
    }
    let mut out = Exposition::default();
    let help = "Cumulative cpu time consumed in seconds.";
    let mut family = out.family("container_cpu_usage_seconds_total", Metric::Counter, help);
    for (labels, usage) in &measured {
        family.sample(&[&labels[..], &[("cpu", "total")]].concat(), seconds(usage.cpu_nanos));
    }
    type Bytes = fn(&Usage) -> u64;
    let memory: [(&str, &str, Bytes); 3] = [
        ("container_memory_usage_bytes", "Current memory usage in bytes, including all memory.", |u| {
            u.memory
        }),
        ("container_memory_working_set_bytes", "Current working set in bytes.", |u| u.working_set),
        ("container_memory_rss", "Size of RSS in bytes.", |u| u.rss),
    ];
    for (name, help, bytes) in memory {
        let mut family = out.family(name, Metric::Gauge, help);
        for (labels, usage) in &measured {
            family.sample(labels, bytes(usage));
        }
    }
    type Value = fn(&ContainerStats) -> f64;
    let of_containers: [(&str, &str, Value); 2] = [
        ("container_fs_usage_bytes", "Number of bytes that are consumed by the container.", |c| {
            c.written as f64
        }),
        ("container_start_time_seconds", "Start time of the container since unix epoch in seconds.", |c| {
            c.began as f64 / 1e9
        }),
    ];
    for (name, help, value) in of_containers {
        let mut family = out.family(name, Metric::Gauge, help);
        for pod in &f.pods {
            for one in &pod.containers {
                family.sample(&cadvisor_labels(pod, one), value(one));
            }
        }
    }
    let help = "When the container was measured last, in seconds since unix epoch.";
    let mut family = out.family("container_last_seen", Metric::Gauge, help);
    for pod in &f.pods {
        for one in &pod.containers {
            family.sample(&cadvisor_labels(pod, one), millis(f) / 1000);
        }
    }
    traffic::metrics(&mut out, f, sandbox_image);
    let help = "Number of logical CPU cores.";
    out.family("machine_cpu_cores", Metric::Gauge, help).sample(&[], f.node.cores);
    let help = "Amount of memory installed on the machine.";
    out.family("machine_memory_bytes", Metric::Gauge, help).sample(&[], f.node.capacity);
    out.into_text()
}

/// `/metrics/probes`: results of the probes.
pub fn probes(counts: &ProbeCounters) -> String {
    let mut out = Exposition::default();
    let help = "Cumulative number of a liveness, readiness or startup probe for a container by result.";
    let mut family = out.family("prober_probe_total", Metric::Counter, help);
    counts.each(|key, results| {
        for (result, count) in ["successful", "failed"].into_iter().zip(results) {
            if *count > 0 {
                let labels = [
                    ("container", &*key.container),
                    ("namespace", &*key.namespace),
                    ("pod", &*key.pod),
                    ("pod_uid", &*key.uid),
                    ("probe_type", key.kind.as_str()),
                    ("result", result),
                ];
                family.sample(&labels, count);
            }
        }
    });
    out.into_text()
}

#[cfg(test)]
mod tests {
    use super::super::stats::tests::sample;
    use super::super::traffic::InterfaceTraffic;
    use super::*;
    use skep_pods_lifecycle::pod::observed::Outcome;
    use skep_pods_lifecycle::pod::probe::Kind;
    use skep_pods_runtime::prober::Key;
    use std::collections::HashMap;

    /// Checks that every line is a comment, or a sample of the metric family in the last `# TYPE` line.
    fn check(text: &str) {
        let mut family = "";
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("# TYPE ") {
                family = rest.split(' ').next().unwrap();
            } else if !line.starts_with("# HELP ") {
                let name = line.split(['{', ' ']).next().unwrap();
                assert!(
                    matches!(name.strip_prefix(family), Some("" | "_bucket" | "_sum" | "_count")),
                    "{line}"
                );
                assert!(line.rsplit(' ').next().unwrap().parse::<f64>().is_ok(), "{line}");
            }
        }
    }

    #[test]
    fn resource_metrics() {
        let text = resource(&sample());
        check(&text);
        for line in [
            r#"container_cpu_usage_seconds_total{container="a",namespace="d",pod="p"} 1.5 160000"#,
            r#"container_start_time_seconds{container="a",namespace="d",pod="p"} 100"#,
            r#"container_swap_limit_bytes{container="a",namespace="d",pod="p"} 50 160000"#,
            r#"pod_cpu_usage_seconds_total{namespace="d",pod="p"} 2 160000"#,
            r#"pod_memory_working_set_bytes{namespace="d",pod="p"} 300 160000"#,
            "node_memory_working_set_bytes 4000 160000",
            "node_swap_usage_bytes 0 160000",
            "resource_scrape_error 0",
            "scrape_error 0",
        ] {
            assert!(text.lines().any(|l| l == line), "{line} in {text}");
        }
        assert!(!text.contains(r#"container_start_time_seconds{container="b""#), "it has not started");
        skep_reference::released::check_metrics("resource", &text);
        let failed = resource(&Stats { incomplete: true, ..sample() });
        check(&failed);
        assert!(failed.contains("\nresource_scrape_error 1\n") && !failed.contains("cpu"), "{failed}");
        let mut partly = sample();
        partly.pods[0].unmeasured.push("c".into());
        assert!(!resource(&partly).contains("pod_cpu_usage_seconds_total{"), "counters must not decrease");
    }

    #[test]
    fn all_metrics_have_a_valid_format() {
        let text = agent(&sample());
        check(&text);
        assert!(text.contains("kubelet_running_containers{container_state=\"running\"} 1\n"), "{text}");
        let mut stats = sample();
        let sent = InterfaceTraffic { sent_bytes: 20, ..InterfaceTraffic::default() };
        stats.add_traffic(&HashMap::from([("u".to_owned(), sent)]));
        stats.pods[0].cgroup = "/kubepods/podu".to_owned();
        let containers =
            cadvisor(&stats, "pause:1", |_| Usage { memory: 9, working_set: 7, ..Usage::default() });
        check(&containers);
        for line in [
            r#"container_memory_working_set_bytes{container="",id="/",image="",name="",namespace="",pod=""} 4000"#,
            r#"container_memory_working_set_bytes{container="",id="/kubepods/podu",image="",name="",namespace="d",pod="p"} 7"#,
        ] {
            assert!(containers.lines().any(|one| one == line), "{containers}");
        }
        assert!(!cadvisor(&stats, "pause:1", |_| Usage::default()).contains(r#"id="/kubepods/podu","#));
        let line = r#"container_last_seen{container="a",id="",image="",name="a",namespace="d",pod="p"} 160"#;
        assert!(containers.lines().any(|one| one == line), "{containers}");
        let line = r#"container_network_transmit_bytes_total{container="",id="/kubepods/podu/s",image="pause:1",interface="eth0",name="s",namespace="d",pod="p"} 20"#;
        assert!(containers.lines().any(|one| one == line), "{containers}");
        skep_reference::released::check_metrics("agent", &text);
        skep_reference::released::check_metrics("cadvisor", &containers);
    }

    #[test]
    fn probe_metrics_are_removed_with_the_container() {
        let counts = ProbeCounters::default();
        let key = |id: &str| Key {
            namespace: "d".into(),
            pod: "p\"q".into(),
            uid: "u".into(),
            container: "c".into(),
            id: id.into(),
            kind: Kind::Readiness,
        };
        counts.count(&key("1"), Outcome::Success);
        counts.count(&key("1"), Outcome::Success);
        counts.count(&key("1"), Outcome::Failure);
        let text = probes(&counts);
        check(&text);
        let line = r#"prober_probe_total{container="c",namespace="d",pod="p\"q",pod_uid="u",probe_type="Readiness",result="successful"} 2"#;
        assert!(text.contains(line), "{text}");
        skep_reference::released::check_metrics("probes", &text);
        counts.forget(&key("1"));
        assert!(!probes(&counts).contains("result="));
    }
}
