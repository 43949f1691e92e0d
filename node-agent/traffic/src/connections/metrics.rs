//! Connections between workloads in the Prometheus text format.

use skep_metrics::{Exposition, Kind};

/// A client and a server between which there were connections: workloads, or for a server the Service that the client connected to.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WorkloadPair {
    /// Namespace of the client; empty if it is not a pod.
    pub(crate) client_namespace: String,
    /// Name of the client.
    pub(crate) client: String,
    /// Namespace of the server; empty if it is neither a pod nor a Service.
    pub(crate) server_namespace: String,
    /// Name of the server.
    pub(crate) server: String,
}

/// Sums over the connections between two workloads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WorkloadTraffic {
    /// Connections that were established; for UDP, sockets.
    pub(crate) opened: u64,
    /// Connections that were refused or got no answer.
    pub(crate) failed: u64,
    /// Established connections that have ended; none for UDP.
    pub(crate) closed: u64,
    /// Bytes that clients sent.
    pub(crate) sent_bytes: u64,
    /// Bytes that servers sent.
    pub(crate) received_bytes: u64,
    /// Segments that were sent again.
    pub(crate) retransmitted: u64,
    /// Connections whose time to connect is known.
    pub(crate) timed: u64,
    /// Sum of these times, in microseconds.
    pub(crate) connect_micros: u64,
    /// Sum of the round-trip times of connections, at their end and while they were in use, in microseconds.
    pub(crate) rtt_micros: u64,
    /// Number of these times.
    pub(crate) rtts: u64,
}

impl WorkloadPair {
    /// Number of time series that a pair has in the metrics.
    pub(crate) const SERIES: usize = 10;

    fn labels(&self) -> Vec<(&str, &str)> {
        vec![
            ("client_namespace", &self.client_namespace),
            ("client", &self.client),
            ("server_namespace", &self.server_namespace),
            ("server", &self.server),
        ]
    }

    fn labels_and<'a>(&'a self, name: &'a str, value: &'a str) -> Vec<(&'a str, &'a str)> {
        let mut labels = self.labels();
        labels.push((name, value));
        labels
    }
}

/// The sums in the text format.
#[must_use]
pub(crate) fn workload_metrics(traffic: &[(WorkloadPair, WorkloadTraffic)]) -> Exposition {
    let mut out = Exposition::default();
    let help = "Connections between workloads, for UDP sockets, since the agent started.";
    let mut family = out.family("skep_edge_connections_total", Kind::Counter, help);
    for (pair, sums) in traffic {
        for (result, count) in [("opened", sums.opened), ("failed", sums.failed)] {
            family.sample(&pair.labels_and("result", result), count);
        }
    }
    let help = "TCP connections between workloads that have ended.";
    let mut family = out.family("skep_edge_closed_connections_total", Kind::Counter, help);
    for (pair, sums) in traffic {
        family.sample(&pair.labels(), sums.closed);
    }
    let help = "Bytes of TCP connections between workloads, by direction seen from the client.";
    let mut family = out.family("skep_edge_bytes_total", Kind::Counter, help);
    for (pair, sums) in traffic {
        for (direction, bytes) in [("transmit", sums.sent_bytes), ("receive", sums.received_bytes)] {
            family.sample(&pair.labels_and("direction", direction), bytes);
        }
    }
    let help = "Time until TCP connections between workloads were established.";
    let mut family = out.family("skep_edge_connect_seconds", Kind::Summary, help);
    for (pair, sums) in traffic {
        family.summary(&pair.labels(), (sums.connect_micros as f64 / 1e6, sums.timed));
    }
    let help =
        "Round-trip time of TCP connections between workloads, while they are in use and when they end.";
    let mut family = out.family("skep_edge_rtt_seconds", Kind::Summary, help);
    for (pair, sums) in traffic {
        family.summary(&pair.labels(), (sums.rtt_micros as f64 / 1e6, sums.rtts));
    }
    let help = "TCP segments between workloads that were sent again.";
    let mut family = out.family("skep_edge_retransmits_total", Kind::Counter, help);
    for (pair, sums) in traffic {
        family.sample(&pair.labels(), sums.retransmitted);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_have_as_many_series_as_the_limit_assumes() {
        let pair = WorkloadPair {
            client_namespace: "shop".into(),
            client: "web".into(),
            server_namespace: "shop".into(),
            server: "api".into(),
        };
        let sums = WorkloadTraffic {
            opened: 4,
            failed: 1,
            closed: 3,
            sent_bytes: 100,
            received_bytes: 2000,
            retransmitted: 3,
            timed: 2,
            connect_micros: 2500,
            rtt_micros: 1500,
            rtts: 3,
        };
        let text = workload_metrics(&[(pair, sums)]).into_text();
        let labels = r#"client_namespace="shop",client="web",server_namespace="shop",server="api""#;
        let expected = [
            format!("skep_edge_connections_total{{{labels},result=\"opened\"}} 4"),
            format!("skep_edge_connections_total{{{labels},result=\"failed\"}} 1"),
            format!("skep_edge_closed_connections_total{{{labels}}} 3"),
            format!("skep_edge_bytes_total{{{labels},direction=\"transmit\"}} 100"),
            format!("skep_edge_bytes_total{{{labels},direction=\"receive\"}} 2000"),
            format!("skep_edge_connect_seconds_sum{{{labels}}} 0.0025"),
            format!("skep_edge_connect_seconds_count{{{labels}}} 2"),
            format!("skep_edge_rtt_seconds_sum{{{labels}}} 0.0015"),
            format!("skep_edge_rtt_seconds_count{{{labels}}} 3"),
            format!("skep_edge_retransmits_total{{{labels}}} 3"),
        ];
        let samples: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(samples, expected);
        assert_eq!(samples.len(), WorkloadPair::SERIES);
    }
}
