//! A node's report in the Prometheus text format: the dataplane with metrics of its own, and kube-proxy's metrics with
//! their names (IPv4 and IPv6 are synchronized together, so there is no label `ip_family`).

use std::time::Duration;

use skep_metrics::{Exposition, Kind};

use crate::report::{NodeReport, UnreachablePeer};

/// A histogram of durations, with kube-proxy's buckets: 1 ms, doubled up to 16 s.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Histogram {
    /// Observations per bucket, not cumulative.
    buckets: [u64; Histogram::BUCKETS],
    count: u64,
    seconds: f64,
}

impl Histogram {
    const BUCKETS: usize = 15;

    fn bound(bucket: usize) -> f64 {
        0.001 * f64::from(1_u32 << bucket)
    }

    /// Adds an observation.
    pub fn observe(&mut self, took: Duration) {
        let seconds = took.as_secs_f64();
        self.count += 1;
        self.seconds += seconds;
        let bucket = (0..Self::BUCKETS).find(|bucket| seconds <= Self::bound(*bucket));
        if let Some(bucket) = bucket.and_then(|bucket| self.buckets.get_mut(bucket)) {
            *bucket += 1;
        }
    }

    fn write(&self, out: &mut Exposition, name: &str, help: &str) {
        let mut sum = 0;
        let buckets = self.buckets.iter().enumerate().map(|(bucket, count)| {
            sum += count;
            (Self::bound(bucket), sum)
        });
        out.family(name, Kind::Histogram, help).histogram(&[], buckets, (self.seconds, self.count));
    }
}

/// Values for the metrics of the Service proxy, most of which are kube-proxy's.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ProxyFigures {
    /// Durations of synchronizations.
    pub syncs: Histogram,
    /// Time of the last successful synchronization, in seconds since the epoch.
    pub last_sync: Option<f64>,
    /// Time when a synchronization was last requested, in seconds since the epoch.
    pub last_queued: Option<f64>,
    /// Responses of `/healthz` with status 200 and 503.
    pub healthz: [u64; 2],
    /// Responses of `/livez` with status 200 and 503.
    pub livez: [u64; 2],
    /// How often the backends of an unreachable machine were excluded.
    pub exclusions: u64,
    /// Probes that were sent to other machines.
    pub probes: u64,
}

