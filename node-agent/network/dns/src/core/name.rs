//! Parses names in the cluster's zone.

use std::net::IpAddr;

/// Meaning of a name, in lower case. Source: the specification, and `parseRequest` of CoreDNS' plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryName<'a> {
    /// The zone itself, `svc` or `pod`, which exist without address records.
    Apex,
    /// `dns-version`.
    Version,
    /// `ns.dns`: the name server of the zone.
    NameServer,
    /// `NS.svc` or `NS.pod`.
    Namespace(&'a str),
    /// `SERVICE.NS.svc`, with an optional prefix.
    Service {
        /// The namespace.
        namespace: &'a str,
        /// The Service.
        service: &'a str,
        /// The prefix.
        part: Selector<'a>,
    },
    /// `A-B-C-D.NS.pod`.
    Pod {
        /// The namespace.
        namespace: &'a str,
        /// The address in the label.
        address: IpAddr,
    },
    /// A name that cannot exist.
    Nothing,
}

/// Prefix of a Service name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selector<'a> {
    /// None: the whole Service.
    Whole,
    /// Hostname of an endpoint.
    Endpoint(&'a str),
    /// Port name and protocol; empty ones match all.
    Port(&'a str, &'a str),
}

fn plain(label: &str) -> &str {
    label.strip_prefix('_').unwrap_or(label)
}

/// Address in a pod's label: IPv4 if there are four groups separated by dashes, else IPv6.
fn pod_address(label: &str) -> Option<IpAddr> {
    let four = label.matches('-').count() == 3 && !label.contains("--");
    label.replace('-', if four { "." } else { ":" }).parse().ok()
}

/// Parses the labels of a name relative to the zone, in lower case.
pub fn parse_labels<'a>(labels: &[&'a str]) -> QueryName<'a> {
    let (kind, rest) = match labels {
        [] | ["svc" | "pod"] => return QueryName::Apex,
        ["dns-version"] => return QueryName::Version,
        ["ns", "dns"] => return QueryName::NameServer,
        [rest @ .., kind @ ("svc" | "pod")] => (*kind, rest),
        _ => return QueryName::Nothing,
    };
    match (kind, rest) {
        (_, [namespace]) => QueryName::Namespace(namespace),
        ("pod", [label, namespace]) => match pod_address(label) {
            Some(address) => QueryName::Pod { namespace, address },
            None => QueryName::Nothing,
        },
        ("svc", [before @ .., service, namespace]) => {
            let part = match before {
                [] => Selector::Whole,
                [endpoint] => Selector::Endpoint(endpoint),
                [port, protocol] => Selector::Port(plain(port), plain(protocol)),
                _ => return QueryName::Nothing,
            };
            QueryName::Service { namespace, service, part }
        }
        _ => QueryName::Nothing,
    }
}
