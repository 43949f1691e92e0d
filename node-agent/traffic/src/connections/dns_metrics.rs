//! DNS responses to workloads in the Prometheus text format.

use std::collections::BTreeMap;

use skep_metrics::{Exposition, Kind};

/// A workload that has asked the node's DNS server.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DnsClient {
    /// Its namespace; empty if it is not a pod.
    pub(crate) namespace: String,
    /// Its name.
    pub(crate) name: String,
}

/// Sums over the responses to a workload.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DnsResponses {
    /// Number of responses by response code, such as `NOERROR` and `NXDOMAIN`.
    pub(crate) by_code: BTreeMap<String, u64>,
    /// Sum of the response times.
    pub(crate) seconds: f64,
}

impl DnsClient {
    /// Maximum number of response codes of a client.
    pub(crate) const CODES: usize = 7;
    /// Maximum number of time series that a client has in the metrics.
    pub(crate) const SERIES: usize = Self::CODES + 2;
}

/// The sums in the text format.
#[must_use]
pub(crate) fn dns_metrics(clients: &[(DnsClient, DnsResponses)]) -> Exposition {
    let mut out = Exposition::default();
    let help = "Responses of the node's DNS server to workloads, by response code.";
    let mut family = out.family("skep_edge_dns_responses_total", Kind::Counter, help);
    for (client, sums) in clients {
        for (code, count) in &sums.by_code {
            let [namespace, name] = labels(client);
            family.sample(&[namespace, name, ("rcode", code)], count);
        }
    }
    let help = "Time until the responses of the node's DNS server to workloads.";
    let mut family = out.family("skep_edge_dns_seconds", Kind::Summary, help);
    for (client, sums) in clients {
        family.summary(&labels(client), (sums.seconds, sums.by_code.values().sum()));
    }
    out
}

fn labels(client: &DnsClient) -> [(&'static str, &str); 2] {
    [("client_namespace", &client.namespace), ("client", &client.name)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_have_the_prometheus_format() {
        let client = DnsClient { namespace: "shop".into(), name: "web".into() };
        let by_code = BTreeMap::from([("NOERROR".to_owned(), 4), ("NXDOMAIN".to_owned(), 1)]);
        let text = dns_metrics(&[(client, DnsResponses { by_code, seconds: 0.25 })]).into_text();
        let labels = r#"client_namespace="shop",client="web""#;
        let expected = [
            format!("skep_edge_dns_responses_total{{{labels},rcode=\"NOERROR\"}} 4"),
            format!("skep_edge_dns_responses_total{{{labels},rcode=\"NXDOMAIN\"}} 1"),
            format!("skep_edge_dns_seconds_sum{{{labels}}} 0.25"),
            format!("skep_edge_dns_seconds_count{{{labels}}} 5"),
        ];
        assert_eq!(text.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>(), expected);
    }
}