/// All metrics of a node. `policy_syncs` are the durations of updates of network policies.
#[must_use]
pub fn node_metrics(report: &NodeReport, proxy: &ProxyFigures, policy_syncs: &Histogram) -> Exposition {
    let mut out = Exposition::default();
    type OfMap = fn(&crate::MapReport) -> u64;
    let maps: [(&str, &str, OfMap); 3] = [
        ("skep_dataplane_map_entries", "Entries of an eBPF map.", |map| map.entries),
        ("skep_dataplane_map_max_entries", "Entries that an eBPF map can hold.", |map| map.max_entries),
        ("skep_dataplane_map_memory_bytes", "Kernel memory charged for an eBPF map.", |map| map.bytes),
    ];
    for (name, help, value) in maps {
        let mut family = out.family(name, Kind::Gauge, help);
        for map in &report.maps {
            family.sample(&[("map", &map.name)], value(map));
        }
    }
    type OfSession = fn(&crate::BgpSession) -> usize;
    let sessions: [(&str, &str, OfSession); 2] = [
        ("skep_bgp_session_up", "1 if the session with a BGPPeer is established.", |it| {
            it.is_established().into()
        }),
        ("skep_bgp_announced_prefixes", "Prefixes that the node announces to a BGPPeer.", |it| it.routes),
    ];
    for (name, help, value) in sessions.into_iter().filter(|_| !report.bgp_sessions.is_empty()) {
        let mut family = out.family(name, Kind::Gauge, help);
        for session in &report.bgp_sessions {
            family.sample(&[("peer", &session.name)], value(session));
        }
    }
    if !report.addresses.is_empty() {
        let help =
            "1 if the node answers ARP or Neighbor Discovery for an address of a pool or of the API servers.";
        let mut family = out.family("skep_address_held", Kind::Gauge, help);
        for address in report.addresses.iter().filter(|address| address.held) {
            family.sample(&[("address", &address.address)], 1);
        }
    }
    write_exclusions(&mut out, &report.unreachable, proxy);
    let help = "Places where an eBPF program is attached.";
    let mut family = out.family("skep_dataplane_program_attachments", Kind::Gauge, help);
    for program in &report.programs {
        family.sample(&[("program", &program.name), ("tag", &program.tag)], program.attached_to.len());
    }
    let mut single = |name: &str, help: &str, value: Option<f64>| {
        if let Some(value) = value {
            out.family(name, Kind::Gauge, help).sample(&[], value);
        }
    };
    let sync = report.last_sync.as_ref();
    let name = "skep_dataplane_services";
    single(name, "Front ends in the Service maps.", sync.map(|s| s.services as f64));
    single("skep_dataplane_backends", "Backends in the Service maps.", sync.map(|s| s.backends as f64));
    let name = "skep_dataplane_problems";
    single(
        name,
        "Problems of the dataplane; kubectl skep status lists them.",
        Some(report.problems.len() as f64),
    );
    let is_ebpf = report.host_routing.as_ref().map(|routing| u8::from(routing.ebpf));
    let help = "1 if eBPF programs forward the packets of pods, 0 if the kernel's network stack does.";
    single("skep_dataplane_ebpf_host_routing", help, is_ebpf.map(f64::from));
    let policies = report.policies.as_ref().filter(|policies| policies.enforced);
    let name = "skep_network_policies";
    single(name, "Network policies that the node enforces.", policies.map(|p| p.policies as f64));
    let name = "skep_isolated_pods";
    let help = "Pods on the node to which a network policy applies.";
    single(name, help, policies.map(|p| p.isolated_pods as f64));
    let name = "kubeproxy_sync_proxy_rules_last_timestamp_seconds";
    let help = "The last time proxy rules were successfully synced";
    single(name, help, proxy.last_sync);
    let name = "kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds";
    let help = "The last time a sync of proxy rules was queued";
    single(name, help, proxy.last_queued);
    let name = "kubeproxy_sync_proxy_rules_duration_seconds";
    proxy.syncs.write(&mut out, name, "SyncProxyRules latency in seconds");
    if policies.is_some() {
        let help = "Time to compute changed rules of network policies and to apply them.";
        policy_syncs.write(&mut out, "skep_policy_sync_duration_seconds", help);
    }
    for (name, help, counts) in [
        ("kubeproxy_proxy_healthz_total", "Cumulative proxy healthz HTTP status", proxy.healthz),
        ("kubeproxy_proxy_livez_total", "Cumulative proxy livez HTTP status", proxy.livez),
    ] {
        let mut family = out.family(name, Kind::Counter, help);
        for (code, count) in ["200", "503"].into_iter().zip(counts) {
            family.sample(&[("code", code)], count);
        }
    }
    out
}

