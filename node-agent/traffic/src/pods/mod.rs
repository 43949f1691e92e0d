//! The Prometheus text format, version 0.0.4.

mod rows;

use std::collections::BTreeMap;

use skep_dataplane::{Counters, DropReason};
use skep_metrics::{Exposition, Kind};

pub use rows::{PodRow, rows};

/// A counter family: name, help text, and the value of a pod.
struct Family {
    name: &'static str,
    help: &'static str,
    value: fn(&PodRow) -> u64,
}

const FAMILIES: [Family; 4] = [
    Family {
        name: "skep_pod_receive_bytes_total",
        help: "Bytes delivered to the pod, Ethernet headers included.",
        value: |row| row.traffic.rx_bytes,
    },
    Family {
        name: "skep_pod_receive_packets_total",
        help: "Packets delivered to the pod.",
        value: |row| row.traffic.rx_packets,
    },
    Family {
        name: "skep_pod_transmit_bytes_total",
        help: "Bytes sent by the pod, Ethernet headers included.",
        value: |row| row.traffic.tx_bytes,
    },
    Family {
        name: "skep_pod_transmit_packets_total",
        help: "Packets sent by the pod.",
        value: |row| row.traffic.tx_packets,
    },
];

/// Counters in the text format: four families of traffic, then drops of pods and of the node.
#[must_use]
pub fn prometheus(counters: &Counters) -> Exposition {
    let rows = rows(counters);
    let mut out = Exposition::default();
    for Family { name, help, value } in &FAMILIES {
        let mut family = out.family(name, Kind::Counter, help);
        for row in &rows {
            family.sample(&pod_labels(row), value(row));
        }
    }
    let help = "Packets of the pod that were dropped, by reason and direction seen from the pod.";
    let mut family = out.family("skep_pod_drop_packets_total", Kind::Counter, help);
    for row in &rows {
        for ((reason, inbound), packets) in &row.drops {
            let mut labels = pod_labels(row);
            labels.extend([("reason", reason.name()), ("direction", direction(*inbound))]);
            family.sample(&labels, packets);
        }
    }
    let help =
        "Connections that reporting network policies would have dropped, by direction seen from the pod.";
    let mut family = out.family("skep_pod_reported_connections_total", Kind::Counter, help);
    for row in &rows {
        for (inbound, connections) in
            [true, false].into_iter().zip(row.reported).filter(|(_, count)| *count > 0)
        {
            family.sample(&[pod_labels(row), vec![("direction", direction(inbound))]].concat(), connections);
        }
    }
    // Uplinks have no label, so a node with several of them must not have a sample for each.
    let mut node_drops: BTreeMap<(&str, DropReason, bool), u64> = BTreeMap::new();
    for (ifindex, drops) in &counters.node_drops {
        let place = if *ifindex == 0 { "socket" } else { "uplink" };
        *node_drops.entry((place, drops.reason, drops.inbound)).or_default() += drops.packets;
    }
    let help = "Packets dropped on uplinks, and connections refused at the socket.";
    let mut family = out.family("skep_node_drop_packets_total", Kind::Counter, help);
    for ((place, reason, inbound), packets) in node_drops {
        let labels = [("place", place), ("reason", reason.name()), ("direction", direction(inbound))];
        family.sample(&labels, packets);
    }
    if counters.node_reported > 0 {
        let help = "Connections to the node that reporting NodePolicies would have dropped.";
        out.family("skep_node_reported_connections_total", Kind::Counter, help)
            .sample(&[] as &[(&str, &str)], counters.node_reported);
    }
    out
}

fn pod_labels(row: &PodRow) -> Vec<(&'static str, &str)> {
    vec![("namespace", &row.namespace), ("pod", &row.name), ("uid", &row.uid)]
}

const fn direction(inbound: bool) -> &'static str {
    if inbound { "receive" } else { "transmit" }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_abi::Traffic;
    use skep_dataplane::{Drops, PodAttachment, PodTraffic};

    #[test]
    fn traffic_metrics_have_the_prometheus_format() {
        let drops = Drops { reason: DropReason::NoPort, inbound: false, packets: 3, bytes: 180 };
        let counters = Counters {
            pods: vec![PodTraffic {
                pod: PodAttachment {
                    ifindex: 7,
                    addresses: vec![],
                    uid: "u1".into(),
                    namespace: "default".into(),
                    name: "web\"0".into(),
                },
                traffic: Traffic { rx_packets: 1, rx_bytes: 66, tx_packets: 2, tx_bytes: 132 },
                drops: vec![drops],
                reported: [0, 5],
            }],
            node_drops: vec![(0, Drops { reason: DropReason::NoBackend, packets: 4, ..drops }), (2, drops)],
            node_reported: 6,
        };
        let text = prometheus(&counters).into_text();
        for line in [
            "# TYPE skep_pod_receive_bytes_total counter",
            r#"skep_pod_receive_bytes_total{namespace="default",pod="web\"0",uid="u1"} 66"#,
            r#"skep_pod_transmit_packets_total{namespace="default",pod="web\"0",uid="u1"} 2"#,
            r#"skep_pod_drop_packets_total{namespace="default",pod="web\"0",uid="u1",reason="no_masquerade_port",direction="transmit"} 3"#,
            r#"skep_pod_reported_connections_total{namespace="default",pod="web\"0",uid="u1",direction="transmit"} 5"#,
            "skep_node_reported_connections_total 6",
            r#"skep_node_drop_packets_total{place="socket",reason="no_backend",direction="transmit"} 4"#,
            r#"skep_node_drop_packets_total{place="uplink",reason="no_masquerade_port",direction="transmit"} 3"#,
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is not in\n{text}");
        }
        assert!(text.ends_with('\n'));
        skep_reference::released::check_metrics("traffic", &text);
    }

    #[test]
    fn drops_on_all_uplinks_are_summed() {
        let on = |ifindex, packets| {
            (ifindex, Drops { reason: DropReason::Malformed, inbound: true, packets, bytes: 60 * packets })
        };
        let text = prometheus(&Counters {
            pods: vec![],
            node_drops: vec![on(0, 1), on(2, 3), on(5, 4)],
            node_reported: 0,
        })
        .into_text();
        let samples: Vec<&str> = text.lines().filter(|line| line.starts_with("skep_node_drop")).collect();
        let expected = [
            r#"skep_node_drop_packets_total{place="socket",reason="malformed",direction="receive"} 1"#,
            r#"skep_node_drop_packets_total{place="uplink",reason="malformed",direction="receive"} 7"#,
        ];
        assert_eq!(samples, expected);
    }
}