/// No label names a machine, because a node that is cut off would have a series for each of the others.
fn write_exclusions(out: &mut Exposition, peers: &[UnreachablePeer], proxy: &ProxyFigures) {
    for (name, help, is_excluded) in [
        (
            "skep_peers_excluded",
            "Machines whose backends the node excludes; kubectl skep status names them.",
            true,
        ),
        (
            "skep_peers_never_answered",
            "Machines that cannot be excluded, because they never answered a probe.",
            false,
        ),
    ] {
        let mut family = out.family(name, Kind::Gauge, help);
        for backends in UnreachablePeer::BACKENDS {
            let found =
                peers.iter().filter(|peer| peer.is_excluded() == is_excluded && peer.backends() == backends);
            family.sample(&[("backends", backends)], found.count());
        }
    }
    for (name, help, count) in [
        (
            "skep_peer_exclusions_total",
            "Exclusions of the backends of an unreachable machine.",
            proxy.exclusions,
        ),
        ("skep_peer_probes_total", "Probes that the node has sent to other machines.", proxy.probes),
    ] {
        out.family(name, Kind::Counter, help).sample(&[], count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MapReport, PolicyReport, ProgramReport, RoutingReport, SyncReport};

    #[test]
    fn histogram_buckets_are_cumulative() {
        let mut histogram = Histogram::default();
        for millis in [0, 1, 3, 60_000] {
            histogram.observe(Duration::from_millis(millis));
        }
        let mut out = Exposition::default();
        histogram.write(&mut out, "x", "X.");
        let out = out.into_text();
        for line in [
            "x_bucket{le=\"0.001\"} 2",
            "x_bucket{le=\"0.002\"} 2",
            "x_bucket{le=\"0.004\"} 3",
            "x_bucket{le=\"16.384\"} 3",
            "x_bucket{le=\"+Inf\"} 4",
            "x_sum 60.004",
            "x_count 4",
        ] {
            assert!(out.lines().any(|l| l == line), "{line} is not in\n{out}");
        }
    }

    #[test]
    fn unreachable_machines_are_counted_without_their_names() {
        let peer = |is_host, is_excluded: bool| UnreachablePeer {
            node: "node-3".into(),
            is_host,
            excluded_since: is_excluded.then(String::new),
            ..UnreachablePeer::default()
        };
        let unreachable = vec![peer(false, true), peer(false, true), peer(true, false)];
        let proxy = ProxyFigures { exclusions: 5, probes: 70, ..ProxyFigures::default() };
        let text =
            node_metrics(&NodeReport { unreachable, ..NodeReport::default() }, &proxy, &Histogram::default())
                .into_text();
        let expected = [
            "skep_peers_excluded{backends=\"pods\"} 2",
            "skep_peers_excluded{backends=\"host\"} 0",
            "skep_peers_never_answered{backends=\"pods\"} 0",
            "skep_peers_never_answered{backends=\"host\"} 1",
            "skep_peer_exclusions_total 5",
            "skep_peer_probes_total 70",
        ];
        assert_eq!(Vec::from_iter(text.lines().filter(|line| line.starts_with("skep_peer"))), expected);
    }

    #[test]
    fn node_metrics_have_the_prometheus_format() {
        let report = NodeReport {
            maps: vec![MapReport { name: "CONNTRACK".into(), entries: 7, max_entries: 10, bytes: 4096 }],
            programs: vec![ProgramReport {
                name: "skep_connect4".into(),
                tag: "0f".into(),
                attached_to: vec!["cgroup connect4".into()],
                ..ProgramReport::default()
            }],
            last_sync: Some(SyncReport { services: 3, backends: 5, ..SyncReport::default() }),
            host_routing: Some(RoutingReport { ebpf: true, ..RoutingReport::default() }),
            policies: Some(PolicyReport {
                enforced: true,
                policies: 2,
                isolated_pods: 7,
                ..PolicyReport::default()
            }),
            ..NodeReport::default()
        };
        let mut syncs = Histogram::default();
        syncs.observe(Duration::from_millis(3));
        let proxy = ProxyFigures { last_sync: Some(12.5), healthz: [2, 1], ..ProxyFigures::default() };
        let text = node_metrics(&report, &proxy, &syncs).into_text();
        for line in [
            "# TYPE skep_dataplane_map_entries gauge",
            "skep_dataplane_map_entries{map=\"CONNTRACK\"} 7",
            "skep_dataplane_map_max_entries{map=\"CONNTRACK\"} 10",
            "skep_dataplane_map_memory_bytes{map=\"CONNTRACK\"} 4096",
            "skep_dataplane_program_attachments{program=\"skep_connect4\",tag=\"0f\"} 1",
            "skep_dataplane_services 3",
            "skep_dataplane_problems 0",
            "skep_dataplane_ebpf_host_routing 1",
            "skep_network_policies 2",
            "skep_isolated_pods 7",
            "skep_policy_sync_duration_seconds_count 1",
            "kubeproxy_sync_proxy_rules_last_timestamp_seconds 12.5",
            "kubeproxy_sync_proxy_rules_duration_seconds_count 0",
            "kubeproxy_proxy_healthz_total{code=\"503\"} 1",
            "kubeproxy_proxy_livez_total{code=\"200\"} 0",
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is not in\n{text}");
        }
        assert!(!text.contains("last_queued"), "absent values have no sample");
        let all = node_metrics(&report, &ProxyFigures { last_queued: Some(13.0), ..proxy.clone() }, &syncs)
            .into_text();
        skep_reference::released::check_metrics("dataplane", &all);
        let left = PolicyReport { enforced: false, policies: 2, ..PolicyReport::default() };
        let beside = NodeReport { policies: Some(left), ..report };
        assert!(
            !node_metrics(&beside, &proxy, &syncs).into_text().contains("polic"),
            "another program enforces them"
        );
    }
}
